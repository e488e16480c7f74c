//! Runs the guest to what a debugger waits for.
//!
//! The machine's own loop returns whenever something [happens](Happened), and the loop here decides how it goes on.
//! Breakpoints are in memory only while the kernel cannot notice them: it shows when it switches processes or is about to
//! read code, and then they are taken out until it returns to a program. So most system calls cost nothing.

use std::ops::Range;

use lockstep_abi::safepoint::PROGRAMS;
use lockstep_abi::thread::{
    BEGINS_CALL, ENDS, ENDS_CALL, LEAVES_PROGRAM, READS_CODE, RETURNS, RIP, RUNS, STARTS_PROGRAM, TOUCHES_PAGE,
};

use super::watch::{self, Values};
use super::{Access, Machine, Scope, Task, failed};
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::incident::Incident;
use crate::machine::interface::{EndReason, Halt, Inputs, Outputs};
use crate::machine::safepoint::{PAGE, Subjects};
use crate::machine::vcpu::traps::{self, Catch};
use crate::machine::vcpu::{KvmError, Vm};

/// The threads whose instructions count as steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who {
    /// All in the scope.
    Any,
    /// The one with this number.
    Thread(u32),
}

impl Who {
    /// Whether it includes the thread with this number.
    pub fn includes(self, thread: u32) -> bool {
        self == Who::Any || self == Who::Thread(thread)
    }
}

/// What a debugger waits for. The run ends at the first of these, after the guest has left its present instruction.
#[derive(Clone, Debug, Default)]
pub struct Goal {
    /// An instruction at one of these addresses, which may be [copies](Machine::copies).
    pub stops: Vec<u64>,
    /// The next of the program's own instructions.
    pub step: Option<Who>,
    /// A change of one of these [pieces](super::pieces) of memory. This needs inquiries.
    pub watched: Vec<Range<u64>>,
    /// This many writes to their pages that change none of them. 0: the pages are not protected, and changes are noticed
    /// [late](Arrival::unchanged_at).
    pub false_writes: u64,
    /// A [`Milestone`] of any process.
    pub milestones: bool,
}

impl Goal {
    /// One step.
    pub fn step(who: Who) -> Self {
        Goal { step: Some(who), ..Goal::default() }
    }
}

/// An event in the life of a process. It has an execution point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Milestone {
    /// The running process is new, or has loaded a program.
    Start,
    /// The process with this number ends, or loads another program.
    Leave(u32),
    /// The running process crashes.
    Crash(Incident),
    /// The machine was reset, at this execution point.
    Reset(ExecutionPoint),
}

/// What has ended a run. If it is none of these, the [false writes](Goal::false_writes) are used up.
#[derive(Clone, Debug, Default)]
pub struct Arrival {
    /// The instruction that the goal's stops or its step ask for.
    pub instruction: Option<u64>,
    /// The watched pieces that have changed.
    pub changed: Vec<Range<u64>>,
    /// Without protection, memory is compared only at execution points and before other arrivals. This is the last point
    /// of the run without the change.
    pub unchanged_at: Option<ExecutionPoint>,
    /// The guest is at an execution point.
    pub is_at_point: bool,
    /// A milestone, if the goal asks for them.
    pub milestone: Option<Milestone>,
    /// The guest has ended.
    pub end: Option<EndReason>,
}

/// Why the machine's loop has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Happened {
    /// This exception has led to the debugger. The guest stands where it would return to.
    Trap(u64),
    /// The next instruction writes to a protected frame.
    Write,
    /// The kernel has written this to the register for threads.
    Shown(u64),
    /// The guest is at an execution point.
    Point,
}

/// What the machine's loop and the debugger's share.
#[derive(Default)]
pub(super) struct Run {
    /// The traps with which the guest runs.
    traps: Option<(Vec<u64>, Catch)>,
    protects: bool,
    /// The loop returns at the next execution point.
    wants_point: bool,
    happened: Option<Happened>,
    pub milestone: Option<Milestone>,
    wants_milestones: bool,
    unchanged_at: Option<ExecutionPoint>,
    /// See [`Machine::stands_at`].
    pub stands_at: Option<u64>,
    /// See [`Machine::false_writes`].
    false_writes: u64,
}

/// How far the guest has come on its way to a goal.
#[derive(Default)]
struct Progress {
    /// Breakpoints may be in memory.
    is_armed: bool,
    /// Where the running thread continues in its program.
    landing: Option<u64>,
    /// The next instruction writes to a protected frame.
    must_write: bool,
    /// An instruction has an exception that is the kernel's business. It runs again, without traps and protection.
    is_faulting: bool,
    /// The thread and address of that instruction. When the kernel returns to it, that is no new arrival.
    retry: Option<(u32, u64)>,
    false_writes: u64,
}

/// How an instruction can be executed alone.
enum Method {
    TrapFlag,
    /// By a breakpoint after these bytes. The trap flag would stop each round of a `rep`, and `pushf` would store it.
    Over(u64),
    /// Not at all, because it enters the kernel.
    None,
}

impl Method {
    fn of(code: &[u8]) -> Method {
        let is_prefix =
            |byte: &&u8| matches!(byte, 0x26 | 0x2e | 0x36 | 0x3e | 0x40..=0x4f | 0x64..=0x67 | 0xf2 | 0xf3);
        let (prefixes, rest) = code.split_at(code.iter().take_while(is_prefix).count());
        match rest {
            [0x9c | 0xa4..=0xa7 | 0xaa..=0xaf, ..] => Method::Over(prefixes.len() as u64 + 1),
            [0x0f, 0x05, ..] | [0xcc | 0xcd | 0xf1, ..] => Method::None,
            _ => Method::TrapFlag,
        }
    }
}

impl Machine {
    /// Runs to a goal. [`Halt::Requested`]: the replay pauses before that.
    pub fn run_for<D: Inputs + Outputs>(&mut self, interface: &mut D, goal: &Goal) -> Result<Arrival, Halt> {
        let debug = self.debugger();
        debug.watches.begin(&goal.watched);
        (debug.run.wants_milestones, debug.run.unchanged_at, debug.run.milestone) = (goal.milestones, None, None);
        if goal.step.is_none() {
            // Another library may take the same addresses meanwhile.
            debug.is_own.clear();
        }
        let result = self.pursue(interface, goal);
        self.debugger().run.traps = None;
        self.clear_traps().map_err(failed("remove breakpoints"))?;
        result
    }

    /// The number of [false writes](Goal::false_writes) since the last call.
    pub fn false_writes(&mut self) -> u64 {
        std::mem::take(&mut self.debugger().run.false_writes)
    }

    /// The present values of watched pieces.
    pub fn watched_values(&mut self, pieces: &[Range<u64>]) -> Values {
        let running = self.running_in_scope();
        let page_map = self.watched_page_map(running);
        pieces.iter().map(|piece| watch::value(&self.vcpu, page_map?, piece)).collect()
    }

    fn watched_page_map(&self, running: Option<Task>) -> Option<u64> {
        match self.debug.as_ref()?.scope {
            Scope::Process(task) => Some(task.page_map),
            Scope::All | Scope::FirstProgram => running.map(|task| task.page_map),
        }
    }

    fn pursue<D: Inputs + Outputs>(&mut self, interface: &mut D, goal: &Goal) -> Result<Arrival, Halt> {
        let subjects =
            Subjects::of(goal.stops.iter().chain(goal.watched.iter().map(|it| &it.start)).map(|at| at / PAGE));
        let (mut progress, is_exact) = (Progress::default(), goal.false_writes > 0);
        let mut ours = self.running_in_scope();
        self.enter_watches(ours);
        self.begin_at_point(&mut progress)?;
        loop {
            let steps = |ours: Option<Task>| ours.zip(goal.step).is_some_and(|(task, who)| who.includes(task.thread));
            let is_stop = |ours: Option<Task>, address: u64| ours.is_some() && goal.stops.contains(&address);
            let stands_at = self.debugger().run.stands_at.take();
            let is_write = std::mem::take(&mut progress.must_write);
            let alone = match stands_at {
                _ if is_write => Some(self.instruction_pointer()?),
                at => at.filter(|&at| steps(ours) || is_stop(ours, at)),
            };
            let alone_traps = alone.and_then(|address| self.traps_for_one(address));
            let is_alone = alone_traps.is_some();
            progress.is_armed &= is_alone || alone.is_none();
            let traps = alone_traps.or_else(|| {
                let stops = goal.stops.iter().copied().filter(|_| ours.is_some());
                let all: Vec<u64> = stops.chain(progress.landing.filter(|_| steps(ours))).collect();
                (progress.is_armed && !all.is_empty()).then_some((all, Catch::Breakpoints))
            });
            let awaits_return =
                progress.is_faulting || steps(ours) || ours.is_some() && !progress.is_armed && !goal.stops.is_empty();
            self.choose_events(goal, traps.is_some(), awaits_return, &subjects);
            let planted = traps.as_ref().map(|(stops, _)| stops.clone()).unwrap_or_default();
            let run = &mut self.debugger().run;
            (run.protects, run.wants_point) = (is_exact && !is_alone && !progress.is_faulting, is_alone);
            let happened = match self.run_with(interface, traps)? {
                Ok(happened) => happened,
                Err(end) => return Ok(Arrival { end: Some(end), ..Arrival::default() }),
            };

            // Whether memory is compared here. That must not depend on other goals, or no later run would find the place.
            let mut compares = is_alone && is_exact;
            let mut instruction = None;
            match happened {
                Happened::Write => progress.must_write = true,
                Happened::Point => {
                    ours = self.running_in_scope();
                    self.begin_at_point(&mut progress)?;
                }
                Happened::Shown(value) => {
                    compares |= is_exact && value == TOUCHES_PAGE;
                    let (was_armed, process) = (progress.is_armed, ours.map(|task| task.process));
                    self.follow(value, &mut progress);
                    ours = self.running_in_scope();
                    if value & 15 == RUNS && self.has_inquiries() && ours.map(|task| task.process) == process {
                        // Another thread of the same process has the same breakpoints.
                        progress.is_armed = was_armed;
                    }
                }
                Happened::Trap(exception) => {
                    let at = self.vcpu.instruction_pointer();
                    let is_ours = exception == traps::DEBUG || exception == traps::PROTECTION && planted.contains(&at);
                    let place = ours.map(|task| (task.thread, at));
                    progress.landing = None;
                    if !is_ours {
                        (progress.is_armed, progress.is_faulting) = (false, true);
                        progress.retry = place.filter(|_| stands_at == Some(at));
                    } else if self.is_place_for_breakpoint(at)? {
                        self.debugger().run.stands_at = Some(at);
                        let is_retry = place.is_some() && progress.retry.take_if(|it| Some(*it) == place).is_some();
                        if !is_retry && (is_stop(ours, at) || steps(ours) && self.is_own_instruction(ours, at)?) {
                            instruction = Some(at);
                        }
                    }
                }
            }
            self.enter_watches(ours);
            let debug = self.debug.as_mut().expect("`debug` was called");
            if compares || !is_exact && instruction.is_some() {
                debug.watches.compare(&self.vcpu);
            }
            debug.watches.note_new(&self.vcpu);
            let changed = std::mem::take(&mut debug.watches.changed);
            let milestone = debug.run.milestone.take_if(|_| happened == Happened::Point).filter(|_| goal.milestones);
            let is_false = is_write && changed.is_empty();
            progress.false_writes += u64::from(is_false);
            debug.run.false_writes += u64::from(is_false);
            // Not at an exception: the next run could not know that the kernel must handle it.
            let is_used_up = is_false && progress.false_writes >= goal.false_writes && !progress.is_faulting;
            if instruction.is_some() || !changed.is_empty() || milestone.is_some() || is_used_up {
                let (unchanged_at, is_at_point) = (debug.run.unchanged_at, happened == Happened::Point);
                return Ok(Arrival { instruction, changed, unchanged_at, is_at_point, milestone, end: None });
            }
        }
    }

    /// Only there can a later run stop again. So a step into a page that the kernel has yet to map arrives after that.
    fn is_place_for_breakpoint(&self, address: u64) -> Result<bool, Halt> {
        Ok(!self.kernel_image().contains(&address)
            && self.vcpu.is_executable(address).map_err(failed("read the registers"))?)
    }

    fn enter_watches(&mut self, running: Option<Task>) {
        let page_map = self.watched_page_map(running);
        self.debug.as_mut().expect("`debug` was called").watches.enter(&self.vcpu, page_map);
    }

    /// Goes on from a place that the run has not led to by itself. At an execution point, an interrupt may be due, whose
    /// frame would have the trap flag. So a step begins with a breakpoint on the next instruction.
    fn begin_at_point(&mut self, progress: &mut Progress) -> Result<(), Halt> {
        let at = Some(self.instruction_pointer()?).filter(|at| !self.kernel_image().contains(at));
        progress.is_armed = at.is_some();
        progress.landing = at.filter(|_| self.stands_at().is_none());
        Ok(())
    }

    /// The traps with which only the instruction at this address is executed.
    fn traps_for_one(&self, address: u64) -> Option<(Vec<u64>, Catch)> {
        let mut code = [0; 15];
        let length = self.read_virtual(address, &mut code);
        match Method::of(&code[..length]) {
            Method::TrapFlag => Some((Vec::new(), Catch::Step)),
            Method::Over(bytes) => Some((vec![address + bytes], Catch::Exceptions)),
            Method::None => None,
        }
    }

    /// Has the kernel show only the events that matter now.
    fn choose_events(&mut self, goal: &Goal, has_traps: bool, awaits_return: bool, pages: &Subjects) {
        let debug = self.debugger();
        if debug.anchor.is_none() {
            return;
        }
        let (stops, watches) = (!goal.stops.is_empty() || goal.step.is_some(), !goal.watched.is_empty());
        let events = [
            (RUNS, stops || watches && !matches!(debug.scope, Scope::Process(_))),
            (RETURNS, awaits_return),
            (STARTS_PROGRAM, goal.milestones || stops || watches),
            (LEAVES_PROGRAM, goal.milestones || stops || watches),
            (TOUCHES_PAGE, has_traps || watches),
            (READS_CODE, has_traps),
        ];
        let shown = events.into_iter().filter(|(_, is_shown)| *is_shown).fold(0, |all, (event, _)| all | 1 << event);
        self.safepoints.show_only(PROGRAMS, shown, pages);
    }

    /// Runs the machine's loop until something happens. `Err`: the guest has ended.
    fn run_with<D: Inputs + Outputs>(
        &mut self,
        interface: &mut D,
        traps: Option<(Vec<u64>, Catch)>,
    ) -> Result<Result<Happened, EndReason>, Halt> {
        let stay = matches!(traps, Some((_, Catch::Breakpoints))) && self.debugger().run.traps == traps;
        if !stay {
            self.clear_traps().map_err(failed("remove breakpoints"))?;
        }
        self.debugger().run.traps = traps;
        match (self.run(interface), self.debugger().run.happened.take()) {
            (Err(Halt::Requested(_)), Some(happened)) => Ok(Ok(happened)),
            (result, _) => result.map(Err),
        }
    }

    /// The kernel has shown an event.
    fn follow(&mut self, value: u64, progress: &mut Progress) {
        let (event, shown) = (value & 15, self.thread_at(value));
        let debug = self.debugger();
        if let Some(shown) = shown.as_ref().filter(|_| debug.anchor.is_none()) {
            debug.known.threads.follow(shown);
        }
        progress.is_faulting = false;
        match (event, shown) {
            (RETURNS, Some(shown)) => {
                let at = shown.word(RIP);
                progress.retry.take_if(|(thread, address)| *thread == shown.number && *address != at);
                (progress.is_armed, progress.landing) = (true, Some(at));
                // Pages may have been mapped since the breakpoints were set.
                debug.run.traps = None;
            }
            (ENDS_CALL | ENDS | BEGINS_CALL, _) => progress.is_armed = false,
            (_, shown) => {
                (progress.is_armed, progress.landing) = (false, None);
                let milestone = match (event, shown) {
                    (STARTS_PROGRAM, _) => Milestone::Start,
                    (LEAVES_PROGRAM, Some(shown)) => Milestone::Leave(shown.process),
                    _ => return,
                };
                if debug.run.wants_milestones {
                    debug.run.milestone = Some(milestone);
                    self.safepoints.ring();
                }
            }
        }
    }

    /// Sets the traps that the debugger needs, before the guest runs.
    pub(in crate::machine::run) fn set_traps(&mut self) -> Result<(), KvmError> {
        let Some(debug) = &mut self.debug else { return Ok(()) };
        if let Some((stops, catch)) = debug.run.traps.as_ref().filter(|_| !self.vcpu.has_traps()) {
            self.vcpu.set_traps(stops, *catch)?;
        }
        if debug.run.protects { debug.watches.protect(&self.vcpu, self.pages.ram()) } else { Ok(()) }
    }

    /// Ends the machine's loop between two execution points.
    fn stop_for(&mut self, happened: Happened) -> Halt {
        (self.debugger().run.happened, self.between_points) = (Some(happened), true);
        Halt::Requested(self.at)
    }

    /// A trap has stopped the guest.
    pub(in crate::machine::run) fn trapped(&mut self) -> Halt {
        self.access = Access::None;
        match self.vcpu.take_trap() {
            Ok(exception) => self.stop_for(Happened::Trap(exception)),
            Err(error) => failed("return from a breakpoint")(error),
        }
    }

    /// The guest is about to write to a protected frame.
    pub(in crate::machine::run) fn writes_watched(&mut self) -> Halt {
        self.access = Access::None;
        self.stop_for(Happened::Write)
    }

    /// The kernel has written `value` to the register for threads.
    pub(in crate::machine::run) fn debugger_sees(&mut self, value: u64) -> Halt {
        self.stop_for(Happened::Shown(value))
    }

    /// The kernel tells of an incident.
    pub(in crate::machine::run) fn debugger_hears(&mut self, incident: Incident) {
        if let Some(debug) = self.debug.as_mut().filter(|_| incident.is_crash()) {
            debug.run.milestone = Some(Milestone::Crash(incident));
        }
    }

    /// The replay has skipped a stretch of the guest.
    pub(in crate::machine::run) fn debugger_skips(&mut self) {
        if let Some(debug) = &mut self.debug {
            debug.run.wants_point = true;
        }
    }

    /// Called before each event at an execution point. `Err` if the debugger has to look at the guest.
    pub(in crate::machine::run) fn debugger_settles(&mut self) -> Result<(), Halt> {
        let Some(debug) = &mut self.debug else { return Ok(()) };
        let is_reset = matches!(debug.run.milestone, Some(Milestone::Reset(_)));
        let has_changed = !is_reset && debug.watches.compare(&self.vcpu);
        if !has_changed {
            debug.run.unchanged_at = Some(self.at);
        }
        if has_changed || debug.run.milestone.is_some() || std::mem::take(&mut debug.run.wants_point) {
            debug.run.happened = Some(Happened::Point);
            return Err(Halt::Requested(self.at));
        }
        Ok(())
    }
}

impl super::Debug {
    /// Called after each run of the vCPU. Returns whether frames were protected in it.
    pub(in crate::machine::run) fn has_run(&mut self, vm: &Vm) -> Result<bool, KvmError> {
        self.watches.unprotect(vm)
    }
}
