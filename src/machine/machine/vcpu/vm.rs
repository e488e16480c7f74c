//! KVM's virtual machine and its memory slots, for both kinds of machine.

use std::sync::Arc;

use kvm_bindings::{KVM_MEM_LOG_DIRTY_PAGES, KVM_MEM_READONLY, kvm_userspace_memory_region};
use kvm_ioctls::VmFd;
use lockstep_abi::{pv, root_image};

use super::{KvmError, failed};
use crate::machine::ram::Ram;
use crate::machine::root_image::RootImage;

/// KVM's memory slots for the low and the high RAM.
const RAM_SLOTS: [u32; 2] = [0, 4];

/// The part of a virtual machine that all threads may use.
pub struct Vm {
    pub(super) fd: VmFd,
    /// In [`RAM_SLOTS`]. KVM uses it as long as the virtual machine exists.
    pub(super) ram: Ram,
    /// Slot 1, likewise.
    pub(super) root: Option<Arc<RootImage>>,
}

impl Vm {
    /// Gives the virtual machine `fd` this RAM, and no root image.
    pub(crate) fn new(fd: VmFd, ram: Ram) -> Result<Self, KvmError> {
        let vm = Vm { fd, ram, root: None };
        vm.log_written_pages(false).map(|()| vm)
    }

    pub(crate) fn fd(&self) -> &VmFd {
        &self.fd
    }

    /// Turns KVM's log of pages written by the guest on or off. Works while the guest runs, too.
    pub fn log_written_pages(&self, log: bool) -> Result<(), KvmError> {
        for (slot, bank) in RAM_SLOTS.into_iter().zip(self.ram.of_guest()) {
            let region = kvm_userspace_memory_region {
                slot,
                flags: if log { KVM_MEM_LOG_DIRTY_PAGES } else { 0 },
                guest_phys_addr: bank.start,
                memory_size: bank.bytes,
                userspace_addr: bank.host as u64,
            };
            // SAFETY: the region is one whole mapping, which `self` keeps alive at least as long as the VM.
            unsafe { self.fd.set_user_memory_region(region) }.map_err(failed("KVM_SET_USER_MEMORY_REGION"))?;
        }
        Ok(())
    }

    /// Gives the guest its root image, if it has one, or takes it away.
    pub(super) fn map_root_image(&self, is_mapped: bool) -> Result<(), KvmError> {
        let Some(root) = &self.root else { return Ok(()) };
        let region = kvm_userspace_memory_region {
            slot: 1,
            flags: KVM_MEM_READONLY,
            guest_phys_addr: root_image::BASE,
            memory_size: if is_mapped { root.id().bytes } else { 0 },
            userspace_addr: root.address(),
        };
        // SAFETY: the region is empty or the whole mapping of the image, which `self` keeps alive.
        unsafe { self.fd.set_user_memory_region(region) }.map_err(failed("KVM_SET_USER_MEMORY_REGION"))
    }

    /// Makes KVM forget its translations to the root image. Call it after the host has erased the guest's page tables:
    /// shadow page tables follow only the guest's own writes, so they would still map pages that the guest has not.
    pub fn forget_root_image_mappings(&self) -> Result<(), KvmError> {
        self.map_root_image(false)?;
        self.map_root_image(true)
    }

    /// Makes KVM and the processor forget all translations. Call it after the host has written pages that may be page
    /// tables. KVM has no call for this, but does it whenever a memory slot is deleted.
    pub fn forget_translations(&self) -> Result<(), KvmError> {
        let start = self.ram.host_address(0).ok_or(KvmError::Missing("guest memory at 0"))?;
        for memory_size in [pv::SIZE, 0] {
            let (guest_phys_addr, userspace_addr) = (pv::BASE + pv::SIZE, start as u64);
            let region =
                kvm_userspace_memory_region { slot: 3, flags: 0, guest_phys_addr, memory_size, userspace_addr };
            // SAFETY: the region lies in `ram`, and is gone before the guest runs again.
            unsafe { self.fd.set_user_memory_region(region) }.map_err(failed("KVM_SET_USER_MEMORY_REGION"))?;
        }
        Ok(())
    }

    /// The pages that the guest has written since the last call, one bit each. May include pages that were not written.
    /// Of the RAM above 3 GiB, it leaves out the words of zeros at the end.
    pub fn take_written_pages(&self) -> Result<Vec<u64>, KvmError> {
        let mut written = Vec::new();
        for (slot, bank) in RAM_SLOTS.into_iter().zip(self.ram.of_guest()) {
            let words = self.fd.get_dirty_log(slot, bank.bytes as usize).map_err(failed("KVM_GET_DIRTY_LOG"))?;
            if written.is_empty() {
                written = words;
            } else {
                written.resize(bank.first_page / 64, 0);
                written.extend(&words[..words.iter().rposition(|&word| word != 0).map_or(0, |last| last + 1)]);
            }
        }
        Ok(written)
    }
}
