//! Runs the guest from exit to exit: ring 3 in the stub of its address space, and all else in the interpreter.

use std::sync::{Arc, MutexGuard};

use iced_x86::Register;
use kvm_bindings::{kvm_debugregs, kvm_regs, kvm_sregs, kvm_vcpu_events, kvm_xsave};
use lockstep_abi::port;
use nix::errno::Errno;

use super::error::{ProcessError, failed};
use super::host_cpuid::HostCpuid;
use super::interpreter::{
    Accesses, BREAKPOINT, Cause, DEBUG, Decoded, Exception, GENERAL_PROTECTION, Interpreter, PAGE_FAULT, Stop,
};
use super::paging::{self, AddressSpace, Intent, Refusal};
use super::physical::{Physical, Source};
use super::placement::Placement;
use super::registers::{CR0_PAGING, Flush, RSP, Registers, flags, is_canonical};
use super::shadow::Shadow;
use super::spaces::{Spaces, State};
use super::stub::layout::{MAPPABLE, OWN, SLOTS};
use super::stub::{Outcome, Stubs, Trap};
use crate::machine::devices::images::Attachment;
use crate::machine::ram::Ram;
use crate::machine::root_image::RootImage;
use crate::machine::safepoint::PAGE;
use crate::machine::snapshot::CpuidLeaf;
use crate::machine::vcpu::processor::{Processor, guest_msrs};
use crate::machine::vcpu::{Exit, KvmError};

/// The environment variable with the most stubs of a machine.
const STUBS_VARIABLE: &str = "LOCKSTEP_PROCESSES";
/// The interpreter notices no signal, so a run ends after so many of its instructions in a row.
const MOST_STEPS: u32 = 10_000;
/// The most regions in all shadows together, which limits the memory for them to 300 MB.
const MOST_REGIONS: usize = 64 << 10;

/// Why a run has ended.
#[derive(Clone, Copy, Debug)]
enum End {
    Stop(Stop),
    InterruptWindow,
    Interrupted,
}

impl From<Stop> for End {
    fn from(stop: Stop) -> Self {
        End::Stop(stop)
    }
}

/// What follows a trap.
enum Next {
    Continue,
    /// The interpreter executes the instruction.
    Interpret,
    /// The same for one that accesses a device.
    Device,
    Deliver(Exception),
    Stop(Stop),
}

/// The processor of a machine without KVM.
pub struct ProcessVcpu {
    registers: Registers,
    accesses: Accesses,
    decoded: Decoded,
    spaces: Arc<Spaces>,
    stubs: Stubs,
    most_stubs: usize,
    /// The numbers of the stubs. The one that has run last comes last.
    recent: Vec<usize>,
    placement: Placement,
    host_cpuid: HostCpuid,
    wants_window: bool,
    end: End,
}

fn most_stubs() -> Result<usize, ProcessError> {
    let Some(text) = std::env::var_os(STUBS_VARIABLE).filter(|text| !text.is_empty()) else { return Ok(SLOTS) };
    let number = text.to_str().and_then(|text| text.trim().parse().ok()).filter(|number| (1..=SLOTS).contains(number));
    number.ok_or(ProcessError::ProcessCount)
}

impl ProcessVcpu {
    /// Moves `ram` into memory that the stubs share.
    pub fn new(ram: &Ram, root: Option<Arc<RootImage>>, cpuid: &[CpuidLeaf]) -> Result<Self, ProcessError> {
        let stubs = Stubs::new(ram, root.as_deref())?;
        let (file, extra) = stubs.extra();
        Ok(ProcessVcpu {
            registers: Registers::new(cpuid),
            accesses: Accesses::default(),
            decoded: Decoded::default(),
            spaces: Arc::new(Spaces::new(Physical::new(ram, root, extra), file)),
            stubs,
            most_stubs: most_stubs()?,
            recent: Vec::new(),
            placement: Placement::default(),
            host_cpuid: HostCpuid::default(),
            wants_window: false,
            end: End::Interrupted,
        })
    }

    /// Its XSAVE areas have the layout of these CPUID leaves.
    pub fn with_host_layout(mut self, leaves: &[CpuidLeaf]) -> Self {
        self.registers.host_layout = leaves.into();
        self
    }

    pub fn spaces(&self) -> Arc<Spaces> {
        self.spaces.clone()
    }

    fn interpreter<'a>(&'a mut self, memory: &'a mut Physical) -> Interpreter<'a> {
        Interpreter { registers: &mut self.registers, memory, accesses: &mut self.accesses, decoded: &mut self.decoded }
    }

    /// Completes the last exit's access. `Err`: its instruction makes another exit.
    fn complete(&mut self, memory: &mut Physical) -> Result<(), Stop> {
        match self.accesses.complete() {
            true => self.interpreter(memory).step(),
            false if self.accesses.is_pending() => Err(Stop::Access),
            false => Ok(()),
        }
    }

    fn run_to_end(&mut self, spaces: &Spaces) -> Result<End, ProcessError> {
        let (mut state, mut steps) = (spaces.lock(), 0);
        let mut result = self.complete(&mut state.memory);
        self.stubs.is_interrupted = false;
        loop {
            if let Err(stop) = result.and_then(|()| self.interpreter(&mut state.memory).deliver_pending()) {
                return Ok(stop.into());
            }
            if self.wants_window && self.registers.accepts_interrupt() {
                return Ok(End::InterruptWindow);
            }
            let is_native =
                self.registers.ring() == 3 && self.registers.bitness() == 64 && self.registers.rip < MAPPABLE.end;
            if steps == MOST_STEPS || is_native && self.stubs.is_interrupted {
                return Ok(End::Interrupted);
            }
            let next;
            (state, next) = if is_native { self.run_natively(spaces, state)? } else { (state, Next::Interpret) };
            steps = if is_native { 0 } else { steps + 1 };
            result = match next {
                Next::Continue => Ok(()),
                Next::Interpret => self.interpreter(&mut state.memory).step(),
                Next::Device => match self.interpreter(&mut state.memory).step() {
                    // As in KVM: a program must not end the host's process with a wild pointer.
                    Err(Stop::Unknown) => self.interpreter(&mut state.memory).deliver(Exception::INVALID_OPCODE),
                    result => result,
                },
                Next::Deliver(exception) => self.interpreter(&mut state.memory).deliver(exception),
                Next::Stop(stop) => Err(stop),
            };
        }
    }

    /// The stub for an address space: its own, a new one, or the one that has rested longest.
    fn choose_stub(&mut self, state: &mut State, space: AddressSpace) -> Result<usize, ProcessError> {
        let own = self.recent.iter().rposition(|&stub| state.shadows[stub].space == space);
        let count = self.recent.len();
        if own.is_none() && count < self.most_stubs {
            match self.stubs.add() {
                Ok(traps_cpuid) => {
                    self.host_cpuid.add_stub(traps_cpuid);
                    state.shadows.push(Shadow::default());
                    self.recent.push(count);
                    return Ok(count);
                }
                // The host allows no more processes.
                Err(ProcessError::Call(..)) if count > 0 => self.most_stubs = count,
                Err(error) => return Err(error),
            }
        }
        self.recent[own.unwrap_or(0)..].rotate_left(1);
        Ok(self.recent[count - 1])
    }

    /// The stub in which ring 3 can run now.
    fn prepare(&mut self, state: &mut State) -> Result<usize, ProcessError> {
        let flush = std::mem::take(&mut state.is_stale).then_some(Flush::Other).or(self.registers.flush.take());
        if flush == Some(Flush::Other) {
            state.shadows.iter_mut().for_each(|shadow| shadow.has_seen_last_load = false);
        }
        let space = AddressSpace::of(&self.registers);
        let stub = match self.recent.last() {
            Some(&stub) if flush.is_none() => stub,
            _ => {
                let stub = self.choose_stub(state, space)?;
                let shadow = &mut state.shadows[stub];
                match flush {
                    Some(Flush::Load { start, end }) if shadow.space == space && shadow.has_seen_last_load => {
                        shadow.flush_range(&state.memory, start..end)
                    }
                    _ => shadow.flush(&state.memory, space),
                }
                stub
            }
        };
        if state.shadows.iter().map(Shadow::regions).sum::<usize>() > MOST_REGIONS {
            state.clear();
        }
        if let Some(address) = self.registers.faulted.take() {
            state.shadows[stub].invalidate(address);
        }
        // All of the stub's own pages are below one entry of level 2.
        if space.level3(&state.memory, OWN.start).is_some()
            && let Some(page) = OWN.step_by(PAGE as usize).find(|&page| space.physical(&state.memory, page).is_some())
        {
            return Err(ProcessError::ReservedAddress(page));
        }
        Ok(stub)
    }

    fn run_natively<'a>(
        &mut self,
        spaces: &'a Spaces,
        mut state: MutexGuard<'a, State>,
    ) -> Result<(MutexGuard<'a, State>, Next), ProcessError> {
        let stub = self.prepare(&mut state)?;
        let (process, mut calls) = (self.stubs.process(stub), std::mem::take(&mut state.shadows[stub].calls));
        self.registers.events.interrupt.shadow = 0;
        state.enter(stub, process);
        drop(state);
        self.host_cpuid.before_turn(stub, &mut calls);
        self.placement.before_turn(stub, process);
        let outcome = self.stubs.run(stub, &calls, &mut self.registers);
        let mut state = spaces.leave();
        let next = match outcome? {
            Outcome::Trapped { trap, selectors, bases } => {
                for (register, selector) in
                    [Register::DS, Register::ES, Register::FS, Register::GS].into_iter().zip(selectors)
                {
                    selector.into_iter().for_each(|it| self.interpreter(&mut state.memory).note_selector(register, it));
                }
                let system = &mut self.registers.system;
                [system.fs.base, system.gs.base] = bases.map(|base| if is_canonical(base) { base } else { 0 });
                self.after(trap, &mut state, stub)?
            }
            // The stub has as many mappings as the host allows. With one region, that is not the reason.
            Outcome::CallFailed(Errno::ENOMEM) if state.shadows[stub].regions() > 1 => {
                state.shadows[stub].clear();
                state.shadows[stub].is_crowded = true;
                Next::Continue
            }
            Outcome::CallFailed(error) => return Err(failed("mapping the guest's memory")(error.into())),
        };
        Ok((state, next))
    }

    /// What the guest's processor would do where the host's has trapped.
    fn after(&mut self, trap: Trap, state: &mut State, stub: usize) -> Result<Next, ProcessError> {
        /// The bytes of `syscall` and of `int`.
        const CALL_BYTES: u64 = 2;
        const OVERFLOW: u8 = 4;
        /// In an error code: it names an entry of the interrupt table.
        const OF_GATE: u32 = 2;
        let registers = &mut self.registers;
        Ok(match trap {
            Trap::Kick => Next::Continue,
            Trap::Exception { vector: PAGE_FAULT, error, address } => self.page_fault(state, stub, error, address)?,
            Trap::Exception { vector: BREAKPOINT, .. } => {
                Next::Deliver(Exception::new(BREAKPOINT, Cause::Instruction(1)))
            }
            Trap::Exception { vector: DEBUG, .. } if registers.rflags & flags::TRAP != 0 => {
                registers.raise_single_step();
                Next::Continue
            }
            Trap::Exception { vector: DEBUG, .. } => Next::Deliver(Exception::new(DEBUG, Cause::Event)),
            Trap::SystemCall | Trap::Exception { vector: OVERFLOW, .. } => {
                registers.rip = registers.rip.wrapping_sub(CALL_BYTES);
                Next::Interpret
            }
            Trap::Exception { vector: GENERAL_PROTECTION, error, .. } if error & OF_GATE != 0 => Next::Interpret,
            Trap::Exception { vector: GENERAL_PROTECTION, error: 0, .. } => {
                let (memory, accesses, decoded) = (&mut state.memory, &mut self.accesses, &mut self.decoded);
                let mut interpreter = Interpreter { registers, memory, accesses, decoded };
                match interpreter.answer_cpuid(|question| self.host_cpuid.answer(question)) {
                    true => Next::Continue,
                    false => Next::Deliver(Exception::fault(GENERAL_PROTECTION, 0)),
                }
            }
            Trap::Exception { vector, error, .. } => Next::Deliver(Exception::fault(vector, error)),
            Trap::Vsyscall(address) => {
                (registers.rip, registers.general[RSP]) = (address, registers.general[RSP].wrapping_sub(8));
                Next::Continue
            }
            Trap::OtherMode => Next::Deliver(Exception::protection(0)),
            Trap::NoPage(address) => return Err(ProcessError::NoPage(address)),
        })
    }

    /// The guest gets the fault only if its own tables forbid the access.
    fn page_fault(&mut self, state: &mut State, stub: usize, error: u32, address: u64) -> Result<Next, ProcessError> {
        let intent = match (error & 2, error & 16) {
            (0, 0) => Intent::Read,
            (0, _) => Intent::Execute,
            _ => Intent::Write,
        };
        if !is_canonical(address) {
            return Ok(Next::Deliver(Exception::protection(0)));
        }
        let frame = match paging::translate(&self.registers, &mut state.memory, address, intent, true) {
            Ok(physical) => state.memory.frame(physical),
            Err(Refusal::Fault(error)) => return Ok(Next::Deliver(Exception::page_fault(address, error))),
            Err(Refusal::OtherMode) => return Ok(Next::Stop(Stop::Unknown)),
        };
        Ok(match frame {
            Some(frame) if intent == Intent::Write && state.memory.is_protected(&frame) => Next::Stop(Stop::Protected),
            Some(frame) if frame.is_writable || intent != Intent::Write => {
                if state.shadows[stub].map(&mut state.memory, address, intent) {
                    Next::Continue
                } else {
                    Next::Interpret
                }
            }
            _ => Next::Device,
        })
    }
}

impl Drop for ProcessVcpu {
    fn drop(&mut self) {
        self.placement.before_sleep();
    }
}

impl Processor for ProcessVcpu {
    fn run(&mut self) -> Result<Exit<'_>, KvmError> {
        self.end = End::Interrupted;
        self.end = self.run_to_end(&self.spaces())?;
        if matches!(self.end, End::Stop(Stop::Halt))
            || matches!(self.accesses.exit(), Some(Exit::PortWrite { port: port::WAIT, .. }))
        {
            self.placement.before_sleep();
        }
        self.last_exit()
    }

    fn complete_access(&mut self) -> Result<bool, KvmError> {
        if !self.accesses.is_pending() {
            return Ok(true);
        }
        let stop = self.complete(&mut self.spaces().lock().memory).err();
        self.end = stop.map_or(self.end, End::Stop);
        Ok(stop.is_none())
    }

    fn last_exit(&mut self) -> Result<Exit<'_>, KvmError> {
        match self.end {
            End::Interrupted => Ok(Exit::Interrupted),
            End::InterruptWindow => Ok(Exit::InterruptWindow),
            End::Stop(Stop::Access) => self.accesses.exit().ok_or(KvmError::State("its access is complete")),
            End::Stop(Stop::Halt) => Ok(Exit::Halt),
            End::Stop(Stop::Shutdown) => Ok(Exit::Shutdown),
            End::Stop(Stop::NoCode) => Ok(Exit::CannotExecute),
            End::Stop(Stop::Protected) => Err(ProcessError::WritesWatched(self.registers.rip).into()),
            End::Stop(Stop::Unknown) => Err(ProcessError::UnknownInstruction(self.registers.rip).into()),
        }
    }

    fn attach(&mut self, attachment: Attachment, image: &Arc<RootImage>) -> Result<(), KvmError> {
        let source = Source::Attached(attachment.slot);
        self.stubs.set_image(source, Some(image))?;
        self.spaces.lock().memory.add_image(source, attachment.start, image.clone());
        Ok(())
    }

    fn detach(&mut self, slot: u8) -> Result<(), KvmError> {
        let calls: Vec<_> = {
            let mut state = self.spaces.lock();
            state.clear();
            state.memory.remove_image(Source::Attached(slot));
            state.shadows.iter_mut().map(|shadow| std::mem::take(&mut shadow.calls)).collect()
        };
        // A stub whose process has ended may never run again, and would keep the image's file.
        for (stub, calls) in calls.iter().enumerate() {
            self.stubs.call(stub, calls, false)?.map_err(|error| failed("unmapping an image")(error.into()))?;
        }
        Ok(self.stubs.set_image(Source::Attached(slot), None)?)
    }

    fn is_memory_fault(&mut self, _: &KvmError) -> bool {
        matches!(self.end, End::Stop(Stop::Protected))
    }

    fn set_new_code(&mut self, has_new_code: bool) {
        self.host_cpuid.set_new_code(has_new_code);
    }

    fn accepts_interrupt(&mut self) -> bool {
        self.registers.accepts_interrupt()
    }

    fn interrupts_on(&mut self) -> bool {
        self.registers.rflags & flags::INTERRUPT != 0
    }

    fn request_window(&mut self, wanted: bool) {
        self.wants_window = wanted;
    }

    fn inject(&mut self, vector: u8) -> Result<(), KvmError> {
        let interrupt = &mut self.registers.events.interrupt;
        (interrupt.injected, interrupt.nr, interrupt.soft) = (1, vector, 0);
        Ok(())
    }

    fn physical(&self, address: u64) -> Option<u64> {
        match (self.registers.system.cr0 & CR0_PAGING != 0, self.registers.is_long_mode() && is_canonical(address)) {
            (false, _) => Some(address),
            (true, true) => AddressSpace::of(&self.registers).physical(&self.spaces.lock().memory, address),
            (true, false) => None,
        }
    }

    fn regs(&self) -> Result<kvm_regs, KvmError> {
        Ok(self.registers.regs())
    }

    fn set_regs(&mut self, regs: &kvm_regs) -> Result<(), KvmError> {
        // As in KVM: a debugger that ends its step at an access to a device takes the step's exception back.
        let exception = &mut self.registers.events.exception;
        if exception.nr == DEBUG && self.registers.rflags & !regs.rflags & flags::TRAP != 0 {
            exception.injected = 0;
        }
        self.registers.set_regs(regs);
        Ok(())
    }

    fn sregs(&self) -> Result<kvm_sregs, KvmError> {
        Ok(self.registers.sregs())
    }

    fn set_sregs(&mut self, sregs: &kvm_sregs) -> Result<(), KvmError> {
        self.registers
            .set_sregs(sregs)
            .then_some(())
            .ok_or(KvmError::State("its control registers contradict each other"))
    }

    fn debug_regs(&self) -> Result<kvm_debugregs, KvmError> {
        Ok(self.registers.debug)
    }

    fn set_debug_regs(&mut self, registers: &kvm_debugregs) -> Result<(), KvmError> {
        self.registers.debug = *registers;
        Ok(())
    }

    fn events(&self) -> Result<kvm_vcpu_events, KvmError> {
        Ok(self.registers.events)
    }

    fn set_events(&mut self, events: &kvm_vcpu_events) -> Result<(), KvmError> {
        self.registers.events = *events;
        Ok(())
    }

    fn xsave(&self) -> Result<kvm_xsave, KvmError> {
        Ok(self.registers.xsave())
    }

    fn set_xsave(&mut self, xsave: &kvm_xsave) -> Result<(), KvmError> {
        self.registers.set_xsave(xsave).then_some(()).ok_or(KvmError::State("MXCSR has reserved bits"))
    }

    fn xcr0(&self) -> Result<u64, KvmError> {
        Ok(self.registers.xcr0)
    }

    fn set_xcr0(&mut self, value: u64) -> Result<(), KvmError> {
        if value & 1 == 0 || value & !u64::from(self.registers.description.kept_state().0) != 0 {
            return Err(KvmError::State("XCR0 has components that the guest has not"));
        }
        self.registers.xcr0 = value;
        Ok(())
    }

    fn msrs(&self) -> Result<Vec<(u32, u64)>, KvmError> {
        Ok(guest_msrs().filter_map(|index| Some((index, self.registers.msr(index)?))).collect())
    }

    fn set_msrs(&mut self, msrs: &[(u32, u64)]) -> Result<(), KvmError> {
        let is_valid = msrs.iter().all(|&(index, value)| self.registers.set_msr(index, value));
        is_valid.then_some(()).ok_or(KvmError::State("one of its model-specific registers has an invalid value"))
    }
}
