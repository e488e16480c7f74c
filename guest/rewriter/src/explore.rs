//! Finds the code that is in no table of functions, by following it from the places where code is likely to begin:
//! symbols, calls, pointers, and the end of other code.
//!
//! Hand-written code has data between its functions, which must never be patched. So an attempt counts only if every
//! instruction on every path is one that programs use, and no two of them overlap.

use crate::elf::{Error, Image};
use crate::functions::{Function, index_of};
use crate::original::SIGNAL_RETURN;
use crate::scan::Found;
use crate::targets::{AddressSet, JumpTargets};
use alloc::vec::Vec;
use core::ops::Range;
use iced_x86::{Code, Decoder, DecoderOptions, FlowControl, Instruction, Mnemonic, OpKind, Register};

/// The functions in these gaps, sorted and without overlaps. Adds the jump targets of what it cannot read to `found`.
pub fn find(
    image: &Image,
    gaps: &[Function],
    listed: &[Function],
    found: &mut Found,
    progress: &dyn Fn() -> bool,
) -> Result<Vec<Function>, Error> {
    let [mut open, inner, entries] = [(); 3].map(|()| AddressSet::new(image));
    gaps.iter().for_each(|gap| open.set(gap.start..gap.end, true));
    let budget = gaps.iter().map(|gap| gap.end - gap.start).sum::<u64>() + 1000;
    let mut explorer = Explorer { image, gaps, targets: &mut found.targets, open, inner, entries, budget, progress };
    let calls = if found.unreadable.is_empty() { &[] } else { &found.calls[..] };
    let listed = calls.iter().filter(|call| call.enters_at_start).map(|call| listed[call.to as usize].start);
    let called = found.leads.iter().map(|lead| lead.target).chain(listed);
    for start in image.function_symbols().chain(called) {
        explorer.follow(start)?;
    }
    // The second time, it knows the pointers in the code that it has found in the first.
    for gap in gaps.iter().chain(gaps) {
        explorer.sweep(gap)?;
    }
    let mut functions = Vec::new();
    for gap in gaps {
        progress().then_some(()).ok_or(Error::Size)?;
        explorer.divide(gap, &mut functions);
    }
    Ok(functions)
}

/// Whether programs use this kind of instruction, whose bytes `code` begins with.
pub fn is_usual(instruction: &Instruction, code: &[u8]) -> bool {
    let is_odd = match code {
        // `add [rax], al`; segment registers, absolute addresses, far branches, interrupts, and relics.
        [0, 0, ..] | [0x8c | 0x8e | 0xa0..=0xa3 | 0xc2 | 0xc8 | 0xca | 0xcb | 0xcd | 0xcf, ..] => true,
        [0xd7 | 0xe0 | 0xe1 | 0xf1, ..] => true,
        _ => instruction.is_call_far_indirect() || instruction.is_jmp_far_indirect(),
    };
    let is_forbidden = instruction.is_privileged() && instruction.code() != Code::Hlt;
    !(instruction.is_invalid() || is_odd || is_forbidden)
}

/// Whether it is [usual](is_usual), and its operands fit this file.
pub fn is_plausible(image: &Image, instruction: &Instruction, code: &[u8]) -> bool {
    let is_possible = |address| (image.start()..=image.end).contains(&address);
    let distance = instruction.memory_displacement64() as i64;
    let has_odd_operand = match instruction.memory_base() {
        Register::RIP => !is_possible(instruction.ip_rel_memory_address()),
        _ if matches!(instruction.mnemonic(), Mnemonic::Lea | Mnemonic::Nop) => false,
        base => base.is_gpr64() && distance.unsigned_abs() >= 1 << 28 && !is_possible(distance as u64),
    };
    let target = (instruction.op0_kind() == OpKind::NearBranch64).then(|| instruction.near_branch_target());
    // A weak function that is missing has the address 0.
    let leads_nowhere = target.is_some_and(|target| target != 0 && !image.has_instructions(target));
    is_usual(instruction, code) && !has_odd_operand && !leads_nowhere
}

/// Adds the jump targets of bytes that are not known to be code, but may be.
pub fn add_targets(image: &Image, range: Range<u64>, targets: &mut JumpTargets) {
    let code = &image.code(range.start).unwrap_or_default()[..(range.end - range.start) as usize];
    for instruction in Decoder::with_ip(64, code, range.start, DecoderOptions::NONE) {
        targets.direct.insert(instruction.near_branch_target());
        if instruction.code() == Code::Lea_r64_m && instruction.is_ip_rel_memory_operand() {
            targets.taken(image, instruction.ip_rel_memory_address());
        }
    }
}

struct Explorer<'a> {
    image: &'a Image<'a>,
    gaps: &'a [Function],
    targets: &'a mut JumpTargets,
    /// The bytes of the gaps that are not known to be code.
    open: AddressSet,
    /// The bytes of instructions after their first, to which nothing may jump.
    inner: AddressSet,
    /// The starts of functions.
    entries: AddressSet,
    /// How many more bytes may be decoded in vain. Bounds the time for damaged files.
    budget: u64,
    progress: &'a dyn Fn() -> bool,
}

/// What one attempt has found so far.
#[derive(Default)]
struct Attempt {
    decoded: Vec<Range<u64>>,
    /// The targets of short jumps, which belong to this attempt.
    near: Vec<u64>,
    /// The targets of other jumps and of calls, and whether they are called.
    far: Vec<(u64, bool)>,
    pointers: Vec<u64>,
}

impl Explorer<'_> {
    /// Adds the function at `start` and all that it reaches. Returns whether there is code at `start`.
    fn follow(&mut self, start: u64) -> Result<bool, Error> {
        let (mut first, mut ahead) = (Some((start, true)), Vec::new());
        while let Some((start, is_entry)) = first.take().or_else(|| ahead.pop()) {
            if self.open.contains(start) && self.budget > 0 {
                (self.progress)().then_some(()).ok_or(Error::Size)?;
                let mut attempt = Attempt { near: [start].into(), ..Attempt::default() };
                if core::iter::from_fn(|| attempt.near.pop().map(|at| self.run(at, &mut attempt)))
                    .all(|is_code| is_code)
                {
                    attempt.pointers.iter().for_each(|&address| self.targets.indirect.insert(address));
                    ahead.append(&mut attempt.far);
                } else {
                    attempt.decoded.into_iter().for_each(|range| self.forget(range));
                }
            }
            if is_entry && !self.open.contains(start) && !self.inner.contains(start) {
                self.entries.insert(start);
            }
        }
        Ok(!self.open.contains(start))
    }

    fn forget(&mut self, range: Range<u64>) {
        self.budget = self.budget.saturating_sub(range.end - range.start);
        self.open.set(range.clone(), true);
        self.inner.set(range, false);
    }

    /// Decodes up to the next instruction after which execution does not continue. Returns false if that is no code.
    fn run(&mut self, start: u64, attempt: &mut Attempt) -> bool {
        if !self.open.contains(start) {
            return !self.inner.contains(start) && self.image.has_instructions(start);
        }
        let code = self.image.code(start).unwrap_or_default();
        let mut decoder = Decoder::with_ip(64, code, start, DecoderOptions::NONE);
        // The end of the last call, and what was found up to there.
        let (mut end, mut last_call) = (start, None);
        let is_code = loop {
            if end != start && !self.open.contains(end) {
                // Data may end at the start of a function, but not in its middle.
                break index_of(self.gaps, end).is_some() && !self.entries.contains(end);
            }
            let rest = &code[decoder.position()..];
            let instruction = decoder.decode();
            let next = instruction.next_ip();
            let is_open = self.open.find(end..next, false).is_none();
            if rest.starts_with(SIGNAL_RETURN) || !is_plausible(self.image, &instruction, rest) || !is_open {
                break false;
            }
            self.open.set(end..next, false);
            self.inner.set(end + 1 + u64::from(instruction.has_lock_prefix())..next, true);
            end = next;
            let (flow, target) = (instruction.flow_control(), instruction.near_branch_target());
            match instruction.code() {
                Code::Lea_r64_m if instruction.is_ip_rel_memory_operand() => {
                    attempt.pointers.push(instruction.ip_rel_memory_address());
                }
                Code::Mov_r32_imm32 | Code::Mov_rm64_imm32 => attempt.pointers.push(instruction.immediate32().into()),
                _ if instruction.op0_kind() != OpKind::NearBranch64 => {}
                _ if instruction.len() < 5 => attempt.near.push(target),
                _ => attempt.far.push((target, flow == FlowControl::Call)),
            }
            if instruction.is_call_near() || flow == FlowControl::IndirectCall && instruction.is_ip_rel_memory_operand()
            {
                last_call = Some((end, attempt.near.len(), attempt.far.len()));
            }
            let goes_on = matches!(
                flow,
                FlowControl::Next
                    | FlowControl::Call
                    | FlowControl::IndirectCall
                    | FlowControl::ConditionalBranch
                    | FlowControl::XbeginXabortXend
            );
            if !goes_on || instruction.code() == Code::Hlt {
                break true;
            }
        };
        // A call may never return.
        if let Some((after, near, far)) = last_call.filter(|_| !is_code) {
            self.forget(after..end);
            attempt.near.truncate(near);
            attempt.far.truncate(far);
            end = after;
        }
        attempt.decoded.push(start..end);
        is_code || last_call.is_some()
    }

    /// Tries what follows known code, which finds the cases of a `switch` and the handlers of exceptions. After a
    /// failure, it goes on at the next aligned address to which something points.
    fn sweep(&mut self, gap: &Function) -> Result<(), Error> {
        /// A search for the end of all that is open would take quadratic time.
        const MAX_PADDING: u64 = 4096;
        let mut at = gap.start;
        while let Some(start) = self.open.find(at..gap.end, true) {
            let limit = gap.end.min(start + MAX_PADDING);
            let end = self.open.find(start..limit, false).unwrap_or(limit);
            let code = &self.image.code(start).unwrap_or_default()[..(end - start) as usize];
            let decoder = Decoder::with_ip(64, code, start, DecoderOptions::NONE).into_iter();
            let padding = decoder.take_while(|one| matches!(one.mnemonic(), Mnemonic::Nop | Mnemonic::Int3));
            at = padding.fold(start, |_, one| {
                self.inner.set(one.ip() + 1..one.next_ip(), true);
                one.next_ip()
            });
            self.open.set(start..at, false);
            if at == end {
                continue;
            }
            while at < gap.end && self.open.contains(at) && !self.follow(at)? {
                let lead = |next: u64| {
                    let known = self.open.find(at.max(next - 16)..gap.end.min(next), false);
                    known.or((next < gap.end && self.targets.indirect.contains(next)).then_some(next))
                };
                at = ((at + 1).next_multiple_of(16)..gap.end + 16).step_by(16).find_map(lead).unwrap_or(gap.end);
            }
        }
        Ok(())
    }

    /// Divides the code of a gap into functions. The rest may be code too, and jump into them.
    fn divide(&mut self, gap: &Function, functions: &mut Vec<Function>) {
        let mut start = gap.start;
        while start < gap.end {
            let is_code = !self.open.contains(start);
            let end = self.open.find(start..gap.end, is_code).unwrap_or(gap.end);
            while is_code && start < end {
                let next = self.entries.find(start + 1..end, true).unwrap_or(end);
                functions.push(Function { start, end: next });
                start = next;
            }
            add_targets(self.image, start..end, self.targets);
            start = end;
        }
    }
}
