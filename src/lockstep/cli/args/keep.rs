//! The options with which a VM keeps the last stretch of its run, and saves it when a process crashes.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, chown};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use lockstep_hypervisor::host::control::HostControl;
use lockstep_hypervisor::keeper::Limits;
use lockstep_hypervisor::keeper::directory::default_directory;
use lockstep_hypervisor::units;
use lockstep_spec::launch::KeepChange;

use super::limits::LimitArgs;

/// How much is kept.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct KeepLimitArgs {
    /// Keep a snapshot and the log of at least this time, such as `60s`. When a process crashes, or the health check
    /// fails, save them as a recording for `lockstep debug`
    ///
    /// In a pair, give it to both hosts. The standby does the work then.
    #[arg(long, value_name = "TIME", value_parser = units::within(units::seconds, 1..=86_400, "s"))]
    keep_last: Option<u64>,
    /// The most memory for the log of --keep-last, in MiB; by default 256. If the guest's input needs more, a shorter
    /// time is kept
    #[arg(long, value_name = "MIB", value_parser = units::within(units::mebibytes, 1..=1 << 20, "MiB"))]
    keep_log: Option<u64>,
    /// The most recordings of the VM on a host; by default 10
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    keep_recordings: Option<u32>,
}

impl KeepLimitArgs {
    /// What these options change.
    pub fn change(&self) -> KeepChange {
        let log_bytes = self.keep_log.map(|mib| mib << 20);
        KeepChange { seconds: self.keep_last, log_bytes, recordings: self.keep_recordings }
    }
}

/// The same for a command that runs a VM itself.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct KeepArgs {
    #[command(flatten)]
    limits: KeepLimitArgs,
    /// The directory for the recordings of --keep-last; by default ~/.local/state/lockstep/recordings/NAME
    #[arg(long, value_name = "DIR", requires = "keep_last")]
    recordings: Option<PathBuf>,
}

/// What a process keeps, and where.
#[derive(Clone, Debug)]
pub struct Keeping {
    limits: Limits,
    directory: PathBuf,
}

impl KeepArgs {
    /// Whether the VM is to keep the last stretch of its run.
    pub(in crate::cli) fn is_given(&self) -> bool {
        self.limits.keep_last.is_some()
    }

    /// Creates the directory, before the process is limited. `None`: nothing is to be kept.
    pub fn prepare(&self, vm: &str, process: &LimitArgs) -> anyhow::Result<Option<Keeping>> {
        let Some(limits) = self.limits.change().applied_to(None)? else { return Ok(None) };
        let directory = self.recordings.clone().or_else(|| default_directory(vm));
        let directory = directory.context("there is no home directory for the recordings: use --recordings")?;
        if !directory.is_dir() {
            let user = process.user_id();
            let made = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
            let given = made.and_then(|()| chown(&directory, user, None));
            given.with_context(|| format!("cannot create {} (--recordings)", directory.display()))?;
        }
        tempfile::tempfile_in(&directory)
            .with_context(|| format!("cannot write in {} (--recordings)", directory.display()))?;
        Ok(Some(Keeping { limits, directory: std::path::absolute(directory)? }))
    }
}

impl Keeping {
    /// The directory of the recordings.
    pub fn directory(&self) -> &std::path::Path {
        &self.directory
    }

    /// Has a host keep the stretch of its machines.
    pub fn start(&self, control: &Arc<HostControl>) {
        control.keep_last(self.limits, self.directory.clone());
    }
}

/// Waits until the last recordings of a host are saved, or until a signal comes.
pub async fn finish(control: &HostControl) {
    if let Some(keeper) = control.keeper() {
        tokio::select! {
            () = keeper.finished() => {}
            _ = lockstep_hypervisor::process::signalled() => {}
        }
    }
}
