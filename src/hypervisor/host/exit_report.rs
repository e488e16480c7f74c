//! Files that a host leaves when it ends, for the process that started it: its result, and possibly a copy of the log.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use lockstep_machine::machine::interface::EndReason;
use lockstep_replication::StopReason;
use serde::{Deserialize, Serialize};

use super::Outcome;
use crate::console::buffer::exit_code;
use crate::execution::role_switch::Circumstances;

/// An agent reads no more of a report, because a guest may have taken control of the process that wrote it.
const MAX_BYTES: u64 = 64 << 10;

/// How many lines of a guest's output are kept after its end, and how many characters of each.
const LAST_LINES: usize = 10;
const LINE_CHARS: usize = 200;

/// How many of these lines a summary has, and its most characters.
const SUMMARY_LINES: usize = 3;
const SUMMARY_CHARS: usize = 800;

/// How a host ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitReport {
    /// Whether the guest has ended, on this host or the other one.
    pub ended: bool,
    /// The result as text.
    pub text: String,
    /// Whether the guest has failed although nobody had asked it to end.
    #[serde(default)]
    pub crashed: bool,
    /// Whether it has ended with status 0 although nobody had asked it to end.
    #[serde(default)]
    pub exited: bool,
    /// The last lines of a guest that has ended: its console and its kernel's reports.
    #[serde(default)]
    pub output: Vec<String>,
}

impl From<&Outcome> for ExitReport {
    fn from(outcome: &Outcome) -> Self {
        let (ended, text) = match outcome {
            Outcome::Ended(reason) => (true, reason.to_string()),
            Outcome::Stopped(reason) => (*reason == StopReason::Ended, format!("stopped: {reason}")),
        };
        ExitReport { ended, text, ..ExitReport::default() }
    }
}

/// The last lines that are not empty, without control characters: they are shown on operators' terminals.
fn last_lines(output: &[u8]) -> Vec<String> {
    let printable = |line: &str| -> String {
        let characters = line.chars().map(|character| if character == '\t' { ' ' } else { character });
        characters.filter(|character| !character.is_control()).take(LINE_CHARS).collect()
    };
    let output = String::from_utf8_lossy(output);
    let lines = output.lines().rev().map(printable).filter(|line| !line.trim().is_empty());
    let mut lines: Vec<String> = lines.take(LAST_LINES).collect();
    lines.reverse();
    lines
}

impl ExitReport {
    /// The report of a host that had a guest.
    pub(super) fn of(outcome: &Outcome, circumstances: &Circumstances) -> Self {
        let mut report = ExitReport::from(outcome);
        if let Outcome::Ended(reason) = outcome {
            report.output = last_lines(&circumstances.output);
            match exit_code(reason) {
                0 => report.exited = !circumstances.was_asked_to_end && *reason != EndReason::Stopped,
                // Programs end with all kinds of status after SIGTERM.
                _ if circumstances.was_asked_to_end => report.text += ", after it was asked to stop",
                _ => report.crashed = true,
            }
        }
        report
    }

    /// The report of a host that has ended without its guest.
    pub fn failure(text: String) -> Self {
        ExitReport { text, ..ExitReport::default() }
    }

    /// The result in one line; after a crash, with the end of the output. Arbiters and web pages look for
    /// ` (last output: ` to keep that from other users.
    pub fn summary(&self) -> String {
        let last = &self.output[self.output.len().saturating_sub(SUMMARY_LINES)..];
        let summary = match self.crashed && !last.is_empty() {
            true => format!("{} (last output: {})", self.text, last.join(" / ")),
            false => self.text.clone(),
        };
        summary.chars().take(SUMMARY_CHARS).collect()
    }

    /// Writes the report to a file.
    pub fn write(&self, file: &Path) -> io::Result<()> {
        write_atomically(file, &serde_json::to_vec(self)?)
    }

    /// Reads a report; `None`: there is no valid one.
    pub fn read(file: &Path) -> Option<Self> {
        serde_json::from_reader(BufReader::new(File::open(file).ok()?.take(MAX_BYTES))).ok()
    }
}

/// Writes a file atomically, because it may be read at any time. Only its owner can read it.
pub fn write_atomically(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let beside = file.with_extension("new");
    create_private(&beside)?.write_all(bytes).and_then(|()| std::fs::rename(&beside, file))
}

/// Creates a file that may get a guest's output, in place of any that has its name.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    // One that exists may have other permissions. If it stays, the creation fails.
    let _ = std::fs::remove_file(path);
    File::options().write(true).create_new(true).mode(0o600).open(path)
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
            let end = ExitReport { ended: text.contains("ended"), text: text.into(), ..ExitReport::default() };
            end.write(&file).unwrap();
            assert_eq!(ExitReport::read(&file), Some(end));
        }
        std::fs::write(&file, "{").unwrap();
        assert_eq!(ExitReport::read(&file), None);
        std::fs::write(&file, r#"{"ended":false,"text":"of an earlier version"}"#).unwrap();
        assert_eq!(ExitReport::read(&file), Some(ExitReport::failure("of an earlier version".into())));
    }

    #[test]
    fn the_last_lines_are_few_short_and_printable() {
        assert_eq!(last_lines(b"a\tb\r\n\r\n\x1b[2Jc\xff"), ["a b", "[2Jc\u{fffd}"]);
        let many: String = (0..100).map(|line| format!("{line}{}\n", "x".repeat(1000))).collect();
        let lines = last_lines(many.as_bytes());
        assert_eq!((lines.len(), &lines[0][..3], lines[0].len()), (LAST_LINES, "90x", LINE_CHARS));
    }
}
