//! What Linux programs need of the host's processor, and what helps if it lacks that.

use std::arch::x86_64::{__cpuid, __cpuid_count};

use nix::libc;

use super::cpuid::{FSGSBASE, HYPERVISOR};

/// Leaf 1 `ecx`: the processor has XSAVE, and the kernel has turned it on.
const XSAVE: u32 = lockstep_abi::cpu::XSAVE;
const OSXSAVE: u32 = 1 << 27;

/// Whether the kernel lets processes use FSGSBASE.
pub(super) fn has_fsgsbase() -> bool {
    const FSGSBASE_IS_ON: u64 = 2;
    // SAFETY: reads a number that the kernel has given to this process.
    unsafe { libc::getauxval(libc::AT_HWCAP2) & FSGSBASE_IS_ON != 0 }
}

/// Whether processes can use FSGSBASE and XSAVE.
pub fn are_met() -> bool {
    has_fsgsbase() && __cpuid(1).ecx & OSXSAVE != 0
}

/// Whether this host is itself a virtual machine.
pub fn is_in_vm() -> bool {
    __cpuid(1).ecx & HYPERVISOR != 0
}

/// What this host lacks unless they [are met](are_met), with the remedy.
pub fn lacking() -> &'static str {
    let has_fsgsbase = __cpuid(0).eax >= 7 && __cpuid_count(7, 0).ebx & FSGSBASE != 0;
    match (has_fsgsbase && __cpuid(1).ecx & XSAVE != 0, is_in_vm()) {
        (true, _) => {
            "a kernel that turns FSGSBASE and XSAVE on (Linux 5.9 or later, without `nofsgsbase` and `noxsave`)"
        }
        (false, true) => {
            "a processor with FSGSBASE and XSAVE (this host is a VM: set its processor type to `host`, in Proxmox VE \
             under Hardware > Processors, then shut it down and start it)"
        }
        (false, false) => {
            "a processor with FSGSBASE and XSAVE (from Intel's Ivy Bridge and Goldmont, and AMD's Steamroller)"
        }
    }
}
