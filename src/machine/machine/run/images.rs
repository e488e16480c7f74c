//! Attaches root images to the running guest, and detaches them: see [`lockstep_abi::attached_image`].

use lockstep_abi::pv;

use super::{Machine, MachineError, failed};
use crate::machine::devices::images::{Attachment, Attachments};
use crate::machine::interface::Halt;
use crate::machine::root_image;
use crate::machine::snapshot::RootImageId;

impl Machine {
    /// The images that are attached now.
    pub fn attached_images(&self) -> impl Iterator<Item = RootImageId> {
        self.devices.images.images()
    }

    /// Gives the guest the memory of an attachment.
    pub(in crate::machine) fn map_image(&mut self, attachment: Attachment) -> Result<(), MachineError> {
        Ok(self.vcpu.attach(attachment, root_image::find(attachment.image)?)?)
    }

    pub(super) fn attach(&mut self, image: RootImageId) -> Result<(), Halt> {
        let Ok(Some(attachment)) = self.devices.images.place(&self.boot, image) else { return Ok(()) };
        // An access that is pending must not depend on whether a host has completed it early.
        self.complete_access().map_err(failed("attach an image"))?;
        self.map_image(attachment).map_err(|source| Halt::Failed { what: "attach an image", source: source.into() })?;
        self.devices.images.insert(attachment);
        Ok(())
    }

    /// Empties a slot. Any other number is ignored.
    pub(super) fn detach(&mut self, slot: u64) -> Result<(), Halt> {
        let Some(Attachment { slot, .. }) = self.devices.images.in_slot(slot) else { return Ok(()) };
        // The guest's instruction and a debugger's breakpoints may lie in the image.
        let unmapped = self.complete_access().and_then(|_| self.clear_traps()).and_then(|()| self.vcpu.detach(slot));
        unmapped.map_err(failed("detach an image"))?;
        self.devices.images.remove(slot);
        Ok(())
    }

    pub(super) fn detach_all(&mut self) -> Result<(), Halt> {
        self.devices.images.clone().iter().try_for_each(|attachment| self.detach(attachment.slot.into()))
    }
}

/// Answers a read at `offset` of the paravirtual page if it is a register of a slot.
pub(super) fn describe(attachments: &Attachments, offset: u64, data: &mut [u8]) {
    let value = offset.checked_sub(pv::IMAGES).and_then(|offset| attachments.register(offset));
    if let (Some(value), Ok(register)) = (value, <&mut [u8; 8]>::try_from(data)) {
        *register = value.to_le_bytes();
    }
}
