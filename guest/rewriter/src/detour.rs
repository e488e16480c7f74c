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
//!
//! The x87's instructions are too short even for that. There, a jump of two bytes leads to a *bridge* in the padding after
//! the function. The padding still does nothing, because it begins with a jump over the bridge.

use crate::Patch;
use crate::original::Original;
use core::ops::Range;

/// Size of a jump with a 32-bit distance.
const JUMP: usize = 5;
/// Size of a jump with an 8-bit distance.
const SHORT_JUMP: usize = 2;
/// The padding that a bridge needs.
const BRIDGE: usize = SHORT_JUMP + JUMP;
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
    /// The address and the length of the `nop` that has its bridge.
    padding: Option<(u64, u8)>,
}

impl Detour {
    /// The detour that begins at `first`, if it fits there. It may cover `second`, which is the next instruction.
    pub fn over(first: &Original, second: Option<&Original>) -> Option<Detour> {
        if first.len() >= JUMP {
            return Some(Detour { start: first.ip(), covered: None, length: JUMP, padding: None });
        }
        let second = second.filter(|second| second.len() >= 3)?;
        let length = first.len() + second.len().min(4);
        (length >= JUMP).then_some(Detour { start: first.ip(), covered: Some(second.ip()), length, padding: None })
    }

    /// The detour from `first` through a bridge in a later `nop`, if both have room and are close enough.
    pub fn through(first: &Original, nop: &Original) -> Option<Detour> {
        let fits = first.len() >= SHORT_JUMP && nop.len() >= BRIDGE && i8::try_from(nop.ip() - first.ip()).is_ok();
        let padding = Some((nop.ip(), nop.len() as u8));
        fits.then_some(Detour { start: first.ip(), covered: None, length: SHORT_JUMP, padding })
    }

    /// The patch for its bridge, if it has one.
    pub fn bridge_to(&self, stub: u64) -> Option<Patch> {
        let (nop, length) = self.padding?;
        let [a, b, c, d] = (stub.wrapping_sub(nop + BRIDGE as u64) as u32).to_le_bytes();
        Some(Patch::new(nop, &[0xeb, length - SHORT_JUMP as u8, 0xe9, a, b, c, d]))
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
        if let Some((nop, _)) = self.padding {
            return Some(Patch::new(self.start, &[0xeb, (nop - self.start) as u8]));
        }
        let bytes = &mut [PREFIX; Patch::MAX_BYTES][..self.length];
        let [a, b, c, d] = (stub.wrapping_sub(self.range().end) as u32).to_le_bytes();
        bytes[self.length - JUMP..].copy_from_slice(&[0xe9, a, b, c, d]);
        let traps = |covered: u64| IS_INVALID[usize::from(bytes[(covered - self.start) as usize])];
        self.covered.is_none_or(traps).then(|| Patch::new(self.start, bytes))
    }
}
