//! The deterministic machine's one vCPU in KVM. Only this module uses KVM's exits: it converts them to [`Exit`].

use kvm_bindings::{
    KVM_CAP_X86_MSR_FILTER, KVM_EXIT_FAIL_ENTRY, KVM_EXIT_INTERNAL_ERROR, KVM_EXIT_IO, KVM_EXIT_IO_IN,
    KVM_EXIT_MEMORY_FAULT, KVM_EXIT_MMIO, KVM_INTERNAL_ERROR_EMULATION, KVM_MAX_CPUID_ENTRIES, Msrs, kvm_interrupt,
    kvm_msr_entry, kvm_run, kvm_sregs, kvm_vcpu_events, kvm_xcrs, kvm_xsave,
};
use kvm_ioctls::{Cap, Kvm, MsrFilterDefaultAction, MsrFilterRange, MsrFilterRangeFlags, VcpuExit, VcpuFd};
use std::sync::{Arc, OnceLock};
use vmm_sys_util::ioctl::ioctl_with_ref;
use xxhash_rust::xxh3::Xxh3Default;

use super::cpuid::{self, Description};
use super::memory::Memory;
use super::processors;
use super::ram::Ram;
use super::revision::Revision;
use super::root_image::RootImage;
use super::snapshot::CpuidLeaf;
use super::vcpu_state::{self, VcpuState};

mod repeat;
pub mod traps;
mod virtual_memory;
mod vm;

pub(super) use repeat::RepeatedExit;
pub use vm::Vm;

/// The ioctl that `kvm-ioctls` has no wrapper for.
mod ioctl {
    #![allow(missing_docs, reason = "the macro leaves no place for them")]
    vmm_sys_util::ioctl_iow_nr!(KVM_INTERRUPT, 0xae, 0x86, kvm_bindings::kvm_interrupt);
}
use ioctl::KVM_INTERRUPT;

/// The MSRs that a guest may use, in ranges of (first, count). Any other MSR, above all the time-stamp counter, causes
/// a general protection fault.
const GUEST_MSRS: [(u32, u32); 4] = [
    (0x174, 3),       // SYSENTER_CS, _ESP, _EIP
    (0x277, 1),       // PAT
    (0xc000_0080, 5), // EFER, STAR, LSTAR, CSTAR, SFMASK
    (0xc000_0100, 3), // FS, GS and kernel GS base
];

/// Where a state has XCR0, if the guest has XSAVE: in bytes of the XSAVE area that processors and KVM leave alone.
const XCR0: std::ops::Range<usize> = 504..512;

/// What can go wrong with KVM.
#[derive(Debug, thiserror::Error)]
pub enum KvmError {
    /// `/dev/kvm` cannot be opened.
    #[error(
        "cannot open /dev/kvm: does this machine support KVM, is the module loaded, and does this user have access \
             (group kvm)?"
    )]
    Open(#[source] kvm_ioctls::Error),
    /// `/dev/kvm` opens, but is not a KVM of the expected version.
    #[error("/dev/kvm does not have KVM's API version 12 (its version is {0})")]
    NotKvm(i32),
    /// The host's KVM lacks something that lockstep needs.
    #[error("this host's KVM lacks {0}, which lockstep needs")]
    Missing(&'static str),
    /// The host's CPU is of a different kind.
    #[error(transparent)]
    Cpu(#[from] cpuid::CpuMismatch),
    /// The processor state is not valid.
    #[error("invalid processor state: {0}")]
    State(&'static str),
    /// KVM cannot go on for a reason of its own, which another host need not have.
    #[error("this host's KVM failed: {what} {code:#x}")]
    Failed {
        /// What KVM reports.
        what: &'static str,
        /// Its number.
        code: u64,
    },
    /// A call failed.
    #[error("KVM: {call} failed")]
    Call {
        /// The call.
        call: &'static str,
        /// Why.
        #[source]
        source: kvm_ioctls::Error,
    },
}

impl KvmError {
    /// Whether the guest cannot run because it accesses memory that the host does not let it access.
    pub(super) fn is_memory_fault(&self) -> bool {
        match self {
            KvmError::Call { call: "KVM_RUN", source } => source.errno() == libc_errno::EFAULT,
            KvmError::Failed { what: UNEXPECTED_EXIT, code } => *code == u64::from(KVM_EXIT_MEMORY_FAULT),
            _ => false,
        }
    }
}

const UNEXPECTED_EXIT: &str = "unexpected exit";

pub(crate) fn failed(call: &'static str) -> impl FnOnce(kvm_ioctls::Error) -> KvmError {
    move |source| KvmError::Call { call, source }
}

/// Why the vCPU stopped. For accesses with several elements (`rep ins`), `data` holds all of them.
#[derive(Debug)]
pub enum Exit<'a> {
    /// The guest reads from a port.
    PortRead {
        /// The port.
        port: u16,
        /// Bytes per element.
        size: usize,
        /// Where the answer goes.
        data: &'a mut [u8],
    },
    /// The guest writes to a port.
    PortWrite {
        /// The port.
        port: u16,
        /// Bytes per element.
        size: usize,
        /// What it writes.
        data: &'a [u8],
    },
    /// The guest reads from an address without memory.
    MmioRead {
        /// Guest-physical address.
        address: u64,
        /// Where the answer goes.
        data: &'a mut [u8],
    },
    /// The guest writes to an address without memory.
    MmioWrite {
        /// Guest-physical address.
        address: u64,
        /// What it writes.
        data: &'a [u8],
    },
    /// `hlt`.
    Halt,
    /// The guest accepts interrupts now, as requested by [`Vcpu::request_window`].
    InterruptWindow,
    /// A signal interrupted `KVM_RUN`.
    Interrupted,
    /// Triple fault.
    Shutdown,
    /// KVM cannot emulate an instruction of the guest.
    CannotExecute,
}

pub(crate) fn open() -> Result<Kvm, KvmError> {
    let kvm = Kvm::new().map_err(KvmError::Open)?;
    match kvm.get_api_version() {
        12 => Ok(kvm),
        other => Err(KvmError::NotKvm(other)),
    }
}

/// The CPUID leaves that this host's KVM offers to guests. Also checks that there is a KVM.
pub fn host_cpuid() -> Result<kvm_bindings::CpuId, KvmError> {
    supported_cpuid(&open()?)
}

static HOST_CPUID: OnceLock<kvm_bindings::CpuId> = OnceLock::new();

/// The same if it is known already. A confined thread may not open `/dev/kvm`.
pub(super) fn last_host_cpuid() -> Option<&'static kvm_bindings::CpuId> {
    HOST_CPUID.get()
}

fn supported_cpuid(kvm: &Kvm) -> Result<kvm_bindings::CpuId, KvmError> {
    let mut supported = kvm.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES).map_err(failed("KVM_GET_SUPPORTED_CPUID"))?;
    cpuid::complete(&mut supported, processors::host_kind());
    HOST_CPUID.get_or_init(|| supported.clone());
    Ok(supported)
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
            other => (UNEXPECTED_EXIT, other.into()),
        }
    };
    Err(KvmError::Failed { what, code })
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

/// A virtual machine with one vCPU.
pub struct Vcpu {
    fd: VcpuFd,
    vm: Arc<Vm>,
    /// Completing an access led to another exit, which [`run`](Self::run) has not returned yet.
    exit_unreported: bool,
    /// What [`run`](Self::run) returns next, if it `repeats` an exit.
    repeated: RepeatedExit,
    repeats: bool,
    /// The host has written pages that may be page tables, since the guest has last run.
    has_stale_translations: bool,
    traps: Option<traps::Traps>,
    description: Description,
}

impl Vcpu {
    /// Creates a virtual machine with `memory`, this root image and the processor `cpu`. `track` turns on dirty page
    /// logging.
    pub fn new(memory: Memory, root: Option<Arc<RootImage>>, cpu: &[CpuidLeaf], track: bool) -> Result<Self, KvmError> {
        Self::with_ram(memory.into(), root, cpu, track)
    }

    pub(super) fn with_ram(
        ram: Ram,
        root: Option<Arc<RootImage>>,
        cpu: &[CpuidLeaf],
        track: bool,
    ) -> Result<Self, KvmError> {
        let kvm = open()?;
        for (cap, name) in [
            (Cap::ImmediateExit, "KVM_CAP_IMMEDIATE_EXIT"),
            (Cap::Xsave, "KVM_CAP_XSAVE"),
            (Cap::VcpuEvents, "KVM_CAP_VCPU_EVENTS"),
        ] {
            if !kvm.check_extension(cap) {
                return Err(KvmError::Missing(name));
            }
        }
        cpuid::check(cpu, &supported_cpuid(&kvm)?)?;
        let vm = kvm.create_vm().map_err(failed("KVM_CREATE_VM"))?;
        if vm.check_extension_raw(u64::from(KVM_CAP_X86_MSR_FILTER)) <= 0 {
            return Err(KvmError::Missing("KVM_CAP_X86_MSR_FILTER"));
        }
        let allow_all = [0xffu8; 1];
        let flags = MsrFilterRangeFlags::READ | MsrFilterRangeFlags::WRITE;
        let ranges = GUEST_MSRS.map(|(base, msr_count)| MsrFilterRange { flags, base, msr_count, bitmap: &allow_all });
        vm.set_msr_filter(MsrFilterDefaultAction::DENY, &ranges).map_err(failed("KVM_X86_SET_MSR_FILTER"))?;

        if root.is_some() && !kvm.check_extension(Cap::ReadonlyMem) {
            return Err(KvmError::Missing("KVM_CAP_READONLY_MEM"));
        }
        let vm = Arc::new(Vm { fd: vm, ram, root });
        vm.map_root_image(true)?;
        vm.log_written_pages(track)?;
        let fd = vm.fd.create_vcpu(0).map_err(failed("KVM_CREATE_VCPU"))?;
        let leaves = cpuid::to_kvm(cpu).ok_or(KvmError::Missing("room for the guest's CPUID leaves"))?;
        fd.set_cpuid2(&leaves).map_err(failed("KVM_SET_CPUID2"))?;
        let vcpu = Vcpu {
            fd,
            vm,
            exit_unreported: false,
            repeated: RepeatedExit::Halt,
            repeats: false,
            has_stale_translations: false,
            traps: None,
            description: Description::of(cpu),
        };
        if vcpu.description.has_xsave() {
            vcpu.set_xcr0(vcpu.description.components.into())?;
        }
        Ok(vcpu)
    }

    fn set_xcr0(&self, value: u64) -> Result<(), KvmError> {
        let mut registers = kvm_xcrs { nr_xcrs: 1, ..Default::default() };
        registers.xcrs[0].value = value;
        self.fd.set_xcrs(&registers).map_err(failed("KVM_SET_XCRS"))
    }

    /// What its CPUID says.
    pub fn description(&self) -> &Description {
        &self.description
    }

    /// The virtual machine.
    pub fn vm(&self) -> &Arc<Vm> {
        &self.vm
    }

    /// Sets the registers so that the guest image starts at `entry`.
    pub fn enter_at(&mut self, entry: u64) -> Result<(), KvmError> {
        let reset = self.fd.get_sregs().map_err(failed("KVM_GET_SREGS"))?;
        let (regs, sregs) = super::boot::registers(entry, reset);
        self.fd.set_sregs(&sregs).map_err(failed("KVM_SET_SREGS"))?;
        self.fd.set_regs(&regs).map_err(failed("KVM_SET_REGS"))
    }

    /// Has all [translations forgotten](Vm::forget_translations) before the guest runs again. That is costly, and in
    /// safe mode a replayed guest rarely runs.
    pub(super) fn forget_translations_later(&mut self) {
        self.has_stale_translations = true;
    }

    /// Runs the guest to its next exit.
    pub fn run(&mut self) -> Result<Exit<'_>, KvmError> {
        if std::mem::take(&mut self.exit_unreported) {
            return self.unreported_exit();
        }
        if std::mem::take(&mut self.repeats) {
            return Ok(self.repeated.as_exit());
        }
        if std::mem::take(&mut self.has_stale_translations) {
            self.vm.forget_translations()?;
        }
        run(&mut self.fd)
    }

    /// Completes the access of the last exit without running the guest, so that the registers are valid. False: the
    /// instruction makes another access, which is the next exit.
    pub fn complete_access(&mut self) -> Result<bool, KvmError> {
        if self.exit_unreported {
            return Ok(false);
        }
        self.fd.set_kvm_immediate_exit(1);
        let result = self.fd.run().map(|_| ());
        self.fd.set_kvm_immediate_exit(0);
        match result {
            Err(e) if e.errno() == libc_errno::EINTR => Ok(true),
            Ok(()) => {
                self.exit_unreported = true;
                Ok(false)
            }
            Err(source) => Err(KvmError::Call { call: "KVM_RUN", source }),
        }
    }

    /// The exit that followed when an access was completed, read from `kvm_run`.
    fn unreported_exit(&mut self) -> Result<Exit<'_>, KvmError> {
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

    /// Whether the guest can take an interrupt now.
    pub fn accepts_interrupt(&mut self) -> bool {
        self.fd.get_kvm_run().ready_for_interrupt_injection != 0
    }

    /// Whether the guest's interrupt flag is set.
    pub fn interrupts_on(&mut self) -> bool {
        self.fd.get_kvm_run().if_flag != 0
    }

    /// Turns on or off the request for [`Exit::InterruptWindow`], which comes as soon as the guest accepts interrupts.
    pub fn request_window(&mut self, wanted: bool) {
        self.fd.get_kvm_run().request_interrupt_window = u8::from(wanted);
    }

    /// Injects interrupt `vector`: the guest takes it before its next instruction. Call this only while
    /// [`accepts_interrupt`](Self::accepts_interrupt).
    pub fn inject(&mut self, vector: u8) -> Result<(), KvmError> {
        let interrupt = kvm_interrupt { irq: u32::from(vector) };
        // SAFETY: KVM_INTERRUPT reads one `kvm_interrupt`, which outlives the call; the descriptor is this vCPU's.
        let result = unsafe { ioctl_with_ref(&self.fd, KVM_INTERRUPT(), &interrupt) };
        if result == 0 { Ok(()) } else { Err(failed("KVM_INTERRUPT")(kvm_ioctls::Error::last())) }
    }

    /// The instruction pointer.
    pub fn instruction_pointer(&self) -> u64 {
        self.fd.get_regs().map_or(0, |r| r.rip)
    }

    /// The general registers, in the order of [`REGISTER_NAMES`](super::digest::REGISTER_NAMES). Complete the last
    /// access first.
    pub fn registers(&self) -> Result<[u64; 18], KvmError> {
        Ok(vcpu_state::registers(&self.fd.get_regs().map_err(failed("KVM_GET_REGS"))?))
    }

    /// Hash of segment, control, debug and model-specific registers, and of pending events.
    pub fn system_hash(&self) -> Result<u64, KvmError> {
        self.system_hash_as(self.description.revision)
    }

    /// The [hash](Self::system_hash) that this revision of the machine takes.
    pub(super) fn system_hash_as(&self, revision: Revision) -> Result<u64, KvmError> {
        let mut hash = Xxh3Default::new();
        let (s, e) = match revision {
            Revision::V3 => (
                self.fd.get_sregs().map_err(failed("KVM_GET_SREGS"))?,
                self.fd.get_vcpu_events().map_err(failed("KVM_GET_VCPU_EVENTS"))?,
            ),
            Revision::V4 => {
                let mut events = self.events()?;
                events.interrupt.shadow = vcpu_state::shadow(&events);
                (self.sregs()?, events)
            }
            Revision::V5 => {
                let events = vcpu_state::defined_events(self.events()?);
                (vcpu_state::defined_sregs(self.sregs()?), events)
            }
        };
        for segment in [s.cs, s.ds, s.es, s.fs, s.gs, s.ss, s.tr, s.ldt] {
            hash.update(&segment.base.to_le_bytes());
            hash.update(&segment.limit.to_le_bytes());
            hash.update(&segment.selector.to_le_bytes());
            // Without the type: the processor may set its accessed bit at any time.
            hash.update(&[segment.present, segment.dpl, segment.db, segment.s, segment.l, segment.g, segment.unusable]);
        }
        for word in [s.gdt.base, s.idt.base, s.cr0, s.cr2, s.cr3, s.cr4, s.cr8, s.efer, s.apic_base] {
            hash.update(&word.to_le_bytes());
        }
        hash.update(&s.gdt.limit.to_le_bytes());
        hash.update(&s.idt.limit.to_le_bytes());
        for word in s.interrupt_bitmap {
            hash.update(&word.to_le_bytes());
        }
        let d = self.fd.get_debug_regs().map_err(failed("KVM_GET_DEBUGREGS"))?;
        for word in [d.db[0], d.db[1], d.db[2], d.db[3], d.dr6, d.dr7] {
            hash.update(&word.to_le_bytes());
        }
        hash.update(&[e.exception.injected, e.exception.nr, e.exception.pending, e.nmi.pending, e.nmi.masked]);
        hash.update(&[e.interrupt.injected, e.interrupt.nr, e.interrupt.soft, e.interrupt.shadow]);
        for (_, value) in self.msrs()? {
            hash.update(&value.to_le_bytes());
        }
        Ok(hash.digest())
    }

    fn sregs(&self) -> Result<kvm_sregs, KvmError> {
        self.fd.get_sregs().map(vcpu_state::returnable_sregs).map_err(failed("KVM_GET_SREGS"))
    }

    /// The pending events. Read them before the debug registers: this call makes KVM store a pending debug exception
    /// there.
    fn events(&self) -> Result<kvm_vcpu_events, KvmError> {
        self.fd.get_vcpu_events().map(vcpu_state::returnable_events).map_err(failed("KVM_GET_VCPU_EVENTS"))
    }

    fn msrs(&self) -> Result<Vec<(u32, u64)>, KvmError> {
        let entries: Vec<kvm_msr_entry> = GUEST_MSRS
            .iter()
            .flat_map(|&(base, count)| base..base + count)
            .map(|index| kvm_msr_entry { index, ..Default::default() })
            .collect();
        let mut msrs = Msrs::from_entries(&entries).map_err(|_| KvmError::Missing("room for the guest's MSRs"))?;
        let read = self.fd.get_msrs(&mut msrs).map_err(failed("KVM_GET_MSRS"))?;
        if read != entries.len() {
            return Err(KvmError::Missing("an MSR of the x86-64 architecture"));
        }
        Ok(msrs.as_slice().iter().map(|m| (m.index, m.data)).collect())
    }

    /// Hash of the x87, SSE and AVX registers.
    ///
    /// `KVM_GET_XSAVE` gives the same values for components in their initial state, no matter what the hardware
    /// tracked. The hash leaves out the last x87 instruction and operand pointers, which not all processors preserve,
    /// and the header, which says what was tracked.
    pub fn fpu_hash(&self) -> Result<u64, KvmError> {
        let xsave = self.xsave()?;
        let bytes: Vec<u8> = xsave.region.iter().flat_map(|word| word.to_le_bytes()).collect();
        let mut hash = Xxh3Default::new();
        hash.update(&bytes[0..5]); // control, status and tag words
        hash.update(&bytes[24..28]); // MXCSR
        hash.update(&bytes[32..416]); // x87/MMX and XMM registers
        // The upper halves of the YMM registers, and the registers of AVX-512 if the guest can reach them.
        hash.update(&bytes[576..(self.description.state_bytes as usize).max(832)]);
        if self.description.has_xsave() {
            hash.update(&bytes[XCR0]);
        }
        Ok(hash.digest())
    }

    /// The XSAVE area, with [`XCR0`].
    fn xsave(&self) -> Result<kvm_xsave, KvmError> {
        let mut xsave = self.fd.get_xsave().map_err(failed("KVM_GET_XSAVE"))?;
        if self.description.has_xsave() {
            let value = self.fd.get_xcrs().map_err(failed("KVM_GET_XCRS"))?.xcrs[0].value;
            xsave.region[XCR0.start / 4..XCR0.end / 4].copy_from_slice(&[value as u32, (value >> 32) as u32]);
        }
        Ok(xsave)
    }

    /// The whole state. Complete the last access first.
    pub fn state(&self) -> Result<VcpuState, KvmError> {
        let events = self.events()?;
        Ok(VcpuState::from_kvm(
            &self.fd.get_regs().map_err(failed("KVM_GET_REGS"))?,
            &self.sregs()?,
            &self.fd.get_debug_regs().map_err(failed("KVM_GET_DEBUGREGS"))?,
            &events,
            &self.xsave()?,
            self.msrs()?,
        ))
    }

    /// Sets `state` and discards the last exit. Complete its access first if its effects are needed.
    pub fn set_state(&mut self, state: &VcpuState) -> Result<(), KvmError> {
        let xsave = state.kvm_xsave().ok_or(KvmError::State("the FPU's state has another size"))?;
        let known = GUEST_MSRS.iter().flat_map(|&(base, count)| base..base + count);
        if !known.eq(state.msrs.iter().map(|(index, _)| *index)) {
            return Err(KvmError::State("it has other model-specific registers than guests have"));
        }
        let entries: Vec<kvm_msr_entry> =
            state.msrs.iter().map(|&(index, data)| kvm_msr_entry { index, data, ..Default::default() }).collect();
        let msrs = Msrs::from_entries(&entries).map_err(|_| KvmError::Missing("room for the guest's MSRs"))?;
        // Otherwise the next run would complete the last access, in the new state.
        self.finish_instruction()?;
        self.repeats = false;
        self.fd.set_sregs(&state.sregs()).map_err(failed("KVM_SET_SREGS"))?;
        self.fd.set_regs(&state.regs()).map_err(failed("KVM_SET_REGS"))?;
        if self.description.has_xsave() {
            self.set_xcr0(u64::from_le_bytes(state.xsave[XCR0].try_into().expect("eight bytes")))?;
        }
        // SAFETY: KVM_SET_XSAVE reads as many bytes as KVM_CHECK_EXTENSION(KVM_CAP_XSAVE2) reports. That is more than
        // this structure has only if the process has requested additional features (`arch_prctl`), which this one does
        // not.
        unsafe { self.fd.set_xsave(&xsave) }.map_err(failed("KVM_SET_XSAVE"))?;
        if self.fd.set_msrs(&msrs).map_err(failed("KVM_SET_MSRS"))? != entries.len() {
            return Err(KvmError::State("KVM does not take one of its model-specific registers"));
        }
        self.fd.set_debug_regs(&state.debug_registers()).map_err(failed("KVM_SET_DEBUGREGS"))?;
        // Last, because setting the general registers clears pending events.
        self.fd.set_vcpu_events(&state.vcpu_events()).map_err(failed("KVM_SET_VCPU_EVENTS"))?;
        // Without an in-kernel interrupt controller, KVM loads CR8 from here at every run.
        self.fd.get_kvm_run().cr8 = state.control[4];
        // KVM reports whether the guest accepts interrupts only after a run.
        match self.complete_access()? {
            true => Ok(()),
            false => Err(KvmError::State("the processor does not stand between two instructions")),
        }
    }
}

/// Error numbers of `KVM_RUN`, from the kernel's `errno-base.h`.
mod libc_errno {
    pub const EINTR: i32 = 4;
    pub const EAGAIN: i32 = 11;
    pub const EFAULT: i32 = 14;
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
        assert_eq!(exit(KVM_EXIT_INTERNAL_ERROR, 4), Err("this host's KVM failed: internal error 0x4".into()));
        assert!(exit(KVM_EXIT_FAIL_ENTRY, 0x8000_0021).is_err_and(|said| said.ends_with("reason 0x80000021")));
        assert!(exit(0, 0).is_err());
    }
}
