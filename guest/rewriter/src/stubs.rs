//! Generates the stubs.
//!
//! A safepoint increments the count and compares it with the limit. For this it needs a register and the flags. It uses
//! those that the program overwrites before it reads them. If there are none, it saves and restores them.
//!
//! The limit differs between a recording and its replay, so nothing may depend on it after the safepoint: the flags and
//! the register have the same final state on both paths. All safepoints that use the same register share a slow path.
//! The slow path stores its position in memory for a few instructions, and clears that word at the end.

use crate::liveness::Free;
use crate::{Targets, scratch};
use alloc::vec::Vec;
use iced_x86::{ConditionCode, ConstantOffsets, FlowControl, Instruction, Register};

const RAX: u8 = 0;
/// Registers that a safepoint may use: not the stack pointer, and not r12, which needs a longer encoding in the slow
/// path.
const REGISTERS: [u8; 14] = [RAX, 1, 2, 3, 5, 6, 7, 8, 9, 10, 11, 13, 14, 15];

/// The register that a safepoint uses, and what it must save.
#[derive(Clone, Copy, PartialEq)]
enum Means {
    /// A free register, by its number. The flags are also free.
    Free(u8),
    /// A register that must be saved. The flags are free.
    Saved(u8),
    /// `rax`, which is saved, with saved flags.
    SavedFlags,
}

impl Means {
    fn of(free: Free) -> Means {
        let one_of = |set: u16| REGISTERS.into_iter().find(|register| set >> register & 1 != 0);
        match one_of(free.registers) {
            _ if !free.flags => Means::SavedFlags,
            Some(register) => Means::Free(register),
            None => Means::Saved(one_of(free.idle).unwrap_or(RAX)),
        }
    }

    fn register(self) -> u8 {
        if let Means::Free(register) | Means::Saved(register) = self { register } else { RAX }
    }

    /// All variants, in the order of their slow paths.
    fn all() -> impl Iterator<Item = Means> {
        REGISTERS.into_iter().flat_map(|r| [Means::Free(r), Means::Saved(r)]).chain([Means::SavedFlags])
    }
}

/// A safepoint whose jump to the slow path is not generated yet.
struct Pending {
    /// Offset after the jump to the slow path.
    jump: usize,
    /// Offset where the safepoint continues.
    back: usize,
    /// Address where the program continues after a tick.
    resume: u64,
    means: Means,
}

pub struct Stubs {
    pub code: Vec<u8>,
    /// Instructions from the program: offset in the stubs, and distance from the start of the stubs to the original.
    pub moved: Vec<(u32, i32)>,
    /// The same for instructions that do the work of one of the program's without being its copy.
    pub replaced: Vec<(u32, i32)>,
    /// How many of both are in complete stubs.
    kept: (usize, usize),
    /// Address of the stubs.
    at: u64,
    targets: Targets,
    pending: Vec<Pending>,
}

impl Stubs {
    pub fn new(at: u64, targets: Targets) -> Self {
        Stubs {
            code: Vec::new(),
            moved: Vec::new(),
            replaced: Vec::new(),
            kept: (0, 0),
            at,
            targets,
            pending: Vec::new(),
        }
    }

    /// Address of the next byte.
    pub fn next(&self) -> u64 {
        self.at + self.code.len() as u64
    }

    /// Begins a stub, and returns its address. Forgets the instructions of one that was given up, so that no program
    /// continues there.
    pub fn begin(&mut self) -> u64 {
        self.moved.truncate(self.kept.0);
        self.replaced.truncate(self.kept.1);
        self.next()
    }

    /// The current stub is complete.
    pub fn keep(&mut self) {
        self.kept = (self.moved.len(), self.replaced.len());
    }

    /// The distance from the start of the stubs to an address of the program.
    pub fn distance_to(&self, address: u64) -> i32 {
        address.wrapping_sub(self.at) as i32
    }

    /// Notes that the next instruction does the work of the program's at `origin`.
    pub fn replace(&mut self, origin: u64) {
        self.replaced.push((self.code.len() as u32, self.distance_to(origin)));
    }

    /// Adds an instruction with a memory operand at an absolute address.
    fn absolute(&mut self, opcode: u8, register: u8, address: u32) {
        self.code.extend([0x48 | register >> 3 << 2, opcode, 0x04 | (register & 7) << 3, 0x25]);
        self.code.extend(address.to_le_bytes());
    }

    fn load(&mut self, register: u8, address: u32) {
        self.absolute(0x8b, register, address);
    }

    fn store(&mut self, register: u8, address: u32) {
        self.absolute(0x89, register, address);
    }

    fn compare(&mut self, register: u8, address: u32) {
        self.absolute(0x3b, register, address);
    }

    /// Adds an instruction that has the same register as both operands.
    fn itself(&mut self, opcode: u8, register: u8) {
        self.code.extend([
            0x48 | register >> 3 << 2 | register >> 3,
            opcode,
            0xc0 | (register & 7) << 3 | register & 7,
        ]);
    }

    /// Adds the distance to an address, which ends an instruction.
    fn distance(&mut self, to: u64) {
        let distance = to.wrapping_sub(self.next() + 4) as u32;
        self.code.extend(distance.to_le_bytes());
    }

    pub fn jump(&mut self, to: u64) {
        self.code.push(0xe9);
        self.distance(to);
    }

    fn conditional_jump(&mut self, condition: ConditionCode, to: u64) {
        self.code.extend([0x0f, 0x80 | (condition as u8 - ConditionCode::o as u8)]);
        self.distance(to);
    }

    /// Adds a jump with the opposite condition of the program's conditional jump.
    pub fn jump_unless(&mut self, instruction: &Instruction, to: u64) {
        let mut opposite = *instruction;
        opposite.negate_condition_code();
        self.conditional_jump(opposite.condition_code(), to);
    }

    /// Changes the target of a jump in the stubs. `jump` is the address after it.
    pub fn lead(&mut self, jump: u64, to: u64) {
        let end = (jump - self.at) as usize;
        self.code[end - 4..end].copy_from_slice(&(to.wrapping_sub(jump) as u32).to_le_bytes());
    }

    /// Adds a safepoint. After a tick, the program continues at `resume`, the address of the next instruction.
    pub fn safepoint(&mut self, resume: u64, free: Free) {
        let means = Means::of(free);
        let register = means.register();
        self.save(means);
        self.load(register, self.targets.count);
        self.code.extend([0x48 | register >> 3, 0xff, 0xc0 | register & 7]); // inc
        self.store(register, self.targets.count);
        self.compare(register, self.targets.limit);
        self.code.extend([0x0f, 0x83, 0, 0, 0, 0]); // jae slow path
        let back = self.code.len();
        self.pending.push(Pending { jump: back, back, resume, means });
        self.restore(means);
    }

    /// Saves the register and the flags, if the program needs them.
    fn save(&mut self, means: Means) {
        if !matches!(means, Means::Free(_)) {
            self.store(means.register(), self.targets.scratch + scratch::REGISTER);
        }
        if matches!(means, Means::SavedFlags) {
            self.code.extend([0x9f, 0x0f, 0x90, 0xc0]); // lahf; seto al
            self.store(RAX, self.targets.scratch + scratch::FLAGS);
        }
    }

    /// Follows this `xsave`: marks the components that it has written as in use. That cannot fault, because `xsave` has
    /// just written there. Returns false unless its operand is a register and a displacement.
    pub fn mark_in_use(&mut self, xsave: &Instruction, components: u8) -> bool {
        const HEADER: u32 = 512;
        let base = xsave.memory_base();
        if !base.is_gpr64()
            || base == Register::RAX
            || xsave.memory_index() != Register::None
            || xsave.has_segment_prefix()
        {
            return false;
        }
        let base = base.number() as u8;
        self.save(Means::SavedFlags);
        self.load(RAX, self.targets.scratch + scratch::REGISTER);
        self.code.extend([0x24, components]); // and al, components
        self.code.extend([0x40 | base >> 3, 0x08, 0x84, 0x20 | base & 7]); // or [base + displacement], al
        self.code.extend(xsave.memory_displacement32().wrapping_add(HEADER).to_le_bytes());
        self.restore(Means::SavedFlags);
        true
    }

    /// Follows an instruction that has written to memory: clears these bytes of its operand, at least eight. Returns
    /// false unless that is a register and a displacement.
    pub fn clear(&mut self, instruction: &Instruction, bytes: core::ops::Range<u32>) -> bool {
        let base = instruction.memory_base();
        if !base.is_gpr64() || instruction.memory_index() != Register::None || instruction.has_segment_prefix() {
            return false;
        }
        let base = base.number() as u8;
        // The last store may overlap the one before.
        for offset in bytes.clone().step_by(8).map(|offset| offset.min(bytes.end - 8)) {
            self.code.extend([0x48 | base >> 3, 0xc7, 0x84, 0x20 | base & 7]); // mov qword [base + displacement], 0
            self.code.extend(instruction.memory_displacement32().wrapping_add(offset).to_le_bytes());
            self.code.extend([0; 4]);
        }
        true
    }

    /// Restores the register and flags for the program. If it does not need them, sets them to a fixed state.
    fn restore(&mut self, means: Means) {
        match means {
            Means::Free(register) => self.itself(0x29, register),  // sub
            Means::Saved(register) => self.itself(0x39, register), // cmp
            Means::SavedFlags => {
                self.load(RAX, self.targets.scratch + scratch::FLAGS);
                self.code.extend([0x04, 0x7f, 0x9e]); // add al, 127; sahf
            }
        }
        if !matches!(means, Means::Free(_)) {
            self.load(means.register(), self.targets.scratch + scratch::REGISTER);
        }
    }

    /// Adds a jump into the kernel for a system call. The program continues at `resume`.
    pub fn system_call(&mut self, resume: u64) {
        self.code.extend([0x48, 0x8d, 0x0d]); // lea rcx, [resume]
        self.distance(resume);
        self.code.extend([0x41, 0xbb]); // mov r11d, kernel
        self.code.extend(self.targets.syscall.to_le_bytes());
        self.code.extend([0x41, 0xff, 0xe3]); // jmp r11
    }

    /// Adds a jump to the kernel's `entry` for `cpuid`, which overwrites both registers that this uses.
    pub fn cpuid(&mut self, resume: u64, entry: u32) {
        self.code.extend([0x48, 0x8d, 0x1d]); // lea rbx, [resume]
        self.distance(resume);
        self.code.push(0xba); // mov edx, entry
        self.code.extend(entry.to_le_bytes());
        self.code.extend([0xff, 0xe2]); // jmp rdx
    }

    /// Adds a copy of a program's instruction, whose bytes are `code`. Returns false if its operand is out of reach.
    pub fn relocate(&mut self, instruction: &Instruction, offsets: &ConstantOffsets, code: &[u8]) -> bool {
        self.moved.push((self.code.len() as u32, self.distance_to(instruction.ip())));
        match instruction.flow_control() {
            FlowControl::UnconditionalBranch => self.jump(instruction.near_branch_target()),
            FlowControl::ConditionalBranch => {
                self.conditional_jump(instruction.condition_code(), instruction.near_branch_target());
            }
            _ => {
                let start = self.code.len();
                self.code.extend(code);
                if instruction.is_ip_rel_memory_operand() {
                    let distance = instruction.ip_rel_memory_address().wrapping_sub(self.next()) as i64;
                    let Ok(distance) = i32::try_from(distance) else { return false };
                    let at = start + offsets.displacement_offset();
                    self.code[at..at + 4].copy_from_slice(&distance.to_le_bytes());
                }
            }
        }
        true
    }

    /// Adds the slow paths.
    pub fn finish(&mut self) {
        let preempt = self.begin();
        self.code.extend(u64::from(self.targets.preempt).to_le_bytes());
        let mut slow_paths = Vec::new();
        for means in Means::all() {
            slow_paths.push((means, self.next()));
            self.slow_path(means, preempt);
        }
        for Pending { jump, back, resume, means } in core::mem::take(&mut self.pending) {
            let distance = (self.code.len() - jump) as u32;
            self.code[jump - 4..jump].copy_from_slice(&distance.to_le_bytes());
            let register = means.register();
            // The address of the two distances that follow the jump.
            self.code.extend([0x48 | register >> 3 << 2, 0x8d, 0x05 | (register & 7) << 3, 5, 0, 0, 0]);
            let slow_path = slow_paths.iter().find(|path| path.0 == means).map_or(0, |path| path.1);
            self.jump(slow_path);
            let here = self.next();
            for address in [self.at + back as u64, resume] {
                self.code.extend((address.wrapping_sub(here) as u32).to_le_bytes());
            }
        }
    }

    /// Adds a slow path. It writes to the doorbell, and then returns to the safepoint, or enters the kernel after a
    /// tick. The register has the address of two distances: to the rest of the safepoint, and to where the program
    /// continues.
    fn slow_path(&mut self, means: Means, preempt: u64) {
        let Targets { doorbell, ticks, seen_ticks, scratch, .. } = self.targets;
        let register = means.register();
        let place = scratch + scratch::PLACE;
        let clear = |stubs: &mut Stubs| {
            stubs.code.extend([0x48, 0xc7, 0x04, 0x25]); // mov qword ptr [place], 0
            stubs.code.extend(place.to_le_bytes());
            stubs.code.extend([0; 4]);
        };
        let (high, low) = (register >> 3, register & 7);
        self.itself(0x39, register); // cmp: sets the flags to a fixed state for the exit
        self.code.extend([0x67, 0xc7, 0x04, 0x25]); // mov dword ptr [doorbell], 1
        self.code.extend(doorbell.to_le_bytes());
        self.code.extend(1u32.to_le_bytes());
        self.store(register, place);
        self.load(register, ticks);
        self.compare(register, seen_ticks);
        self.load(register, place);
        self.code.extend([0x75, 0]); // jne tick
        let tick = self.code.len();
        self.code.extend([0x48 | high << 2 | high, 0x63, 0x40 | low << 3 | low, 0]); // movsxd register, [register]
        self.absolute(0x03, register, place); // add
        clear(self);
        self.code.extend([0x40 | high, 0xff, 0xe0 | low]); // jmp register
        self.code[tick - 1] = (self.code.len() - tick) as u8;
        self.code.extend([0x48 | high << 2 | high, 0x63, 0x40 | low << 3 | low, 4]); // movsxd register, [register + 4]
        self.absolute(0x03, register, place); // add
        self.store(register, scratch + scratch::RESUME);
        clear(self);
        self.restore(means);
        self.code.extend([0xff, 0x25]); // jmp [preempt]
        self.distance(preempt);
    }
}
