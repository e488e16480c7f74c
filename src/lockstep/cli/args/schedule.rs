//! `--snapshots` of `protect` and `update`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_backup::schedules;
use lockstep_backup::schedules::{Change, Omitted};
use lockstep_backup::snapshots::Owner;
use lockstep_cluster::state::reader;
use lockstep_compose::schedule::{Keep, ScheduleSettings, Timing};
use lockstep_hypervisor::process::runtime;
use lockstep_spec::launch::Unset;

/// A VM's schedule of snapshots.
#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub struct ScheduleArgs {
    /// Take snapshots of its volumes and settings: at times of day, such as 03:00, or at an interval, such as 6h
    #[arg(long, value_name = "WHEN")]
    snapshots: Option<Timing>,
    /// Which of them are kept, as in restic; by default last=3,daily=7,weekly=4
    #[arg(long, value_name = "PERIOD=N,…")]
    snapshots_keep: Option<Keep>,
    /// Their time zone, such as Europe/Paris; by default this computer's
    #[arg(long, value_name = "ZONE")]
    snapshots_timezone: Option<String>,
    /// Keep them in this restic repository instead of the cluster
    #[arg(long, value_name = "REPOSITORY")]
    snapshots_to: Option<String>,
    /// A file with its credentials, such as RESTIC_PASSWORD; by default they are in the environment
    #[arg(long, value_name = "FILE")]
    snapshots_env_file: Option<PathBuf>,
}

impl ScheduleArgs {
    /// Whether one of the options is given.
    pub fn is_given(&self) -> bool {
        *self != Self::default()
    }

    /// Checks the schedule before the `rest` of a command, and changes it unless that fails.
    pub fn around(
        &self,
        arbiter: &ArbiterUri,
        vm: &str,
        unset: &[Unset],
        rest: impl FnOnce() -> anyhow::Result<ExitCode>,
    ) -> anyhow::Result<ExitCode> {
        let omitted = if unset.contains(&Unset::Snapshots) { Omitted::Default } else { Omitted::Unchanged };
        if !self.is_given() && omitted == Omitted::Unchanged {
            return rest();
        }
        let settings = ScheduleSettings {
            timing: self.snapshots.clone(),
            timezone: self.snapshots_timezone.clone(),
            keep: self.snapshots_keep.clone(),
            to: self.snapshots_to.clone(),
            env_file: self.snapshots_env_file.clone(),
        };
        let (sessions, owner) = (reader::open(arbiter)?, Owner::Vm(vm.into()));
        let change = runtime()?.block_on(async {
            let view = reader::read_any(&sessions).await?;
            let actual = view.vms.get(vm).map_or_else(|| owner.clone(), |state| Owner::of(vm, state));
            ensure!(actual == owner, "`{vm}` is part of {actual}: write `x-lockstep.snapshots` into its file");
            match self.is_given() {
                true => Change::prepare(&sessions, actual, &settings, omitted).await.map(Some),
                false => Ok(None),
            }
        })?;
        let status = rest().inspect_err(|_| note!("the schedule of `{vm}` is not changed"))?;
        match change {
            Some(change) => runtime()?.block_on(change.store(&sessions))?,
            None => runtime()?.block_on(schedules::remove(&sessions, &owner))?,
        }
        Ok(status)
    }
}
