//! Calls from ring 3 into ring 0: `int3` with a function number in `rax`, arguments in `rdi` and `rsi`, and the result
//! in `rax`. `rcx`, `rdx`, `rsi` and `rdi` are lost. Of all ways into ring 0, only `int3` works everywhere and leaves
//! the interrupt flag unchanged.

/// The function numbers, in the order of the ring 0 code's table.
#[repr(u64)]
#[derive(Clone, Copy)]
enum Function {
    Idle,
    Out,
    In,
    Write,
    Read,
    Exit,
    Spin,
    Wait,
    Die,
    Msr,
    Cr4,
    Cr3,
}

/// Number of functions.
pub(crate) const COUNT: u64 = Function::Cr3 as u64 + 1;

fn call(function: Function, rdi: u64, rsi: u64) -> u64 {
    unsafe extern "C" {
        fn gate_call(rdi: u64, rsi: u64, function: u64) -> u64;
    }
    // SAFETY: the ring 0 code preserves all other registers, has its own stack, and accesses only the memory that
    // `write` and `read` below pass to it.
    unsafe { gate_call(rdi, rsi, function as u64) }
}

/// Sleeps until the next interrupt. Returns at once if [`interrupts`](crate::ring0::interrupts) has changed since it
/// was `seen`.
pub fn idle(seen: u64) {
    call(Function::Idle, seen, 0);
}

/// Waits for the machine's next event, even if it causes no interrupt. Returns at once if
/// [`interrupts`](crate::ring0::interrupts) has changed since it was `seen`. Works only on a machine with the
/// paravirtual page.
pub fn wait(seen: u64) {
    call(Function::Wait, seen, 0);
}

/// Writes `value` to an I/O port.
pub fn outb(port: u16, value: u8) {
    call(Function::Out, port.into(), value.into());
}

/// Reads an I/O port.
pub fn inb(port: u16) -> u8 {
    call(Function::In, port.into(), 0) as u8
}

/// Writes bytes to COM1. Waits for the transmitter once per sixteen bytes.
pub fn write(bytes: &[u8]) {
    call(Function::Write, bytes.as_ptr() as u64, bytes.len() as u64);
}

/// Reads received bytes from COM1, and returns their number. If the buffer is full, there may be more.
pub fn read(buffer: &mut [u8]) -> usize {
    call(Function::Read, buffer.as_mut_ptr() as u64, buffer.len() as u64) as usize
}

/// Ends the machine with an exit code.
pub fn exit(code: u8) -> ! {
    call(Function::Exit, code.into(), 0);
    unreachable!("the ring 0 code does not return from the exit gate")
}

/// Disables interrupts during `exits` reads of a device, with about `instructions` after each.
pub fn spin_with_interrupts_off(exits: u64, instructions: u64) {
    call(Function::Spin, exits, instructions);
}

/// The ways in which [`die`] ends the machine.
#[derive(Clone, Copy, Debug)]
pub enum Death {
    /// A fault without an interrupt table, which makes the processor shut down.
    TripleFault,
    /// `hlt` with disabled interrupts.
    Halt,
    /// An endless loop with disabled interrupts.
    Loop,
}

/// Ends the machine in an abnormal way, for tests.
pub fn die(how: Death) -> ! {
    call(Function::Die, how as u64, 0);
    unreachable!("the ring 0 code does not return from the dying gate")
}

/// Sets a model-specific register.
///
/// # Safety
/// The value must not break what Rust assumes about the processor.
pub unsafe fn write_msr(index: u32, value: u64) {
    call(Function::Msr, index.into(), value);
}

/// Sets bits of CR4.
///
/// # Safety
/// As for [`write_msr`].
pub unsafe fn set_cr4_bits(bits: u64) {
    call(Function::Cr4, bits, 0);
}

/// Loads the address space with the level 4 table at this physical address. Also flushes the TLB.
///
/// # Safety
/// The caller's code, its stack and the ring 0 code must have the same addresses there.
pub unsafe fn load_page_map(root: u64) {
    call(Function::Cr3, root, 0);
}

/// The same for an address space in which no present entry has changed since it was last loaded.
///
/// # Safety
/// As for [`load_page_map`].
pub unsafe fn load_unchanged_page_map(root: u64) {
    call(Function::Cr3, root, lockstep_abi::cpu::UNCHANGED_SPACE);
}

/// The same for one in which they have changed only for these addresses.
///
/// # Safety
/// As for [`load_page_map`].
#[doc(hidden)]
pub unsafe fn load_changed_page_map(root: u64, changed: core::ops::Range<u64>) {
    // SAFETY: this function of the gate changes no other register.
    unsafe {
        core::arch::asm!(
            "call gate_call",
            in("rdi") root, in("rsi") lockstep_abi::cpu::CHANGED_RANGE, in("rdx") Function::Cr3 as u64,
            in("rcx") changed.start, in("r8") changed.end, out("rax") _,
        );
    }
}

/// Like [`load_page_map`], but only if the host [says](lockstep_abi::safepoint::HAS_TLB) that it has a real TLB. Both
/// paths leave the same registers and memory.
///
/// # Safety
/// As for [`load_page_map`].
#[doc(hidden)]
pub unsafe fn load_page_map_for_tlb(root: u64) {
    // SAFETY: besides the call, this only clears its return address and its frame on ring 0's stack.
    unsafe {
        core::arch::asm!(
            "cmp byte ptr [rip + {page} + {has_tlb}], 0",
            "je 2f",
            "call gate_call",
            "2: sub eax, eax",
            "mov [rsp - 8], rax",
            ".irp word, 1, 2, 3, 4, 5",
            "mov [rip + ring0_stack_top - 8 * \\word], rax",
            ".endr",
            page = sym crate::safepoint::LOCKSTEP_SAFEPOINT,
            has_tlb = const lockstep_abi::safepoint::HAS_TLB,
            in("rdi") root, in("rsi") 0, in("rdx") Function::Cr3 as u64, out("rax") _,
        );
    }
}
