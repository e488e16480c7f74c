//! What a back end does for a [`Vcpu`](super::Vcpu). Registers have KVM's structures on every back end.

use std::sync::Arc;

use kvm_bindings::{kvm_debugregs, kvm_regs, kvm_sregs, kvm_vcpu_events, kvm_xsave};

use super::{Exit, KvmError};
use crate::machine::devices::images::Attachment;
use crate::machine::root_image::RootImage;

/// The MSRs that a guest may use, in ranges of (first, count). Any other MSR, above all the time-stamp counter, causes
/// a general protection fault.
pub(in crate::machine) const GUEST_MSRS: [(u32, u32); 4] = [
    (0x174, 3),       // SYSENTER_CS, _ESP, _EIP
    (0x277, 1),       // PAT
    (0xc000_0080, 5), // EFER, STAR, LSTAR, CSTAR, SFMASK
    (0xc000_0100, 3), // FS, GS and kernel GS base
];

/// The indices of [`GUEST_MSRS`].
pub(in crate::machine) fn guest_msrs() -> impl Iterator<Item = u32> {
    GUEST_MSRS.into_iter().flat_map(|(first, count)| first..first + count)
}

/// A virtual processor. The methods with the names of [`Vcpu`](super::Vcpu)'s do the same.
pub(in crate::machine) trait Processor: Send + Sync {
    fn run(&mut self) -> Result<Exit<'_>, KvmError>;
    fn complete_access(&mut self) -> Result<bool, KvmError>;
    fn is_memory_fault(&mut self, error: &KvmError) -> bool;
    /// The last exit again, or the access that has kept [`complete_access`](Self::complete_access) from succeeding.
    fn last_exit(&mut self) -> Result<Exit<'_>, KvmError>;
    fn set_new_code(&mut self, has_new_code: bool);
    /// Only for a back end whose processor maps the memory itself.
    fn attach(&mut self, _attachment: Attachment, _image: &Arc<RootImage>) -> Result<(), KvmError> {
        Ok(())
    }
    fn detach(&mut self, _slot: u8) -> Result<(), KvmError> {
        Ok(())
    }

    fn accepts_interrupt(&mut self) -> bool;
    fn interrupts_on(&mut self) -> bool;
    fn request_window(&mut self, wanted: bool);
    fn inject(&mut self, vector: u8) -> Result<(), KvmError>;
    fn physical(&self, address: u64) -> Option<u64>;

    fn regs(&self) -> Result<kvm_regs, KvmError>;
    fn set_regs(&mut self, regs: &kvm_regs) -> Result<(), KvmError>;
    fn sregs(&self) -> Result<kvm_sregs, KvmError>;
    fn set_sregs(&mut self, sregs: &kvm_sregs) -> Result<(), KvmError>;
    fn debug_regs(&self) -> Result<kvm_debugregs, KvmError>;
    fn set_debug_regs(&mut self, registers: &kvm_debugregs) -> Result<(), KvmError>;
    fn events(&self) -> Result<kvm_vcpu_events, KvmError>;
    fn set_events(&mut self, events: &kvm_vcpu_events) -> Result<(), KvmError>;
    /// Components in their initial state have their initial values, whatever the hardware has tracked.
    fn xsave(&self) -> Result<kvm_xsave, KvmError>;
    fn set_xsave(&mut self, xsave: &kvm_xsave) -> Result<(), KvmError>;
    fn xcr0(&self) -> Result<u64, KvmError>;
    fn set_xcr0(&mut self, value: u64) -> Result<(), KvmError>;
    /// The [`guest_msrs`] and their values.
    fn msrs(&self) -> Result<Vec<(u32, u64)>, KvmError>;
    fn set_msrs(&mut self, msrs: &[(u32, u64)]) -> Result<(), KvmError>;
}
