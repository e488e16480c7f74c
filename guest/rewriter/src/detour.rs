//! The jump from a program into a stub.
//!
//! It needs five bytes, and most instructions are shorter. So it may also cover the next instruction, although no
//! analysis can rule out that the program jumps there. To make that safe, the stub is placed so that the jump's distance
//! has an invalid opcode at that very byte. The kernel then continues at the instruction's copy.
//!
//! ```text
//! original   48 01 d0   48 83 c7 08     add rax, rdx; add rdi, 8
//! detour     2e 2e e9   27 xx xx xx     cs cs jmp stub; `27` is invalid
//! ```
//!
//! The place of a stub can choose only the two low bytes of the distance. Prefixes move one of them into position.

use crate::Patch;
use crate::original::Original;
use core::ops::Range;

/// Size of a jump with a 32-bit distance.
const JUMP: usize = 5;
/// The segment override `cs`, which does nothing.
const PREFIX: u8 = 0x2e;
/// Opcodes that are invalid in 64-bit code. `06` belongs to [`Trapped`](crate::Trapped).
pub const INVALID_OPCODES: [u8; 18] =
    [0x07, 0x0e, 0x16, 0x17, 0x1e, 0x1f, 0x27, 0x2f, 0x37, 0x3f, 0x60, 0x61, 0x82, 0x9a, 0xce, 0xd4, 0xd6, 0xea];
static IS_INVALID: [bool; 256] = {
    let (mut all, mut index) = ([false; 256], 0);
    while index < INVALID_OPCODES.len() {
        all[INVALID_OPCODES[index] as usize] = true;
        index += 1;
    }
    all
};

#[derive(Clone, Copy)]
pub struct Detour {
    pub start: u64,
    /// The address of the second instruction that it overwrites.
    pub covered: Option<u64>,
    length: usize,
}

impl Detour {
    /// The detour that begins at `first`, if it fits there. It may cover `second`, which is the next instruction.
    pub fn over(first: &Original, second: Option<&Original>) -> Option<Detour> {
        if first.len() >= JUMP {
            return Some(Detour { start: first.ip(), covered: None, length: JUMP });
        }
        let second = second.filter(|second| second.len() >= 3)?;
        let length = first.len() + second.len().min(4);
        (length >= JUMP).then_some(Detour { start: first.ip(), covered: Some(second.ip()), length })
    }

    /// The bytes that it overwrites.
    pub fn range(&self) -> Range<u64> {
        self.start..self.start + self.length as u64
    }

    /// Whether the second byte of the distance must be invalid. Then the next place for a stub may be kilobytes away.
    pub fn is_hard_to_place(&self) -> bool {
        self.covered.is_some_and(|covered| self.range().end - covered == 3)
    }

    /// Its bytes, if its stub can be at this address.
    pub fn to(&self, stub: u64) -> Option<Patch> {
        let bytes = &mut [PREFIX; Patch::MAX_BYTES][..self.length];
        let [a, b, c, d] = (stub.wrapping_sub(self.range().end) as u32).to_le_bytes();
        bytes[self.length - JUMP..].copy_from_slice(&[0xe9, a, b, c, d]);
        let traps = |covered: u64| IS_INVALID[usize::from(bytes[(covered - self.start) as usize])];
        self.covered.is_none_or(traps).then(|| Patch::new(self.start, bytes))
    }
}
