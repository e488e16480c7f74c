//! Starts the application: reads the PVH start info, initialises the services, calls `lockstep_main`, and ends the
//! machine with its result.

use crate::{Args, args, console, gate, memory, pv, safepoint, time};

/// `hvm_start_info`, version 1 (Xen's `start_info.h`).
#[repr(C)]
struct StartInfo {
    magic: u32,
    version: u32,
    flags: u32,
    modules: u32,
    module_list: u64,
    command_line: u64,
    rsdp: u64,
    memory_map: u64,
    memory_map_entries: u32,
    reserved: u32,
}

const START_INFO_MAGIC: u32 = 0x336e_c578;

/// A range in the memory map of `hvm_start_info`.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct MemoryRange {
    /// Physical address of its first byte.
    pub start: u64,
    /// Its length in bytes.
    pub bytes: u64,
    /// 1 is RAM, as in the E820 map.
    pub kind: u32,
    reserved: u32,
}

impl MemoryRange {
    /// An empty range.
    pub(crate) const NONE: Self = MemoryRange { start: 0, bytes: 0, kind: 0, reserved: 0 };
}

unsafe extern "Rust" {
    fn lockstep_main(args: Args) -> u8;
}

/// The first Rust function. The code in `ring0.s` enters ring 3 here.
#[unsafe(no_mangle)]
extern "C" fn runtime_start(start_info: *const StartInfo) -> ! {
    // SAFETY: as PVH defines it, ebx points to this structure. The identity map covers the first GiB. Nothing was
    // written outside the image yet, so the loader's data are intact.
    let (command_line, ranges) = unsafe {
        let info = &*start_info;
        assert!(info.magic == START_INFO_MAGIC && info.version >= 1, "no PVH start info with a memory map");
        (
            info.command_line as *const core::ffi::c_char,
            core::slice::from_raw_parts(info.memory_map as *const MemoryRange, info.memory_map_entries as usize),
        )
    };
    // SAFETY: as PVH defines it, a null-terminated string or null.
    unsafe { args::keep(command_line) };
    memory::init(ranges);
    let args = Args::new();

    pv::detect();
    safepoint::register();
    console::init();
    time::init(args.number("hz").unwrap_or(time::DEFAULT_HZ));
    if !pv::present() {
        crate::println!("no lockstep machine: the clock counts ticks, entropy is a fixed sequence");
    }

    // SAFETY: `app!` defines it with this signature.
    let code = unsafe { lockstep_main(args) };
    console::flush();
    gate::exit(code)
}
