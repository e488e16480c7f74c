//! Stops a guest that reaches no execution point by itself, and takes that state in a replay: see
//! [`preemption`](crate::machine::preemption).

use super::{Access, Machine, failed};
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::interface::{Halt, Outputs};
use crate::machine::preemption::{InvalidPart, Part, Processor};
use crate::machine::revision::Revision;

impl Machine {
    /// Makes the place where a signal has interrupted the guest an execution point. Returns false if that is not
    /// possible here: the guest runs on, and is interrupted again.
    pub(super) fn preempt(&mut self, interface: &mut impl Outputs) -> Result<bool, Halt> {
        if self.revision < Revision::V5 || !self.devices.preemption.allows(self.vcpu.instruction_pointer()) {
            return Ok(false);
        }
        let vcpu = self.vcpu.state().map_err(failed("preempt the guest"))?;
        let polls = self.safepoints.count_or(self.at.polls);
        // KVM's state does not have all that it needs to finish a delivery, such as the length of an `int3`.
        if vcpu.has_event_in_flight() || polls < self.at.polls {
            return Ok(false);
        }
        self.at.polls = polls;
        if interface.logs_preemptions() {
            let pages = self.pages.take_for_preemption().map_err(failed("preempt the guest"))?;
            let processor = Processor { vcpu, pic: self.devices.pic };
            let bytes = |number: u32| self.pages.ram().page(number as usize).expect("it was written");
            let parts = pages.len().div_ceil(Part::MAX_PAGES).max(1);
            for index in 0..parts {
                let numbers = pages.iter().skip(index * Part::MAX_PAGES).take(Part::MAX_PAGES);
                let last = (index + 1 == parts).then_some(&processor);
                let part = Part::pack(index as u32, numbers.map(|&number| (number, bytes(number))), last);
                interface.preempted(self.at, part)?;
            }
        }
        self.arrive_preempted();
        Ok(true)
    }

    /// Takes the state in which the recorded guest was preempted after this execution point.
    pub(super) fn skip_to_preemption(&mut self, parts: &[Part]) -> Result<(), Halt> {
        if parts.is_empty() {
            return Ok(());
        }
        let invalid = |source: InvalidPart| Halt::Failed { what: "replay the log", source: Box::new(source) };
        self.clear_traps().map_err(failed("remove breakpoints"))?;
        // Completing the last access may write to memory.
        self.complete_access().map_err(failed("skip to a preemption"))?;
        for part in parts {
            let contents = part.unpack().map_err(invalid)?;
            for (number, bytes) in contents.pages().filter(|(number, _)| Some(*number) != self.pages.safepoint_page()) {
                // A page that both hosts have given back must not get memory again.
                let is_equal = self.pages.ram().page(number as usize) == Some(bytes);
                if !is_equal && !self.pages.write(number as usize, bytes) {
                    return Err(invalid(InvalidPart("a page outside of memory")));
                }
            }
            if let Some(Processor { vcpu, pic }) = contents.processor {
                if !pic.is_valid() {
                    return Err(invalid(InvalidPart("no interrupt controller")));
                }
                self.devices.pic = pic;
                self.vcpu.set_state(&vcpu).map_err(failed("skip to a preemption"))?;
            }
        }
        self.vcpu.vm().forget_translations().map_err(failed("skip to a preemption"))?;
        self.pages.expect_preemptions();
        self.debugger_skips();
        self.arrive_preempted();
        Ok(())
    }

    /// A preemption counts as an exit, so that it has an execution point of its own.
    fn arrive_preempted(&mut self) {
        (self.halted, self.waiting, self.access) = (false, false, Access::None);
        self.devices.preemption.is_preempted = true;
        self.at = ExecutionPoint::new(self.at.exits + 1, self.at.polls);
        self.safepoints.set_exits(self.at.exits);
    }
}
