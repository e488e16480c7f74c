//! Forward execution.

use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::run::debug::{Goal, Milestone, Who};

use super::reverse::KnownValues;
use super::{Outcome, Place, Reason, Session, Stop};
use crate::execution::file_log::Pause;

/// The pauses of a run that gdb has asked for.
const INTERRUPTIBLE: Pause = Pause { at: None, after: None, on_request: true };

impl Session {
    /// Runs to the next breakpoint or change, or to the next instruction of `step`.
    pub(in crate::debug) fn forward(&mut self, step: Option<Who>) -> anyhow::Result<Reason> {
        let reason = self.run_forward(Goal { step, ..self.goal() })?;
        self.look().map(|()| reason)
    }

    /// Executes one instruction of a thread. Other threads run when they ran, and stop at breakpoints.
    pub(in crate::debug) fn step_thread(&mut self, thread: u32) -> anyhow::Result<Reason> {
        self.step_with(thread, self.goal())
    }

    /// The same while gdb has taken a breakpoint out to step over it, and expects no other thread to stop. So the step
    /// ends before another thread executes an instruction.
    pub(in crate::debug) fn step_alone(&mut self, thread: u32) -> anyhow::Result<Reason> {
        if !self.stands_in(thread) {
            return self.step_with(thread, Goal::default());
        }
        let reason = self.run_forward(Goal::step(Who::Any))?;
        self.look().map(|()| reason)
    }

    fn step_with(&mut self, thread: u32, goal: Goal) -> anyhow::Result<Reason> {
        let goal = Goal { step: Some(Who::Thread(thread)), ..goal };
        // The user sees a thread in the kernel where it continues, so its return there is no step yet.
        let seen_at = if self.stands_in(thread) { None } else { self.instruction_of(thread)? };
        let mut reason = self.run_forward(goal.clone())?;
        self.look()?;
        if reason == Reason::Plain(Stop::Step) && seen_at.is_some() && seen_at == self.instruction_of(thread)? {
            reason = self.run_forward(goal)?;
            self.look()?;
        }
        Ok(reason)
    }

    fn stands_in(&self, thread: u32) -> bool {
        self.machine.stands_at().is_some() && self.machine.running_thread() == thread
    }

    /// Whether the running thread stands at a breakpoint.
    pub(in crate::debug) fn is_at_breakpoint(&self) -> bool {
        self.machine.stands_at().is_some_and(|address| self.goal().stops.contains(&address))
    }

    pub(super) fn run_forward(&mut self, goal: Goal) -> anyhow::Result<Reason> {
        if self.process.as_ref().is_some_and(|process| process.leaves_at == Some(self.place.point)) {
            return Ok(Reason::Plain(Stop::End));
        }
        let (mut goal, mut pause) = (Goal { milestones: true, ..goal }, INTERRUPTIBLE);
        // Why the guest stops at its next instruction.
        let mut reason = None;
        self.machine.false_writes();
        loop {
            let from = self.place.clone();
            let outcome = self.advance(&goal, pause)?;
            let is_exact = goal.false_writes > 0;
            goal.false_writes = goal.false_writes.saturating_sub(self.machine.false_writes());
            let arrival = match outcome {
                Outcome::Arrived(arrival) => arrival,
                Outcome::End => return self.arrive_at_end(),
                // The bisection has led to the first use of a page, and not to a change.
                Outcome::Paused if pause.at.take().is_some_and(|at| self.place.point.has_reached(at)) => {
                    goal.false_writes = 0;
                    continue;
                }
                Outcome::Paused if !pause.on_request || self.is_presentable()? => {
                    return Ok(Reason::Plain(Stop::Paused));
                }
                Outcome::Paused => {
                    (reason, pause) = (Some(Reason::Plain(Stop::Paused)), Pause::default());
                    goal = Goal { milestones: true, ..Goal::step(Who::Any) };
                    continue;
                }
            };
            if !arrival.changed.is_empty() && !is_exact {
                // Runs to the change again, from shortly before it.
                let (before, after) = (arrival.unchanged_at.map_or(from, Place::at), self.place.point);
                self.go_to(&before)?;
                let values = self.machine.watched_values(&goal.watched);
                let (start, end) = self.bisect(before.point, after, &goal.watched, KnownValues::Before(values))?;
                self.go_to(&if start == before.point { before } else { Place::at(start) })?;
                (goal.false_writes, pause.at) = (u64::MAX, Some(ExecutionPoint::new(end.exits, end.polls + 1)));
                continue;
            }
            if let Some(reason) = self.reason_for(arrival.milestone)? {
                return Ok(reason);
            }
            if !arrival.changed.is_empty() {
                // The kernel or a stub first finishes its work, unless it works for another process.
                if self.machine.running_in_scope().is_none() || self.stands_at_own_instruction()? {
                    return Ok(Reason::Change);
                }
                (reason, pause) = (Some(Reason::Change), INTERRUPTIBLE);
                goal = Goal { milestones: true, ..Goal::step(Who::Any) };
            } else if arrival.instruction.is_some() {
                let is_step = goal.step.is_some_and(|who| who.includes(self.machine.running_thread()));
                return Ok(reason.unwrap_or(Reason::Plain(if is_step { Stop::Step } else { Stop::Breakpoint })));
            } else if is_exact && goal.false_writes == 0 && !goal.watched.is_empty() {
                self.note_busy_page();
            }
        }
    }

    /// Whether the debugger stops at a milestone.
    fn reason_for(&mut self, milestone: Option<Milestone>) -> anyhow::Result<Option<Reason>> {
        let own = self.process.as_ref().map(|process| process.task.process);
        Ok(match milestone {
            Some(Milestone::Crash(crash)) => self.machine.running_in_scope().map(|_| Reason::Crash(crash.signal)),
            Some(Milestone::Leave(process)) if Some(process) == own => Some(Reason::Plain(Stop::End)),
            Some(Milestone::Reset(before)) if own.is_some() => {
                self.go_to(&Place::at(before))?;
                Some(self.arrive_at_end()?)
            }
            Some(Milestone::Start | Milestone::Leave(_) | Milestone::Reset(_)) | None => None,
        })
    }

    /// The guest cannot go on. If the user could see nothing here, this goes back to the last instruction.
    pub(super) fn arrive_at_end(&mut self) -> anyhow::Result<Reason> {
        if self.machine.has_inquiries() && !self.is_presentable()? {
            self.step_backward(Who::Any)?;
        }
        Ok(Reason::Plain(Stop::End))
    }
}
