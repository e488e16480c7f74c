//! ELF files: their headers, and how they are mapped.

use alloc::rc::Rc;
use alloc::vec::Vec;

use lockstep_runtime::report;

use crate::errno::{Answer, EACCES, ENOEXEC, ENOMEM};
use crate::exec::text::Text;
use crate::fs::Dentry;
use crate::memory::frames::PAGE;
use crate::memory::page_map::{HIGHEST, is_program};
use crate::memory::pages::Pages;
use crate::memory::{Area, Backing, Code, MappedFile, Memory, Protection, Traits, user};

/// `Elf64_Phdr`
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct Segment {
    kind: u32,
    flags: u32,
    /// Its offset in the file.
    offset: u64,
    /// Its address.
    address: u64,
    physical: u64,
    file_bytes: u64,
    memory_bytes: u64,
    alignment: u64,
}

const LOAD: u32 = 1;
const INTERPRETER: u32 = 3;
const STACK: u32 = 0x6474_e551;
const EXECUTABLE: u32 = 1;
const WRITABLE: u32 = 2;

impl Segment {
    /// The addresses of its code, if it has any that is rewritten.
    pub fn code(&self) -> Option<core::ops::Range<u64>> {
        (self.kind == LOAD && self.flags & (EXECUTABLE | WRITABLE) == EXECUTABLE && self.file_bytes > 0)
            .then(|| self.address..self.address + self.file_bytes)
    }

    /// The offset of the file's byte that it maps at this address.
    pub fn offset_of(&self, address: u64) -> Option<u64> {
        let within = address.checked_sub(self.address).filter(|&within| self.kind == LOAD && within < self.file_bytes);
        within.map(|within| self.offset + within)
    }
}

/// An ELF file.
pub struct Elf {
    pages: Rc<Pages>,
    file: Rc<dyn MappedFile>,
    name: Rc<[u8]>,
    /// Its code, after [`rewrite`](Self::rewrite).
    pub text: Option<Rc<Text>>,
    /// Address of the first instruction.
    pub entry: u64,
    /// Whether it can be loaded at any address.
    relocatable: bool,
    /// Address of the segment table, if a segment contains it.
    pub table: u64,
    /// The segment table.
    pub segments: Vec<Segment>,
}

fn word<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes.get(at..at + N).and_then(|part| part.try_into().ok()).unwrap_or([0; N])
}

impl Elf {
    /// Reads the headers of a file.
    pub fn open(dentry: &Dentry) -> Answer<Self> {
        let pages = dentry.node.pages().ok_or(EACCES)?;
        let mut head = [0; 64];
        pages.fetch(0, &mut head)?;
        let size = dentry.node.attributes().size;
        let u16 = |at| u16::from_le_bytes(word(&head, at));
        let u64 = |at| u64::from_le_bytes(word(&head, at));
        // 64 bits, little endian, x86-64; an executable or a shared object.
        if size < 64 || head[..6] != *b"\x7fELF\x02\x01" || u16(18) != 62 || !matches!(u16(16), 2 | 3) || u16(54) != 56
        {
            return Err(ENOEXEC);
        }
        let (offset, count) = (u64(32), u64::from(u16(56)));
        if count == 0 || count > 512 || offset.checked_add(count * 56).is_none_or(|end| end > size) {
            return Err(ENOEXEC);
        }
        let mut table = alloc::vec![0; count as usize * 56];
        pages.fetch(offset, &mut table)?;
        // SAFETY: the structure has only integers, and the slice has its size.
        let segment = |bytes: &[u8]| unsafe { bytes.as_ptr().cast::<Segment>().read_unaligned() };
        let segments: Vec<Segment> = table.chunks_exact(56).map(segment).collect();
        for s in segments.iter().filter(|s| s.kind == LOAD) {
            let fits = s.offset.checked_add(s.file_bytes).is_some_and(|end| end <= size)
                && s.address.checked_add(s.memory_bytes).is_some_and(|end| end < HIGHEST)
                && s.file_bytes <= s.memory_bytes
                && s.address % PAGE == s.offset % PAGE;
            if !fits {
                return Err(ENOEXEC);
            }
        }
        let held = segments.iter().find(|s| s.kind == LOAD && (s.offset..s.offset + s.file_bytes).contains(&offset));
        let table = held.map_or(0, |s| s.address + offset - s.offset);
        let (file, name) = (Rc::new(dentry.node.clone()), dentry.path().into());
        Ok(Elf { pages, file, name, text: None, entry: u64(24), relocatable: u16(16) == 3, table, segments })
    }

    /// Rewrites its code, unless that was done before. A file that the rewriter refuses runs unchanged, with a message.
    pub fn rewrite(mut self) -> Answer<Self> {
        /// A smaller file fails only while memory is short. It may be the C library, which must never stay unchanged.
        const LARGE: u64 = 32 << 20;
        let name = || user::text(&self.name);
        let make = || {
            let text = match Text::new(&self.pages, self.file.size(), &self.segments) {
                Err(ENOMEM) if self.file.size() >= LARGE => {
                    report!("linux: {} runs unchanged: too little memory to rewrite it (--memory)", name());
                    super::generated::note_lack_of_memory(&self.name);
                    return Ok(None);
                }
                text => text?,
            };
            Ok(text.inspect_err(|why| report!("linux: {} is not rewritten: {why}", name())).ok().flatten().map(Rc::new))
        };
        let text: Answer<Rc<Option<Rc<Text>>>> = self.pages.derived(make);
        if matches!(text, Err(ENOMEM)) {
            report!("linux: cannot load {}: too little memory to rewrite it (--memory)", name());
        }
        self.text = Option::clone(&*text?);
        if self.text.is_none() && self.file.size() >= LARGE {
            super::generated::announce();
        }
        Ok(self)
    }

    /// The first address after its segments and stubs, before relocation.
    pub fn end(&self) -> u64 {
        let end = self.loads().map(|s| s.address + s.memory_bytes).max().unwrap_or(0).next_multiple_of(PAGE);
        self.text.as_ref().map_or(end, |text| text.end().max(end))
    }

    /// The address of the segment at `offset` in the file, which must be code if `is_code`.
    pub fn address_of(&self, offset: u64, is_code: bool) -> Option<u64> {
        let mut segments = self.loads().filter(|s| !is_code || s.flags & EXECUTABLE != 0);
        segments.find(|s| s.offset & !(PAGE - 1) == offset).map(|s| s.address & !(PAGE - 1))
    }

    /// More bytes than its stubs are likely to have.
    pub fn room_for_stubs(&self) -> u64 {
        self.loads().filter(|s| s.flags & EXECUTABLE != 0).fold(64 << 10, |sum, s| s.file_bytes.saturating_add(sum))
    }

    /// Whether it asks for an executable stack.
    pub fn executes_stack(&self) -> bool {
        self.segments.iter().any(|s| s.kind == STACK && s.flags & EXECUTABLE != 0)
    }

    fn loads(&self) -> impl Iterator<Item = &Segment> {
        self.segments.iter().filter(|s| s.kind == LOAD)
    }

    /// The path of the program that loads this one.
    pub fn interpreter(&self) -> Option<Vec<u8>> {
        let segment = self.segments.iter().find(|s| s.kind == INTERPRETER && s.file_bytes <= 4096)?;
        let mut path = alloc::vec![0; segment.file_bytes as usize];
        self.pages.fetch(segment.offset, &mut path).ok()?;
        path.truncate(path.iter().position(|&byte| byte == 0).unwrap_or(path.len()));
        Some(path)
    }

    /// Fails with a message if a segment lies where no program can.
    fn check_addresses(&self) -> Answer<()> {
        let Some(s) = self.loads().find(|s| s.memory_bytes > 0 && !is_program(s.address, s.memory_bytes)) else {
            return Ok(());
        };
        let (name, start, end) = (user::text(&self.name), s.address, s.address + s.memory_bytes);
        report!("linux: {name} needs the addresses {start:#x} to {end:#x}, of which some belong to the kernel");
        Err(ENOMEM)
    }

    /// Maps the file into an address space that is not in use yet. Returns the distance between the actual addresses
    /// and those in the file. Adds to `zero` the ranges to be zeroed: from the end of each segment's file contents to
    /// the end of the page.
    pub fn map(&self, memory: &mut Memory, base: Option<u64>, zero: &mut Vec<(u64, u64)>) -> Answer {
        let start = self.loads().map(|s| s.address & !(PAGE - 1)).min().ok_or(ENOEXEC)?;
        let alignments = self.loads().map(|s| s.alignment).filter(|alignment| alignment.is_power_of_two());
        let alignment = alignments.max().unwrap_or(PAGE).clamp(PAGE, 1 << 30);
        let moved = match (self.relocatable, base) {
            (false, _) => self.check_addresses().map(|()| 0)?,
            (true, Some(base)) => (base & !(alignment - 1)).wrapping_sub(start),
            (true, None) => {
                memory.map(None, self.end() - start, memory.anonymous(Protection::NONE))?.wrapping_sub(start)
            }
        };
        let code = self.text.as_ref().map_or(Code::Program, |text| text.code(moved));
        for s in self.loads() {
            let at = (s.address & !(PAGE - 1)).wrapping_add(moved);
            let file_end = s.address.wrapping_add(moved) + s.file_bytes;
            let memory_end = s.address.wrapping_add(moved) + s.memory_bytes;
            let protection = Protection { read: s.flags & 4 != 0, write: s.flags & 2 != 0, execute: s.flags & 1 != 0 };
            if s.file_bytes > 0 {
                let pages = match &self.text {
                    Some(text) if protection.execute => &text.pages,
                    _ => &self.pages,
                };
                let backing = Backing::Pages(pages.clone(), s.offset / PAGE);
                let (name, file) = (self.name.clone(), Some(self.file.clone()));
                let traits = Traits { not_rewritten: self.text.is_none(), ..Traits::default() };
                let area = Area { backing, code, name, file, traits, ..memory.anonymous(protection) };
                memory.map(Some((at, true)), file_end - at, area)?;
            }
            let file_pages_end = if s.file_bytes > 0 { file_end.next_multiple_of(PAGE) } else { at };
            if memory_end > file_pages_end {
                memory.map(Some((file_pages_end, true)), memory_end - file_pages_end, memory.anonymous(protection))?;
            }
            if s.memory_bytes > s.file_bytes && s.file_bytes > 0 && protection.write {
                // To the end of the page, because `ld.so` allocates its first memory there.
                zero.push((file_end, file_pages_end - file_end));
            }
        }
        if let Some(text) = &self.text {
            text.map_stubs(memory, moved)?;
        }
        Ok(moved)
    }
}
