//! Enters and leaves ring 0: exceptions, interrupts, `syscall` and `iretq`.
//!
//! Source: Intel SDM vol. 3, chapter 7.

use iced_x86::{Instruction, Mnemonic};
use lockstep_abi::cpu::host;

use super::system::null_segment;
use super::{Abort, Interpreter, Stop, UNKNOWN};
use crate::machine::process::registers::{CR0_PROTECTION, Flush, LSTAR, R11, RCX, RSP, Registers, SFMASK, STAR, flags};
use crate::machine::vcpu_state;

pub const DEBUG: u8 = 1;
pub const BREAKPOINT: u8 = 3;
const DOUBLE_FAULT: u8 = 8;
pub const GENERAL_PROTECTION: u8 = 13;
pub const PAGE_FAULT: u8 = 14;

/// What makes the processor use its interrupt table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// An exception, after which the instruction is executed again.
    Fault,
    /// An exception after its instruction, or an interrupt.
    Event,
    /// An instruction of this length, such as `int3`. `rip` is behind it.
    Instruction(u8),
}

/// An exception or an interrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exception {
    pub vector: u8,
    pub cause: Cause,
    pub error: Option<u32>,
    /// The address of a page fault.
    pub address: Option<u64>,
}

impl Exception {
    pub const INVALID_OPCODE: Exception = Exception::new(6, Cause::Fault);

    pub const fn new(vector: u8, cause: Cause) -> Self {
        Exception { vector, cause, error: None, address: None }
    }

    /// A fault, with this error code if its vector has one.
    pub fn fault(vector: u8, error: u32) -> Self {
        let error = matches!(vector, 8 | 10..=14 | 17 | 21).then_some(error);
        Exception { error, ..Exception::new(vector, Cause::Fault) }
    }

    pub fn protection(error: u32) -> Self {
        Exception::fault(GENERAL_PROTECTION, error)
    }

    pub(super) fn not_present(error: u32) -> Self {
        Exception::fault(11, error)
    }

    pub fn page_fault(address: u64, error: u32) -> Self {
        Exception { address: Some(address), ..Exception::fault(PAGE_FAULT, error) }
    }

    /// What is delivered if `next` happens while this one is. `None`: the processor shuts down.
    fn followed_by(self, next: Exception) -> Option<Exception> {
        match (self.cause, self.vector, next.vector) {
            (Cause::Fault, DOUBLE_FAULT, _) => None,
            (Cause::Fault, 0 | 10..=13, 0 | 10..=13) | (Cause::Fault, PAGE_FAULT, _) => {
                Some(Exception::fault(DOUBLE_FAULT, 0))
            }
            _ => Some(next),
        }
    }
}

impl Registers {
    /// An instruction has ended with the trap flag set.
    pub(crate) fn raise_single_step(&mut self) {
        const SINGLE_STEP: u64 = 1 << 14;
        self.debug.dr6 |= SINGLE_STEP;
        let exception = &mut self.events.exception;
        (exception.injected, exception.nr, exception.has_error_code) = (1, DEBUG, 0);
    }
}

impl Interpreter<'_> {
    /// Delivers the exception or the interrupt that is in flight. Returns whether there was one.
    pub fn deliver_pending(&mut self) -> Result<bool, Stop> {
        let events = &mut self.registers.events;
        let pending = if std::mem::take(&mut events.exception.injected) != 0 {
            let error = (events.exception.has_error_code != 0).then_some(events.exception.error_code);
            let cause = if matches!(events.exception.nr, DEBUG | BREAKPOINT) { Cause::Event } else { Cause::Fault };
            Exception { error, ..Exception::new(events.exception.nr, cause) }
        } else if std::mem::take(&mut events.interrupt.injected) != 0 {
            Exception::new(events.interrupt.nr, Cause::Event)
        } else {
            return Ok(false);
        };
        self.deliver(pending).map(|()| true)
    }

    /// Continues at the handler of an exception, or at that of the exception which its delivery causes.
    pub fn deliver(&mut self, mut exception: Exception) -> Result<(), Stop> {
        self.registers.events.interrupt.shadow = 0;
        loop {
            if let Some(address) = exception.address {
                // Only the last address is kept, so the one before needs a flush.
                if self.registers.faulted.replace(address).is_some() {
                    self.registers.flush = Some(Flush::Other);
                }
                self.registers.system.cr2 = address;
            }
            match self.enter_handler(exception) {
                Ok(()) => return Ok(()),
                Err(Abort::Stop(stop)) => return Err(stop),
                Err(Abort::Exception(next)) => {
                    if let Cause::Instruction(length) = exception.cause {
                        self.registers.rip = self.registers.rip.wrapping_sub(length.into());
                    }
                    exception = exception.followed_by(next).ok_or(Stop::Shutdown)?;
                }
            }
        }
    }

    fn enter_handler(&mut self, exception: Exception) -> Result<(), Abort> {
        const INTERRUPT_GATE: u8 = 0xe;
        const TRAP_GATE: u8 = 0xf;
        let (system, ring) = (self.registers.system, self.registers.ring());
        if system.cr0 & CR0_PROTECTION == 0 {
            return Err(UNKNOWN);
        }
        let is_instruction = matches!(exception.cause, Cause::Instruction(_));
        let error = u32::from(exception.vector) << 3 | 2 | u32::from(!is_instruction);
        let bytes = if self.registers.is_long_mode() { 16 } else { 8 };
        let offset = bytes * u64::from(exception.vector);
        if offset + bytes - 1 > system.idt.limit.into() {
            return Err(Exception::protection(error).into());
        }
        let place = system.idt.base.wrapping_add(offset);
        let low = self.read_system(place)?;
        let gate = vcpu_state::segment(0, low);
        if gate.s != 0 || !matches!(gate.type_, INTERRUPT_GATE | TRAP_GATE) || is_instruction && gate.dpl < ring {
            return Err(Exception::protection(error).into());
        }
        if gate.present == 0 {
            return Err(Exception::not_present(error).into());
        }
        if !self.registers.is_long_mode() {
            return Err(UNKNOWN);
        }
        let handler = low & 0xffff | low >> 48 << 16 | self.read_system(place.wrapping_add(8))? << 32;
        let mut code = self.code_segment((low >> 16) as u16)?;
        if code.l == 0 || code.dpl > ring {
            return Err(Exception::protection((code.selector & !3).into()).into());
        }
        code.selector = code.selector & !3 | u16::from(code.dpl);
        let stack = match (low >> 32 & 7, code.dpl < ring) {
            (0, false) => self.registers.general[RSP],
            (0, true) => self.read_system(system.tr.base.wrapping_add(4 + 8 * u64::from(code.dpl)))?,
            (number, _) => self.read_system(system.tr.base.wrapping_add(28 + 8 * number))?,
        };
        let Registers { rip, rflags, general, .. } = *self.registers;
        let saved_flags = rflags | if exception.cause == Cause::Fault { flags::RESUME } else { 0 };
        let error = exception.error.map_or(0, u64::from);
        let frame = [error, rip, system.cs.selector.into(), saved_flags, general[RSP], system.ss.selector.into()]
            .map(u64::to_le_bytes);
        let frame = frame[usize::from(exception.error.is_none())..].as_flattened();
        let stack = (stack & !15).wrapping_sub(frame.len() as u64);
        self.write_system(stack, frame)?;
        self.jump(handler)?;

        let registers = &mut *self.registers;
        (registers.system.cs, registers.general[RSP]) = (code, stack);
        if code.dpl < ring {
            registers.system.ss = null_segment(code.dpl.into());
        }
        let masked = if gate.type_ == INTERRUPT_GATE { flags::INTERRUPT } else { 0 };
        registers.rflags &= !(flags::TRAP | flags::NESTED | flags::RESUME | masked);
        Ok(())
    }

    pub(super) fn change_ring(&mut self, instruction: &Instruction) -> Result<(), Abort> {
        let software = |vector| Exception::new(vector, Cause::Instruction(instruction.len() as u8));
        match instruction.mnemonic() {
            Mnemonic::Iretq => self.return_from_handler(),
            Mnemonic::Syscall => self.system_call(),
            Mnemonic::Int3 => self.enter_handler(software(BREAKPOINT)),
            _ => match instruction.immediate8() {
                // As on PVM.
                0x80 if self.registers.description.host & host::SOFTWARE != 0 => Err(Exception::INVALID_OPCODE.into()),
                vector => self.enter_handler(software(vector)),
            },
        }
    }

    fn return_from_handler(&mut self) -> Result<(), Abort> {
        let (mut frame, stack) = ([[0; 8]; 5], self.registers.general[RSP]);
        self.read(stack, frame.as_flattened_mut())?;
        let [rip, code, rflags, stack, stack_segment] = frame.map(u64::from_le_bytes);
        let (code, ring) = (self.code_segment(code as u16)?, code as u8 & 3);
        if ring < self.registers.ring() || code.dpl != ring || self.registers.rflags & flags::NESTED != 0 {
            return Err(Exception::protection((code.selector & !3).into()).into());
        }
        let stack_segment = self.stack_segment(stack_segment as u16, ring)?;
        self.jump(rip)?;
        self.load_flags(rflags, flags::RESUME);
        self.registers.general[RSP] = stack;
        let system = &mut self.registers.system;
        (system.cs, system.ss) = (code, stack_segment);
        for segment in [&mut system.ds, &mut system.es, &mut system.fs, &mut system.gs] {
            if segment.selector > 3 && segment.dpl < ring {
                *segment = kvm_bindings::kvm_segment { base: segment.base, ..null_segment(0) };
            }
        }
        Ok(())
    }

    /// As on PVM, it does not depend on `EFER.SCE`.
    fn system_call(&mut self) -> Result<(), Abort> {
        const CODE: u64 = 0x00af_9b00_0000_ffff;
        const STACK: u64 = 0x00cf_9300_0000_ffff;
        let registers = &mut *self.registers;
        if registers.bitness() != 64 {
            return Err(Exception::INVALID_OPCODE.into());
        }
        let [selectors, entry, mask] = [STAR, LSTAR, SFMASK].map(|index| registers.msr(index).unwrap_or(0));
        let selector = (selectors >> 32) as u16 & !3;
        (registers.general[RCX], registers.general[R11]) = (registers.rip, registers.rflags);
        registers.system.cs = vcpu_state::segment(selector, CODE);
        registers.system.ss = vcpu_state::segment(selector.wrapping_add(8), STACK);
        (registers.rip, registers.rflags) = (entry, registers.rflags & !mask | flags::FIXED);
        Ok(())
    }
}
