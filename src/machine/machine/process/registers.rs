//! The state of the processor, and the rules for its values.
//!
//! Source: Intel SDM vol. 3, chapters 2 and 10.

use kvm_bindings::{kvm_debugregs, kvm_dtable, kvm_regs, kvm_segment, kvm_sregs, kvm_vcpu_events, kvm_xsave};
use lockstep_abi::cpu::state::LEGACY;

use crate::machine::cpuid::{Description, STATE};
use crate::machine::snapshot::CpuidLeaf;
use crate::machine::vcpu_state::XSAVE_BYTES;

/// Bits of `rflags`.
pub mod flags {
    pub const CARRY: u64 = 1;
    /// Always set.
    pub const FIXED: u64 = 1 << 1;
    pub const PARITY: u64 = 1 << 2;
    pub const ZERO: u64 = 1 << 6;
    pub const SIGN: u64 = 1 << 7;
    pub const TRAP: u64 = 1 << 8;
    pub const INTERRUPT: u64 = 1 << 9;
    pub const DIRECTION: u64 = 1 << 10;
    pub const OVERFLOW: u64 = 1 << 11;
    pub const IOPL: u64 = 3 << 12;
    pub const NESTED: u64 = 1 << 14;
    pub const RESUME: u64 = 1 << 16;
    pub const ID: u64 = 1 << 21;
    /// Those that arithmetic sets.
    pub const STATUS: u64 = 0x8d5;
    /// Those that ring 3 can change.
    pub const USER: u64 = STATUS | TRAP | DIRECTION | NESTED | 1 << 18 | ID;
}

pub const CR0_PROTECTION: u64 = 1;
pub const CR0_WRITE_PROTECT: u64 = 1 << 16;
pub const CR0_PAGING: u64 = 1 << 31;
pub const CR4_PAE: u64 = 1 << 5;
pub const CR4_OSXSAVE: u64 = 1 << 18;
pub const EFER_SYSCALL: u64 = 1;
pub const EFER_LONG_ENABLED: u64 = 1 << 8;
pub const EFER_LONG: u64 = 1 << 10;
pub const EFER_NO_EXECUTE: u64 = 1 << 11;

pub const PAT: u32 = 0x277;
pub const EFER: u32 = 0xc000_0080;
pub const STAR: u32 = 0xc000_0081;
pub const LSTAR: u32 = 0xc000_0082;
pub const SFMASK: u32 = 0xc000_0084;
const FS_BASE: u32 = 0xc000_0100;
const GS_BASE: u32 = 0xc000_0101;
/// The MSRs that are not part of another register.
const OWN_MSRS: [u32; 9] = [0x174, 0x175, 0x176, PAT, STAR, LSTAR, 0xc000_0083, SFMASK, 0xc000_0102];

/// Indices in [`Registers::general`].
pub const RAX: usize = 0;
pub const RCX: usize = 1;
pub const RDX: usize = 2;
pub const RBX: usize = 3;
pub const RSP: usize = 4;
pub const RSI: usize = 6;
pub const RDI: usize = 7;
pub const R8: usize = 8;
pub const R11: usize = 11;

/// Places in an XSAVE area.
pub mod xsave {
    use std::ops::Range;

    pub const MXCSR: Range<usize> = 24..28;
    pub const XMM: usize = 160;
    /// The bytes that processors leave to software.
    pub const SOFTWARE: Range<usize> = 464..512;
    /// The header. It begins with the components in use.
    pub const HEADER: Range<usize> = 512..576;
}

/// A processor between two instructions.
pub struct Registers {
    /// In the order of their numbers in instruction encodings.
    pub general: [u64; 16],
    pub rip: u64,
    pub rflags: u64,
    /// Without the interrupt bitmap, which follows from `events`.
    pub system: kvm_sregs,
    pub debug: kvm_debugregs,
    pub events: kvm_vcpu_events,
    pub xcr0: u64,
    /// An XSAVE area of the host, which always has x87 and SSE.
    pub float: Box<[u8; XSAVE_BYTES]>,
    msrs: [u64; OWN_MSRS.len()],
    pub cpuid: Vec<CpuidLeaf>,
    /// CPUID leaves that describe `float`.
    pub host_layout: Vec<CpuidLeaf>,
    pub description: Description,
    pub address_bits: u32,
    /// What has flushed the TLB since ring 3 has last run natively.
    pub flush: Option<Flush>,
    /// The address of a page fault since then. The fault has removed its page from the TLB.
    pub faulted: Option<u64>,
}

/// Why the TLB is flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flush {
    /// One load of CR3, whose entries have [changed](lockstep_abi::cpu::CHANGED_RANGE) only between these addresses.
    Load { start: u64, end: u64 },
    /// Anything else. The shadows may have missed loads, so later hints say nothing about them.
    Other,
}

/// Whether the upper bits of a virtual address are copies of bit 47.
pub fn is_canonical(address: u64) -> bool {
    ((address << 16) as i64 >> 16) as u64 == address
}

impl Registers {
    /// The state after power-on, as KVM has it.
    pub fn new(cpuid: &[CpuidLeaf]) -> Self {
        let leaf = |number| cpuid.iter().find(|leaf| leaf.leaf == number).map(|leaf| leaf.registers[0]);
        let segment = |type_, s| kvm_segment { limit: 0xffff, type_, present: 1, s, ..Default::default() };
        let (data, table) = (segment(3, 1), kvm_dtable { limit: 0xffff, ..Default::default() });
        let system = kvm_sregs {
            cs: kvm_segment { selector: 0xf000, base: 0xffff_0000, ..segment(0xb, 1) },
            ds: data,
            es: data,
            fs: data,
            gs: data,
            ss: data,
            tr: segment(0xb, 0),
            ldt: segment(2, 0),
            gdt: table,
            idt: table,
            cr0: 0x6000_0010,
            apic_base: 0xfee0_0900,
            ..Default::default()
        };
        let mut registers = Registers {
            general: [0; 16],
            rip: 0xfff0,
            rflags: flags::FIXED,
            system,
            debug: kvm_debugregs { dr6: 0xffff_0ff0, dr7: 0x400, ..Default::default() },
            events: Default::default(),
            xcr0: 1,
            float: Box::new([0; XSAVE_BYTES]),
            msrs: OWN_MSRS.map(|index| if index == PAT { 0x0007_0406_0007_0406 } else { 0 }),
            cpuid: cpuid.to_vec(),
            host_layout: cpuid.to_vec(),
            description: Description::of(cpuid),
            address_bits: leaf(0x8000_0008).map_or(36, |width| (width & 0xff).clamp(32, 52)),
            flush: Some(Flush::Other),
            faulted: None,
        };
        registers.general[RDX] = 0x600;
        registers.set_xsave(&kvm_xsave::default());
        registers
    }

    pub fn is_long_mode(&self) -> bool {
        self.system.efer & EFER_LONG != 0
    }

    /// The width of the code: 16, 32 or 64.
    pub fn bitness(&self) -> u32 {
        match (self.is_long_mode() && self.system.cs.l != 0, self.system.cs.db != 0) {
            (true, _) => 64,
            (false, true) => 32,
            (false, false) => 16,
        }
    }

    /// The current privilege level.
    pub fn ring(&self) -> u8 {
        if self.system.cr0 & CR0_PROTECTION == 0 { 0 } else { self.system.cs.selector as u8 & 3 }
    }

    pub fn accepts_interrupt(&self) -> bool {
        let kvm_vcpu_events { exception, interrupt, .. } = &self.events;
        self.rflags & flags::INTERRUPT != 0 && [exception.injected, interrupt.injected, interrupt.shadow] == [0; 3]
    }

    pub fn regs(&self) -> kvm_regs {
        let [rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15] = self.general;
        let (rip, rflags) = (self.rip, self.rflags);
        kvm_regs { rax, rbx, rcx, rdx, rsi, rdi, rsp, rbp, r8, r9, r10, r11, r12, r13, r14, r15, rip, rflags }
    }

    pub fn set_regs(&mut self, r: &kvm_regs) {
        self.general = [
            r.rax, r.rcx, r.rdx, r.rbx, r.rsp, r.rbp, r.rsi, r.rdi, r.r8, r.r9, r.r10, r.r11, r.r12, r.r13, r.r14,
            r.r15,
        ];
        (self.rip, self.rflags) = (r.rip, r.rflags | flags::FIXED);
    }

    pub fn sregs(&self) -> kvm_sregs {
        let (mut sregs, interrupt) = (self.system, self.events.interrupt);
        if interrupt.injected != 0 && interrupt.soft == 0 {
            sregs.interrupt_bitmap[usize::from(interrupt.nr / 64)] = 1 << (interrupt.nr % 64);
        }
        sregs
    }

    /// Returns false, without an effect, if no processor can have these values.
    pub fn set_sregs(&mut self, s: &kvm_sregs) -> bool {
        const CACHE_MODE: u64 = 3 << 29;
        const WRITE_THROUGH_ALONE: u64 = 1 << 29;
        let has_paging = s.cr0 & CR0_PAGING != 0;
        let is_long = has_paging && s.efer & EFER_LONG_ENABLED != 0;
        // Up to OSXMMEXCPT, and FSGSBASE.
        let cr4_bits = 0x1_07ff | if self.description.has_xsave() { CR4_OSXSAVE } else { 0 };
        let is_valid = s.cr0 >> 32 == 0
            && s.cr0 & CACHE_MODE != WRITE_THROUGH_ALONE
            && (!has_paging || s.cr0 & CR0_PROTECTION != 0)
            && s.cr3 >> self.address_bits == 0
            && s.cr4 & !cr4_bits == 0
            && s.cr8 < 16
            && s.efer & !(EFER_SYSCALL | EFER_LONG_ENABLED | EFER_LONG | EFER_NO_EXECUTE) == 0
            && is_long == (s.efer & EFER_LONG != 0)
            && (!is_long || s.cr4 & CR4_PAE != 0);
        if is_valid {
            (self.system, self.flush) = (kvm_sregs { interrupt_bitmap: [0; 4], ..*s }, Some(Flush::Other));
        }
        is_valid
    }

    /// `None`: guests do not have this register.
    pub fn msr(&self, index: u32) -> Option<u64> {
        Some(match index {
            EFER => self.system.efer,
            FS_BASE => self.system.fs.base,
            GS_BASE => self.system.gs.base,
            _ => self.msrs[OWN_MSRS.iter().position(|&own| own == index)?],
        })
    }

    /// Returns false, without an effect, if guests do not have this register, or it cannot have this value.
    pub fn set_msr(&mut self, index: u32, value: u64) -> bool {
        let is_valid = match index {
            EFER => {
                let efer = value & !EFER_LONG | self.system.efer & EFER_LONG;
                return self.set_sregs(&kvm_sregs { efer, ..self.system });
            }
            PAT => value.to_le_bytes().iter().all(|kind| matches!(kind, 0 | 1 | 4..=7)),
            0x174 | STAR | SFMASK => true,
            _ => is_canonical(value),
        };
        match (index, OWN_MSRS.iter().position(|&own| own == index)) {
            _ if !is_valid => return false,
            (FS_BASE, _) => self.system.fs.base = value,
            (GS_BASE, _) => self.system.gs.base = value,
            (_, Some(place)) => self.msrs[place] = value,
            (_, None) => return false,
        }
        true
    }

    /// The guest's components of the XSAVE state beyond x87 and SSE: their bits and their bytes.
    fn extended(&self) -> impl Iterator<Item = (u8, std::ops::Range<usize>)> {
        self.host_layout.iter().filter(|leaf| leaf.leaf == STATE).filter_map(|leaf| {
            let (number, [bytes, start, ..]) = (leaf.subleaf.filter(|it| (2..8).contains(it))?, leaf.registers);
            let place = start as usize..start as usize + bytes as usize;
            let fits = place.start >= xsave::HEADER.end && place.end <= XSAVE_BYTES;
            (fits && self.description.kept_state().0 >> number & 1 == 1).then_some((1 << number, place))
        })
    }

    /// An XSAVE area with only the guest's components, in which those that `from` does not use have their initial values.
    fn normalized(&self, from: &[u8]) -> [u8; XSAVE_BYTES] {
        let (mut to, in_use) = ([0; XSAVE_BYTES], from[xsave::HEADER.start]);
        let mut copy = |place: std::ops::Range<usize>| to[place.clone()].copy_from_slice(&from[place]);
        if in_use & 1 != 0 {
            copy(0..5);
            // Ten of each register's sixteen bytes.
            (32..xsave::XMM).step_by(16).for_each(|start| copy(start..start + 10));
        }
        if in_use & 2 != 0 {
            copy(xsave::XMM..xsave::XMM + 256);
        }
        let mut used = LEGACY as u8;
        for (bit, place) in self.extended().filter(|(bit, _)| in_use & bit != 0) {
            used |= if from[place.clone()].iter().any(|&byte| byte != 0) { bit } else { 0 };
            copy(place);
        }
        match in_use & 7 {
            0 => to[xsave::MXCSR].copy_from_slice(&0x1f80_u32.to_le_bytes()),
            _ => copy(xsave::MXCSR),
        }
        if in_use & 1 == 0 {
            to[..2].copy_from_slice(&0x37f_u16.to_le_bytes());
        }
        to[xsave::HEADER.start] = used;
        to
    }

    pub fn xsave(&self) -> kvm_xsave {
        let (mut xsave, bytes) = (kvm_xsave::default(), self.normalized(&self.float[..]));
        xsave.region.iter_mut().zip(bytes.as_chunks().0).for_each(|(to, from)| *to = u32::from_le_bytes(*from));
        xsave
    }

    /// Returns false, without an effect, if a processor would refuse it.
    pub fn set_xsave(&mut self, xsave: &kvm_xsave) -> bool {
        let bytes: Vec<u8> = xsave.region.iter().flat_map(|word| word.to_le_bytes()).collect();
        let float = self.normalized(&bytes);
        let is_valid = float[xsave::MXCSR][2..] == [0, 0];
        if is_valid {
            *self.float = float;
        }
        is_valid
    }
}
