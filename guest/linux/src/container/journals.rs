//! The journals that a database has beside a [kept file](super::kept_file).
//!
//! They are in the container's layer, and the file is in a volume. So a rollback, a lost VM or `cp` can change one without
//! the other, and SQLite would put a journal's pages into a database that they do not belong to. Between two runs, each
//! journal therefore has a mark with the state of its file.

use alloc::format;
use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::RESOLVE_IN_ROOT;

use crate::errno::Answer;
use crate::fs::{Condition, Dentry};
use crate::paths::names;
use crate::paths::walk::Walk;

/// The ends of their names.
pub const JOURNALS: [&[u8]; 3] = [b"-wal", b"-journal", b".wal"];
/// The extended attribute with the mark.
const MARK: &[u8] = b"trusted.lockstep.database";

fn state(file: &Dentry) -> Vec<u8> {
    let found = file.node.attributes();
    format!("{} {}", found.size, found.times_ns[1]).into_bytes()
}

/// The running thread may be outside of the container.
fn find(root: &Rc<Dentry>, path: &[u8], follow: bool) -> Option<Rc<Dentry>> {
    Walk::new().restricted(RESOLVE_IN_ROOT, root).find(root, path, follow).ok()
}

/// Those in the layer that are not empty, with their paths.
fn beside(root: &Rc<Dentry>, path: &[u8]) -> impl Iterator<Item = (Vec<u8>, Rc<Dentry>)> {
    let found = |path: Vec<u8>| find(root, &path, false).map(|journal| (path, journal));
    let all = JOURNALS.map(|end| [path, end].concat()).into_iter().filter_map(found);
    all.filter(|(_, journal)| journal.shares_mount(root) && journal.node.attributes().size > 0)
}

/// Marks the journals of the file at `path`, after the container's run. One that cannot be marked is kept.
pub(super) fn mark(root: &Rc<Dentry>, path: &[u8]) {
    let Some(file) = find(root, path, true).filter(|file| !file.shares_mount(root)) else { return };
    for (_, journal) in beside(root, path) {
        let _ = journal.node.set_extended(MARK, Some(&state(&file)), Condition::Any);
    }
}

/// Deletes the journals at `path` of any other state than that of `file`, before a run. Returns whether some remain.
pub(super) fn drop_foreign(file: Option<&Dentry>, root: &Rc<Dentry>, path: &[u8]) -> Answer<bool> {
    let mut remains = false;
    for (path, journal) in beside(root, path) {
        match journal.node.extended()?.remove(MARK) {
            Some(mark) if file.is_none_or(|file| state(file) != mark) => names::unlink(root, &path, false)?,
            Some(_) => remains = journal.node.set_extended(MARK, None, Condition::Any).map(|()| true)?,
            None => remains = true,
        }
    }
    Ok(remains)
}
