//! Reads the [vitals](lockstep_abi::vitals) of the guest's kernel. The guest may write anything there.

use std::mem::offset_of;

use lockstep_abi::vitals::{self as abi, FILES_BYTES, MAGIC, MAX_FILES, printable};
use vm_memory::{Bytes, GuestAddress};

use super::memory::Memory;

/// A copy of the vitals.
pub struct Vitals([u8; size_of::<abi::Vitals>()]);

impl Vitals {
    /// Those at this guest-physical address, if there are any.
    pub(super) fn read(address: u64, memory: &Memory) -> Option<Self> {
        let mut vitals = Vitals([0; _]);
        memory.read_slice(&mut vitals.0, GuestAddress(address)).ok()?;
        (vitals.word(offset_of!(abi::Vitals, magic)) == MAGIC).then_some(vitals)
    }

    fn word(&self, offset: usize) -> u64 {
        u64::from_le_bytes(*self.0[offset..].first_chunk().expect("the offset of a word"))
    }

    pub(super) fn heartbeat(&self) -> u64 {
        self.word(offset_of!(abi::Vitals, heartbeat))
    }

    pub(super) fn watchdog_threshold_s(&self) -> u64 {
        self.word(offset_of!(abi::Vitals, watchdog_threshold_s))
    }

    /// A number that changes with the following values.
    pub fn memory_version(&self) -> u64 {
        self.word(offset_of!(abi::Vitals, memory_version))
    }

    /// `MemTotal`; 0 until it is known.
    pub fn total_bytes(&self) -> u64 {
        self.word(offset_of!(abi::Vitals, total_bytes))
    }

    /// `MemAvailable`.
    pub fn available_bytes(&self) -> u64 {
        self.word(offset_of!(abi::Vitals, available_bytes))
    }

    /// The memory of all files outside of volumes.
    pub fn files_bytes(&self) -> u64 {
        self.word(offset_of!(abi::Vitals, files_bytes))
    }

    /// The printable paths and the bytes of the largest of them.
    pub fn largest_files(&self) -> Vec<(String, u64)> {
        let room = &self.0[offset_of!(abi::Vitals, largest_files)..][..FILES_BYTES];
        let text = String::from_utf8_lossy(room.split(|&byte| byte == 0).next().unwrap_or_default());
        let file = |line: &str| {
            let (bytes, path) = line.split_once(' ')?;
            Some((path.chars().map(printable).collect(), bytes.parse().ok()?))
        };
        text.lines().filter_map(file).take(MAX_FILES).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::memory;

    #[test]
    fn whatever_a_guest_stores_there_its_files_are_few_and_printable() {
        let memory = memory::map(memory::MIN).unwrap();
        memory.write_obj(MAGIC, GuestAddress(memory::MIN - 8)).unwrap();
        for wrong in [0, memory::MIN - 8, u64::MAX] {
            assert!(Vitals::read(wrong, &memory).is_none(), "{wrong:#x}");
        }
        let text = ["7 /größe \x1b[2J\u{202e}\nnone\n-1 /a\n".as_bytes(), &b"1 \xff\n".repeat(FILES_BYTES)].concat();
        memory.write_obj(MAGIC, GuestAddress(0)).unwrap();
        memory.write_slice(&text, GuestAddress(offset_of!(abi::Vitals, largest_files) as u64)).unwrap();
        let expected = [("/größe ?[2J?", 7), ("?", 1), ("?", 1)].map(|(path, bytes)| (path.to_owned(), bytes));
        assert_eq!(Vitals::read(0, &memory).unwrap().largest_files(), expected);
    }
}
