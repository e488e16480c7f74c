//! Filters of system calls (`seccomp(2)`): programs of classic BPF that say what becomes of a call.

use alloc::rc::Rc;
use alloc::vec::Vec;

use crate::errno::{Answer, EINVAL, ENOMEM};

/// `struct sock_filter`
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct Instruction {
    code: u16,
    if_true: u8,
    if_false: u8,
    constant: u32,
}

/// `struct seccomp_data`
pub type Call = [u32; 16];

/// The most instructions of one filter.
pub const MOST_INSTRUCTIONS: usize = 4096;
/// The same for all filters of a thread, each of which counts four more.
const MOST_IN_ALL: usize = 32 << 10;
const SCRATCH_WORDS: u32 = 16;

/// The part of a verdict that says what to do. The lowest one, as a signed number, wins.
pub const ACTION: u32 = 0xffff_0000;

/// A filter, and those that were installed before it.
#[derive(Debug)]
pub struct Filter {
    program: Vec<Instruction>,
    /// The calls that it does not allow are reported.
    logs: bool,
    before: Option<Rc<Filter>>,
}

/// What limits the system calls of a thread.
#[derive(Clone, Debug, Default)]
pub enum Confinement {
    /// Nothing.
    #[default]
    None,
    /// Only `read`, `write`, `exit` and `rt_sigreturn`.
    Strict,
    /// This filter.
    Filter(Rc<Filter>),
}

impl Confinement {
    /// `SECCOMP_MODE_…`
    pub fn mode(&self) -> u8 {
        match self {
            Confinement::None => 0,
            Confinement::Strict => 1,
            Confinement::Filter(_) => 2,
        }
    }

    /// Adds a filter.
    pub fn with(&self, program: Vec<Instruction>, logs: bool) -> Answer<Self> {
        let before = match self {
            Confinement::None => None,
            Confinement::Strict => return Err(EINVAL),
            Confinement::Filter(filter) => Some(filter.clone()),
        };
        let is_valid = |(at, instruction): (usize, &Instruction)| instruction.is_valid(program.len() - at - 1);
        if !program.iter().enumerate().all(is_valid) || program.last().is_none_or(|last| last.code & 7 != 6) {
            return Err(EINVAL);
        }
        let filter = Filter { program, logs, before };
        let fits = filter.all().map(|one| one.program.len() + 4).sum::<usize>() <= MOST_IN_ALL;
        fits.then(|| Confinement::Filter(Rc::new(filter))).ok_or(ENOMEM)
    }

    /// Whether `later` has all its filters.
    pub fn leads_to(&self, later: &Self) -> bool {
        match (self, later) {
            (Confinement::None, _) => true,
            (Confinement::Filter(own), Confinement::Filter(later)) => later.all().any(|one| core::ptr::eq(one, &**own)),
            _ => false,
        }
    }
}

impl Filter {
    fn all(&self) -> impl Iterator<Item = &Filter> {
        core::iter::successors(Some(self), |filter| filter.before.as_deref())
    }

    /// The strictest verdict of all filters (of equal ones, that of the newest), and whether its filter logs.
    pub fn verdict(&self, call: &Call) -> (u32, bool) {
        let verdicts = self.all().map(|filter| (run(&filter.program, call), filter.logs));
        verdicts.min_by_key(|(verdict, _)| (verdict & ACTION) as i32).unwrap_or_default()
    }
}

impl Drop for Filter {
    /// Thousands of nested calls would not fit on a kernel stack.
    fn drop(&mut self) {
        while let Some(mut before) = self.before.take().and_then(Rc::into_inner) {
            self.before = before.before.take();
        }
    }
}

impl Instruction {
    /// Whether [`run`] can execute it if so many instructions follow.
    fn is_valid(&self, following: usize) -> bool {
        let k = self.constant;
        match self.code {
            0x20 => k.is_multiple_of(4) && (k as usize) < size_of::<Call>(),
            0x60 | 0x61 | 0x02 | 0x03 => k < SCRATCH_WORDS,
            0x34 => k != 0,
            0x64 | 0x74 => k < 32,
            0x05 => (k as usize) < following,
            0x15 | 0x1d | 0x25 | 0x2d | 0x35 | 0x3d | 0x45 | 0x4d => {
                usize::from(self.if_true.max(self.if_false)) < following
            }
            0x00 | 0x01 | 0x80 | 0x81 | 0x06 | 0x16 | 0x07 | 0x87 | 0x84 => true,
            code => code & !0xf8 == 4 && matches!(code & 0xf0, 0x00..=0x70 | 0xa0),
        }
    }
}

/// Runs a valid program. It only jumps forwards, and ends with a return.
fn run(program: &[Instruction], call: &Call) -> u32 {
    let (mut a, mut x, mut scratch, mut at) = (0u32, 0u32, [0; SCRATCH_WORDS as usize], 0);
    loop {
        let Instruction { code, if_true, if_false, constant: k } = program[at];
        at += 1;
        let operand = if code & 8 == 0 { k } else { x };
        let mut jump = |holds: bool| at += usize::from(if holds { if_true } else { if_false });
        match code {
            0x00 => a = k,
            0x01 => x = k,
            0x20 => a = call[k as usize / 4],
            0x60 => a = scratch[k as usize],
            0x61 => x = scratch[k as usize],
            0x80 => a = size_of::<Call>() as u32,
            0x81 => x = size_of::<Call>() as u32,
            0x02 => scratch[k as usize] = a,
            0x03 => scratch[k as usize] = x,
            0x07 => x = a,
            0x87 => a = x,
            0x04 | 0x0c => a = a.wrapping_add(operand),
            0x14 | 0x1c => a = a.wrapping_sub(operand),
            0x24 | 0x2c => a = a.wrapping_mul(operand),
            0x34 | 0x3c if operand == 0 => return 0,
            0x34 | 0x3c => a /= operand,
            0x44 | 0x4c => a |= operand,
            0x54 | 0x5c => a &= operand,
            0x64 | 0x6c => a = a.wrapping_shl(operand),
            0x74 | 0x7c => a = a.wrapping_shr(operand),
            0x84 => a = a.wrapping_neg(),
            0xa4 | 0xac => a ^= operand,
            0x05 => at += k as usize,
            0x15 | 0x1d => jump(a == operand),
            0x25 | 0x2d => jump(a > operand),
            0x35 | 0x3d => jump(a >= operand),
            0x45 | 0x4d => jump(a & operand != 0),
            0x16 => return a,
            _ => return k,
        }
    }
}
