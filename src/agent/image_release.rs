//! Follows the [table of attached images](attached_images), and drops from it what no replay needs any more.
//!
//! The agent on the host that runs a guest keeps that guest's row. Any agent drops the row of a VM that was removed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use lockstep_arbiter::catalogue;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::records::attached_images::{self, Horizon, Moment, Row};
use lockstep_cluster::records::table::Followed;
use lockstep_cluster::state::reader::read_current_over;
use lockstep_cluster::state::watcher::ViewResult;
use lockstep_cluster::state::{View, Vm};
use lockstep_hypervisor::control::commands::PATIENCE;
use lockstep_hypervisor::status::StretchStatus;
use lockstep_os::task;
use lockstep_store::catalogue::Known;
use lockstep_store::machine_log::client::LogAccess;
use lockstep_store::machine_log::writer::Settings;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The pause between two rounds is a quarter of the time since the table has changed, within these limits.
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// How long the work on one row may take.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The task ends when this is dropped.
pub(super) struct Release {
    rows: Followed<String, Row>,
    _task: JoinSet<()>,
}

impl Release {
    /// For the agent of `host`.
    pub fn start(sessions: Arc<Sessions>, host: String, views: watch::Receiver<ViewResult>) -> Self {
        let rows = attached_images::table(&sessions).follow();
        let _task = JoinSet::from_iter([task::any(Task { sessions, host, views }.run(rows.clone()))]);
        Release { rows, _task }
    }

    /// The table. `None`: it has not been read.
    pub fn rows(&self) -> Option<Arc<BTreeMap<String, Row>>> {
        self.rows.borrow().clone()
    }
}

struct Task {
    sessions: Arc<Sessions>,
    host: String,
    views: watch::Receiver<ViewResult>,
}

impl Task {
    async fn run(self, mut rows: Followed<String, Row>) {
        let mut changed_at = Instant::now();
        loop {
            sleep(SHORTEST_PAUSE).await;
            let (all, view) = (rows.borrow_and_update().clone().unwrap_or_default(), self.views.borrow().clone());
            for (name, row) in all.iter() {
                let Ok(seen) = &view else { break };
                if let Ok(Err(error)) = timeout(TIMEOUT, self.keep(&seen.view, name, row)).await {
                    tracing::info!("the images of `{name}` are not released now: {error:#}");
                }
            }
            let pause = (changed_at.elapsed() / 4).min(LONGEST_PAUSE).saturating_sub(SHORTEST_PAUSE);
            match timeout(if all.is_empty() { Duration::MAX } else { pause }, rows.changed()).await {
                Ok(Ok(())) => changed_at = Instant::now(),
                Ok(Err(_)) => return,
                Err(_) => {}
            }
        }
    }

    fn runs(&self, vm: &Vm) -> bool {
        vm.runner().is_some_and(|runner| runner.host == self.host) && !vm.is_to_boot()
    }

    async fn keep(&self, view: &View, name: &str, row: &Row) -> anyhow::Result<()> {
        let new = match view.vms.get(name).filter(|vm| vm.spec.is_some()) {
            Some(vm) if !self.runs(vm) => return Ok(()),
            Some(vm) if vm.guest_id() == row.guest => Some(self.renewed(name, vm, row.clone()).await?),
            // The row may be newer than this view.
            Some(_) | None => {
                let view = read_current_over(&self.sessions).await?;
                view.check_specs(|vm, _| vm == name)?;
                match view.vms.get(name).filter(|vm| vm.spec.is_some()) {
                    Some(vm) if !self.runs(vm) || vm.guest_id() == row.guest => return Ok(()),
                    Some(vm) => {
                        let first = Row::new(vm.guest_id(), vm.runner().and_then(|runner| runner.image));
                        Some(self.renewed(name, vm, first).await?).filter(|row| !row.images.is_empty())
                    }
                    None => None,
                }
            }
        };
        if new.as_ref() == Some(row) {
            return Ok(());
        }
        let replace = |rows: &mut BTreeMap<String, Row>| {
            if rows.get(name) == Some(row) {
                rows.remove(name);
                rows.extend(new.clone().map(|new| (name.into(), new)));
            }
        };
        attached_images::table(&self.sessions).change(replace).await
    }

    /// The row of a guest that runs on this host, as it is now.
    async fn renewed(&self, name: &str, vm: &Vm, mut row: Row) -> anyhow::Result<Row> {
        let (spec, runner) = vm.spec.as_ref().map(|spec| &spec.is).zip(vm.runner()).context("it does not run")?;
        let status = runner.port().status(PATIENCE).await?;
        let attached = status.description.attached.context("its guest has not started")?;
        let mut stretches = Vec::from_iter(status.stretch);
        for standby in vm.standbys() {
            stretches.extend(standby.port().status(PATIENCE).await?.stretch);
        }
        let end_ns = |stretch: &StretchStatus| stretch.since_ns + (stretch.length_ms + 1) * 1_000_000;
        let now = Moment { entry: attached.since_entry, clock_ns: stretches.iter().map(end_ns).max().unwrap_or(0) };
        let guests = [spec.guest.clone(), spec.at_next_boot().guest];
        let expected = guests.into_iter().filter_map(|guest| Some(guest?.image?.id));
        // The record that names the image of the last request may be newer than this view.
        let expected = Vec::from_iter(expected.chain(row.images.last().map(|image| image.id)));
        row.observe(&attached.images, &expected, now);
        if row.images.iter().any(|image| image.detached.is_some()) {
            let of_log = if spec.log.is_some() { self.horizon_of_log(name, spec.disk.is_none()).await? } else { None };
            let stretch_ns = stretches.iter().map(|stretch| stretch.since_ns).min();
            row.release(Horizon { stretch_ns, ..of_log.unwrap_or_default() });
        }
        Ok(row)
    }

    /// Only a VM without a disk `has_history`.
    async fn horizon_of_log(&self, name: &str, has_history: bool) -> anyhow::Result<Option<Horizon>> {
        let known = Known::read(catalogue::over(self.sessions.clone())).await?;
        let Some(log) = LogAccess::open(&known, name, Settings::default()) else { return Ok(None) };
        let restore = Some(log.newest_safe().await?.unwrap_or(0));
        let history = if has_history { log.snapshots().await?.first().map(|oldest| oldest.entry) } else { None };
        Ok(Some(Horizon { restore, history, stretch_ns: None }))
    }
}
