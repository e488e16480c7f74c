//! Guest memory at virtual addresses, as the running program sees it.

use std::ptr::NonNull;
use vm_memory::GuestAddress;

use super::{KvmError, Vcpu};
use crate::machine::safepoint::PAGE;

/// The bits of a page table entry that have an address.
const FRAME: u64 = 0x000f_ffff_ffff_f000;

impl Vcpu {
    /// Reads memory at a virtual address. Returns how many bytes there are before the first page that the guest has not
    /// mapped.
    pub fn read_virtual(&self, address: u64, bytes: &mut [u8]) -> usize {
        self.read_pages(address, bytes, |at| self.physical(at))
    }

    /// The same, also from pages that the kernel of Linux programs has hidden as tripwires.
    pub(in crate::machine) fn read_also_hidden(&self, address: u64, bytes: &mut [u8]) -> usize {
        let hidden = |at| self.program_physical_in(self.processor.sregs().ok()?.cr3, at);
        self.read_pages(address, bytes, |at| self.physical(at).or_else(|| hidden(at)))
    }

    /// The same with another translation to guest-physical addresses.
    pub(in crate::machine) fn read_pages(
        &self,
        address: u64,
        bytes: &mut [u8],
        physical: impl Fn(u64) -> Option<u64>,
    ) -> usize {
        let mut read = 0;
        while read < bytes.len() {
            let Some(at) = address.checked_add(read as u64) else { break };
            let length = (bytes.len() - read).min((PAGE - at % PAGE) as usize);
            if !physical(at).is_some_and(|physical| self.read_physical(physical, &mut bytes[read..read + length])) {
                break;
            }
            read += length;
        }
        read
    }

    /// Reads bytes of one page of RAM or of an image. Returns false if there is none.
    pub(in crate::machine) fn read_physical(&self, address: u64, bytes: &mut [u8]) -> bool {
        self.vm.ram.read(GuestAddress(address), bytes)
            || self.vm.image_at(address).is_some_and(|(image, offset)| {
                let contents = image.contents()[offset as usize..].get(..bytes.len());
                contents.map(|contents| bytes.copy_from_slice(contents)).is_some()
            })
    }

    /// The entry that maps a virtual address in the address space with this top page table, and the size of its page. A
    /// page that a program has made inaccessible counts too: its entry keeps the frame.
    fn walk(&self, page_map: u64, address: u64) -> Option<(u64, u64)> {
        const LARGE: u64 = 0x80;
        let mut table = (address >> 47 == 0).then_some(page_map)?;
        for shift in [39, 30, 21, 12] {
            let mut entry = [0; 8];
            self.vm.ram.read(GuestAddress((table & FRAME) + 8 * (address >> shift & 511)), &mut entry);
            table = Some(u64::from_le_bytes(entry)).filter(|&entry| entry != 0)?;
            if shift == 12 || table & LARGE != 0 {
                return Some((table, 1 << shift));
            }
        }
        None
    }

    /// The guest-physical address behind a virtual one in the address space with this top page table.
    pub(in crate::machine) fn physical_in(&self, page_map: u64, address: u64) -> Option<u64> {
        self.walk(page_map, address).map(|(entry, bytes)| (entry & FRAME) + address % bytes)
    }

    /// The same without the direct map of the kernel of Linux programs, which has large pages.
    pub(in crate::machine) fn program_physical_in(&self, page_map: u64, address: u64) -> Option<u64> {
        self.walk(page_map, address)
            .filter(|(_, bytes)| *bytes == PAGE)
            .and_then(|_| self.physical_in(page_map, address))
    }

    /// Whether this address is mapped, but not as code.
    pub(super) fn is_data(&self, page_map: u64, address: u64) -> bool {
        const NO_EXECUTE: u64 = 1 << 63;
        self.walk(page_map, address).is_some_and(|(entry, _)| entry & NO_EXECUTE != 0)
    }

    /// Whether the running program can fetch code at this address without a page fault.
    pub(in crate::machine) fn is_executable(&self, address: u64) -> Result<bool, KvmError> {
        Ok(self.physical(address).is_some() && !self.is_data(self.processor.sregs()?.cr3, address))
    }

    /// Where this process can write the byte at a virtual address. In an image, only this guest sees the
    /// change.
    pub(super) fn writable(&self, address: u64) -> Option<NonNull<u8>> {
        let physical = self.physical(address)?;
        match self.vm.ram.pages_at(physical, 1) {
            Some(pages) => {
                NonNull::new(self.vm.ram.host_address(pages.start)?.wrapping_add((physical % PAGE) as usize))
            }
            None => self.vm.writable_in_image(physical),
        }
    }

    /// The guest-physical address behind a virtual one; `None` if the guest has mapped nothing there.
    pub(crate) fn physical(&self, address: u64) -> Option<u64> {
        self.processor.physical(address)
    }
}
