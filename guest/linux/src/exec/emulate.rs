//! Emulates the instructions whose results are not in the log. The rewriter makes them invalid. In code that it has not
//! seen, the processor refuses `rdtsc` and `rdtscp`, if KVM has hardware virtualisation.

use lockstep_rewriter::Trapped;
use lockstep_rewriter::unrewritten::REPLACED_FXSAVE;

use crate::arch::cpu;
use crate::arch::entry::Registers;
use crate::arch::float::{MXCSR_MASK, XMM};
use crate::exec::counter;
use crate::memory::user;
use crate::process::thread;
use crate::random;

/// Sets the registers that `cpuid` does.
pub fn cpuid(registers: &mut Registers) {
    let [rax, rbx, rcx, rdx] = cpu::get().cpuid(registers.rax as u32, registers.rcx as u32).map(u64::from);
    (registers.rax, registers.rbx, registers.rcx, registers.rdx) = (rax, rbx, rcx, rdx);
}

/// Executes a [replaced `pushf`](lockstep_rewriter::unrewritten::REPLACED_PUSHF). Nothing tells which of the flags are
/// undefined, so all come from the log. If the store fails, returns the address of the fault.
pub fn pushf(registers: &mut Registers) -> Result<(), u64> {
    let top = registers.rsp.wrapping_sub(8);
    user::check(top, 1, true).map_err(|_| top)?;
    user::put(top, registers.copy_with_logged_flags().flags).map_err(|_| top + 7)?;
    (registers.rsp, registers.rip) = (top, registers.rip + 1);
    Ok(())
}

/// Stores what a [replaced `fxsave`](REPLACED_FXSAVE) would. If that fails, returns the address of the fault.
pub fn fxsave(registers: &mut Registers) -> Result<(), u64> {
    user::check(registers.rsp, 1, true).map_err(|_| registers.rsp)?;
    let area = user::output(registers.rsp, XMM.end).map_err(|_| registers.rsp + XMM.end as u64 - 1)?;
    let float = &thread::current().float;
    float.save();
    area[..XMM.start].copy_from_slice(&float.bytes()[..XMM.start]);
    area[MXCSR_MASK].copy_from_slice(&0xffff_u32.to_le_bytes());
    area[XMM].copy_from_slice(registers.xmm.map(u128::to_le_bytes).as_flattened());
    registers.rip += REPLACED_FXSAVE.len() as u64;
    Ok(())
}

/// Emulates the instruction that has caused an exception. Returns false if it is none of these.
pub fn emulate(registers: &mut Registers) -> bool {
    let Some(code) = [3, 2].into_iter().find_map(|bytes| user::input(registers.rip, bytes).ok()) else { return false };
    let Some((trapped, length)) = Trapped::decode(code).or_else(|| Trapped::decode_clock(code)) else { return false };
    let mut split = |value: u64| (registers.rax, registers.rdx) = (value & 0xffff_ffff, value >> 32);
    match trapped {
        Trapped::Rdtsc => split(counter::read()),
        Trapped::Rdtscp => {
            split(counter::read());
            registers.rcx = 0;
        }
        Trapped::Cpuid => cpuid(registers),
        Trapped::Xgetbv => split(cpu::get().xcr0()),
        Trapped::Rdpmc => return false,
        Trapped::Rdpid { register } => *registers.general(register) = 0,
        Trapped::Random { register, width } => {
            let random = random::number();
            let place = registers.general(register);
            *place = match width {
                2 => *place & !0xffff | random & 0xffff,
                4 => random & 0xffff_ffff,
                _ => random,
            };
            /// The carry flag reports success; the other status flags are zero.
            const STATUS: u64 = 0x8d5;
            registers.flags = registers.flags & !STATUS | 1;
        }
    }
    registers.rip += length as u64;
    true
}
