//! The guest's side of `lockstep cp`: writes and reads [trees](lockstep_abi::exec::tree). The kernel does that itself,
//! in a process of root, because an image need not have any program for it.

use alloc::format;
use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{IN_ATTRIB, IN_MODIFY, O_NONBLOCK, O_RDONLY, O_WRONLY};
use lockstep_abi::exec::tree::{self, DEPTH_MAX, Existing, Head, PIECE_MAX, Place};

use super::launch::Failure;
use crate::errno::{Answer, EINVAL, EISDIR, ELOOP, ENOENT, ENOTDIR, EPIPE, Errno};
use crate::fs::files::Open;
use crate::fs::{Change, Dentry, New, RenameMode, TYPE, mode, notify, system};
use crate::memory::user;
use crate::paths::walk::{Part, Walk};
use crate::paths::{self, names};
use crate::syscall::open::open_dentry;
use crate::{process, sched};

fn failed(what: &str, path: &[u8], error: Errno) -> Failure {
    Failure { status: 1, error: Some(error), text: format!("cannot {what} {}", user::text(path)) }
}

fn path_in(directory: &Dentry, name: &[u8]) -> Vec<u8> {
    let path = directory.path();
    [path.strip_suffix(b"/").unwrap_or(&path), b"/", name].concat()
}

pub(super) fn write_all(to: &Open, mut bytes: &[u8]) -> Answer<()> {
    // Like a system call, this lets other threads run after a tick.
    sched::begin_call();
    while !bytes.is_empty() {
        bytes = &bytes[to.with_disk(None, bytes.len(), true, || to.write(None, bytes))?..];
    }
    Ok(())
}

fn read_exactly(from: &Open, mut to: &mut [u8]) -> Answer<()> {
    sched::begin_call();
    while !to.is_empty() {
        match from.read(None, to)? {
            0 => return Err(EPIPE),
            length => to = &mut to[length..],
        }
    }
    Ok(())
}

/// Writes the tree at `path` to a pipe.
pub(super) fn read(path: &[u8], follow: bool, to: &Open) -> Result<(), Failure> {
    let top = paths::find(&paths::root(), path, follow).map_err(|error| failed("read", path, error))?;
    let mut buffer = alloc::vec![0; 4 + PIECE_MAX];
    let names = send(&top, b"", to, &mut buffer).map_err(|error| failed("read", path, error))?;
    // The directories that are being sent, each with the names that are left.
    let mut open = Vec::from_iter(names.map(|names| (top, names)));
    loop {
        let depth = open.len();
        let Some((directory, names)) = open.last_mut() else { return Ok(()) };
        let Some(name) = names.pop() else {
            write_all(to, &Head::default().to_bytes()).map_err(|error| failed("read", path, error))?;
            open.pop();
            continue;
        };
        let sent = match directory.child(&name) {
            // It was removed meanwhile.
            Err(ENOENT) => continue,
            Ok(_) if depth > DEPTH_MAX => Err(ELOOP),
            found => found.and_then(|file| Ok(send(&file, &name, to, &mut buffer)?.map(|names| (file, names)))),
        };
        let sent = sent.map_err(|error| failed("read", &path_in(directory, &name), error))?;
        open.extend(sent);
    }
}

/// Sends a file. For a directory, returns the names of its files, the first one last.
fn send(file: &Rc<Dentry>, name: &[u8], to: &Open, buffer: &mut [u8]) -> Answer<Option<Vec<Vec<u8>>>> {
    let found = file.node.attributes();
    let target = if file.kind() == mode::LINK { file.node.target()? } else { Vec::new() };
    let head = Head {
        mode: found.mode,
        user: found.user,
        group: found.group,
        name_bytes: name.len() as u8,
        target_bytes: target.len() as u16,
        is_implied: false,
        modified_ns: (found.times_ns[1] as i64).max(0) as u64,
    };
    let contents =
        (file.kind() == mode::REGULAR).then(|| open_dentry(file.clone(), O_RDONLY | O_NONBLOCK)).transpose()?;
    write_all(to, &[&head.to_bytes(), name, &target].concat())?;
    while let Some(contents) = &contents {
        let length = contents.with_disk(None, PIECE_MAX, false, || contents.read(None, &mut buffer[4..]))?;
        buffer[..4].copy_from_slice(&(length as u32).to_le_bytes());
        write_all(to, &buffer[..4 + length])?;
        if length == 0 {
            break;
        }
    }
    if !file.is_directory() {
        return Ok(None);
    }
    // A copy of `/` has these as empty directories.
    let is_generated = !name.is_empty() && matches!(found.system, system::PROC | system::SYS);
    let entries = if is_generated { Vec::new() } else { file.node.entries()? };
    let mut names: Vec<Vec<u8>> = entries.into_iter().map(|entry| entry.name).collect();
    names.sort_unstable_by(|one, other| other.cmp(one));
    Ok(Some(names))
}

/// A file in a tree, without its contents.
struct Entry {
    head: Head,
    name: Vec<u8>,
    target: Vec<u8>,
}

impl Entry {
    fn read(from: &Open) -> Answer<Self> {
        let mut bytes = [0; Head::BYTES];
        read_exactly(from, &mut bytes)?;
        let head = Head::parse(&bytes);
        let [mut name, mut target] =
            [head.name_bytes.into(), head.target_bytes.into()].map(|bytes| alloc::vec![0; bytes]);
        read_exactly(from, &mut name)?;
        read_exactly(from, &mut target)?;
        Ok(Entry { head, name, target })
    }

    fn is_directory(&self) -> bool {
        self.head.mode & TYPE == mode::DIRECTORY
    }
}

/// Places the tree from a pipe at `path`.
pub(super) fn write(path: &[u8], from: &Open) -> Result<(), Failure> {
    let at_path = |error| failed("write", path, error);
    let mut first = Entry::read(from).map_err(at_path)?;
    let found = match paths::find(&paths::root(), path, true) {
        Err(ENOENT) => None,
        found => Some(found.map_err(at_path)?),
    };
    let existing = match found.as_ref().map(|found| found.kind()) {
        None => Existing::Nothing,
        Some(mode::DIRECTORY) => Existing::Directory,
        Some(mode::REGULAR) => Existing::File,
        Some(_) => Existing::Special,
    };
    // The files of an archive go into a directory that exists.
    let place = match tree::place(first.is_directory(), path, existing) {
        Ok(Place::At) if first.head.is_implied => Err("is no directory that exists"),
        place => place,
    };
    let place = place.map_err(|why| Failure { status: 1, error: None, text: format!("{} {why}", user::text(path)) })?;
    let directory = match (place, found) {
        (Place::Inside, Some(directory)) => directory,
        (_, found) => {
            let path = found.map_or_else(|| path.to_vec(), |found| found.path());
            let (parent, Part::Name(name)) = Walk::new().parent(&paths::root(), &path).map_err(at_path)? else {
                return Err(at_path(ENOENT));
            };
            first.name = name.to_vec();
            parent
        }
    };
    let mut buffer = alloc::vec![0; PIECE_MAX];
    let mut receive_in = |directory: &Rc<Dentry>, entry: &Entry| {
        receive(directory, entry, from, &mut buffer)
            .map_err(|error| failed("write", &path_in(directory, &entry.name), error))
    };
    // The directories that are being filled, each with the attributes that it gets afterwards.
    let is_contents = first.name.is_empty() && first.is_directory();
    let mut open = Vec::from_iter(if is_contents { Some((directory, None)) } else { receive_in(&directory, &first)? });
    while let Some((directory, head)) = open.last() {
        let entry = Entry::read(from).map_err(at_path)?;
        if entry.head.mode == 0 {
            head.map_or(Ok(()), |head| finish(directory, head))
                .map_err(|error| failed("write", &directory.path(), error))?;
            open.pop();
        } else if open.len() > DEPTH_MAX {
            return Err(at_path(ELOOP));
        } else {
            let made = receive_in(directory, &entry)?;
            open.extend(made);
        }
    }
    Ok(())
}

/// Creates a file. Returns a directory, with its attributes unless it keeps those that it has.
fn receive(
    directory: &Rc<Dentry>,
    entry: &Entry,
    from: &Open,
    buffer: &mut [u8],
) -> Answer<Option<(Rc<Dentry>, Option<Head>)>> {
    let Entry { head, name, target } = entry;
    let kind = head.mode & TYPE;
    if !tree::is_name(name) || !matches!(kind, mode::DIRECTORY | mode::REGULAR | mode::LINK | mode::FIFO) {
        return Err(EINVAL);
    }
    let permissions = if kind == mode::LINK { 0o777 } else { 0o700 };
    let new = New { mode: kind | permissions, user: head.user, group: head.group, device: 0, target: target.clone() };
    // An archive's `lib/file` goes through a link `lib`.
    match (paths::find(directory, name, head.is_implied), entry.is_directory()) {
        (Ok(known), true) if known.is_directory() => return Ok(Some((known, (!head.is_implied).then_some(*head)))),
        (Ok(_), true) => return Err(ENOTDIR),
        (Ok(known), false) if known.is_directory() => return Err(EISDIR),
        (Err(ENOENT), true) => return Ok(Some((names::create(directory, name, new)?, Some(*head)))),
        (Ok(_) | Err(ENOENT), false) => {}
        (Err(error), _) => return Err(error),
    }
    // Programs see the old file or the whole new one, and one that runs from the old file goes on.
    let temporary = format!(".lockstep-cp.{}", process::current().id).into_bytes();
    let _ = names::unlink(directory, &temporary, false);
    let file = names::create(directory, &temporary, new)?;
    let filled = if kind == mode::REGULAR { fill(&file, from, buffer) } else { Ok(()) };
    let placed = filled
        .and_then(|()| finish(&file, *head))
        .and_then(|()| names::rename((directory, &temporary), (directory, name), RenameMode::Replace));
    if placed.is_err() {
        let _ = names::unlink(directory, &temporary, false);
    }
    placed.map(|()| None)
}

fn fill(file: &Rc<Dentry>, from: &Open, buffer: &mut [u8]) -> Answer<()> {
    let to = open_dentry(file.clone(), O_WRONLY)?;
    loop {
        let mut length = [0; 4];
        read_exactly(from, &mut length)?;
        let piece = buffer.get_mut(..u32::from_le_bytes(length) as usize).ok_or(EINVAL)?;
        if piece.is_empty() {
            to.notify(IN_MODIFY);
            return Ok(());
        }
        read_exactly(from, piece)?;
        write_all(&to, piece)?;
    }
}

/// Gives a file its attributes.
fn finish(file: &Dentry, head: Head) -> Answer<()> {
    file.node.change(Change {
        permissions: (file.kind() != mode::LINK).then_some(head.mode & 0o7777),
        user: Some(head.user),
        group: Some(head.group),
        modified_ns: Some(head.modified_ns),
        ..Change::default()
    })?;
    notify::file(file, IN_ATTRIB);
    Ok(())
}
