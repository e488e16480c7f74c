//! Arithmetic by the host's own instructions, so that the flags which the manuals leave undefined are those that the
//! guest gets from KVM on this processor.

use std::arch::asm;

use iced_x86::{ConditionCode, Mnemonic};

use crate::machine::process::registers::flags::{CARRY, OVERFLOW, PARITY, SIGN, STATUS, ZERO};

/// The result of an operation on `size` bytes. Changes the status flags. `None`: it is no such operation.
pub fn compute(operation: Mnemonic, size: usize, mut left: u64, right: u64, rflags: &mut u64) -> Option<u64> {
    let mut status = *rflags & STATUS;
    macro_rules! execute {
        ($name:literal, $operands:literal) => {
            // SAFETY: changes only these registers and the status flags, and cannot fault.
            unsafe {
                asm!(
                    "push {status}", "popfq", concat!($name, " ", $operands), "pushfq", "pop {status}",
                    status = inout(reg) status, inout("rax") left, in("rcx") right,
                )
            }
        };
    }
    macro_rules! sized {
        ($name:literal: $one:literal $two:literal $four:literal $eight:literal) => {
            match size {
                1 => execute!($name, $one),
                2 => execute!($name, $two),
                4 => execute!($name, $four),
                _ => execute!($name, $eight),
            }
        };
        (binary $name:literal) => { sized!($name: "al, cl" "ax, cx" "eax, ecx" "rax, rcx") };
        (shift $name:literal) => { sized!($name: "al, cl" "ax, cl" "eax, cl" "rax, cl") };
        (unary $name:literal) => { sized!($name: "al" "ax" "eax" "rax") };
    }
    match operation {
        Mnemonic::Add => sized!(binary "add"),
        Mnemonic::Adc => sized!(binary "adc"),
        Mnemonic::Sub => sized!(binary "sub"),
        Mnemonic::Sbb => sized!(binary "sbb"),
        Mnemonic::And => sized!(binary "and"),
        Mnemonic::Or => sized!(binary "or"),
        Mnemonic::Xor => sized!(binary "xor"),
        Mnemonic::Cmp => sized!(binary "cmp"),
        Mnemonic::Test => sized!(binary "test"),
        Mnemonic::Shl | Mnemonic::Sal => sized!(shift "shl"),
        Mnemonic::Shr => sized!(shift "shr"),
        Mnemonic::Sar => sized!(shift "sar"),
        Mnemonic::Rol => sized!(shift "rol"),
        Mnemonic::Ror => sized!(shift "ror"),
        Mnemonic::Inc => sized!(unary "inc"),
        Mnemonic::Dec => sized!(unary "dec"),
        Mnemonic::Neg => sized!(unary "neg"),
        Mnemonic::Not => sized!(unary "not"),
        _ => return None,
    }
    *rflags = *rflags & !STATUS | status & STATUS;
    Some(left)
}

/// Whether a condition holds.
pub fn holds(condition: ConditionCode, rflags: u64) -> bool {
    let has = |flags: u64| rflags & flags != 0;
    let is_less = has(SIGN) != has(OVERFLOW);
    match condition {
        ConditionCode::None => true,
        ConditionCode::o => has(OVERFLOW),
        ConditionCode::no => !has(OVERFLOW),
        ConditionCode::b => has(CARRY),
        ConditionCode::ae => !has(CARRY),
        ConditionCode::e => has(ZERO),
        ConditionCode::ne => !has(ZERO),
        ConditionCode::be => has(CARRY | ZERO),
        ConditionCode::a => !has(CARRY | ZERO),
        ConditionCode::s => has(SIGN),
        ConditionCode::ns => !has(SIGN),
        ConditionCode::p => has(PARITY),
        ConditionCode::np => !has(PARITY),
        ConditionCode::l => is_less,
        ConditionCode::ge => !is_less,
        ConditionCode::le => is_less || has(ZERO),
        ConditionCode::g => !is_less && !has(ZERO),
    }
}
