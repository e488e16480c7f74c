//! System calls for the position, the space and the durability of open files.

use linux_raw_sys::general::{
    FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE, IN_MODIFY, O_RDONLY, O_WRONLY,
    POSIX_FADV_DONTNEED, POSIX_FADV_NOREUSE, SEEK_CUR, SEEK_DATA, SEEK_END, SEEK_HOLE, SEEK_SET, SYNC_FILE_RANGE_WRITE,
    SYNC_FILE_RANGE_WRITE_AND_WAIT,
};

use crate::arch::entry::Registers;
use crate::clock;
use crate::errno::{Answer, EFBIG, EINVAL, ENODEV, ENXIO, EOPNOTSUPP, ESPIPE};
use crate::fs::files::MOST_BYTES;
use crate::fs::{self, Change, TYPE, mode};
use crate::memory::frames::PAGE;
use crate::paths::contents;
use crate::process::descriptors::Files;

pub fn lseek(r: &mut Registers) -> Answer {
    let [descriptor, offset, whence, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    if whence as u32 > SEEK_HOLE {
        return Err(EINVAL);
    }
    let size = open.file.size().ok_or(ESPIPE)?;
    if open.attributes().mode & TYPE == mode::CHARACTER {
        return Ok(0); // `/dev/null` and similar files have no position.
    }
    let next = |has_data: bool| {
        let page = open.file.pages().ok_or(EINVAL)?.next(offset / PAGE, has_data);
        Ok(page.saturating_mul(PAGE).clamp(offset, size))
    };
    let to = match whence as u32 {
        SEEK_SET => Some(offset),
        SEEK_CUR => open.position.get().checked_add_signed(offset as i64),
        SEEK_END => size.checked_add_signed(offset as i64),
        _ if offset >= size => return Err(ENXIO),
        SEEK_DATA => Some(Some(next(true)?).filter(|&at| at < size).ok_or(ENXIO)?),
        _ => Some(next(false)?),
    };
    let to = to.filter(|&to| to <= MOST_BYTES).ok_or(EINVAL)?;
    open.position.set(to);
    Ok(to)
}

pub fn fallocate(r: &mut Registers) -> Answer {
    let [descriptor, how, offset, bytes, ..] = r.arguments();
    let (open, keeps_size) = (Files::get(descriptor)?, how as u32 & FALLOC_FL_KEEP_SIZE != 0);
    if offset > MOST_BYTES || bytes == 0 || bytes > MOST_BYTES {
        return Err(EINVAL);
    }
    let (clears, allocates) = match how as u32 & !FALLOC_FL_KEEP_SIZE {
        0 => (false, true),
        FALLOC_FL_PUNCH_HOLE if keeps_size => (true, false),
        FALLOC_FL_ZERO_RANGE => (true, true),
        _ => return Err(EOPNOTSUPP),
    };
    open.permit(O_WRONLY)?;
    let file = open.place();
    match file.kind() {
        mode::REGULAR => {}
        mode::FIFO => return Err(ESPIPE),
        _ => return Err(ENODEV),
    }
    let end = Some(offset + bytes).filter(|&end| end <= MOST_BYTES).ok_or(EFBIG)?;
    if !keeps_size {
        contents::permit_size(&file, end)?;
    }
    contents::clear_rights(&file)?;
    if clears {
        file.node.punch_hole(offset..end)?;
    }
    if allocates {
        file.node.allocate(offset..end)?;
    }
    let size = Some(end).filter(|&end| !keeps_size && end > file.node.attributes().size);
    if clears || size.is_some() {
        file.node.change(Change {
            size,
            grows_only: true,
            modified_ns: Some(clock::wall_ns()),
            ..Change::default()
        })?;
    }
    open.notify(IN_MODIFY);
    Ok(0)
}

fn sync_file(descriptor: u64, data: bool) -> Answer {
    let file = Files::get(descriptor)?.place();
    if matches!(file.kind(), mode::REGULAR | mode::DIRECTORY) { file.node.sync(data).map(|()| 0) } else { Err(EINVAL) }
}

pub fn fsync(r: &mut Registers) -> Answer {
    sync_file(r.rdi, false)
}

pub fn fdatasync(r: &mut Registers) -> Answer {
    sync_file(r.rdi, true)
}

pub fn sync_file_range(r: &mut Registers) -> Answer {
    let [descriptor, offset, bytes, flags, ..] = r.arguments();
    let file = Files::get(descriptor)?.place();
    if flags as u32 & !SYNC_FILE_RANGE_WRITE_AND_WAIT != 0 || offset.saturating_add(bytes) > MOST_BYTES {
        return Err(EINVAL);
    }
    if !matches!(file.kind(), mode::REGULAR | mode::DIRECTORY) {
        return Err(ESPIPE);
    }
    if flags as u32 & SYNC_FILE_RANGE_WRITE != 0 {
        file.node.write_out();
    }
    Ok(0)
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

/// Of all advice, only that to free cached pages is followed.
pub fn fadvise64(r: &mut Registers) -> Answer {
    let [descriptor, offset, bytes, advice, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    match open.attributes().mode & TYPE {
        mode::FIFO => Err(ESPIPE),
        _ if bytes > MOST_BYTES || advice as u32 > POSIX_FADV_NOREUSE => Err(EINVAL),
        mode::REGULAR if advice as u32 == POSIX_FADV_DONTNEED => {
            let (first, end) =
                (offset.div_ceil(PAGE), if bytes == 0 { u64::MAX } else { offset.saturating_add(bytes) / PAGE });
            open.file.pages().inspect(|pages| _ = pages.evict(first..end.max(first)));
            Ok(0)
        }
        _ => Ok(0),
    }
}

pub fn readahead(r: &mut Registers) -> Answer {
    /// More would push other files out of the cache.
    const MOST: u64 = 2 << 20;
    let [descriptor, offset, bytes, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    open.permit(O_RDONLY)?;
    if open.attributes().mode & TYPE != mode::REGULAR {
        return Err(EINVAL);
    }
    open.file.prepare(offset, bytes.min(MOST) as usize, false).map(|()| 0)
}
