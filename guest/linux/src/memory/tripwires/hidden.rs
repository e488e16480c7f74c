//! Warns the machine of loops that write little, so that their preemption does not log what was written before them.
//!
//! No tripwire can stop a loop that touches no memory. But its preemption is cheap if the machine has emptied its dirty
//! log at the loop's start. So the kernel gives [a hint](LONG_LOOP) wherever one may start: where generated code
//! is new or has rested, and where it begins to only read. The machine decides which hints it can afford.
//!
//! A *hidden* page shows the last two: it is not present, so it trips at any access. Such pages make no chains,
//! because a loop that writes little loses less time by its preemptions.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::sync::atomic::Ordering::Relaxed;

use lockstep_abi::pv::LONG_LOOP;
use lockstep_runtime::pv;

use super::{ENABLED, may_have_tripwires};
use crate::memory::Memory;
use crate::memory::fault::Intent;
use crate::memory::frames::PAGE;
use crate::memory::page_map::{Mapping, is_program};
use crate::memory::sample::Kind;

/// The pages of data that are hidden in a period: usually, and after a period in which no data have tripped.
const HIDDEN_IN_USE: usize = 2;
const HIDDEN_UNUSED: usize = 8;
/// A loop counts as only reading after so many trips of reads, with no write's trip and no safepoint among them.
const READS_OF_A_LOOP: u64 = 3;
/// The most pages of generated code that wait to be hidden, one in each period.
const MAX_CODE: usize = 128;
/// Code has rested if it stays hidden for so many periods. One is enough for the loop that was preempted last.
const REST_PERIODS: u64 = 50;

/// What the hidden pages of an address space have shown.
#[derive(Debug, Default)]
pub(super) struct Hidden {
    /// Pages of generated code that have run since they were hidden. The oldest comes first.
    code: VecDeque<u64>,
    /// Those that are hidden and have not rested yet, each with the period in which it will have.
    resting: Vec<(u64, u64)>,
    /// The page of the last preemption.
    preempted: Option<u64>,
    /// The length of the current run of reads that trip.
    reads: u64,
    /// A page of data has tripped in this period.
    are_in_use: bool,
}

impl Hidden {
    fn note_code(&mut self, page: u64) {
        if !self.code.contains(&page) {
            if self.code.len() == MAX_CODE {
                self.code.pop_front();
            }
            self.code.push_back(page);
        }
    }

    pub(super) fn note_preemption(&mut self, page: u64) {
        self.preempted = Some(page);
        self.note_code(page);
    }
}

/// Gives the machine the hint. `resumes`: the running thread returns to where it was preempted. This is an exit, so
/// ticks must be handled after it.
pub fn hint_long_loop(resumes: bool) {
    if pv::present() && ENABLED.load(Relaxed) != 0 {
        pv::write(LONG_LOOP, resumes.into());
    }
}

impl Memory {
    /// The program is about to run this page of generated code, which is new or has changed.
    pub fn note_new_code(&mut self, page: u64) {
        self.tripwires.hidden.note_code(page);
        hint_long_loop(false);
    }

    /// Hides the pages of a new period. Returns whether there were any; then the caller flushes the TLB.
    pub(super) fn hide_pages(&mut self) -> bool {
        let code = self.tripwires.hidden.code.pop_front().filter(|&page| self.hide(page));
        let (number, hidden) = (self.tripwires.period.number, &mut self.tripwires.hidden);
        hidden.resting.retain(|&(_, until)| number < until);
        let rest = if code == hidden.preempted { 1 } else { REST_PERIODS };
        hidden.resting.extend(code.map(|page| (page, number + rest)));
        let mut has_hidden = code.is_some();
        for _ in 0..if core::mem::take(&mut hidden.are_in_use) { HIDDEN_IN_USE } else { HIDDEN_UNUSED } {
            let Some(page) = self.map.choose(Kind::Readable) else { break };
            has_hidden |= self.hide(page);
            self.map.exclude_from_sample(Kind::Readable, page);
        }
        has_hidden
    }

    /// A tripwire of any kind has tripped.
    pub(super) fn predict_long_loop(&mut self, page: u64, intent: Intent, was_quiet: bool) {
        let hidden = &mut self.tripwires.hidden;
        hidden.are_in_use |= intent != Intent::Execute;
        if !was_quiet || intent == Intent::Write {
            hidden.reads = 0;
        }
        let may_begin = match intent {
            Intent::Write => false,
            Intent::Read => {
                hidden.reads += 1;
                hidden.reads == READS_OF_A_LOOP
            }
            Intent::Execute => {
                hidden.note_code(page);
                hidden.resting.extract_if(.., |(resting, _)| *resting == page).count() == 0
            }
        };
        if may_begin {
            hint_long_loop(false);
        }
    }

    fn hide(&self, page: u64) -> bool {
        self.area_at(page).is_some_and(|(_, area)| may_have_tripwires(area)) && self.set_hidden(page, true)
    }

    /// Makes the page at this address present, if it is hidden. The TLB has nothing of such a page.
    pub fn reveal(&self, address: u64) -> bool {
        let is_hidden = || self.map.get(address).is_some_and(|mapping| mapping.is_hidden);
        self.tripwires.is_on && is_program(address, 1) && is_hidden() && self.set_hidden(address & !(PAGE - 1), false)
    }

    fn set_hidden(&self, page: u64, is_hidden: bool) -> bool {
        self.map.change(page..page + PAGE, |_, old| Some(Mapping { is_hidden, ..old }))
    }
}
