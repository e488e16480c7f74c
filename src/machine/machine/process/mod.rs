//! The back end `process`: the deterministic machine's processor without KVM.
//!
//! Ring 3 runs natively in *stubs*: sandboxed processes whose address space has nothing but pages of the guest. Whatever
//! traps there comes to the vCPU's thread, which interprets ring 0 and the instructions that access devices.
//!
//! | module | job |
//! | --- | --- |
//! | `registers` | the processor's state |
//! | `physical` | what lies at each guest-physical address, and which pages were written |
//! | `paging` | walks the guest's page tables |
//! | `interpreter` | executes one instruction, or delivers an exception |
//! | `stub` | starts a stub, confines it, and talks to it |
//! | `shadow` | keeps a stub's mappings equal to an address space of the guest |
//! | `storm` | stops logging single pages while the guest writes many |
//! | `spaces` | the shadows of all stubs, for all threads |
//! | `placement` | chooses the host's processors for the stubs |
//! | `host_cpuid` | gives generated code the same `cpuid` on each of them |
//! | `vcpu` | runs the guest from exit to exit |

mod error;
mod host_cpuid;
mod interpreter;
mod paging;
mod physical;
mod placement;
mod registers;
mod shadow;
mod spaces;
mod storm;
mod stub;
#[cfg(test)]
mod test_machine;
mod vcpu;

use std::arch::x86_64::{__cpuid_count, _xgetbv};

use kvm_bindings::{CpuId, kvm_cpuid_entry2};

use super::cpuid::STATE;

pub(crate) use error::ProcessError;
pub(super) use spaces::Spaces;
pub(super) use storm::Opened;
pub use stub::spawner::start_spawner;
pub use stub::usage::{ram_bytes, used_ns};
pub(super) use vcpu::ProcessVcpu;

/// The CPUID leaves of the host, as far as templates use them.
pub(super) fn supported_cpuid() -> Result<CpuId, ProcessError> {
    if !super::requirements::are_met() {
        return Err(ProcessError::OldHost);
    }
    let leaves = [0, 1, 7, 0x8000_0000, 0x8000_0001, 0x8000_0008].map(|leaf| (leaf, 0));
    let entry = |(function, index)| {
        let native = __cpuid_count(function, index);
        // CPUID also lists components that the host's kernel has turned off.
        let eax = if (function, index) == (STATE, 0) { host_components() as u32 } else { native.eax };
        kvm_cpuid_entry2 {
            function,
            index,
            eax,
            ebx: native.ebx,
            ecx: native.ecx,
            edx: native.edx,
            ..Default::default()
        }
    };
    let entries: Vec<_> = leaves.into_iter().chain((0..8).map(|index| (STATE, index))).map(entry).collect();
    Ok(CpuId::from_entries(&entries).expect("there is room for 14 leaves"))
}

/// The host's XCR0. Call it only if the host has XSAVE.
fn host_components() -> u64 {
    // SAFETY: `supported_cpuid` has checked that.
    unsafe { _xgetbv(0) }
}
