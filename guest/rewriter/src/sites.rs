//! The second pass: chooses a patch for each site, and generates it with its stub.

use crate::approximation::is_approximation;
use crate::detour::INVALID_OPCODES;
use crate::elf::{Error, Image};
use crate::liveness::{LOOK_AHEAD, Liveness};
use crate::original::Original;
use crate::origins::Entry;
use crate::room::{PAGE, Room, Window, is_in_one_page, may_skip};
use crate::scan::{Found, Kind, PatchSite};
use crate::state::Save;
use crate::stubs::Stubs;
use crate::{Extensions, Machine, Patch, Rewritten, Statistics, Targets, Transcendental, Trapped};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Range;
use iced_x86::FlowControl;

/// What a stub does besides running the instructions of its window.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    /// Passes a safepoint on the way to this instruction.
    Safepoint(u64),
    /// Has so many copies of a loop, and one safepoint for all.
    Loop(usize),
    /// Enters the kernel for the instruction after the window. That stays in place, because the kernel may return to it.
    SystemCall {
        resume: u64,
    },
    Cpuid {
        resume: u64,
        entry: u32,
    },
    /// Enters the kernel here for the [`Transcendental`] after the window.
    Emulation(u32),
    /// Has the conditional jump at this address lead to a copy of its target.
    Shortcut {
        jump: u64,
        copy: u64,
    },
    /// Replaces an instruction in the window whose result depends on the host.
    Replacement,
    /// Runs the routine for the `rdtsc` in the window.
    Counter,
}

struct Rewriter<'a> {
    image: &'a Image<'a>,
    machine: &'a Machine<'a>,
    extensions: Option<Extensions<'a>>,
    /// The addresses of the routine for `rdtsc` and of the approximations' constants, once they are needed.
    counter_at: Option<u64>,
    constants_at: Option<u64>,
    room: Room<'a>,
    liveness: Liveness,
    stubs: Stubs,
    patches: Vec<Patch>,
    statistics: Statistics,
    /// The stubs of redirected jumps, by their target, and by whether that is in the page of the jump.
    redirections: BTreeMap<(u64, bool), u64>,
    /// Stubs that wait for a place that suits their detour.
    unplaced: Vec<(Window, Work)>,
}

/// Generates the result. `recursive`: additional sites for recursive calls.
pub fn rewrite(
    image: &Image,
    found: &mut Found,
    recursive: &[PatchSite],
    targets: &Targets,
    machine: &Machine,
    extensions: Option<Extensions>,
) -> Result<Rewritten, Error> {
    let stubs_at = image.end.next_multiple_of(PAGE);
    let mut rewriter = Rewriter {
        image,
        machine,
        extensions,
        constants_at: None,
        counter_at: None,
        room: Room::new(image, &found.reach, &mut found.targets),
        liveness: Liveness::new(),
        stubs: Stubs::new(stubs_at, *targets),
        patches: Vec::new(),
        statistics: found.statistics,
        redirections: BTreeMap::new(),
        unplaced: Vec::new(),
    };
    for (index, site) in found.sites.iter().chain(recursive).enumerate() {
        (machine.progress)().then_some(()).ok_or(Error::Size)?;
        rewriter.site(site, found.sites.get(index + 1..).unwrap_or_default());
    }
    rewriter.place_the_rest()?;
    rewriter.stubs.finish();
    let Rewriter { mut patches, stubs, statistics, .. } = rewriter;
    if i32::try_from(stubs.next() - image.start()).is_err() {
        return Err(Error::Size);
    }
    let Stubs { code, mut origins, relocations, .. } = stubs;
    patches.sort_unstable_by_key(|patch| patch.address);
    origins.entries.sort_unstable_by_key(|entry| entry.start);
    origins.covered.sort_unstable_by_key(|link| link.1);
    Ok(Rewritten { patches, stubs_at, stubs: code, statistics, origins, relocations })
}

impl<'a> Rewriter<'a> {
    fn site(&mut self, site: &PatchSite, later: &[PatchSite]) {
        let Some(one) = &Original::at(self.image, site.address) else { return };
        let done = match site.kind {
            Kind::Trapped { may_move } => return self.trap(one, may_move),
            Kind::SaveState { may_move } => return self.replace(one, may_move),
            Kind::Approximation => return self.approximation(one),
            Kind::Transcendental { may_move } => return self.transcendental(one, may_move),
            Kind::SystemCall => self.add(self.room.before(one), Work::SystemCall { resume: one.next_ip() }),
            Kind::Jump if self.must_share_target(one, later) && self.safepoint_at_target(one) => true,
            Kind::Jump => {
                self.unroll(one) || self.redirect(one) || self.safepoint_before(one) || self.safepoint_at_target(one)
            }
            Kind::Place => self.safepoint_before(one),
        };
        let statistics = &mut self.statistics;
        *match (site.kind == Kind::SystemCall, done) {
            (true, true) => &mut statistics.system_calls,
            (true, false) => &mut statistics.system_calls_left,
            (false, true) => &mut statistics.safepoints,
            (false, false) => &mut statistics.safepoints_left,
        } += 1;
    }

    fn trap(&mut self, one: &Original<'a>, may_move: bool) {
        let Some(trapped) = Trapped::of(one).filter(|_| self.room.is_free(one)) else {
            return self.statistics.suspects += 1;
        };
        self.statistics.trapped += 1;
        if let Some(Extensions { counter, .. }) =
            self.extensions.filter(|_| may_move && Trapped::decode_clock(one.bytes()).is_some())
        {
            if self.counter_at.is_none() {
                self.counter_at = Some(self.stubs.next());
                self.stubs.relocations.counter = Some(self.stubs.code.len() as u32);
                self.stubs.code.extend(counter);
            }
            // A path that skips the routine's safepoint needs the room for one of its own.
            let is_straight =
                |it: &Window| !Original::all_in(self.image, it.range.clone()).any(|it| it.is_jcc_short_or_near());
            let before = self
                .room
                .before(one)
                .filter(is_straight)
                .map(|it| Window { range: it.range.start..one.next_ip(), ..it });
            if !self.add(before, Work::Counter) && self.add(self.room.beginning_with(one), Work::Counter) {
                return;
            }
        }
        let (bytes, size) = trapped.encode(one.len());
        self.patches.push(Patch::new(one.ip(), &bytes[..size]));
        if let (Trapped::Cpuid, true, Some(entry)) = (trapped, may_move, self.machine.cpuid) {
            self.add(self.room.before(one), Work::Cpuid { resume: one.next_ip(), entry });
        }
    }

    fn transcendental(&mut self, one: &Original<'a>, may_move: bool) {
        let instruction = Transcendental::of(one.bytes()).filter(|_| self.room.is_free(one));
        if let Some((instruction, extensions)) = instruction.zip(self.extensions) {
            self.patches.push(Patch::new(one.ip(), &instruction.encode()));
            if may_move && !self.add(self.room.before(one), Work::Emulation(extensions.emulation)) {
                self.shortcut(one, extensions.emulation);
                let window = self.room.falling_into(one).or_else(|| self.room.bridge_into(one));
                self.add(window, Work::Emulation(extensions.emulation));
            }
        }
    }

    /// Saves an emulated instruction its exception if a jump leads too close to it for a detour, as in glibc's `logl`.
    fn shortcut(&mut self, site: &Original<'a>, entry: u32) {
        let is_plain = |one: &Original| one.flow_control() == FlowControl::Next && self.room.may_move(one);
        let start = self.room.preceding(site).take_while(is_plain).last().unwrap_or(*site).ip();
        let leads_here = |one: &Original| {
            one.is_jcc_short_or_near()
                && (start..=site.ip()).contains(&one.near_branch_target())
                && self.room.may_move(one)
        };
        let Some(jump) = self.room.preceding(site).find(leads_here) else { return };
        let Some(window) = self.room.around(&jump) else { return };
        let copy = self.stubs.next();
        Original::all_in(self.image, jump.near_branch_target()..site.ip()).for_each(|one| self.stubs.relocate(&one));
        self.stubs.emulation(site.ip(), entry);
        self.add(Some(window), Work::Shortcut { jump: jump.ip(), copy });
    }

    fn approximation(&mut self, one: &Original<'a>) {
        if self.extensions.is_some() && self.room.is_free(one) {
            self.constants_at.get_or_insert_with(|| self.stubs.approximation_constants());
            self.replace(one, true);
        }
    }

    /// The original must never run. Unless a detour overwrites it, an invalid opcode does.
    fn replace(&mut self, one: &Original<'a>, may_move: bool) {
        if !self.room.is_free(one) || !one.has_operand_in_reach(self.image) {
            return self.statistics.suspects += 1;
        }
        let window = self.room.around(one).filter(|_| may_move);
        if !window.as_ref().is_some_and(|window| window.detour.range().contains(&one.ip())) {
            self.patch(Patch::new(one.ip(), &INVALID_OPCODES[..1]), Some(Work::Replacement));
            self.copy(one, Some(one.ip()));
            self.stubs.jump(one.next_ip());
        }
        self.add(window, Work::Replacement);
    }

    fn safepoint_before(&mut self, jump: &Original<'a>) -> bool {
        let window = if self.room.may_move(jump) { self.room.around(jump) } else { self.room.before(jump) };
        self.add(window, Work::Safepoint(jump.ip()))
    }

    fn safepoint_at_target(&mut self, jump: &Original) -> bool {
        let Some(window) = self.room.after(jump.near_branch_target()) else { return false };
        let work = Work::Safepoint(window.range.start);
        self.add(Some(window), work)
    }

    /// Whether a later short jump to the same target has no room. The patch for this one must then serve both, instead of
    /// taking the room there.
    fn must_share_target(&self, jump: &Original, later: &[PatchSite]) -> bool {
        let target = jump.near_branch_target();
        let near = later.iter().take_while(|site| site.address.wrapping_sub(target) < 128);
        let mut jumps = near.filter_map(|site| Original::at(self.image, site.address));
        jumps.any(|other| other.near_branch_target() == target && self.room.around(&other).is_none())
    }

    fn unroll(&mut self, jump: &Original) -> bool {
        let range = jump.near_branch_target()..jump.next_ip();
        let rounds = match range.end.wrapping_sub(range.start) {
            1..=16 => 8,
            17..=32 => 4,
            33..=64 => 2,
            _ => return false,
        };
        self.add(self.room.of_loop(range), Work::Loop(rounds))
    }

    /// Changes the target of a jump or call with a 32-bit distance to a stub with a safepoint.
    fn redirect(&mut self, jump: &Original) -> bool {
        let is_near = jump.is_jmp_near() || jump.is_jcc_near() || jump.is_call_near();
        let fits = jump.len() <= Patch::MAX_BYTES && is_in_one_page(&jump.range());
        if !(is_near && fits && jump.has_target_in_reach(self.image) && self.room.is_free(jump)) {
            return false;
        }
        let (target, page) = (jump.near_branch_target(), jump.ip() / PAGE);
        let stub = *self.redirections.entry((target, target / PAGE == page)).or_insert_with(|| {
            // Code in another page may change while this patch stays.
            let is_in_page = |one: &Original| one.ip() / PAGE == page && is_in_one_page(&one.range());
            let mut code = Vec::with_capacity(LOOK_AHEAD);
            code.extend(Original::all_from(self.image, target).take(LOOK_AHEAD).take_while(is_in_page));
            let (_, free) = self.liveness.best(&code, |address| address == target).unwrap_or_default();
            let stub = self.stubs.next();
            self.stubs.safepoint(target, free);
            self.stubs.jump(target);
            stub
        });
        let distance = (stub.wrapping_sub(jump.next_ip()) as u32).to_le_bytes();
        self.patch(Patch::new(jump.ip(), &[&jump.bytes()[..jump.len() - 4], &distance].concat()), None);
        self.room.take(jump.range());
        true
    }

    /// Adds a patch that leads to a stub. A redirection has no `work`.
    fn patch(&mut self, patch: Patch, work: Option<Work>) {
        self.stubs.origins.entries.push(Entry {
            start: self.stubs.link(patch.address).1,
            length: patch.length,
            is_redirection: work.is_none(),
            is_optional: work != Some(Work::Replacement),
        });
        self.patches.push(patch);
    }

    /// Gives a window its stub, now or later. Returns whether there is a window.
    fn add(&mut self, window: Option<Window>, work: Work) -> bool {
        let Some(window) = window else { return false };
        self.room.take(window.range.clone());
        while !self.place(&window, work) {
            if window.detour.is_hard_to_place() {
                self.unplaced.push((window, work));
                break;
            }
            self.stubs.pad(1);
        }
        true
    }

    /// Each round places about one stub in fourteen, so padding is needed only for the last ones.
    fn place_the_rest(&mut self) -> Result<(), Error> {
        let mut unplaced = core::mem::take(&mut self.unplaced);
        while !unplaced.is_empty() {
            let (before, mut has_memory) = (unplaced.len(), true);
            unplaced.retain(|(window, work)| {
                let is_placed = has_memory && self.place(window, *work);
                has_memory &= !is_placed || (self.machine.progress)();
                !is_placed
            });
            has_memory.then_some(()).ok_or(Error::Size)?;
            if unplaced.len() == before {
                self.stubs.pad(64);
            }
        }
        Ok(())
    }

    /// Generates a stub, if its detour can lead to the next address.
    fn place(&mut self, window: &Window, work: Work) -> bool {
        let Some(patch) = window.detour.to(self.stubs.next()) else { return false };
        self.patch(patch, Some(work));
        if let Some(bridge) = window.detour.bridge_to(self.stubs.next()) {
            // It need not be taken back: nothing leads there without the detour.
            self.patch(bridge, Some(Work::Replacement));
        }
        let Window { detour, range: Range { start, end } } = *window;
        let mut code = Vec::with_capacity(16);
        code.extend(Original::all_in(self.image, start..end));
        // After a tick, the program continues in its own code, which the covered instruction is no longer a part of.
        let is_intact = |address| Some(address) != detour.covered;
        let safepoint = match work {
            Work::Safepoint(site) => self.liveness.best(&code, |at| is_intact(at) && at <= site),
            Work::Loop(_) => self.liveness.best(&code, |at| is_intact(at) && !may_skip(&code, at)),
            Work::SystemCall { .. }
            | Work::Cpuid { .. }
            | Work::Replacement
            | Work::Counter
            | Work::Emulation(_)
            | Work::Shortcut { .. } => None,
        };
        if let Work::Loop(rounds) = work {
            self.stubs.unroll(&code, rounds, detour, safepoint);
            return true;
        }
        for one in &code {
            if let Some((address, free)) = safepoint.filter(|&(address, _)| address == one.ip()) {
                self.stubs.safepoint(address, free);
            }
            self.copy(one, detour.covered);
            if let Work::Shortcut { jump, copy } = work
                && jump == one.ip()
            {
                self.stubs.redirect_last_jump(copy);
            }
        }
        match work {
            Work::SystemCall { resume } => self.stubs.system_call(end, resume),
            Work::Cpuid { resume, entry } => self.stubs.cpuid(end, resume, entry),
            Work::Emulation(entry) => self.stubs.emulation(end, entry),
            _ if code.last().is_some_and(Original::falls_through) => self.stubs.jump(end),
            _ => {}
        }
        true
    }

    /// Adds an instruction to the current stub. `covered`: the one that has an invalid opcode in its place.
    fn copy(&mut self, one: &Original, covered: Option<u64>) {
        if covered == Some(one.ip()) {
            self.stubs.cover(one.ip());
        }
        match Save::of(one.code()) {
            Some(save) => self.stubs.save_state(one, save, self.machine.components),
            None if let Some((entry, trapped)) = self.counter_at.zip(Trapped::of(one)) => {
                self.stubs.read_counter(one, trapped, entry)
            }
            None if let Some(constants) = self.constants_at.filter(|_| is_approximation(one)) => {
                self.stubs.divide_exactly(one, constants)
            }
            None => self.stubs.relocate(one),
        }
    }
}
