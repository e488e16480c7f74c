//! A mounted file whose changes a volume keeps.
//!
//! The root image has the user's version, and the volume has the program's, with a record of the user's version from which
//! that began. A new version of the user replaces the program's only if the program has not changed it. The kernel decides
//! that before any program has the file, so no write can come in between. Hosts read the same volume in
//! `src/tree/kept_file.rs`.

use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::cell::RefCell;
use core::hash::Hasher;

use linux_raw_sys::general::{O_RDONLY, O_WRONLY};
use lockstep_runtime::report;
use lockstep_runtime::single::Single;
use siphasher::sip128::{Hasher128, SipHasher13};

use super::journals::{self, JOURNALS};
use crate::errno::{Answer, EINVAL, ENOENT};
use crate::fs::files::{Open, Regular};
use crate::fs::{Attributes, Change, Condition, Dentry, RenameMode, TYPE, mode};
use crate::memory::user;
use crate::paths::{self, names};
use crate::sched::{self, WaitQueue};
use crate::syscall::open::open_dentry;

/// The program's version.
const FILE: &[u8] = b"file";
/// The record of the user's version: its digest, and a line with its permissions and its owner.
const BASE: &[u8] = b"base";
/// A file until it is complete.
const PARTIAL: &[u8] = b"partial";
const MAX_BASE_BYTES: usize = 256;
const PIECE_BYTES: usize = 64 << 10;

/// The volumes whose file was chosen since the boot. A later container must get the file that the others have,
/// unless an update has brought another version of the user.
#[derive(Default)]
struct Choices {
    /// That version, by the numbers of their file systems. `None`: another container is still choosing.
    merged: RefCell<BTreeMap<u64, Option<String>>>,
    changes: WaitQueue,
}

static CHOICES: Single<Option<Rc<Choices>>> = Single::new(None);

/// Passes the contents of a file to `take`, piece by piece. Programs get no event of that.
pub fn read(file: &Rc<Dentry>, mut take: impl FnMut(&[u8]) -> Answer<()>) -> Answer<()> {
    let from = Open::new(Rc::new(Regular::new(&file.node).ok_or(EINVAL)?), O_RDONLY);
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        // Like a system call, this lets other threads run after a tick.
        sched::begin_call();
        match from.with_disk(None, PIECE_BYTES, false, || from.read(None, &mut buffer))? {
            0 => return Ok(()),
            length => take(&buffer[..length])?,
        }
    }
}

fn append_to(file: &Rc<Dentry>) -> Answer<impl Fn(&[u8]) -> Answer<()>> {
    let to = open_dentry(file.clone(), O_WRONLY)?;
    Ok(move |mut bytes: &[u8]| {
        while !bytes.is_empty() {
            bytes = &bytes[to.with_disk(None, bytes.len(), true, || to.write(None, bytes))?..];
        }
        Ok(())
    })
}

/// What tells a file's contents from all others.
pub fn digest(file: &Rc<Dentry>) -> Answer<u128> {
    let mut hasher = SipHasher13::new();
    read(file, |bytes| {
        hasher.write(bytes);
        Ok(())
    })?;
    Ok(hasher.finish128().as_u128())
}

fn existing(volume: &Rc<Dentry>, name: &[u8]) -> Answer<Option<Rc<Dentry>>> {
    volume.child(name).map(Some).or_else(|error| if error == ENOENT { Ok(None) } else { Err(error) })
}

fn access_of(found: &Attributes) -> Change {
    let (permissions, user, group) = (Some(found.mode & !TYPE), Some(found.user), Some(found.group));
    Change { permissions, user, group, ..Change::default() }
}

/// Fills the empty file `to`.
fn copy(from: &Rc<Dentry>, to: &Rc<Dentry>) -> Answer<()> {
    read(from, append_to(to)?)?;
    let found = from.node.attributes();
    to.node.change(Change { modified_ns: Some(found.times_ns[1]), ..access_of(&found) })?;
    let extended = from.node.extended().unwrap_or_default();
    extended.iter().try_for_each(|(name, value)| to.node.set_extended(name, Some(value), Condition::Any))
}

/// After a power failure, the name has the old file or the whole new one.
fn replace(volume: &Rc<Dentry>, name: &[u8], fill: impl FnOnce(&Rc<Dentry>) -> Answer<()>) -> Answer<()> {
    if existing(volume, PARTIAL)?.is_some() {
        names::unlink(volume, PARTIAL, false)?;
    }
    let file = names::create(volume, PARTIAL, paths::new(mode::REGULAR | 0o600))?;
    fill(&file)?;
    file.node.sync(false)?;
    names::rename((volume, PARTIAL), (volume, name), RenameMode::Replace)?;
    volume.node.sync(false)
}

/// The contents of [`BASE`]. Empty: the volume is new.
fn record(volume: &Rc<Dentry>) -> Answer<String> {
    let mut record = Vec::new();
    if let Some(base) = existing(volume, BASE)? {
        read(&base, |bytes| {
            record.extend(bytes.iter().take(MAX_BASE_BYTES - record.len()));
            Ok(())
        })?;
    }
    Ok(user::text(&record))
}

/// The digest of the user's version that the volume has got last.
pub fn base(volume: &Rc<Dentry>) -> Answer<u128> {
    u128::from_str_radix(record(volume)?.lines().next().unwrap_or_default(), 16).map_err(|_| EINVAL)
}

/// Records that the volume has got the user's version with this digest.
pub fn set_base(volume: &Rc<Dentry>, digest: u128) -> Answer<()> {
    let new = format!("{digest:032x}\n{}", record(volume)?.split_once('\n').unwrap_or_default().1);
    replace(volume, BASE, |base| append_to(base)?(new.as_bytes()))
}

/// Brings what the user has changed in `given` into the volume, unless the program has changed the same. With
/// `has_journal`, the program's changes may not have reached its file yet.
fn merge(volume: &Rc<Dentry>, given: &Rc<Dentry>, path: &[u8], has_journal: bool) -> Answer<()> {
    let (record, digest) = (record(volume)?, |file: &Rc<Dentry>| digest(file).map(|digest| format!("{digest:032x}")));
    let (old_digest, old_access) = record.split_once('\n').unwrap_or_default();
    let (found, mut new_digest) = (given.node.attributes(), digest(given)?);
    let access = format!("{:o} {} {}\n", found.mode & !TYPE, found.user, found.group);
    match existing(volume, FILE)? {
        Some(_) if new_digest == old_digest => {}
        Some(file) => match digest(&file)? {
            own if own == new_digest => {}
            own if own == old_digest && !has_journal => replace(volume, FILE, |new| copy(given, new))?,
            _ => {
                report!("linux: {} keeps what was written to it, instead of the host's version", user::text(path));
                new_digest = old_digest.into();
            }
        },
        None => replace(volume, FILE, |new| copy(given, new))?,
    }
    if access != old_access {
        let file = volume.child(FILE)?;
        file.node.change(access_of(&found))?;
        file.node.sync(false)?;
    }
    match format!("{new_digest}\n{access}") {
        new if new == record => Ok(()),
        new => replace(volume, BASE, |base| append_to(base)?(new.as_bytes())),
    }
}

/// The file to mount at `path` below `root`. `given` is the user's version.
pub(super) fn provide(volume: &Rc<Dentry>, given: &Rc<Dentry>, root: &Rc<Dentry>, path: &[u8]) -> Answer<Rc<Dentry>> {
    let (choices, system) = (CHOICES.borrow_mut().get_or_insert_default().clone(), volume.node.attributes().system);
    let Attributes { mode, user, group, .. } = given.node.attributes();
    let version = format!("{} {mode} {user} {group}", digest(given)?);
    let is_done = sched::wait_uninterrupted(&choices.changes, || match choices.merged.borrow().get(&system) {
        Some(None) => None,
        known => Some(known.is_some_and(|known| known.as_ref() == Some(&version))),
    });
    let check_journals = || journals::drop_foreign(existing(volume, FILE)?.as_deref(), root, path);
    if is_done {
        check_journals()?;
    } else {
        choices.merged.borrow_mut().insert(system, None);
        let merged = check_journals().and_then(|has_journal| merge(volume, given, path, has_journal));
        match merged {
            Ok(()) => choices.merged.borrow_mut().insert(system, Some(version)),
            Err(_) => choices.merged.borrow_mut().remove(&system),
        };
        choices.changes.wake();
        merged?;
    }
    volume.child(FILE)
}

/// Moves the [`JOURNALS`] that the volume has beside the file at `path`, where the program had them. A host adds them when
/// it saves the file from a guest that keeps no layers.
pub(super) fn hand_over_journals(volume: &Rc<Dentry>, root: &Rc<Dentry>, path: &[u8]) -> Answer<()> {
    for end in JOURNALS {
        let name = [FILE, end].concat();
        let Some(saved) = existing(volume, &name)? else { continue };
        let beside = [path, end].concat();
        if paths::find(root, &beside, false).is_err() {
            let journal = names::create(root, &beside, paths::new(mode::REGULAR | 0o600))?;
            read(&saved, append_to(&journal)?)?;
            journal.node.change(access_of(&volume.child(FILE)?.node.attributes()))?;
        }
        names::unlink(volume, &name, false)?;
        volume.node.sync(false)?;
    }
    Ok(())
}
