//! A processor of the stock machine, and its state.

use kvm_bindings::{
    Msrs, kvm_debugregs, kvm_lapic_state, kvm_mp_state, kvm_msr_entry, kvm_regs, kvm_sregs, kvm_vcpu_events, kvm_xcrs,
    kvm_xsave,
};
use kvm_ioctls::{VcpuFd, VmFd};

use super::state::Raw;
use crate::machine::cpuid::{Description, to_kvm};
use crate::machine::snapshot::CpuidLeaf;
use crate::machine::vcpu::{KvmError, failed};
use crate::machine::vcpu_state::{returnable_events, returnable_sregs};

const TSC: u32 = 0x10;
const ARCH_CAPABILITIES: u32 = 0x10a;
const TSX_CTRL: u32 = 0x122;
/// In [`ARCH_CAPABILITIES`]: there is [`TSX_CTRL`].
const HAS_TSX_CTRL: u64 = 1 << 7;
const MISC_ENABLE: u32 = 0x1a0;
/// In [`MISC_ENABLE`]. Firmware sets it, and KVM does not. Without it, Linux clears ERMS but keeps FSRM, and `memmove`
/// of Linux 6.1 then overruns its buffers.
const FAST_STRINGS: u64 = 1;

/// The MSRs that a guest with our CPUID can change or depends on, where the host has them. That of KVM's wall clock is
/// missing on purpose: it has no state, and setting it would write to the guest's memory.
const MSRS: [u32; 17] = [
    ARCH_CAPABILITIES,
    TSX_CTRL,
    MISC_ENABLE,
    0x48,        // SPEC_CTRL
    0x140,       // MISC_FEATURES_ENABLES
    0x174,       // SYSENTER_CS
    0x175,       // SYSENTER_ESP
    0x176,       // SYSENTER_EIP
    0x277,       // PAT
    0x4b56_4d01, // KVM_SYSTEM_TIME_NEW
    0xc000_0081, // STAR
    0xc000_0082, // LSTAR
    0xc000_0083, // CSTAR
    0xc000_0084, // SFMASK
    0xc000_0102, // KERNEL_GS_BASE
    0xc000_0103, // TSC_AUX
    0xc001_011f, // VIRT_SPEC_CTRL
];
/// KVM takes it only after the time-stamp counter and the local APIC.
const TSC_DEADLINE: u32 = 0x6e0;

/// A processor between two instructions, without its time-stamp counter.
#[derive(bincode::Encode, bincode::Decode)]
pub struct VcpuState {
    activity: Raw<kvm_mp_state>,
    events: Raw<kvm_vcpu_events>,
    regs: Raw<kvm_regs>,
    sregs: Raw<kvm_sregs>,
    xsave: Raw<kvm_xsave>,
    xcrs: Raw<kvm_xcrs>,
    debug: Raw<kvm_debugregs>,
    msrs: Vec<(u32, u64)>,
    apic: Raw<kvm_lapic_state>,
}

pub struct Vcpu {
    pub fd: VcpuFd,
    /// Those of [`MSRS`] that it has, and [`TSC_DEADLINE`].
    msrs: Vec<u32>,
}

fn msr_list(msrs: impl Iterator<Item = (u32, u64)>) -> Result<Msrs, KvmError> {
    let entries: Vec<_> = msrs.map(|(index, data)| kvm_msr_entry { index, data, ..Default::default() }).collect();
    Msrs::from_entries(&entries).map_err(|_| KvmError::State("it has too many model-specific registers"))
}

/// Those of a state's MSRs that this processor has. A host with `kvm.ignore_msrs=1` and release 0.4 also sends others,
/// as zeros.
fn msrs_to_set(state: &[(u32, u64)], own: &[u32]) -> Result<Vec<(u32, u64)>, KvmError> {
    match state.iter().find(|(index, value)| *value != 0 && !own.contains(index)) {
        Some((index, _)) => Err(KvmError::Failed { what: "it does not have the guest's MSR", code: (*index).into() }),
        None => Ok(state.iter().filter(|(index, _)| own.contains(index)).copied().collect()),
    }
}

impl Vcpu {
    /// `listed`: the MSRs of `KVM_GET_MSR_INDEX_LIST`.
    pub fn new(vm: &VmFd, number: u8, cpuid: &[CpuidLeaf], listed: &[u32]) -> Result<Self, KvmError> {
        let fd = vm.create_vcpu(number.into()).map_err(failed("KVM_CREATE_VCPU"))?;
        let leaves = to_kvm(cpuid).ok_or(KvmError::Missing("room for the guest's CPUID leaves"))?;
        fd.set_cpuid2(&leaves).map_err(failed("KVM_SET_CPUID2"))?;
        // The kernel enables these components anyway, but QEMU's AMD-V would not tell KVM.
        let description = Description::of(cpuid);
        if description.has_xsave() {
            let mut registers = kvm_xcrs { nr_xcrs: 1, ..Default::default() };
            registers.xcrs[0].value = description.components.into();
            fd.set_xcrs(&registers).map_err(failed("KVM_SET_XCRS"))?;
        }
        let vcpu = Vcpu { fd, msrs: Vec::new() };
        vcpu.set_msrs(&[(MISC_ENABLE, vcpu.get_msr(MISC_ENABLE)? | FAST_STRINGS)])?;
        // With `kvm.ignore_msrs=1`, every probe succeeds. Older KVMs have TSX_CTRL without listing it.
        let has_tsx_ctrl = vcpu.get_msr(ARCH_CAPABILITIES).is_ok_and(|value| value & HAS_TSX_CTRL != 0);
        let is_real = |msr: &u32| listed.contains(msr) || (*msr == TSX_CTRL && has_tsx_ctrl);
        let has = |msr: &u32| vcpu.get_msrs(&[*msr]).and_then(|value| vcpu.set_msrs(&value)).is_ok();
        let msrs = MSRS.into_iter().filter(is_real).filter(has).chain([TSC_DEADLINE]).collect();
        Ok(Vcpu { msrs, ..vcpu })
    }

    fn get_msr(&self, index: u32) -> Result<u64, KvmError> {
        Ok(self.get_msrs(&[index])?[0].1)
    }

    fn get_msrs(&self, indexes: &[u32]) -> Result<Vec<(u32, u64)>, KvmError> {
        let mut msrs = msr_list(indexes.iter().map(|index| (*index, 0)))?;
        match indexes.get(self.fd.get_msrs(&mut msrs).map_err(failed("KVM_GET_MSRS"))?) {
            Some(index) => Err(KvmError::Failed { what: "it does not have the MSR", code: (*index).into() }),
            None => Ok(msrs.as_slice().iter().map(|msr| (msr.index, msr.data)).collect()),
        }
    }

    fn set_msrs(&self, msrs: &[(u32, u64)]) -> Result<(), KvmError> {
        let list = msr_list(msrs.iter().copied())?;
        match msrs.get(self.fd.set_msrs(&list).map_err(failed("KVM_SET_MSRS"))?) {
            Some((index, _)) => Err(KvmError::Failed { what: "it refuses the guest's MSR", code: (*index).into() }),
            None => Ok(()),
        }
    }

    pub fn tsc(&self) -> Result<u64, KvmError> {
        self.get_msr(TSC)
    }

    pub fn set_tsc(&self, value: u64) -> Result<(), KvmError> {
        self.set_msrs(&[(TSC, value)])
    }

    /// Call this only while all processors stand still.
    pub fn state(&self) -> Result<VcpuState, KvmError> {
        let fd = &self.fd;
        // The order matters. The first call accepts a pending INIT or SIPI, and the second may change CR2 and DR6.
        // The timer may expire meanwhile: then either its deadline or its interrupt is in the state.
        Ok(VcpuState {
            activity: Raw::new(fd.get_mp_state().map_err(failed("KVM_GET_MP_STATE"))?),
            events: Raw::new(fd.get_vcpu_events().map(returnable_events).map_err(failed("KVM_GET_VCPU_EVENTS"))?),
            regs: Raw::new(fd.get_regs().map_err(failed("KVM_GET_REGS"))?),
            sregs: Raw::new(fd.get_sregs().map(returnable_sregs).map_err(failed("KVM_GET_SREGS"))?),
            xsave: Raw::new(fd.get_xsave().map_err(failed("KVM_GET_XSAVE"))?),
            xcrs: Raw::new(fd.get_xcrs().map_err(failed("KVM_GET_XCRS"))?),
            debug: Raw::new(fd.get_debug_regs().map_err(failed("KVM_GET_DEBUGREGS"))?),
            msrs: self.get_msrs(&self.msrs)?,
            apic: Raw::new(fd.get_lapic().map_err(failed("KVM_GET_LAPIC"))?),
        })
    }

    /// Set the time-stamp counter first.
    pub fn set_state(&self, state: &VcpuState) -> Result<(), KvmError> {
        let fd = &self.fd;
        if state.msrs.iter().any(|(index, _)| !MSRS.contains(index) && *index != TSC_DEADLINE) {
            return Err(KvmError::State("it has other model-specific registers than guests have"));
        }
        fd.set_regs(&state.regs).map_err(failed("KVM_SET_REGS"))?;
        fd.set_sregs(&state.sregs).map_err(failed("KVM_SET_SREGS"))?;
        // After the system registers, which make the first processor runnable.
        fd.set_mp_state(*state.activity).map_err(failed("KVM_SET_MP_STATE"))?;
        fd.set_xcrs(&state.xcrs).map_err(failed("KVM_SET_XCRS"))?;
        // SAFETY: KVM reads more than this structure only if the process has requested additional features
        // (`arch_prctl`), which this one does not.
        unsafe { fd.set_xsave(&state.xsave) }.map_err(failed("KVM_SET_XSAVE"))?;
        fd.set_debug_regs(&state.debug).map_err(failed("KVM_SET_DEBUGREGS"))?;
        fd.set_lapic(&state.apic).map_err(failed("KVM_SET_LAPIC"))?;
        self.set_msrs(&msrs_to_set(&state.msrs, &self.msrs)?)?;
        // Last, because setting the general registers clears pending events.
        fd.set_vcpu_events(&state.events).map_err(failed("KVM_SET_VCPU_EVENTS"))
    }

    /// Makes a processor after power-on start the kernel.
    pub fn enter_at(&self, entry: u64) -> Result<(), KvmError> {
        let (regs, sregs) = super::loader::registers(entry, self.fd.get_sregs().map_err(failed("KVM_GET_SREGS"))?);
        self.fd.set_sregs(&sregs).map_err(failed("KVM_SET_SREGS"))?;
        self.fd.set_regs(&regs).map_err(failed("KVM_SET_REGS"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_msr_that_this_host_lacks_matters_only_if_it_has_a_value() {
        assert_eq!(msrs_to_set(&[(TSX_CTRL, 0), (MISC_ENABLE, 1)], &[MISC_ENABLE]).unwrap(), [(MISC_ENABLE, 1)]);
        assert!(msrs_to_set(&[(TSX_CTRL, 3)], &[MISC_ENABLE]).unwrap_err().to_string().ends_with("MSR 0x122"));
    }
}
