//! A replay that stops at breakpoints and watchpoints, and that can go back.
//!
//! A place in the execution is an execution point, and what the debugger did from there on: runs to an instruction, or
//! to a change of memory. Repeating this leads to exactly the same place.
//!
//! | file | job |
//! | --- | --- |
//! | this one | places and snapshots |
//! | `processes.rs` | chooses the process, and finds its beginning and its end |
//! | `forward.rs`, `reverse.rs` | run in either direction |
//! | `view.rs` | what the user sees at a place: threads, registers, memory |
#![allow(clippy::disallowed_methods, reason = "the host's time decides where snapshots are taken")]

mod forward;
mod processes;
mod reverse;
mod view;

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use lockstep_machine::log::file::LogReader;
use lockstep_machine::machine::Machine;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{EndReason, Halt};
use lockstep_machine::machine::run::debug::{Arrival, Goal, Task, Thread, Who, pieces};

use super::snapshots::Snapshots;
use crate::execution::Backends;
use crate::execution::file_log::{FileSource, Pause, Watch};
use crate::execution::replayer::Replayer;
use crate::host::replay::{Listener, Replayed, open};
use crate::migration::snapshot;

pub use processes::{Choice, Process};

/// The replay runs at least this long between two snapshots, and this many times as long as the last one took.
const SNAPSHOT_EVERY: Duration = Duration::from_millis(100);
const RUN_PER_SNAPSHOT: u32 = 20;

/// A write to other bytes of a watched page costs a single step. After so many in one command, the watched bytes are only
/// compared at each exit and event, and a change is then found by bisection.
const FALSE_WRITES: u64 = 20_000;
/// Stopping at everything during so many safepoints is faster than a search for a better start.
const FEW_SAFEPOINTS: u64 = 8;
/// The most bytes of a watchpoint.
const MAX_WATCHED_BYTES: u64 = 64 << 10;

/// Why the guest stands still.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// At one of the chosen instructions.
    Breakpoint,
    /// One instruction was executed, or taken back.
    Step,
    /// At an execution point, because [`Watch::pause`] was set, or because the session wanted to stop there.
    Paused,
    /// At the first instruction of the program.
    Beginning,
    /// At the end of the log.
    End,
}

/// The same with all reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Plain(Stop),
    /// Watched memory has changed.
    Change,
    /// The process dies of this signal.
    Crash(u32),
}

impl Reason {
    fn stop(self) -> Stop {
        if let Reason::Plain(stop) = self { stop } else { Stop::Breakpoint }
    }
}

/// What the debugger does to get from one place to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Move {
    /// Run to the next instruction at this address.
    To(u64),
    /// Run to the next change of these bytes.
    Change(Range<u64>),
}

/// A place in the execution.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Place {
    point: ExecutionPoint,
    moves: Vec<Move>,
    /// The log ends at this point.
    is_end: bool,
}

impl Place {
    fn at(point: ExecutionPoint) -> Self {
        Place { point, moves: Vec::new(), is_end: false }
    }
}

/// How a run has ended.
enum Outcome {
    Arrived(Arrival),
    Paused,
    End,
}

/// A recorded run under a debugger.
pub struct Session {
    watch: Arc<Watch>,
    began: Instant,
    machine: Machine,
    replay: Replayer<FileSource<File>>,
    /// The number of the log's first entry.
    first_entry: u64,
    snapshots: Snapshots,
    snapshot_took: Duration,
    snapshot_due: Instant,
    /// The only process that is debugged. `None`: the first program and its forks.
    process: Option<Process>,
    /// The debugger does not go back beyond this point.
    origin: ExecutionPoint,
    place: Place,
    /// The instructions of these threads that lead up to the present place, as far as they are known.
    trail: Option<(Who, Vec<Place>)>,
    /// How the guest has ended, if it has.
    end: Option<EndReason>,
    /// The address of each breakpoint, and those at which its instruction is executed.
    breakpoints: Vec<(u64, Vec<u64>)>,
    watchpoints: Vec<Range<u64>>,
    /// See [`FALSE_WRITES`].
    pub(super) false_writes: u64,
    /// The threads that the user sees, and the one among them that is current.
    threads: Vec<Thread>,
    current: Task,
    /// The auxiliary vector of the program, which tells a debugger where it is loaded.
    auxiliary: Vec<u8>,
}

impl Session {
    /// Replays the log in `path` up to the first instruction of its program.
    pub fn open(path: &Path, watch: Arc<Watch>) -> anyhow::Result<Self> {
        let mut session = Self::of(open(path, None)?, watch)?;
        session.choose(&Choice::FirstProgram)?;
        Ok(session)
    }

    /// Stands at the beginning of a log. [`choose`](Self::choose) must follow.
    pub(super) fn of(mut reader: LogReader<File>, watch: Arc<Watch>) -> anyhow::Result<Self> {
        let began = Instant::now();
        ensure!(reader.boot().root.is_some(), "the recorded guest is no Linux program, which gdb could debug");
        let (mut machine, state) = snapshot::restore_for_replay(&mut reader)?;
        ensure!(
            machine.debug_by_inquiries() || state.is_none(),
            "this log begins with a snapshot of a guest that an earlier release has booted: gdb needs the log of its \
             whole run"
        );
        let (first_entry, clock_ns) = state.map_or((0, 0), |state| (state.position.entries(), state.guest_clock_ns));
        let nobody = Backends::console(Arc::new(Listener(|_, _: &[u8]| ())));
        let replay = Replayer::new(FileSource::new(reader, watch.clone()), nobody);
        let mut session = Session {
            watch,
            began,
            replay: replay.starting_paused(machine.paused()).from_clock(clock_ns),
            first_entry,
            snapshots: Snapshots::default(),
            snapshot_took: Duration::ZERO,
            snapshot_due: began,
            process: None,
            origin: machine.at(),
            place: Place::at(machine.at()),
            machine,
            trail: None,
            end: None,
            breakpoints: Vec::new(),
            watchpoints: Vec::new(),
            false_writes: FALSE_WRITES,
            threads: Vec::new(),
            current: Task { thread: 1, process: 1, program: 0, page_map: 0 },
            auxiliary: Vec::new(),
        };
        session.snapshots.take(&mut session.machine, &mut session.replay)?;
        session.postpone_snapshot();
        Ok(session)
    }

    fn take_snapshot(&mut self) -> anyhow::Result<()> {
        let began = Instant::now();
        self.snapshots.take(&mut self.machine, &mut self.replay)?;
        // One that was not needed or not possible says nothing about the next one.
        self.snapshot_took = began.elapsed().max(self.snapshot_took / 2);
        self.postpone_snapshot();
        Ok(())
    }

    fn postpone_snapshot(&mut self) {
        self.snapshot_due = Instant::now() + SNAPSHOT_EVERY.max(RUN_PER_SNAPSHOT * self.snapshot_took);
    }

    /// The guest, to read its registers and memory.
    pub fn machine(&mut self) -> &mut Machine {
        &mut self.machine
    }

    /// The auxiliary vector of the program.
    pub(crate) fn auxiliary(&self) -> &[u8] {
        &self.auxiliary
    }

    /// Adds a breakpoint, if that is possible here.
    pub fn add(&mut self, address: u64) {
        // A failure of the machine shows again at the next run.
        let _ = self.try_add(address);
    }

    /// Adds a breakpoint. False: the guest's kernel cannot tell here where the instruction is executed.
    pub(super) fn try_add(&mut self, address: u64) -> anyhow::Result<bool> {
        let copies = self.machine.copies(self.current.process, address)?;
        Ok(copies.map(|copies| self.breakpoints.push((address, copies))).is_some())
    }

    /// Removes a breakpoint. False: there is none.
    pub fn remove(&mut self, address: u64) -> bool {
        let found = self.breakpoints.iter().position(|(other, _)| *other == address);
        found.map(|index| self.breakpoints.remove(index)).is_some()
    }

    /// Adds a watchpoint. False: it is too large, or the guest's kernel is too old.
    pub(super) fn add_watchpoint(&mut self, bytes: Range<u64>) -> bool {
        let is_possible = self.machine.has_inquiries() && (1..=MAX_WATCHED_BYTES).contains(&(bytes.end - bytes.start));
        self.watchpoints.extend(is_possible.then_some(bytes));
        is_possible
    }

    /// Removes a watchpoint. False: there is none.
    pub(super) fn remove_watchpoint(&mut self, bytes: &Range<u64>) -> bool {
        let found = self.watchpoints.iter().position(|other| other == bytes);
        found.map(|index| self.watchpoints.remove(index)).is_some()
    }

    /// Runs to the next breakpoint.
    pub fn go_on(&mut self) -> anyhow::Result<Stop> {
        self.forward(None).map(Reason::stop)
    }

    /// Executes one instruction of the program.
    pub fn step(&mut self) -> anyhow::Result<Stop> {
        self.step_thread(self.current.thread).map(Reason::stop)
    }

    /// Goes back to the last breakpoint before this place.
    pub fn back(&mut self) -> anyhow::Result<Stop> {
        self.backward().map(Reason::stop)
    }

    /// Replays the rest without breakpoints, and returns the result of the whole replay.
    pub fn finish(mut self) -> anyhow::Result<Replayed> {
        self.make(&Goal::default(), Pause::default())?;
        let source = self.replay.source_mut();
        let (complete, to) = (source.finish()?, source.taken());
        let (tally, took) = (self.replay.tally(), self.began.elapsed());
        Ok(Replayed { tally, from: self.first_entry, to, end: self.end, complete, stopped_at: None, took })
    }

    /// The user's breakpoints and watchpoints.
    fn goal(&self) -> Goal {
        Goal {
            stops: self.breakpoints.iter().flat_map(|(_, copies)| copies).copied().collect(),
            watched: self.watchpoints.iter().cloned().flat_map(pieces).collect(),
            false_writes: self.false_writes,
            ..Goal::default()
        }
    }

    /// The last exit and the last safepoint.
    fn point(&self) -> ExecutionPoint {
        ExecutionPoint::new(self.machine.at().exits, self.machine.safepoints().count())
    }

    /// Runs to a goal, and takes snapshots on the way.
    fn advance(&mut self, goal: &Goal, pause: Pause) -> anyhow::Result<Outcome> {
        loop {
            match self.make(goal, Pause { after: Some(self.snapshot_due), ..pause })? {
                Outcome::Paused if !pause.is_due(self.machine.at(), &self.watch) => self.take_snapshot()?,
                outcome => return Ok(outcome),
            }
        }
    }

    /// Runs to a goal, and notes the new place.
    fn make(&mut self, goal: &Goal, pause: Pause) -> anyhow::Result<Outcome> {
        if self.place.is_end {
            return Ok(Outcome::End);
        }
        self.replay.source_mut().set_pause(pause);
        if pause.at.is_some() {
            // Between two execution points, the guest still has the limit from before.
            self.machine.safepoints().ring();
        }
        let arrival = match self.machine.run_for(&mut self.replay, goal) {
            Ok(arrival) if arrival.end.is_none() => arrival,
            ended @ (Ok(_) | Err(Halt::EndOfLog(_))) => {
                self.end = ended.ok().and_then(|arrival| arrival.end);
                self.place = Place { is_end: true, ..Place::at(self.machine.at()) };
                return Ok(Outcome::End);
            }
            Err(Halt::Requested(_)) if self.watch.abandon.load(SeqCst) => bail!("stopped on request"),
            Err(Halt::Requested(at)) => {
                self.place = Place::at(at);
                return Ok(Outcome::Paused);
            }
            Err(halt @ (Halt::Diverged(_) | Halt::Failed { .. })) => return Err(halt.into()),
        };
        // No earlier arrival of this kind lies between the point and here, or the run would have ended there.
        if self.point() != self.place.point {
            self.place = Place::at(self.point());
        }
        let change = arrival.changed.first().filter(|_| !arrival.is_at_point).cloned().map(Move::Change);
        self.place.moves.extend(arrival.instruction.map(Move::To).or(change));
        Ok(Outcome::Arrived(arrival))
    }

    /// Tells the user that this command cannot see every write any more.
    fn note_busy_page(&self) {
        crate::note!(
            "the watched bytes share a page with others that are written very often: this command now misses a change \
             that is undone before the guest's next input, output or tick (`monitor help`)"
        );
    }
}
