//! Calls that copy from one file to another.

use alloc::vec::Vec;

use linux_raw_sys::general::{O_APPEND, O_RDONLY, O_WRONLY};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EAGAIN, EBADF, EINVAL, ESPIPE};
use crate::fs::files::{MOST_BYTES, Open, Regular};
use crate::ipc::pipe::End;
use crate::memory::user;
use crate::process::descriptors::Files;
use crate::syscall::file;
use crate::{sched, signal};

/// Copies up to `bytes` from one file to another. Stops early at the end of the source, or if the target takes no more.
fn copy(from: &Open, mut at: u64, out: &Open, mut out_at: Option<u64>, bytes: u64) -> Answer {
    let size = from.file.size().ok_or(EINVAL)?;
    let mut part = alloc::vec![0; 64 << 10];
    let mut total = 0;
    while total < bytes && at < size {
        let wanted = part.len().min((bytes - total) as usize);
        let length = from.with_disk(Some(at), wanted, false, || from.read(Some(at), &mut part[..wanted]))?;
        let mut done = 0;
        while done < length {
            match out.with_disk(out_at, length - done, true, || out.write(out_at, &part[done..length])) {
                Ok(written) => {
                    done += written;
                    out_at = out_at.map(|at| at + written as u64);
                }
                Err(error) if total == 0 && done == 0 => return Err(signal::writing_failed(error)),
                Err(_) => break,
            }
            if !out.waits() {
                break;
            }
        }
        (at, total) = (at + done as u64, total + done as u64);
        if done < length || length == 0 {
            break;
        }
    }
    file::durable(out, total)
}

/// The offset at which a call begins: its argument, or the file's position if that is a null pointer.
fn offset_of(open: &Open, offset: u64) -> Answer {
    let at = user::get_option::<u64>(offset)?.unwrap_or(open.position.get());
    if at > MOST_BYTES { Err(EINVAL) } else { Ok(at) }
}

/// Advances the argument or the file's position.
fn move_offset(open: &Open, offset: u64, bytes: u64) -> Answer<()> {
    let to = offset_of(open, offset)? + bytes;
    if offset != 0 {
        return user::put(offset, to);
    }
    open.position.set(to);
    Ok(())
}

pub fn sendfile(r: &mut Registers) -> Answer {
    let [out, from, offset, bytes, ..] = r.arguments();
    let (out, from) = (Files::get(out)?, Files::get(from)?);
    let total = copy(&from, offset_of(&from, offset)?, &out, None, bytes)?;
    move_offset(&from, offset, total)?;
    Ok(total)
}

pub fn copy_file_range(r: &mut Registers) -> Answer {
    let [from, from_offset, to, to_offset, bytes, flags] = r.arguments();
    let (from, to) = (Files::get(from)?, Files::get(to)?);
    if flags != 0 {
        return Err(EINVAL);
    }
    let both = [&from, &to].map(|open| open.file.as_any().is::<Regular>());
    if both != [true; 2] {
        return Err(EINVAL);
    }
    if to.flags.get() & O_APPEND != 0 {
        return Err(EBADF);
    }
    let total = copy(&from, offset_of(&from, from_offset)?, &to, Some(offset_of(&to, to_offset)?), bytes)?;
    move_offset(&from, from_offset, total)?;
    move_offset(&to, to_offset, total)?;
    Ok(total)
}

/// Moves bytes from or to a pipe.
pub fn splice(r: &mut Registers) -> Answer {
    const DO_NOT_WAIT: u64 = 2;
    const KNOWN: u64 = 0xf;
    let [from, from_offset, to, to_offset, bytes, flags] = r.arguments();
    if flags & !KNOWN != 0 {
        return Err(EINVAL);
    }
    if bytes == 0 {
        return Ok(0);
    }
    let (from, to) = (Files::get(from)?, Files::get(to)?);
    from.permit(O_RDONLY)?;
    to.permit(O_WRONLY)?;
    let [source, sink] = [&from, &to].map(|open| open.file.as_any().downcast_ref::<End>());
    if source.is_some() && from_offset != 0 || sink.is_some() && to_offset != 0 {
        return Err(ESPIPE);
    }
    let same = source.zip(sink).is_some_and(|(source, sink)| source.is_same_pipe(sink));
    if source.is_none() && sink.is_none() || same || to.flags.get() & O_APPEND != 0 {
        return Err(EINVAL);
    }
    let (at, to_at) = (offset_of(&from, from_offset)?, offset_of(&to, to_offset)?);
    // Check the room in the target before the read, so that no bytes are lost. No other thread runs in between.
    let attempt = || {
        let mut part = alloc::vec![0; sink.map_or(64 << 10, End::room).min(bytes as usize)];
        if part.is_empty() {
            return Err(EAGAIN);
        }
        let read = |part: &mut [u8]| match source {
            Some(source) => source.take(part, true).map(|taken| taken.length),
            None => from.file.read(at, part),
        };
        let length = from.with_disk(Some(at), part.len(), false, || read(&mut part))?;
        if length == 0 {
            return Ok(0);
        }
        let written = to.with_disk(Some(to_at), length, true, || to.file.write(to_at, &part[..length]))?;
        if let Some(source) = source {
            source.take(&mut part[..written], false)?;
        }
        Ok(written)
    };
    let moved = if flags & DO_NOT_WAIT == 0 && from.waits() && to.waits() {
        let queues: Vec<_> = [&from, &to].into_iter().filter_map(|open| open.file.queue()).collect();
        let possible = || match attempt() {
            Err(EAGAIN) => None,
            answer => Some(answer),
        };
        sched::wait(&queues, None, possible)?.unwrap_or(Err(EAGAIN))
    } else {
        attempt()
    };
    let moved = moved.map_err(signal::writing_failed)? as u64;
    move_offset(&from, from_offset, moved)?;
    move_offset(&to, to_offset, moved)?;
    Ok(moved)
}
