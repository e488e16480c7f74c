//! Makes the cluster that this computer has joined the default of `--arbiter`.

use anyhow::Context;
use lockstep_arbiter::uri::{ArbiterUri, OWN_CLUSTER};
use lockstep_hypervisor::disk::spec::{DiskSpec, Remote};
use lockstep_transport::roster;

/// For a user whose command lacks an arbiter.
pub const HINT: &str = "After `lockstep cluster init`, `join` or `login`, this computer needs no --arbiter";

/// The arbiter of a command that names none. `None`: this computer is in no cluster.
pub fn default_arbiter() -> Option<ArbiterUri> {
    roster::path().exists().then(|| OWN_CLUSTER.parse().ok())?
}

/// Sets that default in all commands.
pub fn with_default_arbiter(program: clap::Command) -> clap::Command {
    fn set(command: clap::Command) -> clap::Command {
        let default = |option: clap::Arg| match option.get_env().is_some_and(|name| name == "LOCKSTEP_ARBITER") {
            true => option.default_value(OWN_CLUSTER).required(false),
            false => option,
        };
        command.mut_args(default).mut_subcommands(set)
    }
    if default_arbiter().is_some() { set(program) } else { program }
}

/// The arbiter that knows the storage nodes of a disk, if it is a volume: that of its pair, or `LOCKSTEP_ARBITER`.
pub fn volume_arbiter(disk: &DiskSpec, of_pair: Option<&ArbiterUri>) -> anyhow::Result<Option<ArbiterUri>> {
    match (&disk.remote, of_pair, std::env::var("LOCKSTEP_ARBITER")) {
        (Some(Remote::Chain(_)), Some(arbiter), _) => Ok(Some(arbiter.clone())),
        (Some(Remote::Chain(_)), None, Ok(uri)) => Ok(Some(uri.parse().context("LOCKSTEP_ARBITER")?)),
        (Some(Remote::Chain(_)), None, Err(_)) => Ok(default_arbiter()),
        (Some(Remote::Nbd(_)) | None, ..) => Ok(None),
    }
}
