//! Finds out from the names of files which snapshots they form.
//!
//! | name | content |
//! | --- | --- |
//! | `ENTRY-BATCH-SKIP-WALL-BYTES-XXH3.snapshot` | a whole snapshot |
//! | the same with `+ENTRY-XXH3-SHARED-XXH3.increment` | what follows the first `SHARED` bytes of that base |
//! | either, ending in `.base` | the same for a snapshot that was deleted, as long as others need it |

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::{Increment, Part, SnapshotFile};

const WHOLE: &str = "snapshot";
const INCREMENT: &str = "increment";
/// The end of the name of a deleted snapshot that is the base of others.
pub const BASE: &str = "base";

/// The file of a part.
#[derive(Clone, Debug)]
pub struct PartFile {
    pub path: PathBuf,
    pub part: Part,
    is_deleted: bool,
}

impl PartFile {
    /// `None`: the file is another one, or is cut off.
    fn parse(path: &Path) -> Option<Self> {
        let (name, end) = (path.file_stem()?.to_str()?, path.extension()?.to_str()?);
        let part = match name.split_once('+') {
            None => Part::whole(SnapshotFile::parse(name)?),
            Some((name, rest)) => {
                let numbers: Option<Vec<u64>> = rest.split('-').map(|number| number.parse().ok()).collect();
                let [entry, base_checksum, shared_bytes, checksum] = numbers?[..] else { return None };
                let increment = Increment { base: (entry, base_checksum), shared_bytes, checksum };
                Part { snapshot: SnapshotFile::parse(name)?, increment: Some(increment) }
            }
        };
        let is_whole = [WHOLE, INCREMENT, BASE].contains(&end) && path.metadata().ok()?.len() == part.bytes();
        is_whole.then(|| PartFile { path: path.into(), part, is_deleted: end == BASE })
    }
}

/// The name of a part's file.
pub fn name(part: &Part) -> String {
    match part.increment {
        None => format!("{}.{WHOLE}", part.snapshot.name()),
        Some(Increment { base: (entry, base_checksum), shared_bytes, checksum }) => {
            format!("{}+{entry}-{base_checksum}-{shared_bytes}-{checksum}.{INCREMENT}", part.snapshot.name())
        }
    }
}

/// The files of a log's snapshots at one moment.
pub struct Inventory {
    /// Oldest first.
    files: Vec<PartFile>,
    /// For each file that has all its bases, the position of its own one, if it has one.
    bases: BTreeMap<usize, Option<usize>>,
}

impl Inventory {
    pub fn of(paths: &[PathBuf]) -> Self {
        let mut files: Vec<_> = paths.iter().filter_map(|path| PartFile::parse(path)).collect();
        files.sort_by_key(|file| (file.part.snapshot, file.part.shared_bytes()));
        let (mut inventory, mut complete) = (Inventory { files, bases: BTreeMap::new() }, BTreeMap::new());
        for (position, PartFile { part, .. }) in inventory.files.iter().enumerate() {
            let base = part.increment.map(|increment| complete.get(&increment.base).copied());
            let fits = |base: &usize| inventory.files[*base].part.can_be_base_of(part);
            if base.is_none_or(|base| base.as_ref().is_some_and(fits)) {
                inventory.bases.insert(position, base.flatten());
                complete.entry((part.snapshot.record.entry, part.snapshot.checksum)).or_insert(position);
            }
        }
        inventory
    }

    /// The positions of the files that are snapshots, one for each entry.
    fn listed(&self) -> Vec<usize> {
        let mut listed: Vec<_> = self.bases.keys().copied().filter(|at| !self.files[*at].is_deleted).collect();
        listed.dedup_by_key(|at| self.files[*at].part.snapshot.record.entry);
        listed
    }

    /// The position of a file, then those of its bases.
    fn chain(&self, position: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(position), |at| self.bases[at])
    }

    /// All snapshots, oldest first.
    pub fn snapshots(&self) -> Vec<SnapshotFile> {
        self.listed().into_iter().map(|at| self.files[at].part.snapshot).collect()
    }

    /// All files.
    pub fn files(&self) -> &[PartFile] {
        &self.files
    }

    /// Whether a part would be a whole snapshot together with these files.
    pub fn completes(&self, part: &Part) -> bool {
        part.increment.is_none() || self.bases.keys().any(|at| self.files[*at].part.can_be_base_of(part))
    }

    /// The files of the snapshot before this entry in their order, each with the bytes that it contributes. Empty: there
    /// is none.
    pub fn pieces(&self, entry: u64) -> Vec<(&PartFile, u64)> {
        let last = self.listed().into_iter().find(|at| self.files[*at].part.snapshot.record.entry == entry);
        let (mut pieces, mut end) = (Vec::new(), u64::MAX);
        for file in last.into_iter().flat_map(|last| self.chain(last)).map(|at| &self.files[at]) {
            let start = file.part.shared_bytes().min(end);
            pieces.push((file, file.part.bytes().min(end - start)));
            end = start;
        }
        pieces.reverse();
        pieces
    }

    /// Whether a snapshot needs this file as a base.
    pub fn is_needed_by_others(&self, path: &Path) -> bool {
        self.listed().into_iter().flat_map(|at| self.chain(at).skip(1)).any(|at| self.files[at].path == path)
    }

    /// The files that no snapshot needs.
    pub fn unneeded(&self) -> Vec<&PartFile> {
        let needed: BTreeSet<usize> = self.listed().into_iter().flat_map(|at| self.chain(at)).collect();
        self.files.iter().enumerate().filter(|(at, _)| !needed.contains(at)).map(|(_, file)| file).collect()
    }

    /// For each snapshot by its entry, the bytes that its deletion frees once all older ones are deleted.
    pub fn freed_bytes(&self) -> BTreeMap<u64, u64> {
        let mut needed_later = BTreeSet::new();
        let freed = |last: usize| {
            let own = self.chain(last).take_while(|at| needed_later.insert(*at));
            (self.files[last].part.snapshot.record.entry, own.map(|at| self.files[at].part.bytes()).sum())
        };
        self.listed().into_iter().rev().map(freed).collect()
    }
}

impl Part {
    fn can_be_base_of(&self, other: &Part) -> bool {
        let (own, theirs) = (&self.snapshot.record, &other.snapshot.record);
        other.increment.is_some_and(|increment| {
            increment.base == (own.entry, self.snapshot.checksum)
                && own.entry < theirs.entry
                && increment.shared_bytes <= own.bytes.min(theirs.bytes)
        })
    }
}
