//! Whether a process uses a root image. Machines of every release keep theirs open, so that is what counts.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use nix::errno::Errno;
use nix::libc;

use super::file::naming;

/// `libc` lacks it.
const F_SETSIG: libc::c_int = 10;

static KEPT: Mutex<BTreeMap<PathBuf, File>> = Mutex::new(BTreeMap::new());

/// Keeps a file open, if it exists, until this process ends or [releases](release) it.
pub(crate) fn keep_open(path: PathBuf) {
    if let Ok(file) = File::open(&path) {
        KEPT.lock().unwrap_or_else(PoisonError::into_inner).insert(path, file);
    }
}

pub(crate) fn release(path: &Path) {
    KEPT.lock().unwrap_or_else(PoisonError::into_inner).remove(path);
}

/// Whether any process has this file open or mapped. Linux refuses a write lease then, also for a process that `/proc`
/// does not show.
pub(crate) fn is_open(path: &Path) -> io::Result<bool> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        opened => opened.map_err(|error| naming(path, error))?,
    };
    // SAFETY: both commands take an integer, and the descriptor is open.
    let set = |command, value: libc::c_int| Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), command, value) });
    // Whoever opens the file during the lease causes a signal. Unlike SIGIO, this one is ignored.
    match set(F_SETSIG, libc::SIGURG).and_then(|_| set(libc::F_SETLEASE, libc::F_WRLCK)) {
        Ok(_) => Ok(false),
        Err(Errno::EAGAIN) => Ok(true),
        Err(error) => Err(io::Error::other(format!("cannot tell whether {} is in use: {error}", path.display()))),
    }
}
