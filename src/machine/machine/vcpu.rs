//! The deterministic machine's one vCPU, on either [back end](super::backend).

use std::sync::{Arc, OnceLock};

use kvm_bindings::{CpuId, kvm_sregs, kvm_vcpu_events, kvm_xsave};
use xxhash_rust::xxh3::Xxh3Default;

use super::backend::Backend;
use super::cpuid::{self, Description};
use super::devices::images::Attachment;
use super::memory::Memory;
use super::process::{self, ProcessVcpu};
use super::processors;
use super::ram::Ram;
use super::revision::Revision;
use super::root_image::RootImage;
use super::snapshot::CpuidLeaf;
use super::vcpu_state::{self, VcpuState};
use super::vector_state::HostLayout;

mod kvm;
pub(super) mod processor;
mod repeat;
pub mod traps;
mod virtual_memory;
mod vm;

pub use kvm::{is_busy as is_kvm_busy, runs_programs as kvm_runs_programs, usable as usable_kvm};
pub(crate) use kvm::{open, run, start};
use processor::{Processor, guest_msrs};
pub(super) use repeat::RepeatedExit;
pub use vm::Vm;

/// Where a state has XCR0, if the guest has XSAVE: in bytes of the XSAVE area that processors and KVM leave alone.
const XCR0: std::ops::Range<usize> = 504..512;

/// What can go wrong with KVM, or with the back end `process`.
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
    /// The host's back end lacks something that lockstep needs.
    #[error("this host's {} lacks {}, which lockstep needs", Backend::title(), .0)]
    Missing(&'static str),
    /// The host's CPU is of a different kind.
    #[error(transparent)]
    Cpu(#[from] cpuid::CpuMismatch),
    /// The processor state is not valid.
    #[error("invalid processor state: {0}")]
    State(&'static str),
    /// The back end cannot go on for a reason of its own, which another host need not have.
    #[error("this host's {} failed: {what} {code:#x}", Backend::title())]
    Failed {
        /// What it reports.
        what: &'static str,
        /// Its number.
        code: u64,
    },
    /// A call failed.
    #[error("{}: {call} failed", Backend::title())]
    Call {
        /// The call.
        call: &'static str,
        /// Why.
        #[source]
        source: kvm_ioctls::Error,
    },
}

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
    /// The guest accepts interrupts now, as requested by `Vcpu::request_window`.
    InterruptWindow,
    /// A signal has interrupted the run. There may also have been none.
    Interrupted,
    /// Triple fault.
    Shutdown,
    /// KVM cannot emulate an instruction of the guest, or there is no memory at its address.
    CannotExecute,
}

/// The CPUID leaves that this host's back end offers to guests. Also checks that it is there.
pub fn host_cpuid() -> Result<CpuId, KvmError> {
    let backend = Backend::checked()?;
    let mut supported = match backend {
        Backend::Kvm => kvm::supported_cpuid()?,
        Backend::Process => process::supported_cpuid()?,
    };
    cpuid::complete(&mut supported, processors::host_kind(), backend);
    HOST_CPUID.get_or_init(|| supported.clone());
    Ok(supported)
}

static HOST_CPUID: OnceLock<CpuId> = OnceLock::new();

/// The same if it is known already. A confined thread may not open `/dev/kvm`.
pub(super) fn last_host_cpuid() -> Option<&'static CpuId> {
    HOST_CPUID.get()
}

/// A virtual machine with one vCPU.
pub struct Vcpu {
    processor: Box<dyn Processor>,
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
    layout: HostLayout,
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
        let host = host_cpuid()?;
        cpuid::check(cpu, &host)?;
        let layout = HostLayout::new(cpu, &host);
        let (vm, processor): (Vm, Box<dyn Processor>) = match Backend::current() {
            Backend::Kvm => {
                let vm = Vm::in_kvm(kvm::create_vm(root.is_some())?, ram, root)?;
                let processor = kvm::KvmVcpu::new(vm.fd(), &layout.leaves)?;
                (vm, Box::new(processor))
            }
            Backend::Process => {
                let processor = ProcessVcpu::new(&ram, root.clone(), cpu)?.with_host_layout(&layout.leaves);
                (Vm::in_processes(processor.spaces(), ram, root), Box::new(processor))
            }
        };
        vm.log_written_pages(track)?;
        let mut vcpu = Vcpu {
            processor,
            vm: Arc::new(vm),
            exit_unreported: false,
            repeated: RepeatedExit::Halt,
            repeats: false,
            has_stale_translations: false,
            traps: None,
            description: Description::of(cpu),
            layout,
        };
        if vcpu.description.has_xsave() {
            vcpu.processor.set_xcr0((vcpu.description.kept_state().0 & !vcpu.layout.missing).into())?;
        }
        Ok(vcpu)
    }

    /// Chooses the host's processors for the calling thread, which runs a guest with or without
    /// [new code](lockstep_abi::pv::NEW_CODE).
    pub(super) fn set_new_code(&mut self, has_new_code: bool) {
        self.processor.set_new_code(has_new_code);
    }

    /// Gives the guest an image.
    pub(super) fn attach(&mut self, attachment: Attachment, image: Arc<RootImage>) -> Result<(), KvmError> {
        self.processor.attach(attachment, &image)?;
        self.vm.attach(attachment, image)
    }

    /// Takes the image in a slot away. Clear the traps first.
    pub(super) fn detach(&mut self, slot: u8) -> Result<(), KvmError> {
        self.processor.detach(slot)?;
        self.vm.detach(slot)
    }

    /// What its CPUID says.
    pub fn description(&self) -> &Description {
        &self.description
    }

    /// The word at [`HAS_TLB`](lockstep_abi::safepoint::HAS_TLB), for a guest that can meet a host which it must know.
    pub(super) fn host_word(&self) -> Option<u64> {
        let Description { revision, host, .. } = self.description;
        let has_new_tlb = host & lockstep_abi::cpu::host::SOFTWARE != 0 && !processors::is_software();
        let word = u32::from(has_new_tlb) | self.layout.missing << 8 | self.layout.shift << 16;
        (revision >= Revision::V6).then_some(word.into())
    }

    /// The virtual machine.
    pub fn vm(&self) -> &Arc<Vm> {
        &self.vm
    }

    /// Sets the registers so that the guest image starts at `entry`.
    pub(crate) fn enter_at(&mut self, entry: u64) -> Result<(), KvmError> {
        let reset = self.processor.sregs()?;
        let (regs, sregs) = super::boot::registers(entry, reset);
        self.processor.set_sregs(&sregs)?;
        self.processor.set_regs(&regs)
    }

    /// Makes the guest use its page tables as the host has written them. Complete the last access first.
    pub(super) fn flush_tlb(&mut self) -> Result<(), KvmError> {
        /// A bit of CR3 that is valid in every mode.
        const WRITE_THROUGH: u64 = 1 << 3;
        if !self.vm.has_nested_paging {
            // Dropping shadow page tables is costly, and in safe mode a replayed guest rarely runs.
            self.has_stale_translations = true;
            return Ok(());
        }
        // KVM has no call for this, but flushes when CR3 is set to another value. Its nested page tables stay.
        let sregs = self.sregs()?;
        self.processor.set_sregs(&kvm_sregs { cr3: sregs.cr3 ^ WRITE_THROUGH, ..sregs })?;
        self.processor.set_sregs(&sregs)
    }

    /// Runs the guest to its next exit.
    pub fn run(&mut self) -> Result<Exit<'_>, KvmError> {
        if std::mem::take(&mut self.exit_unreported) {
            return self.processor.last_exit();
        }
        if std::mem::take(&mut self.repeats) {
            return Ok(self.repeated.as_exit());
        }
        if std::mem::take(&mut self.has_stale_translations) {
            self.vm.forget_translations()?;
        }
        self.processor.run()
    }

    /// Whether the last run has failed, with this `error`, because the guest writes to [protected](Vm::protect) memory.
    pub(super) fn is_memory_fault(&mut self, error: &KvmError) -> bool {
        self.processor.is_memory_fault(error)
    }

    /// Completes the access of the last exit without running the guest, so that the registers are valid. False: the
    /// instruction makes another access, which is the next exit.
    pub(crate) fn complete_access(&mut self) -> Result<bool, KvmError> {
        if self.exit_unreported {
            return Ok(false);
        }
        self.exit_unreported = !self.processor.complete_access()?;
        Ok(!self.exit_unreported)
    }

    /// Whether the guest can take an interrupt now.
    pub(crate) fn accepts_interrupt(&mut self) -> bool {
        self.processor.accepts_interrupt()
    }

    /// Whether the guest's interrupt flag is set.
    pub(crate) fn interrupts_on(&mut self) -> bool {
        self.processor.interrupts_on()
    }

    /// Turns on or off the request for [`Exit::InterruptWindow`], which comes as soon as the guest accepts interrupts.
    pub(crate) fn request_window(&mut self, wanted: bool) {
        self.processor.request_window(wanted);
    }

    /// Injects interrupt `vector`: the guest takes it before its next instruction. Call this only while
    /// `accepts_interrupt`.
    pub fn inject(&mut self, vector: u8) -> Result<(), KvmError> {
        self.processor.inject(vector)
    }

    /// The instruction pointer.
    pub fn instruction_pointer(&self) -> u64 {
        self.processor.regs().map_or(0, |r| r.rip)
    }

    /// The general registers, in the order of [`REGISTER_NAMES`](super::digest::REGISTER_NAMES). Complete the last
    /// access first.
    pub fn registers(&self) -> Result<[u64; 18], KvmError> {
        Ok(vcpu_state::registers(&self.processor.regs()?))
    }

    /// Hash of segment, control, debug and model-specific registers, and of pending events, as `revision` takes it.
    pub(super) fn system_hash(&self, revision: Revision) -> Result<u64, KvmError> {
        let mut hash = Xxh3Default::new();
        let (s, e) = match revision {
            Revision::V3 => (self.processor.sregs()?, self.processor.events()?),
            Revision::V4 => {
                let mut events = self.events()?;
                events.interrupt.shadow = vcpu_state::shadow(&events);
                (self.sregs()?, events)
            }
            Revision::V5 | Revision::V6 => {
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
        let d = self.processor.debug_regs()?;
        for word in [d.db[0], d.db[1], d.db[2], d.db[3], d.dr6, d.dr7] {
            hash.update(&word.to_le_bytes());
        }
        hash.update(&[e.exception.injected, e.exception.nr, e.exception.pending, e.nmi.pending, e.nmi.masked]);
        hash.update(&[e.interrupt.injected, e.interrupt.nr, e.interrupt.soft, e.interrupt.shadow]);
        for (_, value) in self.processor.msrs()? {
            hash.update(&value.to_le_bytes());
        }
        Ok(hash.digest())
    }

    fn sregs(&self) -> Result<kvm_sregs, KvmError> {
        self.processor.sregs().map(vcpu_state::returnable_sregs)
    }

    /// The pending events. Read them before the debug registers: this call makes KVM store a pending debug exception
    /// there.
    fn events(&self) -> Result<kvm_vcpu_events, KvmError> {
        self.processor.events().map(vcpu_state::returnable_events)
    }

    /// Hash of the x87, SSE and AVX registers.
    ///
    /// It leaves out the last x87 instruction and operand pointers, which not all processors preserve, and the header,
    /// which says what the hardware has tracked.
    pub(crate) fn fpu_hash(&self) -> Result<u64, KvmError> {
        let xsave = self.xsave()?;
        let mut bytes: Vec<u8> = xsave.region.iter().flat_map(|word| word.to_le_bytes()).collect();
        if self.description.revision >= Revision::V6 {
            bytes[3] &= !lockstep_abi::flags::X87_CODES;
        }
        let mut hash = Xxh3Default::new();
        hash.update(&bytes[0..5]); // control, status and tag words
        hash.update(&bytes[24..28]); // MXCSR
        hash.update(&bytes[32..416]); // x87/MMX and XMM registers
        // The upper halves of the YMM registers, and the registers of AVX-512 if the guest can reach them.
        hash.update(&bytes[576..(self.description.kept_state().1 as usize).max(832)]);
        if self.description.has_xsave() {
            hash.update(&bytes[XCR0]);
        }
        Ok(hash.digest())
    }

    /// The XSAVE area, with [`XCR0`].
    fn xsave(&self) -> Result<kvm_xsave, KvmError> {
        let mut xsave = self.processor.xsave()?;
        self.layout.export(&mut xsave);
        if self.description.has_xsave() {
            let value = self.processor.xcr0()? | u64::from(self.layout.missing);
            xsave.region[XCR0.start / 4..XCR0.end / 4].copy_from_slice(&[value as u32, (value >> 32) as u32]);
        }
        Ok(xsave)
    }

    /// The whole state. Complete the last access first.
    pub fn state(&self) -> Result<VcpuState, KvmError> {
        let events = self.events()?;
        Ok(VcpuState::from_kvm(
            &self.processor.regs()?,
            &self.sregs()?,
            &self.processor.debug_regs()?,
            &events,
            &self.xsave()?,
            self.processor.msrs()?,
        ))
    }

    /// Sets `state` and discards the last exit. Complete its access first if its effects are needed.
    pub(crate) fn set_state(&mut self, state: &VcpuState) -> Result<(), KvmError> {
        let mut xsave = state.kvm_xsave().ok_or(KvmError::State("the FPU's state has another size"))?;
        // A refusal could come at a takeover, and would lose the whole VM.
        if !self.layout.import(&mut xsave) {
            static WARNING: std::sync::Once = std::sync::Once::new();
            WARNING.call_once(|| {
                tracing::warn!(
                    "a program uses vector registers beyond --cpu that this host lacks, and will get SIGILL here"
                )
            });
        }
        if !guest_msrs().eq(state.msrs.iter().map(|(index, _)| *index)) {
            return Err(KvmError::State("it has other model-specific registers than guests have"));
        }
        // Otherwise the next run would complete the last access, in the new state.
        self.finish_instruction()?;
        self.repeats = false;
        self.processor.set_sregs(&state.sregs())?;
        self.processor.set_regs(&state.regs())?;
        if self.description.has_xsave() {
            let xcr0 = u64::from_le_bytes(state.xsave[XCR0].try_into().expect("eight bytes"));
            self.processor.set_xcr0(xcr0 & !u64::from(self.layout.missing))?;
        }
        self.processor.set_xsave(&xsave)?;
        self.processor.set_msrs(&state.msrs)?;
        self.processor.set_debug_regs(&state.debug_registers())?;
        // Last, because setting the general registers clears pending events.
        self.processor.set_events(&state.vcpu_events())?;
        // KVM reports whether the guest accepts interrupts only after a run.
        match self.complete_access()? {
            true => Ok(()),
            false => Err(KvmError::State("the processor does not stand between two instructions")),
        }
    }
}
