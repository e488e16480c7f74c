//! Makes a cluster, and changes its members.
//!
//! The [roster](lockstep_transport::roster) says who belongs to the cluster, and who runs an arbiter. A daemon on each
//! host keeps the host's processes in line with it.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `local` | this computer's files, keys and ports |
//! | `record` | the roster and the tokens, at the arbiters |
//! | `port` | a daemon's port, for newcomers and for members that missed a change |
//! | `seats` | decides who runs an arbiter |
//! | `copies` | adds storage nodes to volumes, and takes them out |
//! | `report` | what a daemon observes of its disk and its children, and how others ask for it |
//! | `survey` | what a removal has to move, and where |
//! | `daemon`, `service` | the daemon, and how it is started |
//! | [`join`] | how a host makes a cluster or joins one, and how an operator logs in |
//! | [`remove`] | moves everything away from a host, and revokes its keys |
//! | [`recover`] | makes a cluster of one host, after the others are lost |

mod copies;
mod daemon;
pub mod join;
mod local;
mod port;
mod record;
pub mod recover;
pub mod remove;
mod report;
mod seats;
mod service;
mod survey;

use lockstep_transport::enrolment::Token;

pub(crate) use self::report::{OwnCluster, ask_daemons};
pub use self::service::start;
#[doc(hidden)]
pub use crate::released::in_membership::*;

/// The command that adds a host to the cluster of the host at `address`.
fn join_command(address: std::net::IpAddr, token: &Token) -> String {
    format!("lockstep cluster join {address} {}\n", token.secret())
}
