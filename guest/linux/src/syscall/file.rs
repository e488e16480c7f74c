//! Opening, reading, writing and describing files.

use alloc::rc::Rc;
use core::cell::Cell;

use linux_raw_sys::general::{
    AT_FDCWD, O_CLOEXEC, O_CREAT, O_DIRECTORY, O_DSYNC, O_EXCL, O_NOFOLLOW, O_PATH, O_RDONLY, O_RDWR, O_SYNC,
    O_TMPFILE, O_TRUNC, O_WRONLY, SEEK_CUR, SEEK_DATA, SEEK_END, SEEK_HOLE, SEEK_SET,
};

use crate::arch::entry::Registers;
use crate::errno::{
    Answer, EBADF, EEXIST, EFBIG, EINVAL, EISDIR, ELOOP, ENOENT, ENOSPC, ENOTDIR, ENXIO, EOPNOTSUPP, ESPIPE,
};
use crate::fs::files::{Detached, Directory, File, MOST_BYTES, Open, Regular};
use crate::fs::{self, Change, Dentry, READ, TYPE, WRITE, mode};
use crate::ipc::pipe;
use crate::memory::user;
use crate::paths::{self, permission};
use crate::process::descriptors::Files;
use crate::syscall::attributes::size;
use crate::{clock, device, signal};

const HERE: u64 = AT_FDCWD as u64;

/// Limits a request to the maximum that Linux also transfers in one call.
fn limited(bytes: u64) -> usize {
    bytes.min(0x7fff_f000) as usize
}

pub fn read(r: &mut Registers) -> Answer {
    let [descriptor, buffer, bytes, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    read_into(&open, None, buffer, limited(bytes))
}

/// Reads into a program's buffer. Checks the buffer again at each attempt, because other threads run while the call
/// waits.
fn read_into(open: &Rc<Open>, at: Option<u64>, buffer: u64, bytes: usize) -> Answer {
    // Not all of a large buffer has to be in memory. The program's next call reads the rest.
    let bytes = bytes.min(1 << 20);
    open.permit(O_RDONLY)?;
    if open.file.queue().is_some() {
        let length = open.wait(false, || {
            let to = user::output(buffer, bytes)?;
            open.file.read(0, to)
        })?;
        return Ok(length as u64);
    }
    if open.file.as_any().is::<Regular>()
        && open.file.size().is_some_and(|size| at.unwrap_or(open.position.get()) >= size)
    {
        return Ok(0); // The buffer is not checked.
    }
    open.with_disk(at, bytes, false, || open.read(at, user::output(buffer, bytes)?)).map(|length| length as u64)
}

/// Makes written data durable before the call returns, if the file has `O_DSYNC` or `O_SYNC`.
pub fn durable(open: &Open, written: u64) -> Answer {
    match &open.dentry {
        Some(dentry) if open.flags.get() & O_DSYNC != 0 && written > 0 => {
            dentry.node.sync(open.flags.get() & O_SYNC != O_SYNC).map(|()| written)
        }
        _ => Ok(written),
    }
}

fn write_from(open: &Rc<Open>, at: Option<u64>, buffer: u64, bytes: usize) -> Answer {
    open.permit(O_WRONLY)?;
    if open.file.queue().is_some() {
        // Write everything, unless the file is non-blocking.
        let mut done = 0;
        while done < bytes || bytes == 0 {
            let part = (bytes - done).min(1 << 20);
            let written = open.wait(true, || open.file.write(0, user::input(buffer + done as u64, part)?));
            match written {
                Ok(length) => done += length,
                Err(error) if done == 0 => return Err(signal::writing_failed(error)),
                Err(_) => break,
            }
            if !open.waits() || bytes == 0 {
                break;
            }
        }
        return Ok(done as u64);
    }
    let mut done = 0;
    loop {
        let at = at.map(|at| at + done as u64);
        let mut part = (bytes - done).min(1 << 20);
        let written = loop {
            match open.with_disk(at, part, true, || open.write(at, user::input(buffer + done as u64, part)?)) {
                // A smaller part may still fit.
                Err(ENOSPC) if part > 1 => part /= 2,
                answer => break answer,
            }
        };
        match written {
            Ok(length) => done += length,
            Err(error) if done == 0 => return Err(error),
            Err(_) => break,
        }
        fs::volume::limit_dirty();
        if done == bytes || written == Ok(0) {
            break;
        }
    }
    durable(open, done as u64)
}

pub fn write(r: &mut Registers) -> Answer {
    let [descriptor, buffer, bytes, ..] = r.arguments();
    write_from(&Files::get(descriptor)?, None, buffer, limited(bytes))
}

fn positioned(descriptor: u64, offset: u64) -> Answer<Rc<Open>> {
    let open = Files::get(descriptor)?;
    open.file.size().ok_or(ESPIPE)?;
    if offset > MOST_BYTES { Err(EINVAL) } else { Ok(open) }
}

pub fn pread(r: &mut Registers) -> Answer {
    let [descriptor, buffer, bytes, offset, ..] = r.arguments();
    read_into(&positioned(descriptor, offset)?, Some(offset), buffer, limited(bytes))
}

pub fn pwrite(r: &mut Registers) -> Answer {
    let [descriptor, buffer, bytes, offset, ..] = r.arguments();
    write_from(&positioned(descriptor, offset)?, Some(offset), buffer, limited(bytes))
}

/// Calls `with` for each buffer, until one is not transferred completely.
pub fn each(vector: u64, count: u64, mut with: impl FnMut(u64, usize) -> Answer) -> Answer {
    let mut total = 0;
    for (start, bytes) in user::vector(vector, count)?.into_iter().filter(|(_, bytes)| *bytes > 0) {
        match with(start, bytes) {
            Ok(done) => {
                total += done;
                if done < bytes as u64 {
                    break;
                }
            }
            Err(error) if total == 0 => return Err(error),
            Err(_) => break,
        }
    }
    Ok(total)
}

pub fn readv(r: &mut Registers) -> Answer {
    let [descriptor, vector, count, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    let mut first = true;
    each(vector, count, |start, bytes| {
        // Only the first buffer may wait.
        if !core::mem::take(&mut first) && open.file.queue().is_some() && open.file.ready() & 1 == 0 {
            return Ok(0);
        }
        read_into(&open, None, start, bytes)
    })
}

pub fn writev(r: &mut Registers) -> Answer {
    let [descriptor, vector, count, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    each(vector, count, |start, bytes| write_from(&open, None, start, bytes))
}

pub fn preadv(r: &mut Registers) -> Answer {
    let [descriptor, vector, count, mut offset, ..] = r.arguments();
    let open = positioned(descriptor, offset)?;
    each(vector, count, |start, bytes| {
        let length = read_into(&open, Some(offset), start, bytes)?;
        offset += length;
        Ok(length)
    })
}

/// The flags of `preadv2` and `pwritev2`: whether to use the file's position, and whether to make written data durable.
fn vector_flags(r: &Registers) -> Answer<(bool, bool)> {
    /// `RWF_HIPRI`, which is ignored; `RWF_DSYNC` and `RWF_SYNC`.
    const URGENT: u32 = 1;
    const DURABLE: u32 = 2 | 4;
    let [.., offset, _, flags] = r.arguments();
    match flags as u32 & !URGENT {
        0 => Ok((offset == u64::MAX, false)),
        flags if flags & !DURABLE == 0 => Ok((offset == u64::MAX, true)),
        _ => Err(EOPNOTSUPP),
    }
}

pub fn preadv2(r: &mut Registers) -> Answer {
    let (here, _) = vector_flags(r)?;
    if here { readv(r) } else { preadv(r) }
}

pub fn pwritev2(r: &mut Registers) -> Answer {
    let (here, durable) = vector_flags(r)?;
    let written = if here { writev(r) } else { pwritev(r) }?;
    if durable {
        fsync(r)?;
    }
    Ok(written)
}

pub fn pwritev(r: &mut Registers) -> Answer {
    let [descriptor, vector, count, mut offset, ..] = r.arguments();
    let open = positioned(descriptor, offset)?;
    each(vector, count, |start, bytes| {
        let length = write_from(&open, Some(offset), start, bytes)?;
        offset += length;
        Ok(length)
    })
}

pub fn open(r: &mut Registers) -> Answer {
    let [path, flags, mode, ..] = r.arguments();
    open_path(HERE, path, flags as u32, mode as u32)
}

pub fn creat(r: &mut Registers) -> Answer {
    let [path, mode, ..] = r.arguments();
    open_path(HERE, path, O_CREAT | O_WRONLY | O_TRUNC, mode as u32)
}

pub fn openat(r: &mut Registers) -> Answer {
    let [directory, path, flags, mode, ..] = r.arguments();
    open_path(directory, path, flags as u32, mode as u32)
}

fn open_path(directory: u64, path: u64, flags: u32, permissions: u32) -> Answer {
    let path = user::path(path)?;
    let from = paths::start(directory, &path)?;
    if flags & O_TMPFILE == O_TMPFILE {
        let parent = paths::find(&from, &path, true)?;
        return Files::add(open_dentry(paths::create_nameless(&parent, permissions)?, flags & !O_TMPFILE)?);
    }
    let follow = flags & O_NOFOLLOW == 0 && flags & (O_CREAT | O_EXCL) != O_CREAT | O_EXCL;
    let found = loop {
        match paths::find(&from, &path, follow) {
            Ok(_) if flags & (O_CREAT | O_EXCL) == O_CREAT | O_EXCL => return Err(EEXIST),
            Err(ENOENT) if flags & O_CREAT != 0 => {
                match paths::create_at_target(&from, &path, paths::new(mode::REGULAR | permissions & 0o7777)) {
                    // Another thread has created it while this one waited for the disk.
                    Err(EEXIST) if flags & O_EXCL == 0 => {}
                    made => return Files::add(open_dentry(made?, flags & !O_TRUNC)?),
                }
            }
            found => break found?,
        }
    };
    let wanted = match flags & 3 {
        0 => READ,
        1 => WRITE,
        _ => READ | WRITE,
    };
    let kind = found.node.attributes().mode & TYPE;
    if flags & O_PATH == 0 {
        permission::permit(&*found.node, wanted)?;
        if kind == mode::DIRECTORY && (wanted & WRITE != 0 || flags & O_CREAT != 0) {
            return Err(EISDIR);
        }
    }
    if flags & O_DIRECTORY != 0 && kind != mode::DIRECTORY {
        return Err(ENOTDIR);
    }
    if kind == mode::LINK && flags & O_PATH == 0 {
        return Err(ELOOP);
    }
    Files::add(open_dentry(found, flags)?)
}

/// Creates a file in memory that is in no directory.
pub fn memfd_create(r: &mut Registers) -> Answer {
    const CLOSE_ON_EXEC: u64 = 1;
    let [name, flags, ..] = r.arguments();
    let name = [b"memfd:", user::path(name)?.as_slice()].concat();
    let place = Dentry::root(fs::memory::new(fs::system::NAMELESS, None, 0o700));
    place.node.create(&name, paths::new(mode::REGULAR | 0o777))?;
    let close = if flags & CLOSE_ON_EXEC != 0 { O_CLOEXEC } else { 0 };
    Files::add(open_dentry(place.child(&name)?, O_RDWR | close)?)
}

/// Opens a file that was found.
pub fn open_dentry(dentry: Rc<Dentry>, flags: u32) -> Answer<Rc<Open>> {
    let attributes = dentry.node.attributes();
    if let Some(Detached(file)) = dentry.node.as_any().downcast_ref() {
        return if attributes.mode & TYPE == mode::SOCKET { Err(ENXIO) } else { Ok(Open::new(file.clone(), flags)) };
    }
    let file: Rc<dyn File> = if let Some(made) = dentry.node.open(flags) {
        made?
    } else {
        match attributes.mode & TYPE {
            mode::DIRECTORY => Rc::new(Directory::new(dentry.clone())),
            mode::REGULAR => {
                if flags & O_TRUNC != 0 && flags & 3 != 0 {
                    dentry.node.change(Change {
                        size: Some(0),
                        modified_ns: Some(clock::wall_ns()),
                        ..Change::default()
                    })?;
                }
                Rc::new(Regular::new(&dentry.node).ok_or(ENXIO)?)
            }
            mode::CHARACTER => device::open(attributes.device, flags)?,
            mode::FIFO if flags & O_PATH == 0 => pipe::open(&attributes, flags)?,
            _ if flags & O_PATH != 0 => Rc::new(Directory::new(dentry.clone())),
            _ => return Err(ENXIO),
        }
    };
    Ok(Rc::new(Open { file, dentry: Some(dentry), flags: Cell::new(flags), position: Cell::new(0) }))
}

pub fn lseek(r: &mut Registers) -> Answer {
    let [descriptor, offset, whence, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    let size = open.file.size().ok_or(ESPIPE)?;
    if open.attributes().mode & TYPE == mode::CHARACTER {
        return Ok(0); // `/dev/null` and similar files have no position.
    }
    let base = match whence as u32 {
        SEEK_SET => 0,
        SEEK_CUR => open.position.get(),
        SEEK_END => size,
        // The whole file counts as data, with one hole at its end.
        SEEK_DATA if offset < size => 0,
        SEEK_HOLE if offset < size => {
            open.position.set(size);
            return Ok(size);
        }
        SEEK_DATA | SEEK_HOLE => return Err(ENXIO),
        _ => return Err(EINVAL),
    };
    let to = base.checked_add_signed(offset as i64).filter(|&to| to <= MOST_BYTES).ok_or(EINVAL)?;
    open.position.set(to);
    Ok(to)
}

pub fn fallocate(r: &mut Registers) -> Answer {
    let [descriptor, mode, offset, bytes, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    if mode & !1 != 0 {
        return Err(EOPNOTSUPP);
    }
    if offset > MOST_BYTES || bytes == 0 || bytes > MOST_BYTES {
        return Err(EINVAL);
    }
    if open.flags.get() & 3 == 0 {
        return Err(EBADF);
    }
    let end = offset.checked_add(bytes).filter(|&end| end <= MOST_BYTES).ok_or(EFBIG)?;
    let dentry = open.dentry.as_ref().ok_or(ESPIPE)?;
    open.file.prepare(offset, bytes as usize, true)?;
    if mode & 1 == 0 && end > dentry.node.attributes().size {
        dentry.node.change(size(end)?)?;
    }
    Ok(0)
}

pub fn fsync(r: &mut Registers) -> Answer {
    let open = Files::get(r.rdi)?;
    open.dentry.as_ref().ok_or(EINVAL)?.node.sync(false).map(|()| 0)
}

pub fn fdatasync(r: &mut Registers) -> Answer {
    let open = Files::get(r.rdi)?;
    open.dentry.as_ref().ok_or(EINVAL)?.node.sync(true).map(|()| 0)
}

pub fn sync(_: &mut Registers) -> Answer {
    // `sync` reports no errors. Programs that need them use `fsync`.
    let _ = fs::volume::sync();
    Ok(0)
}

pub fn syncfs(r: &mut Registers) -> Answer {
    Files::get(r.rdi)?;
    fs::volume::sync().map(|()| 0)
}

pub fn fadvise64(r: &mut Registers) -> Answer {
    Files::get(r.rdi)?.file.size().map(|_| 0).ok_or(ESPIPE)
}
