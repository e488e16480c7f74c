//! Exceptions of programs: page faults, errors that become signals, and ticks between safepoints.

use linux_raw_sys::general::{SIGBUS, SIGFPE, SIGILL, SIGSEGV, SIGTRAP};
use lockstep_runtime::safepoint;

use crate::arch::entry::{self, Registers};
use crate::errno::{EACCES, ENOMEM, ENXIO};
use crate::exec::emulate::{self, emulate};
use crate::exec::{generated, text, vdso};
use crate::memory::fault::{self, Intent};
use crate::memory::page_map::is_program;
use crate::memory::{self, Code};
use crate::pressure;
use crate::process::usage::{self, Used};
use crate::process::{resume, thread};
use crate::signal::{self, Sent};

/// Bits of a page fault's error code: the access was a write; it fetched an instruction.
const WRITE: u64 = 2;
const FETCH: u64 = 16;

const INVALID_OPCODE: u64 = 6;
const GENERAL_PROTECTION: u64 = 13;
const PAGE_FAULT: u64 = 14;

/// `entry.s` calls this for every exception at ring 3.
pub extern "C" fn trap(registers: &mut Registers, error: u64) {
    if registers.number == entry::TIMER {
        return tick(registers);
    }
    let in_kernel = entry::is_kernel(registers.rip);
    if !in_kernel {
        // A program may cause little else than exceptions, and the kernel is not preempted.
        safepoint();
    }
    handle(registers, error);
    if !in_kernel {
        resume::returns();
    }
}

/// `entry.s` calls this for a rewritten `cpuid`.
pub extern "C" fn cpuid(registers: &mut Registers) {
    safepoint();
    emulate::cpuid(registers);
    resume::leave(registers);
    resume::returns();
}

/// The timer has interrupted a program.
fn tick(registers: &mut Registers) {
    registers.number = u64::MAX;
    let code = memory::current().borrow().code_at(registers.rip);
    match code {
        // All threads share the words that stubs use. Either this is the slow path of a safepoint, which looks for
        // ticks next, or the guest was preempted, and then its next safepoint takes the slow path.
        Code::Stubs => return,
        Code::Vdso => registers.rip = vdso::restart_address(registers.rip),
        Code::Program | Code::Rewritten(_) => {}
    }
    resume::preempt(registers);
}

fn page_fault(registers: &mut Registers, address: u64, error: u64) {
    usage::add(&thread::current(), Used { faults: 1, ..Used::default() });
    let intent = match error {
        _ if error & WRITE != 0 => Intent::Write,
        _ if error & FETCH != 0 => Intent::Execute,
        _ => Intent::Read,
    };
    let (signal, code) = match fault::resolve(&memory::current(), address, intent) {
        Ok(stale) => {
            stale.flush(true);
            if intent == Intent::Execute {
                generated::check(registers.rip, address);
            }
            return pressure::relieve();
        }
        // The program tries again, unless it is the one that is killed.
        Err(ENOMEM) => return pressure::relieve(),
        Err(ENXIO) => (SIGBUS, 2),   // BUS_ADRERR
        Err(EACCES) => (SIGSEGV, 2), // SEGV_ACCERR
        Err(_) => (SIGSEGV, 1),      // SEGV_MAPERR
    };
    registers.rip = text::original_address(registers.rip);
    signal::force(Sent::fault(signal, code, address), registers);
}

fn handle(registers: &mut Registers, error: u64) {
    // SAFETY: ring 0 writes it before it calls this function, and not again before the next fault.
    let address = unsafe { entry::fault_address };
    let vector = core::mem::replace(&mut registers.number, u64::MAX);
    if vector == PAGE_FAULT && is_program(address, 1) {
        if !entry::is_kernel(registers.rip) {
            page_fault(registers, address, error);
            resume::leave(registers);
            return;
        }
        // The TLB may hold an old entry with fewer rights than the page tables have now.
        if memory::current().borrow().is_present(address, error & WRITE != 0) {
            return;
        }
    }
    if entry::is_kernel(registers.rip) {
        panic!("exception {vector} in the kernel: error {error:#x}, address {address:#x}, {registers:x?}");
    }
    if matches!(vector, INVALID_OPCODE | GENERAL_PROTECTION) && emulate(registers) {
        resume::leave(registers);
        return;
    }
    registers.rip = text::original_address(registers.rip);
    let (signal, code, address) = match vector {
        0 => (SIGFPE, 1, registers.rip),
        1 => (SIGTRAP, 2, registers.rip),
        entry::BREAKPOINT => (SIGTRAP, signal::FROM_KERNEL, 0),
        INVALID_OPCODE => (SIGILL, 2, registers.rip),
        PAGE_FAULT => (SIGSEGV, 1, address),
        16 | 19 => (SIGFPE, 7, registers.rip),
        17 => (SIGBUS, 1, registers.rip),
        _ => (SIGSEGV, signal::FROM_KERNEL, 0),
    };
    signal::force(Sent::fault(signal, code, address), registers);
    resume::leave(registers);
}
