//! Gives a service files of which the host has the true version: read-only mounts, and the paths of `develop.watch`. A
//! writable file works the same way, except that the guest refuses it if the service has changed its own.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use lockstep_abi::edit::{File, Outcome, Rule};
use lockstep_abi::exec::tree::DEPTH_MAX;
use nix::libc;

use super::events::Events;
use super::guest::{Guest, Put, Top, error_of};
use super::round::{Reaction, Round};
use super::scan::{Entry, Scan, Source};

/// Where a service has the files.
#[derive(Clone, Debug)]
pub struct Destination {
    /// See the type.
    pub rule: Rule,
    /// The absolute path of the top.
    pub path: String,
    /// The top's owner, group and permissions, unless they are the host's.
    pub access: [Option<u32>; 3],
    /// Whether the files that are not edited are sent too, if they differ.
    pub is_whole: bool,
}

/// How an edit has changed a file.
#[derive(Clone, Copy)]
struct Edit {
    is_in_place: bool,
    sets_permissions: bool,
}

/// A source, and what its service still lacks.
pub struct Mirror {
    source: Source,
    /// `None`: an edit only causes the reaction.
    destination: Option<Destination>,
    reaction: Option<Reaction>,
    /// `None` before the first.
    scan: Option<Scan>,
    pending: BTreeMap<PathBuf, Edit>,
    /// The paths that the service has got.
    delivered: BTreeSet<PathBuf>,
}

impl Mirror {
    /// Reads nothing yet.
    pub fn new(mut source: Source, destination: Option<Destination>, reaction: Option<Reaction>) -> Self {
        source.digests_all = destination.as_ref().is_some_and(|it| it.rule == Rule::Kept);
        Mirror { source, destination, reaction, scan: None, pending: BTreeMap::new(), delivered: BTreeSet::new() }
    }

    /// Finds the edits since the last call. Returns whether more are under way.
    pub(super) fn scan(&mut self, events: &mut Events, round: &mut Round) -> bool {
        let earlier = self.scan.take();
        let new = self.source.scan(earlier.as_ref().map_or(&BTreeMap::new(), |it| &it.entries), events);
        let old = earlier.as_ref().map_or(&new.entries, |it| &it.entries);
        let shown = |entry: &Entry| (entry.version, entry.mode, entry.owner);
        for path in BTreeSet::from_iter(old.keys().chain(new.entries.keys())) {
            let (before, now) = (old.get(path), new.entries.get(path));
            if before.map(shown) == now.map(shown) {
                continue;
            }
            let both = before.zip(now);
            let edit = self.pending.entry(path.clone()).or_insert(Edit { is_in_place: true, sets_permissions: false });
            edit.is_in_place &= both.is_some_and(|(before, now)| before.inode == now.inode);
            edit.sets_permissions |= both.is_none_or(|(before, now)| before.mode != now.mode);
            round.has_edits = true;
        }
        if self.destination.is_none() && !std::mem::take(&mut self.pending).is_empty() {
            round.reaction = round.reaction.max(self.reaction);
        }
        round.warnings.extend(new.problems.iter().cloned());
        self.scan.insert(new).is_unsettled
    }

    /// Sends what the guest lacks.
    pub(super) fn deliver(&mut self, guest: &mut Guest, round: &mut Round) -> anyhow::Result<()> {
        let Mirror { source, destination: Some(destination), scan: Some(scan), pending, delivered, .. } = self else {
            return Ok(());
        };
        let (side, mut lost) = (Side { source, destination, scan }, BTreeSet::new());
        if guest.is_new {
            for path in side.differences(guest, delivered)? {
                let edit = Edit { is_in_place: true, sets_permissions: destination.rule != Rule::Kept };
                lost.extend((delivered.contains(&path) && !pending.contains_key(&path)).then(|| path.clone()));
                pending.entry(path).or_insert(edit);
            }
        }
        for (path, outcome) in side.send(guest, pending)? {
            let shown = source.show(&path);
            match outcome {
                Outcome::Withdrawn => continue,
                Outcome::InUse => {
                    round.warnings.push(format!("{shown} waits: the service is writing to its own version"));
                    continue;
                }
                Outcome::Conflict => round.warnings.push(format!(
                    "{shown} is not carried in: the service has changed its own version. To settle it, copy one over \
                     the other (lockstep compose cp)"
                )),
                Outcome::Failed(_) => {
                    round.warnings.extend(error_of(outcome).map(|error| format!("cannot carry {shown} in: {error}")));
                }
                Outcome::Same => {}
                Outcome::Done => {
                    round.carried.push(shown);
                    round.reaction = round.reaction.max(self.reaction);
                    // A program that reloads `sync`ed files by itself has just done so.
                    round.was_stale |=
                        lost.contains(&path) && (destination.rule != Rule::Sync || self.reaction.is_some());
                    delivered.insert(path.clone());
                }
            }
            pending.remove(&path);
        }
        Ok(())
    }
}

/// The host's side of a mirror, as of one scan.
struct Side<'a> {
    source: &'a Source,
    destination: &'a Destination,
    scan: &'a Scan,
}

impl Side<'_> {
    fn top(&self) -> Top<'_> {
        Top(self.destination.rule, &self.destination.path)
    }

    /// What the guest's file is to be.
    fn wanted(&self, path: &Path, entry: &Entry) -> File {
        let [user, group, permissions] = if path == Path::new("") { self.destination.access } else { [None; 3] };
        let file = entry.file();
        let mode = permissions.map_or(file.mode, |permissions| file.mode & libc::S_IFMT | permissions);
        File { mode, user: user.unwrap_or(file.user), group: group.unwrap_or(file.group), ..file }
    }

    fn is_current(&self, path: &Path, theirs: &File) -> bool {
        let Some(entry) = self.scan.entries.get(path) else { return theirs.mode == 0 };
        let access = |file: &File| (file.mode, file.user, file.group);
        let has_access = self.destination.rule != Rule::Mount
            || entry.is(libc::S_IFLNK)
            || access(theirs) == access(&self.wanted(path, entry));
        entry.has_contents_of(theirs) && has_access
    }

    /// Whether a path that only the guest has must stay, because it is or leads to a mount point.
    fn is_needed(&self, path: &Path) -> bool {
        self.source.is_left_out(path) || self.source.left_out.iter().any(|covered| covered.starts_with(path))
    }

    /// The paths at which the guest differs. Unless it is to have the whole source, only among the `delivered` ones.
    fn differences(&self, guest: &mut Guest, delivered: &BTreeSet<PathBuf>) -> anyhow::Result<Vec<PathBuf>> {
        let all = self.scan.entries.keys().filter(|_| self.destination.is_whole);
        let paths = Vec::from_iter(BTreeSet::from_iter(all.chain(delivered).map(PathBuf::as_path)));
        let found = paths.iter().zip(guest.inspect(self.top(), &paths)?);
        let differing = found.filter(|(path, file)| file.is_some_and(|file| !self.is_current(path, &file)));
        let mut differing = Vec::from_iter(differing.map(|(path, _)| path.to_path_buf()));
        if self.destination.rule == Rule::Mount {
            let directories = self.scan.entries.iter().filter(|(_, entry)| entry.is(libc::S_IFDIR));
            let theirs = guest.list(self.top(), &Vec::from_iter(directories.map(|(path, _)| path.as_path())))?;
            let is_deleted = |path: &PathBuf| !self.scan.entries.contains_key(path) && !self.source.is_ignored(path);
            differing.extend(theirs.into_iter().filter(is_deleted));
        }
        Ok(differing)
    }

    /// Removes or writes the `pending` paths. Those that cannot be read now wait: a directory would count as empty.
    fn send(&self, guest: &mut Guest, pending: &BTreeMap<PathBuf, Edit>) -> anyhow::Result<Vec<(PathBuf, Outcome)>> {
        let (mut puts, mut deleted, mut level) = (Vec::new(), BTreeSet::new(), Vec::new());
        for (path, &Edit { is_in_place, sets_permissions }) in pending.iter().filter(|it| self.scan.knows(it.0)) {
            let entry = self.scan.entries.get(path).copied();
            // A file may take the place of a directory, and the guest's may have more files than the host's had.
            level.extend(entry.is_none_or(|entry| !entry.is(libc::S_IFDIR) && !is_in_place).then(|| path.clone()));
            match entry {
                Some(entry) => {
                    let file = self.wanted(path, &entry);
                    puts.push(Put { path, entry, file, expected: 0, is_in_place, sets_permissions });
                }
                None => _ = deleted.insert(path.clone()),
            }
        }
        level.retain(|path| path != Path::new(""));
        for _ in 0..DEPTH_MAX {
            level = guest.list(self.top(), &Vec::from_iter(level.iter().map(PathBuf::as_path)))?;
            level.retain(|path| deleted.insert(path.clone()));
        }
        let (needed, deleted): (Vec<_>, Vec<_>) =
            deleted.iter().rev().map(PathBuf::as_path).partition(|path| self.is_needed(path));
        // New files come first, so that a link never leads to what has been removed. Only these make way for a file.
        let (early, late): (Vec<&Path>, Vec<_>) = deleted.into_iter().partition(|path| {
            path.ancestors().filter_map(|above| self.scan.entries.get(above)).any(|it| !it.is(libc::S_IFDIR))
        });
        puts.sort_by_key(|put| put.entry.is(libc::S_IFLNK));
        let mut outcomes = Vec::from_iter(needed.into_iter().map(|path| (path, Outcome::Same)));
        outcomes.extend(early.iter().copied().zip(guest.remove(self.top(), &early)?));
        outcomes.extend(puts.iter().map(|put| put.path).zip(guest.put(self.top(), self.scan, &puts)?));
        outcomes.extend(late.iter().copied().zip(guest.remove(self.top(), &late)?));
        Ok(outcomes.into_iter().map(|(path, outcome)| (path.into(), outcome)).collect())
    }
}
