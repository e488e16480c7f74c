//! Guest memory at virtual addresses, as the running program sees it.

use lockstep_abi::root_image;
use std::ptr::NonNull;
use vm_memory::GuestAddress;

use super::Vcpu;
use crate::machine::safepoint::PAGE;

impl Vcpu {
    /// Reads memory at a virtual address. Returns how many bytes there are before the first page that the guest has not
    /// mapped.
    pub fn read_virtual(&self, address: u64, bytes: &mut [u8]) -> usize {
        let mut read = 0;
        while read < bytes.len() {
            let Some(at) = address.checked_add(read as u64) else { break };
            let length = (bytes.len() - read).min((PAGE - at % PAGE) as usize);
            let part = &mut bytes[read..read + length];
            let Some(physical) = self.physical(at) else { break };
            let in_image = physical.checked_sub(root_image::BASE).and_then(|offset| {
                let offset = usize::try_from(offset).ok()?;
                self.vm.root.as_ref()?.contents().get(offset..offset.checked_add(length)?)
            });
            match in_image {
                Some(contents) => part.copy_from_slice(contents),
                None if self.vm.ram.read(GuestAddress(physical), part) => {}
                None => break,
            }
            read += length;
        }
        read
    }

    /// Where this process can write the byte at a virtual address. In the root image, only this process sees the
    /// change.
    pub(super) fn writable(&self, address: u64) -> Option<NonNull<u8>> {
        let physical = self.physical(address)?;
        match self.vm.ram.pages_at(physical, 1) {
            Some(pages) => {
                NonNull::new(self.vm.ram.host_address(pages.start)?.wrapping_add((physical % PAGE) as usize))
            }
            None => self.vm.root.as_ref()?.writable(physical.checked_sub(root_image::BASE)?),
        }
    }

    /// The guest-physical address behind a virtual one; `None` if the guest has mapped nothing there.
    pub fn physical(&self, address: u64) -> Option<u64> {
        self.fd.translate_gva(address).ok().filter(|found| found.valid != 0).map(|found| found.physical_address)
    }
}
