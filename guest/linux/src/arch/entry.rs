//! Switches between programs and the kernel. They store a program's registers as [`Registers`].

use core::mem::offset_of;
use core::ops::Range;

use lockstep_abi::pv::{LOG_FLAGS, NO_PREEMPTION};
use lockstep_abi::{flags, thread};
use lockstep_rewriter::scratch;
use lockstep_runtime::{gate, pv};

use crate::arch::cpu;

/// A program's registers on its thread's kernel stack, in the order in which `entry.s` pushes them.
#[repr(C, align(16))]
#[derive(Clone, Copy, Debug)]
pub struct Registers {
    pub xmm: [u128; 16],
    pub padding: u64,
    pub r15: u64,
    pub r14: u64,
    pub r13: u64,
    pub r12: u64,
    pub rbp: u64,
    pub rbx: u64,
    pub r11: u64,
    pub r10: u64,
    pub r9: u64,
    pub r8: u64,
    pub rax: u64,
    pub rcx: u64,
    pub rdx: u64,
    pub rsi: u64,
    pub rdi: u64,
    /// The system call's number, the exception's vector, or -1 if it was neither.
    pub number: u64,
    pub rip: u64,
    pub cs: u64,
    pub flags: u64,
    pub rsp: u64,
    pub ss: u64,
}

const _: () = assert!(size_of::<Registers>() == 432 && offset_of!(Registers, r15) == 264);
const _: () = assert!(
    offset_of!(Registers, rax) == thread::REGISTERS[0]
        && offset_of!(Registers, rsp) == thread::REGISTERS[4]
        && offset_of!(Registers, r15) == thread::REGISTERS[15]
        && offset_of!(Registers, rdi) == thread::ARGUMENTS[0]
        && offset_of!(Registers, number) == thread::CALL
        && offset_of!(Registers, rip) == thread::RIP
        && offset_of!(Registers, flags) == thread::RFLAGS
        && size_of::<Registers>() == thread::NUMBER,
    "a host reads them at these offsets"
);

/// The end of the page with the words that stubs use.
pub const SCRATCH_MARK: u64 = flags::mark(scratch::FLAGS as usize, scratch::REGISTER as usize);

/// Selectors and flags of a program.
const CS: u64 = lockstep_abi::inquiry::SELECTORS.0;
const SS: u64 = lockstep_abi::inquiry::SELECTORS.1;
const FLAGS: u64 = 0x202;

impl Registers {
    /// The registers at a program's first instruction.
    pub fn start(rip: u64, rsp: u64) -> Self {
        // SAFETY: integers only.
        let zero: Registers = unsafe { core::mem::zeroed() };
        Registers { rip, rsp, cs: CS, ss: SS, flags: FLAGS, number: u64::MAX, ..zero }
    }

    /// The general register with this number in instruction encodings.
    pub fn general(&mut self, number: u8) -> &mut u64 {
        match number & 15 {
            0 => &mut self.rax,
            1 => &mut self.rcx,
            2 => &mut self.rdx,
            3 => &mut self.rbx,
            4 => &mut self.rsp,
            5 => &mut self.rbp,
            6 => &mut self.rsi,
            7 => &mut self.rdi,
            8 => &mut self.r8,
            9 => &mut self.r9,
            10 => &mut self.r10,
            11 => &mut self.r11,
            12 => &mut self.r12,
            13 => &mut self.r13,
            14 => &mut self.r14,
            _ => &mut self.r15,
        }
    }

    /// A copy that is the same on every processor. Any other would bring [undefined flags](flags) into the digests.
    pub fn copy_with_logged_flags(&mut self) -> Self {
        if cpu::get().is_portable() {
            pv::write(LOG_FLAGS, &raw mut *self as u64);
        }
        *self
    }

    /// The arguments of a system call.
    pub fn arguments(&self) -> [u64; 6] {
        [self.rdi, self.rsi, self.rdx, self.r10, self.r8, self.r9]
    }
}

unsafe extern "C" {
    /// Top of the running thread's kernel stack.
    pub static mut kernel_stack: u64;
    /// The address of the last page fault.
    pub static fault_address: u64;
    /// The level 4 table at boot, and its physical address.
    static mut page_map: [u64; 512];
    pub static physical_page_map: u64;
    static safepoint_words: [u64; 4];
    static LOCKSTEP_INTERRUPTS: [u64; 3];
    static mut idt: [[u64; 2]; 48];
    static image_end: u8;
    static stack_guard: u8;
    static text_start: u8;
    static text_end: u8;

    fn ring0_syscall();
    fn ring0_breakpoint();
    fn ring0_page_fault();
    fn ring0_timer();
    fn ring0_trap_0();
    fn ring0_trap_1();
    fn ring0_trap_6();
    fn ring0_trap_11();
    fn ring0_trap_12();
    fn ring0_trap_13();
    fn ring0_trap_16();
    fn ring0_trap_17();
    fn ring0_trap_19();

    /// Where a rewritten system call jumps to.
    pub fn system_call_entry();
    /// Where a safepoint jumps to when the thread's time slice is over.
    pub fn preempt_entry();
    /// Where a stub jumps to for an instruction that the kernel computes.
    pub fn emulation_entry();
    /// Where a rewritten `cpuid` jumps to.
    pub fn cpuid_entry();
    /// Returns to the program whose [`Registers`] the stack pointer points to.
    pub fn return_to_program();
    /// Stores the stack pointer at `save`, and continues on the stack at `to`.
    pub fn switch_stack(save: *mut u64, to: u64);
}

/// The pages with the kernel's code.
pub fn text() -> Range<u64> {
    &raw const text_start as u64..&raw const text_end as u64
}

/// Whether an address is in the kernel's code.
pub fn is_kernel(rip: u64) -> bool {
    text().contains(&rip)
}

/// Model-specific registers of `syscall`.
const STAR: u32 = 0xc000_0081;
const LSTAR: u32 = 0xc000_0082;
const FMASK: u32 = 0xc000_0084;
const EFER: u32 = 0xc000_0080;
/// Bits of CR4: `rdtsc` faults at ring 3, ring 3 may set its FS base, and XSAVE and AVX are on.
const TSD: u64 = 1 << 2;
const FSGSBASE: u64 = 1 << 16;
const OSXSAVE: u64 = 1 << 18;

/// The vector of `int3`.
pub const BREAKPOINT: u64 = 3;
/// The vector of the timer's interrupt.
pub const TIMER: u64 = 32;

/// Sets up the exception handlers and `syscall`. Long mode must be on.
pub fn init() {
    cpu::init();
    if pv::present() {
        // The entries use the stack of ring 0 with interrupts on, and the kernel cannot switch threads anyway.
        pv::write(NO_PREEMPTION, (&raw const image_end as u64) << 32 | image_start());
    }
    let handlers: [(usize, unsafe extern "C" fn()); 12] = [
        (0, ring0_trap_0),
        (1, ring0_trap_1),
        (BREAKPOINT as usize, ring0_breakpoint),
        (6, ring0_trap_6),
        (11, ring0_trap_11),
        (12, ring0_trap_12),
        (13, ring0_trap_13),
        (14, ring0_page_fault),
        (16, ring0_trap_16),
        (17, ring0_trap_17),
        (19, ring0_trap_19),
        (TIMER as usize, ring0_timer),
    ];
    for (vector, handler) in handlers {
        let at = handler as usize as u64;
        // An interrupt gate to the code segment of ring 0. Ring 3 may use only that of `int3`.
        let kind: u64 = if vector as u64 == BREAKPOINT { 0xee00 } else { 0x8e00 };
        let low = at & 0xffff | 8 << 16 | kind << 32 | (at >> 16 & 0xffff) << 48;
        // SAFETY: the interrupt descriptor table is plain memory, and the new entry is complete before an exception can
        // use it.
        unsafe { (&raw mut idt[vector]).write_volatile([low, at >> 32]) };
    }
    // SAFETY: `syscall` enters ring 0 at a handler that returns to ring 3 at once. The mask clears only the flags TF,
    // DF and NT. It leaves the interrupt flag set, because a software hypervisor does not restore it; on a
    // lockstep machine, the kernel gets interrupts only at safepoints and exits. EFER has long mode enabled and active,
    // and the no-execute bit of pages.
    unsafe {
        gate::write_msr(EFER, 0xd01);
        gate::write_msr(STAR, 8 << 32 | 0x23 << 48);
        gate::write_msr(LSTAR, ring0_syscall as *const () as u64);
        gate::write_msr(FMASK, 0x4500);
        gate::set_cr4_bits(TSD | FSGSBASE | if cpu::get().has_xsave() { OSXSAVE } else { 0 });
    }
}

/// Address of the words that safepoints in programs use.
pub fn safepoint_words_address() -> u64 {
    &raw const safepoint_words as u64
}

/// The one of these words at this offset.
pub fn safepoint_word(offset: u32) -> u64 {
    // SAFETY: only stubs write them, and none runs now.
    unsafe { (&raw const safepoint_words[offset as usize / 8]).read_volatile() }
}

/// Address of the timer tick counter.
pub fn ticks_address() -> u64 {
    &raw const LOCKSTEP_INTERRUPTS as u64
}

/// The first address of the kernel's image.
pub fn image_start() -> u64 {
    &raw const stack_guard as u64
}

/// The level 4 table at boot. Outside of the image, it maps virtual addresses to the same physical addresses.
pub fn kernel_page_map() -> *mut u64 {
    (&raw mut page_map).cast()
}

/// Loads an address space. This also flushes the TLB if it is the current one.
pub fn enter_page_map(root: u64) {
    // SAFETY: the kernel has the same addresses in every address space.
    unsafe { gate::load_page_map(root) }
}

/// The same for one whose present entries have `changed` only for these addresses since it was last loaded.
pub fn reenter_page_map(root: u64, changed: Range<u64>) {
    // SAFETY: as above.
    unsafe {
        if changed.is_empty() {
            gate::load_unchanged_page_map(root)
        } else {
            gate::load_changed_page_map(root, changed)
        }
    }
}

/// Flushes the TLB of the current address space, which has this root, on a host with hardware virtualisation.
pub fn flush_real_tlb(root: u64) {
    // SAFETY: as above.
    unsafe { gate::load_page_map_for_tlb(root) }
}
