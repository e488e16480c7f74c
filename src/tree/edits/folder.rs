//! Merges the user's edits of a writable folder into its volume.
//!
//! This computer keeps the *base* of each file: the host's version when both sides last had the same. A file that differs
//! from its base was edited, whatever its times are. The guest takes it only if its own still is the base.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::Context;
use lockstep_abi::edit::{self, Outcome, Rule};
use lockstep_hypervisor::files::create_private_directory;
use nix::libc;

use super::databases::{Databases, is_binary, is_written_by_people};
use super::events::Events;
use super::guest::{Guest, Put, Top, error_of};
use super::patterns::Patterns;
use super::scan::{Entries, Entry, SETTLING, Scan, Source};
use super::some_of;

/// The first bytes of the file with the bases.
const MAGIC: &[u8] = b"lockstep bases 1\n";
const MAX_STORED_BYTES: usize = 1 << 30;
/// The version of a base that is not known, because the file was edited before this computer had any bases.
const UNKNOWN: u128 = u128::MAX;
const SECOND_NS: u64 = 1_000_000_000;

/// When a volume got its files, in nanoseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct FirstCopy {
    /// When the host's files were read.
    pub read_ns: u64,
    /// The end of the second in which the volume's were made.
    pub before_ns: u64,
}

/// What becomes of a folder's edits. Paths are as the user would write them.
#[derive(Debug, Default)]
pub struct Verdict {
    /// The files that are carried in. Without a guest: unless the services have changed theirs.
    pub carried: Vec<String>,
    /// Why others are not.
    pub warnings: Vec<String>,
    /// Whether another attempt may carry more.
    pub(super) is_incomplete: bool,
}

/// A writable folder of the host, and its volume.
pub struct Folder {
    source: Source,
    /// The file with the bases.
    stored: PathBuf,
    copy: FirstCopy,
    scan: Scan,
    /// Where the machine has the volume.
    pub mount_point: String,
}

fn born_ns(path: &Path) -> Option<u64> {
    path.symlink_metadata().ok()?.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
}

impl Folder {
    /// Reads nothing yet. `stored`: the file for the bases.
    pub fn new(mut source: Source, stored: PathBuf, copy: FirstCopy) -> Self {
        // Nothing is deleted in the volume, so a lock of git would stay there.
        source.ignored.push(Patterns::anywhere(".git"));
        Folder { source, stored, copy, scan: Scan::default(), mount_point: String::new() }
    }

    /// Whether the folder is younger than its volume, as in a new clone of a project, and is seen for the first time. Its
    /// files may be those of the first day, so none counts as edited.
    pub fn is_stranger(&self) -> bool {
        !self.stored.exists() && born_ns(&self.source.path).is_some_and(|born_ns| born_ns > self.copy.read_ns)
    }

    fn load(&self) -> anyhow::Result<Option<Entries>> {
        let bytes = match fs::read(&self.stored) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            bytes => bytes?,
        };
        let config = bincode::config::standard().with_limit::<MAX_STORED_BYTES>();
        let all = bytes.strip_prefix(MAGIC).and_then(|rest| bincode::decode_from_slice(rest, config).ok());
        let (all, _): (Vec<(Vec<u8>, Entry)>, _) =
            all.with_context(|| format!("{} is damaged: delete it", self.stored.display()))?;

        Ok(Some(all.into_iter().map(|(bytes, entry)| (OsString::from_vec(bytes).into(), entry)).collect()))
    }

    /// Changes the bases. Other commands wait meanwhile.
    fn change_bases<T>(&self, change: impl FnOnce(&mut Entries) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let directory = self.stored.parent().context("the bases have no directory")?;
        create_private_directory(directory)?;
        let lock = File::open(directory)?;
        lock.lock()?;
        let old = self.load()?;
        let mut bases = old.clone().unwrap_or_else(|| self.first_bases());
        let result = change(&mut bases);
        if old.as_ref() != Some(&bases) {
            let all = Vec::from_iter(bases.iter().map(|(path, entry)| (path.as_os_str().as_encoded_bytes(), entry)));
            let mut new = tempfile::NamedTempFile::new_in(directory)?;
            new.write_all(&[MAGIC, &bincode::encode_to_vec(all, bincode::config::standard())?].concat())?;
            new.as_file().sync_all()?;
            new.persist(&self.stored).map_err(io::Error::from)?;
        }
        result
    }

    /// The bases that follow from the files' times.
    fn first_bases(&self) -> Entries {
        let is_stranger = self.is_stranger();
        let base = |(path, entry): (&PathBuf, &Entry)| {
            let born_ns = born_ns(&self.scan.locate(path)).unwrap_or(0);
            let edited_ns = if entry.is(libc::S_IFDIR) { born_ns } else { born_ns.max(entry.modified_ns) };
            // A time of modification may be in the future.
            let is_copied = is_stranger || edited_ns.min(entry.changed_ns) <= self.copy.read_ns;
            (
                path.clone(),
                if is_copied { *entry } else { Entry { mode: entry.mode, version: UNKNOWN, ..Entry::default() } },
            )
        };
        self.scan.entries.iter().map(base).collect()
    }

    /// Returns whether anything has changed since the last scan, and whether more is under way.
    pub(super) fn rescan(&mut self, events: &mut Events) -> anyhow::Result<(bool, bool)> {
        // The bases save reading the files that have not changed.
        let stored = if self.scan.entries.is_empty() { self.load()? } else { None };
        let new = self.source.scan(stored.as_ref().unwrap_or(&self.scan.entries), events);
        let old = std::mem::replace(&mut self.scan, new);
        Ok((old.entries != self.scan.entries || old.unknown != self.scan.unknown, self.scan.is_unsettled))
    }

    /// Reads the folder. Returns whether it has edits.
    pub fn read(&mut self) -> anyhow::Result<bool> {
        if self.rescan(&mut Events::default())?.1 {
            std::thread::sleep(SETTLING);
            self.rescan(&mut Events::default())?;
        }
        Ok(!self.edits(&self.load()?.unwrap_or_else(|| self.first_bases())).is_empty())
    }

    /// Records that the volume has the files at and below these relative paths as they were [read](Self::read). The first
    /// call also stores the bases of all others.
    pub fn settle(&self, paths: &[&Path]) -> anyhow::Result<()> {
        self.change_bases(|bases| {
            let is_settled = |(path, entry): &(&PathBuf, &Entry)| {
                paths.iter().any(|above| path.starts_with(above))
                    || bases.get(*path).is_some_and(|it| is_same(it, entry))
            };
            let settled = Vec::from_iter(self.scan.entries.iter().filter(is_settled));
            bases.extend(settled.into_iter().map(|(path, entry)| (path.clone(), *entry)));
            Ok(())
        })
    }

    fn edits(&self, bases: &Entries) -> Vec<(&Path, Entry)> {
        let is_edited = |(path, entry): &(&PathBuf, &Entry)| {
            *path != Path::new("") && self.scan.knows(path) && bases.get(*path).is_none_or(|base| !is_same(base, entry))
        };
        self.scan.entries.iter().filter(is_edited).map(|(path, entry)| (path.as_path(), *entry)).collect()
    }

    /// The version that the volume's file must have to be replaced. `None`: no version is safe.
    fn expected(&self, base: Option<&Entry>, theirs: &edit::File) -> Option<u128> {
        // All files of the first copy have got their attributes in one second, and any write would have renewed that time.
        let is_untouched = (theirs.changed_ns / SECOND_NS + 1) * SECOND_NS == self.copy.before_ns
            && theirs.modified_ns != theirs.changed_ns;
        match base.map_or(0, |base| base.version) {
            UNKNOWN => (theirs.mode == 0 || is_untouched).then_some(theirs.version),
            version => (version == theirs.version).then_some(version),
        }
    }

    /// Chooses the files to send, and gives those that the volume has already their bases.
    fn choose(&self, bases: &mut Entries, guest: Option<&mut Guest>) -> anyhow::Result<(Vec<Put<'_>>, Held)> {
        let (edits, databases) = (self.edits(bases), Databases::of(&self.scan));
        let found = match guest {
            Some(guest) => guest.inspect(self.top(), &Vec::from_iter(edits.iter().map(|(path, _)| *path)))?,
            None => vec![None; edits.len()],
        };
        let (mut puts, mut held, mut is_foreign) = (Vec::new(), Held::default(), false);
        for ((path, entry), theirs) in edits.into_iter().zip(found) {
            let base = bases.get(path).copied();
            let sets_permissions = base.is_some_and(|base| base.mode != entry.mode);
            let is_there = theirs.is_some_and(|theirs| entry.has_contents_of(&theirs));
            let expected = theirs.map_or(Some(0), |theirs| self.expected(base.as_ref(), &theirs));
            if is_there && !sets_permissions {
                bases.insert(path.into(), entry);
            } else if databases.own(path) {
                // New permissions alone are no sign that a database has run on the host.
                if base.is_none_or(|base| base.version != entry.version) {
                    held.databases.push(self.source.show(path));
                }
            } else if let Some(expected) = expected.or(is_there.then_some(entry.version)) {
                let is_in_place = base.is_some_and(|base| base.inode == entry.inode);
                puts.push(Put { path, entry, file: entry.file(), expected, is_in_place, sets_permissions });
            } else {
                is_foreign |= is_binary(&self.scan, path);
                held.conflicts.push(self.source.show(path));
            }
        }
        // A program has run on the host's copy. What else it has written belongs to its data, not to those of the volume.
        if is_foreign || !held.databases.is_empty() {
            let is_its = |put: &mut Put<'_>| !is_written_by_people(put.path) || databases.surround(put.path);
            held.companions.extend(puts.extract_if(.., is_its).map(|put| self.source.show(put.path)));
        }
        Ok((puts, held))
    }

    fn top(&self) -> Top<'_> {
        Top(Rule::Shared, &self.mount_point)
    }

    /// What a [merge](Self::merge) would do. It changes nothing.
    pub fn judge(&self, guest: Option<&mut Guest>) -> anyhow::Result<Verdict> {
        let (puts, held) = self.choose(&mut self.load()?.unwrap_or_else(|| self.first_bases()), guest)?;
        let carried = puts.iter().map(|put| self.source.show(put.path)).collect();
        Ok(Verdict { carried, warnings: held.warnings(&self.scan), is_incomplete: false })
    }

    /// Carries in the files that only the user has changed.
    pub fn merge(&self, guest: &mut Guest) -> anyhow::Result<Verdict> {
        self.change_bases(|bases| {
            let ((puts, mut held), mut verdict) = (self.choose(bases, Some(guest))?, Verdict::default());
            let outcomes = guest.put(self.top(), &self.scan, &puts)?;
            guest.flush(Rule::Shared)?;
            for (Put { path, entry, .. }, outcome) in puts.into_iter().zip(outcomes) {
                let shown = self.source.show(path);
                verdict.is_incomplete |= matches!(outcome, Outcome::InUse | Outcome::Withdrawn);
                match outcome {
                    Outcome::Done | Outcome::Same => {
                        verdict.carried.extend((outcome == Outcome::Done).then_some(shown));
                        bases.insert(path.into(), entry);
                    }
                    Outcome::Conflict => held.conflicts.push(shown),
                    Outcome::InUse => held.in_use.push(shown),
                    Outcome::Withdrawn => verdict.warnings.push(format!("{shown} has changed while it was sent")),
                    Outcome::Failed(_) => {
                        verdict
                            .warnings
                            .extend(error_of(outcome).map(|error| format!("cannot carry {shown} in: {error}")));
                    }
                }
            }
            verdict.warnings.extend(held.warnings(&self.scan));
            Ok(verdict)
        })
    }
}

fn is_same(base: &Entry, entry: &Entry) -> bool {
    (base.version, base.mode) == (entry.version, entry.mode)
}

/// The edits that are not carried in, by their reasons.
#[derive(Default)]
struct Held {
    conflicts: Vec<String>,
    in_use: Vec<String>,
    databases: Vec<String>,
    companions: Vec<String>,
}

impl Held {
    fn warnings(&self, scan: &Scan) -> Vec<String> {
        let reasons = [
            (
                &self.conflicts,
                "the services have changed or deleted their own version. To settle it, copy one over the other \
                 (lockstep compose cp)",
            ),
            (&self.in_use, "a service is writing to its own version, or has a journal beside it"),
            (
                &self.databases,
                "another copy of a database would destroy the services' data. If another program writes there, such as \
                 Docker, stop it",
            ),
            (&self.companions, "it may belong to the data that another program has written there"),
        ];
        let reasons = reasons.into_iter().filter(|(paths, _)| !paths.is_empty());
        let reasons = reasons.map(|(paths, why)| format!("not carried in: {}, because {why}", some_of(paths)));
        reasons.chain(scan.problems.iter().cloned()).collect()
    }
}
