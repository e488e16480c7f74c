//! Keeps the older lines of each container of a pod. Their output is one stream, of which a host stores only the newest
//! segments. Before it deletes one, it moves the lines to files of their containers, so each has a quota of its own.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use lockstep_abi::exec::pod::SEPARATOR;
use lockstep_abi::streams::ERROR;
use lockstep_machine::machine::interface::Stream;
use xxhash_rust::xxh3::xxh3_64;

use super::times::Times;

/// A file takes no more runs once it has this size.
const FULL_BYTES: u64 = 2 << 20;
/// No file is larger: the last segment's lines may all be empty, each with a header.
pub const MAX_FILE_BYTES: u64 = 2 * FULL_BYTES;
/// Files per container.
const KEPT_FILES: usize = 4;
const SUFFIX: &str = ".lines";

/// Consecutive whole lines of one container, with their labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The guest's boot time, and the position of the first byte.
    pub start: (u64, u64),
    /// When they were written, in nanoseconds since 1970.
    pub wall_ns: Option<u64>,
    /// Standard output or standard error.
    pub stream: Stream,
    /// The output itself.
    pub bytes: Vec<u8>,
}

impl Run {
    fn end(&self) -> (u64, u64) {
        (self.start.0, self.start.1 + self.bytes.len() as u64)
    }

    fn write(&self, to: &mut Vec<u8>) {
        let length = self.bytes.len() as u32 | if self.stream == Stream::Error { ERROR } else { 0 };
        to.extend([self.start.0, self.start.1, self.wall_ns.unwrap_or(0)].map(u64::to_le_bytes).as_flattened());
        to.extend(length.to_le_bytes());
        to.extend(&self.bytes);
    }

    /// Takes the next run from a file's contents. `None`: they end, or a write was torn there.
    pub fn read(file: &mut &[u8]) -> Option<Self> {
        let (numbers, rest) = file.split_first_chunk::<24>()?;
        let [boot, position, wall_ns] = [0, 1, 2].map(|index| u64::from_le_bytes(numbers.as_chunks::<8>().0[index]));
        let (length, rest) = rest.split_first_chunk()?;
        let length = u32::from_le_bytes(*length);
        let (bytes, rest) = rest.split_at_checked((length & !ERROR) as usize)?;
        position.checked_add(bytes.len() as u64).filter(|_| bytes.ends_with(b"\n"))?;
        *file = rest;
        let stream = if length & ERROR == 0 { Stream::Output } else { Stream::Error };
        Some(Run { start: (boot, position), wall_ns: (wall_ns != 0).then_some(wall_ns), stream, bytes: bytes.into() })
    }
}

/// A container's name may be too long for that of a file.
fn prefix(container: &str) -> String {
    format!("{:016x}-", xxh3_64(container.as_bytes()))
}

/// Whether a file with this name has runs.
pub fn is_file(name: &str) -> bool {
    name.ends_with(SUFFIX)
}

/// Whether they are those of this container.
pub fn is_file_of(name: &str, container: &str) -> bool {
    is_file(name) && name.starts_with(&prefix(container))
}

/// The containers in the command line of a guest's kernel.
pub(super) fn containers(command_line: &str) -> Vec<String> {
    let words = Vec::from_iter(command_line.split(' ').take_while(|word| *word != "--"));
    let first_settings = words.windows(2).filter(|pair| pair[0] == "container");
    first_settings.filter_map(|pair| Some(pair[1].strip_prefix("name=")?.into())).collect()
}

/// Sorts lines by their containers, and appends them to their files.
pub(super) struct Batch<'a>(BTreeMap<&'a str, Vec<Run>>);

/// The newest file of each container, once it is known to end with a whole run.
pub(super) type Verified = BTreeMap<String, PathBuf>;

impl<'a> Batch<'a> {
    pub fn new(containers: &'a [String]) -> Self {
        Batch(containers.iter().map(|name| (name.as_str(), Vec::new())).collect())
    }

    /// Takes the whole lines of this output that have a container's label.
    pub fn add(&mut self, mut start: (u64, u64), stream: Stream, output: &[u8], times: &Times) {
        for line in output.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n")) {
            let has_label = |name: &str| {
                line.strip_prefix(name.as_bytes()).is_some_and(|rest| rest.starts_with(SEPARATOR.as_bytes()))
            };
            if let Some((_, runs)) = self.0.iter_mut().find(|(name, _)| has_label(name)) {
                let wall_ns = times.at(start.1);
                match runs.last_mut().filter(|run| (run.end(), run.stream, run.wall_ns) == (start, stream, wall_ns)) {
                    Some(run) => run.bytes.extend(line),
                    None => runs.push(Run { start, wall_ns, stream, bytes: line.into() }),
                }
            }
            start.1 += line.len() as u64;
        }
    }

    /// Also deletes the files beyond each quota, and those of containers that the VM no longer has.
    pub fn store(self, directory: &Path, verified: &mut Verified) -> io::Result<()> {
        let names = fs::read_dir(directory)?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let mut names = Vec::from_iter(names.filter(|name| is_file(name)));
        names.sort();
        for (container, runs) in self.0 {
            let own = names.extract_if(.., |name| is_file_of(name, container));
            let mut own = Vec::from_iter(own.map(|name| directory.join(name)));
            let Some(&Run { start: (boot, position), .. }) = runs.first() else { continue };
            let newest = own.pop_if(|path| path.metadata().is_ok_and(|file| file.len() < FULL_BYTES));
            let new = || directory.join(format!("{}{boot:016x}-{position:016x}{SUFFIX}", prefix(container)));
            let path = newest.unwrap_or_else(new);
            own.iter().rev().skip(KEPT_FILES - 1).try_for_each(fs::remove_file)?;
            let mut file = File::options().append(true).create(true).mode(0o600).open(&path)?;
            if verified.remove(container).as_ref() != Some(&path) {
                file.set_len(whole_bytes(&fs::read(&path)?))?;
            }
            let mut bytes = Vec::new();
            runs.iter().for_each(|run| run.write(&mut bytes));
            file.write_all(&bytes)?;
            verified.insert(container.into(), path);
        }
        names.iter().try_for_each(|name| fs::remove_file(directory.join(name)))
    }
}

/// The length of a file without a torn run at its end.
fn whole_bytes(file: &[u8]) -> u64 {
    let mut rest = file;
    while Run::read(&mut rest).is_some() {}
    (file.len() - rest.len()) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_container_has_its_own_quota_and_a_torn_run_hides_no_later_one() {
        let directory = tempfile::tempdir().unwrap();
        let names = containers("exec=1 container name=db user=0 container name=web -- container name=argument");
        assert_eq!(names, ["db", "web"]);
        let files = |container| {
            let all = fs::read_dir(&directory).unwrap().flatten();
            Vec::from_iter(all.filter(|it| is_file_of(it.file_name().to_str().unwrap(), container)).map(|it| it.path()))
        };
        let output = format!("end\ndb | one\ndb | two\nweb | {}\ndb | begun", "x".repeat(FULL_BYTES as usize));
        for boot in 0..6 {
            let mut batch = Batch::new(&names);
            batch.add((boot, 0), Stream::Error, output.as_bytes(), &Times::default());
            batch.store(directory.path(), &mut Verified::new()).unwrap();
            File::options().append(true).open(&files("db")[0]).unwrap().write_all(b"torn").unwrap();
        }
        assert_eq!([files("db").len(), files("web").len()], [1, KEPT_FILES]);
        let mut file = &fs::read(&files("db")[0]).unwrap()[..];
        for boot in 0..6 {
            let bytes = b"db | one\ndb | two\n".to_vec();
            assert_eq!(
                Run::read(&mut file),
                Some(Run { start: (boot, 4), wall_ns: None, stream: Stream::Error, bytes })
            );
        }
        Batch::new(&names[..1]).store(directory.path(), &mut Verified::new()).unwrap();
        assert_eq!([files("db").len(), files("web").len()], [1, 0]);
    }
}
