//! Searches code that runs as it is for instructions whose results differ in a replay.
//!
//! JIT compilers put constants among their code, so only what the running instruction reaches is patched, and the stubs
//! of Java's virtual machine.

use alloc::vec;
use alloc::vec::Vec;

use iced_x86::{Code, Decoder, DecoderOptions, FlowControl, Instruction, Mnemonic, Register};

use crate::Trapped;
use crate::explore::is_usual;
use crate::trapped::INVALID;

/// `fxsave64 [rsp]`, with an invalid opcode in place of its prefix.
#[doc(hidden)]
pub const REPLACED_FXSAVE: [u8; 5] = [INVALID, 0x0f, 0xae, 0x04, 0x24];
/// An invalid opcode in place of `pushf`, and the `sub rsp, 8` that follows it in Java's stubs.
#[doc(hidden)]
pub const REPLACED_PUSHF: [u8; 5] = [INVALID, 0x48, 0x83, 0xec, 0x08];
const PUSHF: u8 = 0x9c;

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

/// The offsets of what looks like the `pushf` and the `fxsave64 [rsp]` with which Java saves its registers, each with the
/// offset of that `fxsave`. One may have been replaced without the other, since a page may end between them.
fn save_candidates(code: &[u8]) -> impl Iterator<Item = (usize, usize)> {
    // After a `sub rsp, SIZE`.
    let is_save = |it: &[u8]| matches!(it, [0x48, 0x81, 0xec, _, _, 0, 0, 0x48 | INVALID, 0x0f, 0xae, 0x04, 0x24]);
    (7..).zip(code.windows(12)).filter(move |(_, bytes)| is_save(bytes)).flat_map(|(fxsave, _)| {
        let both = pushf_before(code, fxsave).into_iter().chain([fxsave]);
        both.filter(|&at| code[at] != INVALID).map(move |at| (at, fxsave))
    })
}

/// The offset of a `pushf` after which all general registers, and nothing else, go onto the stack up to this `fxsave`.
fn pushf_before(code: &[u8], fxsave: usize) -> Option<usize> {
    const MAX_DISTANCE: usize = 128;
    const REGISTERS: usize = 15;
    let is_pushf = |&at: &usize| code[at] == PUSHF && code[at + 1..].starts_with(&REPLACED_PUSHF[1..]);
    let at = (fxsave.saturating_sub(MAX_DISTANCE)..fxsave).rfind(is_pushf)?;
    let mut stores = 0;
    for one in trace(code, at + 1) {
        if one.code() == Code::Mov_rm64_r64 && one.memory_base() == Register::RSP {
            stores += 1;
        } else if one.mnemonic() != Mnemonic::Sub || one.op0_register() != Register::RSP {
            return (one.ip() == fxsave as u64 && stores >= REGISTERS).then_some(at);
        }
    }
    None
}

/// Whether [`save_patches`] may find anything.
#[doc(hidden)]
pub fn may_have_save(code: &[u8]) -> bool {
    save_candidates(code).next().is_some()
}

/// The instruction at an offset. One that was replaced earlier reads as a `pushf` or a `nop`, since the program goes on
/// after it.
fn decode(code: &[u8], at: usize) -> Option<Instruction> {
    let rest = code.get(at..)?;
    let rest = if rest.starts_with(&REPLACED_PUSHF) { &[PUSHF][..] } else { rest };
    let mut instruction = Decoder::with_ip(64, rest, at as u64, DecoderOptions::NONE).into_iter().next()?;
    let fxsave = rest.starts_with(&REPLACED_FXSAVE).then_some(REPLACED_FXSAVE.len());
    if let Some(length) = fxsave.or(Trapped::decode(rest).map(|(_, length)| length)) {
        instruction.set_code(Code::Nopd);
        instruction.set_len(length);
        instruction.set_ip(at as u64);
    }
    Some(instruction)
}

/// The instructions from an offset up to the next call or return, if no conditional jump is taken.
fn trace(code: &[u8], at: usize) -> impl Iterator<Item = Instruction> {
    /// Ends loops.
    const MAX_INSTRUCTIONS: usize = 256;
    let next = |one: &Instruction| match one.flow_control() {
        FlowControl::Next | FlowControl::ConditionalBranch => decode(code, one.next_ip() as usize),
        FlowControl::UnconditionalBranch => decode(code, one.near_branch_target() as usize),
        _ => None,
    };
    core::iter::successors(decode(code, at), next).take(MAX_INSTRUCTIONS)
}

fn looks_like_code(code: &[u8], at: usize) -> bool {
    trace(code, at).all(|one| is_usual(&one, &code[one.ip() as usize..]))
}

/// What a search assumes. Data may follow a call that never returns, or whose target pops their address.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Calls {
    Return,
    MayNotReturn,
}

/// The instructions that direct jumps and calls within `code` reach from the one at offset `entry`.
fn reached(code: &[u8], entry: usize, calls: Calls) -> impl Iterator<Item = Instruction> {
    let (mut is_seen, mut starts) = (vec![false; code.len()], vec![entry]);
    core::iter::from_fn(move || {
        let is_new = |at: &usize| is_seen.get_mut(*at).is_some_and(|is_seen| !core::mem::replace(is_seen, true));
        let instruction = decode(code, core::iter::from_fn(|| starts.pop()).find(is_new)?)?;
        let (next, target) = (instruction.next_ip() as usize, instruction.near_branch_target() as usize);
        match instruction.flow_control() {
            FlowControl::Next if instruction.code() != Code::Hlt => starts.push(next),
            FlowControl::Call | FlowControl::IndirectCall => {
                starts.extend((calls == Calls::Return).then_some(next));
                starts.extend(instruction.is_call_near().then_some(target));
            }
            FlowControl::ConditionalBranch => starts.extend([next, target]),
            FlowControl::UnconditionalBranch => starts.push(target),
            _ => {}
        }
        Some(instruction)
    })
}

/// The name of a clock or random instruction that direct jumps and calls within `code` reach from the one at offset
/// `entry`.
pub fn reaches(code: &[u8], entry: usize) -> Option<&'static str> {
    may_have(code)?;
    reached(code, entry, Calls::Return).find_map(|instruction| match Trapped::of(&instruction)? {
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
    may_have_cpuid(code) && reached(code, entry, Calls::Return).any(|one| one.code() == Code::Cpuid)
}

/// Whether it reaches a `cpuid` only after a call. That may be data, so it gets no patch.
#[doc(hidden)]
pub fn has_cpuid_after_call(code: &[u8], entry: usize) -> bool {
    let count = |calls| reached(code, entry, calls).filter(|one| one.code() == Code::Cpuid).count();
    count(Calls::Return) > count(Calls::MayNotReturn)
}

/// The bytes, with their offsets, that make `cpuid` and `xgetbv` trap in such code.
#[doc(hidden)]
pub fn cpuid_patches(code: &[u8], entry: usize) -> Vec<(usize, u8)> {
    let patch = |instruction: Instruction| {
        let trapped = Trapped::of(&instruction).filter(|it| matches!(it, Trapped::Cpuid | Trapped::Xgetbv))?;
        let (bytes, length) = trapped.encode(instruction.len());
        Some((instruction.ip() as usize..).zip(bytes).take(length))
    };
    reached(code, entry, Calls::MayNotReturn).filter_map(patch).flatten().collect()
}

/// The address that the bytes at an offset call before they push anything, as a following function would. `code` lies
/// at the address `base`.
fn callee(code: &[u8], base: u64, at: usize) -> Option<u64> {
    let (before, call) = trace(code, at).zip(trace(code, at).skip(1)).find(|(_, one)| one.is_stack_instruction())?;
    match (before.code(), call.code()) {
        (_, Code::Call_rel32_64) => Some(base.wrapping_add(call.near_branch_target())),
        (Code::Mov_r64_imm64, Code::Call_rm64) if before.op0_register() == call.op0_register() => {
            Some(before.immediate64())
        }
        _ => None,
    }
}

/// The same for Java's `pushf` and `fxsave`, in code at the address `base`. Its stubs share pages, and some first run after
/// days. So one that `entry` does not reach also counts if it goes on to call an address that `is_in_jvm`. That address is
/// only known at run time, and other programs have none.
#[doc(hidden)]
pub fn save_patches(code: &[u8], base: u64, entry: usize, is_in_jvm: impl Fn(u64) -> bool) -> Vec<(usize, u8)> {
    let is_save = |one: &Instruction| matches!(one.code(), Code::Pushfq | Code::Fxsave64_m512byte);
    let saves = Vec::from_iter(reached(code, entry, Calls::MayNotReturn).filter(is_save).map(|one| one.ip() as usize));
    let has_evidence = |at| looks_like_code(code, at) && callee(code, base, at).is_some_and(&is_in_jvm);
    let proven = save_candidates(code).filter(|&(at, fxsave)| saves.contains(&at) || has_evidence(fxsave));
    proven.map(|(at, _)| (at, INVALID)).collect()
}
