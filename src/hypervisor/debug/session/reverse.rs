//! Reverse execution: a replay from a snapshot finds the place to go back to, and a second one stops there.

use std::sync::atomic::Ordering::SeqCst;

use anyhow::{bail, ensure};
use lockstep_machine::machine::execution_point::ExecutionPoint;

use super::{Move, Place, Session, Stop};
use crate::execution::file_log::Pause;

/// After so many stops at breakpoints, it is faster to skip half of the way than to stop at all of them.
const MANY_HITS: usize = 32;
/// Single steps through so many safepoints are faster than a search for a later start.
const FEW_SAFEPOINTS: u64 = 8;

/// The breakpoints on a part of the execution.
enum Hits {
    None,
    /// This is the last one.
    Last(Place),
    /// The search has ended early, and should go on from this point.
    Many(ExecutionPoint),
}

impl Session {
    /// Goes back to the last breakpoint before this place. Searches from each snapshot to the next, the latest first.
    pub fn back(&mut self) -> anyhow::Result<Stop> {
        let (mut end, stops) = (self.place.clone(), self.breakpoints.clone());
        let mut skip_to = None;
        while !end.is_beginning() {
            let point = skip_to.take().or_else(|| self.snapshots.before(end.point?));
            self.go_to(&Place::at(point))?;
            let start = self.place.clone();
            match self.run_to(&end, &stops)? {
                Hits::Last(place) => return self.go_to(&place).map(|()| Stop::Breakpoint),
                Hits::Many(point) => skip_to = Some(point),
                Hits::None => end = start,
            }
            if self.watch.pause.load(SeqCst) {
                return self.go_to(&end).map(|()| Stop::Paused);
            }
        }
        self.restart().map(|()| Stop::Beginning)
    }

    /// Takes the last instruction back. At the end of the log, this is the last one that a program has begun.
    pub fn step_back(&mut self) -> anyhow::Result<Stop> {
        if self.place.is_beginning() {
            return Ok(Stop::Beginning);
        }
        let mut before = self.place.clone();
        let last = before.moves.pop();
        if matches!(last, Some(Move::Step)) && before.is_in_program() {
            return self.go_to(&before).map(|()| Stop::Step);
        }
        let (point, address, was_end) = (self.point(), self.at()?, self.place.end);
        // A system call on the way may never return.
        let beyond = ExecutionPoint::new(point.exits, point.polls.saturating_add(1));
        let pause = Pause { at: Some(beyond), ..Pause::default() };
        // Executes an instruction, and returns whether the guest is still before the place where it is now.
        let step = |session: &mut Self| -> anyhow::Result<bool> {
            let ended = session.make(Move::Step, pause)? != Stop::Breakpoint;
            let is_earlier =
                session.point() < point || session.point() == point && last.is_some() && session.at()? != address;
            Ok(!ended && (was_end || is_earlier))
        };
        if !before.is_in_program() {
            before = self.instruction_before(point, step)?;
        }
        self.go_to(&before)?;
        while step(self)? {
            before.moves.push(Move::Step);
        }
        self.go_to(&before).map(|()| Stop::Step)
    }

    /// A place in a program shortly before `point`. The kernel may have run for any time in between, so this doubles
    /// the distance until `step` finds an instruction, and then bisects it.
    fn instruction_before(
        &mut self,
        point: ExecutionPoint,
        step: impl Fn(&mut Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<Place> {
        // A replay cannot pause at the point where it ends.
        let (mut too_near, mut far) = (0, u64::from(self.place.end));
        let mut look = |distance: u64| -> anyhow::Result<Option<Place>> {
            let start = ExecutionPoint::new(point.exits.saturating_sub(distance), point.polls.saturating_sub(distance));
            if self.beginning.has_reached(start) {
                return Ok(Some(Place::default()));
            }
            self.go_to(&Place::at(Some(start)))?;
            Ok(step(self)?.then(|| self.place.clone()))
        };
        let mut found = loop {
            match look(far)? {
                Some(place) => break place,
                None => (too_near, far) = (far, far.saturating_mul(2).max(1)),
            }
        };
        while far - too_near > FEW_SAFEPOINTS {
            let middle = far.midpoint(too_near);
            match look(middle)? {
                Some(place) => (found, far) = (place, middle),
                None => too_near = middle,
            }
        }
        Ok(found)
    }

    /// Replays to `place`, from the nearest snapshot.
    fn go_to(&mut self, place: &Place) -> anyhow::Result<()> {
        match place.point {
            Some(point) if self.snapshots.restore(point, &mut self.machine, &mut self.replay)? => {
                (self.place, self.end) = (Place::at(Some(self.machine.at())), None);
                self.postpone_snapshot();
            }
            Some(_) | None => self.restart()?,
        }
        self.run_to(place, &[]).map(drop)
    }

    /// Runs on to `place`, and looks for the instructions at `stops` before it.
    fn run_to(&mut self, place: &Place, stops: &[u64]) -> anyhow::Result<Hits> {
        let mut last = None;
        if let Some(goal) = place.point {
            // Between two execution points, the guest still has the limit from before it had this goal.
            self.machine.safepoints().ring();
            for hits in 0.. {
                self.note_hit(stops, &mut last)?;
                let ExecutionPoint { exits, polls } = self.point();
                if hits >= MANY_HITS && goal.polls.saturating_sub(polls) > FEW_SAFEPOINTS {
                    return Ok(Hits::Many(ExecutionPoint::new(exits, polls.midpoint(goal.polls))));
                }
                match self.advance(stops, Pause { at: (!place.end).then_some(goal), ..Pause::default() })? {
                    Stop::Breakpoint => {}
                    Stop::End if place.end => break,
                    Stop::Paused => {
                        // The next place to go back to is probably near.
                        self.take_snapshot()?;
                        break;
                    }
                    Stop::End | Stop::Step | Stop::Beginning => bail!("the replay did not come to this place again"),
                }
            }
        }
        for step in &place.moves {
            loop {
                self.note_hit(stops, &mut last)?;
                let stop = match step {
                    Move::Step => self.make(Move::Step, Pause::default())?,
                    Move::To(goals) => self.advance(&[goals, stops].concat(), Pause::default())?,
                };
                ensure!(stop == Stop::Breakpoint, "the replay did not come to this place again");
                match step {
                    Move::To(goals) if !goals.contains(&self.at()?) => {}
                    Move::To(_) | Move::Step => break,
                }
            }
        }
        Ok(last.map_or(Hits::None, Hits::Last))
    }

    fn note_hit(&mut self, stops: &[u64], last: &mut Option<Place>) -> anyhow::Result<()> {
        if stops.contains(&self.at()?) {
            *last = Some(self.place.clone());
        }
        Ok(())
    }
}
