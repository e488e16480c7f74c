//! What only a host itself can observe: whether its disks complete writes, why its processes end, and whom it reaches.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// A disk that has not completed a write in this time is reported as hung.
pub const DISK_TIMEOUT: Duration = Duration::from_secs(3);

/// A disk with fewer free bytes is reported as full, although it may take the probe's small write.
const LEAST_FREE_BYTES: u64 = 4 << 20;

/// The most characters of an error that are reported.
const MAX_ERROR_CHARS: usize = 1000;

/// The report of a host's daemon or agent. It is sent as JSON, so later releases can add to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    /// The disks of its data directories.
    pub disks: Vec<Disk>,
    /// The processes that it has to start again.
    pub failures: Vec<Failure>,
    /// The other machines of its cluster to which it cannot connect.
    pub unreachable: Vec<String>,
    /// Whether its arbiter's disk is an earlier image, and has not caught up.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_outdated_arbiter: bool,
    /// The host's failure in the trial of replay.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_trial: Option<FailedTrial>,
}

/// A back end of this host has failed the trial of replay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailedTrial {
    /// The back end's name.
    pub backend: String,
    /// What went wrong, in one line.
    pub reason: String,
    /// The file for a bug report, unless that could not be written.
    pub file: Option<String>,
    /// Whether new VMs use `process` instead.
    pub falls_back: bool,
}

impl std::fmt::Display for FailedTrial {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let FailedTrial { backend, reason, file, falls_back } = self;
        let consequence = match falls_back {
            true => "new VMs use the back end `process`",
            false => "a standby there may not be able to take over",
        };
        write!(f, "the back end `{backend}` has failed the trial of replay ({reason}), so {consequence}. ")?;
        match file {
            Some(file) => write!(f, "Please report this as a bug, with the file {file}"),
            None => f.write_str("Please report this as a bug, with the output of `lockstep doctor --json`"),
        }
    }
}

/// The answer of a machine's daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Daemon {
    /// By how many seconds its clock differs from this computer's.
    pub clock_difference_s: u64,
    /// The daemon's report. It is empty if the answer cannot be read.
    pub report: HostReport,
}

/// The file system of a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Disk {
    /// The directory.
    pub path: String,
    /// Why it cannot be relied on. `None`: it has just completed a write.
    pub fault: Option<DiskFault>,
    /// The disk's size. `None`: it is unknown.
    pub size_bytes: Option<u64>,
    /// What is left of it, as `df` shows it.
    pub available_bytes: Option<u64>,
    /// Whether the disk is [full](DiskFault::Full) only because it has no inodes left.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_inodes: bool,
}

/// What is wrong with a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum DiskFault {
    /// The disk has no room.
    Full,
    /// A write does not complete.
    Hung {
        /// How long the write has waited, if that is known.
        seconds: Option<u64>,
    },
    /// A write has failed.
    Failing {
        /// The error.
        error: String,
    },
}

/// A process that a daemon or an agent keeps running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Service {
    /// `lockstep cluster start`.
    Daemon,
    /// `lockstep arbiter`.
    Arbiter,
    /// `lockstep agent`.
    Agent,
    /// `lockstep store`.
    Store,
}

/// A process that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Which one.
    pub service: Service,
    /// The failure's last error.
    pub error: String,
}

impl Failure {
    /// The failure of a process whose standard error ends with `output`. `None`: it has written nothing.
    pub fn from_output(service: Service, output: &[u8]) -> Option<Failure> {
        let output = String::from_utf8_lossy(output);
        // A panic's message is followed by a note about backtraces.
        let line = output.lines().rfind(|line| !line.trim().is_empty() && !line.starts_with("note: "))?;
        let line = line.strip_prefix("lockstep: ").unwrap_or(line);
        let error = line.chars().filter(|letter| !letter.is_control()).take(MAX_ERROR_CHARS).collect();
        Some(Failure { service, error })
    }
}

/// A light probe creates a new file after this time, which shows a lack of inodes or an exceeded quota.
const NEW_FILE_AFTER: Duration = Duration::from_secs(120);

/// Tests a disk with a small durable write whenever it is asked. The writes have a thread of their own, so a hung disk
/// blocks nothing else.
#[derive(Debug)]
pub struct DiskProbe {
    path: PathBuf,
    wake: mpsc::SyncSender<()>,
    state: watch::Receiver<ProbeState>,
}

#[derive(Debug, Default)]
struct ProbeState {
    /// When the write in progress began.
    running_since: Option<Instant>,
    /// When the last finished write began.
    last_began: Option<Instant>,
    /// The probe's result. `None`: the directory does not exist.
    last: Option<Disk>,
}

impl DiskProbe {
    /// Starts the thread for the disk of this directory. It ends when the probe is dropped.
    pub fn start(directory: &Path) -> io::Result<Self> {
        Self::start_with(directory, |directory| write_durably(&tempfile::tempfile_in(directory)?))
    }

    /// Like `start`, for a probe that is repeated all the time. It mostly overwrites its last block, because a new file
    /// costs the disk several more.
    pub fn start_light(directory: &Path) -> io::Result<Self> {
        let mut last: Option<(File, Instant)> = None;
        Self::start_with(directory, move |directory| {
            let (file, created) = match last.take().filter(|(_, created)| created.elapsed() < NEW_FILE_AFTER) {
                Some(last) => last,
                None => (tempfile::tempfile_in(directory)?, Instant::now()),
            };
            write_durably(&file)?;
            last = Some((file, created));
            Ok(())
        })
    }

    fn start_with(
        directory: &Path,
        mut write: impl FnMut(&Path) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let ((wake, woken), (sender, state)) = (mpsc::sync_channel(1), watch::channel(ProbeState::default()));
        let path = directory.to_owned();
        std::thread::Builder::new().name("disk-probe".into()).spawn(move || {
            for () in woken {
                let began = Some(Instant::now());
                sender.send_modify(|state| state.running_since = began);
                let last = examine(&path, write(&path));
                sender.send_replace(ProbeState { running_since: None, last_began: began, last });
            }
        })?;
        Ok(DiskProbe { path: directory.into(), wake, state })
    }

    /// The result of a write that begins after this call, within [`DISK_TIMEOUT`]. `None`: the directory does not
    /// exist yet.
    pub async fn check(&self) -> Option<Disk> {
        let (asked, mut state) = (Instant::now(), self.state.clone());
        // If the channel is full, another write is about to begin anyway.
        let _ = self.wake.try_send(());
        let since = state.borrow().running_since.unwrap_or(asked);
        let finished = state.wait_for(|state| state.last_began >= Some(asked));
        if let Ok(Ok(state)) = timeout_at(since + DISK_TIMEOUT, finished).await {
            return state.last.clone();
        }
        let fault = Some(DiskFault::Hung { seconds: Some(since.elapsed().as_secs()) });
        let last = self.state.borrow().last.clone().unwrap_or_default();
        Some(Disk { path: self.path.display().to_string(), fault, ..last })
    }
}

/// Writes a block to a file. The probes' files have no name, so they leave nothing behind.
fn write_durably(file: &File) -> io::Result<()> {
    file.write_all_at(&[1; 4096], 0)?;
    file.sync_data()
}

fn examine(directory: &Path, written: io::Result<()>) -> Option<Disk> {
    let space = statvfs(directory).ok();
    let size_bytes = space.map(|space| space.blocks().saturating_mul(space.fragment_size())).filter(|size| *size > 0);
    let available_bytes = size_bytes.and(space).map(|it| it.blocks_available().saturating_mul(it.fragment_size()));
    let fault = match written {
        Ok(()) => available_bytes.is_some_and(|bytes| bytes < LEAST_FREE_BYTES).then_some(DiskFault::Full),
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            Some(DiskFault::Full)
        }
        Err(error) => Some(DiskFault::Failing { error: error.to_string() }),
    };
    // File systems without a limit report no inodes at all.
    let lacks_inodes = fault == Some(DiskFault::Full)
        && available_bytes.is_some_and(|bytes| bytes >= LEAST_FREE_BYTES)
        && space.is_some_and(|space| space.files() > 0 && space.files_available() == 0);
    Some(Disk { path: directory.display().to_string(), fault, size_bytes, available_bytes, lacks_inodes })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(probe: &DiskProbe) -> Option<Disk> {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(probe.check())
    }

    #[test]
    fn a_probe_tells_sick_disks_apart_and_sees_their_recovery() {
        let directory = tempfile::tempdir().unwrap();
        let (results, next) = mpsc::channel();
        let probe = DiskProbe::start_with(directory.path(), move |_| next.recv().unwrap_or(Ok(()))).unwrap();
        results.send(Err(ErrorKind::StorageFull.into())).unwrap();
        assert_eq!(check(&probe).unwrap().fault, Some(DiskFault::Full));
        results.send(Err(io::Error::other("broken"))).unwrap();
        assert_eq!(check(&probe).unwrap().fault, Some(DiskFault::Failing { error: "broken".into() }));
        let hung = check(&probe).unwrap();
        assert!(matches!(hung.fault, Some(DiskFault::Hung { .. })) && hung.size_bytes.is_some(), "{hung:?}");
        drop(results);
        while check(&probe).unwrap().fault.is_some() {}
    }

    #[test]
    fn a_probe_leaves_no_file_and_makes_no_directory() {
        let directory = tempfile::tempdir().unwrap();
        assert!(check(&DiskProbe::start(directory.path()).unwrap()).is_some());
        assert_eq!(check(&DiskProbe::start(&directory.path().join("missing")).unwrap()), None);
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
    }

    #[test]
    fn a_failure_is_the_last_error_line() {
        let error = |output: &str| Failure::from_output(Service::Store, output.as_bytes()).map(|it| it.error);
        assert_eq!(error("lockstep: started\nlockstep: index is \x1bdamaged\n\n").unwrap(), "index is damaged");
        assert_eq!(error("panicked at x.rs:\nboom\nnote: run with `RUST_BACKTRACE=1`\n").unwrap(), "boom");
        assert_eq!(error(""), None);
    }
}
