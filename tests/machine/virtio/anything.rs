//! Random addresses, lengths, queues and register writes of a guest. Most are sensible, and some are arbitrary.

use std::cell::RefCell;
use std::ops::Range;

use lockstep_machine::machine::memory;
use lockstep_machine::machine::memory::Memory;
use proptest::prelude::*;
use virtio_bindings::bindings::virtio_mmio::*;
use vm_memory::{Bytes, GuestAddress};

use super::{TABLE, WRITE};

/// The size of the guest's memory. It is small, so that many scripts can run, and so that rings and buffers overlap.
pub const SIZE: u64 = 32 << 10;

pub fn address() -> impl Strategy<Value = u64> {
    prop_oneof![
        12 => (0..SIZE / 16).prop_map(|n| n * 16),
        2 => 0..SIZE,
        2 => SIZE - 2100..SIZE + 20,
        1 => (0u64..1 << 20).prop_map(|n| u64::MAX - n),
        1 => any::<u64>(),
    ]
}

pub fn length() -> impl Strategy<Value = u32> {
    prop_oneof![8 => 1u32..1600, 2 => 0u32..40, 1 => (0u32..10).prop_map(|n| n * 16), 1 => any::<u32>()]
}

pub fn queue_place() -> impl Strategy<Value = (u16, u64, u64, u64)> {
    let size =
        prop_oneof![8 => (0u32..5).prop_map(|n| 1 << n), 1 => (5u32..10).prop_map(|n| 1 << n), 1 => any::<u16>()];
    let page = || (1..SIZE / 256).prop_map(|n| n * 256);
    let apart = (0..SIZE / 2048 - 1).prop_map(|n| (n * 2048, n * 2048 + 1024, n * 2048 + 1536));
    let place = prop_oneof![8 => apart, 2 => (page(), page(), page()), 1 => (address(), address(), address())];
    (size, place).prop_map(|(size, (descriptors, avail, used))| (size, descriptors, avail, used))
}

/// A write of one of these values to `register`: (offset, bytes).
pub fn written(register: u32, values: Vec<u32>) -> impl Strategy<Value = (u64, Vec<u8>)> {
    prop::sample::select(values).prop_map(move |value| (register.into(), value.to_le_bytes().to_vec()))
}

/// The location of a queue according to its registers. The test records what it has written.
#[derive(Clone, Copy, Default)]
pub struct Place {
    pub size: u32,
    pub parts: [u64; 3],
}

impl Place {
    pub fn descriptors(&self) -> Range<u64> {
        self.part(0, 16 * u64::from(self.size))
    }

    pub fn avail(&self) -> Range<u64> {
        self.part(1, 6 + 2 * u64::from(self.size))
    }

    pub fn used(&self) -> Range<u64> {
        self.part(2, 6 + 8 * u64::from(self.size))
    }

    pub fn part(&self, part: usize, length: u64) -> Range<u64> {
        self.parts[part]..self.parts[part].saturating_add(length)
    }

    /// Records a write to a register of a queue that is not ready.
    pub fn set(&mut self, register: u32, value: u32) {
        let low = |part: &mut u64| *part = *part & !0xffff_ffff | u64::from(value);
        let high = |part: &mut u64| *part = *part & 0xffff_ffff | u64::from(value) << 32;
        match register {
            VIRTIO_MMIO_QUEUE_NUM => self.size = value,
            VIRTIO_MMIO_QUEUE_DESC_LOW => low(&mut self.parts[0]),
            VIRTIO_MMIO_QUEUE_DESC_HIGH => high(&mut self.parts[0]),
            VIRTIO_MMIO_QUEUE_AVAIL_LOW => low(&mut self.parts[1]),
            VIRTIO_MMIO_QUEUE_AVAIL_HIGH => high(&mut self.parts[1]),
            VIRTIO_MMIO_QUEUE_USED_LOW => low(&mut self.parts[2]),
            VIRTIO_MMIO_QUEUE_USED_HIGH => high(&mut self.parts[2]),
            _ => {}
        }
    }

    /// All memory that the queue allows the device to write. `None`: this includes the rings or tables themselves, so
    /// it cannot be known before.
    pub fn named_to_write(&self, memory: &Memory) -> Option<Vec<Range<u64>>> {
        let mut named = vec![self.used()];
        let mut tables = vec![self.descriptors(), self.avail()];
        let size = u64::from(self.size).min(256);
        let mut entries: Vec<u64> = (0..size).map(|i| self.descriptors().start.wrapping_add(16 * i)).collect();
        let mut at = 0;
        while at < entries.len() {
            let mut bytes = [0; 16];
            if memory.read_slice(&mut bytes, GuestAddress(entries[at])).is_ok() {
                let address = u64::from_le_bytes(bytes[..8].try_into().expect("eight"));
                let length = u32::from_le_bytes(bytes[8..12].try_into().expect("four"));
                let flags = u16::from_le_bytes(bytes[12..14].try_into().expect("two"));
                let range = address..address.saturating_add(length.into());
                if flags & TABLE != 0 && at < size as usize {
                    entries.extend((0..u64::from(length / 16).min(SIZE / 16)).map(|i| address.wrapping_add(16 * i)));
                    tables.push(range.clone());
                }
                if flags & WRITE != 0 {
                    named.push(range);
                }
            }
            at += 1;
        }
        (!named.iter().any(|name| tables.iter().any(|table| meet(name, table)))).then_some(named)
    }
}

/// Whether two ranges overlap.
pub fn meet(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

/// Writes a descriptor to a table, if the address is in memory.
pub fn put_descriptor(memory: &Memory, table: u64, index: u16, address: u64, length: u32, flags: u16, next: u16) {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&address.to_le_bytes());
    bytes[8..12].copy_from_slice(&length.to_le_bytes());
    bytes[12..14].copy_from_slice(&flags.to_le_bytes());
    bytes[14..].copy_from_slice(&next.to_le_bytes());
    let _ = memory.write_slice(&bytes, GuestAddress(table.wrapping_add(16 * u64::from(index))));
}

const PAGE: usize = 4096;

thread_local! {
    /// The memory before and after a step.
    static SCRATCH: RefCell<(Vec<u8>, Vec<u8>)> = const { RefCell::new((Vec::new(), Vec::new())) };
}

/// Runs `act`. Checks that it changes only `allowed` addresses in `memory`, and that changed pages are marked.
pub fn changing(memory: &Memory, allowed: &[Range<u64>], act: impl FnOnce()) {
    SCRATCH.with_borrow_mut(|(before, _)| read_all(memory, before));
    memory::take_written(memory);
    act();
    let marked = memory::take_written(memory);
    SCRATCH.with_borrow_mut(|(before, after)| {
        read_all(memory, after);
        let pages = before.chunks(PAGE).zip(after.chunks(PAGE)).enumerate();
        for (page, (before, after)) in pages.filter(|(_, (before, after))| before != after) {
            assert!(marked[0] >> page & 1 == 1, "page {page} was written and is not marked");
            for offset in (0..PAGE).filter(|&offset| before[offset] != after[offset]) {
                let address = (page * PAGE + offset) as u64;
                let is_allowed = allowed.iter().any(|range| range.contains(&address));
                assert!(is_allowed, "{address:#x} is not the device's to write");
            }
        }
    });
}

/// Whether memory changed in the last call of [`changing`].
pub fn has_changed() -> bool {
    SCRATCH.with_borrow(|(before, after)| before != after)
}

/// Reads all of a small memory.
pub fn read_all(memory: &Memory, bytes: &mut Vec<u8>) {
    bytes.resize(SIZE as usize, 0);
    memory.read_slice(bytes, GuestAddress(0)).expect("all of memory");
}
