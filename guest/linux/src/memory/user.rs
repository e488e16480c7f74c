//! Access to a program's memory. All addresses from programs are checked here before use: missing pages are loaded,
//! shared pages are copied before a write, and addresses outside the program's memory give EFAULT. So the kernel never
//! faults on a program's memory. A check is valid until the kernel runs another thread. If it must read a page from
//! the disk, no other thread gets to change anything that the caller uses.

use alloc::string::String;
use alloc::vec::Vec;

use lockstep_heap::TryGrow;
use lockstep_runtime::safepoint;

use crate::errno::{ABSENT, Answer, E2BIG, EFAULT, EINVAL, ENAMETOOLONG, ENOMEM};
use crate::memory::fault::{self, Intent, Stale};
use crate::memory::frames::PAGE;
use crate::memory::page_map::is_program;
use crate::memory::pages::Waiting;
use crate::{clock, memory};

/// Types that programs and the kernel exchange: C structures of numbers, for which any bytes are valid.
pub trait Plain: Copy {}
impl<T: Copy> Plain for T {}

/// Makes sure that the program may read these bytes, or write them if `write`.
pub fn check(start: u64, bytes: usize, write: bool) -> Answer<()> {
    if bytes == 0 {
        return Ok(());
    }
    if !is_program(start, bytes as u64) {
        return Err(EFAULT);
    }
    let memory = memory::current();
    let (first, intent) = (start & !(PAGE - 1), if write { Intent::Write } else { Intent::Read });
    let (mut page, mut stale) = (first, Stale::Nothing);
    let mut answer = Ok(());
    while answer.is_ok() && page < start + bytes as u64 {
        memory::shown::touches_page(page);
        if !memory.borrow().is_accessible(page, write) {
            safepoint();
            let fault = memory.borrow_mut().fault(page, intent);
            if fault == Err(ABSENT) {
                answer = fault::load(&memory, page, Waiting::Alone);
                // A caller may have entered the address space of another process.
                memory::enter(&memory);
                // The file may have been truncated meanwhile.
                page = first;
                continue;
            }
            answer = fault.map(|now| stale = stale.max(now));
        }
        page += PAGE;
    }
    stale.flush(false);
    answer.map_err(|error| if error == ENOMEM { error } else { EFAULT })
}

/// A program's bytes, for reading.
pub fn input(start: u64, bytes: usize) -> Answer<&'static [u8]> {
    check(start, bytes, false)?;
    if bytes == 0 {
        return Ok(&[]);
    }
    // SAFETY: `check` has made sure that they are mapped. The borrow must end before another thread runs (see above).
    Ok(unsafe { core::slice::from_raw_parts(start as *const u8, bytes) })
}

/// A program's bytes, for writing.
pub fn output(start: u64, bytes: usize) -> Answer<&'static mut [u8]> {
    check(start, bytes, true)?;
    if bytes == 0 {
        return Ok(&mut []);
    }
    // SAFETY: as in `input`. A system call uses one such slice at a time.
    Ok(unsafe { core::slice::from_raw_parts_mut(start as *mut u8, bytes) })
}

/// Reads a value.
pub fn get<T: Plain>(at: u64) -> Answer<T> {
    let bytes = input(at, size_of::<T>())?;
    // SAFETY: the slice has the size of the type, and any bytes are valid for it.
    Ok(unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
}

/// Reads the value at `at`, or returns `None` for a null pointer.
pub fn get_option<T: Plain>(at: u64) -> Answer<Option<T>> {
    if at == 0 { Ok(None) } else { get(at).map(Some) }
}

/// Reads a structure that has grown over time, of which the program knows `bytes` and must know `least`. Missing fields
/// are zero, and unknown ones must be.
pub fn get_extensible<const WORDS: usize>(at: u64, bytes: u64, least: u64) -> Answer<[u64; WORDS]> {
    if !(least..=PAGE).contains(&bytes) {
        return Err(if bytes < least { EINVAL } else { crate::errno::E2BIG });
    }
    let (known, unknown) = input(at, bytes as usize)?.split_at((8 * WORDS).min(bytes as usize));
    let mut words = [[0; 8]; WORDS];
    words.as_flattened_mut()[..known.len()].copy_from_slice(known);
    if unknown.iter().all(|&byte| byte == 0) { Ok(words.map(u64::from_le_bytes)) } else { Err(crate::errno::E2BIG) }
}

/// Stores a value.
pub fn put<T: Plain>(at: u64, value: T) -> Answer<()> {
    let bytes = output(at, size_of::<T>())?;
    // SAFETY: the slice has the size of the type.
    unsafe { bytes.as_mut_ptr().cast::<T>().write_unaligned(value) };
    Ok(())
}

/// Stores a value unless the pointer is null.
pub fn put_option<T: Plain>(at: u64, value: T) -> Answer<()> {
    if at == 0 { Ok(()) } else { put(at, value) }
}

/// Copies at most `room` bytes, and returns how many it has copied.
pub fn put_bytes(at: u64, room: usize, bytes: &[u8]) -> Answer<usize> {
    let length = room.min(bytes.len());
    output(at, length)?.copy_from_slice(&bytes[..length]);
    Ok(length)
}

/// Reads a string that ends with a zero byte. Returns `None` if it has `most` bytes or more.
fn string(at: u64, most: usize) -> Answer<Option<Vec<u8>>> {
    let mut found = Vec::new();
    while found.len() < most {
        let from = at + found.len() as u64;
        let part = input(from, ((PAGE - from % PAGE) as usize).min(most - found.len()))?;
        match part.iter().position(|&byte| byte == 0) {
            Some(end) => {
                found.extend_from_slice(&part[..end]);
                return Ok(Some(found));
            }
            None => found.extend_from_slice(part),
        }
    }
    Ok(None)
}

/// Reads a path.
pub fn path(at: u64) -> Answer<Vec<u8>> {
    string(at, 4096)?.ok_or(ENAMETOOLONG)
}

/// The most bytes of a new program's arguments and environment, with their pointers.
pub fn most_argument_bytes() -> usize {
    (memory::limits().stack / 4).clamp(128 << 10, 6 << 20) as usize
}

/// Reads a list of strings that ends with a null pointer, as for `execve`.
pub fn strings(at: u64) -> Answer<Vec<Vec<u8>>> {
    let mut all = Vec::new();
    if at == 0 {
        return Ok(all);
    }
    let mut bytes = 0;
    loop {
        let next: u64 = get(at + 8 * all.len() as u64)?;
        if next == 0 {
            return Ok(all);
        }
        let text = string(next, 128 << 10)?.ok_or(E2BIG)?;
        bytes += text.len() + 9;
        if bytes > most_argument_bytes() {
            return Err(E2BIG);
        }
        if memory::frames::is_exhausted() || all.try_grow(1).is_err() {
            return Err(ENOMEM);
        }
        all.push(text);
    }
}

/// Reads a vector of buffers (`struct iovec`).
pub fn vector(at: u64, count: u64) -> Answer<Vec<(u64, usize)>> {
    if count > 1024 {
        return Err(EINVAL);
    }
    let parts: Vec<(u64, usize)> = (0..count)
        .map(|index| get::<[u64; 2]>(at + 16 * index).map(|[start, bytes]| (start, bytes as usize)))
        .collect::<Answer<_>>()?;
    let total = parts.iter().try_fold(0usize, |sum, (_, bytes)| sum.checked_add(*bytes));
    total.filter(|&total| total <= isize::MAX as usize).ok_or(EINVAL)?;
    Ok(parts)
}

/// Reads a program's `struct timespec` as nanoseconds.
pub fn get_timespec(at: u64) -> Answer {
    let [s, ns]: [i64; 2] = get(at)?;
    if s < 0 || !(0..1_000_000_000).contains(&ns) {
        return Err(EINVAL);
    }
    Ok((s as u64).saturating_mul(1_000_000_000).saturating_add(ns as u64))
}

/// The end of a time-out. A null pointer means no time-out.
pub fn after_timespec(at: u64) -> Answer<Option<u64>> {
    if at == 0 { Ok(None) } else { get_timespec(at).map(|ns| Some(clock::now_ns().saturating_add(ns))) }
}

/// Converts bytes to text for messages, and replaces invalid UTF-8.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A name as `/proc` shows it: the `special` bytes become a backslash and three octal digits.
pub fn escaped(name: &[u8], special: &[u8]) -> Vec<u8> {
    let mut shown = Vec::new();
    for &byte in name {
        if special.contains(&byte) {
            shown.extend(alloc::format!("\\{byte:03o}").bytes());
        } else {
            shown.push(byte);
        }
    }
    shown
}
