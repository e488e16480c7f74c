//! Reads the parts of an ELF file that the rewriter needs.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::cell::RefCell;
use core::fmt;
use core::ops::Range;
use iced_x86::{Decoder, DecoderOptions, Instruction};

/// Why a file cannot be rewritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Error {
    /// Not an ELF file for x86-64.
    Format,
    /// Headers refer to data outside the file or the address space, or to the same bytes many times.
    Headers,
    /// Never returned, since jump tables may overlap in any way. Programs may still name it.
    JumpTables,
    /// The image is larger than the range of a jump (2 GiB).
    Size,
    /// A Go program's table of functions has an unknown format, and no code was found without it.
    GoTable,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Error::Format => "not an ELF file for x86-64",
            Error::Headers => "the program headers are damaged",
            Error::JumpTables => "the jump tables are damaged",
            Error::Size => "the image is larger than 2 GiB",
            Error::GoTable => "its version of Go has an unknown table of functions",
        })
    }
}

impl core::error::Error for Error {}

/// A segment that is loaded.
pub struct Segment<'a> {
    pub address: u64,
    pub bytes: &'a [u8],
    /// Executable and not writable.
    pub code: bool,
    /// Decodes the instruction at an offset. A new decoder would cost more than that.
    pub decode: Box<dyn Fn(usize) -> Instruction + 'a>,
}

impl<'a> Segment<'a> {
    fn new(address: u64, bytes: &'a [u8], code: bool) -> Self {
        let decoder = RefCell::new(Decoder::new(64, bytes, DecoderOptions::NONE));
        let decode = Box::new(move |offset| {
            let mut decoder = decoder.borrow_mut();
            decoder.set_ip(address + offset as u64);
            if decoder.set_position(offset).is_ok() { decoder.decode() } else { Instruction::default() }
        });
        Segment { address, bytes, code, decode }
    }

    pub fn end(&self) -> u64 {
        self.address + self.bytes.len() as u64
    }
}

#[derive(Default)]
pub struct Image<'a> {
    pub segments: Vec<Segment<'a>>,
    /// The first address after all segments.
    pub end: u64,
    /// Address of `.eh_frame`.
    pub unwind_table: Option<u64>,
    /// Address of `.gopclntab`.
    pub go_table: Option<u64>,
    /// Address of `.go.module`, where the runtime of Go 1.26 and later finds its code.
    pub go_module: Option<u64>,
    /// Whether it is always loaded at the same address, so that its instructions may have addresses as constants.
    pub has_fixed_addresses: bool,
    /// Whether Go's linker has made it.
    pub is_go: bool,
    /// The parts of the code's segments that have instructions, sorted and without overlaps.
    pub instructions: Vec<Range<u64>>,
    entry: u64,
    /// The contents of `.symtab` and `.dynsym`.
    symbol_tables: [&'a [u8]; 2],
    dynamic: Option<u64>,
}

const LOAD: u32 = 1;
const DYNAMIC: u32 = 2;
const GNU_EH_FRAME: u32 = 0x6474_e550;
const EXECUTE: u32 = 1;
const WRITE: u32 = 2;
/// Types of sections, and a flag.
const SYMBOLS: u32 = 2;
const DYNAMIC_SYMBOLS: u32 = 11;
const INSTRUCTIONS: u64 = 4;
const ADDRESS_LIMIT: u64 = 1 << 47;

pub fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

pub fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    array(bytes, at).map(u32::from_le_bytes)
}

pub fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    array(bytes, at).map(u64::from_le_bytes)
}

impl<'a> Image<'a> {
    pub fn read(file: &'a [u8]) -> Result<Self, Error> {
        // 64 bits, little endian; x86-64.
        if !file.starts_with(b"\x7fELF\x02\x01") || array(file, 18) != Some([62, 0]) {
            return Err(Error::Format);
        }
        let headers = u64_at(file, 32).ok_or(Error::Format)? as usize;
        let [size, count] = [54, 56].map(|at| array(file, at).map_or(0, u16::from_le_bytes));
        if size != 56 {
            return Err(Error::Headers);
        }
        let has_fixed_addresses = array(file, 16) == Some([2, 0]);
        let mut image = Image { entry: u64_at(file, 24).unwrap_or(0), has_fixed_addresses, ..Image::default() };
        let mut unwind_header = None;
        let mut loaded = 0;
        for index in 0..usize::from(count) {
            let header: [u8; 56] =
                headers.checked_add(56 * index).and_then(|at| array(file, at)).ok_or(Error::Headers)?;
            let word = |at| u64_at(&header, at).unwrap_or(0);
            let [kind, flags] = [0, 4].map(|at| u32_at(&header, at).unwrap_or(0));
            let [offset, address, in_file, in_memory] = [8, 16, 32, 40].map(word);
            match kind {
                LOAD => {
                    let end = address.checked_add(in_memory.max(in_file)).filter(|&end| end < ADDRESS_LIMIT);
                    let last = offset.checked_add(in_file).ok_or(Error::Headers)?;
                    let bytes = file.get(offset as usize..last as usize).ok_or(Error::Headers)?;
                    loaded += bytes.len();
                    image.end = image.end.max(end.ok_or(Error::Headers)?);
                    let code = flags & EXECUTE != 0 && flags & WRITE == 0;
                    image.segments.push(Segment::new(address, bytes, code));
                }
                DYNAMIC => image.dynamic = Some(address),
                GNU_EH_FRAME => unwind_header = Some(address),
                _ => {}
            }
        }
        // Bounds the work for malicious files.
        if loaded > 2 * file.len() {
            return Err(Error::Headers);
        }
        image.segments.sort_by_key(|segment| segment.address);
        if image.segments.windows(2).any(|pair| pair[0].end() > pair[1].address) {
            return Err(Error::Headers);
        }
        image.find_tables(file, unwind_header);
        image.instructions.sort_unstable_by_key(|range| range.start);
        image.instructions.dedup_by(|next, before| next.start < before.end);
        if image.instructions.is_empty() {
            let code = image.segments.iter().filter(|segment| segment.code && !segment.bytes.is_empty());
            image.instructions = code.map(|segment| segment.address..segment.end()).collect();
        }
        Ok(image)
    }

    /// Finds the tables of functions. Static programs have no header for `.eh_frame`, only a section.
    fn find_tables(&mut self, file: &'a [u8], unwind_header: Option<u64>) -> Option<()> {
        if let Some(at) = unwind_header
            && let Some(header) = self.from(at)
            && let Some([1, 0x1b]) = array(header, 0)
        {
            self.unwind_table = u32_at(header, 4).map(|to| (at + 4).wrapping_add_signed((to as i32).into()));
        }
        let headers = u64_at(file, 40)? as usize;
        let [count, names] = [60, 62].map(|at| array(file, at).map_or(0, u16::from_le_bytes));
        let header = |index: u16| array::<64>(file, headers.checked_add(64 * usize::from(index))?);
        let names = u64_at(&header(names)?, 24)? as usize;
        for index in 0..count {
            let header = header(index)?;
            let name =
                names.checked_add(u32_at(&header, 0)? as usize).and_then(|at| file.get(at..)).unwrap_or_default();
            let address = u64_at(&header, 16);
            let [flags, start, offset, size] = [8, 16, 24, 32].map(|at| u64_at(&header, at).unwrap_or(0));
            if let kind @ (SYMBOLS | DYNAMIC_SYMBOLS) = u32_at(&header, 4)? {
                let table = file.get(offset as usize..).and_then(|rest| rest.get(..size as usize));
                self.symbol_tables[usize::from(kind == SYMBOLS)] = table.unwrap_or_default();
            } else if flags & INSTRUCTIONS != 0 && self.code(start).is_some_and(|code| size <= code.len() as u64) {
                self.instructions.extend((size > 0).then_some(start..start + size));
            }
            self.is_go |= name.starts_with(b".go.buildinfo\0") || name.starts_with(b".note.go.buildid\0");
            if name.starts_with(b".eh_frame\0") {
                self.unwind_table = self.unwind_table.or(address);
            } else if name.starts_with(b".gopclntab\0") || name.starts_with(b".data.rel.ro.gopclntab\0") {
                self.go_table = address;
            } else if name.starts_with(b".go.module\0") {
                self.go_module = address;
            }
        }
        Some(())
    }

    /// An entry of the dynamic section.
    fn dynamic(&self, tag: u64) -> Option<u64> {
        let entries = self.dynamic.and_then(|at| self.from(at)).unwrap_or_default().chunks_exact(16);
        let word = |entry: &[u8], at| u64_at(entry, at).unwrap_or(0);
        let mut entries = entries.take_while(|entry| word(entry, 0) != 0);
        entries.find(|entry| word(entry, 0) == tag).map(|entry| word(entry, 8))
    }

    /// Address range of the symbol table, which ends where the table of names begins.
    pub fn symbols(&self) -> Range<u64> {
        const STRINGS: u64 = 5;
        const SYMBOLS: u64 = 6;
        self.dynamic(SYMBOLS).unwrap_or(0)..self.dynamic(STRINGS).unwrap_or(0)
    }

    /// The addresses of the defined symbols of one type.
    fn symbols_of(&self, kind: u8) -> impl Iterator<Item = u64> {
        let symbols = self.symbol_tables.iter().flat_map(|table| table.chunks_exact(24));
        let defined = symbols.filter(move |symbol| symbol[4] & 15 == kind && symbol[6..8] != [0, 0]);
        defined.filter_map(|symbol| u64_at(symbol, 8))
    }

    /// The entry point, and the addresses of the functions that have symbols.
    pub fn function_symbols(&self) -> impl Iterator<Item = u64> {
        const FUNCTION: u8 = 2;
        self.symbols_of(FUNCTION).chain([self.entry])
    }

    /// The addresses among the instructions that a symbol declares to be data.
    pub fn data_symbols(&self) -> impl Iterator<Item = u64> {
        const OBJECT: u8 = 1;
        self.symbols_of(OBJECT).filter(|&address| self.has_instructions(address))
    }

    /// The address of the first segment.
    pub fn start(&self) -> u64 {
        self.segments.first().map_or(0, |segment| segment.address)
    }

    /// From the first segment with code to the end of the last one.
    pub fn code_span(&self) -> Range<u64> {
        let mut code = self.segments.iter().filter(|segment| segment.code && !segment.bytes.is_empty());
        code.next().map_or(0..0, |first| first.address..code.next_back().unwrap_or(first).end())
    }

    /// Whether an address is in one of the [parts with instructions](Self::instructions).
    pub fn has_instructions(&self, address: u64) -> bool {
        let before = &self.instructions[..self.instructions.partition_point(|range| range.start <= address)];
        before.last().is_some_and(|range| address < range.end)
    }

    /// The relocations that do not depend on other files: where the dynamic linker writes, and the address that it
    /// writes.
    pub fn relocations(&self) -> impl Iterator<Item = (u64, u64)> {
        const TABLE: u64 = 7;
        const SIZE: u64 = 8;
        let table = self.dynamic(TABLE).and_then(|at| self.from(at)).unwrap_or_default();
        let size = table.len().min(self.dynamic(SIZE).unwrap_or(0) as usize);
        let word = |entry: &[u8], at| u64_at(entry, at).unwrap_or(0);
        table[..size].chunks_exact(24).map(move |entry| (word(entry, 0), word(entry, 16)))
    }

    /// The pointer at `place`: what the file has there, or else what the dynamic linker writes. `None`: it is null.
    pub fn pointer(&self, place: u64) -> Option<u64> {
        let stored = u64_at(self.from(place)?, 0).filter(|&address| address != 0);
        stored.or_else(|| self.relocations().find(|&(at, _)| at == place).map(|(_, address)| address))
    }

    pub fn segment(&self, address: u64) -> Option<&Segment<'a>> {
        let index = self.segments.partition_point(|segment| segment.address <= address).checked_sub(1)?;
        Some(&self.segments[index]).filter(|segment| address < segment.end())
    }

    /// The bytes from this address to the end of its segment.
    pub fn from(&self, address: u64) -> Option<&'a [u8]> {
        let segment = self.segment(address)?;
        Some(&segment.bytes[(address - segment.address) as usize..])
    }

    /// The code from this address to the end of its segment.
    pub fn code(&self, address: u64) -> Option<&'a [u8]> {
        let segment = self.segment(address).filter(|segment| segment.code)?;
        Some(&segment.bytes[(address - segment.address) as usize..])
    }
}
