//! Finds out whether a neighbour's log keeps a position, when its sender does not report that. Each step is taken only if
//! the earlier ones leave the question open (`docs/internals/early-packets.md`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use lockstep_arbiter::{Arbiter, ArbiterError, Claim, Verdict};
use lockstep_machine::log::entry::{LogPosition, WriterId};
use lockstep_os::task;
use lockstep_replication::dependencies::{Fate, LogEnds};
use lockstep_store::catalogue::{Known, Owner};
use lockstep_store::machine_log::client::{Fenced, LogAccess, MachineLog};
use lockstep_store::machine_log::probe::Probe;
use lockstep_store::machine_log::writer::Settings;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::{Catalogue, MachineLogError, floor, persist};
use crate::net::early::Early;

/// The first and the longest pause between two looks.
const PAUSES: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(200)];
/// How long a neighbour may take beyond a time-out, to fail over or to begin its restore.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long its volumes may take to name their floor. The restore checks that again.
const VOLUMES_PATIENCE: Duration = Duration::from_secs(1);
/// How long the recovery of its log may take. That includes copies of its last entries.
const RECOVERY_PATIENCE: Duration = Duration::from_secs(15);

/// The writer of this log.
pub(super) fn writer_of(log: &MachineLog) -> WriterId {
    WriterId { log: log.access().log, generation: log.configuration().generation }
}

/// Tells the neighbours where a host without the machine has found the end of `log`. `false`: one of them has pinned a
/// later entry.
pub(super) async fn note_restore(known: &Known, log: &MachineLog) -> Result<Result<bool, Fenced>, MachineLogError> {
    // Until then, another recovery could find another end.
    let mut progress = log.progress();
    _ = progress.wait_for(|progress| progress.durable.is_some() || progress.fenced.is_some()).await;
    if let Some(fenced) = progress.borrow().fenced {
        return Ok(Err(fenced));
    }
    let (restorer, end) = (writer_of(log), log.recovered().end);
    let note = move |ends: &mut LogEnds| ends.restore(restorer, end);
    persist(|| async { Ok(known.change_sibling(LogEnds::NAME, note).await?) }).await.map(Ok)
}

/// A log that can be continued.
struct OpenLog {
    vm: String,
    access: LogAccess,
    generation: u64,
    probe: Probe,
}

impl OpenLog {
    /// Probes the log for which `is_wanted` holds, by its VM and its number.
    async fn probe(known: &Known, is_wanted: impl Fn(&str, u64) -> bool, entries: u64) -> Option<Self> {
        let newest = known.newest();
        let (vm, log) = newest.catalogue.logs.iter().find(|(vm, log)| is_wanted(vm, log.number) && !log.has_ended)?;
        let access = LogAccess::of_store(known, log.number, Settings::default());
        let probe = access.probe(&log.configuration, entries).await;
        Some(OpenLog { vm: vm.clone(), access, generation: log.configuration.generation, probe })
    }
}

/// What is known about a position now.
enum Finding {
    Decided(Fate),
    Open(OpenLog),
}

async fn look(known: &Known, LogPosition { writer, entry }: LogPosition) -> Result<Finding, MachineLogError> {
    known.renew().await?;
    let Some(log) = OpenLog::probe(known, |_, number| number == writer.log, entry.saturating_add(1)).await else {
        // No living guest will contradict a log that has ended. But a restore may have begun before that.
        return Ok(Finding::Decided(pin(known, writer, u64::MAX).await?));
    };
    let mut fate = Fate { kept_below: log.probe.durable, is_final: false };
    if log.generation != writer.generation || fate.keeps(entry).is_none() {
        // After the probe: a restore notes its end before it gives these numbers to other entries.
        let noted = known.read_sibling::<LogEnds>(LogEnds::NAME).await?.fate(writer);
        if noted.keeps(entry).is_some() {
            fate = noted;
        }
    }
    Ok(if fate.keeps(entry).is_some() { Finding::Decided(fate) } else { Finding::Open(log) })
}

async fn pin(known: &Known, writer: WriterId, end: u64) -> Result<Fate, MachineLogError> {
    Ok(known.change_sibling(LogEnds::NAME, move |ends: &mut LogEnds| ends.pin(writer, end)).await?)
}

/// Whether a position is known to be kept. This does not wait for its sender.
pub(super) async fn is_kept(known: &Known, position: LogPosition) -> Result<bool, MachineLogError> {
    Ok(matches!(look(known, position).await?, Finding::Decided(fate) if fate.keeps(position.entry) == Some(true)))
}

/// See the module.
#[derive(Clone)]
pub(super) struct Resolver {
    pub catalogue: Arc<Catalogue>,
    /// The VM that depends on the positions.
    pub vm: String,
    /// The time-out of its pair.
    pub timeout: Duration,
    /// Too few nodes of its log have room.
    pub is_full: Arc<AtomicBool>,
    /// Since when it looks into positions that their senders have not reported.
    pub deciding_since: watch::Sender<Option<Instant>>,
}

/// The generations of a neighbour's log and of its register, and since when they have lasted while the fault was the
/// neighbour's.
type Stuck = Option<([u64; 2], Instant)>;

/// The result of a step.
enum Step {
    Decided(Fate),
    Again,
    /// The neighbour's log cannot be recovered now.
    GiveUp,
}

impl Resolver {
    /// Resolves the dependencies of the guest that runs here, until one of them is lost.
    pub async fn run(self, early: Arc<Early>) -> LogPosition {
        loop {
            let resolve = |position: LogPosition| {
                let (resolver, early) = (self.clone(), early.clone());
                task::any(async move { (position, resolver.decide_or_pin(position, &early).await) })
            };
            let mut decisions: JoinSet<_> = early.next_doubts().await.into_iter().map(resolve).collect();
            self.deciding_since.send_replace(Some(Instant::now()));
            while let Some(decision) = decisions.join_next().await {
                let (position, Some(fate)) = decision.expect("a decision does not panic") else { continue };
                if fate.keeps(position.entry) == Some(false) {
                    return position;
                }
                early.change_dependencies(|dependencies| dependencies.keep(position.writer, fate.kept_below));
            }
            self.deciding_since.send_replace(None);
        }
    }

    /// `None`: a report has come meanwhile, or the arbiter has not answered.
    async fn decide_or_pin(&self, position: LogPosition, early: &Early) -> Option<Fate> {
        let fate = self.decide(position, || early.awaits(position)).await;
        if fate.is_some() || !early.awaits(position) {
            return fate;
        }
        tracing::warn!("going on without a neighbour's log: that VM boots anew if it has lost its last entries");
        pin(&self.catalogue.get().await.ok()?, position.writer, position.entry.saturating_add(1)).await.ok()
    }

    /// Waits until a position is kept or lost. `None`: it is not `awaited` any more, or only a pin can decide.
    pub async fn decide(&self, position: LogPosition, is_awaited: impl Fn() -> bool) -> Option<Fate> {
        let (mut pause, mut stuck) = (PAUSES[0], None);
        while is_awaited() {
            match self.step(position, &mut stuck).await {
                Ok(Step::Decided(fate)) => return Some(fate),
                Ok(Step::GiveUp) => break,
                Ok(Step::Again) => {}
                Err(error) => {
                    tracing::debug!(error = &error as &dyn std::error::Error, "cannot look at a neighbour's log");
                    stuck = None;
                }
            }
            sleep(pause).await;
            pause = (2 * pause).min(PAUSES[1]);
        }
        None
    }

    async fn step(&self, position: LogPosition, stuck: &mut Stuck) -> Result<Step, MachineLogError> {
        let known = self.catalogue.get().await?;
        let log = match look(&known, position).await? {
            Finding::Decided(fate) => return Ok(Step::Decided(fate)),
            Finding::Open(log) => log,
        };
        if !self.has_storage(&known).await {
            *stuck = None;
            return Ok(Step::Again);
        }
        let held = self.ask_register(&log.vm, |arbiter, vm| arbiter.read(vm)).await?;
        let generations = [log.generation, held.as_ref().map_or(0, |claim| claim.generation)];
        stuck.take_if(|(before, _)| *before != generations);
        if stuck.get_or_insert((generations, Instant::now())).1.elapsed() < self.timeout + PATIENCE {
            return Ok(Step::Again);
        }
        *stuck = None;
        if let Some(held) = held.filter(|_| log.probe.has_quorum) {
            tracing::warn!("nobody continues the log of `{}`, on which this VM depends: recovering it", log.vm);
            if self.recover(&known, &log, held).await? || !self.has_storage(&known).await {
                return Ok(Step::Again);
            }
        }
        Ok(Step::GiveUp)
    }

    /// Whether this VM's own log works. Otherwise it could not go on either, and the neighbour is not to blame.
    async fn has_storage(&self, known: &Known) -> bool {
        let own = OpenLog::probe(known, |vm, _| vm == self.vm, 0).await;
        own.is_some_and(|own| own.probe.has_quorum) && !self.is_full.load(Relaxed)
    }

    /// Takes the first steps of the neighbour's restore, which end its replicas if it has any, and fix the end of its
    /// log. `false`: neither this nor another host is doing so.
    async fn recover(&self, known: &Known, log: &OpenLog, held: Claim) -> Result<bool, MachineLogError> {
        let (before, host) = (held.generation, getrandom::u64().map_err(std::io::Error::from)?);
        // Agents take the host's name for that of the processor which has written the log.
        let claim = Claim { generation: before + 1, host, shared_with: None, control: None, ..held };
        let verdict = self.ask_register(&log.vm, move |arbiter, vm| arbiter.compare_and_set(vm, Some(before), &claim));
        if verdict.await? != Verdict::Won {
            return Ok(true);
        }
        let newest = known.newest();
        let is_owner = |owner: &Owner| owner.metadata["vm"] == log.vm.as_str();
        let owned = newest.catalogue.volumes.values().filter(|volume| volume.owner.as_ref().is_some_and(is_owner));
        let (number, volumes) = (log.access.log, Vec::from_iter(owned.map(|volume| volume.number)));
        let floor = match timeout(VOLUMES_PATIENCE, floor::find(&self.catalogue, number, &volumes, None)).await {
            Ok(floor) => floor?,
            Err(_) => floor::find(&self.catalogue, number, &[], None).await?,
        };
        let recovery = async {
            match log.access.recover_up_to(before + 1, floor).await {
                Ok(Some(recovered)) => Ok(note_restore(known, &recovered).await?.unwrap_or(true)),
                Ok(None) => Ok(false),
                // A real restore has begun.
                Err(Fenced { .. }) => Ok(true),
            }
        };
        timeout(RECOVERY_PATIENCE, recovery).await.unwrap_or(Ok(false))
    }

    async fn ask_register<T: Send + 'static>(
        &self,
        vm: &str,
        ask: impl FnOnce(&dyn Arbiter, &str) -> Result<T, ArbiterError> + Send + 'static,
    ) -> Result<T, ArbiterError> {
        let (uri, vm) = (self.catalogue.arbiter.clone(), vm.to_owned());
        spawn_blocking(move || ask(&*lockstep_arbiter::open(&uri)?.0, &vm)).await.expect("a question does not panic")
    }
}
