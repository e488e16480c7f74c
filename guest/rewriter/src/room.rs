//! Finds room for a [`Detour`] near a site. The instructions from there to the site are the site's *window*, and its stub
//! has copies of them.
//!
//! A window lies within one page, so that the kernel can take back the patches of a page that becomes writable.

use crate::approximation::is_approximation;
use crate::detour::Detour;
use crate::elf::Image;
use crate::original::Original;
use crate::reach::Reach;
use crate::targets::{AddressSet, JumpTargets};
use alloc::vec::Vec;
use core::ops::Range;
use iced_x86::{FlowControl, Mnemonic};

pub const PAGE: u64 = 4096;
/// The maximum number of instructions between a detour and its site.
const MAX_DISTANCE: usize = 12;
/// The same for a site that would otherwise cost an exception each time.
const MAX_EMULATION_DISTANCE: usize = 32;

pub struct Window {
    pub detour: Detour,
    pub range: Range<u64>,
}

pub struct Room<'a> {
    image: &'a Image<'a>,
    reach: &'a Reach,
    targets: &'a mut JumpTargets,
    /// Bytes that are patched, or belong to a window.
    taken: AddressSet,
}

pub fn is_in_one_page(range: &Range<u64>) -> bool {
    range.start / PAGE == (range.end - 1) / PAGE
}

/// Whether a jump within a loop may skip the instruction at an address.
pub fn may_skip(body: &[Original], address: u64) -> bool {
    let end = body.last().map_or(0, |last| last.next_ip());
    let mut before = body.iter().take_while(|one| one.ip() < address);
    before.any(|one| one.is_jcc_short_or_near() && (address + 1..end).contains(&one.near_branch_target()))
}

impl<'a> Room<'a> {
    pub fn new(image: &'a Image, reach: &'a Reach, targets: &'a mut JumpTargets) -> Self {
        Room { image, reach, targets, taken: AddressSet::new(image) }
    }

    /// Reserves instructions for a stub, which may jump to the next one.
    pub fn take(&mut self, range: Range<u64>) {
        self.targets.direct.insert(range.end);
        self.taken.set(range, true);
    }

    /// Whether an instruction may change. It may not if a jump leads into it, as one past a `lock` prefix does.
    pub fn is_free(&self, one: &Original) -> bool {
        self.reach.is_code(one)
            && !self.taken.contains(one.ip())
            && self.targets.direct.find(one.ip() + 1..one.next_ip(), true).is_none()
    }

    pub fn may_move(&self, one: &Original) -> bool {
        self.is_free(one) && one.is_movable(self.image)
    }

    /// A detour that covers no known target, because each jump there would cost an exception.
    fn detour(&self, first: &Original, second: Option<&Original>) -> Option<Detour> {
        Detour::over(first, second.filter(|second| !self.targets.contains(second.ip())))
    }

    /// The shortest window that begins with this instruction.
    pub fn beginning_with(&self, first: &Original) -> Option<Window> {
        // All but padding is a target if it follows a jump.
        let is_usable =
            |one: &Original| self.may_move(one) && (first.falls_through() || one.mnemonic() == Mnemonic::Nop);
        // Vector code often has several in a row, and they share a stub.
        let is_sibling = |one: &Original| {
            is_approximation(first)
                && is_approximation(one)
                && self.is_free(one)
                && one.has_operand_in_reach(self.image)
        };
        let second = Original::at(self.image, first.next_ip()).filter(|one| is_usable(one) || is_sibling(one));
        let detour = self.detour(first, second.as_ref())?;
        let range = first.ip()..detour.covered.and(second).unwrap_or(*first).next_ip();
        is_in_one_page(&range).then_some(Window { detour, range })
    }

    /// The shortest window through which all known paths to `site` lead. It ends at `end`, before or after the site.
    fn leading_to(&self, site: &Original<'a>, end: u64) -> Option<Window> {
        if self.targets.contains(site.ip()) { None } else { self.search_back(site, end, MAX_DISTANCE) }
    }

    /// The same, except for jumps to the site itself, with at most `distance` instructions before it.
    fn search_back(&self, site: &Original<'a>, end: u64, distance: usize) -> Option<Window> {
        let mut second = *site;
        for _ in 0..distance {
            let first = self.reach.before(self.image, second.ip())?;
            let range = first.ip()..end;
            if !(first.falls_through() && self.may_move(&first) && is_in_one_page(&(first.ip()..site.next_ip()))) {
                break;
            }
            if let Some(detour) = Detour::over(&first, (second.ip() < end).then_some(&second)) {
                return Some(Window { detour, range });
            }
            second = Some(first).filter(|first| !self.targets.contains(first.ip()))?;
        }
        None
    }

    /// A window that ends directly before a site.
    pub fn before(&self, site: &Original<'a>) -> Option<Window> {
        self.leading_to(site, site.ip())
    }

    /// A window for the path that falls through into an emulated instruction.
    pub fn falling_into(&self, site: &Original<'a>) -> Option<Window> {
        self.search_back(site, site.ip(), MAX_EMULATION_DISTANCE)
    }

    /// The same with a bridge, whose padding this reserves.
    pub fn bridge_into(&mut self, site: &Original<'a>) -> Option<Window> {
        let first = self.preceding(site).next().filter(|one| one.falls_through() && self.may_move(one))?;
        let after = || Original::all_from(self.image, site.ip()).take(MAX_EMULATION_DISTANCE);
        let (nop, detour) = after().zip(after().skip(1)).find_map(|(last, nop)| {
            let is_usable = is_in_one_page(&(first.ip()..nop.next_ip())) && self.is_free_padding(&last, &nop);
            Some((nop, Detour::through(&first, &nop).filter(|_| is_usable)?))
        })?;
        self.taken.set(nop.range(), true);
        Some(Window { detour, range: first.range() })
    }

    /// Whether this is a `nop` that only aligns the code after a return, and to which nothing refers.
    fn is_free_padding(&self, last: &Original, nop: &Original) -> bool {
        const ALIGNMENT: u64 = 16;
        let mut rest = Original::all_in(self.image, nop.ip()..nop.ip().next_multiple_of(ALIGNMENT));
        last.flow_control() == FlowControl::Return
            && self.reach.is_code(last)
            && !nop.ip().is_multiple_of(ALIGNMENT)
            && rest.all(|one| one.mnemonic() == Mnemonic::Nop && one.memory_displacement64() == 0)
            && !nop.range().any(|at| self.taken.contains(at) || self.targets.contains(at))
    }

    /// A window that contains a site.
    pub fn around(&self, site: &Original<'a>) -> Option<Window> {
        match self.beginning_with(site) {
            Some(window) if window.detour.covered.is_none() => Some(window),
            longer => self.leading_to(site, site.next_ip()).or(longer),
        }
    }

    /// A window that the code from an address on reaches before it can jump elsewhere.
    pub fn after(&self, address: u64) -> Option<Window> {
        for one in Original::all_from(self.image, address).take(MAX_DISTANCE) {
            let window = self.may_move(&one).then(|| self.beginning_with(&one)).flatten();
            if window.is_some()
                || !matches!(one.flow_control(), FlowControl::Next | FlowControl::Call | FlowControl::IndirectCall)
            {
                return window;
            }
        }
        None
    }

    /// The instructions before a site in its page, the nearest first.
    pub fn preceding(&self, site: &Original) -> impl Iterator<Item = Original<'a>> {
        let (before, end) = (|address| self.reach.before(self.image, address), site.next_ip());
        let all = core::iter::successors(before(site.ip()), move |one| before(one.ip()));
        all.take(2 * MAX_DISTANCE).take_while(move |one| is_in_one_page(&(one.ip()..end)))
    }

    /// A window for a whole loop, which ends with its backward jump. It must contain no call and no other loop.
    pub fn of_loop(&self, range: Range<u64>) -> Option<Window> {
        let fits = |one: &Original| {
            let is_backward = one.is_jcc_short_or_near() && one.near_branch_target() <= one.ip();
            self.may_move(one) && (one.next_ip() == range.end || one.falls_through() && !is_backward)
        };
        let mut body = Vec::with_capacity(16);
        body.extend(Original::all_in(self.image, range.clone()).take_while(fits));
        if body.last()?.next_ip() != range.end || !is_in_one_page(&range) {
            return None;
        }
        let mut places = body.iter().enumerate().filter(|(_, one)| !may_skip(&body, one.ip()));
        let detour = places.find_map(|(index, one)| self.detour(one, body.get(index + 1)))?;
        Some(Window { detour, range })
    }
}
