//! The stack frame of signal handlers, in the layout of Linux: enters a handler, and returns from it.

use alloc::vec::Vec;

use linux_raw_sys::general::{SA_ONSTACK, SA_RESTORER, SIGSEGV};

use crate::arch::entry::Registers;
use crate::arch::float::{self, LEGACY_BYTES, XMM};
use crate::errno::{Answer, EFAULT};
use crate::memory::page_map::program_address;
use crate::memory::user;
use crate::process::thread::{self, Thread};
use crate::signal::{self, Action, Sent};

/// `struct sigcontext`, in its order.
#[repr(C)]
#[derive(Clone, Copy)]
struct MachineContext {
    r8_to_r15: [u64; 8],
    rdi: u64,
    rsi: u64,
    rbp: u64,
    rbx: u64,
    rdx: u64,
    rax: u64,
    rcx: u64,
    rsp: u64,
    rip: u64,
    flags: u64,
    segments: u64,
    error: u64,
    trap: u64,
    old_mask: u64,
    address: u64,
    float: u64,
    reserved: [u64; 8],
}

/// `struct rt_sigframe`: the frame on the program's stack while a handler runs.
#[repr(C)]
#[derive(Clone, Copy)]
struct SignalFrame {
    restorer: u64,
    flags: u64,
    link: u64,
    stack: [u64; 3],
    machine: MachineContext,
    mask: u64,
    info: [u64; 16],
}

const CONTEXT: u64 = 8;
const INFO: u64 = core::mem::offset_of!(SignalFrame, info) as u64;
const _: () = assert!(size_of::<MachineContext>() == 256 && INFO == 8 + 304);

/// Flags that a program may set.
const PROGRAM_FLAGS: u64 = 0x4_0cd5;

/// Builds a frame on the program's stack, and makes the program continue in the handler of `sent`.
pub fn push(thread: &Thread, action: &Action, sent: Sent, registers: &mut Registers) -> Answer<()> {
    let r = registers.copy_with_logged_flags();
    let stack = thread.signal_stack.get();
    let switched = stack.top(r.rsp).filter(|_| action.flags & u64::from(SA_ONSTACK) != 0);
    // Below the red zone.
    let top = switched.unwrap_or(r.rsp.wrapping_sub(128));
    let state = float_bytes(thread, &r);
    let float = top.wrapping_sub(state.len() as u64) & !63;
    let at = ((float.wrapping_sub(size_of::<SignalFrame>() as u64)) & !15).wrapping_sub(8);
    if (switched.is_some() || stack.is_in_use(r.rsp)) && !stack.holds(at) {
        return Err(EFAULT);
    }
    let mask = thread.blocked_before.get().unwrap_or(thread.blocked.get());
    let (trap, error) = thread.exception.get();

    user::put_bytes(float, state.len(), &state)?;
    user::put(
        at,
        SignalFrame {
            restorer: if action.flags & u64::from(SA_RESTORER) != 0 { action.restorer } else { 0 },
            // The stack segment's selector is valid, and there may be an XSAVE state.
            flags: 6 | u64::from(state.len() > LEGACY_BYTES),
            link: 0,
            stack: stack.describe(r.rsp),
            machine: MachineContext {
                r8_to_r15: [r.r8, r.r9, r.r10, r.r11, r.r12, r.r13, r.r14, r.r15],
                rdi: r.rdi,
                rsi: r.rsi,
                rbp: r.rbp,
                rbx: r.rbx,
                rdx: r.rdx,
                rax: r.rax,
                rcx: r.rcx,
                rsp: r.rsp,
                rip: r.rip,
                flags: r.flags,
                segments: r.cs | r.ss << 48,
                error,
                trap,
                old_mask: mask,
                address: sent.words[0],
                float,
                reserved: [0; 8],
            },
            mask,
            info: sent.info(),
        },
    )?;
    thread.blocked_before.set(None);
    if stack.disarms {
        thread.signal_stack.take();
    }
    // The program may have been anywhere, with a full x87 stack and any rounding mode.
    thread.float.reset();
    thread.float.load();
    *registers = Registers {
        rdi: u64::from(sent.signal),
        rsi: at + INFO,
        rdx: at + CONTEXT,
        rax: 0,
        rsp: at,
        rip: program_address(action.handler),
        flags: 0x202,
        number: u64::MAX,
        ..r
    };
    Ok(())
}

/// Where `struct _fpx_sw_bytes` lies in the state. It begins with the first word, and the second one follows the state.
const EXTENSION: usize = 464;
const MAGIC: [u32; 2] = [0x4650_5853, 0x4650_5845];

/// The thread's floating-point and vector state, as a frame has it.
fn float_bytes(thread: &Thread, registers: &Registers) -> Vec<u8> {
    thread.float.save();
    let (components, size) = thread.float.needed();
    let mut bytes = thread.float.bytes()[..size].to_vec();
    for (place, value) in bytes[XMM].chunks_exact_mut(16).zip(registers.xmm) {
        place.copy_from_slice(&value.to_le_bytes());
    }
    if size > LEGACY_BYTES {
        let words = [MAGIC[0], size as u32 + 4, components, 0, size as u32];
        bytes[EXTENSION..][..20].copy_from_slice(words.map(u32::to_le_bytes).as_flattened());
        bytes.extend(MAGIC[1].to_le_bytes());
    }
    bytes
}

/// Reads that state from the frame. As on Linux, a frame without the right words has only the state of FXSAVE.
fn pop_float(thread: &Thread, registers: &mut Registers, at: u64) -> Answer<()> {
    let [magic, _, _, _, size]: [u32; 5] = user::get(at.wrapping_add(EXTENSION as u64))?;
    let is_whole = magic == MAGIC[0]
        && [float::usual_size(), float::size()].contains(&(size as usize))
        && user::get(at.wrapping_add(size.into())) == Ok(MAGIC[1]);
    let bytes = user::input(at, if is_whole { size as usize } else { LEGACY_BYTES })?;
    for (value, place) in registers.xmm.iter_mut().zip(bytes[XMM].chunks_exact(16)) {
        *value = u128::from_le_bytes(place.try_into().unwrap_or_default());
    }
    thread.float.set(bytes);
    thread.float.load();
    Ok(())
}

/// `sigreturn`: restores the registers after a handler.
pub fn pop(registers: &mut Registers) -> Answer {
    restore(&thread::current(), registers).inspect_err(|_| signal::force(Sent::by_kernel(SIGSEGV), registers))
}

fn restore(thread: &Thread, registers: &mut Registers) -> Answer {
    // The handler's `ret` has popped the first word of the frame.
    let frame: SignalFrame = user::get(registers.rsp.wrapping_sub(8))?;
    let m = frame.machine;
    signal::block(thread, frame.mask);
    if m.float != 0 {
        pop_float(thread, registers, m.float)?;
    }
    thread.signal_stack.update(|stack| stack.replaced(frame.stack, registers.rsp).unwrap_or(stack));
    let [r8, r9, r10, r11, r12, r13, r14, r15] = m.r8_to_r15;
    *registers = Registers {
        r8,
        r9,
        r10,
        r11,
        r12,
        r13,
        r14,
        r15,
        rdi: m.rdi,
        rsi: m.rsi,
        rbp: m.rbp,
        rbx: m.rbx,
        rdx: m.rdx,
        rax: m.rax,
        rcx: m.rcx,
        rsp: m.rsp,
        rip: program_address(m.rip),
        flags: m.flags & PROGRAM_FLAGS | 0x202,
        number: u64::MAX,
        ..*registers
    };
    Ok(m.rax)
}
