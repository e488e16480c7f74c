//! Decides whether a file gets the user's version, and gives it that. The new contents are complete before any program
//! can see them.

use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{IN_ATTRIB, IN_CLOSE_WRITE, IN_MODIFY, O_NONBLOCK, O_WRONLY, PATH_MAX};
use lockstep_abi::edit::{Outcome, Request, Rule};
use lockstep_abi::exec::tree::PIECE_MAX;

use super::place::{Place, unprotected, version};
use crate::container::journals::JOURNALS;
use crate::container::kept_file;
use crate::errno::{Answer, EEXIST, EINVAL, ENAMETOOLONG, ENOENT, ENOTDIR, ENXIO, ETXTBSY};
use crate::fs::files::{Open, Regular};
use crate::fs::users::{self, Purpose};
use crate::fs::{Change, Dentry, TYPE, memory, mode, notify, system};
use crate::operator::copy::{read_exactly, write_all};
use crate::paths::contents;
use crate::paths::exclusive::Exclusive;
use crate::syscall::open::open_dentry;
use crate::{clock, process, sched};

/// How long programs get to finish reading the old contents. One that takes longer keeps the file open for good.
const READERS_TIMEOUT_NS: u64 = 500_000_000;
const READERS_POLL_NS: u64 = 5_000_000;

/// Reads the contents of a request to their end, also after `take` has failed. The inner result says whether they are
/// valid.
fn receive(from: &Open, mut take: impl FnMut(&[u8]) -> Answer<()>) -> Answer<Answer<bool>> {
    let (mut buffer, mut taken) = (alloc::vec![0; PIECE_MAX], Ok(()));
    loop {
        let mut length = [0; 4];
        read_exactly(from, &mut length)?;
        let piece = buffer.get_mut(..u32::from_le_bytes(length) as usize).ok_or(EINVAL)?;
        if piece.is_empty() {
            let mut is_valid = [0];
            return read_exactly(from, &mut is_valid).map(|()| taken.map(|()| is_valid != [0]));
        }
        read_exactly(from, piece)?;
        taken = taken.and_then(|()| take(piece));
    }
}

/// A regular file without a name, and what writes to it without an event.
fn draft(request: &Request, place: &Place) -> Answer<(Rc<Dentry>, Rc<Open>)> {
    let directory = match place.file()? {
        Some(file) if place.rule == Rule::Kept => Place::keeping_volume(&file)?,
        Some(file) if place.is_fixed(&file) => Dentry::root(memory::new(system::unique(), None, 0o700)),
        _ => place.directory.clone(),
    };
    // A dentry of its own has no directory that would hear of it.
    let node = directory.create_nameless(None, place.new_file(request.file.mode, Vec::new()))?.node.clone();
    let writer = Open::new(Rc::new(Regular::new(&node).ok_or(ENXIO)?), O_WRONLY);
    Ok((Dentry::root(node), writer))
}

/// Carries out a `Put`. The outer result fails only if its contents cannot be read.
pub(super) fn put(request: &Request, place: &Answer<Place>, from: &Open) -> Answer<Answer<Outcome>> {
    let (kind, place) = (request.file.mode & TYPE, place.as_ref().map_err(|error| *error));
    let draft = place.and_then(|place| (kind == mode::REGULAR).then(|| draft(request, place)).transpose());
    let mut target = Vec::new();
    let is_valid = receive(from, |piece| match draft.as_ref().map_err(|error| *error)? {
        Some((_, writer)) => write_all(writer, piece),
        None if target.len() + piece.len() >= PATH_MAX as usize => Err(ENAMETOOLONG),
        None => {
            target.extend(piece);
            Ok(())
        }
    })?;
    let outcome = draft.and_then(|draft| match (draft, kind) {
        _ if !is_valid? => Ok(Outcome::Withdrawn),
        (Some((draft, _)), _) => put_file(request, place?, &draft),
        (None, mode::DIRECTORY | mode::LINK) => put_other(request, place?, target),
        (None, _) => Err(EINVAL),
    });
    Ok(match outcome {
        // The service has removed a directory on the way, or has just taken the name.
        Err(ENOENT | ENOTDIR | EEXIST) if request.rule == Rule::Shared => Ok(Outcome::Conflict),
        outcome => outcome,
    })
}

/// Gives a file that exists the permissions and the owner that it is to have.
fn set_access(request: &Request, place: &Place, file: &Dentry) -> Answer<Outcome> {
    let (old, permissions) = (file.node.attributes(), request.file.mode & !TYPE);
    let is_new = request.sets_permissions && file.kind() != mode::LINK && old.mode & !TYPE != permissions;
    let owner = Some(place.owner).filter(|&owner| place.rule == Rule::Mount && owner != (old.user, old.group));
    if !is_new && owner.is_none() {
        return Ok(Outcome::Same);
    }
    let (user, group) = owner.unzip();
    file.node.change(Change { permissions: is_new.then_some(permissions), user, group, ..Change::default() })?;
    notify::file(file, IN_ATTRIB);
    Ok(Outcome::Done)
}

/// Puts a directory, or a link to `target`.
fn put_other(request: &Request, place: &Place, target: Vec<u8>) -> Answer<Outcome> {
    let is_shared = place.rule == Rule::Shared;
    let Some(old) = place.file()? else {
        return match is_shared && request.expected != 0 {
            true => Ok(Outcome::Conflict),
            false => place.create(request.file.mode, target).map(|_| Outcome::Done),
        };
    };
    let (current, kind) = (version(&old)?, request.file.mode & TYPE);
    if old.kind() == kind && current == request.file.version {
        return set_access(request, place, &old);
    } else if is_shared && (current != request.expected || old.kind() != kind) {
        return Ok(Outcome::Conflict);
    } else if old.is_directory() || kind == mode::DIRECTORY || place.is_fixed(&old) {
        place.unlink(old)?;
        return place.create(request.file.mode, target).map(|_| Outcome::Done);
    }
    // No program may find the name missing. Only a link that has a name can get another one.
    let temporary = alloc::format!(".lockstep-link.{}", process::current().id).into_bytes();
    let link = place.directory.node.create(&temporary, place.new_file(request.file.mode, target))?;
    let link = Dentry::root(link);
    let replaced = place.replace(&old, &link);
    let removed = unprotected(&link.node, || place.directory.node.unlink(&temporary, false));
    removed.and(replaced).map(|is_replaced| if is_replaced { Outcome::Done } else { Outcome::Conflict })
}

fn is_used(file: &Dentry, purposes: &[Purpose]) -> bool {
    purposes.iter().any(|&purpose| users::count(file.node.attributes().id(), purpose) > 0)
}

/// Whether a program may change a file of a volume without opening it again.
fn is_being_written(place: &Place, file: &Dentry) -> bool {
    let has_journal = |end: &&[u8]| {
        let journal = place.directory.child(&[&place.name[..], *end].concat());
        journal.is_ok_and(|journal| journal.node.attributes().size > 0)
    };
    JOURNALS.iter().any(has_journal)
        || is_used(file, &[Purpose::Write])
        || file.node.pages().is_some_and(|pages| pages.may_have_mapped_writes())
}

fn put_file(request: &Request, place: &Place, draft: &Rc<Dentry>) -> Answer<Outcome> {
    let (rule, new) = (place.rule, request.file);
    draft.node.change(Change { modified_ns: Some(new.modified_ns), ..Change::default() })?;
    let old = match place.file()? {
        Some(old) if old.kind() == mode::REGULAR => old,
        Some(_) if matches!(rule, Rule::Kept | Rule::Shared) => return Ok(Outcome::Conflict),
        None if rule == Rule::Kept || request.expected != 0 => return Ok(Outcome::Conflict),
        other => {
            other.map_or(Ok(()), |other| place.unlink(other))?;
            let file = place.link(draft)?;
            [IN_MODIFY, IN_CLOSE_WRITE].into_iter().for_each(|event| notify::file(&file, event));
            return Ok(Outcome::Done);
        }
    };
    // From here on, no program can begin to read or write it.
    let _exclusive = Exclusive::new(old.node.attributes().id());
    let volume = (rule == Rule::Kept).then(|| Place::keeping_volume(&old)).transpose()?;
    // This comes before the comparison: a program may write and close the file while that waits for the disk.
    let is_written = matches!(rule, Rule::Kept | Rule::Shared) && is_being_written(place, &old);
    let (current, expected) = match &volume {
        Some(volume) => (kept_file::digest(&old)?, kept_file::base(volume)?),
        None => (version(&old)?, request.expected),
    };
    let outcome = if current == new.version {
        set_access(request, place, &old)?
    } else if matches!(rule, Rule::Kept | Rule::Shared) && current != expected {
        return Ok(Outcome::Conflict);
    } else if is_written {
        return Ok(Outcome::InUse);
    } else {
        rewrite(request, place, &old, draft)?
    };
    if let Some(volume) = volume {
        old.node.sync(false)?;
        kept_file::set_base(&volume, new.version)?;
    }
    Ok(outcome)
}

/// Gives the `old` file the contents of the draft, or its name to the draft.
fn rewrite(request: &Request, place: &Place, old: &Rc<Dentry>, draft: &Rc<Dentry>) -> Answer<Outcome> {
    let is_read = || is_used(old, &[Purpose::Read]);
    let is_running = || is_used(old, &[Purpose::Run]) || old.node.pages().is_some_and(|pages| pages.has_derived());
    // A shared file stays the same inode if it can, so that a program that has just found it writes to the right one.
    let prefers_inode = request.is_in_place || (place.rule == Rule::Shared && !is_read());
    if !place.is_fixed(old) && (!prefers_inode || is_running()) {
        let found = old.node.attributes();
        let (user, group) = (place.rule == Rule::Shared).then_some((found.user, found.group)).unzip();
        let permissions = (!request.sets_permissions).then_some(found.mode & !TYPE);
        draft.node.change(Change { permissions, user, group, ..Change::default() })?;
        return Ok(if place.replace(old, draft)? { Outcome::Done } else { Outcome::Conflict });
    } else if is_used(old, &[Purpose::Run]) {
        return Err(ETXTBSY);
    }
    let deadline_ns = clock::now_ns() + READERS_TIMEOUT_NS;
    while is_read() && clock::now_ns() < deadline_ns {
        sched::wait(&[], Some(clock::now_ns() + READERS_POLL_NS), || None::<()>)?;
    }
    let size = draft.node.attributes().size;
    if size > 0 {
        // A full disk must not leave half of each version.
        old.node.allocate(0..size)?;
    }
    // Its end tells programs that the file was written.
    let writer = open_dentry(old.clone(), O_WRONLY | O_NONBLOCK)?;
    contents::clear_capabilities(old)?;
    kept_file::read(draft, |piece| write_all(&writer, piece))?;
    old.node.change(Change { size: Some(size), modified_ns: Some(request.file.modified_ns), ..Change::default() })?;
    writer.notify(IN_MODIFY);
    set_access(request, place, old).map(|_| Outcome::Done)
}

/// Carries out a `Remove`.
pub(super) fn remove(place: &Place) -> Answer<Outcome> {
    match (place.rule, place.file()?) {
        (Rule::Kept | Rule::Shared, _) => Err(EINVAL),
        (Rule::Mount | Rule::Sync, None) => Ok(Outcome::Same),
        (Rule::Mount | Rule::Sync, Some(file)) => place.unlink(file).map(|()| Outcome::Done),
    }
}
