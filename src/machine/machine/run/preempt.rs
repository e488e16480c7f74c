//! Logs the state of a guest that reaches no execution point by itself, or runs in
//! [safe mode](crate::machine::safe_mode), and takes that state in a replay: see
//! [`preemption`](crate::machine::preemption).

use lockstep_abi::cpu::host;

use super::{Access, Machine, failed};
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::interface::{Halt, Inputs, Outputs};
use crate::machine::preemption::{Arrival, InvalidPart, Part, Processor, Stop};
use crate::machine::processors;
use crate::machine::revision::Revision;
use crate::machine::vcpu::RepeatedExit;
use crate::machine::vcpu_state::VcpuState;

/// What follows in a replay that has taken a state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// The events of an execution point.
    Events,
    /// The exit that the recorded guest has made there.
    Exit,
}

impl Machine {
    /// Makes the place where a signal has interrupted the guest an execution point. Returns false if that is not
    /// possible here, or too expensive yet: the guest runs on, and is interrupted again.
    /// `is_safe`: it runs in safe mode.
    pub(super) fn preempt(
        &mut self,
        interface: &mut impl Outputs,
        is_safe: bool,
        deferred_until: &mut Option<std::time::Instant>,
    ) -> Result<bool, Halt> {
        if self.revision < Revision::V5 || !self.devices.preemption.allows(self.vcpu.instruction_pointer()) {
            return Ok(false);
        }
        if !is_safe
            && interface.logs_preemptions()
            && self.pages.defers_preemption(deferred_until).map_err(failed("preempt the guest"))?
        {
            return Ok(false);
        }
        let vcpu = self.vcpu.state().map_err(failed("preempt the guest"))?;
        let polls = self.safepoints.count_or(self.at.polls);
        // KVM's state does not have all that it needs to finish a delivery, such as the length of an `int3`.
        if vcpu.has_event_in_flight() || polls < self.at.polls {
            return Ok(false);
        }
        if is_safe {
            self.log_arrival(interface, vcpu, polls, Stop::Preempted)?;
        } else if interface.logs_preemptions() {
            self.log_state(interface, ExecutionPoint::new(self.at.exits, polls), vcpu, None)?;
        }
        self.arrive_preempted(polls);
        Ok(true)
    }

    /// The guest has given [its hint](lockstep_abi::pv::LONG_LOOP).
    pub(super) fn before_long_loop<D: Inputs + Outputs>(&mut self, resumes: bool, interface: &D) -> Result<(), Halt> {
        if !self.may_log_states(interface) {
            return Ok(());
        }
        self.pages.before_long_loop(resumes).map_err(failed("empty the dirty log"))
    }

    fn may_log_states<D: Inputs + Outputs>(&self, interface: &D) -> bool {
        self.digest.is_some() && interface.logs_preemptions() && interface.is_live() && self.revision >= Revision::V5
    }

    /// Whether the guest runs to its next execution point in safe mode.
    pub(super) fn begin_in_safe_mode<D: Inputs + Outputs>(&mut self, interface: &D) -> Result<bool, Halt> {
        let is_possible = self.may_log_states(interface);
        let traps = self.vcpu.description().host & host::SOFTWARE == 0 && !processors::is_software();
        // An instruction that has read from a device makes its other accesses in the replay too.
        let is_safe = self.safe_mode.decide(self.devices.streams, is_possible, traps)
            && self.complete_access().map_err(failed("complete an access"))?;
        self.safepoints.set_skipped(is_safe);
        Ok(is_safe)
    }

    /// Logs the state at the last exit, which the next run returns again. `None`: that exit is a read.
    pub(super) fn log_exit(
        &mut self,
        interface: &mut impl Outputs,
        exit: Option<RepeatedExit>,
        least_count: u64,
    ) -> Result<(), Halt> {
        if matches!(exit, Some(RepeatedExit::PortWrite { .. } | RepeatedExit::MmioWrite { .. })) {
            self.vcpu.finish_instruction().map_err(failed("complete an access"))?;
        }
        let vcpu = self.vcpu.state().map_err(failed("log the guest's state"))?;
        let polls = self.safepoints.count_or(least_count);
        self.log_arrival(interface, vcpu, polls, exit.clone().map_or(Stop::BeforeRead, Stop::After))?;
        match exit {
            Some(exit) => self.vcpu.repeat(exit),
            None => self.vcpu.repeat_read(),
        }
        Ok(())
    }

    fn log_arrival(
        &mut self,
        interface: &mut impl Outputs,
        vcpu: VcpuState,
        polls: u64,
        stop: Stop,
    ) -> Result<(), Halt> {
        let arrival = Arrival { polls, stop, is_forced: self.safe_mode.is_forced() };
        self.log_state(interface, self.at, vcpu, Some(&arrival))?;
        self.safepoints.set_skipped(false);
        Ok(())
    }

    /// Logs the state that a replay takes at `at`.
    pub(super) fn log_state(
        &mut self,
        interface: &mut impl Outputs,
        at: ExecutionPoint,
        vcpu: VcpuState,
        arrival: Option<&Arrival>,
    ) -> Result<(), Halt> {
        let pages = self.pages.take_for_preemption(arrival.is_none()).map_err(failed("log the guest's state"))?;
        let is_checked = self.revision >= Revision::V6 && self.safe_mode.checks_states();
        let other_pages = is_checked.then(|| self.digest_without(&pages)).flatten();
        let processor = Processor { vcpu, pic: self.devices.pic };
        let bytes = |number: u32| self.pages.ram().page(number as usize).expect("it was written");
        let parts = pages.len().div_ceil(Part::MAX_PAGES).max(1);
        (0..parts).try_for_each(|index| {
            let numbers = pages.iter().skip(index * Part::MAX_PAGES).take(Part::MAX_PAGES);
            let last = (index + 1 == parts).then_some((&processor, other_pages, arrival));
            interface.preempted(at, Part::pack(index as u32, numbers.map(|&number| (number, bytes(number))), last))
        })
    }

    /// The digest of all memory but these pages. The written pages must have been collected.
    fn digest_without(&mut self, pages: &[u32]) -> Option<u128> {
        let (digest, skipped) = (self.digest.as_mut()?, self.pages.safepoint_page());
        let read = |page| self.pages.ram().page(page).filter(|_| Some(page as u32) != skipped);
        digest.update(&self.pages.take_collected_for_digest(), read);
        Some(digest.without(pages))
    }

    /// Whether the pages that a state does not carry are the same here, as far as it says. Otherwise loading it would
    /// merge two memories into one that no execution has had.
    pub(super) fn has_other_pages_of(&mut self, parts: &[Part]) -> Result<bool, Halt> {
        let Some((last, earlier)) = parts.split_last().filter(|_| self.revision >= Revision::V6) else {
            return Ok(true);
        };
        let last = last.unpack().map_err(invalid)?;
        let Some(logged) = last.other_pages else { return Ok(true) };
        let mut carried = Vec::from_iter(last.pages().map(|(number, _)| number));
        for part in earlier {
            carried.extend(part.unpack().map_err(invalid)?.pages().map(|(number, _)| number));
        }
        self.clear_traps().map_err(failed("remove breakpoints"))?;
        self.complete_access().map_err(failed("complete an access"))?;
        self.pages.take_for_preemption(false).map_err(failed("compare a preemption"))?;
        Ok(self.digest_without(&carried).is_none_or(|own| own == logged))
    }

    /// Takes the state in which the recorded guest has stopped after this execution point.
    pub(super) fn skip_to_preemption(&mut self, parts: &[Part]) -> Result<Next, Halt> {
        if parts.is_empty() {
            return Ok(Next::Events);
        }
        self.clear_traps().map_err(failed("remove breakpoints"))?;
        // Completing the last access may write to memory.
        self.complete_access().map_err(failed("skip to a preemption"))?;
        let mut arrival = None;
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
            arrival = contents.arrival;
        }
        self.vcpu.flush_tlb().map_err(failed("skip to a preemption"))?;
        self.pages.expect_preemptions();
        self.debugger_skips();
        let Some(Arrival { polls, stop, is_forced }) = arrival else {
            self.arrive_preempted(self.at.polls);
            return Ok(Next::Events);
        };
        self.safe_mode.set_forced(is_forced);
        self.safepoints.set_count(polls);
        match stop {
            Stop::Preempted => {
                self.arrive_preempted(polls);
                return Ok(Next::Events);
            }
            Stop::BeforeRead => self.vcpu.request_window(false),
            Stop::After(exit) => self.vcpu.repeat(exit),
        }
        (self.halted, self.waiting, self.access) = (false, false, Access::None);
        Ok(Next::Exit)
    }

    /// A preemption counts as an exit, so that it has an execution point of its own.
    fn arrive_preempted(&mut self, polls: u64) {
        (self.halted, self.waiting, self.access) = (false, false, Access::None);
        self.devices.preemption.is_preempted = true;
        self.at = ExecutionPoint::new(self.at.exits + 1, polls);
        self.safepoints.set_exits(self.at.exits);
    }
}

fn invalid(source: InvalidPart) -> Halt {
    Halt::Failed { what: "replay the log", source: Box::new(source) }
}
