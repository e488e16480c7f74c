//! Reads and writes registers, memory and the stack.

use std::ops::Range;

use iced_x86::{Instruction, OpKind, Register};

use super::devices::Target;
use super::{Abort, Exception, Interpreter, Stop, UNKNOWN};
use crate::machine::process::paging::{self, Intent, Refusal};
use crate::machine::process::registers::{RSP, is_canonical};
use crate::machine::safepoint::PAGE;

/// The most bytes of one exit for an address without memory.
const MOST_IN_EXIT: usize = 8;

/// The low `bytes` bytes of a value.
pub fn truncated(value: u64, bytes: usize) -> u64 {
    if bytes >= 8 { value } else { value & ((1 << (8 * bytes)) - 1) }
}

/// The same with their sign.
pub fn sign_extended(value: u64, bytes: usize) -> u64 {
    let unused = 64 - 8 * bytes.clamp(1, 8);
    ((value << unused) as i64 >> unused) as u64
}

/// The bytes of an operand in a register or in memory.
pub fn size(instruction: &Instruction, operand: u32) -> usize {
    match instruction.op_kind(operand) {
        OpKind::Register => instruction.op_register(operand).size(),
        _ => instruction.memory_size().size(),
    }
}

/// The index of a general register, and the number of its lowest bit there.
fn place(register: Register) -> (usize, u32) {
    let is_high = matches!(register, Register::AH | Register::CH | Register::DH | Register::BH);
    (register.full_register().number(), if is_high { 8 } else { 0 })
}

impl Interpreter<'_> {
    pub(super) fn translate(&mut self, address: u64, intent: Intent, is_user: bool) -> Result<u64, Abort> {
        let address = if self.registers.is_long_mode() { address } else { address & 0xffff_ffff };
        if !is_canonical(address) {
            return Err(Exception::protection(0).into());
        }
        paging::translate(self.registers, self.memory, address, intent, is_user).map_err(|refusal| match refusal {
            Refusal::Fault(error) => Exception::page_fault(address, error).into(),
            Refusal::OtherMode => UNKNOWN,
        })
    }

    /// The guest-physical addresses of at most a page of bytes, and which of the bytes each has.
    fn parts(
        &mut self,
        address: u64,
        bytes: usize,
        intent: Intent,
        is_user: bool,
    ) -> Result<[(u64, Range<usize>); 2], Abort> {
        let first = bytes.min((PAGE - address % PAGE) as usize);
        let start = self.translate(address, intent, is_user)?;
        let rest = if first < bytes { self.translate(address.wrapping_add(first as u64), intent, is_user)? } else { 0 };
        Ok([(start, 0..first), (rest, first..bytes)])
    }

    /// Reads as an instruction does.
    pub(super) fn read(&mut self, address: u64, bytes: &mut [u8]) -> Result<(), Abort> {
        for (start, part) in self.parts(address, bytes.len(), Intent::Read, self.registers.ring() == 3)? {
            if !part.is_empty() && !self.memory.read(start, &mut bytes[part.clone()]) {
                for (address, piece) in (start..).step_by(MOST_IN_EXIT).zip(bytes[part].chunks_mut(MOST_IN_EXIT)) {
                    self.accesses.read(Target::Memory(address), piece)?;
                }
            }
        }
        Ok(())
    }

    /// Writes as an instruction does.
    pub(super) fn write(&mut self, address: u64, bytes: &[u8]) -> Result<(), Abort> {
        let parts = self.parts(address, bytes.len(), Intent::Write, self.registers.ring() == 3)?;
        let parts = parts.into_iter().filter(|(_, part)| !part.is_empty());
        if parts.clone().filter_map(|(start, _)| self.memory.frame(start)).any(|it| self.memory.is_protected(&it)) {
            return Err(Abort::Stop(Stop::Protected));
        }
        for (start, part) in parts {
            if !self.memory.write(start, &bytes[part.clone()]) {
                for (address, piece) in (start..).step_by(MOST_IN_EXIT).zip(bytes[part].chunks(MOST_IN_EXIT)) {
                    self.accesses.write(Target::Memory(address), piece);
                }
            }
        }
        Ok(())
    }

    /// Reads a word of the processor's own tables. Where there is no memory, it is all ones.
    pub(super) fn read_system(&mut self, address: u64) -> Result<u64, Abort> {
        let mut bytes = [0xff; 8];
        for (start, part) in self.parts(address, bytes.len(), Intent::Read, false)? {
            self.memory.read(start, &mut bytes[part]);
        }
        Ok(u64::from_le_bytes(bytes))
    }

    /// Writes to these tables, or an exception's frame. Where there is no memory, the bytes are lost.
    pub(super) fn write_system(&mut self, address: u64, bytes: &[u8]) -> Result<(), Abort> {
        for (start, part) in self.parts(address, bytes.len(), Intent::Write, false)? {
            if !part.is_empty() {
                self.memory.write(start, &bytes[part]);
            }
        }
        Ok(())
    }

    pub(super) fn load(&mut self, address: u64, size: usize) -> Result<u64, Abort> {
        let mut bytes = [0; 8];
        self.read(address, bytes.get_mut(..size).ok_or(UNKNOWN)?)?;
        Ok(u64::from_le_bytes(bytes))
    }

    pub(super) fn store(&mut self, address: u64, size: usize, value: u64) -> Result<(), Abort> {
        self.write(address, value.to_le_bytes().get(..size).ok_or(UNKNOWN)?)
    }

    /// The value of a general register, or the base of a segment.
    fn register(&self, register: Register) -> Option<u64> {
        if register.is_gpr() {
            let (index, shift) = place(register);
            return Some(truncated(self.registers.general[index] >> shift, register.size()));
        }
        let base = self.segment(register)?.base;
        Some(if self.registers.bitness() == 64 && !matches!(register, Register::FS | Register::GS) { 0 } else { base })
    }

    /// Sets the low `size` bytes of a general register. Four bytes clear the rest.
    pub(super) fn set_general(&mut self, index: usize, size: usize, value: u64) {
        let register = &mut self.registers.general[index];
        *register = truncated(value, size) | if size < 4 { *register & !truncated(u64::MAX, size) } else { 0 };
    }

    /// The virtual address of an operand in memory.
    pub(super) fn address(&self, instruction: &Instruction, operand: u32) -> Result<u64, Abort> {
        instruction.virtual_address(operand, 0, |register, _, _| self.register(register)).ok_or(UNKNOWN)
    }

    /// The value of an integer operand.
    pub(super) fn get(&mut self, instruction: &Instruction, operand: u32) -> Result<u64, Abort> {
        match instruction.op_kind(operand) {
            OpKind::Register => Some(instruction.op_register(operand))
                .filter(|it| it.is_gpr())
                .and_then(|it| self.register(it))
                .ok_or(UNKNOWN),
            OpKind::NearBranch16 | OpKind::NearBranch32 | OpKind::NearBranch64 => Ok(instruction.near_branch_target()),
            OpKind::FarBranch16 | OpKind::FarBranch32 => Err(UNKNOWN),
            _ => match instruction.try_immediate(operand) {
                Ok(value) => Ok(value),
                Err(_) => self.load(self.address(instruction, operand)?, size(instruction, operand)),
            },
        }
    }

    /// Sets an integer operand.
    pub(super) fn set(&mut self, instruction: &Instruction, operand: u32, value: u64) -> Result<(), Abort> {
        if instruction.op_kind(operand) != OpKind::Register {
            return self.store(self.address(instruction, operand)?, size(instruction, operand), value);
        }
        let register = Some(instruction.op_register(operand)).filter(|it| it.is_gpr()).ok_or(UNKNOWN)?;
        match place(register) {
            (index, 0) => self.set_general(index, register.size(), value),
            (index, _) => self.set_general(index, 2, value << 8 | self.registers.general[index] & 0xff),
        }
        Ok(())
    }

    /// Moves the stack pointer, and returns its virtual address then.
    pub(super) fn move_stack(&mut self, bytes: i64) -> u64 {
        let size = match (self.registers.bitness(), self.registers.system.ss.db) {
            (64, _) => 8,
            (_, 0) => 2,
            _ => 4,
        };
        let pointer = truncated(self.registers.general[RSP].wrapping_add_signed(bytes), size);
        self.set_general(RSP, size, pointer);
        pointer.wrapping_add(self.register(Register::SS).unwrap_or(0))
    }

    pub(super) fn push(&mut self, size: usize, value: u64) -> Result<(), Abort> {
        let address = self.move_stack(-(size as i64));
        self.store(address, size, value)
    }

    pub(super) fn pop(&mut self, size: usize) -> Result<u64, Abort> {
        let address = self.move_stack(0);
        self.move_stack(size as i64);
        self.load(address, size)
    }
}
