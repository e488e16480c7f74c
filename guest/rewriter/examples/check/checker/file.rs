//! The checker's own view of an ELF file.

use iced_x86::{Decoder, DecoderOptions, Instruction};
use std::ops::Range;

pub fn decode(code: &[u8], address: u64) -> Instruction {
    Decoder::with_ip(64, code, address, DecoderOptions::NONE).decode()
}

fn number(bytes: &[u8], at: usize, size: usize) -> u64 {
    bytes.iter().skip(at).take(size).rfold(0, |number, &byte| number << 8 | u64::from(byte))
}

pub struct File<'a> {
    segments: Vec<(u64, &'a [u8])>,
    /// The address of `.eh_frame_hdr`.
    search_table: Option<u64>,
}

impl<'a> File<'a> {
    /// Reads a file that the rewriter has accepted.
    pub fn read(bytes: &'a [u8]) -> Self {
        let mut file = File { segments: Vec::new(), search_table: None };
        for header in bytes[number(bytes, 32, 8) as usize..].chunks(56).take(number(bytes, 56, 2) as usize) {
            let [offset, address, size] = [8, 16, 32].map(|at| number(header, at, 8));
            match number(header, 0, 4) {
                1 => file.segments.push((address, &bytes[offset as usize..][..size as usize])),
                0x6474_e550 => file.search_table = Some(address),
                _ => {}
            }
        }
        file
    }

    /// The bytes from an address to the end of its segment.
    pub fn bytes(&self, address: u64) -> &'a [u8] {
        let mut rests =
            self.segments.iter().filter_map(|(start, bytes)| bytes.get(address.checked_sub(*start)? as usize..));
        rests.find(|rest| !rest.is_empty()).unwrap_or_default()
    }

    pub fn instruction(&self, address: u64) -> Instruction {
        decode(self.bytes(address), address)
    }

    /// The functions in the linker's search table, which the rewriter does not read.
    pub fn functions(&self) -> Vec<Range<u64>> {
        let Some(at) = self.search_table.filter(|&at| self.bytes(at).starts_with(&[1, 0x1b, 3, 0x3b])) else {
            return Vec::new();
        };
        let relative = |base: u64, bytes, offset| base.wrapping_add(number(bytes, offset, 4) as i32 as u64);
        let function = |row| {
            let [start, description] = [0, 4].map(|offset| relative(at, row, offset));
            let bytes = self.bytes(description);
            (relative(description + 8, bytes, 8) == start).then(|| start..start + number(bytes, 12, 4))
        };
        self.bytes(at + 12).chunks(8).take(number(self.bytes(at), 8, 4) as usize).filter_map(function).collect()
    }
}
