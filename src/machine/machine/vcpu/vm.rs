//! A virtual machine's memory as its back end maps it, for both kinds of machine.

use std::ptr::NonNull;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kvm_bindings::{KVM_MEM_LOG_DIRTY_PAGES, KVM_MEM_READONLY, kvm_userspace_memory_region};
use kvm_ioctls::VmFd;
use lockstep_abi::{pv, root_image};
use nix::sys::mman::{ProtFlags, mprotect};
use vm_memory::MmapRegion;

use super::{KvmError, failed, kvm};
use crate::machine::devices::images::{Attachment, Attachments};
use crate::machine::process::{Opened, Spaces};
use crate::machine::processors;
use crate::machine::ram::Ram;
use crate::machine::root_image::RootImage;
use crate::machine::safepoint::PAGE;

/// KVM's memory slots for the low and the high RAM.
const RAM_SLOTS: [u32; 2] = [0, 4];
/// KVM's memory slot for the attached image in slot 0. The others follow.
const FIRST_IMAGE_SLOT: u32 = 5;

/// The part of a virtual machine that all threads may use.
pub struct Vm {
    host: Host,
    /// Reading KVM's log of written pages does not empty it.
    keeps_log: bool,
    /// It is known that only the processor's TLB has copies of the guest's page tables.
    pub(super) has_nested_paging: bool,
    /// In [`RAM_SLOTS`]. KVM uses it as long as the virtual machine exists.
    pub(super) ram: Ram,
    /// Slot 1, likewise.
    root: Option<Arc<RootImage>>,
    /// From [`FIRST_IMAGE_SLOT`] on, likewise.
    attached: Mutex<Vec<(Attachment, Arc<RootImage>)>>,
}

enum Host {
    Kvm(VmFd),
    Process(Arc<Spaces>),
}

impl Vm {
    /// Gives the virtual machine `fd` this RAM, and no root image.
    pub(crate) fn new(fd: VmFd, ram: Ram) -> Result<Self, KvmError> {
        let vm = Vm {
            host: Host::Kvm(fd),
            keeps_log: false,
            has_nested_paging: false,
            ram,
            root: None,
            attached: Mutex::default(),
        };
        vm.log_written_pages(false).map(|()| vm)
    }

    /// KVM gets the RAM at the first call of [`log_written_pages`](Self::log_written_pages).
    pub(super) fn in_kvm(fd: VmFd, ram: Ram, root: Option<Arc<RootImage>>) -> Result<Self, KvmError> {
        let (keeps_log, has_nested_paging) = (kvm::keep_dirty_log(&fd), processors::has_nested_paging());
        let vm = Vm { host: Host::Kvm(fd), keeps_log, has_nested_paging, ram, root, attached: Mutex::default() };
        vm.map_root_image(true).map(|()| vm)
    }

    pub(super) fn in_processes(spaces: Arc<Spaces>, ram: Ram, root: Option<Arc<RootImage>>) -> Self {
        Vm {
            host: Host::Process(spaces),
            keeps_log: false,
            has_nested_paging: false,
            ram,
            root,
            attached: Mutex::default(),
        }
    }

    /// # Panics
    /// If it is not in KVM.
    pub(crate) fn fd(&self) -> &VmFd {
        match &self.host {
            Host::Kvm(fd) => fd,
            Host::Process(_) => panic!("this machine is not in KVM"),
        }
    }

    /// Turns the log of pages written by the guest on or off. Works while the guest runs, too.
    pub(crate) fn log_written_pages(&self, log: bool) -> Result<(), KvmError> {
        if let Host::Process(spaces) = &self.host {
            spaces.log_written_pages(log);
            return Ok(());
        }
        for (slot, bank) in RAM_SLOTS.into_iter().zip(self.ram.of_guest()) {
            let region = kvm_userspace_memory_region {
                slot,
                flags: if log { KVM_MEM_LOG_DIRTY_PAGES } else { 0 },
                guest_phys_addr: bank.start,
                memory_size: bank.bytes,
                userspace_addr: bank.host as u64,
            };
            // SAFETY: the region is one whole mapping, which `self` keeps alive at least as long as the VM.
            unsafe { self.fd().set_user_memory_region(region) }.map_err(failed("KVM_SET_USER_MEMORY_REGION"))?;
        }
        Ok(())
    }

    /// Gives the guest its root image, if it has one, or takes it away.
    fn map_root_image(&self, is_mapped: bool) -> Result<(), KvmError> {
        self.root.as_ref().map_or(Ok(()), |root| self.map_image(1, root_image::BASE, root, is_mapped))
    }

    /// Sets or deletes the memory slot of an image. `self` must keep the image while it is mapped.
    fn map_image(&self, slot: u32, start: u64, image: &RootImage, is_mapped: bool) -> Result<(), KvmError> {
        let region = kvm_userspace_memory_region {
            slot,
            flags: KVM_MEM_READONLY,
            guest_phys_addr: start,
            memory_size: if is_mapped { image.id().bytes } else { 0 },
            userspace_addr: image.address(),
        };
        // SAFETY: the region is empty or the whole mapping of the image, which `self` keeps alive.
        unsafe { self.fd().set_user_memory_region(region) }.map_err(failed("KVM_SET_USER_MEMORY_REGION"))
    }

    fn attached(&self) -> MutexGuard<'_, Vec<(Attachment, Arc<RootImage>)>> {
        // A panic elsewhere cannot leave a partial entry.
        self.attached.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The attached images that are mapped now.
    pub(in crate::machine) fn attachments(&self) -> Attachments {
        let mut all = Attachments::default();
        self.attached().iter().for_each(|(attachment, _)| all.insert(*attachment));
        all
    }

    pub(super) fn attach(&self, attachment: Attachment, image: Arc<RootImage>) -> Result<(), KvmError> {
        if let Host::Kvm(_) = self.host {
            self.map_image(FIRST_IMAGE_SLOT + u32::from(attachment.slot), attachment.start, &image, true)?;
        }
        self.attached().push((attachment, image));
        Ok(())
    }

    pub(super) fn detach(&self, slot: u8) -> Result<(), KvmError> {
        let found = self.attached().iter().find(|(attachment, _)| attachment.slot == slot).cloned();
        if let (Host::Kvm(_), Some((attachment, image))) = (&self.host, &found) {
            self.map_image(FIRST_IMAGE_SLOT + u32::from(slot), attachment.start, image, false)?;
        }
        self.attached().retain(|(attachment, _)| attachment.slot != slot);
        Ok(())
    }

    /// The image that has this guest-physical address, and the offset in it.
    pub(super) fn image_at(&self, address: u64) -> Option<(Arc<RootImage>, u64)> {
        let has_it = |start: u64, image: &Arc<RootImage>| {
            let offset = address.checked_sub(start).filter(|offset| *offset < image.id().bytes)?;
            Some((image.clone(), offset))
        };
        let in_root = self.root.as_ref().and_then(|root| has_it(root_image::BASE, root));
        in_root.or_else(|| self.attached().iter().find_map(|(attachment, image)| has_it(attachment.start, image)))
    }

    /// Makes KVM forget its translations to the root image. Call it after the host has erased the guest's page tables:
    /// shadow page tables follow only the guest's own writes, so they would still map pages that the guest has not.
    pub(crate) fn forget_root_image_mappings(&self) -> Result<(), KvmError> {
        if let Host::Process(_) = self.host {
            return self.forget_translations();
        }
        self.map_root_image(false)?;
        self.map_root_image(true)
    }

    /// Makes KVM and the processor forget all translations. Call it after the host has written pages that may be page
    /// tables. KVM has no call for this, but does it whenever a memory slot is deleted.
    pub(crate) fn forget_translations(&self) -> Result<(), KvmError> {
        if let Host::Process(spaces) = &self.host {
            spaces.forget_translations();
            return Ok(());
        }
        let start = self.ram.host_address(0).ok_or(KvmError::Missing("guest memory at 0"))?;
        for memory_size in [pv::SIZE, 0] {
            let (guest_phys_addr, userspace_addr) = (pv::BASE + pv::SIZE, start as u64);
            let region =
                kvm_userspace_memory_region { slot: 3, flags: 0, guest_phys_addr, memory_size, userspace_addr };
            // SAFETY: the region lies in `ram`, and is gone before the guest runs again.
            unsafe { self.fd().set_user_memory_region(region) }.map_err(failed("KVM_SET_USER_MEMORY_REGION"))?;
        }
        Ok(())
    }

    /// The pages that the guest has written since the log was emptied, one bit each, and those of them that copiers do
    /// not need now. May include pages that were not written. Of the RAM above 3 GiB, it leaves out the words of zeros
    /// at the end. Unless it `empties` the log, the pages stay there if the host can do that, so that the next writes
    /// to them cost no fault. The guest must not run then.
    pub(crate) fn read_log(&self, empties: bool) -> Result<(Vec<u64>, Vec<usize>), KvmError> {
        match &self.host {
            Host::Process(spaces) => Ok(spaces.read_log(empties)),
            Host::Kvm(_) => Ok((self.read_dirty_log(empties)?, Vec::new())),
        }
    }

    /// No pages are [opened](Self::opened) before this time.
    pub(in crate::machine) fn log_exactly_until(&self, end: std::time::Instant) {
        if let Host::Process(spaces) = &self.host {
            spaces.log_exactly_until(end);
        }
    }

    /// The pages that count as written without a fault, if the back end has such.
    pub(in crate::machine) fn opened(&self) -> Option<&Opened> {
        if let Host::Process(spaces) = &self.host { Some(&spaces.opened) } else { None }
    }

    fn read_dirty_log(&self, empties: bool) -> Result<Vec<u64>, KvmError> {
        let mut written = Vec::new();
        for (slot, bank) in RAM_SLOTS.into_iter().zip(self.ram.of_guest()) {
            let words = self.fd().get_dirty_log(slot, bank.bytes as usize).map_err(failed("KVM_GET_DIRTY_LOG"))?;
            let used = &words[..words.iter().rposition(|&word| word != 0).map_or(0, |last| last + 1)];
            if empties && self.keeps_log && !used.is_empty() {
                kvm::clear_dirty_log(self.fd(), slot, used, bank.bytes / PAGE)?;
            }
            if written.is_empty() {
                written = words;
            } else {
                written.resize(bank.first_page / 64, 0);
                written.extend(used);
            }
        }
        Ok(written)
    }

    /// Makes a run [fail](super::Vcpu::is_memory_fault) before the guest writes to one of these pages, or ends that. In
    /// between, the host must not write to them either.
    pub(in crate::machine) fn protect(&self, pages: &[usize], is_protected: bool) -> Result<(), KvmError> {
        if let Host::Process(spaces) = &self.host {
            spaces.protect(pages, is_protected);
            return Ok(());
        }
        let rights = if is_protected { ProtFlags::PROT_READ } else { ProtFlags::PROT_READ | ProtFlags::PROT_WRITE };
        for frame in pages.iter().filter_map(|&page| NonNull::new(self.ram.host_address(page)?.cast())) {
            // SAFETY: a page of guest memory, which stays readable.
            unsafe { mprotect(frame, PAGE as usize, rights) }
                .map_err(|error| KvmError::Failed { what: "mprotect, error", code: error as u64 })?;
        }
        Ok(())
    }

    /// Gives the guest memory at an address that has none. Digests and copies leave it out.
    ///
    /// # Safety
    /// The guest must not run after the result is dropped.
    pub(super) unsafe fn add_debugger_memory(&self, address: u64, bytes: usize) -> Result<MmapRegion, KvmError> {
        const MISSING: KvmError = KvmError::Missing("memory for breakpoints");
        if let Host::Process(spaces) = &self.host {
            return spaces.add_debugger_memory(address, bytes).ok_or(MISSING);
        }
        let memory = MmapRegion::new(bytes).map_err(|_| MISSING)?;
        let region = kvm_userspace_memory_region {
            slot: 2,
            flags: 0,
            guest_phys_addr: address,
            memory_size: bytes as u64,
            userspace_addr: memory.as_ptr() as u64,
        };
        // SAFETY: the region is the whole mapping, which the caller keeps.
        unsafe { self.fd().set_user_memory_region(region) }.map_err(failed("KVM_SET_USER_MEMORY_REGION"))?;
        Ok(memory)
    }

    /// Where this process can change a byte of an image, but not its file.
    pub(super) fn writable_in_image(&self, address: u64) -> Option<NonNull<u8>> {
        match &self.host {
            Host::Kvm(_) => self.image_at(address).and_then(|(image, offset)| image.writable(offset)),
            Host::Process(spaces) => spaces.writable_in_image(address),
        }
    }
}
