//! The back end `kvm`. Only this module uses KVM's exits: it converts them to [`Exit`].

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::SeqCst;

use kvm_bindings::{
    CpuId, KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2, KVM_CAP_X86_MSR_FILTER, KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE,
    KVM_EXIT_FAIL_ENTRY, KVM_EXIT_INTERNAL_ERROR, KVM_EXIT_IO, KVM_EXIT_IO_IN, KVM_EXIT_MEMORY_FAULT, KVM_EXIT_MMIO,
    KVM_INTERNAL_ERROR_EMULATION, KVM_MAX_CPUID_ENTRIES, Msrs, kvm_clear_dirty_log, kvm_debugregs, kvm_enable_cap,
    kvm_interrupt, kvm_msr_entry, kvm_regs, kvm_run, kvm_sregs, kvm_vcpu_events, kvm_xcrs, kvm_xsave,
};
use kvm_ioctls::{Cap, Kvm, MsrFilterDefaultAction, MsrFilterRange, MsrFilterRangeFlags, VcpuExit, VcpuFd, VmFd};
use nix::sys::signal::{SigSet, SigmaskHow};
use vmm_sys_util::ioctl::ioctl_with_ref;

use super::processor::{GUEST_MSRS, Processor, guest_msrs};
use super::{Exit, KvmError, failed};
use crate::machine::snapshot::CpuidLeaf;
use crate::machine::{cpuid, requirements};

/// The ioctls that `kvm-ioctls` has no wrapper for.
mod ioctl {
    #![allow(missing_docs, reason = "the macro leaves no place for them")]
    vmm_sys_util::ioctl_iow_nr!(KVM_INTERRUPT, 0xae, 0x86, kvm_bindings::kvm_interrupt);
    vmm_sys_util::ioctl_iowr_nr!(KVM_CLEAR_DIRTY_LOG, 0xae, 0xc0, kvm_bindings::kvm_clear_dirty_log);
}
use ioctl::{KVM_CLEAR_DIRTY_LOG, KVM_INTERRUPT};

pub(crate) fn open() -> Result<Kvm, KvmError> {
    let kvm = Kvm::new().map_err(KvmError::Open)?;
    match kvm.get_api_version() {
        12 => Ok(kvm),
        other => Err(KvmError::NotKvm(other)),
    }
}

/// Checks that this process can open a KVM that has what every guest needs.
pub fn usable() -> Result<(), KvmError> {
    check(&open()?)
}

/// Whether KVM makes no virtual machine for now, because another hypervisor has the processor, or memory is short.
pub fn is_busy() -> bool {
    let refusal = open().ok().and_then(|kvm| kvm.create_vm().err());
    refusal.is_some_and(|it| matches!(it.errno(), libc_errno::EBUSY | libc_errno::ENOMEM | libc_errno::EINTR))
}

/// Checks what the kernel for Linux programs needs besides. Other guests do without it.
pub fn runs_programs() -> Result<(), KvmError> {
    // PVM has the instructions of its host, and does not announce them.
    let is_offered = cpuid::registers(&supported_cpuid()?, 7)[1] & cpuid::FSGSBASE != 0;
    if is_offered || requirements::has_fsgsbase() { Ok(()) } else { Err(KvmError::Missing(requirements::lacking())) }
}

fn check(kvm: &Kvm) -> Result<(), KvmError> {
    let needed = [
        (Cap::ImmediateExit as u32, "KVM_CAP_IMMEDIATE_EXIT"),
        (Cap::Xsave as u32, "KVM_CAP_XSAVE"),
        (Cap::VcpuEvents as u32, "KVM_CAP_VCPU_EVENTS"),
        (KVM_CAP_X86_MSR_FILTER, "KVM_CAP_X86_MSR_FILTER"),
    ];
    let missing = needed.into_iter().find(|(capability, _)| kvm.check_extension_raw((*capability).into()) <= 0);
    missing.map_or(Ok(()), |(_, name)| Err(KvmError::Missing(name)))
}

pub(super) fn supported_cpuid() -> Result<CpuId, KvmError> {
    open()?.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES).map_err(failed("KVM_GET_SUPPORTED_CPUID"))
}

/// A virtual machine whose guest may use only the [`GUEST_MSRS`].
pub(super) fn create_vm(has_root_image: bool) -> Result<VmFd, KvmError> {
    let kvm = open()?;
    check(&kvm)?;
    if has_root_image && !kvm.check_extension(Cap::ReadonlyMem) {
        return Err(KvmError::Missing("KVM_CAP_READONLY_MEM"));
    }
    if has_root_image {
        runs_programs()?;
    }
    let vm = kvm.create_vm().map_err(failed("KVM_CREATE_VM"))?;
    let allow_all = [0xffu8; 1];
    let flags = MsrFilterRangeFlags::READ | MsrFilterRangeFlags::WRITE;
    let ranges = GUEST_MSRS.map(|(base, msr_count)| MsrFilterRange { flags, base, msr_count, bitmap: &allow_all });
    vm.set_msr_filter(MsrFilterDefaultAction::DENY, &ranges).map_err(failed("KVM_X86_SET_MSR_FILTER"))?;
    Ok(vm)
}

/// Makes pages stay in the dirty log until [`clear_dirty_log`]. False: this KVM cannot do that.
pub(super) fn keep_dirty_log(vm: &VmFd) -> bool {
    let args = [KVM_DIRTY_LOG_MANUAL_PROTECT_ENABLE.into(), 0, 0, 0];
    vm.enable_cap(&kvm_enable_cap { cap: KVM_CAP_MANUAL_DIRTY_LOG_PROTECT2, args, ..Default::default() }).is_ok()
}

/// Removes the pages in `bitmap` from the dirty log of a slot that has `slot_pages`.
pub(super) fn clear_dirty_log(vm: &VmFd, slot: u32, bitmap: &[u64], slot_pages: u64) -> Result<(), KvmError> {
    let num_pages = (64 * bitmap.len() as u64).min(slot_pages) as u32;
    let mut request = kvm_clear_dirty_log { slot, num_pages, ..Default::default() };
    request.__bindgen_anon_1.dirty_bitmap = bitmap.as_ptr().cast_mut().cast();
    // SAFETY: KVM only reads the request, and the bits of `num_pages` pages, which `bitmap` has.
    match unsafe { ioctl_with_ref(vm, KVM_CLEAR_DIRTY_LOG(), &request) } {
        0 => Ok(()),
        _ => Err(KvmError::Call { call: "KVM_CLEAR_DIRTY_LOG", source: kvm_ioctls::Error::last() }),
    }
}

/// An exit that lockstep has not asked for. An instruction that KVM cannot emulate ends the guest, on every host.
/// Anything else is a failure of this host, and a backup must take over.
fn unexpected_exit(run: &kvm_run) -> Result<Exit<'static>, KvmError> {
    // SAFETY: KVM has set the member of the union that belongs to the exit reason.
    let (what, code) = unsafe {
        let details = &run.__bindgen_anon_1;
        match run.exit_reason {
            KVM_EXIT_INTERNAL_ERROR if details.internal.suberror == KVM_INTERNAL_ERROR_EMULATION => {
                return Ok(Exit::CannotExecute);
            }
            KVM_EXIT_INTERNAL_ERROR => ("internal error", details.internal.suberror.into()),
            KVM_EXIT_FAIL_ENTRY => {
                ("the processor refused the guest, reason", details.fail_entry.hardware_entry_failure_reason)
            }
            other => ("unexpected exit", other.into()),
        }
    };
    Err(KvmError::Failed { what, code })
}

/// Makes a vCPU's first `KVM_RUN`, with all signals blocked and without entering the guest.
///
/// That call starts a thread in the kernel, which fails if a signal is pending. Linux 6.13, and the stable kernels with
/// its change, then answer this and every later `KVM_RUN` with ENOMEM.
pub(crate) fn start(fd: &mut VcpuFd) -> Result<(), KvmError> {
    // Another thread may set the flag to 1 meanwhile, which must stay.
    const OWN: u8 = 2;
    // SAFETY: the flag is in the mapping of `kvm_run`, which lives as long as `fd`. Other threads access it atomically.
    let immediate_exit = unsafe { AtomicU8::from_ptr(&raw mut fd.get_kvm_run().immediate_exit) };
    let failed_mask = |error| failed("sigprocmask")(kvm_ioctls::Error::new(error as i32));
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK).map_err(failed_mask)?;
    let _ = immediate_exit.compare_exchange(0, OWN, SeqCst, SeqCst);
    let result = fd.run().map(drop);
    let _ = immediate_exit.compare_exchange(OWN, 0, SeqCst, SeqCst);
    mask.thread_set_mask().map_err(failed_mask)?;
    match result {
        Err(source) if !matches!(source.errno(), libc_errno::EINTR | libc_errno::EAGAIN) => {
            Err(failed("KVM_RUN")(source))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Runs a vCPU to its next exit.
pub(crate) fn run(fd: &mut VcpuFd) -> Result<Exit<'_>, KvmError> {
    let run: *const kvm_run = fd.get_kvm_run();
    // SAFETY: `run` points to the mapped `kvm_run` of this vCPU, which lives as long as `fd`; only called
    // after a port exit, when the union holds `io`.
    let element_size = || usize::from(unsafe { (*run).__bindgen_anon_1.io.size });
    match fd.run() {
        Ok(VcpuExit::IoIn(port, data)) => Ok(Exit::PortRead { port, size: element_size(), data }),
        Ok(VcpuExit::IoOut(port, data)) => Ok(Exit::PortWrite { port, size: element_size(), data }),
        Ok(VcpuExit::MmioRead(address, data)) => Ok(Exit::MmioRead { address, data }),
        Ok(VcpuExit::MmioWrite(address, data)) => Ok(Exit::MmioWrite { address, data }),
        Ok(VcpuExit::Hlt) => Ok(Exit::Halt),
        Ok(VcpuExit::IrqWindowOpen) => Ok(Exit::InterruptWindow),
        Ok(VcpuExit::Intr) => Ok(Exit::Interrupted),
        Ok(VcpuExit::Shutdown) => Ok(Exit::Shutdown),
        // SAFETY: as above; the exit's data are not used any more.
        Ok(_) => unexpected_exit(unsafe { &*run }),
        Err(e) if matches!(e.errno(), libc_errno::EINTR | libc_errno::EAGAIN) => Ok(Exit::Interrupted),
        Err(source) => Err(KvmError::Call { call: "KVM_RUN", source }),
    }
}

/// The one vCPU of a virtual machine.
pub(super) struct KvmVcpu {
    fd: VcpuFd,
    has_started: bool,
}

impl KvmVcpu {
    pub fn new(vm: &VmFd, cpu: &[CpuidLeaf]) -> Result<Self, KvmError> {
        let fd = vm.create_vcpu(0).map_err(failed("KVM_CREATE_VCPU"))?;
        let leaves = cpuid::to_kvm(cpu).ok_or(KvmError::Missing("room for the guest's CPUID leaves"))?;
        fd.set_cpuid2(&leaves).map_err(failed("KVM_SET_CPUID2"))?;
        Ok(KvmVcpu { fd, has_started: false })
    }

    /// This waits for the thread that runs it, because a change of threads is slow in KVM.
    fn started(&mut self) -> Result<&mut VcpuFd, KvmError> {
        if !self.has_started {
            start(&mut self.fd)?;
            self.has_started = true;
        }
        Ok(&mut self.fd)
    }
}

fn msr_list(values: impl Iterator<Item = (u32, u64)>) -> Result<Msrs, KvmError> {
    let entries: Vec<_> = values.map(|(index, data)| kvm_msr_entry { index, data, ..Default::default() }).collect();
    Msrs::from_entries(&entries).map_err(|_| KvmError::Missing("room for the guest's MSRs"))
}

impl Processor for KvmVcpu {
    fn run(&mut self) -> Result<Exit<'_>, KvmError> {
        run(self.started()?)
    }

    fn is_memory_fault(&mut self, error: &KvmError) -> bool {
        match error {
            KvmError::Call { source, .. } => source.errno() == libc_errno::EFAULT,
            _ => self.fd.get_kvm_run().exit_reason == KVM_EXIT_MEMORY_FAULT,
        }
    }

    fn complete_access(&mut self) -> Result<bool, KvmError> {
        self.started()?.set_kvm_immediate_exit(1);
        let result = self.fd.run().map(|_| ());
        self.fd.set_kvm_immediate_exit(0);
        match result {
            Err(e) if e.errno() == libc_errno::EINTR => Ok(true),
            Ok(()) => Ok(false),
            Err(source) => Err(KvmError::Call { call: "KVM_RUN", source }),
        }
    }

    fn last_exit(&mut self) -> Result<Exit<'_>, KvmError> {
        let run: *mut kvm_run = self.fd.get_kvm_run();
        // SAFETY: `run` points to the mapped `kvm_run` of this vCPU, which lives as long as `self.fd` and which no
        // other code uses while `self` is borrowed. KVM has set the union member that belongs to the exit reason, and
        // the data of a port access lies within the same mapping, as KVM's API documents.
        unsafe {
            Ok(match (*run).exit_reason {
                KVM_EXIT_MMIO => {
                    let mmio = &mut (*run).__bindgen_anon_1.mmio;
                    let length = (mmio.len as usize).min(mmio.data.len());
                    match mmio.is_write {
                        0 => Exit::MmioRead { address: mmio.phys_addr, data: &mut mmio.data[..length] },
                        _ => Exit::MmioWrite { address: mmio.phys_addr, data: &mmio.data[..length] },
                    }
                }
                KVM_EXIT_IO => {
                    let io = (*run).__bindgen_anon_1.io;
                    let size = usize::from(io.size);
                    let start = run.cast::<u8>().add(io.data_offset as usize);
                    let length = size * io.count as usize;
                    match u32::from(io.direction) {
                        KVM_EXIT_IO_IN => {
                            Exit::PortRead { port: io.port, size, data: std::slice::from_raw_parts_mut(start, length) }
                        }
                        _ => Exit::PortWrite { port: io.port, size, data: std::slice::from_raw_parts(start, length) },
                    }
                }
                _ => unexpected_exit(&*run)?,
            })
        }
    }

    fn set_new_code(&mut self, has_new_code: bool) {
        crate::machine::processors::stay_on_first(has_new_code);
    }

    fn accepts_interrupt(&mut self) -> bool {
        self.fd.get_kvm_run().ready_for_interrupt_injection != 0
    }

    fn interrupts_on(&mut self) -> bool {
        self.fd.get_kvm_run().if_flag != 0
    }

    fn request_window(&mut self, wanted: bool) {
        self.fd.get_kvm_run().request_interrupt_window = u8::from(wanted);
    }

    fn inject(&mut self, vector: u8) -> Result<(), KvmError> {
        let interrupt = kvm_interrupt { irq: u32::from(vector) };
        // SAFETY: KVM_INTERRUPT reads one `kvm_interrupt`, which outlives the call; the descriptor is this vCPU's.
        let result = unsafe { ioctl_with_ref(&self.fd, KVM_INTERRUPT(), &interrupt) };
        if result == 0 { Ok(()) } else { Err(failed("KVM_INTERRUPT")(kvm_ioctls::Error::last())) }
    }

    fn physical(&self, address: u64) -> Option<u64> {
        self.fd.translate_gva(address).ok().filter(|found| found.valid != 0).map(|found| found.physical_address)
    }

    fn regs(&self) -> Result<kvm_regs, KvmError> {
        self.fd.get_regs().map_err(failed("KVM_GET_REGS"))
    }

    fn set_regs(&mut self, regs: &kvm_regs) -> Result<(), KvmError> {
        self.fd.set_regs(regs).map_err(failed("KVM_SET_REGS"))
    }

    fn sregs(&self) -> Result<kvm_sregs, KvmError> {
        self.fd.get_sregs().map_err(failed("KVM_GET_SREGS"))
    }

    fn set_sregs(&mut self, sregs: &kvm_sregs) -> Result<(), KvmError> {
        // Without an in-kernel interrupt controller, KVM loads CR8 from here at every run.
        self.fd.get_kvm_run().cr8 = sregs.cr8;
        self.fd.set_sregs(sregs).map_err(failed("KVM_SET_SREGS"))
    }

    fn debug_regs(&self) -> Result<kvm_debugregs, KvmError> {
        self.fd.get_debug_regs().map_err(failed("KVM_GET_DEBUGREGS"))
    }

    fn set_debug_regs(&mut self, registers: &kvm_debugregs) -> Result<(), KvmError> {
        self.fd.set_debug_regs(registers).map_err(failed("KVM_SET_DEBUGREGS"))
    }

    fn events(&self) -> Result<kvm_vcpu_events, KvmError> {
        self.fd.get_vcpu_events().map_err(failed("KVM_GET_VCPU_EVENTS"))
    }

    fn set_events(&mut self, events: &kvm_vcpu_events) -> Result<(), KvmError> {
        self.fd.set_vcpu_events(events).map_err(failed("KVM_SET_VCPU_EVENTS"))
    }

    fn xsave(&self) -> Result<kvm_xsave, KvmError> {
        self.fd.get_xsave().map_err(failed("KVM_GET_XSAVE"))
    }

    fn set_xsave(&mut self, xsave: &kvm_xsave) -> Result<(), KvmError> {
        // SAFETY: KVM_SET_XSAVE reads as many bytes as KVM_CHECK_EXTENSION(KVM_CAP_XSAVE2) reports. That is more than
        // this structure has only if the process has requested additional features (`arch_prctl`), which this one does
        // not.
        unsafe { self.fd.set_xsave(xsave) }.map_err(failed("KVM_SET_XSAVE"))
    }

    fn xcr0(&self) -> Result<u64, KvmError> {
        Ok(self.fd.get_xcrs().map_err(failed("KVM_GET_XCRS"))?.xcrs[0].value)
    }

    fn set_xcr0(&mut self, value: u64) -> Result<(), KvmError> {
        let mut registers = kvm_xcrs { nr_xcrs: 1, ..Default::default() };
        registers.xcrs[0].value = value;
        self.fd.set_xcrs(&registers).map_err(failed("KVM_SET_XCRS"))
    }

    fn msrs(&self) -> Result<Vec<(u32, u64)>, KvmError> {
        let mut msrs = msr_list(guest_msrs().map(|index| (index, 0)))?;
        if self.fd.get_msrs(&mut msrs).map_err(failed("KVM_GET_MSRS"))? != msrs.as_slice().len() {
            return Err(KvmError::Missing("an MSR of the x86-64 architecture"));
        }
        Ok(msrs.as_slice().iter().map(|m| (m.index, m.data)).collect())
    }

    fn set_msrs(&mut self, msrs: &[(u32, u64)]) -> Result<(), KvmError> {
        match self.fd.set_msrs(&msr_list(msrs.iter().copied())?).map_err(failed("KVM_SET_MSRS"))? == msrs.len() {
            true => Ok(()),
            false => Err(KvmError::State("KVM does not take one of its model-specific registers")),
        }
    }
}

/// Error numbers of KVM's calls, from the kernel's `errno-base.h`.
mod libc_errno {
    pub const EINTR: i32 = 4;
    pub const EAGAIN: i32 = 11;
    pub const ENOMEM: i32 = 12;
    pub const EFAULT: i32 = 14;
    pub const EBUSY: i32 = 16;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_instruction_that_cannot_be_emulated_is_the_fault_of_the_guest() {
        let exit = |exit_reason, code| {
            let mut run = kvm_run { exit_reason, ..Default::default() };
            run.__bindgen_anon_1.internal.suberror = code;
            unexpected_exit(&run).map(|exit| matches!(exit, Exit::CannotExecute)).map_err(|error| error.to_string())
        };
        assert_eq!(exit(KVM_EXIT_INTERNAL_ERROR, KVM_INTERNAL_ERROR_EMULATION), Ok(true));
        assert!(exit(KVM_EXIT_INTERNAL_ERROR, 4).is_err_and(|said| said.ends_with("failed: internal error 0x4")));
        assert!(exit(KVM_EXIT_FAIL_ENTRY, 0x8000_0021).is_err_and(|said| said.ends_with("reason 0x80000021")));
        assert!(exit(0, 0).is_err());
    }
}
