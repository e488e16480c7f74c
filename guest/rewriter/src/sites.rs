//! The second pass: finds room for a jump at each site, and generates the patches and stubs.

use crate::elf::{Error, Image};
use crate::liveness::Liveness;
use crate::scan::{Found, Kind, PatchSite, x87_pointers};
use crate::stubs::Stubs;
use crate::targets::{AddressSet, JumpTargets};
use crate::{Machine, Patch, Rewritten, Statistics, Targets, Trapped};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use iced_x86::{Code, Decoder, DecoderOptions, FlowControl, Instruction};

/// Size of a jump with a 32-bit distance.
pub const JUMP: u64 = 5;
const PAGE: u64 = 4096;

struct Rewriter<'a> {
    image: &'a Image<'a>,
    /// Addresses to which code may jump.
    targets: &'a mut JumpTargets,
    /// Patched bytes.
    taken: AddressSet,
    liveness: Liveness<'a>,
    stubs: Stubs,
    patches: Vec<Patch>,
    /// The distances from the stubs to the jumps that overwrite instructions.
    detours: Vec<i32>,
    statistics: Statistics,
    /// Shared stubs: a safepoint and a jump to this address.
    on_the_way: BTreeMap<u64, u64>,
}

/// Generates the result. `recursive`: additional sites for recursive calls.
pub fn rewrite(
    image: &Image,
    found: &mut Found,
    recursive: &[PatchSite],
    targets: &Targets,
    machine: &Machine,
) -> Result<Rewritten, Error> {
    let stubs_at = image.end.next_multiple_of(PAGE);
    let mut rewriter = Rewriter {
        image,
        targets: &mut found.targets,
        taken: AddressSet::new(image),
        liveness: Liveness::new(image),
        stubs: Stubs::new(stubs_at, *targets),
        patches: core::mem::take(&mut found.patches),
        detours: Vec::new(),
        statistics: found.statistics,
        on_the_way: BTreeMap::new(),
    };
    for site in found.sites.iter().chain(recursive) {
        (machine.progress)().then_some(()).ok_or(Error::Size)?;
        rewriter.site(site, machine);
    }
    rewriter.stubs.finish();
    let Rewriter { mut patches, mut detours, stubs, statistics, .. } = rewriter;
    if i32::try_from(stubs.next() - image.start()).is_err() {
        return Err(Error::Size);
    }
    patches.sort_unstable();
    detours.sort_unstable();
    let Stubs { code, moved, replaced, .. } = stubs;
    Ok(Rewritten { patches, stubs_at, stubs: code, statistics, moved, replaced, detours })
}

/// Whether a copy of this instruction will do, because it needs no patch of its own.
fn is_plain(instruction: &Instruction) -> bool {
    !matches!(instruction.code(), Code::INVALID | Code::Xsave_mem | Code::Xsave64_mem)
        && x87_pointers(instruction.code()).is_none()
        && Trapped::of(instruction).is_none()
}

impl Rewriter<'_> {
    fn site(&mut self, site: &PatchSite, machine: &Machine) {
        let done = match site.kind {
            Kind::SystemCall => self.enter_kernel(site, |stubs| stubs.system_call(site.address + 2)),
            Kind::Cpuid(next) => {
                if let Some(entry) = machine.cpuid {
                    self.enter_kernel(site, |stubs| stubs.cpuid(next, entry));
                }
                return;
            }
            Kind::SaveState => return self.save_state(site, machine.components),
            Kind::SaveEnvironment => return self.save_environment(site),
            Kind::Jump { target, next } => {
                target < site.address && self.unroll(target, next)
                    || next - site.address >= JUMP && self.redirect(target, next)
                    || self.jump(site, false)
                    || self.group(target, false)
            }
            Kind::Place { compiled } => self.jump(site, compiled),
        };
        let statistics = &mut self.statistics;
        *match (site.kind == Kind::SystemCall, done) {
            (true, true) => &mut statistics.system_calls,
            (true, false) => &mut statistics.system_calls_left,
            (false, true) => &mut statistics.safepoints,
            (false, false) => &mut statistics.safepoints_left,
        } += 1;
    }

    /// Moves the instructions before a `syscall` or `cpuid` into a stub, which ends with `enter`. The instruction stays
    /// in place, because the kernel may return to it, and other code may jump to it.
    fn enter_kernel(&mut self, site: &PatchSite, enter: impl FnOnce(&mut Stubs)) -> bool {
        let Some(start) = self.places(site).find(|start| site.address - start >= JUMP) else { return false };
        if !self.may_change(start, site.address) {
            return false;
        }
        let stub = self.stubs.begin();
        self.relocate(start, site.address) && {
            self.stubs.replace(site.address);
            enter(&mut self.stubs);
            self.detour(start, stub);
            true
        }
    }

    /// Moves an `xsave` into a stub, which makes the header independent of the host. A processor marks a component that
    /// is zero as in use or not, depending on when the host has last switched threads.
    fn save_state(&mut self, site: &PatchSite, components: u8) {
        let Some(code) = self.image.code(site.address) else { return };
        let instruction = Decoder::with_ip(64, code, site.address, DecoderOptions::NONE).decode();
        let end = instruction.next_ip();
        let start = self.places(site).find(|start| end - start >= JUMP).filter(|start| self.may_change(*start, end));
        let stub = self.stubs.begin();
        if let Some(start) = start
            && self.relocate(start, end)
            && self.stubs.mark_in_use(&instruction, components)
        {
            self.stubs.jump(end);
            self.targets.direct.insert(end);
            self.detour(start, stub);
        }
    }

    /// Moves an instruction that stores the x87 pointers into a stub, which clears them. AMD's processors lose them
    /// whenever the host switches threads. The instruction is short, so those before or after it move too.
    fn save_environment(&mut self, site: &PatchSite) {
        let Some(code) = self.image.code(site.address) else { return };
        let mut decoder = Decoder::with_ip(64, code, site.address, DecoderOptions::NONE);
        let instruction = decoder.decode();
        let (after, Some(pointers)) = (instruction.next_ip(), x87_pointers(instruction.code())) else { return };
        let start = self.places(site).find(|start| after - start >= JUMP).unwrap_or(site.address);
        while decoder.ip() - start < JUMP {
            let next = decoder.decode();
            if next.flow_control() != FlowControl::Next || !is_plain(&next) || self.targets.contains(next.ip()) {
                return;
            }
        }
        let end = decoder.ip();
        if !self.may_change(start, end) {
            return;
        }
        let stub = self.stubs.begin();
        if self.relocate(start, after) && self.stubs.clear(&instruction, pointers) && self.relocate(after, end) {
            self.stubs.jump(end);
            self.targets.direct.insert(end);
            self.detour(start, stub);
        }
    }

    /// Inserts a safepoint before a jump. A short jump moves into the stub together with instructions before it.
    fn jump(&mut self, site: &PatchSite, compiled: bool) -> bool {
        let places: Vec<u64> = self.places(site).collect();
        places.into_iter().any(|start| self.group(start, compiled))
    }

    /// Addresses of instructions that always run directly before the one at the site. Begins with the site itself, then
    /// goes backwards.
    fn places(&self, site: &PatchSite) -> impl Iterator<Item = u64> {
        let (mut next, mut before) = (Some(site.address), site.before);
        core::iter::from_fn(move || {
            let address = next?;
            let length = before & 15;
            before >>= 4;
            next = (length != 0 && !self.targets.contains(address)).then(|| address - length);
            Some(address)
        })
    }

    /// Moves the instructions at `start` into a stub behind a safepoint, as many as the patch overwrites. Returns false
    /// if they cannot move.
    fn group(&mut self, start: u64, compiled: bool) -> bool {
        let Some(code) = self.image.code(start) else { return false };
        let mut decoder = Decoder::with_ip(64, code, start, DecoderOptions::NONE);
        let mut instruction = Instruction::default();
        let mut end = start;
        let mut open = true;
        while end - start < JUMP {
            decoder.decode_out(&mut instruction);
            let flow = instruction.flow_control();
            let may_move = match flow {
                FlowControl::Next => is_plain(&instruction),
                FlowControl::ConditionalBranch => instruction.is_jcc_short_or_near(),
                FlowControl::UnconditionalBranch | FlowControl::IndirectBranch => true,
                _ => false,
            };
            open = matches!(flow, FlowControl::Next | FlowControl::ConditionalBranch);
            end = instruction.next_ip();
            let last = end - start >= JUMP;
            // Only the last instruction may be a jump, and no other code may jump between them.
            if !may_move || !last && (flow != FlowControl::Next || self.targets.contains(end)) {
                return false;
            }
        }
        if !self.may_change(start, end) {
            return false;
        }
        let stub = self.stubs.begin();
        let free = self.liveness.at(start, compiled);
        self.stubs.safepoint(start, free);
        if !self.relocate(start, end) {
            return false;
        }
        if open {
            self.stubs.jump(end);
            self.targets.direct.insert(end);
        }
        self.detour(start, stub);
        true
    }

    /// Copies a short loop into a stub several times, with one safepoint for all copies. `next` is the address after
    /// its last jump. Returns false if the loop is too long, or contains calls or other loops.
    fn unroll(&mut self, start: u64, next: u64) -> bool {
        let rounds = match next - start {
            JUMP..=16 => 8,
            17..=32 => 4,
            33..=64 => 2,
            _ => return false,
        };
        let Some(code) = self.image.code(start) else { return false };
        let mut decoder = Decoder::with_ip(64, code, start, DecoderOptions::NONE);
        let mut body = Vec::new();
        while decoder.ip() < next {
            let at = decoder.position();
            let instruction = decoder.decode();
            let target = instruction.near_branch_target();
            let last = instruction.next_ip() == next;
            let may_move = match instruction.flow_control() {
                FlowControl::Next => is_plain(&instruction),
                FlowControl::UnconditionalBranch => last,
                FlowControl::ConditionalBranch if instruction.is_jcc_short_or_near() => {
                    last || target > instruction.ip()
                }
                _ => false,
            };
            let entered = instruction.ip() != start && self.targets.indirect.contains(instruction.ip());
            if !may_move || entered {
                return false;
            }
            let offsets = decoder.get_constant_offsets(&instruction);
            body.push((instruction, offsets, &code[at..decoder.position()]));
        }
        if decoder.ip() != next || !self.may_change(start, next) {
            return false;
        }
        let Some(((last, ..), body)) = body.split_last() else { return false };
        let stub = self.stubs.begin();
        for _ in 0..rounds {
            // Addresses of this copy's instructions, and the jumps between them.
            let (mut places, mut jumps) = (Vec::new(), Vec::new());
            for (instruction, offsets, code) in body {
                places.push((instruction.ip(), self.stubs.next()));
                if !self.stubs.relocate(instruction, offsets, code) {
                    return false;
                }
                let target = instruction.near_branch_target();
                if instruction.is_jcc_short_or_near() && (start..next).contains(&target) {
                    jumps.push((target, self.stubs.next()));
                }
            }
            places.push((last.ip(), self.stubs.next()));
            self.stubs.replace(last.ip());
            if last.flow_control() == FlowControl::ConditionalBranch {
                self.stubs.jump_unless(last, next);
            } else {
                self.stubs.code.push(0x90); // nop: a place for a breakpoint on the jump
            }
            for (target, jump) in jumps {
                let Some(&(_, place)) = places.iter().find(|place| place.0 == target) else { return false };
                self.stubs.lead(jump, place);
            }
        }
        let free = self.liveness.at(start, false);
        self.stubs.safepoint(start, free);
        self.stubs.jump(stub);
        self.targets.direct.insert(next);
        self.detour(start, stub);
        true
    }

    /// Copies instructions into the current stub.
    fn relocate(&mut self, start: u64, end: u64) -> bool {
        let Some(code) = self.image.code(start) else { return false };
        let mut decoder = Decoder::with_ip(64, code, start, DecoderOptions::NONE);
        let mut instruction = Instruction::default();
        while decoder.ip() < end {
            let at = decoder.position();
            decoder.decode_out(&mut instruction);
            let offsets = decoder.get_constant_offsets(&instruction);
            if !self.stubs.relocate(&instruction, &offsets, &code[at..at + instruction.len()]) {
                return false;
            }
        }
        true
    }

    /// Whether a jump may replace these instructions: none of them is patched yet, and no direct jump leads to a byte
    /// after the first. All bytes are checked, because code may jump past an instruction's `lock` prefix. The callers
    /// check `indirect` targets, and only at the starts of instructions: data that only looks like a pointer can have
    /// any value.
    fn may_change(&self, start: u64, end: u64) -> bool {
        !(start + 1..start + JUMP).any(|address| self.targets.direct.contains(address))
            && !(start..end).any(|address| self.taken.contains(address))
    }

    /// Overwrites code with a jump to a stub.
    fn detour(&mut self, start: u64, stub: u64) {
        self.stubs.keep();
        self.detours.push(self.stubs.distance_to(start));
        let [a, b, c, d] = (stub.wrapping_sub(start + JUMP) as u32).to_le_bytes();
        self.patches.push(Patch::new(start, &[0xe9, a, b, c, d]));
        (start..start + JUMP).for_each(|address| _ = self.taken.insert(address));
    }

    /// Changes the target of a jump or call to a stub with a safepoint. The instruction ends at `next` and has a 32-bit
    /// distance.
    fn redirect(&mut self, target: u64, next: u64) -> bool {
        if self.image.code(target).is_none() || (next - JUMP..next).any(|address| self.taken.contains(address)) {
            return false;
        }
        let stub = match self.on_the_way.get(&target) {
            Some(&stub) => stub,
            None => {
                let stub = self.stubs.begin();
                let free = self.liveness.at(target, false);
                self.stubs.safepoint(target, free);
                self.stubs.jump(target);
                self.on_the_way.insert(target, stub);
                stub
            }
        };
        self.patches.push(Patch::new(next - 4, &(stub.wrapping_sub(next) as u32).to_le_bytes()));
        (next - JUMP..next).for_each(|address| _ = self.taken.insert(address));
        true
    }
}
