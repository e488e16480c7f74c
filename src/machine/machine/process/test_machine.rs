//! A processor in long mode with 8 MiB of RAM and no stubs, for tests.

use std::sync::Arc;

use kvm_bindings::{kvm_dtable, kvm_sregs};
use vm_memory::MmapRegion;

use super::physical::{EXTRA_BYTES, Physical};
use super::registers::Registers;
use crate::machine::memory;
use crate::machine::ram::Ram;
use crate::machine::vcpu_state::segment;

/// The tables of levels 4 to 2, which map the first GiB. Entry 0 of level 2 is an identity map of a large page.
pub const TABLES: [u64; 3] = [0x1000, 0x2000, 0x3000];
/// Present, writable, for ring 3, accessed and dirty.
pub const ALL_RIGHTS: u64 = 0x67;
/// The handler of all exceptions.
pub const CODE: u64 = 0x2_0000;
const DESCRIPTORS: [u64; 7] = [
    0,
    0x00af_9b00_0000_ffff,
    0x00cf_9300_0000_ffff,
    0x00cf_9b00_0000_ffff,
    0,
    0x00cf_f300_0000_ffff,
    0x00af_fb00_0000_ffff,
];

pub fn put(memory: &mut Physical, address: u64, word: u64) {
    assert!(memory.write(address, &word.to_le_bytes()));
}

/// It stands at [`CODE`], with the code segment of this selector: 8 or 0x33, or 0x18 for 32 bits.
pub fn machine(code: u16) -> (Registers, Physical) {
    let (gdt, idt, task) = (0x4000, 0x5000, 0x6000);
    let extra = Arc::new(MmapRegion::new(EXTRA_BYTES as usize).unwrap());
    let mut memory = Physical::new(&Ram::from(memory::map(memory::MIN).unwrap()), None, extra);
    put(&mut memory, TABLES[0], TABLES[1] | ALL_RIGHTS);
    put(&mut memory, TABLES[1], TABLES[2] | ALL_RIGHTS);
    put(&mut memory, TABLES[2], 0x80 | ALL_RIGHTS);
    (gdt..).step_by(8).zip(DESCRIPTORS).for_each(|(address, descriptor)| put(&mut memory, address, descriptor));
    (idt..).step_by(16).take(32).for_each(|address| put(&mut memory, address, 8 << 16 | 0xee00 << 32 | CODE << 32));
    put(&mut memory, task + 4, 0x1_0000);
    let mut registers = Registers::new(&[]);
    let loaded = |selector: u16| segment(selector, DESCRIPTORS[usize::from(selector / 8)]);
    let table = |base| kvm_dtable { base, limit: 0x1ff, ..Default::default() };
    let mut system = kvm_sregs { cr0: 0x8000_0033, cr3: TABLES[0], cr4: 0x620, efer: 0xd01, ..registers.system };
    (system.cs, system.ss) = (loaded(code), loaded(if code & 3 == 3 { 0x2b } else { 0x10 }));
    (system.gdt, system.idt, system.tr.base) = (table(gdt), table(idt), task);
    assert!(registers.set_sregs(&system));
    registers.rip = CODE;
    (registers, memory)
}
