//! Disk images and ports for simulated hosts.
#![allow(dead_code, reason = "each test uses its part")]

use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use lockstep_hypervisor::disk::DiskError;
use lockstep_hypervisor::disk::open::Owner;
use lockstep_hypervisor::disk::port::DiskPort;
use lockstep_hypervisor::disk::spec::DiskSpec;
use lockstep_hypervisor::execution::Disk;
use lockstep_machine::machine::blocks::{Completions, Requests};

/// The longest time to wait for an expected event.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a sparse image with `sectors` sectors. It is in the build directory, because some memory file systems do not
/// support O_DIRECT.
pub fn image(directory: &Path, name: &str, sectors: u64) -> PathBuf {
    let path = directory.join(name);
    std::fs::File::create(&path).unwrap().set_len(sectors * 512).unwrap();
    path
}

pub fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

pub fn spec(path: &Path, settings: &str) -> DiskSpec {
    format!("{}{settings}", path.display()).parse().unwrap()
}

/// A port, and a signal for finished requests.
pub struct Host {
    pub port: Arc<DiskPort>,
    signs: Arc<(Mutex<u64>, Condvar)>,
}

impl Host {
    pub fn open(path: &Path, settings: &str) -> Result<Self, DiskError> {
        let port = DiskPort::open(&spec(path, settings), Owner::Pair("vm"), &|_| false)?;
        let signs: Arc<(Mutex<u64>, Condvar)> = Arc::default();
        let sign = signs.clone();
        port.set_waker(Box::new(move || {
            *sign.0.lock().unwrap() += 1;
            sign.1.notify_all();
        }));
        Ok(Host { port, signs })
    }

    /// Whether a configured backup refuses to follow without a copy of the primary's image.
    pub fn needs_copy(&self) -> bool {
        self.port.resubmit(Requests::new());
        matches!(self.port.broken(), Some(DiskError::NotACopy { .. }))
    }

    /// Waits for completions, and gives them to the guest.
    pub fn wait(&self) -> Completions {
        let completions = self.take();
        self.port.completed(0, &completions);
        completions
    }

    /// Waits for completions, and takes them. The guest does not have them yet.
    pub fn take(&self) -> Completions {
        loop {
            let seen = *self.signs.0.lock().unwrap();
            if let Some(completions) = self.port.take() {
                return completions;
            }
            let signs = self.signs.0.lock().unwrap();
            let (_signs, result) = self.signs.1.wait_timeout_while(signs, TIMEOUT, |signs| *signs == seen).unwrap();
            assert!(!result.timed_out(), "nothing is done, and nobody says why: {:?}", self.port.counters());
        }
    }
}
