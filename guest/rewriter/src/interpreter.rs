//! Reduces the number of safepoints in interpreters. These jump from one operation to the next through a table, from
//! hundreds of places, after every few instructions. A safepoint at each of these jumps would be slow.
//!
//! Most operations only add a constant to the interpreter's program counter, and the interpreted code has an end. So
//! every loop in the interpreted program contains an operation that changes the counter in another way. Only the jumps
//! at the end of those operations need a safepoint. To find them, this module tracks the counter through registers and
//! the stack.

use crate::branches::{Branch, To};
use crate::elf::Image;
use crate::functions::Function;
use crate::targets::JumpTargets;
use alloc::vec;
use alloc::vec::Vec;
use iced_x86::{
    Code, Decoder, DecoderOptions, FlowControl, Instruction, InstructionInfoFactory, OpAccess, OpKind, Register,
};

/// A function with fewer indirect jumps is not treated as an interpreter.
pub const JUMPS: usize = 16;

/// Limits for the analysis, above what any real interpreter needs. They bound the time for malicious files.
const BLOCKS: usize = 1 << 16;
const ROUNDS: usize = 64;

const REGISTERS: usize = 16;
/// Registers that calls preserve: rbx, rbp, r12 to r15.
const SAVED: [usize; 6] = [3, 5, 12, 13, 14, 15];
/// Registers, and words on the stack.
const PLACES: usize = 64;

/// The value in a place, compared with the program counter at the start of the operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Value {
    Other,
    /// The counter or more.
    AtLeast,
    /// More than the counter.
    Greater,
}

type State = [Value; PLACES];

#[derive(Clone, Copy)]
enum Step {
    /// Copies the second place to the first one. `more`: adds a positive constant.
    Move {
        to: u8,
        from: u8,
        more: bool,
    },
    /// Writes an unknown value.
    Lose(u8),
    Call,
    /// A block with this index begins. Other code may jump here.
    Begin(u32),
    /// A jump to the block with this index.
    Jump {
        block: Option<u32>,
        conditional: bool,
    },
    /// An indirect jump.
    Dispatch {
        address: u64,
    },
}

/// The addresses of the indirect jumps before which the program counter always grows, sorted.
pub fn growing(
    image: &Image,
    parts: impl Iterator<Item = Function>,
    branches: &[Branch],
    entries: &[u64],
    targets: &JumpTargets,
) -> Vec<u64> {
    let inside = |branch: &Branch| if let To::Direct { target, .. } = branch.to { Some(target) } else { None };
    let mut blocks: Vec<u64> = branches.iter().filter_map(inside).chain(entries.iter().copied()).collect();
    blocks.sort_unstable();
    blocks.dedup();
    if blocks.len() > BLOCKS {
        return Vec::new();
    }
    let mut steps = Vec::new();
    for part in parts {
        read(image, part, &blocks, targets, &mut steps);
    }
    // The two registers that are increased most often are the interpreter's program counter and its stack pointer.
    let mut counts = [0; REGISTERS];
    for step in &steps {
        if let &Step::Move { from, more: true, .. } = step
            && SAVED.contains(&from.into())
        {
            counts[usize::from(from)] += 1;
        }
    }
    let mut registers = SAVED;
    registers.sort_by_key(|&register| core::cmp::Reverse(counts[register]));
    let found = registers[..2].iter().map(|&counter| follow(&steps, &blocks, entries, counter));
    found.max_by_key(Vec::len).unwrap_or_default()
}

/// Repeats the analysis until nothing changes.
fn follow(steps: &[Step], blocks: &[u64], entries: &[u64], counter: usize) -> Vec<u64> {
    let nothing = [Value::Other; PLACES];
    let mut states: Vec<Option<State>> = vec![None; blocks.len()];
    for entry in entries {
        if let Ok(block) = blocks.binary_search(entry) {
            let state = states[block].insert(nothing);
            state[counter] = Value::AtLeast;
        }
    }
    let merge = |into: &mut Option<State>, state: &State| match into {
        None => {
            *into = Some(*state);
            true
        }
        Some(old) => {
            let new = core::array::from_fn(|place| old[place].min(state[place]));
            core::mem::replace(old, new) != new
        }
    };
    for _ in 0..ROUNDS {
        let (mut changed, mut found) = (false, Vec::new());
        let mut state = Some(nothing);
        for step in steps {
            if let &Step::Begin(block) = step {
                if let Some(state) = &state {
                    changed |= merge(&mut states[block as usize], state);
                }
                state = states[block as usize];
                continue;
            }
            let Some(now) = &mut state else { continue };
            match *step {
                Step::Move { to, from, more } => {
                    let value = now[usize::from(from)];
                    now[usize::from(to)] = if more && value != Value::Other { Value::Greater } else { value };
                }
                Step::Lose(place) => now[usize::from(place)] = Value::Other,
                Step::Call => {
                    (0..REGISTERS).filter(|place| !SAVED.contains(place)).for_each(|place| now[place] = Value::Other);
                }
                Step::Jump { block, conditional } => {
                    if let Some(block) = block {
                        changed |= merge(&mut states[block as usize], now);
                    }
                    if !conditional {
                        state = None;
                    }
                }
                Step::Dispatch { address } => {
                    if now[counter] == Value::Greater {
                        found.push(address);
                    }
                    state = None;
                }
                Step::Begin(_) => {}
            }
        }
        if !changed {
            return found;
        }
    }
    Vec::new()
}

/// Reduces a function to the steps for this analysis.
fn read(image: &Image, part: Function, blocks: &[u64], targets: &JumpTargets, steps: &mut Vec<Step>) {
    let code = image.code(part.start).unwrap_or_default();
    let mut decoder = Decoder::with_ip(64, code, part.start, DecoderOptions::NONE);
    let mut factory = InstructionInfoFactory::new();
    let mut instruction = Instruction::default();
    let block = |address| blocks.binary_search(&address).ok().map(|block| block as u32);
    while decoder.ip() < part.end {
        if targets.contains(decoder.ip()) {
            steps.extend(block(decoder.ip()).map(Step::Begin));
        }
        decoder.decode_out(&mut instruction);
        match instruction.flow_control() {
            FlowControl::Next => {}
            FlowControl::Call | FlowControl::IndirectCall => {
                steps.push(Step::Call);
                continue;
            }
            FlowControl::IndirectBranch => {
                steps.push(Step::Dispatch { address: instruction.ip() });
                continue;
            }
            flow => {
                let conditional = flow == FlowControl::ConditionalBranch;
                steps.push(Step::Jump { block: block(instruction.near_branch_target()), conditional });
                continue;
            }
        }
        if let Some(step) = movement(&instruction) {
            steps.push(step);
            continue;
        }
        let info = factory.info(&instruction);
        let is_write = |access| !matches!(access, OpAccess::Read | OpAccess::CondRead | OpAccess::NoMemAccess);
        for used in info.used_registers().iter().filter(|used| is_write(used.access()) && used.register().is_gpr()) {
            steps.push(Step::Lose(number(used.register())));
            if used.register().full_register() == Register::RSP {
                steps.extend((REGISTERS..PLACES).map(|place| Step::Lose(place as u8)));
            }
        }
        for used in info.used_memory().iter().filter(|used| is_write(used.access()) && used.base() == Register::RSP) {
            steps.extend(word(used.displacement()).map(Step::Lose));
        }
    }
}

/// The step for an instruction that copies a register, or adds a positive constant to it.
fn movement(instruction: &Instruction) -> Option<Step> {
    let [to, from] = [instruction.op0_register(), instruction.op1_register()];
    let is_register = [instruction.op0_kind(), instruction.op1_kind()].map(|kind| kind == OpKind::Register);
    let stack = || {
        let plain = instruction.memory_base() == Register::RSP && instruction.memory_index() == Register::None;
        word(instruction.memory_displacement64()).filter(|_| plain)
    };
    let (to, from, constant) = match instruction.code() {
        Code::Mov_r64_rm64 | Code::Mov_rm64_r64 => match is_register {
            [true, true] => (number(to), number(from), 0),
            [true, false] => (number(to), stack()?, 0),
            [false, _] => (stack()?, number(from), 0),
        },
        Code::Add_rm64_imm8 | Code::Add_rm64_imm32 if is_register[0] => {
            (number(to), number(to), instruction.immediate(1) as i64)
        }
        Code::Inc_rm64 if is_register[0] => (number(to), number(to), 1),
        Code::Lea_r64_m if instruction.memory_base().is_gpr64() && instruction.memory_index() == Register::None => {
            (number(to), number(instruction.memory_base()), instruction.memory_displacement64() as i64)
        }
        _ => return None,
    };
    (constant >= 0 && to != 4).then_some(Step::Move { to, from, more: constant > 0 })
}

fn number(register: Register) -> u8 {
    (register.full_register() as u32 - Register::RAX as u32) as u8
}

/// The place for a word on the stack, if it is tracked.
fn word(displacement: u64) -> Option<u8> {
    let place = REGISTERS + displacement as usize / 8;
    (place < PLACES).then_some(place as u8)
}
