//! Searches code that runs as it is for instructions whose results differ in a replay.

use alloc::vec;
use alloc::vec::Vec;

use iced_x86::{Decoder, DecoderOptions, FlowControl, Instruction, Mnemonic};

use crate::Trapped;

/// The name of a clock or random instruction whose opcode is in these bytes. It may be a part of another one, or data.
pub fn may_have(code: &[u8]) -> Option<&'static str> {
    (0..code.len()).filter(|&at| code[at] == 0x0f).find_map(|at| match code[at + 1..] {
        [0x31, ..] => Some("rdtsc"),
        [0x01, 0xf9, ..] => Some("rdtscp"),
        [0xc7, 0xf0..=0xff, ..] => Some("rdrand"),
        _ => None,
    })
}

/// The same for `cpuid`.
#[doc(hidden)]
pub fn may_have_cpuid(code: &[u8]) -> bool {
    code.windows(2).any(|bytes| bytes == [0x0f, 0xa2])
}

fn decode(code: &[u8], at: usize) -> impl Iterator<Item = Instruction> {
    Decoder::with_ip(64, &code[at..], at as u64, DecoderOptions::NONE).into_iter()
}

/// The start of the function that follows at this offset, if it begins by saving a register.
fn next_function(code: &[u8], at: usize) -> Option<usize> {
    let first = decode(code, at).find(|one| !matches!(one.mnemonic(), Mnemonic::Nop | Mnemonic::Int3))?;
    (first.code() == iced_x86::Code::Push_r64).then_some(first.ip() as usize)
}

/// The instructions that direct jumps and calls within `code` reach from the one at offset `entry`, and perhaps those of
/// the functions that follow without a gap.
fn reached(code: &[u8], entry: usize, with_neighbours: bool) -> impl Iterator<Item = Instruction> {
    let (mut is_seen, mut starts) = (vec![false; code.len()], vec![entry]);
    core::iter::from_fn(move || {
        let is_new = |at: &usize| is_seen.get_mut(*at).is_some_and(|is_seen| !core::mem::replace(is_seen, true));
        let at = core::iter::from_fn(|| starts.pop()).find(is_new)?;
        // The program goes on after an instruction that was replaced earlier.
        starts.extend(Trapped::decode(&code[at..]).map(|(_, length)| at + length));
        let instruction = decode(code, at).next()?;
        let (next, target) = (instruction.next_ip() as usize, instruction.near_branch_target() as usize);
        match instruction.flow_control() {
            FlowControl::Next | FlowControl::IndirectCall => starts.push(next),
            FlowControl::Call if !instruction.is_call_near() => starts.push(next),
            FlowControl::Call | FlowControl::ConditionalBranch => starts.extend([next, target]),
            FlowControl::UnconditionalBranch => starts.push(target),
            FlowControl::Return if with_neighbours => starts.extend(next_function(code, next)),
            _ => {}
        }
        Some(instruction)
    })
}

/// The name of a clock or random instruction that direct jumps and calls within `code` reach from the one at offset
/// `entry`.
pub fn reaches(code: &[u8], entry: usize) -> Option<&'static str> {
    may_have(code)?;
    reached(code, entry, false).find_map(|instruction| match Trapped::of(&instruction)? {
        Trapped::Rdtsc => Some("rdtsc"),
        Trapped::Rdtscp => Some("rdtscp"),
        Trapped::Random { .. } => Some("rdrand"),
        Trapped::Rdpid { .. } => Some("rdpid"),
        Trapped::Cpuid | Trapped::Xgetbv | Trapped::Rdpmc => None,
    })
}

/// The same for `cpuid`.
#[doc(hidden)]
pub fn reaches_cpuid(code: &[u8], entry: usize) -> bool {
    may_have_cpuid(code)
        && reached(code, entry, false).any(|instruction| Trapped::of(&instruction) == Some(Trapped::Cpuid))
}

/// The bytes, with their offsets, that make `cpuid` and `xgetbv` trap in such code. A JIT compiler generates all its
/// probes at once, and only the first causes a fetch fault. So this includes the neighbouring functions.
#[doc(hidden)]
pub fn cpuid_patches(code: &[u8], entry: usize) -> Vec<(usize, u8)> {
    let patch = |instruction: Instruction| {
        let trapped = Trapped::of(&instruction).filter(|it| matches!(it, Trapped::Cpuid | Trapped::Xgetbv))?;
        let (bytes, length) = trapped.encode(instruction.len());
        Some((instruction.ip() as usize..).zip(bytes).take(length))
    };
    reached(code, entry, true).filter_map(patch).flatten().collect()
}
