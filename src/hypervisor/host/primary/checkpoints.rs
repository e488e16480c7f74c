//! The primary's part in checkpoints beyond the transfer: the last one before the guest leaves, and the first one after
//! it has arrived by a switch.

use std::time::Duration;

use lockstep_machine::machine::interface::Control;
use lockstep_machine::machine::pages::DirtyLog;
use lockstep_replication::Method;
use lockstep_replication::output_gate::{Gated, Protection};

use super::Driver;
use crate::migration::VmHandle;
use crate::migration::checkpoints::Checkpoints;
use crate::migration::source::{Pause, Source};

impl Driver<'_> {
    /// Begins to send the guest's state, and then checkpoints if the backup gets them. `missing`: the backup has handed
    /// the guest over, and lacks only these pages.
    pub(super) fn begin_source(&mut self, transfer: u64, vm: VmHandle, missing: Option<DirtyLog>) {
        let (outgoing, backends) = (self.role.recording.outgoing.clone(), self.host.backends.clone());
        let schedule = outgoing.schedule().filter(|_| missing.is_some()).unwrap_or_default();
        let mut settings = self.host.transfer;
        if let Method::Checkpoint { every_ms } = self.host.settings.method {
            settings.checkpoint_every = Some(Duration::from_millis(every_ms));
            outgoing.set_schedule(schedule.clone());
        }
        let (events, switches) = (vm.events.clone(), schedule.clone());
        let at_pause = move |pause| {
            outgoing.cut();
            match pause {
                Pause::Transfer { entries } => backends.set_protection(Protection::HeldFrom(entries)),
                Pause::Checkpoint => outgoing.join(),
            }
            // The guest takes this event before it runs on, so the backup has nothing to execute.
            if switches.take_switch() {
                events.control(Control::Switch);
            }
        };
        let (checkpoints, disk) = (Checkpoints { schedule, missing }, self.host.backends.disk.clone());
        self.role.source = Some(Source::begin(transfer, vm, disk, settings, checkpoints, at_pause));
    }

    /// Makes the guest pause for a switch; with checkpoints, right after the next one.
    pub(super) fn park_for_switch(&self) {
        match self.role.recording.outgoing.schedule() {
            Some(schedule) => schedule.demand_switch(),
            None => self.role.recording.events.control(Control::Switch),
        }
    }

    /// The backup is lost. The protocol expects the guest to pause for a switch all the same, and then takes it back.
    pub(super) fn cancel_source(&mut self) {
        self.role.source.iter_mut().for_each(Source::cancel);
        if self.role.recording.outgoing.schedule().is_some_and(|schedule| schedule.take_switch()) {
            self.role.recording.events.control(Control::Switch);
        }
    }
}
