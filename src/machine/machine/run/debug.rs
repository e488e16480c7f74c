//! Runs a guest with Linux programs for a debugger: to chosen instructions, or one instruction at a time. This does not
//! change the execution, so a replay can be debugged, and is still compared with its log.

use lockstep_abi::safepoint;
use lockstep_abi::thread::{BEGINS_CALL, KERNEL, RETURNS, RIP};

use super::{Access, Machine, MachineError, failed};
use crate::machine::blank::Blank;
use crate::machine::interface::{EndReason, Halt, Inputs, Outputs};
use crate::machine::snapshot::MachineState;
use crate::machine::threads::{Shown, Threads};
use crate::machine::vcpu::{KvmError, traps};

/// The number of the thread that starts first.
const FIRST_THREAD: u32 = 1;

/// What the debugger waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Goal {
    /// The instructions at these addresses.
    Stops(Vec<u64>),
    /// The end of the next instruction.
    Step,
    /// This thread's return from the kernel; `None`: the next return of any thread.
    Return(Option<u32>),
}

/// A program. Others that a process runs instead of it can have the same virtual addresses, but not the same memory
/// there.
#[derive(Clone)]
struct Program {
    /// The virtual address of an instruction.
    address: u64,
    /// The physical one, once the program has used its page.
    physical: Option<u64>,
}

/// The state of a debugged guest.
#[derive(Clone)]
pub(in crate::machine) struct Debug {
    goal: Goal,
    threads: Threads,
    /// The kernel handles a system call, or an exception that the program has caused itself. There are no traps until
    /// it returns to a program.
    in_kernel: bool,
    /// The program that is debugged.
    program: Option<Program>,
    /// The guest has reached the goal.
    reached: bool,
    /// The debugger waits for the end of an instruction. A preemption ends it too.
    is_stepping: bool,
    /// The machine was reset, so its count of safepoints has begun again.
    pub(super) was_reset: bool,
}

/// The state of a debugged machine without its memory, and what the debugger knows of its threads.
pub struct DebuggedState {
    machine: MachineState,
    debug: Option<Debug>,
}

impl DebuggedState {
    /// The machine that goes on from this state, with the memory of `blank`.
    pub fn restore(&self, blank: Blank) -> Result<Machine, MachineError> {
        let mut machine = blank.finish(&self.machine)?;
        machine.safepoints.show(safepoint::THREADS);
        machine.debug.clone_from(&self.debug);
        Ok(machine)
    }
}

impl Machine {
    /// The state of a machine that pauses at an execution point. `None` elsewhere, inside an instruction, and after a
    /// reset: a debugger orders its snapshots by counts that only grow.
    pub fn debugged_state(&mut self) -> Result<Option<DebuggedState>, KvmError> {
        let was_reset = self.debug.as_ref().is_some_and(|debug| debug.was_reset);
        let state = if self.between_points || was_reset { None } else { self.state()? };
        Ok(state.map(|machine| DebuggedState { machine, debug: self.debug.clone() }))
    }

    /// Prepares the machine for a debugger. Call it before the guest boots, because the debugger follows all threads.
    pub fn debug(&mut self) {
        self.safepoints.show(safepoint::THREADS);
        let goal = Goal::Return(Some(FIRST_THREAD));
        let threads = Threads::default();
        self.debug = Some(Debug {
            goal,
            threads,
            in_kernel: false,
            program: None,
            reached: false,
            is_stepping: false,
            was_reset: false,
        });
    }

    /// From now on, stops only in the program that has an instruction at this virtual address, and in its forks. Call
    /// it before that instruction is executed.
    pub fn stay_in_program(&mut self, address: u64) {
        let debug = self.debug.as_mut().expect("`debug` was called");
        debug.program = Some(Program { address, physical: None });
    }

    /// Runs to the first instruction of the first program. Returns `None` there, or how the guest has ended before.
    pub fn run_to_program<D: Inputs + Outputs>(&mut self, interface: &mut D) -> Result<Option<EndReason>, Halt> {
        self.run_for(interface, Goal::Return(Some(FIRST_THREAD)))
    }

    /// Runs to the next of the instructions at these virtual addresses, in any program. Returns `None` there, or how
    /// the guest has ended. If it stands at such an instruction, it stays there.
    pub fn run_to<D: Inputs + Outputs>(&mut self, interface: &mut D, stops: &[u64]) -> Result<Option<EndReason>, Halt> {
        self.run_for(interface, Goal::Stops(stops.to_vec()))
    }

    /// Executes one instruction of the running program, with everything that the kernel does for it. Returns like
    /// [`run_to`](Self::run_to).
    pub fn step<D: Inputs + Outputs>(&mut self, interface: &mut D) -> Result<Option<EndReason>, Halt> {
        self.debug.as_mut().expect("`debug` was called").is_stepping = true;
        let result = self.step_once(interface);
        self.debug.as_mut().expect("`debug` was called").is_stepping = false;
        result
    }

    fn step_once<D: Inputs + Outputs>(&mut self, interface: &mut D) -> Result<Option<EndReason>, Halt> {
        loop {
            let at = self.instruction_pointer()?;
            if KERNEL.contains(&at) {
                return self.run_for(interface, Goal::Return(None));
            }
            if !self.between_points {
                // Events may be due here, and the processor would save the trap flag for an interrupt.
                let ended = self.run_to(interface, &[at])?;
                if ended.is_some() || self.debug.as_ref().is_some_and(|debug| !debug.is_stepping) {
                    return Ok(ended);
                }
            }
            let ended = self.run_for(interface, Goal::Step)?;
            // After a page fault, the program executes the same instruction again.
            let again = self.debug.as_ref().is_some_and(|debug| debug.goal == Goal::Stops(vec![at]));
            if ended.is_some() || !again {
                return Ok(ended);
            }
        }
    }

    fn run_for<D: Inputs + Outputs>(&mut self, interface: &mut D, goal: Goal) -> Result<Option<EndReason>, Halt> {
        let debug = self.debug.as_mut().expect("`debug` was called");
        (debug.goal, debug.reached) = (goal, false);
        let result = self.run(interface);
        self.clear_traps().map_err(failed("remove breakpoints"))?;
        match result {
            Err(Halt::Requested(_)) if self.debug.as_ref().is_some_and(|debug| debug.reached) => Ok(None),
            other => other.map(Some),
        }
    }

    /// The virtual address of the next instruction.
    pub fn instruction_pointer(&mut self) -> Result<u64, Halt> {
        self.complete_access().map_err(failed("read the registers"))?;
        Ok(self.vcpu.instruction_pointer())
    }

    /// The general registers of the running program, in the order of
    /// [`REGISTER_NAMES`](crate::machine::digest::REGISTER_NAMES).
    pub fn program_registers(&mut self) -> Result<[u64; 18], Halt> {
        let own = self.instruction_pointer()?;
        if KERNEL.contains(&own)
            && let Some(thread) = self.threads().into_iter().find(|thread| thread.number == self.running_thread())
        {
            return Ok(thread.registers());
        }
        self.vcpu.registers().map_err(failed("read the registers"))
    }

    /// Reads memory at a virtual address, as the running program sees it. Returns how many bytes could be read.
    pub fn read_virtual(&self, address: u64, bytes: &mut [u8]) -> usize {
        self.vcpu.read_virtual(address, bytes)
    }

    /// The number of the running thread.
    pub fn running_thread(&self) -> u32 {
        self.debug.as_ref().map_or(0, |debug| debug.threads.running())
    }

    /// All threads of all programs. The registers of the running thread are those from its last entry into the kernel.
    pub fn threads(&self) -> Vec<Shown> {
        let addresses = self.debug.iter().flat_map(|debug| debug.threads.addresses());
        addresses.filter_map(|address| Shown::read(address, |at, bytes| self.read_virtual(at, bytes))).collect()
    }

    pub(in crate::machine) fn clear_traps(&mut self) -> Result<(), KvmError> {
        if self.debug.is_some() {
            self.complete_access()?;
            self.vcpu.clear_traps()?;
        }
        Ok(())
    }

    /// Sets the traps that the debugger needs, before the guest runs.
    pub(super) fn set_traps(&mut self) -> Result<(), KvmError> {
        let Some(debug) = self.debug.as_mut().filter(|debug| !debug.in_kernel) else { return Ok(()) };
        if let Some(program) = &mut debug.program {
            let here = self.vcpu.physical(program.address);
            program.physical = program.physical.or(here);
            if program.physical != here {
                return Ok(());
            }
        }
        match &debug.goal {
            Goal::Stops(stops) => self.vcpu.set_traps(stops, false),
            Goal::Step => self.vcpu.set_traps(&[], true),
            Goal::Return(_) => Ok(()),
        }
    }

    /// The guest's kernel shows a thread.
    pub(super) fn follow(&mut self, shown: &Shown) -> Result<(), KvmError> {
        if matches!(shown.event, BEGINS_CALL | RETURNS) {
            // The kernel may use this memory for something else, or return to another program.
            self.clear_traps()?;
        }
        let Some(debug) = &mut self.debug else { return Ok(()) };
        debug.threads.follow(shown);
        match shown.event {
            BEGINS_CALL => debug.in_kernel = true,
            RETURNS => debug.in_kernel = false,
            _ => {}
        }
        if let Goal::Return(thread) = debug.goal
            && shown.event == RETURNS
            && thread.is_none_or(|thread| thread == shown.number)
        {
            debug.goal = Goal::Stops(vec![shown.word(RIP)]);
        }
        Ok(())
    }

    /// The replay skips a stretch of the guest. A step into it ends where a program is next executed.
    pub(super) fn debugger_skips(&mut self) {
        let Some(debug) = &mut self.debug else { return };
        debug.in_kernel = false;
        if std::mem::take(&mut debug.is_stepping) {
            debug.goal = Goal::Return(None);
        }
    }

    /// A trap has stopped the guest. `Err` if the debugger waits for it.
    pub(super) fn trapped(&mut self) -> Result<(), Halt> {
        let exception = self.vcpu.take_trap().map_err(failed("return from a breakpoint"))?;
        self.access = Access::None;
        let at = self.vcpu.instruction_pointer();
        let debug = self.debug.as_mut().expect("it has set the trap");
        match &debug.goal {
            Goal::Stops(stops) if exception == traps::PROTECTION && stops.contains(&at) => debug.reached = true,
            Goal::Step if exception == traps::DEBUG && !KERNEL.contains(&at) => debug.reached = true,
            // The instruction has entered the kernel, or will do so because of its exception.
            Goal::Step => debug.goal = Goal::Return(Some(debug.threads.running())),
            Goal::Stops(_) | Goal::Return(_) => debug.in_kernel = true,
        }
        if debug.reached { self.stopped() } else { Ok(()) }
    }

    /// Ends a run between two execution points.
    fn stopped(&mut self) -> Result<(), Halt> {
        self.between_points = true;
        Err(Halt::Requested(self.at))
    }

    /// Whether the debugger waits for the end of the last instruction, which has accessed a device.
    pub(super) fn step_ended(&mut self) -> bool {
        let Some(debug) = self.debug.as_mut().filter(|debug| debug.goal == Goal::Step) else { return false };
        debug.reached = true;
        true
    }
}
