//! Files that a host leaves when it ends, for the process that started it: its result, and possibly a copy of the log.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Outcome;
use crate::replication::StopReason;

/// An agent reads no more of a report, because a guest may have taken control of the process that wrote it.
const MAX_BYTES: u64 = 64 << 10;

/// How a host ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitReport {
    /// Whether the guest has ended, on this host or the other one.
    pub ended: bool,
    /// The result as text.
    pub text: String,
}

impl From<&Outcome> for ExitReport {
    fn from(outcome: &Outcome) -> Self {
        match outcome {
            Outcome::Ended(reason) => ExitReport { ended: true, text: reason.to_string() },
            Outcome::Stopped(reason) => {
                ExitReport { ended: *reason == StopReason::Ended, text: format!("stopped: {reason}") }
            }
        }
    }
}

impl ExitReport {
    /// Writes the report to a file.
    pub fn write(&self, file: &Path) -> io::Result<()> {
        write_atomically(file, &serde_json::to_vec(self)?)
    }

    /// Reads a report; `None`: there is no valid one.
    pub fn read(file: &Path) -> Option<Self> {
        serde_json::from_reader(BufReader::new(File::open(file).ok()?.take(MAX_BYTES))).ok()
    }
}

/// Writes a file atomically, because it may be read at any time.
pub fn write_atomically(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let beside = file.with_extension("new");
    std::fs::write(&beside, bytes).and_then(|()| std::fs::rename(&beside, file))
}

/// Path of the copy that a backup of `vm` makes without `--log`, in a directory for temporary files. It remains there
/// only if the backup has diverged.
pub fn scratch_log(temporary: &Path, vm: &str, process: u32) -> PathBuf {
    temporary.join(format!("lockstep-{vm}-{process}.lslog"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_that_was_told_is_read_and_none_is_none() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("vm.outcome");
        assert_eq!(ExitReport::read(&file), None);
        for text in ["stopped: by the operator", "the guest has ended"] {
            let end = ExitReport { ended: text.contains("ended"), text: text.into() };
            end.write(&file).unwrap();
            assert_eq!(ExitReport::read(&file), Some(end));
        }
        std::fs::write(&file, "{").unwrap();
        assert_eq!(ExitReport::read(&file), None);
    }
}
