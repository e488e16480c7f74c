//! Finds the registers and flags that a safepoint may overwrite.
//!
//! One is free only if the next instructions overwrite it before anything can read it. A handler of a fault can read
//! them all, and so can the code after a jump or a call. So the proof ends at the first instruction that is not plain
//! arithmetic on general registers.

use crate::original::Original;
use iced_x86::{
    Instruction, InstructionInfoFactory, InstructionInfoOptions, Mnemonic, OpAccess, OpKind, Register, RflagsBits,
};

const STATUS_FLAGS: u32 =
    RflagsBits::CF | RflagsBits::PF | RflagsBits::AF | RflagsBits::ZF | RflagsBits::SF | RflagsBits::OF;
/// The number of instructions that are worth looking at.
pub const LOOK_AHEAD: usize = 6;

/// The registers and flags that are free before an instruction.
#[derive(Clone, Copy, Default)]
pub struct Free {
    /// A bit for each general register, by its number in encodings.
    pub registers: u16,
    /// Registers that nearby instructions use. To save and restore one of them would delay the program.
    pub busy: u16,
    flags: u32,
}

impl Free {
    /// Whether all status flags are free.
    pub fn has_flags(self) -> bool {
        self.flags == STATUS_FLAGS
    }
}

pub struct Liveness(InstructionInfoFactory);

impl Liveness {
    pub fn new() -> Self {
        Liveness(InstructionInfoFactory::new())
    }

    /// The best place for a safepoint among consecutive instructions: the address of one that `is_allowed`, and what is
    /// free before it. Nothing is assumed of the code after them.
    pub fn best(&mut self, code: &[Original], is_allowed: impl Fn(u64) -> bool) -> Option<(u64, Free)> {
        let worth = |free: Free| (free.has_flags(), free.has_flags() && free.registers != 0);
        let (mut free, mut best) = (Free::default(), None);
        for one in code.iter().rev() {
            free = self.before(one, free);
            if best.is_none_or(|(_, best)| worth(free) > worth(best)) && is_allowed(one.ip()) {
                best = Some((one.ip(), free));
            }
        }
        best.map(|(address, best)| (address, Free { busy: free.busy, ..best }))
    }

    /// What is free before an instruction, given what is free after it.
    fn before(&mut self, instruction: &Instruction, after: Free) -> Free {
        let (mut written, mut read) = (0, 0);
        for used in self
            .0
            .info_options(instruction, InstructionInfoOptions::NO_MEMORY_USAGE)
            .used_registers()
            .iter()
            .filter(|used| used.register().is_gpr())
        {
            let bit = 1 << (used.register().full_register() as u32 - Register::RAX as u32);
            // A narrower write keeps the other bits.
            match used.access() == OpAccess::Write && used.register().size() >= 4 {
                true => written |= bit,
                false => read |= bit,
            }
        }
        let busy = after.busy | written | read;
        #[cfg(test)]
        if let Some(registers) = crate::tests::assumed_free(instruction) {
            return Free { registers: registers & !read, busy, flags: STATUS_FLAGS };
        }
        let Some(flags) = overwritten_flags(instruction) else { return Free { busy, ..Free::default() } };
        Free { registers: (after.registers | written) & !read, busy, flags: after.flags | flags }
    }
}

/// The flags that an instruction always overwrites, if it cannot fault or jump, and reads no flag.
fn overwritten_flags(instruction: &Instruction) -> Option<u32> {
    use Mnemonic::*;
    let flags = match instruction.mnemonic() {
        Lea | Nop | Endbr64 => return Some(0),
        Add | Sub | Cmp | Neg | And | Or | Xor | Test => STATUS_FLAGS,
        Inc | Dec => STATUS_FLAGS & !RflagsBits::CF,
        // The last six may keep some flags.
        Mov | Movzx | Movsx | Movsxd | Not | Imul | Shl | Shr | Sar | Rol | Ror => 0,
        _ => return None,
    };
    let is_plain = |operand| match instruction.op_kind(operand) {
        OpKind::Register => instruction.op_register(operand).is_gpr(),
        kind => kind != OpKind::Memory,
    };
    (0..instruction.op_count()).all(is_plain).then_some(flags)
}
