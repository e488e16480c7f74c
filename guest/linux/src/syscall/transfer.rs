//! Reading and writing.

use alloc::vec::Vec;

use linux_raw_sys::general::{
    IN_ACCESS, IN_MODIFY, O_APPEND, O_DSYNC, O_RDONLY, O_SYNC, O_WRONLY, RWF_APPEND, RWF_DSYNC, RWF_HIPRI, RWF_NOWAIT,
    RWF_SYNC,
};
use lockstep_heap::TryGrow;
use lockstep_runtime::safepoint;

use crate::arch::entry::Registers;
use crate::errno::{ABSENT, Answer, EAGAIN, EINVAL, ENOMEM, ENOSPC, EOPNOTSUPP, ESPIPE};
use crate::fs::files::{MOST_BYTES, Open, Regular};
use crate::memory::user;
use crate::paths::contents;
use crate::process::descriptors::Files;
use crate::process::usage;
use crate::{fs, signal};

/// The most bytes that Linux transfers in one call.
pub const MOST: usize = 0x7fff_f000;
/// The most bytes of a program's memory that are checked at once.
const PART: usize = 1 << 20;
/// The most bytes of several buffers that are joined. No datagram is larger.
const JOINED: usize = 256 << 10;

/// Buffers of a program: start and bytes.
type Buffers = [(u64, usize)];

/// One call.
struct Transfer<'a> {
    open: &'a Open,
    /// `None`: at the file's position, which then advances.
    at: Option<u64>,
    /// `RWF_…`
    flags: u32,
}

/// Calls `with` for one part of the buffers after the other, with the number of bytes before it, until it transfers
/// nothing. An error counts only if nothing was transferred.
fn each_part(buffers: &Buffers, mut with: impl FnMut(u64, usize, usize) -> Answer<usize>) -> Answer<usize> {
    let mut total = 0;
    for &(start, bytes) in buffers {
        let mut done = 0;
        while done < bytes {
            match with(start.wrapping_add(done as u64), (bytes - done).min(PART).min(MOST - total), total) {
                Err(error) if total == 0 => return Err(error),
                Ok(0) | Err(_) => return Ok(total),
                Ok(length) => (done, total) = (done + length, total + length),
            }
            if total == MOST {
                return Ok(total);
            }
            safepoint();
            crate::vitals::touch_watchdog();
        }
    }
    Ok(total)
}

/// The parts of the buffers that make up `most` bytes after the first `skip`.
fn window(buffers: &Buffers, mut skip: usize, mut most: usize) -> impl Iterator<Item = (u64, usize)> {
    buffers.iter().filter_map(move |&(start, bytes)| {
        let skipped = skip.min(bytes);
        let length = (bytes - skipped).min(most);
        (skip, most) = (skip - skipped, most - length);
        (length > 0).then_some((start.wrapping_add(skipped as u64), length))
    })
}

/// An empty buffer with room for this many bytes.
pub fn buffer(bytes: usize) -> Answer<Vec<u8>> {
    let mut all = Vec::new();
    all.try_grow_exact(bytes).map_err(|_| ENOMEM)?;
    Ok(all)
}

impl Transfer<'_> {
    fn wait<T>(&self, writes: bool, mut attempt: impl FnMut() -> Answer<T>) -> Answer<T> {
        if self.flags & RWF_NOWAIT != 0 { attempt() } else { self.open.wait(writes, attempt) }
    }

    /// The number of bytes to transfer.
    fn check(&self, buffers: &Buffers, access: u32) -> Answer<usize> {
        self.open.permit(access)?;
        let bytes = buffers.iter().map(|(_, bytes)| bytes).sum::<usize>().min(MOST);
        if self.at.is_some_and(|at| at + bytes as u64 > MOST_BYTES) { Err(EINVAL) } else { Ok(bytes) }
    }

    fn place(&self, done: usize) -> u64 {
        self.at.map_or(self.open.position.get(), |at| at + done as u64)
    }

    /// Calls `attempt` at the offset that `place` gives, with at most `bytes`, and again if it has needed the disk.
    /// Other threads may move the position and the end of the file meanwhile.
    fn with_disk(
        &self,
        write: bool,
        place: impl Fn() -> (u64, usize),
        attempt: impl Fn(u64, usize) -> Answer<usize>,
    ) -> Answer<usize> {
        loop {
            let (at, bytes) = place();
            match attempt(at, bytes) {
                Err(ABSENT) if self.flags & RWF_NOWAIT != 0 => return Err(EAGAIN),
                Err(ABSENT) => self.open.file.prepare(at, bytes, write)?,
                Ok(length) if self.at.is_none() => {
                    self.open.position.set(at.wrapping_add(length as u64));
                    return Ok(length);
                }
                answer => return answer,
            }
        }
    }

    fn read(&self, buffers: &Buffers) -> Answer {
        let (bytes, file) = (self.check(buffers, O_RDONLY)?, &self.open.file);
        let length = if file.queue().is_some() {
            self.read_stream(buffers, bytes)?
        } else if bytes == 0 {
            file.read(0, &mut [])?
        } else {
            let is_regular = file.as_any().is::<Regular>();
            each_part(buffers, |start, bytes, done| {
                let place = || {
                    // The part of a buffer that stays unused is not touched.
                    let at = self.place(done);
                    let left = file.size().filter(|_| is_regular).map_or(u64::MAX, |size| size.saturating_sub(at));
                    (at, left.min(bytes as u64) as usize)
                };
                self.with_disk(false, place, |at, bytes| file.read(at, user::output(start, bytes)?))
            })?
        };
        if length > 0 {
            self.open.notify(IN_ACCESS);
        }
        Ok(length as u64)
    }

    /// Reads once from a file without positions. Checks the buffers at each attempt, because other threads run while
    /// the call waits.
    fn read_stream(&self, buffers: &Buffers, bytes: usize) -> Answer<usize> {
        let file = &self.open.file;
        if let [(start, _)] = *buffers {
            return self.wait(false, || file.read(0, user::output(start, bytes.min(PART))?));
        }
        let mut joined = buffer(bytes.min(JOINED))?;
        joined.resize(bytes.min(JOINED), 0);
        let length = self.wait(false, || {
            window(buffers, 0, JOINED).try_for_each(|(start, bytes)| user::check(start, bytes, true))?;
            file.read(0, &mut joined)
        })?;
        window(buffers, 0, length)
            .try_fold(0, |done, (start, bytes)| Ok(done + user::put_bytes(start, bytes, &joined[done..])?))
    }

    fn write(&self, buffers: &Buffers) -> Answer {
        let (bytes, open) = (self.check(buffers, O_WRONLY)?, self.open);
        let length = if open.file.queue().is_some() {
            self.write_stream(buffers, bytes).map_err(signal::writing_failed)?
        } else {
            let regular = open.dentry.as_ref().filter(|_| bytes > 0 && open.file.as_any().is::<Regular>());
            regular.map_or(Ok(()), |file| contents::clear_rights(file))?;
            let appends = regular.is_some() && (open.flags.get() & O_APPEND != 0 || self.flags & RWF_APPEND != 0);
            let first = if appends { open.attributes().size } else { self.place(0) };
            let bytes = if regular.is_some() { contents::allowed_bytes(first, bytes)? } else { bytes };
            each_part(buffers, |start, part, done| {
                let mut part = part.min(bytes - done);
                let written = loop {
                    let place = || (if appends { open.attributes().size } else { self.place(done) }, part);
                    let write =
                        |at, part| if part == 0 { Ok(0) } else { open.file.write(at, user::input(start, part)?) };
                    match self.with_disk(true, place, write) {
                        // A smaller part may still fit.
                        Err(ENOSPC) if part > 1 => part /= 2,
                        answer => break answer,
                    }
                };
                fs::volume::limit_dirty();
                written
            })?
        };
        let asked = if self.flags & RWF_SYNC != 0 {
            O_SYNC
        } else if self.flags & RWF_DSYNC != 0 {
            O_DSYNC
        } else {
            0
        };
        written(open, length as u64, asked)
    }

    /// Writes everything to a file without positions, unless it is non-blocking. Several buffers are joined: they are
    /// one datagram, or one atomic write to a pipe.
    fn write_stream(&self, buffers: &Buffers, bytes: usize) -> Answer<usize> {
        let (file, mut done) = (&self.open.file, 0);
        let mut joined = buffer(if buffers.len() > 1 { bytes.min(JOINED) } else { 0 })?;
        loop {
            let written = self.wait(true, || {
                let (start, first) = window(buffers, done, PART).next().unwrap_or_default();
                if first >= (bytes - done).min(JOINED) {
                    return file.write(0, user::input(start, first)?);
                }
                joined.clear();
                for (start, bytes) in window(buffers, done, JOINED) {
                    joined.extend_from_slice(user::input(start, bytes)?);
                }
                file.write(0, &joined)
            });
            match written {
                Err(error) if done == 0 => return Err(error),
                Ok(length @ 1..) if done + length < bytes => done += length,
                last => return Ok(done + last.unwrap_or(0)),
            }
        }
    }
}

/// Ends a call that has written this many bytes. With `O_DSYNC` or `O_SYNC` in the file's flags or in `asked`, makes
/// them durable.
pub fn written(open: &Open, bytes: u64, asked: u32) -> Answer {
    let Some(dentry) = open.dentry.as_ref().filter(|_| bytes > 0) else { return Ok(bytes) };
    open.notify(IN_MODIFY);
    match (open.flags.get() | asked) & O_SYNC {
        0 => Ok(bytes),
        flags => dentry.node.sync(flags != O_SYNC).map(|()| bytes),
    }
}

fn transfer(descriptor: u64, buffers: &Buffers, at: Option<u64>, flags: u32, writes: bool) -> Answer {
    let open = Files::get(descriptor)?;
    if at.is_some_and(|at| at > MOST_BYTES) {
        return Err(EINVAL);
    }
    if at.is_some() && open.file.size().is_none() {
        return Err(ESPIPE);
    }
    // `RWF_HIPRI` is only a hint.
    if flags & !(RWF_HIPRI | RWF_DSYNC | RWF_SYNC | RWF_NOWAIT | RWF_APPEND) != 0 {
        return Err(EOPNOTSUPP);
    }
    let transfer = Transfer { open: &open, at, flags };
    let answer = if writes { transfer.write(buffers) } else { transfer.read(buffers) };
    if writes {
        usage::count_write(answer)
    } else {
        usage::count_read(answer)
    }
    answer
}

fn single(r: &Registers, positioned: bool, writes: bool) -> Answer {
    let [descriptor, buffer, bytes, offset, ..] = r.arguments();
    transfer(descriptor, &[(buffer, (bytes as usize).min(MOST))], positioned.then_some(offset), 0, writes)
}

fn vector(r: &Registers, positioned: bool, flags: u64, writes: bool) -> Answer {
    let [descriptor, vector, count, offset, ..] = r.arguments();
    let buffers = user::vector(vector, count)?;
    if buffers.iter().all(|(_, bytes)| *bytes == 0) {
        return Files::get(descriptor)?.permit(if writes { O_WRONLY } else { O_RDONLY }).map(|()| 0);
    }
    transfer(descriptor, &buffers, positioned.then_some(offset), flags as u32, writes)
}

pub fn read(r: &mut Registers) -> Answer {
    single(r, false, false)
}

pub fn write(r: &mut Registers) -> Answer {
    single(r, false, true)
}

pub fn pread(r: &mut Registers) -> Answer {
    single(r, true, false)
}

pub fn pwrite(r: &mut Registers) -> Answer {
    single(r, true, true)
}

pub fn readv(r: &mut Registers) -> Answer {
    vector(r, false, 0, false)
}

pub fn writev(r: &mut Registers) -> Answer {
    vector(r, false, 0, true)
}

pub fn preadv(r: &mut Registers) -> Answer {
    vector(r, true, 0, false)
}

pub fn pwritev(r: &mut Registers) -> Answer {
    vector(r, true, 0, true)
}

pub fn preadv2(r: &mut Registers) -> Answer {
    let [.., offset, _, flags] = r.arguments();
    vector(r, offset != u64::MAX, flags, false)
}

pub fn pwritev2(r: &mut Registers) -> Answer {
    let [.., offset, _, flags] = r.arguments();
    vector(r, offset != u64::MAX, flags, true)
}

/// Copies between buffers and a pipe, as `vmsplice` does.
pub fn with_pipe(open: &Open, buffers: &Buffers, waits: bool) -> Answer {
    let transfer = Transfer { open, at: None, flags: if waits { 0 } else { RWF_NOWAIT } };
    if open.permit(O_WRONLY).is_err() {
        return transfer.read(buffers);
    }
    // It waits only for the first room.
    let mut joined = buffer(transfer.check(buffers, O_WRONLY)?.min(JOINED))?;
    for (start, bytes) in window(buffers, 0, JOINED) {
        joined.extend_from_slice(user::input(start, bytes)?);
    }
    transfer.wait(true, || open.file.write(0, &joined)).map(|length| length as u64).map_err(signal::writing_failed)
}
