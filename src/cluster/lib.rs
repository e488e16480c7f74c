//! The state of all hosts and VMs of a cluster, stored in the ZooKeeper ensemble that is its arbiter (`zk://`).
//!
//! ```text
//! ROOT/vms/VM/generation       the VM's register (persistent; `lockstep_arbiter::zookeeper`)
//! ROOT/vms/VM/sides/HOST       a replica: a process that runs or protects the VM (ephemeral; a JSON record)
//! ROOT/vms/VM/events           the latest events of the VM (persistent; JSON; changed by compare-and-set)
//! ROOT/vms/VM/spec             what the VM's owner wants (persistent; JSON)
//! ROOT/vms/VM/placement        the hosts of its replicas (persistent; JSON; changed by compare-and-set)
//! ROOT/networks                the names of the networks between VMs (persistent; JSON; changed by compare-and-set)
//! ROOT/hosts/HOST              a host whose agent runs (ephemeral; a JSON record)
//! ROOT/reservations/HOST       changes with every placement on a host, so that two agents cannot place there at once
//!                              without noticing (persistent)
//! ```
//!
//! Only the registers decide which host may run a VM. The other nodes give information, and say where replicas are to
//! be started. A missing, old or wrong record misleads its readers but harms no VM. If the ensemble accepts no records,
//! the pair runs on unaffected: [`publish`] is a separate task.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`background`] | writes files for a loop that must go on while their disk hangs |
//! | [`paths`] | the paths of the tree above |
//! | [`records`] | the records of replicas and hosts |
//! | [`process`] | the process that a record belongs to, and whether it still runs |
//! | [`publish`] | keeps a record in the ensemble while its process runs |
//! | [`replica`] | the record of a primary or a backup |
//! | [`spec`], [`placement`] | what a VM's owner wants, and the hosts of its replicas |
//! | [`tree`] | reads the nodes once |
//! | [`view`] | combines the nodes into one view |
//! | [`owners`] | finds the VM that has a volume |
//! | [`follow`] | keeps the view up to date |
//! | [`mod@write`] | writes what agents and people decide |
//! | [`images`] | moves root images between hosts |
//! | [`history`] | the events of a VM |
//! | [`figures`] | asks the replicas for their status |
//! | [`versions`] | finds out which version each process runs |
//! | [`host_report`] | what a host observes of its own disks and processes |
//! | [`files`] | the port at which an agent serves images, logs and recordings |
//! | [`space`] | limits an agent's files, and says what uses the space of each host |
//! | [`ingress`] | opens the published ports of all VMs on a host |
//! | [`recovery`] | the records of a new cluster that one host makes of an old one |
//! | [`look`], [`json`] | reads the state once for a command, and shows it to programs |
//! | [`locate`], [`console_output`] | finds a VM's console by its name, and reads it |
//! | [`logs`] | merges a VM's output from the files of all agents |
//! | [`volumes`] | creates volumes |
//! | [`recordings`] | finds and fetches the recordings of a VM |
//! | [`managed`] | writes an order for the agents, and waits for its result |
//! | [`networks`] | the networks between VMs, and the addresses of their members |
//! | [`protect`], [`update`], [`stop`], [`lifecycle`] | these orders |
//! | `membership` | how hosts join and leave, and the daemon that runs a host's arbiter and agent |
//! | `supervisor` | starts the child processes of that daemon and of the agent |
//! | `compose` | gives those orders for the services of a Compose project |
//! | [`agent`] | the daemon that starts and protects the VMs |
//! | [`health`] | says what is wrong now, and what the next loss would stop |
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![allow(clippy::disallowed_methods, reason = "this module connects lockstep with the host")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

pub mod agent;
pub mod background;
#[cfg(all(feature = "arbiter", feature = "store", feature = "tls"))]
pub mod compose;
pub mod console_output;
#[cfg(all(test, feature = "arbiter", feature = "store", feature = "tls"))]
#[path = "../../tests/support/damage.rs"]
mod damage;
pub mod figures;
pub mod files;
pub mod follow;
pub mod health;
pub mod history;
pub mod host_report;
pub mod images;
pub mod ingress;
pub mod json;
pub mod lifecycle;
pub mod locate;
pub mod logs;
pub mod look;
pub mod managed;
#[cfg(all(feature = "arbiter", feature = "store", feature = "tls"))]
pub mod membership;
pub mod networks;
pub mod owners;
pub mod paths;
pub mod placement;
pub mod process;
pub mod protect;
pub mod publish;
pub mod recordings;
pub mod records;
pub mod recovery;
pub mod replica;
pub mod space;
pub mod spec;
pub mod stop;
mod supervisor;
pub mod tree;
pub mod update;
pub mod versions;
pub mod view;
pub mod volumes;
pub mod write;

#[doc(hidden)]
pub use replica as side;

use lockstep_arbiter::ArbiterError;
use zookeeper_client as zk;

/// Whether an error is about one server or session, so that another one may answer.
pub fn is_transient(error: &zk::Error) -> bool {
    use zk::Error::{ClientClosed, ConnectionLoss, Custom, SessionExpired, Timeout};
    // The client reports a silent server as a custom error.
    matches!(error, ConnectionLoss | Timeout | SessionExpired | ClientClosed | Custom(_))
}

/// Why the state of a cluster cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// This kind of arbiter stores no cluster state.
    #[error("{arbiter} has no list of hosts and VMs: use an ensemble, --arbiter zk://HOST,…")]
    NoRegistry {
        /// The arbiter.
        arbiter: String,
    },
    /// The ensemble cannot be opened, or no server of it can be used.
    #[error(transparent)]
    Arbiter(#[from] ArbiterError),
    /// A server has answered with an error.
    #[error("{location}: {path} cannot be read")]
    Read {
        /// The ensemble.
        location: String,
        /// The node.
        path: String,
        /// The error.
        #[source]
        source: zk::Error,
    },
    /// A node holds no record that this program understands.
    #[error("{location}: {path}")]
    Record {
        /// The ensemble.
        location: String,
        /// The node.
        path: String,
        /// What is wrong with it.
        #[source]
        source: records::RecordError,
    },
    /// A server has answered a write with an error.
    #[error("{location}: {path} cannot be written")]
    Write {
        /// The ensemble.
        location: String,
        /// The node.
        path: String,
        /// The error.
        #[source]
        source: zk::Error,
    },
}
