//! The instructions of a program, and which of them do the same in a stub.

use crate::elf::Image;
use crate::scan::kind_of;
use core::ops::{Deref, Range};
use iced_x86::{Decoder, DecoderOptions, FlowControl, Instruction, Register};

/// The code that returns from a signal handler. It must not change, because unwinders recognise it by its bytes.
pub const SIGNAL_RETURN: &[u8] = &[0x48, 0xc7, 0xc0, 0x0f, 0, 0, 0, 0x0f, 0x05];

/// An instruction as the file has it.
#[derive(Clone, Copy)]
pub struct Original<'a> {
    instruction: Instruction,
    /// Its bytes, and all after them.
    code: &'a [u8],
}

impl Deref for Original<'_> {
    type Target = Instruction;

    fn deref(&self) -> &Instruction {
        &self.instruction
    }
}

impl<'a> Original<'a> {
    /// The instructions from an address up to the first invalid one.
    pub fn all_from(image: &Image<'a>, address: u64) -> impl Iterator<Item = Self> {
        let segment = image.segment(address).filter(|segment| segment.code);
        let mut offset = segment.map_or(0, |segment| address - segment.address) as usize;
        core::iter::from_fn(move || {
            let (code, instruction) = (&segment?.bytes[offset..], (segment?.decode)(offset));
            offset += instruction.len();
            (!instruction.is_invalid()).then_some(Original { instruction, code })
        })
    }

    /// The instructions that begin in a range.
    pub fn all_in(image: &Image<'a>, range: Range<u64>) -> impl Iterator<Item = Self> {
        let (mut all, mut next) = (Self::all_from(image, range.start), range.start);
        core::iter::from_fn(move || (next < range.end).then(|| all.next())?.inspect(|one| next = one.next_ip()))
    }

    pub fn at(image: &Image<'a>, address: u64) -> Option<Self> {
        Self::all_from(image, address).next()
    }

    pub fn bytes(&self) -> &'a [u8] {
        &self.code[..self.len()]
    }

    /// Where its bytes have the displacement of its memory operand.
    pub fn displacement_offset(&self) -> usize {
        let mut decoder = Decoder::new(64, self.code, DecoderOptions::NONE);
        let instruction = decoder.decode();
        decoder.get_constant_offsets(&instruction).displacement_offset()
    }

    pub fn range(&self) -> Range<u64> {
        self.ip()..self.next_ip()
    }

    /// Whether the next instruction may run directly after it.
    pub fn falls_through(&self) -> bool {
        matches!(self.flow_control(), FlowControl::Next | FlowControl::ConditionalBranch)
    }

    /// Whether a stub can reach its memory operand.
    pub fn has_operand_in_reach(&self, image: &Image) -> bool {
        match self.memory_base() {
            Register::RIP => (image.start()..=image.end).contains(&self.ip_rel_memory_address()),
            base => base != Register::EIP,
        }
    }

    /// Whether a stub can reach the target of this jump or call. With the prefix `66`, that depends on the vendor.
    pub fn has_target_in_reach(&self, image: &Image) -> bool {
        self.code[0] != 0x66 && image.code(self.near_branch_target()).is_some()
    }

    /// Whether a copy in a stub does the same. A call does not, because it pushes its address.
    pub fn is_movable(&self, image: &Image) -> bool {
        match self.flow_control() {
            FlowControl::Next | FlowControl::IndirectBranch => {
                let needs_patch = kind_of(self).is_some();
                !needs_patch && self.has_operand_in_reach(image) && !self.code.starts_with(SIGNAL_RETURN)
            }
            _ => (self.is_jcc_short_or_near() || self.is_jmp_short_or_near()) && self.has_target_in_reach(image),
        }
    }
}
