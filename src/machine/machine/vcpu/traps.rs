//! Stops programs in the guest before chosen instructions, or after a single one, for a debugger.
//!
//! `KVM_SET_GUEST_DEBUG` cannot do this everywhere: under PVM, it does not stop ring 3. So this uses the processor's
//! own exceptions. A `hlt` replaces the first byte of a chosen instruction, and causes a general protection fault at
//! ring 3. For a single step, the trap flag causes a debug exception. Meanwhile the processor uses copies of the
//! guest's interrupt table and task state, in memory of this module. They lead these exceptions to code of this module,
//! on a stack of this module, and that code exits to the host. Then everything is put back. So the guest has no trace
//! of it, and a replay stays equal to its log.

use std::sync::atomic::{AtomicU8, Ordering::SeqCst};

use kvm_bindings::{kvm_debugregs, kvm_dtable, kvm_regs, kvm_segment, kvm_sregs};
use lockstep_abi::inquiry::{ANSWER_BYTES, DEBUGGER_CODE, DEBUGGER_MEMORY, SELECTORS};
use vm_memory::{Bytes, MmapRegion, VolatileMemory};

use super::{Exit, KvmError, Vcpu};
use crate::machine::vcpu_state::{self, Events, VcpuState};

/// The port at which the code of this module exits. Guests do not use it.
pub const PORT: u16 = 0xf6;
/// The debug exception: a single instruction was executed.
pub const DEBUG: u64 = 1;
/// The general protection fault: a `hlt`.
pub(crate) const PROTECTION: u64 = 13;

/// Where the processor finds this module's memory.
const BASE: u64 = DEBUGGER_MEMORY.start;
/// Offsets in this memory: interrupt table, task state, code, end of the stack.
const TABLE: usize = 0;
const TASK: usize = 0x1000;
const CODE: usize = (DEBUGGER_CODE - BASE) as usize;
const STACK: usize = 0x4000;
/// For an inquiry: the `hlt` to which it returns, the end of its stack, and its answer.
const RETURN: usize = CODE + 0x800;
const INQUIRY_STACK: usize = 0xc000;
const ANSWER: usize = INQUIRY_STACK;
const SIZE: usize = ANSWER + ANSWER_BYTES;
const _: () = assert!(BASE + SIZE as u64 == DEBUGGER_MEMORY.end, "kernels map no more");

/// Number of exceptions, and the distance between the code for two of them in bytes.
const EXCEPTIONS: u64 = 32;
const DISTANCE: u64 = 16;

const HLT: u8 = 0xf4;
const TRAP_FLAG: u64 = 1 << 8;
const RESUME_FLAG: u64 = 1 << 16;

/// Which exceptions lead to this module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::machine) enum Catch {
    /// Only the general protection fault.
    Breakpoints,
    /// All.
    Exceptions,
    /// All, and the trap flag is set.
    Step,
}

/// The memory of this module, and what has to be put back.
pub(super) struct Traps {
    memory: MmapRegion,
    /// The bytes that a `hlt` replaces, and their addresses in this process.
    replaced: Vec<(usize, u8)>,
    before: Option<Before>,
}

/// The processor's own tables; for a single step, also its debug registers.
struct Before {
    interrupts: kvm_dtable,
    task: u64,
    page_map: u64,
    /// The number of the last exception, which KVM keeps and digests have.
    exception: u8,
    step: Option<kvm_debugregs>,
}

impl Traps {
    fn write(&self, at: usize, bytes: &[u8]) {
        self.memory.as_volatile_slice().write_slice(bytes, at).expect("it lies in this memory");
    }
}

/// Exchanges a byte of guest memory.
fn exchange(address: usize, byte: u8) -> u8 {
    // SAFETY: the address comes from `Vcpu::writable`, and guest memory and images are mapped as long as there are
    // traps. Nothing has a reference to these bytes, and the guest does not run.
    unsafe { AtomicU8::from_ptr(address as *mut u8) }.swap(byte, SeqCst)
}

impl Vcpu {
    /// Whether there is anything to [clear](Self::clear_traps).
    pub(in crate::machine) fn has_traps(&self) -> bool {
        self.traps.as_ref().is_some_and(|traps| traps.before.is_some())
    }

    /// Makes the guest exit at [`PORT`] before the instructions at these virtual addresses, and at what else is to be
    /// caught. Pages that the guest has not mapped yet are left out: call this again when it has.
    pub(in crate::machine) fn set_traps(&mut self, stops: &[u64], catch: Catch) -> Result<(), KvmError> {
        let mut traps = match self.traps.take() {
            Some(traps) => traps,
            None => self.new_traps()?,
        };
        if traps.before.is_none() {
            traps.before = Some(self.enter_traps(&traps, catch)?);
        }
        // Before a library is loaded, its addresses may have data.
        let page_map = traps.before.as_ref().map_or(0, |before| before.page_map);
        for &address in stops.iter().filter(|&&address| !self.is_data(page_map, address)) {
            let Some(place) = self.writable(address).map(|place| place.as_ptr() as usize) else { continue };
            if traps.replaced.iter().all(|&(known, _)| known != place) {
                traps.replaced.push((place, exchange(place, HLT)));
            }
        }
        self.traps = Some(traps);
        Ok(())
    }

    /// Puts everything back. Complete the last access first.
    pub(crate) fn clear_traps(&mut self) -> Result<(), KvmError> {
        let Some(traps) = &mut self.traps else { return Ok(()) };
        for (address, byte) in traps.replaced.drain(..) {
            let found = exchange(address, byte);
            if found != HLT {
                // The program has generated other code there.
                exchange(address, found);
            }
        }
        let Some(before) = traps.before.take() else { return Ok(()) };
        let mut sregs = self.sregs()?;
        (sregs.idt, sregs.tr.base) = (before.interrupts, before.task);
        self.processor.set_sregs(&sregs)?;
        if let Some(debug) = before.step {
            let mut regs = self.processor.regs()?;
            regs.rflags &= !TRAP_FLAG;
            self.processor.set_regs(&regs)?;
            self.processor.set_debug_regs(&debug)?;
        }
        Ok(())
    }

    /// After an exit at [`PORT`]: returns the processor to the program, as it was at the exception, and clears the
    /// traps. Returns the exception's number.
    pub(crate) fn take_trap(&mut self) -> Result<u64, KvmError> {
        let number = self.instruction_pointer().wrapping_sub(BASE + CODE as u64) / DISTANCE;
        let traps = self.traps.as_ref().filter(|traps| traps.before.is_some() && number < EXCEPTIONS);
        let traps = traps.ok_or(KvmError::State("the guest uses the debugger's port"))?;
        let exception = traps.before.as_ref().map_or(0, |before| before.exception);
        let mut frame = [0; 40];
        traps.memory.as_volatile_slice().read_slice(&mut frame, STACK - 40).expect("it lies in this memory");
        let word = |at: usize| u64::from_le_bytes(*frame[8 * at..].first_chunk().expect("it has five words"));
        self.complete_access()?;
        let mut sregs = self.sregs()?;
        (sregs.cs, sregs.ss) = (self.segment(&sregs, word(1)), self.segment(&sregs, word(4)));
        self.processor.set_sregs(&sregs)?;
        let mut regs = self.processor.regs()?;
        (regs.rip, regs.rflags, regs.rsp) = (word(0), word(2) & !RESUME_FLAG, word(3));
        self.processor.set_regs(&regs)?;
        self.clear_traps()?;
        let mut events = self.events()?;
        events.exception.nr = exception;
        self.processor.set_events(&events)?;
        Ok(number)
    }

    /// Makes an [inquiry](lockstep_abi::inquiry) at `entry`, and returns its answer. Clear the traps and complete the
    /// last access first.
    pub(in crate::machine) fn inquire(&mut self, entry: u64, arguments: [u64; 4]) -> Result<Option<Vec<u8>>, KvmError> {
        let before = self.state()?;
        self.set_state(&VcpuState { interrupt_bitmap: [0; 4], events: Events::default(), ..before.clone() })?;
        let answer = self.call(entry, arguments);
        self.clear_traps()?;
        self.set_state(&before)?;
        answer
    }

    fn call(&mut self, entry: u64, [rdi, rsi, rdx, rcx]: [u64; 4]) -> Result<Option<Vec<u8>>, KvmError> {
        /// A kernel that does not answer is interrupted again and again when the user gives up.
        const MOST_SIGNALS: usize = 20;
        let at = |offset: usize| BASE + offset as u64;
        let mut sregs = self.sregs()?;
        (sregs.cs, sregs.ss) = (self.segment(&sregs, SELECTORS.0), self.segment(&sregs, SELECTORS.1));
        self.processor.set_sregs(&sregs)?;
        let (rsp, r8) = (at(INQUIRY_STACK - 8), at(ANSWER));
        let regs = kvm_regs { rip: entry, rflags: 0x202, rsp, rdi, rsi, rdx, rcx, r8, ..Default::default() };
        self.processor.set_regs(&regs)?;
        self.set_traps(&[], Catch::Exceptions)?;
        self.traps.iter().for_each(|traps| traps.write(INQUIRY_STACK - 8, &at(RETURN).to_le_bytes()));
        let mut signals = 0;
        loop {
            match self.run()? {
                Exit::Interrupted if signals < MOST_SIGNALS => signals += 1,
                Exit::PortWrite { port: PORT, .. } => break,
                _ => return Err(KvmError::State("the guest's kernel does not answer")),
            }
        }
        let memory = self.traps.as_ref().expect("they were set").memory.as_volatile_slice();
        if memory.read_obj::<u64>(STACK - 40).ok() != Some(at(RETURN)) {
            return Err(KvmError::State("the guest's kernel has failed to answer"));
        }
        let length = self.processor.regs()?.rax;
        let mut answer = (length <= ANSWER_BYTES as u64).then(|| vec![0; length as usize]);
        answer.iter_mut().for_each(|bytes| memory.read_slice(bytes, ANSWER).expect("it lies in this memory"));
        self.complete_access()?;
        Ok(answer)
    }

    fn new_traps(&self) -> Result<Traps, KvmError> {
        // SAFETY: the memory lives as long as this vCPU. No guest runs without it.
        let memory = unsafe { self.vm.add_debugger_memory(BASE, SIZE) }?;
        let traps = Traps { memory, replaced: Vec::new(), before: None };
        for exception in 0..EXCEPTIONS {
            traps.write(CODE + (exception * DISTANCE) as usize, &[0xe6, PORT as u8]); // out PORT, al
        }
        traps.write(RETURN, &[HLT]);
        Ok(traps)
    }

    /// Makes the processor use the copies of its tables.
    fn enter_traps(&mut self, traps: &Traps, catch: Catch) -> Result<Before, KvmError> {
        let mut sregs = self.sregs()?;
        let (interrupts, task) = (sregs.idt, sregs.tr.base);
        let (mut table, mut state) = ([0; TASK - TABLE], [0; 104]);
        let bytes = (usize::from(interrupts.limit) + 1).min(table.len());
        self.read_virtual(interrupts.base, &mut table[..bytes]);
        self.read_virtual(task, &mut state);
        // The first interrupt stack.
        state[36..44].copy_from_slice(&(BASE + STACK as u64).to_le_bytes());
        for exception in (0..EXCEPTIONS).filter(|&exception| catch != Catch::Breakpoints || exception == PROTECTION) {
            let code = BASE + CODE as u64 + exception * DISTANCE;
            // An interrupt gate for ring 3 to the code segment of ring 0, with that stack.
            let low = code & 0xffff | 8 << 16 | 1 << 32 | 0xee00 << 32 | (code >> 16 & 0xffff) << 48;
            let entry = [low.to_le_bytes(), (code >> 32).to_le_bytes()].concat();
            table[16 * exception as usize..][..16].copy_from_slice(&entry);
        }
        traps.write(TABLE, &table);
        traps.write(TASK, &state);
        (sregs.idt.base, sregs.tr.base) = (BASE + TABLE as u64, BASE + TASK as u64);
        self.processor.set_sregs(&sregs)?;
        let step = if catch == Catch::Step {
            let debug = self.processor.debug_regs()?;
            let mut regs = self.processor.regs()?;
            regs.rflags |= TRAP_FLAG;
            self.processor.set_regs(&regs)?;
            Some(debug)
        } else {
            None
        };
        Ok(Before { interrupts, task, page_map: sregs.cr3, exception: self.events()?.exception.nr, step })
    }

    /// The segment that the guest's descriptor table has for a selector.
    fn segment(&self, sregs: &kvm_sregs, selector: u64) -> kvm_segment {
        let mut descriptor = [0; 8];
        self.read_virtual(sregs.gdt.base + (selector & !7), &mut descriptor);
        let segment = vcpu_state::segment(selector as u16, u64::from_le_bytes(descriptor));
        kvm_segment { type_: segment.type_ | 1, ..segment }
    }
}
