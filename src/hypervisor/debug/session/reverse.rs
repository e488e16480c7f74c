//! Reverse execution: a replay from a snapshot finds the place to go back to, and a second one stops there.

use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;

use anyhow::bail;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::run::debug::{Arrival, Goal, Values, Who};

use super::{FEW_SAFEPOINTS, Move, Outcome, Place, Reason, Session, Stop};
use crate::execution::file_log::Pause;

/// After so many stops, or so many false writes, it is faster to skip half of the way than to stop at all of them.
const MANY_HITS: usize = 32;
const MANY_FALSE_WRITES: u64 = 1000;

/// A place at which a goal is met.
enum Hit {
    Instruction(Place),
    /// Directly after a change.
    Change(Place),
    /// Memory has changed to these values between a point and a place.
    Late(ExecutionPoint, Place, Values),
}

/// The result of a search on a part of the execution.
enum Scan {
    /// All hits, in their order.
    Hits(Vec<Hit>),
    /// The search has ended early, and should go on from this point.
    Many(ExecutionPoint),
    /// The user has ended it.
    Paused,
}

/// The known side of a change, and the values there.
pub(super) enum KnownValues {
    Before(Values),
    After(Values),
}

impl Session {
    /// Goes back to the last breakpoint, or to before the last change.
    pub(in crate::debug) fn backward(&mut self) -> anyhow::Result<Reason> {
        let reason = match self.search(self.goal(), u64::MAX)?.map(|mut hits| hits.pop()) {
            Ok(Some(Hit::Instruction(place))) => self.go_to(&place).map(|()| Reason::Plain(Stop::Breakpoint)),
            Ok(Some(Hit::Change(place))) => self.go_before_change(place).map(|()| Reason::Change),
            Ok(Some(Hit::Late(..)) | None) => self.go_to_beginning().map(|()| Reason::Plain(Stop::Beginning)),
            Err(place) => self.go_to_or_before(&place).map(|()| Reason::Plain(Stop::Paused)),
        }?;
        self.look().map(|()| reason)
    }

    /// Takes the last instruction of these threads back.
    pub(in crate::debug) fn step_backward(&mut self, who: Who) -> anyhow::Result<Stop> {
        let mut trail =
            self.trail.take().filter(|(known, _)| *known == who).map(|(_, trail)| trail).unwrap_or_default();
        if trail.pop().as_ref() != Some(&self.place) || trail.is_empty() {
            let here = self.place.clone();
            let Ok(hits) = self.search(Goal::step(who), 0)? else {
                self.go_to(&here)?;
                return self.look().map(|()| Stop::Paused);
            };
            trail = hits
                .into_iter()
                .filter_map(|hit| if let Hit::Instruction(it) = hit { Some(it) } else { None })
                .collect();
        }
        let stop = match trail.last() {
            Some(place) => self.go_to(place).map(|()| Stop::Step),
            None => self.go_to_beginning().map(|()| Stop::Beginning),
        }?;
        self.trail = Some((who, trail));
        self.look().map(|()| stop)
    }

    /// Goes to the process's first instruction, or to the beginning of a log in which it runs already.
    pub(super) fn go_to_beginning(&mut self) -> anyhow::Result<()> {
        self.go_to(&Place::at(self.origin))?;
        if self.process.as_ref().is_none_or(|process| process.starts_at.is_some()) || !self.is_presentable()? {
            self.advance(&Goal { milestones: self.process.is_some(), ..Goal::step(Who::Any) }, Pause::default())?;
        }
        Ok(())
    }

    /// Goes to a place, or to the last instruction before it if the user could see nothing there.
    fn go_to_or_before(&mut self, place: &Place) -> anyhow::Result<()> {
        self.go_to(place)?;
        if !self.is_presentable()? {
            self.step_backward(Who::Any)?;
        }
        Ok(())
    }

    /// Goes to the instruction that makes the change before `place`. If the kernel or another process makes it, this is
    /// a place shortly before, where the threads show what they wait for.
    fn go_before_change(&mut self, mut place: Place) -> anyhow::Result<()> {
        if place.moves.is_empty() {
            // The replay has skipped it, to a preemption.
            let before = ExecutionPoint::new(place.point.exits.saturating_sub(1), place.point.polls);
            return self.go_to_or_before(&Place::at(before.max(self.origin)));
        }
        self.go_to(&place)?;
        if self.machine.stands_at().is_some() && self.machine.running_in_scope().is_some() {
            return self.step_backward(Who::Any).map(drop);
        }
        while place.moves.pop_if(|last| matches!(last, Move::Change(_))).is_some() {}
        // The last safepoint before the change. The place's own point may lie far back, where a search has begun.
        let polls = self.machine.safepoints().count();
        if polls > place.point.polls {
            place = Place::at(ExecutionPoint::new(place.point.exits, polls));
        }
        self.go_to_or_before(&place)
    }

    /// Searches backwards, first `distance` safepoints and then more, but at most from one snapshot to the next. Returns
    /// the hits of the last part that has any. `Err`: the user has ended the search, which has come back to this place.
    fn search(&mut self, mut goal: Goal, mut distance: u64) -> anyhow::Result<Result<Vec<Hit>, Place>> {
        let (mut end, mut false_writes) = (self.place.clone(), goal.false_writes);
        let (mut skip_to, mut is_narrow) = (None, false);
        while end.point > self.origin || !end.moves.is_empty() {
            let start = skip_to.take().unwrap_or_else(|| self.start_before(&end, distance));
            self.go_to(&Place::at(start))?;
            let start = self.place.clone();
            goal.false_writes =
                if std::mem::take(&mut is_narrow) { u64::MAX } else { false_writes.min(MANY_FALSE_WRITES) };
            self.machine.false_writes();
            let scan = self.scan(&end, &goal)?;
            let spent = self.machine.false_writes();
            if (1..=spent).contains(&false_writes) {
                self.note_busy_page();
            }
            false_writes = false_writes.saturating_sub(spent);
            match scan {
                Scan::Hits(hits) => match hits.last() {
                    Some(Hit::Late(before, after, values)) => {
                        let (start, stop) =
                            self.bisect(*before, after.point, &goal.watched, KnownValues::After(values.clone()))?;
                        end = if stop == after.point { after.clone() } else { Place::at(stop) };
                        (skip_to, is_narrow) = (Some(start), true);
                    }
                    Some(Hit::Instruction(_) | Hit::Change(_)) => return Ok(Ok(hits)),
                    None => (end, distance) = (start, distance.saturating_mul(4).saturating_add(1)),
                },
                Scan::Many(point) => skip_to = Some(point),
                Scan::Paused => return Ok(Err(end)),
            }
        }
        Ok(Ok(Vec::new()))
    }

    /// The point from which to search up to `end`.
    fn start_before(&self, end: &Place, distance: u64) -> ExecutionPoint {
        if distance == 0 && !end.moves.is_empty() {
            return end.point;
        }
        let snapshot = self.snapshots.before(end.point).map_or(self.origin, |snapshot| snapshot.max(self.origin));
        ExecutionPoint::new(snapshot.exits, snapshot.polls.max(end.point.polls.saturating_sub(distance.max(1))))
    }

    /// Narrows down two points between which watched memory changes, and no exit lies.
    pub(super) fn bisect(
        &mut self,
        mut before: ExecutionPoint,
        mut after: ExecutionPoint,
        watched: &[Range<u64>],
        known: KnownValues,
    ) -> anyhow::Result<(ExecutionPoint, ExecutionPoint)> {
        while after.polls.saturating_sub(before.polls) > FEW_SAFEPOINTS {
            self.go_to(&Place::at(ExecutionPoint::new(before.exits, before.polls.midpoint(after.polls))))?;
            let is_before = match (&known, self.machine.watched_values(watched)) {
                (KnownValues::Before(old), values) => values == *old,
                (KnownValues::After(new), values) => values != *new,
            };
            *if is_before { &mut before } else { &mut after } = self.place.point;
        }
        Ok((before, after))
    }

    /// Replays to `place`, from the nearest snapshot.
    pub(super) fn go_to(&mut self, place: &Place) -> anyhow::Result<()> {
        // A replay cannot go on from the point where it ends.
        let before = self.snapshots.before(place.point).filter(|_| place.is_end);
        self.snapshots.restore(before.unwrap_or(place.point), &mut self.machine, &mut self.replay)?;
        (self.place, self.end) = (Place::at(self.machine.at()), None);
        self.postpone_snapshot();
        self.scan(place, &Goal::default()).map(drop)
    }

    /// Runs on to `end`, and looks for the places before it at which `goal` is met.
    fn scan(&mut self, end: &Place, goal: &Goal) -> anyhow::Result<Scan> {
        const LOST: &str = "the replay did not come to this place again";
        let searches = !goal.stops.is_empty() || !goal.watched.is_empty() || goal.step.is_some();
        let (mut hits, mut is_busy) = (Vec::new(), false);
        let pause = Pause { at: (!end.is_end).then_some(end.point), on_request: searches, after: None };
        loop {
            let ExecutionPoint { exits, polls } = self.place.point;
            if searches && self.watch.pause.load(SeqCst) {
                return Ok(Scan::Paused);
            }
            if (is_busy || hits.len() >= MANY_HITS) && end.point.polls.saturating_sub(polls) > FEW_SAFEPOINTS {
                return Ok(Scan::Many(ExecutionPoint::new(exits, polls.midpoint(end.point.polls))));
            }
            let from = self.place.point;
            match self.advance(goal, pause)? {
                Outcome::Arrived(arrival) if goal.false_writes == 0 && arrival.instruction.is_none() => {
                    let values = self.machine.watched_values(&goal.watched);
                    hits.push(Hit::Late(arrival.unchanged_at.unwrap_or(from), self.place.clone(), values));
                }
                Outcome::Arrived(arrival) => {
                    let hit = self.hit(&arrival, goal);
                    is_busy = hit.is_none();
                    hits.extend(hit);
                }
                Outcome::Paused if pause.at.is_some_and(|at| self.place.point.has_reached(at)) => {
                    // The next place to go back to is probably near.
                    self.take_snapshot()?;
                    break;
                }
                Outcome::Paused => return Ok(Scan::Paused),
                Outcome::End if end.is_end => break,
                Outcome::End => bail!(LOST),
            }
        }
        let beyond = Pause { at: Some(ExecutionPoint::new(end.point.exits, end.point.polls + 1)), ..Pause::default() };
        for (index, step) in end.moves.iter().enumerate() {
            let mut both = Goal { false_writes: u64::MAX, ..goal.clone() };
            match step {
                Move::To(address) => both.stops.push(*address),
                Move::Change(piece) => both.watched.push(piece.clone()),
            }
            loop {
                if searches && self.watch.pause.load(SeqCst) {
                    return Ok(Scan::Paused);
                }
                let Outcome::Arrived(mut arrival) = self.make(&both, beyond)? else { bail!(LOST) };
                let is_made = match step {
                    Move::To(address) => arrival.instruction == Some(*address),
                    Move::Change(piece) => arrival.changed.contains(piece),
                };
                // The instruction at the end has not run yet, but a change that has led there lies before it.
                arrival.instruction.take_if(|_| is_made && index + 1 == end.moves.len());
                hits.extend(self.hit(&arrival, goal));
                if is_made {
                    break;
                }
            }
        }
        Ok(Scan::Hits(hits))
    }

    /// The present place as a hit, if this arrival meets `goal`.
    fn hit(&self, arrival: &Arrival, goal: &Goal) -> Option<Hit> {
        let is_step = goal.step.is_some_and(|who| who.includes(self.machine.running_thread()));
        let mut place = self.place.clone();
        if let Some(address) = arrival.instruction.filter(|address| is_step || goal.stops.contains(address)) {
            // The search has stopped at each earlier visit, so the other moves are not needed to get here.
            place.moves.retain(|earlier| *earlier == Move::To(address));
            return Some(Hit::Instruction(place));
        }
        arrival.changed.iter().any(|piece| goal.watched.contains(piece)).then_some(Hit::Change(place))
    }
}
