//! `rcpps`, `rsqrtps` and their kin, whose results differ between processors. Their stubs divide exactly.
//!
//! A stub uses only the destination register, with instructions of the original's form. So the other lanes, and the upper
//! bits, end as the original would leave them.

use crate::original::Original;
use crate::scratch;
use crate::stubs::Stubs;
use iced_x86::{Instruction, Mnemonic, OpKind, Register};

/// Opcodes after `0f`.
const STORE: u8 = 0x11;
const SQRT: u8 = 0x51;
const MIN: u8 = 0x5d;
const DIV: u8 = 0x5e;
const MAX: u8 = 0x5f;
/// Approximations raise no exception, ignore the rounding mode, and treat denormal numbers as zero. The flags of the
/// exceptions are set already, because setting one is slow.
const MXCSR: u32 = 0x9fff;
const ONES_BYTES: u64 = 32;

pub fn is_approximation(one: &Instruction) -> bool {
    use Mnemonic::*;
    matches!(one.mnemonic(), Rcpps | Rcpss | Rsqrtps | Rsqrtss | Vrcpps | Vrcpss | Vrsqrtps | Vrsqrtss)
}

#[derive(Clone, Copy)]
struct Form {
    is_vex: bool,
    is_scalar: bool,
}

/// A memory operand of a stub.
#[derive(Clone, Copy)]
enum Operand {
    Scratch(u32),
    Constant(u64),
}

impl Stubs {
    /// Adds what the stubs of approximations read: eight ones, and [`MXCSR`]. Returns its address.
    pub fn approximation_constants(&mut self) -> u64 {
        self.pad(self.code.len().wrapping_neg() % ONES_BYTES as usize);
        let address = self.next();
        self.code.extend([1_f32.to_le_bytes(); 8].as_flattened().iter().chain(&MXCSR.to_le_bytes()));
        address
    }

    /// Adds the replacement of such an instruction.
    pub fn divide_exactly(&mut self, one: &Original, constants: u64) {
        use Mnemonic::*;
        const LOAD_MXCSR: u8 = 2;
        const STORE_MXCSR: u8 = 3;
        let form = Form {
            is_vex: matches!(one.mnemonic(), Vrcpps | Vrcpss | Vrsqrtps | Vrsqrtss),
            is_scalar: matches!(one.mnemonic(), Rcpss | Rsqrtss | Vrcpss | Vrsqrtss),
        };
        let is_root = matches!(one.mnemonic(), Rsqrtps | Rsqrtss | Vrsqrtps | Vrsqrtss);
        let (to, last, divisor) = (one.op0_register(), one.op_count() - 1, Operand::Scratch(scratch::VECTOR));
        let reads_memory = one.op_kind(last) == OpKind::Memory;
        let mxcsr = |stubs: &mut Stubs, operation, operand| {
            stubs.code.extend([0x0f, 0xae]);
            stubs.operand(operation, operand);
        };
        // If the operand faults, it does so here, before anything has changed.
        if reads_memory {
            self.relocate(one)
        } else {
            self.replace(one.ip())
        }
        mxcsr(self, STORE_MXCSR, Operand::Scratch(scratch::REGISTER));
        mxcsr(self, LOAD_MXCSR, Operand::Constant(constants + ONES_BYTES));
        if is_root {
            self.with_opcode(one, SQRT);
            self.vector(form, STORE, to, divisor);
        } else if !reads_memory {
            self.vector(form, STORE, one.op_register(last), divisor);
            self.copy_bytes(one);
        }
        // These turn any value into 1, even a NaN.
        self.vector(form, MIN, to, Operand::Constant(constants));
        self.vector(form, MAX, to, Operand::Constant(constants));
        if reads_memory && !is_root {
            let opcode = self.with_opcode(one, DIV);
            if form.is_vex {
                self.code[opcode - 1] = self.code[opcode - 1] & 0x87 | (!to.number() as u8 & 15) << 3;
            }
        } else {
            self.vector(form, DIV, to, divisor);
        }
        mxcsr(self, LOAD_MXCSR, Operand::Scratch(scratch::REGISTER));
    }

    /// Adds a copy with another opcode. Returns the offset of that.
    fn with_opcode(&mut self, one: &Original, opcode: u8) -> usize {
        let escape = |(at, byte): (usize, &u8)| Some(at + 1 + [0x0f, 0xc5, 0xc4].iter().position(|it| it == byte)?);
        let at = self.code.len() + one.bytes().iter().enumerate().find_map(escape).unwrap_or(0);
        self.copy_bytes(one);
        self.code[at] = opcode;
        at
    }

    /// Adds an instruction that stores a register, or combines it with an operand.
    fn vector(&mut self, Form { is_vex, is_scalar }: Form, opcode: u8, register: Register, operand: Operand) {
        let number = register.number() as u8;
        if is_vex {
            let inverted = !(number >> 3 << 4 | if opcode == STORE { 0 } else { number });
            self.code.extend([0xc5, inverted << 3 | u8::from(register.is_ymm()) << 2 | u8::from(is_scalar) << 1]);
        } else {
            self.code.extend(is_scalar.then_some(0xf3));
            self.code.extend([0x40 | number >> 3 << 2, 0x0f]);
        }
        self.code.push(opcode);
        self.operand(number & 7, operand);
    }

    fn operand(&mut self, register: u8, operand: Operand) {
        match operand {
            Operand::Scratch(offset) => {
                self.code.extend([register << 3 | 4, 0x25]);
                self.kernel_address(self.targets.scratch + offset);
            }
            Operand::Constant(address) => {
                self.code.push(register << 3 | 5);
                self.distance(address);
            }
        }
    }
}
