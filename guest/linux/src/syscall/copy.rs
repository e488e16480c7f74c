//! Calls that copy from one file to another.

use alloc::vec::Vec;

use linux_raw_sys::general::{
    IN_ACCESS, O_APPEND, O_RDONLY, O_WRONLY, POLLERR, SPLICE_F_GIFT, SPLICE_F_MORE, SPLICE_F_MOVE, SPLICE_F_NONBLOCK,
};
use lockstep_runtime::safepoint;

use crate::arch::entry::Registers;
use crate::errno::{ABSENT, Answer, EAGAIN, EBADF, EINVAL, EISDIR, EOVERFLOW, EPIPE, ESPIPE};
use crate::fs::files::{File, MOST_BYTES, Open, Regular};
use crate::fs::{self, TYPE, mode};
use crate::ipc::pipe::End;
use crate::memory::user;
use crate::paths::contents;
use crate::process::descriptors::Files;
use crate::process::usage;
use crate::syscall::transfer::{self, MOST};
use crate::{sched, signal};

/// The most bytes that are copied at once.
const PART: usize = 64 << 10;

fn part(bytes: usize) -> Answer<Vec<u8>> {
    let mut part = transfer::buffer(bytes.min(PART))?;
    part.resize(bytes.min(PART), 0);
    Ok(part)
}

/// Prepares a write of up to `bytes` at `at`, and returns how many are allowed.
fn begin_write(to: &Open, at: u64, bytes: u64) -> Answer<usize> {
    let bytes = bytes.min(MOST as u64) as usize;
    let Some(file) = to.dentry.as_ref().filter(|_| bytes > 0 && to.file.as_any().is::<Regular>()) else {
        return Ok(bytes);
    };
    contents::clear_rights(file)?;
    contents::allowed_bytes(at, bytes)
}

/// Copies up to `bytes` from one file to another. Stops early at the end of the source, or if the target takes no more.
fn copy(from: &Open, at: u64, out: &Open, out_at: Option<u64>, bytes: u64) -> Answer {
    let bytes = begin_write(out, out_at.unwrap_or(out.position.get()), bytes)?;
    let (mut part, mut total) = (part(bytes)?, 0);
    let mut copy_all = || {
        while total < bytes {
            let (at, wanted) = (Some(at + total as u64), part.len().min(bytes - total));
            let length = from.with_disk(at, wanted, false, || from.read(at, &mut part[..wanted]))?;
            let mut rest = &part[..length];
            while !rest.is_empty() {
                let at = out_at.map(|at| at + total as u64);
                let written = out.with_disk(at, rest.len(), true, || out.write(at, rest))?;
                (total, rest) = (total + written, &rest[written..]);
            }
            if length == 0 {
                break;
            }
            fs::volume::limit_dirty();
            safepoint();
            crate::vitals::touch_watchdog();
        }
        Ok(())
    };
    match (copy_all(), total) {
        (Err(error), 0) => return Err(signal::writing_failed(error)),
        (_, 1..) => from.notify(IN_ACCESS),
        _ => {}
    }
    usage::count_read(Ok(total as u64));
    usage::count_write(Ok(total as u64));
    transfer::written(out, total as u64, 0)
}

/// The offset at which a call begins: its argument, or the file's position if that is a null pointer.
fn offset_of(open: &Open, offset: u64) -> Answer {
    let at = user::get_option::<u64>(offset)?.unwrap_or(open.position.get());
    if at > MOST_BYTES { Err(EINVAL) } else { Ok(at) }
}

/// Sets the argument or the file's position.
fn move_offset(open: &Open, offset: u64, to: u64) -> Answer<()> {
    if offset != 0 {
        return user::put(offset, to);
    }
    open.position.set(to);
    Ok(())
}

/// Whether `splice` and `sendfile` can use a file.
fn has_bytes(open: &Open) -> bool {
    matches!(open.attributes().mode & TYPE, mode::REGULAR | mode::FIFO | mode::SOCKET | mode::CHARACTER)
}

pub fn sendfile(r: &mut Registers) -> Answer {
    let [out, from, offset, bytes, ..] = r.arguments();
    let (out, from) = (Files::get(out)?, Files::get(from)?);
    from.permit(O_RDONLY)?;
    out.permit(O_WRONLY)?;
    if from.file.size().is_none() {
        return Err(if offset == 0 { EINVAL } else { ESPIPE });
    }
    if !has_bytes(&from) || !has_bytes(&out) || out.flags.get() & O_APPEND != 0 && out.file.size().is_some() {
        return Err(EINVAL);
    }
    let at = offset_of(&from, offset)?;
    user::check(offset, if offset == 0 { 0 } else { 8 }, true)?;
    let total = copy(&from, at, &out, None, bytes)?;
    move_offset(&from, offset, at + total).map(|()| total)
}

pub fn copy_file_range(r: &mut Registers) -> Answer {
    let [from, from_offset, to, to_offset, bytes, flags] = r.arguments();
    let (from, to) = (Files::get(from)?, Files::get(to)?);
    let (source, target) = (from.attributes(), to.attributes());
    if flags as u32 == 0 && [source, target].iter().any(|file| file.mode & TYPE == mode::DIRECTORY) {
        return Err(EISDIR);
    }
    if flags as u32 != 0 || ![&from, &to].iter().all(|open| open.file.as_any().is::<Regular>()) {
        return Err(EINVAL);
    }
    if from.permit(O_RDONLY).is_err() || to.permit(O_WRONLY).is_err() || to.flags.get() & O_APPEND != 0 {
        return Err(EBADF);
    }
    let (at, to_at) = (offset_of(&from, from_offset)?, offset_of(&to, to_offset)?);
    at.max(to_at).checked_add(bytes).ok_or(EOVERFLOW)?;
    let bytes = bytes.min(source.size.saturating_sub(at));
    if source.id() == target.id() && at.abs_diff(to_at) < bytes {
        return Err(EINVAL);
    }
    let total = copy(&from, at, &to, Some(to_at), bytes)?;
    move_offset(&from, from_offset, at + total)?;
    move_offset(&to, to_offset, to_at + total).map(|()| total)
}

/// Checks the flags of `splice` and its relatives. Returns whether the call may wait. The others are only hints.
fn may_wait(flags: u64) -> Answer<bool> {
    match flags as u32 & !(SPLICE_F_MOVE | SPLICE_F_MORE | SPLICE_F_GIFT) {
        0 => Ok(true),
        SPLICE_F_NONBLOCK => Ok(false),
        _ => Err(EINVAL),
    }
}

fn pipe_of(open: &Open) -> Option<&End> {
    open.file.as_any().downcast_ref()
}

/// Copies what is there, and fits, between two files of which at least one is a pipe. `keeps`: the bytes also stay in
/// the source.
fn pass(from: (&Open, u64), to: (&Open, u64), bytes: usize, waits: bool, keeps: bool) -> Answer {
    let ((from, at), (to, to_at)) = (from, to);
    let (source, sink) = (pipe_of(from), pipe_of(to));
    let same = source.zip(sink).is_some_and(|(source, sink)| source.is_same_pipe(sink));
    if source.is_none() && sink.is_none() || same || !has_bytes(from) || !has_bytes(to) {
        return Err(EINVAL);
    }
    let mut part = part(bytes)?;
    // No other thread may run between the check of the room, the read and the write, or bytes would be lost or
    // doubled. So an attempt that has needed the disk begins again.
    let mut attempt = || loop {
        if sink.is_some_and(|sink| sink.ready() & POLLERR != 0) {
            return Err(EPIPE);
        }
        let room = sink.map_or(PART, End::room).min(part.len());
        let read = match source {
            _ if room == 0 => Err(EAGAIN),
            Some(source) => source.take(&mut part[..room], true),
            None => from.file.read(at, &mut part[..room]),
        };
        match read {
            Err(ABSENT) => from.file.prepare(at, room, false)?,
            Ok(length @ 1..) => match to.file.write(to_at, &part[..length]) {
                Err(ABSENT) => to.file.prepare(to_at, length, true)?,
                Ok(written) if !keeps => {
                    source.map(|source| source.take(&mut part[..written], false)).transpose()?;
                    return Ok(written);
                }
                answer => return answer,
            },
            answer => return answer,
        }
    };
    let moved = if waits && from.waits() && to.waits() {
        let queues: Vec<_> = [from, to].into_iter().filter_map(|open| open.file.queue()).collect();
        sched::wait(&queues, None, || Some(attempt()).filter(|answer| *answer != Err(EAGAIN)))?.unwrap_or(Err(EAGAIN))
    } else {
        attempt()
    };
    let moved = moved.map_err(signal::writing_failed)? as u64;
    if moved > 0 {
        from.notify(IN_ACCESS);
    }
    fs::volume::limit_dirty();
    transfer::written(to, moved, 0)
}

/// Moves bytes from or to a pipe.
pub fn splice(r: &mut Registers) -> Answer {
    let [from, from_offset, to, to_offset, bytes, flags] = r.arguments();
    if bytes == 0 {
        return Ok(0);
    }
    let (waits, from, to) = (may_wait(flags)?, Files::get(from)?, Files::get(to)?);
    from.permit(O_RDONLY)?;
    to.permit(O_WRONLY)?;
    for (open, offset) in [(&from, from_offset), (&to, to_offset)] {
        if offset != 0 && open.file.size().is_none() {
            return Err(if pipe_of(open).is_some() { ESPIPE } else { EINVAL });
        }
    }
    if to.flags.get() & O_APPEND != 0 && pipe_of(&to).is_none() {
        return Err(EINVAL);
    }
    let (at, to_at) = (offset_of(&from, from_offset)?, offset_of(&to, to_offset)?);
    let moved = pass((&from, at), (&to, to_at), begin_write(&to, to_at, bytes)?, waits, false)?;
    move_offset(&from, from_offset, at + moved)?;
    move_offset(&to, to_offset, to_at + moved).map(|()| moved)
}

/// Copies bytes from one pipe to another, and leaves them in the first.
pub fn tee(r: &mut Registers) -> Answer {
    let [from, to, bytes, flags, ..] = r.arguments();
    let waits = may_wait(flags)?;
    if bytes == 0 {
        return Ok(0);
    }
    let (from, to) = (Files::get(from)?, Files::get(to)?);
    from.permit(O_RDONLY)?;
    to.permit(O_WRONLY)?;
    pipe_of(&from).and(pipe_of(&to)).ok_or(EINVAL)?;
    pass((&from, 0), (&to, 0), bytes as usize, waits, true)
}

/// Copies between a program's memory and a pipe.
pub fn vmsplice(r: &mut Registers) -> Answer {
    let [descriptor, vector, count, flags, ..] = r.arguments();
    let (waits, open) = (may_wait(flags)?, Files::get(descriptor)?);
    let buffers = user::vector(vector, count)?;
    pipe_of(&open).ok_or(EBADF)?;
    transfer::with_pipe(&open, &buffers, waits)
}
