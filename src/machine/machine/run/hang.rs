//! Ends a guest that hangs: on request, or by the [watchdog](crate::machine::watchdog).
//!
//! Both ends are logged with entries that release 0.6 has, so that every backup ends too, and nothing is restored.

use lockstep_abi::{inquiry, port, vitals};

use super::{Machine, failed, transmit};
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::interface::{EndReason, EndRequest, Halt, Inputs, Outputs};
use crate::machine::preemption::{Arrival, Stop};
use crate::machine::vcpu::RepeatedExit;
use crate::machine::vitals::Vitals;
use crate::machine::watchdog::{Progress, timeout_ns};

/// The exit status of a kernel that has panicked.
pub const PANIC_STATUS: u8 = 101;

impl Machine {
    /// The guest is overdue between two execution points, and was not preempted. `is_safe`: it runs in safe mode.
    pub(super) fn end_if_stuck<D: Inputs + Outputs>(
        &mut self,
        interface: &mut D,
        is_safe: bool,
    ) -> Result<Option<EndReason>, Halt> {
        if interface.end_request() == Some(EndRequest::Forced) {
            return Ok(Some(self.stop_in_retrospect(is_safe)));
        }
        self.end_if_hung(interface, self.devices.streams.vitals(&self.memory).as_ref(), is_safe)
    }

    /// The guest has got a tick.
    pub(super) fn check_vitals<D: Inputs + Outputs>(&mut self, interface: &mut D) -> Result<Option<EndReason>, Halt> {
        let Some(vitals) = self.devices.streams.vitals(&self.memory) else { return Ok(None) };
        interface.observe_vitals(&vitals);
        self.end_if_hung(interface, Some(&vitals), false)
    }

    fn end_if_hung<D: Inputs + Outputs>(
        &mut self,
        interface: &mut D,
        vitals: Option<&Vitals>,
        is_safe: bool,
    ) -> Result<Option<EndReason>, Halt> {
        let progress = Progress { at: self.last_passed(), heartbeat: vitals.map(Vitals::heartbeat) };
        let threshold_s = vitals.map_or(vitals::DEFAULT_THRESHOLD_S, Vitals::watchdog_threshold_s);
        let timeout_ns = timeout_ns(threshold_s, self.boot.memory_bytes);
        let Some(lockup) = self.watchdog.sample(progress, timeout_ns, || interface.used_ns()) else { return Ok(None) };
        let rip = self.vcpu.instruction_pointer();
        if self.devices.preemption.allows(rip) || !self.has_our_kernel() {
            self.watchdog.reset();
            return Ok(None);
        }
        let reason = match interface.end_request() {
            // After a crash, a restart policy would boot a VM that its operator is stopping.
            Some(_) => Some(self.stop_in_retrospect(is_safe)),
            None => self.exit_as_by_panic(interface, is_safe)?,
        };
        if reason.is_some() {
            interface.report(&format!("watchdog: the guest's kernel hangs ({lockup} at {rip:#x})"));
        }
        Ok(reason)
    }

    /// Other guests may compute for as long as they like where they forbid preemption.
    fn has_our_kernel(&self) -> bool {
        self.boot.image.windows(inquiry::MARK.len()).any(|bytes| bytes == inquiry::MARK)
    }

    /// The last safepoint or exit that the guest has passed.
    fn last_passed(&self) -> ExecutionPoint {
        ExecutionPoint::new(self.at.exits, self.safepoints.count().max(self.at.polls))
    }

    /// The last execution point that a replay can reach. No horizon lies beyond it.
    fn last_replayable(&self, is_safe: bool) -> ExecutionPoint {
        if is_safe { self.at } else { self.last_passed() }
    }

    /// Stops the guest at that point. It has made no exit since, so nobody can tell that it has run on.
    fn stop_in_retrospect(&mut self, is_safe: bool) -> EndReason {
        self.at = self.last_replayable(is_safe);
        EndReason::Stopped
    }

    /// Logs the guest's state as the safe mode does, with the exit of a panic, and makes that exit. `None`: the state is
    /// incomplete here, so the next sample tries again.
    fn exit_as_by_panic(&mut self, interface: &mut impl Outputs, is_safe: bool) -> Result<Option<EndReason>, Halt> {
        let polls = self.last_passed().polls;
        if interface.logs_preemptions() {
            if !self.complete_access().map_err(failed("complete an access"))? {
                return Ok(None);
            }
            let vcpu = self.vcpu.state().map_err(failed("log the guest's state"))?;
            if vcpu.has_event_in_flight() {
                return Ok(None);
            }
            let exit = RepeatedExit::PortWrite { port: port::DEBUG_EXIT, size: 1, data: vec![PANIC_STATUS] };
            let arrival = Arrival { polls, stop: Stop::After(exit), is_forced: self.safe_mode.is_forced() };
            self.log_state(interface, self.last_replayable(is_safe), vcpu, Some(&arrival))?;
        }
        self.at = ExecutionPoint::new(self.at.exits + 1, polls);
        self.safepoints.set_exits(self.at.exits);
        transmit(&mut self.devices, &self.memory, self.at, interface)?;
        Ok(Some(EndReason::Exit(PANIC_STATUS)))
    }
}
