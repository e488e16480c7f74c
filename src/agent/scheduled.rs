//! Claims the scheduled snapshots that are due, one at a time. A process of its own takes each, because it parses what
//! guests have written, and must not have the agent's priority.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_backup::schedules::calendar::now;
use lockstep_backup::schedules::record::{Row, Rows, change_claimed, table};
use lockstep_cluster::local_system::supervisor::{Child, Launch, Lifetime};
use lockstep_cluster::records::Host;
use lockstep_cluster::state::View;
use lockstep_cluster::state::watcher::ViewResult;
use nix::libc;
use nix::sys::signal::Signal;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a host that is likely to fail leaves a run to the others.
const DEFERRAL: Duration = Duration::from_secs(6);

pub(super) struct Scheduler {
    sessions: Arc<Sessions>,
    host: Host,
    /// The arbiter's URI, with its password.
    arbiter: String,
    images: PathBuf,
    rows: Rows,
    version: u64,
    /// Since when each schedule has waited for a host.
    waiting: BTreeMap<String, Instant>,
    /// The process of the run with this ID.
    worker: Option<(u32, Child)>,
}

fn can_run_restic() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    Path::new("/dev/fuse").exists() && std::env::split_paths(&path).any(|directory| directory.join("restic").exists())
}

/// Runs with the same repository take turns, because restic prunes only with an exclusive lock.
fn is_claimable(row: &Row, rows: &Rows, view: &View) -> bool {
    let is_rival = |it: &&Row| it.owner == row.owner || (row.location().is_some() && it.location() == row.location());
    row.is_due(now()) && !rows.values().filter(is_rival).flat_map(|it| &it.progress.run).any(|run| run.is_alive(view))
}

impl Scheduler {
    pub fn new(sessions: Arc<Sessions>, host: Host, arbiter: String, images: PathBuf) -> Self {
        let (rows, version, waiting, worker) = Default::default();
        Scheduler { sessions, host, arbiter, images, rows, version, waiting, worker }
    }

    pub async fn run(mut self, views: watch::Receiver<ViewResult>) {
        while views.has_changed().is_ok() {
            sleep(POLL_INTERVAL).await;
            let Some(view) = views.borrow().as_ref().ok().map(|seen| seen.view.clone()) else { continue };
            if let Err(error) = self.step(&view).await {
                tracing::info!("cannot follow the schedules: {error:#}");
            }
        }
    }

    async fn step(&mut self, view: &View) -> anyhow::Result<()> {
        // Before the rows are read, so that they have the result of a worker that has ended.
        let is_working = self.worker.as_ref().is_some_and(|(_, child)| child.process.runs_here());
        if let Some((version, rows)) = table(&self.sessions).read_if_changed(Some(self.version)).await? {
            (self.version, self.rows) = (version, rows);
        }
        let own = self.rows.values().flat_map(|row| &row.progress.run).find(|it| it.agent == self.host.process.number);
        match (own.map(|run| run.id), &self.worker) {
            (Some(claim), Some((run, _))) if claim == *run && is_working => Ok(()),
            (Some(claim), Some((run, _))) if claim == *run => self.fail(claim, "its process has ended early").await,
            (_, Some((_, child))) => {
                child.process.signal(Signal::SIGKILL);
                self.worker = None;
                Ok(())
            }
            (Some(claim), None) => match self.start(claim) {
                Ok(()) => Ok(()),
                Err(error) => self.fail(claim, &format!("cannot start its process: {error}")).await,
            },
            (None, None) => self.claim(view).await,
        }
    }

    async fn fail(&self, run: u32, error: &str) -> anyhow::Result<()> {
        change_claimed(&self.sessions, run, |row| row.finish(Err(error.into()), now())).await
    }

    async fn claim(&mut self, view: &View) -> anyhow::Result<()> {
        let (host, agent) = (&self.host.name, &self.host.process.number);
        let before = std::mem::take(&mut self.waiting);
        // Other agents would take the claim away.
        if view.hosts.get(host).and_then(|it| it.record.as_ref()).is_none_or(|it| it.process.number != *agent) {
            return Ok(());
        }
        let mut due = Vec::from_iter(self.rows.iter().filter(|(_, row)| is_claimable(row, &self.rows, view)));
        due.sort_by_key(|(_, row)| (row.progress.failure.is_some(), row.progress.due));
        for (key, row) in due {
            let since = before.get(key).copied().unwrap_or_else(Instant::now);
            let has_failed = row.progress.failure.as_ref().is_some_and(|failure| failure.host == *host);
            let deferrals = u32::from(has_failed) + 2 * u32::from(row.repository.is_some() && !can_run_restic());
            if view.hosts.len() > 1 && since.elapsed() < DEFERRAL * deferrals {
                self.waiting.insert(key.clone(), since);
                continue;
            }
            let mut new = row.clone();
            if row.owner.is_down(view) && row.needs_snapshot(now()) {
                // The schedule of a project that is down rests.
                let progress = &mut new.progress;
                (progress.due, progress.answered) = (row.next_after(now()), progress.requested);
                (progress.run, progress.failure) = (None, None);
            } else {
                new.claim(getrandom::u32()?, host, agent, now());
            }
            let seen = &self.rows;
            let replace = |rows: &mut Rows| {
                if *rows == *seen {
                    rows.insert(key.clone(), new.clone());
                }
            };
            return table(&self.sessions).change(replace).await;
        }
        Ok(())
    }

    fn start(&mut self, run: u32) -> std::io::Result<()> {
        let arguments = ["snapshots".into(), "serve".into(), run.to_string(), self.images.display().to_string()];
        let prepare = |command: &mut Command| {
            command.stdin(Stdio::null()).env("LOCKSTEP_ARBITER", &self.arbiter);
            // SAFETY: between fork and exec, the closure only makes a system call, whose parameter outlives it.
            unsafe {
                command.pre_exec(|| {
                    libc::sched_setscheduler(0, libc::SCHED_OTHER, &libc::sched_param { sched_priority: 0 });
                    Ok(())
                })
            };
            Ok(())
        };
        let launch =
            Launch { arguments: &arguments, lifetime: Lifetime::EndsWithParent, is_realtime: false, prepare: &prepare };
        let child = launch.start(|| ())?;
        self.worker = Some((run, child));
        Ok(())
    }
}
