//! Core dumps (`core(5)`): the memory and the threads of a process that a signal has ended, as an ELF file.

use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use linux_raw_sys::general::{O_WRONLY, RLIMIT_CORE};
use lockstep_runtime::safepoint;
use lockstep_runtime::single::Single;

use crate::arch::segments::Bases;
use crate::clock;
use crate::errno::{Answer, EFBIG, EINVAL, ENOMEM};
use crate::fs::files::{Open, Regular};
use crate::fs::{Change, Node, mode};
use crate::memory::frames::{self, PAGE};
use crate::memory::{self, Area, Backing, user};
use crate::paths::{self, names};
use crate::process::thread::Thread;
use crate::process::{Process, incident};

/// The path of dumps, if root has set one.
static PATTERN: Single<Option<String>> = Single::new(None);

/// `/proc/sys/kernel/core_pattern`
pub fn pattern() -> String {
    PATTERN.borrow_mut().clone().unwrap_or_else(|| "core".into())
}

/// Sets that pattern. Pipes are refused, and so are all specifiers but `%e`, `%p`, `%s` and `%t`.
pub fn set_pattern(text: &str) -> Answer<()> {
    let is_known = |rest: &str| rest.starts_with(['e', 'p', 's', 't']);
    if text.len() > 127 || text.starts_with(['|', '@']) || !text.split('%').skip(1).all(is_known) {
        return Err(EINVAL);
    }
    *PATTERN.borrow_mut() = Some(text.into());
    Ok(())
}

fn bytes_of(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn pair(low: u32, high: u32) -> u64 {
    u64::from(low) | u64::from(high) << 32
}

/// An ELF note. Its contents must be a multiple of four bytes.
fn note(kind: u32, contents: &[u8]) -> Vec<u8> {
    [[5, contents.len() as u32, kind].map(u32::to_le_bytes).as_flattened(), b"CORE\0\0\0\0", contents].concat()
}

/// `NT_PRSTATUS`
fn thread_note(thread: &Thread, signal: u32, bases: Bases) -> Vec<u8> {
    let (process, r) = (&thread.process, thread.stack.registers());
    let signals = [signal.into(), pair(0, signal), thread.pending.borrow().set(), thread.blocked.get()];
    let ids = [pair(thread.id, process.parent_id()), pair(process.group.get(), process.session.get())];
    let general = [r.r15, r.r14, r.r13, r.r12, r.rbp, r.rbx, r.r11, r.r10, r.r9, r.r8, r.rax, r.rcx, r.rdx, r.rsi];
    let special = [r.rdi, r.number, r.rip, r.cs, r.flags, r.rsp, r.ss, bases.fs, bases.gs, 0, 0, 0, 0];
    note(1, &bytes_of(&[&signals[..], &ids, &[0; 8], &general, &special, &[0]].concat()))
}

/// `NT_PRPSINFO` and `NT_AUXV`
fn process_notes(process: &Process) -> Vec<u8> {
    let (program, who) = (process.program.borrow(), process.credentials.borrow());
    let ids = [pair(process.id, process.parent_id()), pair(process.group.get(), process.session.get())];
    let mut info = bytes_of(&[0, 0, pair(who.real_user, who.real_group), ids[0], ids[1]]);
    info.extend(&program.name);
    info.resize(56, 0);
    info.extend(program.arguments.iter().flat_map(|word| word.iter().chain(b" ")).take(79));
    info.resize(136, 0);
    [note(3, &info), note(6, &program.auxiliary)].concat()
}

/// A range of memory in the dump.
struct Segment {
    addresses: Range<u64>,
    /// `PF_…`
    flags: u32,
    /// Whether it maps a file. Otherwise pages that are not in memory have only zeros.
    is_file: bool,
}

/// The areas that a debugger cannot read from files. So not code, which is rewritten anyway.
fn segment((start, area): (u64, &Area)) -> Option<Segment> {
    /// Larger mappings of files are data that the program only reads.
    const LARGEST_FILE: u64 = 64 << 20;
    let (rights, is_file) = (area.protection, matches!(area.backing, Backing::Pages(..)) && !area.shared);
    let is_large = area.end - start > LARGEST_FILE;
    let is_elsewhere = is_file && (rights.execute || is_large) || area.shared && area.file.is_some();
    let flags = 4 | u32::from(rights.write) << 1 | u32::from(rights.execute);
    (rights.read && !is_elsewhere && !area.traits.not_dumped).then_some(Segment {
        addresses: start..area.end,
        flags,
        is_file,
    })
}

/// The headers and notes. The segments follow them, from the next page on.
fn head(segments: &[Segment], notes: Vec<u8>) -> Vec<u8> {
    let count = segments.len() as u64 + 1;
    // ET_CORE for x86-64, with program headers of 56 bytes after this one of 64.
    let mut words = alloc::vec![0x01_0102_464c_457f, 0, 0x1_003e_0004, 0, 64, 0, 0x38_0040 << 32, count];
    let notes_at = 64 + 56 * count;
    words.extend([4, notes_at, 0, 0, notes.len() as u64, 0, 4]);
    let mut at = (notes_at + notes.len() as u64).next_multiple_of(PAGE);
    for Segment { addresses, flags, .. } in segments {
        let bytes = addresses.end - addresses.start;
        words.extend([pair(1, *flags), at, addresses.start, 0, bytes, bytes, PAGE]);
        at += bytes;
    }
    [bytes_of(&words), notes].concat()
}

/// Ends the running thread's process with this signal, and dumps it. Fails if no dump was begun.
pub fn write(thread: &Thread, signal: u32) -> Answer<()> {
    let (process, memory) = (&thread.process, memory::current());
    // The other threads end as soon as this one waits for the disk.
    process.end(signal);
    incident::tell_crash(thread);
    let threads = process.threads.borrow().clone();
    if !frames::has_room(1024 * (threads.len() + memory.borrow().areas().count()) as u64) {
        return Err(ENOMEM);
    }
    // Debuggers take the first thread for the one that got the signal.
    let mut notes = [thread_note(thread, signal, Bases::read()), process_notes(process)].concat();
    for other in threads.into_iter().filter(|other| other.id != thread.id) {
        notes.extend(thread_note(&other, signal, other.bases.get()));
    }
    let segments: Vec<Segment> = memory.borrow().areas().filter_map(segment).take(0xfffd).collect();

    let name = user::text(&thread.name()).replace(['/', '%'], "!");
    let numbers = [("%p", process.id.into()), ("%s", signal.into()), ("%t", clock::wall_ns() / 1_000_000_000)];
    let path = numbers.iter().fold(pattern(), |path, (field, number)| path.replace(field, &format!("{number}")));
    let path = path.replace("%e", &name).into_bytes();
    let _ = names::unlink(&paths::here(), &path, false);
    let node = names::create(&paths::here(), &path, names::new(mode::REGULAR | 0o600))?.node.clone();
    // As on Linux, a dump that is cut short counts.
    let _ = fill(&node, head(&segments, notes), segments, process.limits.soft(RLIMIT_CORE));
    Ok(())
}

/// Writes at most `limit` bytes of a dump of the running process.
fn fill(node: &Rc<dyn Node>, head: Vec<u8>, segments: Vec<Segment>, limit: u64) -> Answer<()> {
    /// The pages of this many bytes are listed at a time.
    const PART: u64 = 256 << 20;
    let (open, memory) = (Open::new(Rc::new(Regular::new(node).ok_or(EINVAL)?), O_WRONLY), memory::current());
    let mut written = 0;
    let mut put = |at: u64, bytes: &[u8]| {
        safepoint();
        written += bytes.len() as u64;
        let is_whole = written <= limit
            && open.with_disk(Some(at), bytes.len(), true, || open.write(Some(at), bytes))? == bytes.len();
        if is_whole { Ok(()) } else { Err(EFBIG) }
    };
    head.chunks(PAGE as usize).zip(0..).try_for_each(|(part, index)| put(index * PAGE, part))?;
    let mut at = (head.len() as u64).next_multiple_of(PAGE);
    for Segment { addresses, is_file, .. } in segments {
        let pages = |start: u64| {
            safepoint();
            let part = start..addresses.end.min(start + PART);
            if is_file { part.step_by(PAGE as usize).collect() } else { memory.borrow().mapped_pages(part) }
        };
        for page in addresses.clone().step_by(PART as usize).flat_map(pages) {
            // Pages that cannot be read, or have only zeros, are holes.
            let contents = user::input(page, PAGE as usize).ok().filter(|bytes| bytes.iter().any(|&byte| byte != 0));
            if let Some(contents) = contents.map(<[u8]>::to_vec) {
                put(at + (page - addresses.start), &contents)?;
            }
        }
        at += addresses.end - addresses.start;
    }
    node.change(Change { size: Some(at), ..Change::default() })
}
