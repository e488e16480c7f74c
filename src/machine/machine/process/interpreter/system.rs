//! The instructions for ports, flags, segments, control registers and MSRs.

use iced_x86::{Code, Instruction, Mnemonic, OpKind, Register};
use kvm_bindings::{KVM_X86_SHADOW_INT_MOV_SS, KVM_X86_SHADOW_INT_STI, kvm_dtable, kvm_segment, kvm_sregs};
use lockstep_abi::cpu::{CHANGED_RANGE, UNCHANGED_SPACE};

use super::devices::Target;
use super::instructions::stack_bytes;
use super::operands::{size, truncated};
use super::{Abort, Exception, Interpreter, Stop, UNKNOWN};
use crate::machine::process::registers::{
    CR0_PAGING, CR0_PROTECTION, CR4_OSXSAVE, EFER_LONG, EFER_LONG_ENABLED, Flush, R8, RAX, RBX, RCX, RDX, RSI, flags,
    is_canonical,
};
use crate::machine::vcpu_state;

/// Bits of a segment's type.
const ACCESSED: u8 = 1;
/// Code is readable, data are writable, a task is busy.
const READ_WRITE: u8 = 2;
const CONFORMING: u8 = 4;
const CODE: u8 = 8;
const AVAILABLE_TASK: u8 = 9;

/// The segment for a null selector.
pub fn null_segment(selector: u16) -> kvm_segment {
    kvm_segment { selector, dpl: selector as u8 & 3, unusable: 1, ..Default::default() }
}

/// A general protection fault unless `is_allowed`.
fn require(is_allowed: bool) -> Result<(), Abort> {
    if is_allowed { Ok(()) } else { Err(Exception::protection(0).into()) }
}

/// The same for a selector.
fn require_of(selector: u16, is_allowed: bool) -> Result<(), Abort> {
    if is_allowed { Ok(()) } else { Err(Exception::protection((selector & !3).into()).into()) }
}

impl Interpreter<'_> {
    pub(super) fn execute_system(&mut self, instruction: &Instruction) -> Result<(), Abort> {
        use Mnemonic::*;
        let mnemonic = instruction.mnemonic();
        if matches!(mnemonic, Hlt | Lgdt | Lidt | Ltr | Rdmsr | Wrmsr | Invlpg) {
            require(self.registers.ring() == 0)?;
        }
        match mnemonic {
            In => {
                self.check_port_access()?;
                let (port, size, mut bytes) = (self.get(instruction, 1)? as u16, size(instruction, 0), [0; 8]);
                self.accesses.read(Target::Port(port, size), &mut bytes[..size])?;
                self.set(instruction, 0, u64::from_le_bytes(bytes))?;
            }
            Out => {
                self.check_port_access()?;
                let (port, size) = (self.get(instruction, 0)? as u16, size(instruction, 1));
                self.accesses.write(Target::Port(port, size), &self.registers.general[RAX].to_le_bytes()[..size]);
            }
            Hlt => return Err(Abort::Stop(Stop::Halt)),
            Cli => {
                self.check_port_access()?;
                self.registers.rflags &= !flags::INTERRUPT;
            }
            Sti => {
                self.check_port_access()?;
                if self.registers.rflags & flags::INTERRUPT == 0 {
                    self.registers.events.interrupt.shadow = KVM_X86_SHADOW_INT_STI as u8;
                }
                self.registers.rflags |= flags::INTERRUPT;
            }
            Pushfd | Pushfq => self.push(stack_bytes(instruction), self.registers.rflags)?,
            Popfd | Popfq => {
                let value = self.pop(stack_bytes(instruction))?;
                self.load_flags(value, 0);
            }
            Mov => self.move_special(instruction)?,
            Lgdt | Lidt => {
                let (address, bytes) = (self.address(instruction, 0)?, size(instruction, 0) - 2);
                let (limit, base) = (self.load(address, 2)? as u16, self.load(address.wrapping_add(2), bytes)?);
                require(is_canonical(base))?;
                let system = &mut self.registers.system;
                *if mnemonic == Lgdt { &mut system.gdt } else { &mut system.idt } =
                    kvm_dtable { base, limit, ..Default::default() };
            }
            Ltr => self.get(instruction, 0).and_then(|selector| self.load_task(selector as u16))?,
            Rdmsr => {
                let value = self.registers.msr(self.registers.general[RCX] as u32).ok_or(Exception::protection(0))?;
                self.set_general(RAX, 4, value);
                self.set_general(RDX, 4, value >> 32);
            }
            Wrmsr => {
                let general = self.registers.general;
                require(self.registers.set_msr(general[RCX] as u32, general[RDX] << 32 | truncated(general[RAX], 4)))?;
            }
            Invlpg => self.registers.flush = Some(Flush::Other),
            Cpuid => self.cpuid(),
            Jmp if instruction.code() == Code::Jmp_ptr1632 => {
                let (selector, ring) = (instruction.far_branch_selector(), self.registers.ring());
                let code = self.code_segment(selector)?;
                require_of(selector, code.dpl == ring || code.type_ & CONFORMING != 0 && code.dpl < ring)?;
                self.registers.system.cs = kvm_segment { selector: selector & !3 | u16::from(ring), ..code };
                self.registers.rip = instruction.far_branch32().into();
            }
            Int3 | Int | Iretq | Syscall => self.change_ring(instruction)?,
            _ => return Err(UNKNOWN),
        }
        Ok(())
    }

    /// Our guests have no map of permitted ports.
    pub(super) fn check_port_access(&self) -> Result<(), Abort> {
        require(u64::from(self.registers.ring()) <= (self.registers.rflags & flags::IOPL) >> 12)
    }

    /// Sets the flags that this ring may change, and `more`.
    pub(super) fn load_flags(&mut self, value: u64, more: u64) {
        let interrupt = if self.check_port_access().is_ok() { flags::INTERRUPT } else { 0 };
        let changed = flags::USER | more | interrupt | if self.registers.ring() == 0 { flags::IOPL } else { 0 };
        self.registers.rflags = self.registers.rflags & !changed | value & changed;
    }

    fn cpuid(&mut self) {
        const OSXSAVE: u32 = 1 << 27;
        let [leaf, subleaf] = [RAX, RCX].map(|index| self.registers.general[index] as u32);
        let find = |leaf| {
            let mut leaves = self.registers.cpuid.iter();
            leaves.find(|it| it.leaf == leaf && it.subleaf.is_none_or(|it| it == subleaf)).map(|it| it.registers)
        };
        let first = |leaf| self.registers.cpuid.iter().find(|it| it.leaf == leaf).map_or([0; 4], |it| it.registers);
        // Beyond the highest leaf of a range, Intel answers with the highest basic leaf.
        let is_beyond = first(0)[1].to_le_bytes() == *b"Genu" && leaf > first(leaf & 0xc000_0000)[0];
        let mut values = find(if is_beyond { first(0)[0] } else { leaf }).unwrap_or_default();
        if leaf == 1 && self.registers.system.cr4 & CR4_OSXSAVE != 0 {
            values[2] |= OSXSAVE;
        }
        self.set_cpuid_result(values);
    }

    /// If the next instruction is `cpuid`, executes it with this `answer` to its leaf and subleaf.
    pub fn answer_cpuid(&mut self, answer: impl FnOnce([u32; 2]) -> [u32; 4]) -> bool {
        let Some(instruction) = self.fetch().ok().filter(|it| it.code() == Code::Cpuid) else { return false };
        let values = answer([RAX, RCX].map(|index| self.registers.general[index] as u32));
        self.set_cpuid_result(values);
        self.registers.rip = instruction.next_ip();
        if self.registers.rflags & flags::TRAP != 0 {
            self.registers.raise_single_step();
        }
        true
    }

    fn set_cpuid_result(&mut self, values: [u32; 4]) {
        for (index, value) in [RAX, RBX, RCX, RDX].into_iter().zip(values) {
            self.registers.general[index] = value.into();
        }
    }

    /// A `mov` from or to a segment register or a control register.
    fn move_special(&mut self, instruction: &Instruction) -> Result<(), Abort> {
        let is_load = instruction.op_kind(0) == OpKind::Register && !instruction.op_register(0).is_gpr();
        let register = instruction.op_register(if is_load { 0 } else { 1 });
        if let Some(&kvm_segment { selector, .. }) = self.segment(register) {
            return match is_load {
                true => self.get(instruction, 1).and_then(|selector| self.load_segment(register, selector as u16)),
                false => self.set(instruction, 0, selector.into()),
            };
        }
        require(self.registers.ring() == 0)?;
        let mut system = self.registers.system;
        let control = match register {
            Register::CR0 => &mut system.cr0,
            Register::CR2 => &mut system.cr2,
            Register::CR3 => &mut system.cr3,
            Register::CR4 => &mut system.cr4,
            _ => return Err(UNKNOWN),
        };
        if !is_load {
            return self.set(instruction, 0, *control);
        }
        *control = self.get(instruction, 1)?;
        if register == Register::CR0 {
            const DEFINED: u64 = !0x1ffa_ffc0;
            const ALWAYS_SET: u64 = 0x10;
            let is_long = system.cr0 & CR0_PAGING != 0 && system.efer & EFER_LONG_ENABLED != 0;
            require(is_long || self.registers.bitness() != 64)?;
            let efer = system.efer & !EFER_LONG | if is_long { EFER_LONG } else { 0 };
            system = kvm_sregs { cr0: system.cr0 & DEFINED | ALWAYS_SET, efer, ..system };
        }
        let is_first = self.registers.flush.is_none();
        require(self.registers.set_sregs(&system))?;
        if register == Register::CR3 && is_first {
            let general = &self.registers.general;
            let (start, end) = match general[RSI] {
                UNCHANGED_SPACE => (0, 0),
                CHANGED_RANGE => (general[RCX], general[R8]),
                _ => (0, u64::MAX),
            };
            self.registers.flush = Some(Flush::Load { start, end });
        }
        Ok(())
    }

    pub(super) fn segment(&self, register: Register) -> Option<&kvm_segment> {
        let system = &self.registers.system;
        Some(match register {
            Register::CS => &system.cs,
            Register::DS => &system.ds,
            Register::ES => &system.es,
            Register::FS => &system.fs,
            Register::GS => &system.gs,
            Register::SS => &system.ss,
            _ => return None,
        })
    }

    /// The descriptor for a selector, and its address.
    fn descriptor(&mut self, selector: u16) -> Result<(kvm_segment, u64), Abort> {
        const LOCAL: u16 = 4;
        let kvm_sregs { cr0, gdt, .. } = self.registers.system;
        if cr0 & CR0_PROTECTION == 0 {
            return Err(UNKNOWN);
        }
        require_of(selector, selector > 3 && selector & LOCAL == 0 && selector | 7 <= gdt.limit)?;
        let address = gdt.base.wrapping_add((selector & !7).into());
        Ok((vcpu_state::segment(selector, self.read_system(address)?), address))
    }

    /// Checks that a segment is present, and sets a bit of its type, also in its descriptor.
    fn use_segment(&mut self, (segment, address): (kvm_segment, u64), bit: u8) -> Result<kvm_segment, Abort> {
        if segment.present == 0 {
            return Err(Exception::not_present((segment.selector & !3).into()).into());
        }
        if segment.type_ & bit == 0 {
            let byte = self.read_system(address)?.to_le_bytes()[5];
            self.write_system(address.wrapping_add(5), &[byte | bit])?;
        }
        Ok(kvm_segment { type_: segment.type_ | bit, ..segment })
    }

    pub(super) fn code_segment(&mut self, selector: u16) -> Result<kvm_segment, Abort> {
        let found @ (segment, _) = self.descriptor(selector)?;
        let has_two_widths = self.registers.is_long_mode() && segment.l != 0 && segment.db != 0;
        require_of(selector, segment.s != 0 && segment.type_ & CODE != 0 && !has_two_widths)?;
        self.use_segment(found, ACCESSED)
    }

    /// The stack segment for code at this ring.
    pub(super) fn stack_segment(&mut self, selector: u16, ring: u8) -> Result<kvm_segment, Abort> {
        require_of(selector, selector as u8 & 3 == ring)?;
        if selector <= 3 && ring < 3 && self.registers.bitness() == 64 {
            return Ok(null_segment(selector));
        }
        let found @ (segment, _) = self.descriptor(selector)?;
        require_of(
            selector,
            segment.s != 0 && segment.type_ & (CODE | READ_WRITE) == READ_WRITE && segment.dpl == ring,
        )?;
        self.use_segment(found, ACCESSED)
    }

    fn load_segment(&mut self, register: Register, selector: u16) -> Result<(), Abort> {
        let ring = self.registers.ring();
        let segment = match register {
            Register::SS => self.stack_segment(selector, ring)?,
            _ if selector <= 3 && self.registers.system.cr0 & CR0_PROTECTION != 0 => null_segment(selector),
            _ => {
                let found @ (segment, _) = self.descriptor(selector)?;
                let is_readable = segment.s != 0 && segment.type_ & (CODE | READ_WRITE) != CODE;
                require_of(selector, is_readable && segment.dpl >= ring.max(selector as u8 & 3))?;
                self.use_segment(found, ACCESSED)?
            }
        };
        let system = &mut self.registers.system;
        match register {
            Register::DS => system.ds = segment,
            Register::ES => system.es = segment,
            Register::FS => system.fs = segment,
            Register::GS => system.gs = segment,
            Register::SS => {
                system.ss = segment;
                self.registers.events.interrupt.shadow = KVM_X86_SHADOW_INT_MOV_SS as u8;
            }
            _ => return Err(Exception::INVALID_OPCODE.into()),
        }
        Ok(())
    }

    /// Ring 3 has loaded a selector natively. The segment keeps its base, which the stub reports.
    pub fn note_selector(&mut self, register: Register, selector: u16) {
        if self.load_segment(register, selector).is_err() {
            // Only the host's table has it.
            let _ = self.load_segment(register, 0);
        }
    }

    fn load_task(&mut self, selector: u16) -> Result<(), Abort> {
        let (mut task, address) = self.descriptor(selector)?;
        require_of(selector, task.s == 0 && task.type_ == AVAILABLE_TASK)?;
        if self.registers.is_long_mode() {
            task.base |= self.read_system(address.wrapping_add(8))? << 32;
        }
        self.registers.system.tr = self.use_segment((task, address), READ_WRITE)?;
        Ok(())
    }
}
