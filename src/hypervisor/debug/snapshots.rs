//! Snapshots of a debugged replay, in memory. They share the pages that are equal. When there are too many, those far
//! from the debugger's place become sparse.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::rc::Rc;

use anyhow::Context;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::pages::DirtyLog;
use lockstep_machine::machine::safepoint::PAGE;
use lockstep_machine::machine::{DebuggedState, Machine};

use crate::execution::file_log::{FileSource, SourceBookmark};
use crate::execution::replayer::{Replayer, Tally};
use lockstep_machine::machine::pages::page_numbers;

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
    memory: Rc<Memory>,
    safepoint_page: Option<u32>,
    log: SourceBookmark,
    tally: Tally,
}

/// The snapshots of one recorded run.
#[derive(Default)]
pub struct Snapshots {
    all: BTreeMap<ExecutionPoint, Snapshot>,
    /// The memory of the snapshot that was taken or restored last, and the pages that were written since.
    base: Option<(Rc<Memory>, DirtyLog)>,
    /// Each page has a reference to this.
    counter: Rc<()>,
}

impl Snapshots {
    /// The last snapshot at which the guest has not [reached](ExecutionPoint::has_reached) `goal`.
    pub fn before(&self, goal: ExecutionPoint) -> Option<ExecutionPoint> {
        let earlier = self.all.iter().take_while(|(at, it)| !at.has_reached(goal) && it.state.reset_at() <= goal.exits);
        earlier.last().map(|(at, _)| *at)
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
            none => none.insert((Rc::default(), pages.dirty_log()?)),
        };
        let mut bytes = [0; PAGE as usize];
        for number in page_numbers(&written.take()?).chain(pages.safepoint_page()) {
            pages.read(number, &mut bytes);
            if bytes != *bytes_of(memory, number) {
                Rc::make_mut(memory).insert(number, Rc::new(Page { bytes, _counter: self.counter.clone() }));
            }
        }
        let (log, tally, max_pages) = (replay.source_mut().bookmark(), replay.tally(), memory.len() + MAX_OLD_PAGES);
        let snapshot = Snapshot { state, memory: memory.clone(), safepoint_page: pages.safepoint_page(), log, tally };
        while self.all.len() >= MAX_SNAPSHOTS || Rc::strong_count(&self.counter) > max_pages {
            let times: Vec<u64> = self.all.values().map(|snapshot| snapshot.tally.events).collect();
            let spare = least_useful(&times, tally.events).and_then(|index| self.all.keys().nth(index).copied());
            let Some(spare) = spare else { break };
            self.all.remove(&spare);
        }
        self.all.insert(machine.at(), snapshot);
        Ok(())
    }

    /// Sets machine and replay back or forth to the last snapshot on the way to `goal`.
    pub fn restore(
        &mut self,
        goal: ExecutionPoint,
        machine: &mut Machine,
        replay: &mut Replayer<FileSource<File>>,
    ) -> anyhow::Result<()> {
        let at = if self.all.contains_key(&goal) { Some(goal) } else { self.before(goal) };
        let snapshot = at.and_then(|at| self.all.get(&at)).context("this place lies before the recording")?;
        let (base, written) = self.base.as_mut().context("no snapshot was taken")?;
        let mut numbers: BTreeSet<u32> =
            page_numbers(&written.take()?).chain(machine.pages().safepoint_page()).collect();
        numbers.extend(snapshot.safepoint_page);
        if !Rc::ptr_eq(base, &snapshot.memory) {
            for (one, other) in [(&*base, &snapshot.memory), (&snapshot.memory, &*base)] {
                let differs =
                    |(number, page): &(&u32, &Rc<Page>)| !other.get(number).is_some_and(|it| Rc::ptr_eq(it, page));
                numbers.extend(one.iter().filter(differs).map(|(number, _)| number));
            }
        }
        machine.return_to(
            &snapshot.state,
            numbers.into_iter().map(|number| (number, bytes_of(&snapshot.memory, number))),
        )?;
        written.take()?;
        *base = snapshot.memory.clone();
        replay.source_mut().seek(&snapshot.log)?;
        replay.set_tally(snapshot.tally);
        Ok(())
    }
}

fn bytes_of(memory: &Memory, number: u32) -> &[u8; PAGE as usize] {
    memory.get(&number).map_or(&[0; PAGE as usize], |page| &page.bytes)
}

/// The index of the snapshot whose loss leaves the smallest gap, in proportion to its distance from `now`. Then the
/// time to go back is proportional to the distance. `times` ascend. The first snapshot always stays.
fn least_useful(times: &[u64], now: u64) -> Option<usize> {
    let usefulness = |index: usize| {
        let before = times[index - 1];
        let after = times.get(index + 1).copied().unwrap_or(now.max(times[index]));
        (after - before + 1) as f64 / (times[index].abs_diff(now) + 1) as f64
    };
    (1..times.len()).min_by(|&one, &other| usefulness(one).total_cmp(&usefulness(other)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_long_run_no_gap_is_larger_than_its_distance_from_the_end() {
        const END: u64 = 10_000;
        let mut times = vec![0];
        for now in 1..=END {
            if times.len() == MAX_SNAPSHOTS {
                times.remove(least_useful(&times, now).unwrap());
            }
            times.push(now);
        }
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] <= END - pair[1] + 1), "{times:?}");
    }
}
