//! Finds the guests that an older release has booted. A guest keeps its kernel through an upgrade, and so its faults.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use lockstep_cluster::state::{View, Vm};
use lockstep_hypervisor::status::kernel::Kernel;

use super::versions::TIMEOUT;

/// Which release has booted a guest with lockstep's kernel for Linux programs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootedBy {
    /// This version, such as `0.6.0`.
    Version(String),
    /// One whose kernel names no version.
    Before06,
    /// None of its replicas answers.
    Unreachable,
}

/// The numbers of a version such as `0.6.0+ae23b358`, which compare in the order of the releases.
fn numbers(version: &str) -> Vec<u32> {
    version.split(['.', '-', '+']).take(3).map_while(|number| number.parse().ok()).collect()
}

impl BootedBy {
    /// The release's version, as far as that is known.
    pub fn text(&self) -> Option<&str> {
        match self {
            BootedBy::Version(version) => Some(version),
            BootedBy::Before06 => Some("0.5 or earlier"),
            BootedBy::Unreachable => None,
        }
    }

    /// Whether the release is older than the version `own`, if that is known.
    pub fn is_older_than(&self, own: &str) -> Option<bool> {
        match self {
            BootedBy::Version(version) => Some(numbers(version) < numbers(own)),
            BootedBy::Before06 => Some(true),
            BootedBy::Unreachable => None,
        }
    }
}

/// Asks the replicas of all running VMs. Leaves out those that are known to have another kind of kernel.
pub async fn ask(view: &View) -> BTreeMap<String, BootedBy> {
    let questions = view.vms.iter().map(async |(name, vm)| Some((name.clone(), ask_replicas(vm).await?)));
    join_all(Vec::from_iter(questions)).await.into_iter().flatten().collect()
}

/// The same for one VM.
pub async fn ask_replicas(vm: &Vm) -> Option<BootedBy> {
    let runner = vm.runner()?;
    for replica in
        [runner].into_iter().chain(vm.replicas.iter().filter(|replica| replica.protected && *replica != runner))
    {
        let answer = replica.port().status(TIMEOUT).await.ok();
        // A replica without a kernel has no machine yet.
        if let Some(Kernel { is_ours, version }) = answer.and_then(|status| status.kernel) {
            return is_ours.then(|| version.map_or(BootedBy::Before06, BootedBy::Version));
        }
    }
    let guest = vm.spec.as_ref().and_then(|spec| spec.is.guest.as_ref());
    guest.is_none_or(|guest| guest.root.is_some() && !guest.is_stock()).then_some(BootedBy::Unreachable)
}

/// A line for a guest that may lack the kernel of the version `own`, with the way to get it.
pub fn advice(view: &View, name: &str, booted_by: &BootedBy, own: &str) -> Option<String> {
    let finding = match booted_by {
        BootedBy::Unreachable => return Some(format!("`{name}`: no replica says which release has booted it")),
        BootedBy::Version(_) | BootedBy::Before06 => {
            let version = booted_by.text().filter(|_| booted_by.is_older_than(own) == Some(true))?;
            format!("was booted by an older release ({version}), and still has its kernel")
        }
    };
    let is_managed = view.vms.get(name)?.spec.as_ref().is_some_and(|spec| spec.is.at_next_boot().guest.is_some());
    let mut agents = view.hosts.values().filter_map(|host| host.record.as_ref());
    let remedy = match (is_managed, agents.any(|agent| numbers(&agent.program) < numbers(own))) {
        (false, _) => "To restart it, stop it and boot it by hand with this release".into(),
        (true, true) => format!("Upgrade all hosts, then restart it: lockstep restart {name}"),
        (true, false) => format!("Restart it: lockstep restart {name}"),
    };
    Some(format!("`{name}` {finding}. {remedy}"))
}
