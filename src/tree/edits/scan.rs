//! Lists files of the host, with a version of each. Only a file whose attributes have changed is read again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bincode::{Decode, Encode};
use lockstep_abi::edit::{DIGESTED_MAX, File, NO_CONTENTS, version_of_large};
use lockstep_abi::exec::tree::DEPTH_MAX;
use lockstep_machine::os::clock::wall_clock_ns;
use nix::libc;

use super::events::Events;
use super::patterns::Patterns;
use crate::kept_file::version;
use crate::walk;

/// A file that has changed within this time may be in the middle of a save, and may change again without a new time.
pub(super) const SETTLING: Duration = Duration::from_millis(100);

/// A file or a folder of the host.
#[derive(Clone, Debug)]
pub struct Source {
    /// Its absolute path. A symbolic link is followed only there.
    pub path: PathBuf,
    /// As the user would write it.
    pub shown: String,
    /// The relative paths that other mounts cover.
    pub left_out: Vec<PathBuf>,
    /// A file is ignored if one of these matches.
    pub ignored: Vec<Patterns>,
    /// If there are any, the other files are ignored too.
    pub included: Option<Patterns>,
    /// Whether even a large file's version is a digest.
    pub(super) digests_all: bool,
}

/// A file, as of one scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Entry {
    pub mode: u32,
    pub owner: (u32, u32),
    pub size: u64,
    pub inode: u64,
    pub modified_ns: u64,
    pub changed_ns: u64,
    pub version: u128,
}

fn nanoseconds(seconds: i64, rest: i64) -> u64 {
    (seconds.max(0) as u64).saturating_mul(1_000_000_000).saturating_add(rest as u64)
}

impl Entry {
    /// Without a version.
    pub fn of(found: &Metadata) -> Self {
        Entry {
            mode: found.mode(),
            owner: (found.uid(), found.gid()),
            size: found.len(),
            inode: found.ino(),
            modified_ns: nanoseconds(found.mtime(), found.mtime_nsec()),
            changed_ns: nanoseconds(found.ctime(), found.ctime_nsec()),
            version: 0,
        }
    }

    pub fn is(&self, kind: u32) -> bool {
        self.mode & libc::S_IFMT == kind
    }

    pub fn file(&self) -> File {
        let Entry { mode, owner: (user, group), modified_ns, changed_ns, version, .. } = *self;
        File { mode, user, group, modified_ns, changed_ns, version }
    }

    /// Whether a guest's file has the same type and contents. An image keeps only whole seconds.
    pub fn has_contents_of(&self, file: &File) -> bool {
        let in_image = version_of_large(self.size, self.modified_ns / 1_000_000_000 * 1_000_000_000);
        self.is(file.mode & libc::S_IFMT) && [self.version, in_image].contains(&file.version)
    }
}

/// By their relative paths. The top has the empty one.
pub(super) type Entries = BTreeMap<PathBuf, Entry>;

#[derive(Clone, Debug, Default)]
pub(super) struct Scan {
    /// The source, without symbolic links.
    pub top: PathBuf,
    pub entries: Entries,
    /// Nothing is known of these paths and those below them. They keep their entries of the earlier scan.
    pub unknown: BTreeSet<PathBuf>,
    /// Whether one of them is being saved.
    pub is_unsettled: bool,
    /// Why others cannot be read.
    pub problems: Vec<String>,
}

impl Scan {
    pub fn knows(&self, path: &Path) -> bool {
        !path.ancestors().any(|above| self.unknown.contains(above))
    }

    /// Where the host has a file.
    pub fn locate(&self, path: &Path) -> PathBuf {
        self.top.iter().chain(path).collect()
    }
}

impl Source {
    /// All files but the temporary ones of editors.
    pub fn new(path: &Path, shown: String) -> Self {
        let (left_out, included, digests_all) = Default::default();
        Source { path: path.into(), shown, left_out, ignored: vec![Patterns::temporary()], included, digests_all }
    }

    /// A relative path, as the user would write it.
    pub(super) fn show(&self, path: &Path) -> String {
        let shown = PathBuf::from_iter(Path::new(&self.shown).iter().chain(path));
        shown.to_string_lossy().replace(char::is_control, "?")
    }

    pub(super) fn is_left_out(&self, path: &Path) -> bool {
        self.left_out.iter().any(|covered| path.starts_with(covered))
    }

    pub(super) fn is_ignored(&self, path: &Path) -> bool {
        path != Path::new("")
            && (self.ignored.iter().any(|ignored| ignored.matches(path))
                || self.included.as_ref().is_some_and(|included| !included.matches(path)))
    }

    /// `events` gets to watch all directories.
    pub(super) fn scan(&self, earlier: &Entries, events: &mut Events) -> Scan {
        let top = self.path.canonicalize().unwrap_or_else(|_| self.path.clone());
        [&self.path, &top].into_iter().filter_map(|path| path.parent()).for_each(|above| events.watch(above));
        let (mut scan, mut ahead) = (Scan { top, ..Scan::default() }, vec![PathBuf::new()]);
        while let Some(path) = ahead.pop() {
            let is_top = path == Path::new("");
            if self.is_left_out(&path) || (!is_top && self.ignored.iter().any(|ignored| ignored.covers(&path))) {
                continue;
            }
            match self.visit(&mut scan, &path, earlier.get(&path), events) {
                Ok(Some(inner)) => {
                    ahead.extend(inner);
                    continue;
                }
                Ok(None) => {}
                // An editor may be about to put the top back. A bind mount would keep it too.
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                    if !is_top {
                        continue;
                    }
                }
                Err(error) => scan.problems.push(format!("cannot read {}: {error}", self.show(&path))),
            }
            let below = earlier.range(path.clone()..).take_while(|(inner, _)| inner.starts_with(&path));
            scan.entries.extend(below.map(|(inner, entry)| (inner.clone(), *entry)));
            scan.unknown.insert(path);
        }
        scan
    }

    /// Adds a file, and returns those in it. `None`: it cannot be carried now.
    fn visit(
        &self,
        scan: &mut Scan,
        path: &Path,
        earlier: Option<&Entry>,
        events: &mut Events,
    ) -> io::Result<Option<Vec<PathBuf>>> {
        let own = scan.locate(path);
        let (mut entry, mut inner) = (Entry::of(&own.symlink_metadata()?), Vec::new());
        if entry.is(libc::S_IFDIR) {
            if path.iter().count() > DEPTH_MAX {
                return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} deep")));
            }
            events.watch(&own);
            inner = fs::read_dir(&own)?.map(|file| Ok(path.join(file?.file_name()))).collect::<io::Result<_>>()?;
        }
        if self.is_ignored(path) {
            return Ok(Some(inner));
        }
        let is_young = wall_clock_ns().abs_diff(entry.changed_ns) < SETTLING.as_nanos() as u64;
        entry.version = match (entry.mode & libc::S_IFMT, earlier) {
            (libc::S_IFDIR, _) => NO_CONTENTS,
            (_, Some(earlier)) if *earlier == (Entry { version: earlier.version, ..entry }) => earlier.version,
            (libc::S_IFREG, _) if is_young || events.is_being_written(&own) => {
                scan.is_unsettled = true;
                return Ok(None);
            }
            (libc::S_IFREG, _) if entry.size > DIGESTED_MAX && !self.digests_all => {
                version_of_large(entry.size, entry.modified_ns)
            }
            (libc::S_IFREG, _) => version(walk::open(&own)?)?,
            (libc::S_IFLNK, _) => version(fs::read_link(&own)?.as_os_str().as_bytes())?,
            _ => return Ok(None),
        };
        scan.entries.insert(path.into(), entry);
        Ok(Some(inner))
    }
}
