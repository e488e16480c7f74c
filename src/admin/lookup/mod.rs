//! Finds the VM or the volume that a name means, for every command.
//!
//! A VM is looked for in the cluster, among the running VMs of `run`, among the services of Compose on this machine,
//! and among the ended VMs of `run -d`, in this order.
//!
//! Where a cluster is configured, the search goes on only if it answers that it has no such VM, and then only as far as
//! the command's [`Access`] allows.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `runs` | the VMs of `run` and `record`, running or ended |
//! | `services` | reaches the private cluster of Compose |
//! | `listing` | observes all VMs |
//! | `stop` | stops several VMs at once |
//! | `volumes` | finds a volume |

mod listing;
mod runs;
mod services;
mod stop;
mod volumes;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::state::consoles::Consoles;
use lockstep_cluster::state::{consoles, reader};
use tokio::sync::watch;

pub use self::listing::Listing;
pub use self::runs::{Run, runs_directory};
pub use self::volumes::VolumeHome;

/// Where names are looked for.
#[derive(Clone, Debug)]
pub struct Scope {
    /// The arbiter that is configured. `None`: only this machine counts.
    pub cluster: Option<ArbiterUri>,
}

/// What a command does with a VM, and so what it finds on this machine although a cluster is configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The command changes nothing, and finds all.
    Read,
    /// The command gives orders at the console port. It finds only a running VM of `run`, as released scripts expect.
    Control,
    /// The command boots, changes or removes the VM, and finds nothing.
    Manage,
}

/// What a name means.
#[derive(Clone, Debug)]
pub enum Target {
    /// A VM of a cluster, of a pair, or of Compose on this machine.
    Registered {
        /// The VM's name.
        name: String,
        /// The arbiter to ask for it.
        arbiter: ArbiterUri,
    },
    /// A VM of `run` or `record`.
    Run(Run),
    /// The console ports of a VM's hosts.
    Ports(Vec<String>),
}

/// No cluster is configured, and this machine has no VM of this name.
#[derive(Debug, thiserror::Error)]
#[error(
    "`{0}` is not HOST:PORT, and you run no VM of that name here (lockstep ps -a). For that of a cluster, use --arbiter \
     URI, LOCKSTEP_ARBITER or `lockstep cluster login`"
)]
pub struct NoSuchVm(String);

/// A failed search without an arbiter, in a command for which that is a usage error.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct NeedsArbiter(anyhow::Error);

async fn has_vm(arbiter: &ArbiterUri, name: &str) -> anyhow::Result<bool> {
    Ok(reader::read_current(arbiter).await?.vms.contains_key(name))
}

impl Scope {
    /// Marks the error of a search as [`NeedsArbiter`], if none is configured.
    pub fn require<T>(&self, found: anyhow::Result<T>) -> anyhow::Result<T> {
        found.map_err(|error| if self.cluster.is_some() { error } else { NeedsArbiter(error).into() })
    }

    /// Finds a VM by its name, or by the console ports of its hosts: `HOST:PORT[,HOST:PORT]`.
    pub async fn find(&self, word: &str, access: Access) -> anyhow::Result<Target> {
        if !word.contains(':') {
            return self.find_named(word, access).await;
        }
        ensure!(word.split(',').all(|part| part.contains(':')), "one VM's name, or the addresses of its hosts");
        Ok(Run::at(word).await.map_or_else(|| Target::Ports(word.split(',').map(Into::into).collect()), Target::Run))
    }

    /// Finds a VM by its name.
    pub(crate) async fn find_named(&self, name: &str, access: Access) -> anyhow::Result<Target> {
        let Some(arbiter) = &self.cluster else {
            return self.find_here(name).await?.ok_or_else(|| NoSuchVm(name.into()).into());
        };
        let in_cluster = Target::Registered { name: name.into(), arbiter: arbiter.clone() };
        // Other arbiters have no list of their VMs.
        if !matches!(arbiter, ArbiterUri::ZooKeeper(_)) {
            return Ok(in_cluster);
        }
        // Trouble on this machine must not keep a command from the cluster's VM.
        let Some(here) = self.find_here(name).await.transpose() else { return Ok(in_cluster) };
        let silent = || format!("cannot ask the cluster for `{name}` (for that of this machine, add --local)");
        if has_vm(arbiter, name).await.with_context(silent)? {
            return Ok(in_cluster);
        }
        let here = here?;
        let is_allowed = match access {
            Access::Read => true,
            Access::Control => matches!(&here, Target::Run(run) if run.is_running()),
            Access::Manage => false,
        };
        ensure!(is_allowed, "there is no VM `{name}` in {arbiter}, but this machine has one: add --local");
        Ok(here)
    }

    async fn find_here(&self, name: &str) -> anyhow::Result<Option<Target>> {
        if let Some(run) = Run::running(name)? {
            return Ok(Some(Target::Run(run)));
        }
        // In a cluster, the agent could boot services that have been moved there.
        if let Some(arbiter) = services::arbiter(self.cluster.is_none()).await?
            && has_vm(&arbiter, name).await?
        {
            return Ok(Some(Target::Registered { name: name.into(), arbiter }));
        }
        Ok(Run::ended(name).await.map(Target::Run))
    }

    /// The arbiter of a VM, for a command that needs one.
    pub async fn arbiter_of(&self, name: &str, access: Access) -> anyhow::Result<ArbiterUri> {
        match (self.require(self.find_named(name, access).await)?, &self.cluster) {
            (Target::Registered { arbiter, .. }, _) => Ok(arbiter),
            (Target::Run(_) | Target::Ports(_), Some(cluster)) => Ok(cluster.clone()),
            (Target::Run(_) | Target::Ports(_), None) => bail!(
                "`{name}` is a VM of `lockstep run`, which keeps neither its settings nor its events: repeat that \
                 command to boot it again, or use `lockstep compose`"
            ),
        }
    }
}

impl Target {
    /// The console ports of its hosts, now and when it moves.
    pub async fn follow(&self) -> anyhow::Result<Consoles> {
        match self {
            Target::Registered { name, arbiter } => consoles::follow_registered(name, arbiter).await,
            Target::Run(run) => Ok(watch::channel(vec![run.console()?]).1),
            Target::Ports(addresses) => Ok(watch::channel(addresses.clone()).1),
        }
    }

    /// The present console ports of the VM's hosts. The host that runs it comes first.
    pub async fn addresses(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.follow().await?.borrow().clone())
    }

    /// The VM's name at its arbiter.
    pub fn registered_name(&self) -> Option<&str> {
        match self {
            Target::Registered { name, .. } => Some(name),
            Target::Run(_) | Target::Ports(_) => None,
        }
    }
}
