//! What a service asks of its host, even if that is ignored or refused.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::keys::{self, SERIAL_ADVICE};

/// What a service asks of its host.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Needs {
    /// The paths that it mounts, without Docker's socket.
    pub binds: Vec<Bind>,
    /// The keys of its volumes that are network shares.
    pub shares: BTreeSet<String>,
    /// The paths in `devices`.
    pub devices: Vec<String>,
    /// Whether it asks for a GPU without naming a path.
    pub has_gpu: bool,
    /// `cap_add`, in capitals and without `CAP_`.
    pub capabilities: BTreeSet<String>,
    /// `privileged`.
    pub is_privileged: bool,
    /// `pid: host`.
    pub sees_host_processes: bool,
    /// `network_mode: host`.
    pub is_in_host_mode: bool,
    /// The names in `sysctls`.
    pub sysctls: BTreeSet<String>,
    /// The services in `links`.
    pub links: BTreeSet<String>,
    /// Why it is refused. Only [`survey`](crate::survey) returns a project that has any.
    pub refusals: Vec<String>,
}

/// A mount of a path of the host.
#[derive(Clone, Debug, PartialEq)]
pub struct Bind {
    /// It is absolute, and need not exist.
    pub path: PathBuf,
    /// Its path in the guest.
    pub target: String,
    /// Whether the service may only read it.
    pub read_only: bool,
}

/// What to do instead of passing this device through, if there is a way.
pub fn advice_for_device(path: &str) -> Option<&'static str> {
    keys::is_serial(path).then_some(SERIAL_ADVICE)
}
