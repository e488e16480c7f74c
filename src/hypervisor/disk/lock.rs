//! Locks an image against other VMs and processes.
//!
//! The locks are open file description locks on bytes far beyond the end of the image. They end with the process that
//! holds them, and network file systems support them.
//!
//! Each VM name has a byte of its own. A host of a pair that shares its image holds a read lock on that byte, so the
//! other host of the same VM can lock it too. A process that needs the image exclusively holds a write lock on all the
//! bytes. A process that only reads holds a read lock on a byte for readers. Each process takes its own lock first and
//! then checks for other locks. So if two processes come at once, at least one sees the other.

use std::fs::File;
use std::io;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

/// How a process holds an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold<'a> {
    /// Exclusively.
    Alone,
    /// Together with other hosts of the VM with this name.
    With(&'a str),
    /// Read-only, together with any number of other readers.
    Reading,
}

/// The first byte of the locks, beyond the end of any image.
const BASE: i64 = 0x6c6f_636b_0000_0000;
/// The number of bytes for VM names. The byte after them is for readers.
const NAMES: i64 = 1 << 30;

fn range(kind: i32, from: i64, to: i64) -> libc::flock {
    libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: BASE + from,
        l_len: to - from,
        l_pid: 0,
    }
}

/// A lock on a file, until this is dropped.
#[derive(Debug)]
pub struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        // To close the file is not enough: a child process has it, too, until it starts its program.
        let _ = set(&self.0, range(libc::F_UNLCK, 0, NAMES + 1));
    }
}

/// Locks a file. `None`: another process holds a conflicting lock.
pub fn lock(file: File, hold: Hold) -> io::Result<Option<Lock>> {
    let lock = Lock(file);
    Ok(take(&lock.0, hold)?.then_some(lock))
}

fn take(file: &File, hold: Hold) -> io::Result<bool> {
    let own = match hold {
        Hold::Alone => return set(file, range(libc::F_WRLCK, 0, NAMES + 1)),
        Hold::With(name) => (xxhash_rust::xxh3::xxh3_64(name.as_bytes()) % NAMES as u64) as i64,
        Hold::Reading => NAMES,
    };
    Ok(set(file, range(libc::F_RDLCK, own, own + 1))? && is_free(file, 0, own)? && is_free(file, own + 1, NAMES + 1)?)
}

fn set(file: &File, range: libc::flock) -> io::Result<bool> {
    match fcntl(file, FcntlArg::F_OFD_SETLK(&range)) {
        Ok(_) => Ok(true),
        Err(nix::Error::EAGAIN | nix::Error::EACCES) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

fn is_free(file: &File, from: i64, to: i64) -> io::Result<bool> {
    if from == to {
        return Ok(true);
    }
    let mut range = range(libc::F_WRLCK, from, to);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut range))?;
    Ok(range.l_type == libc::F_UNLCK as i16)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn open(path: &Path, hold: Hold) -> Option<Lock> {
        let file = File::options().read(true).write(hold != Hold::Reading).open(path).unwrap();
        lock(file, hold).unwrap()
    }

    #[test]
    fn a_child_process_does_not_prolong_a_lock() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let held = open(file.path(), Hold::Alone).unwrap();
        // Like the copy of a process that was just forked.
        let _copy = held.0.try_clone().unwrap();
        assert!(open(file.path(), Hold::Alone).is_none());
        drop(held);
        assert!(open(file.path(), Hold::Alone).is_some());
    }

    #[test]
    fn hosts_of_one_vm_share_an_image_and_nobody_else_does() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path();
        let first = open(path, Hold::With("a")).unwrap();
        let second = open(path, Hold::With("a")).unwrap();
        assert!(open(path, Hold::With("b")).is_none());
        assert!(open(path, Hold::Alone).is_none());
        assert!(open(path, Hold::Reading).is_none());
        drop((first, second));
        let alone = open(path, Hold::Alone).unwrap();
        assert!(open(path, Hold::With("a")).is_none() && open(path, Hold::Alone).is_none());
        assert!(open(path, Hold::Reading).is_none());
        drop(alone);
        let readers = (open(path, Hold::Reading).unwrap(), open(path, Hold::Reading).unwrap());
        assert!(open(path, Hold::With("a")).is_none() && open(path, Hold::Alone).is_none());
        drop(readers);
        assert!(open(path, Hold::With("b")).is_some());
    }
}
