//! Captures, resets and digests the state of the machine.

use super::{Access, Machine, failed};
use crate::machine::digest::Digest;
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::interface::{Halt, Outputs};
use crate::machine::revision::Revision;
use crate::machine::snapshot::{MachineState, STATE_VERSION, SafepointState};
use crate::machine::vcpu::KvmError;
use crate::machine::{boot, root_image};

impl Machine {
    /// Hands out the state, here or at the next execution point between two instructions.
    pub(super) fn capture(&mut self, interface: &mut impl Outputs) -> Result<(), Halt> {
        match self.state().map_err(failed("capture the machine's state"))? {
            Some(state) => {
                self.pages.begin_stretch();
                interface.captured(self.at, Box::new(state))
            }
            None => {
                self.capture_due = true;
                Ok(())
            }
        }
    }

    /// The current state without memory. `None` in the middle of an instruction.
    pub(in crate::machine) fn state(&mut self) -> Result<Option<MachineState>, KvmError> {
        self.clear_traps()?;
        if !self.complete_access()? {
            return Ok(None);
        }
        Ok(Some(MachineState {
            version: STATE_VERSION,
            exits: self.at.exits,
            polls: self.at.polls,
            halted: self.halted,
            waiting: self.waiting,
            paused: self.paused,
            safepoints: self.safepoints.page().map(|page| SafepointState { page, count: self.safepoints.count() }),
            vcpu: self.vcpu.state()?,
            devices: self.devices.state(),
        }))
    }

    /// Resets the machine to its boot. This counts as one exit, so it has an execution point of its own.
    pub(super) fn reset(&mut self) -> Result<(), Halt> {
        self.clear_traps().map_err(failed("remove breakpoints"))?;
        self.detach_all()?;
        // Reset the processor first: completing its last access may still write to memory, which is cleared below.
        self.vcpu.set_state(&self.power_on_state).map_err(failed("reset the processor"))?;
        self.access = Access::None;
        self.safepoints.forget_page();
        self.safe_mode.set_forced(false);
        // The host has written it without a record.
        self.pages.mark([self.devices.pv.safepoint_page; 2]);
        let reload = || -> Result<u64, Box<dyn std::error::Error + Send + Sync>> {
            self.pages.discard_all()?;
            Ok(boot::load_as(self.revision, &self.boot, &self.memory)?)
        };
        let entry = reload().map_err(|source| Halt::Failed { what: "load the guest's image again", source })?;
        // KVM has dropped its translations to the memory when that was cleared.
        let mut settings = self.boot.command_line.split(' ').take_while(|word| *word != "--");
        if settings.any(|setting| setting == root_image::REMAP_AT_RESET) {
            self.vcpu.vm().forget_root_image_mappings().map_err(failed("map the root image again"))?;
        }
        self.vcpu.enter_at(entry).map_err(failed("reset the processor"))?;
        if self.devices.pv.new_code {
            self.vcpu.set_new_code(false);
        }
        self.devices.reset(self.boot.net, self.boot.disk);
        (self.halted, self.waiting) = (false, false);
        let before = self.at;
        self.at = ExecutionPoint::new(before.exits + 1, 0);
        self.debugger_resets(before);
        self.safepoints.set_exits(self.at.exits);
        Ok(())
    }

    /// A digest of the whole machine at this execution point.
    pub(super) fn digest(&mut self) -> Result<Digest, KvmError> {
        self.complete_access()?;
        self.clear_traps()?;
        let safepoint_page = self.safepoints.page().map(|address| (address >> 12) as usize);
        let (memory, pages) = match &mut self.digest {
            None => (0, Vec::new()),
            Some(digest) => {
                // Earlier revisions hash the last event whose delivery has faulted, so replays need the same faults.
                let dirty = self.pages.take_for_digest(self.revision >= Revision::V5)?;
                let pages = digest.update(&dirty, |page| {
                    if Some(page) == safepoint_page { None } else { self.pages.ram().page(page) }
                });
                self.pages.choose_logging(dirty, digest.changed())?;
                (digest.total(), pages)
            }
        };
        Ok(Digest {
            memory,
            registers: self.registers_for_digest()?,
            system: self.vcpu.system_hash(self.revision)?,
            fpu: self.vcpu.fpu_hash()?,
            devices: self.devices.digest_as(self.revision),
            pages,
        })
    }
}
