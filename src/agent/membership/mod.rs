//! Makes a cluster, and changes its members.
//!
//! The [roster](lockstep_transport::roster) says who belongs to the cluster, and who runs an arbiter. A daemon on each
//! host keeps the host's processes in line with it.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `local` | this computer's files, keys and ports |
//! | `data` | whether a member's data are there |
//! | `record` | the roster and the tokens, at the arbiters |
//! | `connection` | connects to other machines, with a time limit |
//! | `reporter` | what a daemon observes of its disk and its children |
//! | `notifier` | runs the process that sends notifications |
//! | `port` | a daemon's port, for newcomers and for members that missed a change |
//! | `tasks` | what members can ask of a daemon |
//! | `daemon_reports` | asks all daemons for their reports |
//! | `clones` | finds out whether another machine already is a member |
//! | `clone_probe` | the same on the local link, where both have one address |
//! | `seats` | decides who runs an arbiter |
//! | `mirror`, `adoption` | a copy of a sole arbiter's records, which it takes if its host is restored from an image |
//! | `copies` | adds storage nodes to volumes, and takes them out |
//! | `survey` | what a removal has to move, and where |
//! | `daemon`, `service`, `unit` | the daemon, and how it is started |
//! | [`join`] | how a host makes a cluster or joins one, and how an operator logs in |
//! | [`remove`] | moves everything away from a host, and revokes its keys |
//! | `readdress` | gives members new addresses |
//! | [`recover`] | makes a cluster of one host, after the others are lost |

mod adoption;
mod clone_probe;
mod clones;
mod connection;
mod copies;
mod daemon;
mod daemon_reports;
mod data;
pub mod join;
mod local;
mod mirror;
mod notifier;
mod port;
pub mod readdress;
mod record;
pub mod recover;
pub mod remove;
mod reporter;
mod seats;
mod service;
mod survey;
pub mod tasks;
mod unit;

use lockstep_transport::enrolment::Token;

pub use self::daemon_reports::{OwnCluster, ask_daemons};
pub use self::local::{DATA, Membership, NOTIFY_OPTIONS};
pub use self::service::{accept_new_disk, obstacle, start};
pub use self::unit::check as check_unit;

/// The command that adds a host to the cluster of the host at `address`.
fn join_command(address: std::net::IpAddr, token: &Token) -> String {
    format!("lockstep cluster join {address} {}\n", token.secret())
}
