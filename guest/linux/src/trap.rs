//! Exceptions of programs: page faults, errors that become signals, and ticks between safepoints.

use linux_raw_sys::general::{SIGBUS, SIGFPE, SIGILL, SIGSEGV, SIGTRAP};
use lockstep_runtime::{report, safepoint};

use crate::arch::cpu;
use crate::arch::entry::{self, Registers};
use crate::errno::{ENOMEM, ENXIO};
use crate::exec::emulate::emulate;
use crate::exec::vdso;
use crate::memory::page_map::is_program;
use crate::memory::{self, Code};
use crate::process::{self, resume};
use crate::signal::{self, Sent};

/// Bits of a page fault's error code: the page was present; the access was a write.
const PROTECTION: u64 = 1;
const WRITE: u64 = 2;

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

/// The timer has interrupted a program.
fn tick(registers: &mut Registers) {
    registers.number = u64::MAX;
    let code = memory::current().borrow().code_at(registers.rip);
    match code {
        // All threads share the words that stubs use. Either this is the slow path of a safepoint, which looks for
        // ticks next, or the guest was preempted, and then its next safepoint takes the slow path.
        Code::Stubs => return,
        Code::Vdso => registers.rip = vdso::restart_address(registers.rip),
        Code::Program => {}
    }
    resume::preempt(registers);
}

fn handle(registers: &mut Registers, error: u64) {
    // SAFETY: ring 0 writes it before it calls this function, and not again before the next fault.
    let address = unsafe { entry::fault_address };
    let vector = core::mem::replace(&mut registers.number, u64::MAX);
    let is_write = error & WRITE != 0;
    if vector == PAGE_FAULT && is_program(address, 1) {
        let memory = memory::current();
        // The TLB may hold an old entry with fewer rights than the page tables have now.
        let stale = entry::is_kernel(registers.rip) && memory.borrow().is_present(address, is_write);
        if stale {
            return;
        }
        if !entry::is_kernel(registers.rip) {
            let answer = memory.borrow_mut().fault(address, is_write);
            match answer {
                // The fault has removed the entry of its own page, but not those of its neighbours.
                Ok(true) if cpu::get().is_hardware() => memory.borrow().enter(),
                Ok(_) => {}
                Err(ENOMEM) => {
                    let process = process::current();
                    report!("out of memory: process {} ends", process.id);
                    process.end(linux_raw_sys::general::SIGKILL);
                }
                // BUS_ADRERR
                Err(ENXIO) => signal::force(Sent::fault(SIGBUS, 2, address), registers),
                // SEGV_ACCERR, SEGV_MAPERR
                Err(_) => {
                    signal::force(Sent::fault(SIGSEGV, if error & PROTECTION != 0 { 2 } else { 1 }, address), registers)
                }
            }
            // `leave` may end the thread, and then values on this stack are never dropped.
            drop(memory);
            resume::leave(registers);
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
    let (signal, code, address) = match vector {
        0 => (SIGFPE, 1, registers.rip),
        1 => (SIGTRAP, 2, registers.rip),
        INVALID_OPCODE => (SIGILL, 2, registers.rip),
        PAGE_FAULT => (SIGSEGV, 1, address),
        16 | 19 => (SIGFPE, 7, registers.rip),
        17 => (SIGBUS, 1, registers.rip),
        _ => (SIGSEGV, signal::FROM_KERNEL, 0),
    };
    signal::force(Sent::fault(signal, code, address), registers);
    resume::leave(registers);
}
