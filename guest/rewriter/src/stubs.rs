//! Generates the stubs.
//!
//! A safepoint increments the count and compares it with the limit. For this it needs a register and the flags. It uses
//! those that the program overwrites before it reads them. If there are none, it saves and restores them.
//!
//! The limit differs between a recording and its replay, so nothing may depend on it after the safepoint: the flags and
//! the register have the same final state on both paths. All safepoints that use the same register share a slow path.
//! The slow path stores its position in memory for a few instructions, and clears that word at the end.

use crate::liveness::Free;
use crate::original::Original;
use crate::origins::{Link, Origins};
use crate::stored::{PLACEHOLDERS, Relocations};
use crate::{Targets, Trapped, scratch};
use alloc::vec::Vec;
use iced_x86::{ConditionCode, FlowControl};

/// `lahf; seto al`: copies the status flags to `ax`.
pub const SAVE_FLAGS: [u8; 4] = [0x9f, 0x0f, 0x90, 0xc0];
/// `add al, 127; sahf`: the opposite.
pub const RESTORE_FLAGS: [u8; 3] = [0x04, 0x7f, 0x9e];

pub const RAX: u8 = 0;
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
        let one_of = |set: u16| REGISTERS.into_iter().rfind(|register| set >> register & 1 != 0);
        match one_of(free.registers) {
            _ if !free.has_flags() => Means::SavedFlags,
            Some(register) => Means::Free(register),
            None => Means::Saved(one_of(!free.busy).unwrap_or(RAX)),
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
    /// Offset after the jump to the slow path, where the safepoint continues.
    back: usize,
    /// Address where the program continues after a tick.
    resume: u64,
    means: Means,
}

pub struct Stubs {
    pub code: Vec<u8>,
    pub origins: Origins,
    pub relocations: Relocations,
    /// Address of the stubs.
    at: u64,
    pub targets: Targets,
    pending: Vec<Pending>,
}

impl Stubs {
    pub fn new(at: u64, targets: Targets) -> Self {
        Stubs {
            code: Vec::new(),
            origins: Origins::default(),
            relocations: Relocations::default(),
            at,
            targets,
            pending: Vec::new(),
        }
    }

    /// Address of the next byte.
    pub fn next(&self) -> u64 {
        self.at + self.code.len() as u64
    }

    /// Adds bytes that never run.
    pub fn pad(&mut self, bytes: usize) {
        self.code.resize(self.code.len() + bytes, 0xcc);
    }

    /// Links the next instruction with the program's at `origin`.
    pub fn link(&self, origin: u64) -> Link {
        (self.code.len() as u32, origin.wrapping_sub(self.at) as i32)
    }

    /// Notes that the next instruction does the work of the program's at `origin`.
    pub fn replace(&mut self, origin: u64) {
        self.origins.replaced.push(self.link(origin));
    }

    /// Notes that a program continues at the next instruction if it runs into the invalid opcode at `origin`.
    pub fn cover(&mut self, origin: u64) {
        self.origins.covered.push(self.link(origin));
    }

    pub fn kernel_address(&mut self, address: u32) {
        // A kernel has no memory to spare for this list.
        if self.targets.limit == PLACEHOLDERS.limit {
            self.relocations.addresses.push(self.code.len() as u32);
        }
        self.code.extend(address.to_le_bytes());
    }

    /// Adds an instruction with a memory operand at an absolute address.
    fn absolute(&mut self, opcode: u8, register: u8, address: u32) {
        self.code.extend([0x48 | register >> 3 << 2, opcode, 0x04 | (register & 7) << 3, 0x25]);
        self.kernel_address(address);
    }

    pub fn load(&mut self, register: u8, address: u32) {
        self.absolute(0x8b, register, address);
    }

    pub fn store(&mut self, register: u8, address: u32) {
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
    pub fn distance(&mut self, to: u64) {
        let distance = to.wrapping_sub(self.next() + 4) as u32;
        self.code.extend(distance.to_le_bytes());
    }

    pub fn jump(&mut self, to: u64) {
        self.code.push(0xe9);
        self.distance(to);
    }

    pub fn conditional_jump(&mut self, condition: ConditionCode, to: u64) {
        self.code.extend([0x0f, 0x80 | (condition as u8 - ConditionCode::o as u8)]);
        self.distance(to);
    }

    /// Changes the target of the conditional jump that was just added.
    pub fn redirect_last_jump(&mut self, to: u64) {
        self.code.truncate(self.code.len() - size_of::<u32>());
        self.distance(to);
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
        self.pending.push(Pending { back, resume, means });
        self.restore(means);
    }

    /// Saves the register and the flags, if the program needs them.
    fn save(&mut self, means: Means) {
        if !matches!(means, Means::Free(_)) {
            self.store(means.register(), self.targets.scratch + scratch::REGISTER);
        }
        if matches!(means, Means::SavedFlags) {
            self.code.extend(SAVE_FLAGS);
            self.store(RAX, self.targets.scratch + scratch::FLAGS);
        }
    }

    /// Restores the register and flags for the program. If it does not need them, sets them to a fixed state.
    fn restore(&mut self, means: Means) {
        match means {
            Means::Free(register) => self.itself(0x29, register),  // sub
            Means::Saved(register) => self.itself(0x39, register), // cmp
            Means::SavedFlags => {
                self.load(RAX, self.targets.scratch + scratch::FLAGS);
                self.code.extend(RESTORE_FLAGS);
            }
        }
        if !matches!(means, Means::Free(_)) {
            self.load(means.register(), self.targets.scratch + scratch::REGISTER);
        }
    }

    /// Adds a jump into the kernel for the system call at `origin`. The program continues at `resume`.
    pub fn system_call(&mut self, origin: u64, resume: u64) {
        self.replace(origin);
        self.code.extend([0x48, 0x8d, 0x0d]); // lea rcx, [resume]
        self.distance(resume);
        self.code.extend([0x41, 0xbb]); // mov r11d, kernel
        self.kernel_address(self.targets.syscall);
        self.code.extend([0x41, 0xff, 0xe3]); // jmp r11
    }

    /// Adds a jump to the kernel's `entry` for `cpuid`, which overwrites both registers that this uses.
    pub fn cpuid(&mut self, origin: u64, resume: u64, entry: u32) {
        self.replace(origin);
        self.code.extend([0x48, 0x8d, 0x1d]); // lea rbx, [resume]
        self.distance(resume);
        self.code.push(0xba); // mov edx, entry
        self.kernel_address(entry);
        self.code.extend([0xff, 0xe2]); // jmp rdx
    }

    /// Adds a jump to the kernel's `entry` for the replaced instruction at `origin`.
    pub fn emulation(&mut self, origin: u64, entry: u32) {
        self.replace(origin);
        self.store(RAX, self.targets.scratch + scratch::REGISTER);
        self.code.extend([0x48, 0x8d, 0x05]); // lea rax, [origin]
        self.distance(origin);
        self.store(RAX, self.targets.scratch + scratch::RESUME);
        self.load(RAX, self.targets.scratch + scratch::REGISTER);
        let padding = (self.code.len() + 6).wrapping_neg() % 8;
        self.code.extend([0xff, 0x25, padding as u8, 0, 0, 0]); // jmp [the next aligned word]
        self.pad(padding);
        self.kernel_address(entry);
        self.code.extend([0; 4]);
    }

    /// Adds a jump to the `routine` for `rdtsc` or `rdtscp`, which comes back to the next instruction here.
    pub fn read_counter(&mut self, one: &Original, trapped: Trapped, routine: u64) {
        self.replace(one.ip());
        if trapped == Trapped::Rdtscp {
            self.code.extend([0xb9, 0, 0, 0, 0]); // mov ecx, 0
        }
        self.code.extend([0x48, 0x8d, 0x05]); // lea rax, [resume]
        self.distance(one.next_ip());
        self.store(RAX, self.targets.scratch + scratch::RESUME);
        self.code.extend([0x48, 0x8d, 0x15, 5, 0, 0, 0]); // lea rdx, [after the jump]
        self.jump(routine);
    }

    /// Adds a copy of a [movable](Original::is_movable) instruction.
    pub fn relocate(&mut self, one: &Original) {
        self.origins.moved.push(self.link(one.ip()));
        match one.flow_control() {
            FlowControl::UnconditionalBranch => self.jump(one.near_branch_target()),
            FlowControl::ConditionalBranch => self.conditional_jump(one.condition_code(), one.near_branch_target()),
            _ => self.copy_bytes(one),
        }
    }

    /// The same for one that does not jump, and is no place for a fault or a breakpoint.
    pub fn copy_bytes(&mut self, one: &Original) {
        self.code.extend(one.bytes());
        if one.is_ip_rel_memory_operand() {
            let at = self.code.len() - one.len() + one.displacement_offset();
            let distance = one.ip_rel_memory_address().wrapping_sub(self.next()) as u32;
            self.code[at..at + 4].copy_from_slice(&distance.to_le_bytes());
        }
    }

    /// Adds the slow paths.
    pub fn finish(&mut self) {
        // A program may turn on the alignment check, and the slow path must never fault.
        self.pad(self.code.len().wrapping_neg() % 8);
        let preempt = self.next();
        self.kernel_address(self.targets.preempt);
        self.code.extend([0; 4]);
        let mut slow_paths = Vec::new();
        for means in Means::all() {
            slow_paths.push((means, self.next()));
            self.slow_path(means, preempt);
        }
        self.pad(self.code.len().wrapping_neg() % 4);
        for Pending { back, resume, means } in core::mem::take(&mut self.pending) {
            let distance = (self.code.len() - back) as u32;
            self.code[back - 4..back].copy_from_slice(&distance.to_le_bytes());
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
            stubs.kernel_address(place);
            stubs.code.extend([0; 4]);
        };
        let (high, low) = (register >> 3, register & 7);
        self.itself(0x39, register); // cmp: sets the flags to a fixed state for the exit
        self.code.extend([0x67, 0xc7, 0x04, 0x25]); // mov dword ptr [doorbell], 1
        self.kernel_address(doorbell);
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
