//! The arbiter decides which host of a pair may run a VM alone. It holds one register per VM, with the generation and
//! the host that won it. A host that suspects the other one must move the register from the pair's generation to the
//! next before it continues alone. If both try, one wins.
//!
//! | module | where the registers are |
//! | --- | --- |
//! | [`register`] | files on storage that both hosts reach, each a [`versioned_file`] |
//! | [`zookeeper`] | nodes of a ZooKeeper ensemble |
//! | [`etcd`] | keys of an etcd cluster |
//!
//! An arbiter also keeps values that decide nothing: the [`catalogue`] of the storage nodes and their volumes, and the
//! events of each VM ([`Arbiter::events`]). A cluster remembers the generations of the VMs that it has [`removed`].
//!
//! [`uri`] parses the address that a user gives, and [`open`] opens it. [`ensemble`] sends requests to the two
//! services; it tolerates servers that are dead or silent.

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]

pub mod catalogue;
pub mod ensemble;
pub mod etcd;
pub mod names;
pub mod register;
pub mod removed;
mod shared_value;
pub mod standing;
pub mod uri;
pub mod versioned_file;
pub mod zookeeper;

use std::path::PathBuf;
use std::sync::Arc;

use ensemble::Unanswered;
pub use shared_value::{SharedValue, SharedValueError};
use uri::ArbiterUri;

/// What a register holds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Claim {
    /// The generation. It only grows.
    pub generation: u64,
    /// Random number of the process that won the generation.
    pub host: u64,
    /// Name of that process's host, for people; see [`is_name`].
    pub host_name: String,
    /// After a planned switch: random number of the process that shares the generation, as the backup of the winner. It
    /// may claim the next generation, as any backup may. `None`: no process shares it.
    pub shared_with: Option<u64>,
    /// Console port of the process that won the generation, `HOST:PORT`. Clients that know only the VM's name find it
    /// here. `None`: the process published none.
    pub control: Option<String>,
}

/// The host name in a [placeholder](Claim::placeholder). Release 0.8 shows it.
const NO_HOST: &str = "(none)";

impl Claim {
    /// The first value of the register of a VM that begins above a [`removed`] one. No process has won it.
    pub fn placeholder(generation: u64) -> Self {
        Claim { generation, host: 0, host_name: NO_HOST.into(), shared_with: None, control: None }
    }

    /// Whether this is a [placeholder](Self::placeholder).
    pub fn is_placeholder(&self) -> bool {
        self.host == 0 && self.host_name == NO_HOST
    }

    /// Whether the process with this number has won the generation, or shares it.
    pub fn names(&self, process: u64) -> bool {
        self.host == process || self.shared_with == Some(process)
    }
}

/// What a register must hold for a claim to replace it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// Nothing.
    Empty,
    /// This generation, whoever has won it. A boot or a restore had no part in it.
    Generation(u64),
    /// This generation of the claimant's own pair. If another process has won it, the register is that of another VM
    /// with the same name.
    OwnPair {
        /// The generation.
        generation: u64,
        /// The number of the other replica's process, if there was one.
        peer: Option<u64>,
    },
}

impl Expected {
    /// The generation. `None`: the register must be empty.
    pub fn generation(self) -> Option<u64> {
        match self {
            Expected::Empty => None,
            Expected::Generation(generation) | Expected::OwnPair { generation, .. } => Some(generation),
        }
    }
}

impl From<Option<u64>> for Expected {
    fn from(generation: Option<u64>) -> Self {
        generation.map_or(Expected::Empty, Expected::Generation)
    }
}

/// The most bytes in the name of a VM or a host. With an extension it must still fit into a file name.
pub const MAX_NAME: usize = 200;

/// Whether this can be the name of a host: 1 to [`MAX_NAME`] bytes, no control characters. The name of a VM must have
/// no `/` either.
pub fn is_name(name: &str) -> bool {
    (1..=MAX_NAME).contains(&name.len()) && !name.chars().any(char::is_control)
}

/// The outcome of a compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// The register holds the claim, durably. This call or an earlier one set it.
    Won,
    /// Another process holds the generation or a later one, or the register is that of another VM: this claim. The
    /// caller's claim may have been set before, and replaced since.
    Lost(Claim),
}

/// Why there is no verdict. The register may or may not have been set.
#[derive(Debug, thiserror::Error)]
pub enum ArbiterError {
    /// An operation on the storage failed.
    #[error("cannot {what} {}", path.display())]
    Storage {
        /// The operation.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error.
        #[source]
        source: std::io::Error,
    },
    /// The register cannot be read. An operator must look at it: it is never treated as empty.
    #[error("the register {} is damaged: {flaw}", path.display())]
    Corrupt {
        /// The register.
        path: PathBuf,
        /// What is wrong with it.
        flaw: register::Flaw,
    },
    /// The register once held a generation, and now holds none or an older one. Nobody wins and nobody loses.
    #[error(
        "the register of `{vm}` is gone: {location} held generation {expected}, and holds {}",
        held.map_or_else(|| "none now".to_owned(), |held| format!("generation {held} now"))
    )]
    Gone {
        /// The VM.
        vm: String,
        /// Where the registers are.
        location: String,
        /// The generation that it held.
        expected: u64,
        /// The generation that it holds now.
        held: Option<u64>,
    },
    /// The I/O thread cannot be started.
    #[error("cannot start the arbiter's thread")]
    Thread(#[source] std::io::Error),
    /// No server of an ensemble answered in time, or none that belongs to a majority.
    #[error("no answer from {location}: {servers}")]
    NoAnswer {
        /// The ensemble.
        location: String,
        /// The last error of each server.
        servers: Unanswered,
    },
    /// The servers do not allow the caller to read or set the register.
    #[error("{location} denied access: {reason}")]
    Denied {
        /// The ensemble.
        location: String,
        /// The servers' message.
        reason: String,
    },
    /// The name cannot be that of a VM or a host.
    #[error(
        "invalid name of a VM or host `{name}`: it must have 1 to {MAX_NAME} bytes, no control characters, and for a \
             VM no `/`"
    )]
    Name {
        /// The name.
        name: String,
    },
    /// The claimed generation is not the one after the expected generation.
    #[error("generation {claimed} does not follow {expected}")]
    Order {
        /// The generation expected.
        expected: u64,
        /// The generation claimed.
        claimed: u64,
    },
}

impl ArbiterError {
    /// Whether servers that may be running gave no answer, as while they elect a leader.
    pub fn may_be_election(&self) -> bool {
        matches!(self, ArbiterError::NoAnswer { servers, .. } if servers.may_be_electing())
    }
}

/// Holds one register for each VM.
///
/// Calls may block for as long as the storage does (for ever with a dead NFS server). Callers therefore use a thread of
/// their own and a deadline, after which the outcome is unknown. Repeating a call is safe. A second thread probes now
/// and then, to check that the arbiter answers; a call of that thread that hangs must not block one of the first.
pub trait Arbiter: Send + Sync {
    /// Reads the register of `vm`.
    fn read(&self, vm: &str) -> Result<Option<Claim>, ArbiterError>;

    /// Reads the register of `vm` as it was a moment ago, if that costs the arbiter much less than a read. `None`: it
    /// does not, or there is no answer.
    fn peek(&self, _vm: &str) -> Option<Claim> {
        None
    }

    /// Checks that this process could write the register of `vm`, which must hold a claim. Does not change it.
    fn check_writable(&self, _vm: &str) -> Result<(), ArbiterError> {
        Ok(())
    }

    /// Before a claim for which a peer may compete: waits for less than a second if this host's link only half works.
    fn defer_if_link_is_sick(&self, _vm: &str) {}

    /// Sets the register of `vm` to `claim` if it holds what is `expected`. `claim` must have the next generation. For
    /// an empty register, that is the one after [`start_of`](Self::start_of), or the one that a lost register held.
    ///
    /// The operation is atomic among all hosts, and durable when it returns [`Verdict::Won`]. The same claim may be
    /// made any number of times: if the register holds it already, it has won. If the register holds less than
    /// `expected`, it has lost data, and there is no verdict ([`ArbiterError::Gone`]).
    fn replace(&self, vm: &str, expected: Expected, claim: &Claim) -> Result<Verdict, ArbiterError>;

    /// [Replaces](Self::replace) the generation `expected`, whoever has won it. `None`: the register must be empty.
    fn compare_and_set(&self, vm: &str, expected: Option<u64>, claim: &Claim) -> Result<Verdict, ArbiterError> {
        self.replace(vm, expected.into(), claim)
    }

    /// The generation after which a new VM of this name begins. Only a cluster has [`removed`] VMs.
    fn start_of(&self, _vm: &str) -> Result<u64, ArbiterError> {
        Ok(0)
    }

    /// The value for the newest events of `vm`. It is for people, and decides nothing.
    fn events(&self, vm: &str) -> Result<Arc<dyn SharedValue>, ArbiterError>;

    /// The [`catalogue`] of the storage nodes. `None`: there certainly is none.
    fn catalogue(&self) -> Result<Option<Arc<dyn SharedValue>>, ArbiterError> {
        Ok(None)
    }

    /// Where the registers are, for people.
    fn location(&self) -> String;
}

/// An arbiter. If it is a ZooKeeper ensemble, which can also store the state of the cluster, its sessions too.
pub type Opened = (Arc<dyn Arbiter>, Option<Arc<zookeeper::Sessions>>);

/// Opens an arbiter. A directory must exist. For an ensemble, this only starts to open connections to its servers, and
/// returns before any of them has answered.
pub fn open(uri: &ArbiterUri) -> Result<Opened, ArbiterError> {
    Ok(match uri {
        ArbiterUri::File(directory) => (Arc::new(register::RegisterFile::open(directory)?), None),
        ArbiterUri::ZooKeeper(ensemble) => {
            let sessions = zookeeper::Sessions::shared(ensemble)?;
            (Arc::new(zookeeper::ZooKeeper::over(sessions.clone())), Some(sessions))
        }
        ArbiterUri::Etcd(ensemble) => (Arc::new(etcd::Etcd::open(ensemble)?), None),
    })
}
