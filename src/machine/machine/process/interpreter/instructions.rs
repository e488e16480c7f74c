//! The instructions that need no privilege.

use iced_x86::{Code, ConditionCode, Instruction, Mnemonic, OpKind};

use super::arithmetic::{compute, holds};
use super::operands::{sign_extended, size, truncated};
use super::{Abort, Exception, Interpreter, UNKNOWN};
use crate::machine::process::registers::{RCX, flags, is_canonical, xsave};

/// The bytes that an instruction pushes or pops.
pub fn stack_bytes(instruction: &Instruction) -> usize {
    instruction.stack_pointer_increment().unsigned_abs() as usize
}

impl Interpreter<'_> {
    /// Executes an instruction. `rip` is behind it already.
    pub(super) fn execute(&mut self, instruction: &Instruction) -> Result<(), Abort> {
        use Mnemonic::*;
        if instruction.is_string_instruction() {
            return self.repeat_once(instruction);
        }
        let is_special =
            |operand| instruction.op_kind(operand) == OpKind::Register && !instruction.op_register(operand).is_gpr();
        let mnemonic = instruction.mnemonic();
        match mnemonic {
            Mov if is_special(0) || is_special(1) => self.execute_system(instruction),
            Mov | Movzx => self.get(instruction, 1).and_then(|value| self.set(instruction, 0, value)),
            Movsx | Movsxd => {
                let value = sign_extended(self.get(instruction, 1)?, size(instruction, 1));
                self.set(instruction, 0, value)
            }
            Lea => self.set(instruction, 0, self.address(instruction, 1)?),
            Xchg => {
                let (first, second) = (self.get(instruction, 0)?, self.get(instruction, 1)?);
                // The one in memory comes first, so its address does not change.
                self.set(instruction, 0, second)?;
                self.set(instruction, 1, first)
            }
            Movups | Movaps | Movupd | Movapd | Movdqu | Movdqa | Movq | Movd | Movsd => self.move_vector(instruction),
            Add | Adc | Sub | Sbb | And | Or | Xor | Cmp | Test | Shl | Sal | Shr | Sar | Rol | Ror | Inc | Dec
            | Neg | Not => {
                let left = self.get(instruction, 0)?;
                let right = if instruction.op_count() > 1 { self.get(instruction, 1)? } else { 0 };
                let result = compute(mnemonic, size(instruction, 0), left, right, &mut self.registers.rflags);
                if matches!(mnemonic, Cmp | Test) { Ok(()) } else { self.set(instruction, 0, result.ok_or(UNKNOWN)?) }
            }
            Push => self.get(instruction, 0).and_then(|value| self.push(stack_bytes(instruction), value)),
            Pop => self.pop(stack_bytes(instruction)).and_then(|value| self.set(instruction, 0, value)),
            Call if instruction.is_call_near() || instruction.is_call_near_indirect() => {
                let target = self.get(instruction, 0)?;
                self.push(stack_bytes(instruction), self.registers.rip)?;
                self.jump(target)
            }
            Ret if instruction.op_count() == 0 => {
                self.pop(stack_bytes(instruction)).and_then(|target| self.jump(target))
            }
            Jmp if !instruction.is_jmp_far() && !instruction.is_jmp_far_indirect() => {
                self.get(instruction, 0).and_then(|target| self.jump(target))
            }
            Loop if matches!(instruction.code(), Code::Loop_rel8_32_ECX | Code::Loop_rel8_64_RCX) => {
                let bytes = self.registers.bitness() as usize / 8;
                let count = truncated(self.registers.general[RCX].wrapping_sub(1), bytes);
                self.set_general(RCX, bytes, count);
                if count == 0 { Ok(()) } else { self.jump(instruction.near_branch_target()) }
            }
            Cld | Std | Clc | Stc => {
                let flag = if matches!(mnemonic, Cld | Std) { flags::DIRECTION } else { flags::CARRY };
                self.registers.rflags =
                    self.registers.rflags & !flag | if matches!(mnemonic, Std | Stc) { flag } else { 0 };
                Ok(())
            }
            Nop | Pause => Ok(()),
            Ud0 | Ud1 | Ud2 => Err(Exception::INVALID_OPCODE.into()),
            _ if instruction.is_jcc_short_or_near() => match self.holds(instruction.condition_code()) {
                true => self.jump(instruction.near_branch_target()),
                false => Ok(()),
            },
            _ => self.execute_system(instruction),
        }
    }

    fn holds(&self, condition: ConditionCode) -> bool {
        holds(condition, self.registers.rflags)
    }

    pub(super) fn jump(&mut self, target: u64) -> Result<(), Abort> {
        if !is_canonical(target) {
            return Err(Exception::protection(0).into());
        }
        self.registers.rip = target;
        Ok(())
    }

    /// A move between memory and an XMM register, whose other bytes a load clears.
    fn move_vector(&mut self, instruction: &Instruction) -> Result<(), Abort> {
        let is_load = instruction.op_kind(1) == OpKind::Memory;
        let (register, memory) = if is_load { (0, 1) } else { (1, 0) };
        if instruction.op_kind(memory) != OpKind::Memory || !instruction.op_register(register).is_xmm() {
            return Err(UNKNOWN);
        }
        let (address, bytes) = (self.address(instruction, memory)?, size(instruction, memory).min(16));
        if matches!(instruction.mnemonic(), Mnemonic::Movaps | Mnemonic::Movapd | Mnemonic::Movdqa) && address % 16 != 0
        {
            return Err(Exception::protection(0).into());
        }
        let place = xsave::XMM + 16 * (instruction.op_register(register).number() % 16);
        let mut value = [0; 16];
        if is_load {
            self.read(address, &mut value[..bytes])?;
            self.registers.float[place..place + 16].copy_from_slice(&value);
            return Ok(());
        }
        value.copy_from_slice(&self.registers.float[place..place + 16]);
        self.write(address, &value[..bytes])
    }
}
