//! Makes code without safepoints enter the kernel, so that the machine need not preempt it and log its memory.
//!
//! A *tripwire* is a writable page that is mapped read-only. The next write to it *trips*: it faults, and the fault
//! passes a safepoint. That is part of the guest's execution, so a replay needs nothing for it.
//!
//! A few pages are armed in each *period* of about a tick. Those that nobody writes stay armed, so the choice narrows to
//! the pages in use, and a loop that sweeps through memory trips as often as pages are armed.
//!
//! A loop that writes at random trips them all at once. It needs a *chain*: one page is the *lead*, and its trip arms
//! the next lead. The fewer pages the loop writes, the more often it trips, and the cheaper is a preemption instead.
//! A long chain slows a loop so much that it seems to need one, so only a preemption is [`proof`] of that.
//!
//! Quicksort trips all pages of a range, and then stays in it. It needs a *trail*: each trip arms the page of the one
//! before. That makes every sweep slower, so it is done only for a while after a preemption.
//!
//! Loops that write little meet none of these. Other tripwires are [`hidden`] for them.

use alloc::vec::Vec;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_runtime::safepoint;

use super::fault::{Intent, Stale};
use super::frames::PAGE;
use super::page_map::{Access, Mapping};
use super::sample::{self, Kind};
use super::{Area, Code, Memory};
use crate::arch::cpu;
use crate::clock;

pub mod hidden;
mod proof;

/// `vm.tripwires`: 0 arms none.
pub static ENABLED: AtomicU64 = AtomicU64::new(1);
/// The count of safepoints when the kernel last returned from a trip.
static RETURNED_AT: AtomicU64 = AtomicU64::new(0);

/// The minimum length of a period. Alarms end time slices too.
const PERIOD_NS: u64 = 8_000_000;
/// A period also lasts as long as so many flushes. On an overloaded host, each exit waits for a processor.
const FLUSHES_PER_PERIOD: u64 = 32;
/// The pages that are armed in a period: as a precaution, while the program needs them, and after a preemption.
const ARMED_IDLY: usize = 2;
const ARMED_IN_NEED: usize = 6;
const ARMED_AFTER_PREEMPTION: usize = 24;
/// After a period with so many trips, the precaution is enough.
const AMPLE_TRIPS: usize = 12;
/// A program needs tripwires if it passes no safepoint of its own for this long, and then for so many periods.
const QUIET_NS: u64 = 5_000_000;
const NEED_PERIODS: u64 = 200;

/// A page is *hot* if it has tripped in the period in which it was armed. So many are remembered, for so many periods.
const MAX_HOT: usize = 128;
const HOT_PERIODS: u64 = 32;
/// The fewest hot pages for any chain.
const MIN_HOT: usize = 4;
/// The lead is one of so many newest hot pages.
const NEWEST_HOT: usize = 8;
/// The leads in a period that any program can afford.
const CHEAP_LEADS: usize = 12;
/// A chain that has become too expensive rests for so many periods.
const BACKOFF_PERIODS: u64 = 10;

/// A trail is laid for so many periods. In each, it arms so many pages, and the same one so often.
const TRAIL_PERIODS: u64 = 500;
const MAX_TRAIL: usize = 32;
const MAX_TRAIL_REPEATS: usize = 4;

/// With so many hot pages, a chain of any length is better than preemptions: they stand for 1 MiB, or for 4 MiB where a
/// fault costs exits.
fn many_hot() -> usize {
    if cpu::get().is_hardware() { 8 } else { 32 }
}

/// So many leads take about a third of a period.
fn max_leads_without_proof() -> usize {
    if cpu::get().is_hardware() { 1024 } else { 32 }
}

#[derive(Clone, Copy, Debug)]
struct Hot {
    page: u64,
    thread: u32,
    period: u64,
}

/// What has happened in the current period.
#[derive(Debug, Default)]
struct Period {
    number: u64,
    began_ns: u64,
    /// The pages that were armed, and have not tripped.
    armed: Vec<u64>,
    trips: usize,
    lead: Option<Hot>,
    leads: usize,
    /// Trips of a lead before which the program has passed safepoints.
    needless_leads: usize,
    /// A chain has made a third of the trips in the period before, and needs no trail.
    follows_chain: bool,
    trail: Vec<u64>,
    was_preempted: bool,
}

/// The tripwires of an address space.
#[derive(Debug, Default)]
pub struct Tripwires {
    /// It has code without safepoints.
    is_on: bool,
    period: Period,
    /// The numbers of the periods in which the need, the back-off and the trail end.
    needed_until: u64,
    rests_until: u64,
    trails_until: u64,
    /// A moving average of the time that a flush takes.
    flush_ns: u64,
    /// The page of the last trip, for the trail.
    tripped: Option<u64>,
    /// The time of the newest event at the last trip.
    tripped_ns: u64,
    /// The time of an event since which only trips have passed safepoints.
    quiet_since_ns: Option<u64>,
    /// The oldest comes first. None is armed.
    hot: Vec<Hot>,
    hidden: hidden::Hidden,
    proof: proof::Proof,
}

impl Tripwires {
    /// Those of a copy of the address space.
    pub(super) fn inherited(&self) -> Self {
        Tripwires { is_on: self.is_on, ..Tripwires::default() }
    }

    /// An area is new, or has new rights.
    pub(super) fn note_area(&mut self, area: &Area) {
        self.is_on |= area.protection.execute && area.code == Code::Program;
    }

    /// The machine had to preempt this thread at this address.
    pub fn note_preemption(&mut self, thread: u32, rip: u64) {
        self.hidden.note_preemption(rip & !(PAGE - 1));
        (self.is_on, self.period.was_preempted) = (true, true);
        if !self.proof.holds() {
            // The chain was too expensive only while nothing showed the need for it.
            self.rests_until = 0;
        }
        self.proof.note_preemption(self.period.number);
        self.needed_until = self.period.number + NEED_PERIODS;
        self.trails_until = self.period.number + TRAIL_PERIODS;
        if self.period.lead.is_some() {
            // The thread has turned to other pages.
            self.hot.retain(|hot| hot.thread != thread);
        }
    }

    fn is_needed(&self) -> bool {
        self.period.number < self.needed_until
    }

    fn rests(&self) -> bool {
        self.period.number < self.rests_until
    }

    fn is_period_over(&self, now_ns: u64) -> bool {
        now_ns >= self.period.began_ns + PERIOD_NS.max(FLUSHES_PER_PERIOD * self.flush_ns)
    }

    /// The period's pages are armed. The clock moves only at events, so only an average of many flushes is right.
    fn note_flush(&mut self, now_ns: u64) {
        self.flush_ns = (31 * self.flush_ns + (now_ns - self.period.began_ns).min(PERIOD_NS)) / 32;
    }

    /// Returns how many pages to arm.
    fn begin_period(&mut self, now_ns: u64) -> usize {
        let (number, was_preempted) = (self.period.number + 1, self.period.was_preempted);
        let Period { trips, leads, .. } = self.period;
        let follows_chain = leads >= MIN_HOT && 3 * leads >= trips;
        self.period = Period { number, began_ns: now_ns, follows_chain, ..Period::default() };
        self.hot.retain(|hot| number < hot.period + HOT_PERIODS);
        if !self.is_needed() {
            self.proof = proof::Proof::default();
        }
        match (was_preempted && !self.rests(), self.is_needed() && trips < AMPLE_TRIPS) {
            (true, _) => ARMED_AFTER_PREEMPTION,
            (false, true) => ARMED_IN_NEED,
            (false, false) => ARMED_IDLY,
        }
    }

    /// A tripwire of any kind has tripped.
    fn note_need(&mut self, was_quiet: bool, now_ns: u64) {
        let is_after_event = core::mem::replace(&mut self.tripped_ns, now_ns) != now_ns;
        if !was_quiet {
            self.quiet_since_ns = None;
        } else if is_after_event && now_ns - *self.quiet_since_ns.get_or_insert(now_ns) >= QUIET_NS {
            self.needed_until = self.period.number + NEED_PERIODS;
        }
    }

    fn note_trip(&mut self, page: u64, thread: u32, was_quiet: bool) {
        self.period.trips += 1;
        if let Some(index) = self.period.armed.iter().position(|&armed| armed == page) {
            self.period.armed.swap_remove(index);
            if self.hot.len() == MAX_HOT {
                self.hot.remove(0);
            }
            self.hot.push(Hot { page, thread, period: self.period.number });
        }
        if let Some(lead) = self.period.lead.take_if(|lead| lead.page == page || lead.thread != thread)
            && !was_quiet
        {
            self.period.needless_leads += 1;
            if lead.thread == thread {
                self.proof.note_own_safepoint(self.period.number);
            }
        }
    }

    /// The page that a trip adds to the trail.
    fn extend_trail(&mut self, tripped: u64, was_quiet: bool) -> Option<u64> {
        let page = self.tripped.filter(|&before| was_quiet && before != tripped)?;
        let Period { number, follows_chain, trail, .. } = &mut self.period;
        let has_room = trail.len() < MAX_TRAIL && trail.iter().filter(|&&it| it == page).count() < MAX_TRAIL_REPEATS;
        (*number < self.trails_until && !*follows_chain && has_room).then(|| {
            trail.push(page);
            page
        })
    }

    /// Chooses the lead after a trip, if one is due. Also returns how many other pages to arm, to find more hot ones.
    fn next_lead(&mut self, tripped: u64, thread: u32) -> Option<(Hot, usize)> {
        if self.period.lead.is_some() || !self.is_needed() || self.period.needless_leads >= CHEAP_LEADS {
            return None;
        }
        let mut own = self.hot.iter().rev().filter(|hot| hot.thread == thread && hot.page != tripped);
        let count = own.clone().count();
        let are_few = count < many_hot();
        let max_leads = match (self.proof.holds(), are_few) {
            (false, _) => Some(max_leads_without_proof()),
            (true, true) => Some(CHEAP_LEADS + count),
            (true, false) => None,
        };
        if count < MIN_HOT || (max_leads.is_some() && self.rests()) {
            return None;
        }
        if max_leads.is_some_and(|max| self.period.leads >= max) {
            self.rests_until = self.period.number + BACKOFF_PERIODS;
            return None;
        }
        self.period.leads += 1;
        // In the order of their trips, each lead would lie just ahead of a loop that sweeps.
        let lead = *own.nth((sample::hash(safepoint::count()) >> 32) as usize % count.min(NEWEST_HOT))?;
        Some((lead, if are_few && self.period.leads > MIN_HOT { 2 } else { 0 }))
    }
}

/// Rewritten code needs none, and stubs must never fault.
fn may_have_tripwires(area: &Area) -> bool {
    area.code == Code::Program || !area.protection.execute
}

/// The kernel returns from a trip, and passes no more safepoints.
pub fn note_return() {
    RETURNED_AT.store(safepoint::count(), Relaxed);
}

/// Whether no safepoint was passed since then.
pub fn is_quiet() -> bool {
    RETURNED_AT.load(Relaxed) == safepoint::count()
}

impl Memory {
    /// Called at the end of each time slice.
    pub fn arm_tripwires(&mut self) {
        if !self.tripwires.is_on || ENABLED.load(Relaxed) == 0 || !self.tripwires.is_period_over(clock::coarse_ns()) {
            return;
        }
        let was_preempted = self.tripwires.period.was_preempted;
        for _ in 0..self.tripwires.begin_period(clock::coarse_ns()) {
            let Some(page) = self.map.choose(Kind::Writable) else { break };
            self.arm(page);
        }
        // The trips would only add the kernel's writes to the next preemption.
        let has_hidden = !was_preempted && self.hide_pages();
        if has_hidden || !self.tripwires.period.armed.is_empty() {
            self.map.flush();
            safepoint();
            self.tripwires.note_flush(clock::coarse_ns());
        }
    }

    /// Handles a thread's page fault in the current address space, if it is a trip. `was_quiet`: see [`is_quiet`].
    pub fn trip(&mut self, address: u64, intent: Intent, thread: u32, was_quiet: bool) -> bool {
        let page = address & !(PAGE - 1);
        let (was_hidden, was_armed) = (self.reveal(page), intent == Intent::Write && self.disarm(page));
        if !was_hidden && !was_armed {
            return false;
        }
        self.tripwires.note_need(was_quiet, clock::coarse_ns());
        if was_armed {
            self.after_write(page, thread, was_quiet);
        }
        self.predict_long_loop(page, intent, was_quiet);
        true
    }

    /// An armed page has tripped.
    fn after_write(&mut self, page: u64, thread: u32, was_quiet: bool) {
        let was_lead = self.tripwires.period.lead.is_some_and(|lead| lead.page == page);
        self.tripwires.note_trip(page, thread, was_quiet);
        let armed = self.tripwires.period.armed.len();
        if ENABLED.load(Relaxed) != 0 {
            self.arm_after(page, thread, was_quiet);
        }
        // A lead has its successor already.
        self.tripwires.tripped = (!was_lead).then_some(page);
        if self.tripwires.period.armed.len() > armed {
            self.map.flush();
        } else {
            Stale::Rights.flush_in(self, true);
        }
    }

    /// Continues the trail and the chain after the trip of this page.
    fn arm_after(&mut self, page: u64, thread: u32, was_quiet: bool) {
        if let Some(before) = self.tripwires.extend_trail(page, was_quiet) {
            self.arm(before);
        }
        while let Some((lead, others)) = self.tripwires.next_lead(page, thread) {
            self.tripwires.period.lead = self.arm(lead.page).then_some(lead);
            for _ in 0..others {
                let is_new = |other: &u64| *other != page && self.tripwires.hot.iter().all(|hot| hot.page != *other);
                if let Some(other) = self.map.choose(Kind::Writable).filter(is_new) {
                    self.arm(other);
                }
            }
        }
    }

    /// Returns false if the page is no writable data. Otherwise the caller flushes the TLB.
    fn arm(&mut self, page: u64) -> bool {
        self.tripwires.hot.retain(|hot| hot.page != page);
        let is_armed = self.change_data(page, Access::Write, Access::Read);
        match is_armed {
            true => self.tripwires.period.armed.push(page),
            false => self.map.exclude_from_sample(Kind::Writable, page),
        }
        is_armed
    }

    /// Makes the page at this address writable, if it is a tripwire. The TLB may keep [fewer rights](Stale::Rights).
    pub fn disarm(&self, address: u64) -> bool {
        let page = address & !(PAGE - 1);
        self.tripwires.is_on && sample::includes(page) && self.change_data(page, Access::Read, Access::Write)
    }

    /// Changes the access to a page that may be writable. Not to code that was checked, which is read-only so that
    /// changes are checked too. The other pages of an executable heap are data.
    fn change_data(&self, page: u64, from: Access, to: Access) -> bool {
        let Some((start, area)) = self.area_at(page).filter(|(_, area)| may_have_tripwires(area)) else { return false };
        self.map.change(page..page + PAGE, |_, old| {
            let usual = area.mapping(page - start, old.frame);
            let fits =
                usual.access == Access::Write && old == Mapping { access: from, is_hidden: old.is_hidden, ..usual };
            Some(if fits { Mapping { access: to, ..old } } else { old })
        })
    }
}
