//! Executes single instructions: all of ring 0, and those of ring 3 that a stub cannot execute.
//!
//! It knows the instructions that our runtimes and tests use. For these, it leaves the same state and makes the same
//! exits as KVM's emulator. It checks no limits of segments.
//!
//! An instruction that faults or reads from a device is undone, and after a read it is executed again with the answer.

mod arithmetic;
mod devices;
mod exceptions;
mod instructions;
mod operands;
mod strings;
mod system;
#[cfg(test)]
mod tests;

use iced_x86::{Decoder, DecoderError, DecoderOptions, EncodingKind, Instruction};

use super::paging::Intent;
use super::physical::Physical;
use super::registers::{Registers, flags};
use crate::machine::safepoint::PAGE;

pub use devices::Accesses;
pub use exceptions::{BREAKPOINT, Cause, DEBUG, Exception, GENERAL_PROTECTION, PAGE_FAULT};

/// The most bytes of an instruction.
const LONGEST: usize = 15;

/// Why the guest cannot simply go on with its next instruction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// [`Accesses`] has an access to a device.
    Access,
    Halt,
    /// Triple fault.
    Shutdown,
    /// There is no memory at the instruction's address.
    NoCode,
    /// The instruction writes to a protected page.
    Protected,
    /// The interpreter does not know the instruction, or the mode of the processor.
    Unknown,
}

/// Why an instruction is undone.
#[derive(Clone, Copy, Debug)]
enum Abort {
    Exception(Exception),
    Stop(Stop),
}

const UNKNOWN: Abort = Abort::Stop(Stop::Unknown);

impl From<Exception> for Abort {
    fn from(exception: Exception) -> Self {
        Abort::Exception(exception)
    }
}

/// Decoded instructions, by their addresses. An entry is valid while memory has its bytes.
pub struct Decoded(Box<[(u32, [u8; LONGEST], Instruction)]>);

impl Default for Decoded {
    fn default() -> Self {
        Decoded(vec![Default::default(); 509].into())
    }
}

impl Decoded {
    fn decode(&mut self, bitness: u32, address: u64, code: &[u8]) -> Result<Instruction, DecoderError> {
        let (width, bytes, instruction) = &mut self.0[address as usize % self.0.len()];
        if (*width, instruction.ip()) != (bitness, address) || !code.starts_with(&bytes[..instruction.len()]) {
            let mut decoder = Decoder::with_ip(bitness, code, address, DecoderOptions::NONE);
            let decoded = decoder.decode();
            if decoded.is_invalid() || decoded.encoding() != EncodingKind::Legacy {
                return Err(decoder.last_error());
            }
            bytes[..code.len()].copy_from_slice(code);
            (*width, *instruction) = (bitness, decoded);
        }
        Ok(*instruction)
    }
}

/// A processor and what it can reach.
pub struct Interpreter<'a> {
    pub registers: &'a mut Registers,
    pub memory: &'a mut Physical,
    pub accesses: &'a mut Accesses,
    pub decoded: &'a mut Decoded,
}

impl Interpreter<'_> {
    /// Executes one instruction, or one repetition of it, and delivers its exception.
    pub fn step(&mut self) -> Result<(), Stop> {
        let Registers { general, rip, rflags, events, .. } = *self.registers;
        self.accesses.begin_instruction();
        self.registers.events.interrupt.shadow = 0;
        self.registers.rflags &= !flags::RESUME;
        let result = self.fetch().and_then(|instruction| {
            self.registers.rip = instruction.next_ip();
            self.execute(&instruction)
        });
        let abort = match result {
            Ok(()) | Err(Abort::Stop(Stop::Halt)) => {
                self.accesses.end_instruction();
                if rflags & self.registers.rflags & flags::TRAP != 0 {
                    self.registers.raise_single_step();
                }
                return match (result, self.accesses.is_pending()) {
                    (Err(_), _) => Err(Stop::Halt),
                    (Ok(()), true) => Err(Stop::Access),
                    (Ok(()), false) => Ok(()),
                };
            }
            Err(abort) => abort,
        };
        let registers = &mut *self.registers;
        (registers.general, registers.rip, registers.rflags, registers.events) = (general, rip, rflags, events);
        if !matches!(abort, Abort::Stop(Stop::Access)) {
            self.accesses.abandon_instruction();
        }
        match abort {
            Abort::Exception(exception) => self.deliver(exception),
            // So does KVM, because ring 3 must not be able to end the guest.
            Abort::Stop(Stop::NoCode) if self.registers.ring() > 0 => self.deliver(Exception::INVALID_OPCODE),
            Abort::Stop(stop) => Err(stop),
        }
    }

    fn fetch(&mut self) -> Result<Instruction, Abort> {
        let (rip, bitness) = (self.registers.rip, self.registers.bitness());
        let start = if bitness == 64 { rip } else { self.registers.system.cs.base.wrapping_add(rip) & 0xffff_ffff };
        let (mut code, mut length) = ([0; LONGEST], 0);
        // The second page may fault only if the instruction reaches into it.
        loop {
            let address = start.wrapping_add(length as u64);
            let end = LONGEST.min(length + (PAGE - address % PAGE) as usize);
            let physical = self.translate(address, Intent::Execute, self.registers.ring() == 3)?;
            if !self.memory.read(physical, &mut code[length..end]) {
                return Err(Abort::Stop(Stop::NoCode));
            }
            length = end;
            match self.decoded.decode(bitness, rip, &code[..length]) {
                Ok(instruction) => return Ok(instruction),
                Err(DecoderError::NoMoreBytes) if length < LONGEST => {}
                Err(_) => return Err(UNKNOWN),
            }
        }
    }
}
