//! Exceptions of programs: page faults, errors that become signals, and ticks between safepoints.

use linux_raw_sys::general::{
    FPE_FLTDIV, FPE_FLTINV, FPE_FLTOVF, FPE_FLTRES, FPE_FLTUND, SIGBUS, SIGFPE, SIGILL, SIGSEGV, SIGTRAP,
};
use lockstep_rewriter::Transcendental;
use lockstep_rewriter::unrewritten::{REPLACED_FXSAVE, REPLACED_PUSHF};
use lockstep_runtime::safepoint;

use crate::arch::entry::{self, Registers};
use crate::errno::{ABSENT, EACCES, EFAULT, ENOMEM, ENXIO};
use crate::exec::emulate::{self, emulate};
use crate::exec::{generated, stubs, vdso, x87};
use crate::memory::fault::{self, Intent, Stale};
use crate::memory::page_map::is_program;
use crate::memory::{self, Code, tripwires};
use crate::pressure;
use crate::process::usage::{self, Used};
use crate::process::{resume, thread};
use crate::signal::{self, Sent};

/// Bits of a page fault's error code: the page is present; the access was a write; it came from ring 3; it fetched an
/// instruction.
const PRESENT: u64 = 1;
const WRITE: u64 = 2;
const USER: u64 = 4;
const FETCH: u64 = 16;

const INVALID_OPCODE: u64 = 6;
const GENERAL_PROTECTION: u64 = 13;
const PAGE_FAULT: u64 = 14;
const X87_ERROR: u64 = 16;
const SIMD_ERROR: u64 = 19;

/// `entry.s` calls this for every exception at ring 3.
pub extern "C" fn trap(registers: &mut Registers, error: u64) {
    if registers.number == entry::TIMER {
        return tick(registers);
    }
    let (in_kernel, was_quiet) = (entry::is_kernel(registers.rip), tripwires::is_quiet());
    if !in_kernel {
        // A program may cause little else than exceptions, and the kernel is not preempted.
        safepoint();
    }
    handle(registers, error, was_quiet);
    if !in_kernel {
        resume::returns();
    }
}

/// Whether this instruction reads and then writes its memory operand. Processors report its page fault as that of a
/// write, but QEMU as that of a read.
///
/// # Safety
/// The processor must just have fetched the instruction.
pub unsafe extern "C" fn modifies_memory(mut code: *const u8) -> bool {
    // SAFETY: no byte is read beyond the instruction's own.
    let mut next = || unsafe {
        code = code.add(1);
        code.sub(1).read()
    };
    loop {
        return match next() {
            0x26 | 0x2e | 0x36 | 0x3e | 0x40..=0x4f | 0x64..=0x67 | 0xf0 | 0xf2 | 0xf3 => continue,
            0x0f => match next() {
                0xa4 | 0xa5 | 0xab..=0xad | 0xb0 | 0xb1 | 0xb3 | 0xbb | 0xc0 | 0xc1 => true, // shld, bts, cmpxchg, xadd
                0xba => next() >> 3 & 7 > 4,                                                 // bts, btr, btc
                0xc7 => next() >> 3 & 7 == 1,                                                // cmpxchg16b
                _ => false,
            },
            opcode @ ..0x38 => opcode & 6 == 0,              // add to xor
            0x80..=0x83 => next() >> 3 & 7 != 7,             // the same with a constant
            0x86 | 0x87 | 0xc0 | 0xc1 | 0xd0..=0xd3 => true, // xchg, shifts
            0xf6 | 0xf7 => next() >> 3 & 6 == 2,             // not, neg
            0xfe | 0xff => next() >> 3 & 6 == 0,             // inc, dec
            _ => false,
        };
    }
}

/// `entry.s` calls this for a rewritten `cpuid`.
pub extern "C" fn cpuid(registers: &mut Registers) {
    safepoint();
    emulate::cpuid(registers);
    resume::leave(registers);
    resume::returns();
}

/// `entry.s` calls this for a stub that saves a program the exception of a replaced instruction.
pub extern "C" fn emulation(registers: &mut Registers) {
    safepoint();
    compute_x87(registers);
    resume::leave(registers);
    resume::returns();
}

/// Executes the next instruction, if it is a replaced one of the x87.
fn compute_x87(registers: &mut Registers) -> bool {
    let Some(instruction) = memory::user::get(registers.rip).ok().and_then(Transcendental::decode) else {
        return false;
    };
    match x87::execute(instruction, &thread::current().float) {
        Ok(()) => registers.rip += 2,
        Err(x87::PendingException) => send_signal(registers, X87_ERROR),
    }
    true
}

/// The timer has interrupted a program.
fn tick(registers: &mut Registers) {
    registers.number = u64::MAX;
    let code = memory::current().borrow().code_at(registers.rip);
    match code {
        // All threads share the words that stubs use. Either this is the slow path of a safepoint, which looks for
        // ticks next, or the guest was preempted, and then its next safepoint takes the slow path.
        Code::Stubs => return,
        // A signal handler could not unwind the stack from there.
        Code::Rewritten(_) if stubs::is_on_bridge(registers.rip) => return,
        Code::Vdso => registers.rip = vdso::restart_address(registers.rip),
        Code::Program | Code::Rewritten(_) => {
            memory::current().borrow_mut().tripwires.note_preemption(thread::current().id, registers.rip)
        }
    }
    // The next preemption need not log what the kernel and other threads have written meanwhile.
    resume::after_turn(registers, || tripwires::hidden::hint_long_loop(true));
}

/// The access that has caused a page fault with this error code.
fn intent_of(error: u64) -> Intent {
    match error {
        _ if error & WRITE != 0 => Intent::Write,
        _ if error & FETCH != 0 => Intent::Execute,
        _ => Intent::Read,
    }
}

fn page_fault(registers: &mut Registers, address: u64, error: u64) {
    let intent = intent_of(error);
    let at_once =
        if is_program(address, 1) { memory::current().borrow_mut().fault(address, intent) } else { Err(EFAULT) };
    let is_major = at_once == Err(ABSENT);
    usage::add(
        &thread::current(),
        Used { faults: (!is_major).into(), major_faults: is_major.into(), ..Used::default() },
    );
    let resolved = if is_major { fault::resolve(&memory::current(), address, intent) } else { at_once };
    let (signal, code) = match resolved {
        Ok(stale) => {
            stale.flush(true);
            if intent == Intent::Execute {
                generated::check(registers, address);
            }
            return pressure::relieve();
        }
        // The program tries again, unless it is the one that is killed.
        Err(ENOMEM) => return pressure::relieve(),
        Err(ENXIO) => (SIGBUS, 2),   // BUS_ADRERR
        Err(EACCES) => (SIGSEGV, 2), // SEGV_ACCERR
        Err(_) => (SIGSEGV, 1),      // SEGV_MAPERR
    };
    // The processor's own bit may depend on the host.
    let is_present = is_program(address, 1) && memory::current().borrow().is_present(address, false);
    thread::current()
        .exception
        .set((PAGE_FAULT, USER | error & (WRITE | FETCH) | if is_present { PRESENT } else { 0 }));
    signal::force(Sent::fault(signal, code, address), registers);
}

/// `was_quiet`: see [`tripwires::is_quiet`].
fn handle(registers: &mut Registers, error: u64, was_quiet: bool) {
    // SAFETY: ring 0 writes it before it calls this function, and not again before the next fault.
    let address = unsafe { entry::fault_address };
    let vector = core::mem::replace(&mut registers.number, u64::MAX);
    let is_write = vector == PAGE_FAULT && error & WRITE != 0;
    if entry::is_kernel(registers.rip) {
        // A time slice may have ended since the kernel checked the page.
        if vector == PAGE_FAULT && memory::current().borrow().reveal(address) {
            return;
        }
        if is_write && is_program(address, 1) && memory::current().borrow().disarm(address) {
            return Stale::Rights.flush(true);
        }
        // The TLB may hold an old entry with fewer rights than the page tables have now.
        let is_present = || memory::current().borrow().is_present(address, error & WRITE != 0);
        if vector == PAGE_FAULT && is_program(address, 1) && is_present() {
            return;
        }
        panic!("exception {vector} in the kernel: error {error:#x}, address {address:#x}, {registers:x?}");
    }
    let detached = stubs::detached();
    let is_trip = vector == PAGE_FAULT
        && memory::current().borrow_mut().trip(address, intent_of(error), thread::current().id, was_quiet);
    // Where the program continues, unless it enters a signal handler. That must see the address in `registers`.
    let next = if vector == INVALID_OPCODE
        && let Some(copy) = stubs::copy_of(registers.rip)
    {
        copy
    } else if matches!(vector, INVALID_OPCODE | GENERAL_PROTECTION) && (emulate(registers) || compute_x87(registers)) {
        registers.rip
    } else if vector == INVALID_OPCODE && memory::user::get(registers.rip) == Ok(REPLACED_FXSAVE) {
        emulate::fxsave(registers).unwrap_or_else(|address| page_fault(registers, address, WRITE));
        registers.rip
    } else if vector == INVALID_OPCODE && memory::user::get(registers.rip) == Ok(REPLACED_PUSHF) {
        emulate::pushf(registers).unwrap_or_else(|address| page_fault(registers, address, WRITE));
        registers.rip
    } else {
        let again = stubs::leave(registers);
        match vector {
            PAGE_FAULT if is_trip => usage::add(&thread::current(), Used { faults: 1, ..Used::default() }),
            PAGE_FAULT => page_fault(registers, address, error),
            _ => send_signal(registers, vector),
        }
        again
    };
    if !resume::leave(registers) && stubs::detached() == detached {
        registers.rip = next;
    }
    if is_trip {
        tripwires::note_return();
    }
}

/// The `si_code` of a floating-point exception: that of the most serious one.
fn float_error(is_x87: bool) -> i32 {
    let float = &thread::current().float;
    float.save();
    let codes = [(1, FPE_FLTINV), (4, FPE_FLTDIV), (8, FPE_FLTOVF), (0x12, FPE_FLTUND)];
    codes.into_iter().find(|(bits, _)| float.exceptions(is_x87) & bits != 0).map_or(FPE_FLTRES, |(_, code)| code) as i32
}

/// Sends the signal for an exception other than a page fault.
fn send_signal(registers: &Registers, vector: u64) {
    thread::current().exception.set((vector, 0));
    let (signal, code, address) = match vector {
        0 => (SIGFPE, 1, registers.rip),
        1 => (SIGTRAP, 2, registers.rip),
        entry::BREAKPOINT => (SIGTRAP, signal::FROM_KERNEL, 0),
        INVALID_OPCODE => (SIGILL, 2, registers.rip),
        X87_ERROR | SIMD_ERROR => (SIGFPE, float_error(vector == X87_ERROR), registers.rip),
        17 => (SIGBUS, 1, registers.rip),
        _ => (SIGSEGV, signal::FROM_KERNEL, 0),
    };
    signal::force(Sent::fault(signal, code, address), registers);
}
