//! Runs a guest with Linux programs for a debugger. This does not change the execution, so a replay can be debugged, and
//! is still compared with its log.
//!
//! | file | job |
//! | --- | --- |
//! | this one | the debugger's state, and snapshots of it |
//! | `goal.rs` | runs to a [`Goal`]: breakpoints, single steps, watchpoints |
//! | `watch.rs` | notices writes to watched memory |
//! | `inquiry.rs` | asks the guest's kernel about processes and their memory |

use std::collections::BTreeMap;

use lockstep_abi::safepoint;
use lockstep_abi::thread::{KERNEL_IMAGE, KERNEL_WINDOW};

use super::{Access, Machine, MachineError, failed};
use crate::machine::blank::Blank;
use crate::machine::devices::Devices;
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::interface::{EndReason, Halt, Inputs, Outputs};
use crate::machine::safepoint::PAGE;
use crate::machine::snapshot::{MachineState, StateError};
use crate::machine::threads::{Shown, Threads};
use crate::machine::vcpu::KvmError;

mod goal;
mod inquiry;
mod watch;

pub use goal::{Arrival, Goal, Milestone, Who};
pub use inquiry::{Area, Registers, Task, Thread};
pub use watch::{Values, pieces};

/// The processes in which a debugger stops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// All.
    #[default]
    All,
    /// The first program of the guest, and its forks.
    FirstProgram,
    /// The process of this task, while it runs the task's program.
    Process(Task),
}

/// What a debugger has learned on its way to an execution point.
#[derive(Clone, Default)]
struct Known {
    /// The number of exits at the last reset, when the count of safepoints began again.
    reset_at: u64,
    /// Without inquiries: the threads that the kernel has shown.
    threads: Threads,
    /// The physical address of [`Debug::entry`], once the program has used its page.
    entry: Option<u64>,
}

/// The state of a debugged guest.
#[derive(Default)]
pub(in crate::machine) struct Debug {
    /// `None`: the kernel answers no inquiries, so it must show every event.
    anchor: Option<inquiry::Anchor>,
    scope: Scope,
    /// An instruction of the debugged program. Other programs may have the same virtual address, but not the same
    /// memory there.
    entry: Option<u64>,
    known: Known,
    run: goal::Run,
    watches: watch::Watches,
    /// Whether the instructions at these addresses are those of the program with this number.
    is_own: BTreeMap<(u32, u64), bool>,
}

/// The state of a debugged machine without its memory, and what the debugger knows of its threads.
pub struct DebuggedState {
    machine: MachineState,
    known: Known,
    entry: Option<u64>,
}

impl DebuggedState {
    /// The machine that goes on from this state, with the memory of `blank`.
    pub fn restore(&self, blank: Blank) -> Result<Machine, MachineError> {
        let mut machine = blank.finish(&self.machine)?;
        machine.safepoints.show(safepoint::THREADS);
        machine.debug = Some(Debug { known: self.known.clone(), entry: self.entry, ..Debug::default() });
        Ok(machine)
    }

    /// See [`Machine::reset_at`].
    pub fn reset_at(&self) -> u64 {
        self.known.reset_at
    }
}

impl Machine {
    /// Prepares the machine for a debugger that follows all threads. Call it before the guest boots.
    pub fn debug(&mut self) {
        self.safepoints.show(safepoint::THREADS);
        self.debug = Some(Debug::default());
    }

    /// Prepares the machine for a debugger at any time, if its kernel answers [inquiries](lockstep_abi::inquiry).
    /// Otherwise this is [`debug`](Self::debug), and returns false.
    pub fn debug_by_inquiries(&mut self) -> bool {
        self.debug();
        self.tracer = None;
        self.debugger().anchor = inquiry::Anchor::find(&self.boot.image);
        self.debugger().anchor.is_some()
    }

    fn debugger(&mut self) -> &mut Debug {
        self.debug.as_mut().expect("`debug` was called")
    }

    /// From now on, stops only in these processes. This needs inquiries.
    pub fn stay_in(&mut self, scope: Scope) {
        self.debugger().scope = scope;
    }

    /// From now on, stops only in the program that has an instruction at this virtual address, and in its forks. Call
    /// it before that instruction is executed.
    pub fn stay_in_program(&mut self, address: u64) {
        self.debugger().entry = Some(address);
    }

    /// Whether the debugger stops in this task.
    pub fn is_in_scope(&self, task: &Task) -> bool {
        match self.debug.as_ref().filter(|debug| debug.anchor.is_some()).map(|debug| debug.scope) {
            None => task.thread != 0,
            Some(Scope::All) => task.program != 0,
            Some(Scope::FirstProgram) => task.program == 1,
            Some(Scope::Process(own)) => (task.process, task.program) == (own.process, own.program),
        }
    }

    /// The running task, if the debugger stops in it.
    pub fn running_in_scope(&mut self) -> Option<Task> {
        let task = self.running().filter(|task| self.is_in_scope(task))?;
        let Some(Debug { entry: Some(entry), known, .. }) = &mut self.debug else { return Some(task) };
        let here = self.vcpu.physical(*entry);
        known.entry = known.entry.or(here);
        (known.entry == here).then_some(task)
    }

    /// The number of exits at the last reset. Counts of safepoints can be compared only from there on.
    pub fn reset_at(&self) -> u64 {
        self.debug.as_ref().map_or(0, |debug| debug.known.reset_at)
    }

    /// The machine was reset at the execution point `before`.
    pub(super) fn debugger_resets(&mut self, before: ExecutionPoint) {
        if let Some(debug) = &mut self.debug {
            debug.known = Known { reset_at: self.at.exits, ..Known::default() };
            debug.run.milestone = Some(Milestone::Reset(before));
        }
    }

    /// The state of a machine that pauses at an execution point. `None` elsewhere, and inside an instruction.
    pub fn debugged_state(&mut self) -> Result<Option<DebuggedState>, KvmError> {
        let state = if self.between_points { None } else { self.state()? };
        let (known, entry) = self.debug.as_ref().map(|debug| (debug.known.clone(), debug.entry)).unwrap_or_default();
        Ok(state.map(|machine| DebuggedState { machine, known, entry }))
    }

    /// Sets the machine back or forth to one of its own states. `pages` are those that differ there, and the safepoint
    /// pages of both states.
    pub fn return_to<'a>(
        &mut self,
        to: &DebuggedState,
        pages: impl Iterator<Item = (u32, &'a [u8; PAGE as usize])>,
    ) -> Result<(), MachineError> {
        let state = &to.machine;
        // First, because completing the last access may write to memory.
        self.vcpu.set_state(&state.vcpu)?;
        self.safepoints.forget_page();
        for (number, bytes) in pages {
            self.pages.write(number as usize, bytes);
        }
        self.vcpu.vm().forget_translations()?;
        if let Some(safepoints) = state.safepoints {
            self.safepoints.set_page(safepoints.page, safepoints.count);
            self.safepoints.ring();
        }
        self.safepoints.set_exits(state.exits);
        self.devices =
            Devices::from_state(&state.devices, self.boot.net, self.boot.disk).map_err(StateError::Device)?;
        self.at = ExecutionPoint::new(state.exits, state.polls);
        (self.halted, self.waiting, self.paused) = (state.halted, state.waiting, state.paused);
        (self.access, self.capture_due, self.between_points) = (Access::None, false, false);
        let debug = self.debugger();
        (debug.known, debug.run, debug.watches) = (to.known.clone(), Default::default(), Default::default());
        Ok(())
    }

    /// Executes one instruction of the running program, with everything that the kernel does for it. Returns how the
    /// guest has ended, if it has.
    pub fn step<D: Inputs + Outputs>(&mut self, interface: &mut D) -> Result<Option<EndReason>, Halt> {
        let who = if self.stands_at().is_some() { Who::Thread(self.running_thread()) } else { Who::Any };
        Ok(self.run_for(interface, &Goal::step(who))?.end)
    }

    /// The instruction outside the kernel before which a run has stopped the guest. `None` at an execution point.
    pub fn stands_at(&self) -> Option<u64> {
        self.debug.as_ref()?.run.stands_at
    }

    /// The virtual address of the next instruction.
    pub fn instruction_pointer(&mut self) -> Result<u64, Halt> {
        self.complete_access().map_err(failed("read the registers"))?;
        Ok(self.vcpu.instruction_pointer())
    }

    /// The virtual addresses of the image of the guest's Linux kernel, which depend on its release.
    pub fn kernel_image(&self) -> std::ops::Range<u64> {
        const ELF_ENTRY: usize = 24;
        let entry = self.boot.image.get(ELF_ENTRY..).and_then(<[u8]>::first_chunk).copied().map(u64::from_le_bytes);
        if entry.is_some_and(|entry| KERNEL_WINDOW.contains(&entry)) { KERNEL_WINDOW } else { KERNEL_IMAGE }
    }

    /// The general registers of the running program, in the order of
    /// [`REGISTER_NAMES`](crate::machine::digest::REGISTER_NAMES).
    pub fn program_registers(&mut self) -> Result<[u64; 18], Halt> {
        match (self.kernel_image().contains(&self.instruction_pointer()?), self.running_shown()) {
            (true, Some(thread)) => Ok(thread.registers()),
            _ => self.vcpu.registers().map_err(failed("read the registers")),
        }
    }

    /// Reads memory at a virtual address, as the running program sees it. Returns how many bytes could be read.
    pub fn read_virtual(&self, address: u64, bytes: &mut [u8]) -> usize {
        self.vcpu.read_virtual(address, bytes)
    }

    /// The number of the running thread.
    pub fn running_thread(&self) -> u32 {
        self.running().map_or(0, |task| task.thread)
    }

    /// All threads that the kernel has shown. The registers of the running thread are those from its last entry into
    /// the kernel.
    pub fn threads(&self) -> Vec<Shown> {
        let addresses = self.debug.iter().flat_map(|debug| debug.known.threads.addresses());
        addresses.filter_map(|address| self.thread_at(address)).collect()
    }

    pub(in crate::machine) fn clear_traps(&mut self) -> Result<(), KvmError> {
        if self.vcpu.has_traps() {
            self.complete_access()?;
            self.vcpu.clear_traps()?;
        }
        Ok(())
    }
}
