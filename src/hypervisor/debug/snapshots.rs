//! Snapshots of a debugged replay, in memory. They share the pages that are equal. When there are too many, those far
//! from the debugger's place become sparse.

use std::collections::BTreeMap;
use std::fs::File;
use std::rc::Rc;

use lockstep_machine::machine::blank::Blank;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::pages::DirtyLog;
use lockstep_machine::machine::safepoint::PAGE;
use lockstep_machine::machine::{DebuggedState, Machine, Tracking};

use crate::execution::file_log::{FileSource, SourceBookmark};
use crate::execution::replayer::{Replayer, Tally};
use crate::migration::precopy::page_numbers;

/// The most snapshots that are kept.
const MAX_SNAPSHOTS: usize = 64;
/// The most pages that all snapshots have beyond those of the newest one: 1 GiB.
const MAX_OLD_PAGES: usize = (1 << 30) / PAGE as usize;

struct Page {
    bytes: [u8; PAGE as usize],
    _counter: Rc<()>,
}

/// Pages by their numbers. All others are zero.
type Memory = BTreeMap<u32, Rc<Page>>;

struct Snapshot {
    state: DebuggedState,
    memory: Memory,
    log: SourceBookmark,
    tally: Tally,
}

/// The snapshots of one recorded run.
#[derive(Default)]
pub struct Snapshots {
    all: BTreeMap<ExecutionPoint, Snapshot>,
    /// The memory of the snapshot that was taken or restored last, and the pages that were written since.
    base: Option<(Memory, DirtyLog)>,
    /// Each page has a reference to this.
    counter: Rc<()>,
}

impl Snapshots {
    /// Another machine has booted, so the next snapshot has to look at all pages.
    pub fn forget_machine(&mut self) {
        self.base = None;
    }

    /// The last snapshot at which the guest has not [reached](ExecutionPoint::has_reached) `goal`.
    pub fn before(&self, goal: ExecutionPoint) -> Option<ExecutionPoint> {
        self.all.keys().copied().take_while(|at| !at.has_reached(goal)).last()
    }

    /// Takes a snapshot of a machine that pauses at an execution point, if it [has a state](Machine::debugged_state).
    pub fn take(&mut self, machine: &mut Machine, replay: &mut Replayer<FileSource<File>>) -> anyhow::Result<()> {
        if self.all.contains_key(&machine.at()) {
            return Ok(());
        }
        let Some(state) = machine.debugged_state()? else { return Ok(()) };
        let pages = machine.pages();
        let (memory, written) = match &mut self.base {
            Some(base) => base,
            none => none.insert((Memory::new(), pages.dirty_log()?)),
        };
        let mut bytes = [0; PAGE as usize];
        for number in page_numbers(&written.take()?).chain(pages.safepoint_page()) {
            pages.read(number, &mut bytes);
            if bytes != *memory.get(&number).map_or(&[0; PAGE as usize], |page| &page.bytes) {
                memory.insert(number, Rc::new(Page { bytes, _counter: self.counter.clone() }));
            }
        }
        let (log, tally, max_pages) = (replay.source_mut().bookmark(), replay.tally(), memory.len() + MAX_OLD_PAGES);
        let snapshot = Snapshot { state, memory: memory.clone(), log, tally };
        while self.all.len() >= MAX_SNAPSHOTS || Rc::strong_count(&self.counter) > max_pages {
            let times: Vec<u64> = self.all.values().map(|snapshot| snapshot.tally.events).collect();
            let spare = least_useful(&times, tally.events).and_then(|index| self.all.keys().nth(index).copied());
            self.all.remove(&spare.expect("old pages belong to old snapshots"));
        }
        self.all.insert(machine.at(), snapshot);
        Ok(())
    }

    /// Sets machine and replay back or forth to the last snapshot on the way to `goal`. False: there is none.
    pub fn restore(
        &mut self,
        goal: ExecutionPoint,
        machine: &mut Machine,
        replay: &mut Replayer<FileSource<File>>,
    ) -> anyhow::Result<bool> {
        let at = if self.all.contains_key(&goal) { Some(goal) } else { self.before(goal) };
        let Some(snapshot) = at.and_then(|at| self.all.get(&at)) else { return Ok(false) };
        let mut blank = Blank::new(machine.boot(), Tracking::On)?;
        for (&number, page) in &snapshot.memory {
            blank.put_page(number, Some(&page.bytes));
        }
        *machine = snapshot.state.restore(blank)?.with_revision(machine.revision());
        let written = machine.pages().dirty_log()?;
        written.take()?;
        self.base = Some((snapshot.memory.clone(), written));
        replay.source_mut().seek(&snapshot.log)?;
        replay.set_tally(snapshot.tally);
        Ok(true)
    }
}

/// The index of the snapshot whose loss leaves the smallest gap, in proportion to its distance from `now`. Then the
/// time to go back is proportional to the distance. `times` ascend.
fn least_useful(times: &[u64], now: u64) -> Option<usize> {
    let usefulness = |index: usize| {
        let before = index.checked_sub(1).map_or(0, |before| times[before]);
        let after = times.get(index + 1).copied().unwrap_or(now.max(times[index]));
        (after - before + 1) as f64 / (times[index].abs_diff(now) + 1) as f64
    };
    (0..times.len()).min_by(|&one, &other| usefulness(one).total_cmp(&usefulness(other)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_long_run_no_gap_is_larger_than_its_distance_from_the_end() {
        const END: u64 = 10_000;
        let mut times = Vec::new();
        for now in 1..=END {
            if times.len() == MAX_SNAPSHOTS {
                times.remove(least_useful(&times, now).unwrap());
            }
            times.push(now);
        }
        times.insert(0, 0);
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] <= END - pair[1] + 1), "{times:?}");
    }
}
