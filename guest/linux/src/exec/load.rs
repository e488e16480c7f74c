//! Loads programs: ELF files and scripts, and the initial stack.

use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::auxvec::{
    AT_BASE, AT_CLKTCK, AT_EGID, AT_ENTRY, AT_EUID, AT_EXECFN, AT_FLAGS, AT_GID, AT_HWCAP, AT_MINSIGSTKSZ, AT_NULL,
    AT_PAGESZ, AT_PHDR, AT_PHENT, AT_PHNUM, AT_PLATFORM, AT_RANDOM, AT_SECURE, AT_SYSINFO_EHDR, AT_UID,
};

use crate::arch::entry::Registers;
use crate::arch::{cpu, float};
use crate::errno::{Answer, E2BIG, EACCES, ELOOP, ENOEXEC};
use crate::exec::text::Text;
use crate::exec::vdso;
use crate::fs::{Dentry, EXECUTE, TYPE, mode};
use crate::memory::frames::PAGE;
use crate::memory::page_map::HIGHEST;
use crate::memory::pages::Pages;
use crate::memory::{Area, Backing, Memory, Protection, user};
use crate::paths::{self, permission};
use crate::process::{Process, Program};
use crate::random;

/// Bytes of a program's stack.
const STACK: u64 = 8 << 20;
/// The address of position-independent programs. Their heap follows them.
const PROGRAM_BASE: u64 = 0x7ff0_0000_0000;

/// `Elf64_Phdr`
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct Segment {
    kind: u32,
    flags: u32,
    /// Its offset in the file.
    pub offset: u64,
    /// Its address.
    pub address: u64,
    physical: u64,
    file_bytes: u64,
    memory_bytes: u64,
    alignment: u64,
}

const LOAD: u32 = 1;
const INTERPRETER: u32 = 3;
const EXECUTABLE: u32 = 1;

impl Segment {
    /// Whether a byte of the file is mapped at this address.
    pub fn holds(&self, address: u64) -> bool {
        self.kind == LOAD && (self.address..self.address + self.file_bytes).contains(&address)
    }
}

/// An ELF file.
pub struct Elf {
    pages: Rc<Pages>,
    text: Option<Rc<Text>>,
    entry: u64,
    /// Whether it can be loaded at any address.
    relocatable: bool,
    /// Address of the segment table, if a segment contains it.
    table: u64,
    segments: Vec<Segment>,
}

fn word<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes.get(at..at + N).and_then(|part| part.try_into().ok()).unwrap_or([0; N])
}

impl Elf {
    /// Reads the ELF file with these pages, and rewrites its code.
    pub fn read(pages: &Rc<Pages>, size: u64) -> Answer<Self> {
        let mut head = [0; 64];
        pages.hold()?;
        pages.read(0, &mut head)?;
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
        pages.read(offset, &mut table)?;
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
        let text = pages.derived(|| Text::new(pages, size, &segments));
        Ok(Elf { pages: pages.clone(), text, entry: u64(24), relocatable: u16(16) == 3, table, segments })
    }

    fn open(dentry: &Dentry) -> Answer<Self> {
        Self::read(&dentry.node.pages().ok_or(EACCES)?, dentry.node.attributes().size)
    }

    /// The first address after its segments and stubs, before relocation.
    fn end(&self) -> u64 {
        let end = self.loads().map(|s| s.address + s.memory_bytes).max().unwrap_or(0);
        self.text.as_ref().map_or(end, |text| text.end().max(end))
    }

    /// For a library that a program maps piece by piece: the rewritten code for the segment at `offset` in the file,
    /// and the address of that segment.
    pub fn code_at(&self, offset: u64) -> Option<(&Rc<Text>, u64)> {
        let segment = self.loads().find(|s| s.flags & EXECUTABLE != 0 && s.offset & !(PAGE - 1) == offset)?;
        Some((self.text.as_ref()?, segment.address & !(PAGE - 1)))
    }

    /// Bytes that must stay free after the library's segments, for the stubs.
    pub fn spare(&self) -> u64 {
        let own = self.loads().map(|s| s.address + s.memory_bytes).max().unwrap_or(0);
        self.end() - own
    }

    fn loads(&self) -> impl Iterator<Item = &Segment> {
        self.segments.iter().filter(|s| s.kind == LOAD)
    }

    fn interpreter(&self) -> Option<Vec<u8>> {
        let segment = self.segments.iter().find(|s| s.kind == INTERPRETER && s.file_bytes <= 4096)?;
        let mut path = alloc::vec![0; segment.file_bytes as usize];
        self.pages.read(segment.offset, &mut path).ok()?;
        path.truncate(path.iter().position(|&byte| byte == 0).unwrap_or(path.len()));
        Some(path)
    }

    /// Maps the file into an address space that is not in use yet. Returns the distance between the actual addresses
    /// and those in the file. Adds to `zero` the ranges to be zeroed: from the end of each segment's file contents to
    /// the end of the page.
    fn map(&self, memory: &mut Memory, base: Option<u64>, name: &Rc<[u8]>, zero: &mut Vec<(u64, u64)>) -> Answer {
        let start = self.loads().map(|s| s.address & !(PAGE - 1)).min().ok_or(ENOEXEC)?;
        let end = self.end();
        let nothing = Protection { read: false, write: false, execute: false };
        let whole = memory.anonymous(nothing);
        let moved = match (self.relocatable, base) {
            (false, _) => 0,
            (true, Some(base)) => base.wrapping_sub(start),
            (true, None) => memory.map(None, end - start, whole)?.wrapping_sub(start),
        };
        for s in self.loads() {
            let at = (s.address & !(PAGE - 1)).wrapping_add(moved);
            let file_end = s.address.wrapping_add(moved) + s.file_bytes;
            let memory_end = s.address.wrapping_add(moved) + s.memory_bytes;
            let protection = Protection { read: s.flags & 4 != 0, write: s.flags & 2 != 0, execute: s.flags & 1 != 0 };
            let blank = memory.anonymous(protection);
            let area = |backing| Area { backing, name: name.clone(), ..blank.clone() };
            if s.file_bytes > 0 {
                let pages = match &self.text {
                    Some(text) if protection.execute => &text.pages,
                    _ => &self.pages,
                };
                let backing = Backing::Pages(pages.clone(), s.offset / PAGE);
                memory.map(Some((at, true)), file_end - at, area(backing))?;
            }
            let file_pages_end = if s.file_bytes > 0 { file_end.next_multiple_of(PAGE) } else { at };
            if memory_end > file_pages_end {
                memory.map(Some((file_pages_end, true)), memory_end - file_pages_end, area(Backing::Zero))?;
            }
            if s.memory_bytes > s.file_bytes && s.file_bytes > 0 && protection.write {
                // To the end of the page, because `ld.so` allocates its first memory there.
                zero.push((file_end, file_pages_end - file_end));
            }
        }
        if let Some(text) = &self.text {
            text.map_stubs(memory, moved, true)?;
        }
        Ok(moved)
    }
}

/// The interpreter of a script and its argument, or `None` if the file is no script.
fn script(dentry: &Dentry) -> Option<Vec<Vec<u8>>> {
    let mut line = alloc::vec![0; 256];
    let pages = dentry.node.pages()?;
    pages.hold().and_then(|()| pages.read(0, &mut line)).ok()?;
    let line = line.strip_prefix(b"#!")?.split(|&byte| byte == b'\n' || byte == 0).next()?.trim_ascii();
    let (interpreter, argument) = match line.iter().position(|byte| matches!(byte, b' ' | b'\t')) {
        Some(end) => (&line[..end], line[end..].trim_ascii()),
        None => (line, &line[..0]),
    };
    let words = [interpreter, argument].into_iter().filter(|word| !word.is_empty());
    Some(words.map(<[u8]>::to_vec).collect())
}

/// Replaces the process's program. Returns the initial registers.
pub fn execute(
    process: &Rc<Process>,
    path: &[u8],
    mut arguments: Vec<Vec<u8>>,
    environment: Vec<Vec<u8>>,
) -> Answer<Registers> {
    let from = paths::here();
    let mut path = path.to_vec();
    let mut file = paths::find(&from, &path, true)?;
    for depth in 0.. {
        if file.node.attributes().mode & TYPE != mode::REGULAR {
            return Err(EACCES);
        }
        permission::permit(&*file.node, EXECUTE)?;
        let Some(mut words) = script(&file) else { break };
        if depth == 4 || words.is_empty() {
            return Err(if depth == 4 { ELOOP } else { ENOEXEC });
        }
        let interpreter = words[0].clone();
        words.push(path);
        words.extend(arguments.into_iter().skip(1));
        arguments = words;
        path = interpreter;
        file = paths::find(&from, &path, true)?;
    }
    let name: Rc<[u8]> = file.path().into();
    let elf = Elf::open(&file)?;
    let interpreter = match elf.interpreter() {
        Some(path) => {
            let file = paths::find(&from, &path, true)?;
            Some((Elf::open(&file)?, Rc::<[u8]>::from(file.path())))
        }
        None => None,
    };
    let text: usize = arguments.iter().chain(&environment).map(|text| text.len() + 9).sum();
    if text as u64 > STACK / 4 {
        return Err(E2BIG);
    }

    let mut memory = Memory::new()?;
    let mut zero = Vec::new();
    let moved = elf.map(&mut memory, Some(PROGRAM_BASE), &name, &mut zero)?;
    memory.set_brk_start(elf.end().wrapping_add(moved).next_multiple_of(PAGE));
    let mut start = elf.entry.wrapping_add(moved);
    let mut base = 0;
    if let Some((elf, name)) = &interpreter {
        base = elf.map(&mut memory, None, name, &mut zero)?;
        start = elf.entry.wrapping_add(base);
    }
    let clock = vdso::map(&mut memory)?;
    let stack = Area { name: Rc::from(*b"[stack]"), ..memory.anonymous(Protection::READ_WRITE) };
    memory.map(Some((HIGHEST - STACK, false)), STACK, stack)?;

    // From here on, the old program no longer exists.
    process.replace_memory(memory)?;
    crate::process::credentials::execute(&file.node.attributes());
    for (at, bytes) in zero {
        user::output(at, bytes as usize)?.fill(0);
    }
    let auxiliary = [
        (AT_PHDR, elf.table.wrapping_add(moved)),
        (AT_PHENT, 56),
        (AT_PHNUM, elf.segments.len() as u64),
        (AT_BASE, base),
        (AT_ENTRY, elf.entry.wrapping_add(moved)),
        (AT_SYSINFO_EHDR, clock),
    ];
    let (stack, auxiliary) = build_stack(process, &path, &arguments, &environment, &auxiliary)?;
    let short = file.path().rsplit(|&byte| byte == b'/').next().unwrap_or_default().to_vec();
    process.program.replace(Program {
        path: file.path(),
        name: short[..short.len().min(15)].to_vec(),
        arguments,
        environment,
        auxiliary,
    });
    Ok(Registers::start(start, stack))
}

/// Builds the initial stack, as the ABI defines it. Returns the stack pointer and the auxiliary vector.
fn build_stack(
    process: &Process,
    path: &[u8],
    arguments: &[Vec<u8>],
    environment: &[Vec<u8>],
    auxiliary: &[(u32, u64)],
) -> Answer<(u64, Vec<u8>)> {
    let mut top = HIGHEST - 16;
    let mut push = |bytes: &[u8]| -> Answer {
        top -= bytes.len() as u64 + 1;
        user::put_bytes(top, bytes.len(), bytes)?;
        Ok(top)
    };
    let path = push(path)?;
    let environment = environment.iter().map(|text| push(text)).collect::<Answer<Vec<u64>>>()?;
    let arguments = arguments.iter().map(|text| push(text)).collect::<Answer<Vec<u64>>>()?;
    let platform = push(b"x86_64")?;
    let mut random = [0; 16];
    random::fill(&mut random);
    let random = push(&random)?;
    let who = process.credentials.borrow().clone();

    let mut all = alloc::vec![arguments.len() as u64];
    all.extend(&arguments);
    all.push(0);
    all.extend(&environment);
    all.push(0);
    let vector_at = all.len();
    for &(kind, value) in auxiliary.iter().chain(&[
        (AT_PAGESZ, PAGE),
        (AT_FLAGS, 0),
        (AT_UID, who.real_user.into()),
        (AT_EUID, who.user.into()),
        (AT_GID, who.real_group.into()),
        (AT_EGID, who.group.into()),
        (AT_PLATFORM, platform),
        (AT_HWCAP, cpu::LEAF1_EDX.into()),
        (AT_MINSIGSTKSZ, (float::size() + 1024).max(2048) as u64),
        (AT_CLKTCK, 100),
        (AT_SECURE, who.is_set_id().into()),
        (AT_RANDOM, random),
        (AT_EXECFN, path),
        (AT_NULL, 0),
    ]) {
        all.extend([u64::from(kind), value]);
    }
    let stack = (top - 8 * all.len() as u64) & !15;
    let bytes: Vec<u8> = all.iter().flat_map(|word| word.to_le_bytes()).collect();
    user::put_bytes(stack, bytes.len(), &bytes)?;
    Ok((stack, bytes[8 * vector_at..].to_vec()))
}
