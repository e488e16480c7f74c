//! A scripted host for a machine: it supplies events from a list, one for each time that the machine asks.

use std::collections::VecDeque;

use lockstep_machine::machine::blocks::Requests;
use lockstep_machine::machine::digest::Digest;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{EndReason, Event, Halt, Inputs, Outputs, Question, Readiness, Until};
use lockstep_machine::machine::packets::Packets;
use lockstep_machine::machine::snapshot::MachineState;

/// The scripted host. Its clock returns the number of exits, and its entropy is always zero.
#[derive(Default)]
pub struct Script {
    /// The event for each question of the machine. After the last one there are none, and a machine that waits is
    /// stopped.
    pub events: VecDeque<Option<Event>>,
    /// The captured states, the digests and the output.
    pub captured: Vec<(ExecutionPoint, MachineState)>,
    pub digests: Vec<(ExecutionPoint, Digest)>,
    pub screen: Vec<u8>,
    /// Stop running the machine at the first captured state.
    pub leave_at_capture: bool,
}

impl Script {
    /// A scripted host with these events.
    pub fn new(events: impl IntoIterator<Item = Option<Event>>) -> Self {
        Script { events: events.into_iter().collect(), ..Script::default() }
    }
}

impl Inputs for Script {
    fn answer(&mut self, at: ExecutionPoint, question: Question) -> Result<u64, Halt> {
        Ok(if question == Question::Clock { at.exits } else { 0 })
    }

    fn run_until(&mut self, _: ExecutionPoint) -> Result<Until, Halt> {
        Ok(Until::Exit)
    }

    fn event(&mut self, _: ExecutionPoint, ready: Readiness) -> Result<Option<Event>, Halt> {
        match self.events.pop_front() {
            Some(event) => Ok(event),
            None => Ok(ready.idle.then_some(Event::Stop)),
        }
    }

    fn interrupted(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
        Err(Halt::Requested(at))
    }
}

impl Outputs for Script {
    fn console(&mut self, _: ExecutionPoint, bytes: &[u8]) -> Result<(), Halt> {
        self.screen.extend(bytes);
        Ok(())
    }

    fn network(&mut self, _: ExecutionPoint, _: &mut Packets) -> Result<(), Halt> {
        Ok(())
    }

    fn disk(&mut self, _: ExecutionPoint, _: &mut Requests) -> Result<(), Halt> {
        Ok(())
    }

    fn captured(&mut self, at: ExecutionPoint, state: Box<MachineState>) -> Result<(), Halt> {
        self.captured.push((at, *state));
        if self.leave_at_capture { Err(Halt::Requested(at)) } else { Ok(()) }
    }

    fn digest(&mut self, at: ExecutionPoint, digest: Digest) -> Result<(), Halt> {
        self.digests.push((at, digest));
        Ok(())
    }

    fn ended(&mut self, _: ExecutionPoint, _: &EndReason) -> Result<(), Halt> {
        Ok(())
    }
}
