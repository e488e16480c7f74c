//! What every address space has of the kernel below 4 GiB. Programs share ring 3 with it, and a pointer that was cut to 32
//! bits lands there. So only the necessary pages are mapped, with the least rights.

use lockstep_abi::inquiry::{DEBUGGER_CODE, DEBUGGER_MEMORY};
use lockstep_abi::{pv, virtio};
use lockstep_runtime::memory;

use crate::arch::entry;
use crate::memory::frames::{Frame, PAGE};
use crate::memory::page_map::{self, Access, Mapping};

// Of the linker script. Only their addresses are used.
unsafe extern "C" {
    static stack_top: u8;
    static unmapped_start: u8;
}

/// Chooses the pages, before the first address space. The boot's heap is not among them.
pub fn init() {
    let (stack_end, text) = (&raw const stack_top as u64, entry::text());
    let parts = [
        // The boot's stack, without its guard page.
        (entry::image_start() + PAGE..stack_end, Access::Write),
        (stack_end..text.end, Access::Read),
        (text.end..&raw const unmapped_start as u64, Access::Write),
    ];
    let image = parts.into_iter().flat_map(|(range, access)| {
        let pages = range.step_by(PAGE as usize);
        pages.map(move |at| (at, Mapping::new(Frame(memory::physical(at)), access, entry::is_kernel(at))))
    });
    page_map::share(image.chain(devices()));
}

fn devices() -> impl Iterator<Item = (u64, Mapping)> {
    const { assert!(pv::SIZE == PAGE && virtio::SLOTS * virtio::MMIO_STRIDE == PAGE) };
    DEBUGGER_MEMORY.step_by(PAGE as usize).chain([pv::BASE, virtio::MMIO_BASE]).map(|at| {
        let execute = at == DEBUGGER_CODE;
        (at, Mapping::new(Frame(at), if execute { Access::Read } else { Access::Write }, execute))
    })
}
