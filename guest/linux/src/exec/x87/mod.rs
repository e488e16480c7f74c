//! Executes the x87's transcendental instructions, whose last bit differs between processors.
//!
//! The processor still handles the cases that the architecture defines exactly: zeros, infinities, NaNs, operands out of
//! range, faults of the stack, and unmasked exceptions.

mod functions;
mod wide;

use core::arch::asm;

use lockstep_rewriter::Transcendental::{self, *};

use self::wide::{DENORMAL, ONE, Wide};
use crate::arch::float::FloatState;

/// Offsets in the layout of FXSAVE.
const CONTROL: usize = 0;
const STATUS: usize = 2;
const TAGS: usize = 4;
const STACK: usize = 32;

/// Bits of the status word.
const STACK_FAULT: u16 = 0x40;
const ROUNDED_UP: u16 = 0x200;
const OUT_OF_RANGE: u16 = 0x400;
const TOP_SHIFT: u32 = 11;

/// Intel's processors cut a logarithm to so many bits before they multiply it. With more, `log10l(1000)` exceeds 3, because
/// the x87's constant for log₁₀ 2 is rounded up.
const LOGARITHM_BITS: u32 = 67;

/// An earlier instruction has caused an unmasked exception, which this one must raise.
pub struct PendingException;

/// The x87's part of a saved state.
struct Unit<'a>(&'a mut [u8]);

impl Unit<'_> {
    fn word(&self, at: usize) -> u16 {
        u16::from_le_bytes([self.0[at], self.0[at + 1]])
    }

    fn change_status(&mut self, cleared: u16, set: u16) {
        let status = self.word(STATUS) & !cleared | set;
        self.0[STATUS..][..2].copy_from_slice(&status.to_le_bytes());
    }

    /// The number of the register that is `st(index)`.
    fn register(&self, index: u16) -> u16 {
        ((self.word(STATUS) >> TOP_SHIFT) + index) % 8
    }

    fn stack(&mut self) -> &mut [[u8; 16]] {
        &mut self.0[STACK..].as_chunks_mut().0[..8]
    }

    /// `st(index)`, unless it is empty.
    fn get(&mut self, index: u16) -> Option<u128> {
        let is_full = self.0[TAGS] >> self.register(index) & 1 == 1;
        is_full.then(|| u128::from_le_bytes(self.stack()[usize::from(index)]))
    }

    fn pop(&mut self) {
        self.0[TAGS] &= !(1 << self.register(0));
        self.change_status(7 << TOP_SHIFT, self.register(1) << TOP_SHIFT);
        self.stack().rotate_left(1);
    }

    fn push(&mut self, value: u128) {
        self.change_status(7 << TOP_SHIFT, self.register(7) << TOP_SHIFT);
        self.0[TAGS] |= 1 << self.register(0);
        self.stack().rotate_right(1);
        self.stack()[0] = value.to_le_bytes();
    }

    /// Executes an instruction. `None`: nothing has changed, because this case is left to the processor.
    fn compute(&mut self, instruction: Transcendental) -> Option<()> {
        let x = Wide::from_extended(self.get(0)?)?;
        let is_binary = matches!(instruction, Fyl2x | Fyl2xp1 | Fpatan);
        let y = if is_binary { Wide::from_extended(self.get(1)?)? } else { ONE };
        let (result, pushed) = match instruction {
            F2xm1 => (functions::exp2_minus_1(x), None),
            Fyl2x => (y.times(functions::log2(x)?.truncated(LOGARITHM_BITS)), None),
            Fyl2xp1 => (y.times(functions::log2_of_1_plus(x)?.truncated(LOGARITHM_BITS)), None),
            Fpatan => (functions::angle(y, x), None),
            Fsin => (functions::sin(x)?, None),
            Fcos => (functions::cos(x)?, None),
            Fsincos | Fptan if self.get(7).is_some() => return None,
            Fsincos => (functions::sin(x)?, Some(functions::cos(x)?)),
            Fptan => (functions::sin(x)?.over(functions::cos(x)?), Some(ONE)),
        };
        let control = self.word(CONTROL);
        let (result, exceptions) = result.to_extended(control);
        let exceptions = exceptions | if x.is_denormal() || y.is_denormal() { DENORMAL } else { 0 };
        if exceptions & !control != 0 {
            return None;
        }
        if is_binary {
            self.pop();
        }
        self.stack()[0] = result.to_le_bytes();
        pushed.into_iter().for_each(|value| self.push(value.to_extended(control).0));
        self.change_status(if is_binary || instruction == F2xm1 { 0 } else { OUT_OF_RANGE }, exceptions);
        Some(())
    }
}

fn execute_natively(instruction: Transcendental) {
    // SAFETY: the kernel does not use the x87, and no exception is pending.
    unsafe {
        match instruction {
            F2xm1 => asm!("f2xm1", options(nostack)),
            Fyl2x => asm!("fyl2x", options(nostack)),
            Fptan => asm!("fptan", options(nostack)),
            Fpatan => asm!("fpatan", options(nostack)),
            Fyl2xp1 => asm!("fyl2xp1", options(nostack)),
            Fsincos => asm!("fsincos", options(nostack)),
            Fsin => asm!("fsin", options(nostack)),
            Fcos => asm!("fcos", options(nostack)),
        }
    }
}

/// Executes an instruction for the running thread, which keeps its state in `float`.
pub fn execute(instruction: Transcendental, float: &FloatState) -> Result<(), PendingException> {
    float.save();
    if float.exceptions(true) != 0 {
        return Err(PendingException);
    }
    if Unit(&mut float.bytes()).compute(instruction).is_none() {
        execute_natively(instruction);
        float.save();
    }
    // After a fault of the stack, the same bit tells an overflow from an underflow.
    if Unit(&mut float.bytes()).word(STATUS) & STACK_FAULT == 0 {
        Unit(&mut float.bytes()).change_status(ROUNDED_UP, 0);
    }
    float.load();
    Ok(())
}
