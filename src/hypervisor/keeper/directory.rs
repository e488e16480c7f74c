//! The directory of a VM's recordings: their names, and how many are kept.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use std::{fmt, fs, io};

use lockstep_machine::machine::incident::{Incident, Kind};
use tempfile::NamedTempFile;

/// A process that crashes in a loop gets this many recordings in this time.
const REPEATS: (usize, Duration) = (3, Duration::from_secs(600));

/// The beginning of the names of recordings that are being written.
const UNFINISHED: &str = ".saving-";

/// The name of a recording, such as `20261224T180000.123Z-63s-server-SIGSEGV.log`. Both hosts of a pair give a crash
/// the same time. So the greatest name is the longest recording of the newest crash.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The guest's wall clock at the end, in UTC.
    time: String,
    /// The length.
    seconds: u64,
    cause: String,
}

impl Name {
    /// The name for an incident, or for an operator's request.
    pub(super) fn new(wall_ns: u64, length_ns: u64, incident: Option<&Incident>) -> Self {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_nanos(wall_ns)).to_string();
        let cause = incident.map_or("request".into(), |incident| match incident.kind {
            Kind::Signal => format!("{}-{}", incident.program, incident.signal_name()),
            Kind::OutOfMemory => format!("{}-memory", incident.program),
            Kind::Unhealthy | Kind::Healthy => "health".into(),
        });
        let cause = cause.replace(|letter| !is_plain(letter), "_");
        Name { time: time.replace(['-', ':'], ""), seconds: length_ns / 1_000_000_000, cause }
    }

    /// When the recording ends, as the name has it.
    pub fn time(&self) -> &str {
        &self.time
    }

    /// Reads a file's name. `None`: it is not that of a recording.
    pub fn parse(name: &str) -> Option<Self> {
        let (time, rest) = name.strip_suffix(".log")?.split_once('-')?;
        let (seconds, cause) = rest.split_once("s-")?;
        let is_time = time.replace(|letter: char| letter.is_ascii_digit(), "0") == "00000000T000000.000Z";
        let parsed = Name { time: time.into(), seconds: seconds.parse().ok()?, cause: cause.into() };
        (is_time && cause.chars().all(is_plain) && parsed.to_string() == name).then_some(parsed)
    }
}

fn is_plain(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || "-._".contains(letter)
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}s-{}.log", self.time, self.seconds, self.cause)
    }
}

/// The recordings in a directory, the oldest first. There are none in one that cannot be read.
pub fn list(directory: &Path) -> Vec<Name> {
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<Name> = files.filter_map(|file| Name::parse(file.file_name().to_str()?)).collect();
    names.sort();
    names
}

/// Whether recordings with the cause of `new` were saved so often lately that another would tell nothing new. The
/// files have the answer, because a VM that is booted again has a new process.
pub(super) fn has_enough(directory: &Path, new: &Name) -> bool {
    let (most, within) = REPEATS;
    let age = |name: &Name| fs::metadata(directory.join(name.to_string())).ok()?.modified().ok()?.elapsed().ok();
    let is_repeat = |name: &&Name| name.cause == new.cause && age(name).is_some_and(|age| age < within);
    list(directory).iter().filter(is_repeat).count() >= most
}

/// Creates the file for a recording, which only its owner can read. Deletes those that killed processes have left.
pub(super) fn create(directory: &Path) -> io::Result<NamedTempFile> {
    lockstep_image::scratch::create(directory, UNFINISHED)
}

/// Deletes recordings until there are `most`. The oldest of the most frequent cause goes first, so that one process
/// that crashes in a loop does not displace all others. `new` stays.
pub(super) fn tidy(directory: &Path, most: usize, new: &Name) {
    let mut names = list(directory);
    while names.len() > most {
        let frequency = |name: &Name| names.iter().filter(|other| other.cause == name.cause).count();
        // Of equals, `max_by_key` returns the last.
        let others = (0..names.len()).rev().filter(|&at| names[at] != *new);
        let Some(at) = others.max_by_key(|&at| frequency(&names[at])) else { break };
        let _ = fs::remove_file(directory.join(names.remove(at).to_string()));
    }
}

/// Where the VM with this name has its recordings, unless `--recordings` says otherwise.
pub fn default_directory(vm: &str) -> Option<PathBuf> {
    Some(default_parent()?.join(lockstep_arbiter::names::escape(vm)))
}

/// The parent of these directories.
pub fn default_parent() -> Option<PathBuf> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let state = absolute("XDG_STATE_HOME").or_else(|| Some(std::env::home_dir()?.join(".local/state")))?;
    Some(state.join("lockstep/recordings"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn crash(second: u64, seconds: u64, program: &str) -> Name {
        let incident =
            Incident { kind: Kind::Signal, signal: 11, process: 1, thread: 1, registers: 0, program: program.into() };
        Name::new(second * 1_000_000_000, seconds * 1_000_000_000, Some(&incident))
    }

    #[test]
    fn the_greatest_name_is_the_longest_recording_of_the_newest_crash() {
        let name = crash(61, 100, "../s-x y");
        assert_eq!(name.to_string(), "19700101T000101.000Z-100s-.._s-x_y-SIGSEGV.log");
        assert_eq!(Name::parse(&name.to_string()), Some(name.clone()));
        assert!(crash(60, 200, "z") < crash(61, 9, "z") && crash(61, 9, "z") < name);
        for other in ["notes.log", "a-1s-b.log", "19700101T000101.000Z-+1s-b.log", "19700101T000101.000Z-1s-/b.log"] {
            assert_eq!(Name::parse(other), None);
        }
    }

    #[test]
    fn a_loop_of_crashes_displaces_no_other_recording() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let names = [crash(1, 1, "once"), crash(2, 1, "loop"), crash(3, 1, "loop"), crash(4, 1, "loop")];
        for file in ["notes.log", ".saving-left"] {
            fs::write(directory.join(file), "x").unwrap();
        }
        for name in &names {
            assert!(!has_enough(directory, name));
            fs::write(directory.join(name.to_string()), "x").unwrap();
        }
        assert!(has_enough(directory, &crash(5, 1, "loop")) && !has_enough(directory, &crash(5, 1, "once")));
        create(directory).unwrap();
        tidy(directory, 2, &names[3]);
        assert_eq!(list(directory), [names[0].clone(), names[3].clone()]);
        assert!(directory.join("notes.log").exists() && !directory.join(".saving-left").exists());
    }
}
