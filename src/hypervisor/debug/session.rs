//! A replay that stops at breakpoints, and that can go back.
//!
//! A place in the execution is an execution point, and what the debugger did from there on: runs to the next of some
//! addresses, and single steps. Repeating this leads to exactly the same place.
#![allow(clippy::disallowed_methods, reason = "the host's time decides where snapshots are taken")]

mod reverse;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use lockstep_machine::machine::Machine;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{EndReason, Halt};

use super::snapshots::Snapshots;
use crate::execution::Backends;
use crate::execution::file_log::{FileSource, Pause, Watch};
use crate::execution::replayer::Replayer;
use crate::host::replay::{Listener, Replayed, open};
use crate::migration::snapshot;

/// Two entries of the auxiliary vector: its end, and the program's own first instruction, before which `ld.so` runs.
const AT_NULL: u64 = 0;
const AT_ENTRY: u64 = 9;

/// The replay runs at least this long between two snapshots, and this many times as long as the last one took.
const SNAPSHOT_EVERY: Duration = Duration::from_millis(100);
const RUN_PER_SNAPSHOT: u32 = 20;

/// The pauses of a run that gdb has asked for.
const INTERRUPTIBLE: Pause = Pause { at: None, after: None, on_request: true };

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

/// What the debugger does to get from one place to the next.
#[derive(Clone, Debug)]
enum Move {
    /// Run to the next instruction at one of these addresses.
    To(Vec<u64>),
    /// Execute one instruction.
    Step,
}

/// A place in the execution.
#[derive(Clone, Debug, Default)]
struct Place {
    /// `None`: the first instruction of the program.
    point: Option<ExecutionPoint>,
    moves: Vec<Move>,
    /// The log ends at this point.
    end: bool,
}

impl Place {
    fn at(point: Option<ExecutionPoint>) -> Self {
        Place { point, ..Place::default() }
    }

    fn is_beginning(&self) -> bool {
        self.point.is_none() && self.moves.is_empty()
    }

    /// An execution point lies in the kernel or in a safepoint. All other places are instructions of a program.
    fn is_in_program(&self) -> bool {
        self.point.is_none() || !self.moves.is_empty()
    }
}

/// A recorded run under a debugger.
pub struct Session {
    path: PathBuf,
    watch: Arc<Watch>,
    began: Instant,
    machine: Machine,
    replay: Replayer<FileSource<File>>,
    snapshots: Snapshots,
    snapshot_took: Duration,
    snapshot_due: Instant,
    /// The last execution point before the first instruction of the program.
    beginning: ExecutionPoint,
    place: Place,
    /// How the guest has ended, if it has.
    end: Option<EndReason>,
    /// The addresses of the breakpoints.
    breakpoints: Vec<u64>,
    /// The auxiliary vector of the program, which tells a debugger where it is loaded.
    auxiliary: Vec<u8>,
}

impl Session {
    /// Replays the log in `path` up to the first instruction of its program.
    pub fn open(path: &Path, watch: Arc<Watch>) -> anyhow::Result<Self> {
        let began = Instant::now();
        let (machine, replay) = boot(path, &watch)?;
        let mut session = Session {
            path: path.into(),
            watch,
            began,
            machine,
            replay,
            snapshots: Snapshots::default(),
            snapshot_took: Duration::ZERO,
            snapshot_due: began,
            beginning: ExecutionPoint::BOOT,
            place: Place::default(),
            end: None,
            breakpoints: Vec::new(),
            auxiliary: Vec::new(),
        };
        session.begin()?;
        Ok(session)
    }

    /// Runs a machine that has not booted to the first instruction of its program.
    fn begin(&mut self) -> anyhow::Result<()> {
        (self.place, self.end) = Default::default();
        ensure!(
            self.machine.run_to_program(&mut self.replay)?.is_none(),
            "the guest has ended before its program began"
        );
        self.beginning = self.point();
        let mut stack = self.machine.program_registers()?[6];
        let mut next = || -> anyhow::Result<[u8; 8]> {
            let mut word = [0; 8];
            ensure!(self.machine.read_virtual(stack, &mut word) == 8, "the program's first stack cannot be read");
            stack += 8;
            Ok(word)
        };
        // The number of arguments, the arguments, and the environment. A zero ends each list.
        next()?;
        for _ in 0..2 {
            while next()? != [0; 8] {}
        }
        self.auxiliary.clear();
        let mut entry = None;
        loop {
            let (kind, value) = (next()?, next()?);
            self.auxiliary.extend([kind, value].concat());
            match u64::from_le_bytes(kind) {
                AT_NULL => break,
                AT_ENTRY => entry = Some(u64::from_le_bytes(value)),
                _ => {}
            }
        }
        self.machine.stay_in_program(entry.context("the program has no entry point")?);
        Ok(())
    }

    /// Starts again.
    fn restart(&mut self) -> anyhow::Result<()> {
        (self.machine, self.replay) = boot(&self.path, &self.watch)?;
        self.snapshots.forget_machine();
        self.begin()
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
    pub fn auxiliary(&self) -> &[u8] {
        &self.auxiliary
    }

    /// Adds a breakpoint.
    pub fn add(&mut self, address: u64) {
        self.breakpoints.push(address);
    }

    /// Removes a breakpoint. False: there is none.
    pub fn remove(&mut self, address: u64) -> bool {
        let found = self.breakpoints.iter().position(|&other| other == address);
        found.map(|index| self.breakpoints.remove(index)).is_some()
    }

    /// Runs to the next breakpoint.
    pub fn go_on(&mut self) -> anyhow::Result<Stop> {
        self.advance(&self.breakpoints.clone(), INTERRUPTIBLE)
    }

    /// Executes one instruction of the program.
    pub fn step(&mut self) -> anyhow::Result<Stop> {
        let stop = self.make(Move::Step, INTERRUPTIBLE)?;
        Ok(if stop == Stop::Breakpoint { Stop::Step } else { stop })
    }

    /// Executes one instruction of the program. If the guest's kernel has put a jump to a safepoint in its place, the
    /// safepoint belongs to it.
    fn step_machine(&mut self) -> Result<Option<EndReason>, Halt> {
        /// More instructions than a safepoint has.
        const MOST: usize = 100;
        for _ in 0..MOST {
            let ended = self.machine.step(&mut self.replay)?;
            if ended.is_some() || !self.is_in_safepoint()? {
                return Ok(ended);
            }
        }
        Ok(None)
    }

    /// Whether the guest stands in the code of safepoints. All of it has the addresses of the safepoint page or a jump
    /// into the kernel nearby, and programs have neither.
    fn is_in_safepoint(&mut self) -> Result<bool, Halt> {
        const NEAR: usize = 48;
        let page = self.machine.safepoints().page().unwrap_or(u64::MAX) as u32;
        let (mut code, at) = ([0; NEAR], self.machine.instruction_pointer()?);
        let length = self.machine.read_virtual(at, &mut code);
        let has = |bytes: &[u8]| code[..length].windows(bytes.len()).any(|window| window == bytes);
        Ok(has(&page.to_le_bytes()) || has(&[0x41, 0xff, 0xe3])) // jmp r11
    }

    /// Replays the rest without breakpoints, and returns the result of the whole replay.
    pub fn finish(mut self) -> anyhow::Result<Replayed> {
        self.make(Move::To(Vec::new()), Pause::default())?;
        let source = self.replay.source_mut();
        let (complete, to) = (source.finish()?, source.taken());
        let (tally, took) = (self.replay.tally(), self.began.elapsed());
        Ok(Replayed { tally, from: 0, to, end: self.end, complete, stopped_at: None, took })
    }

    /// Runs to the next of these addresses, and takes snapshots on the way. If the guest stands at one of them, it
    /// first leaves that.
    fn advance(&mut self, stops: &[u64], pause: Pause) -> anyhow::Result<Stop> {
        if stops.contains(&self.at()?) {
            let stop = self.make(Move::Step, pause)?;
            if stop != Stop::Breakpoint || stops.contains(&self.at()?) {
                return Ok(stop);
            }
        }
        loop {
            let stop = self.make(Move::To(stops.to_vec()), Pause { after: Some(self.snapshot_due), ..pause })?;
            if stop != Stop::Paused || pause.is_due(self.machine.at(), &self.watch) {
                return Ok(stop);
            }
            self.take_snapshot()?;
        }
    }

    /// The address of the next instruction.
    fn at(&mut self) -> anyhow::Result<u64> {
        Ok(self.machine.instruction_pointer()?)
    }

    /// The last exit and the last safepoint.
    fn point(&self) -> ExecutionPoint {
        ExecutionPoint::new(self.machine.at().exits, self.machine.safepoints().count())
    }

    /// Makes a move, and notes it. Returns [`Stop::Breakpoint`] after it.
    fn make(&mut self, step: Move, pause: Pause) -> anyhow::Result<Stop> {
        if self.place.end {
            return Ok(Stop::End);
        }
        let before = self.point();
        self.replay.source_mut().set_pause(pause);
        let moved = match &step {
            Move::To(stops) => self.machine.run_to(&mut self.replay, stops),
            Move::Step => self.step_machine(),
        };
        match moved {
            Ok(None) => {}
            Ok(Some(_)) | Err(Halt::EndOfLog(_)) => {
                self.end = moved.ok().flatten();
                self.place = Place { end: true, ..Place::at(Some(self.machine.at())) };
                return Ok(Stop::End);
            }
            Err(Halt::Requested(_)) if self.watch.abandon.load(SeqCst) => bail!("stopped on request"),
            Err(Halt::Requested(at)) => {
                self.place = Place::at(Some(at));
                return Ok(Stop::Paused);
            }
            Err(halt @ (Halt::Diverged(_) | Halt::Failed { .. })) => return Err(halt.into()),
        }
        let now = self.point();
        match step {
            // This is the first time since then that the guest comes to this instruction.
            Move::To(_) if now != before => {
                self.place = Place { point: Some(now), moves: vec![Move::To(vec![self.at()?])], end: false };
            }
            step => self.place.moves.push(step),
        }
        Ok(Stop::Breakpoint)
    }
}

/// A machine that is ready to boot for a replay of this log.
fn boot(path: &Path, watch: &Arc<Watch>) -> anyhow::Result<(Machine, Replayer<FileSource<File>>)> {
    let mut reader = open(path, None)?;
    ensure!(reader.boot().root.is_some(), "the recorded guest is no Linux program, which gdb could debug");
    ensure!(!reader.from_snapshot(), "this log begins with a snapshot: gdb needs the log of the whole run");
    let (mut machine, _) = snapshot::restore_for_replay(&mut reader)?;
    machine.debug();
    let nobody = Backends::console(Arc::new(Listener(|_, _: &[u8]| ())));
    Ok((machine, Replayer::new(FileSource::new(reader, watch.clone()), nobody)))
}
