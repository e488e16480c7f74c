//! Copies a part of one file to another. File systems with reflinks share the blocks instead.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;

use nix::libc;
use rustix::fs::copy_file_range;

use super::file::Part;

/// Writes a part of `from` at the position of `to`. Fails if `from` ends before.
pub(crate) fn append(from: &File, Range { mut start, end }: Range<u64>, mut to: &File) -> io::Result<()> {
    while start < end {
        let left = end - start;
        // Linux refuses between most file systems. A real error occurs again in the plain copy.
        if !matches!(copy_file_range(from, Some(&mut start), to, None, left as usize), Ok(1..)) {
            let mut rest = io::BufReader::with_capacity(left.min(256 << 10) as usize, Part::new(from, start, left));
            let is_whole = io::copy(&mut rest, &mut to)? == left;
            return if is_whole { Ok(()) } else { Err(io::Error::other("a file became shorter while it was read")) };
        }
    }
    Ok(())
}

/// Lets the disk begin to write what a file has so far, so that a later flush has less to wait for. That reports errors.
pub(crate) fn begin_write_back(file: &File) {
    // SAFETY: the call takes only integers, and the descriptor is open.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}
