//! Watches the disk of an agent's directory.

use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The label that an agent gives its host while its disk is sick. Its value is the [`Sickness`].
pub(super) const LABEL: &str = "sick-disk";

/// Time between two probes.
const PAUSE: Duration = Duration::from_secs(2);
/// A disk is hung if a probe takes this long.
const HUNG: Duration = Duration::from_secs(3);

/// What is wrong with a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Sickness {
    #[error("full")]
    Full,
    #[error("hung")]
    Hung,
    #[error("failing")]
    Failing,
}

#[derive(Default)]
struct Probes {
    last: Option<Sickness>,
    /// When the probe began that is under way.
    began: Option<Instant>,
}

/// A thread that writes to the disk now and then, until this is dropped.
pub(super) struct Disk(Arc<Mutex<Probes>>);

impl Disk {
    pub(super) fn watch(directory: PathBuf) -> io::Result<Self> {
        let probes = Arc::new(Mutex::new(Probes::default()));
        let watched = Arc::downgrade(&probes);
        std::thread::Builder::new().name("disk".into()).spawn(move || {
            while let Some(probes) = watched.upgrade() {
                let probes = || probes.lock().unwrap_or_else(PoisonError::into_inner);
                probes().began = Some(Instant::now());
                let last = probe(&directory).err().map(|error| match error.kind() {
                    ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Sickness::Full,
                    _ => Sickness::Failing,
                });
                *probes() = Probes { last, began: None };
                std::thread::sleep(PAUSE);
            }
        })?;
        Ok(Disk(probes))
    }

    pub(super) fn sickness(&self) -> Option<Sickness> {
        let probes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if probes.began.is_some_and(|began| began.elapsed() >= HUNG) { Some(Sickness::Hung) } else { probes.last }
    }
}

fn probe(directory: &Path) -> io::Result<()> {
    let mut file = tempfile::tempfile_in(directory)?;
    file.write_all(&[1; 16 << 10])?;
    file.sync_data()
}
