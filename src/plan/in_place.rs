//! Decides whether a VM that runs gets new settings by replacing containers, or needs a boot.

use lockstep_operations::attach;
use lockstep_spec::VmSpec;

use crate::Planner;

/// The containers of a guest that differ from the wanted ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replacement {
    /// Those that are new, or get other settings or files.
    pub replaced: Vec<String>,
    /// Those that go.
    pub removed: Vec<String>,
}

impl Planner<'_> {
    /// How the guest differs from `wanted`. Its record does not tell, because an update may have been interrupted. `None`:
    /// it has not said which containers it has.
    pub(crate) fn outdated(&self, vm: &str, wanted: &VmSpec) -> Option<Replacement> {
        let (running, wanted) = (self.seen.versions.get(vm)?, wanted.versions());
        let replaced = wanted.iter().filter(|(name, version)| running.get(*name) != Some(version));
        Some(Replacement {
            replaced: replaced.map(|(name, _)| name.clone()).collect(),
            removed: running.keys().filter(|name| !wanted.contains_key(*name)).cloned().collect(),
        })
    }

    /// What gives a VM that runs the `wanted` settings, or else why it must boot.
    pub(crate) fn replacement(&self, vm: &str, wanted: &VmSpec) -> anyhow::Result<Result<Replacement, String>> {
        let is_old = self.seen.old_kernels.contains(vm).then_some("its kernel is of an earlier release");
        let reason = is_old.or(self.spec_of(vm)?.boot_reason(wanted)).map(String::from);
        Ok(match reason.or(attach::obstacle(&self.seen.view, self.state_of(vm)?)) {
            Some(reason) => Err(reason),
            None => self.outdated(vm, wanted).ok_or_else(|| "its guest does not answer".into()),
        })
    }
}
