//! The guest's side of `lockstep cp`: writes and reads [trees](lockstep_abi::exec::tree). The kernel does that itself,
//! in a process of root, because an image need not have any program for it.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{IN_ATTRIB, IN_MODIFY, O_NONBLOCK, O_RDONLY, O_WRONLY};
use lockstep_abi::exec::tree::{
    self, ATTRIBUTE, ATTRIBUTES_MAX, DEPTH_MAX, Existing, HARD_LINK, Head, PIECE_MAX, Place,
};

use super::launch::Failure;
use crate::errno::{
    Answer, E2BIG, EINVAL, EISDIR, ELOOP, ENOENT, ENOSPC, ENOTDIR, EOPNOTSUPP, EPIPE, EROFS, EXDEV, Errno,
};
use crate::fs::files::Open;
use crate::fs::{Change, Condition, Dentry, Extended, FileId, New, RenameMode, TYPE, mode, notify, system};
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

pub(super) fn read_exactly(from: &Open, mut to: &mut [u8]) -> Answer<()> {
    sched::begin_call();
    while !to.is_empty() {
        match from.read(None, to)? {
            0 => return Err(EPIPE),
            length => to = &mut to[length..],
        }
    }
    Ok(())
}

/// Writes the tree at `path` to a pipe. `is_extended`: its reader knows hard links and extended attributes.
pub(super) fn read(path: &[u8], follow: bool, is_extended: bool, to: &Open) -> Result<(), Failure> {
    let top = paths::find(&paths::root(), path, follow).map_err(|error| failed("read", path, error))?;
    let (mut buffer, mut linked) = (alloc::vec![0; 4 + PIECE_MAX], BTreeMap::<FileId, Vec<u8>>::new());
    // `above`: the path of its directory in the tree.
    let mut send_one = |file: Rc<Dentry>, above: &[u8], name: &[u8]| {
        let found = file.node.attributes();
        let own = if above.is_empty() { name.to_vec() } else { [above, b"/", name].concat() };
        if is_extended {
            if file.kind() == mode::REGULAR && found.links > 1 {
                if let Some(first) = linked.get(&found.id()) {
                    let head = Head { mode: HARD_LINK | found.mode & !TYPE, ..head_of(&file) };
                    return send_record(head, name, first, to).map(|()| None);
                }
                linked.insert(found.id(), own.clone());
            }
            for (name, value) in extended_of(&file)? {
                send_record(Head { mode: ATTRIBUTE, ..Head::default() }, &name, &value, to)?;
            }
        }
        Ok(send(&file, name, to, &mut buffer)?.map(|names| (file, own, names)))
    };
    // The directories that are being sent, each with its path in the tree and the names that are left.
    let mut open = Vec::from_iter(send_one(top, b"", b"").map_err(|error| failed("read", path, error))?);
    loop {
        let depth = open.len();
        let Some((directory, above, names)) = open.last_mut() else { return Ok(()) };
        let Some(name) = names.pop() else {
            write_all(to, &Head::default().to_bytes()).map_err(|error| failed("read", path, error))?;
            open.pop();
            continue;
        };
        let sent = match directory.child(&name) {
            // It was removed meanwhile.
            Err(ENOENT) => continue,
            Ok(_) if depth > DEPTH_MAX => Err(ELOOP),
            found => found.and_then(|file| send_one(file, above, &name)),
        };
        let sent = sent.map_err(|error| failed("read", &path_in(directory, &name), error))?;
        open.extend(sent);
    }
}

fn head_of(file: &Dentry) -> Head {
    let found = file.node.attributes();
    let modified_ns = (found.times_ns[1] as i64).max(0) as u64;
    Head { mode: found.mode, user: found.user, group: found.group, modified_ns, ..Head::default() }
}

fn extended_of(file: &Dentry) -> Answer<Extended> {
    file.node.extended().or_else(|error| if error == EOPNOTSUPP { Ok(Extended::new()) } else { Err(error) })
}

/// Sends a hard link or an extended attribute.
fn send_record(head: Head, name: &[u8], target: &[u8], to: &Open) -> Answer<()> {
    let (name_bytes, target_bytes) = name.len().try_into().ok().zip(target.len().try_into().ok()).ok_or(E2BIG)?;
    write_all(to, &[&Head { name_bytes, target_bytes, ..head }.to_bytes(), name, target].concat())
}

/// Sends a file. For a directory, returns the names of its files, the first one last.
fn send(file: &Rc<Dentry>, name: &[u8], to: &Open, buffer: &mut [u8]) -> Answer<Option<Vec<Vec<u8>>>> {
    let found = file.node.attributes();
    let target = if file.kind() == mode::LINK { file.node.target()? } else { Vec::new() };
    let head = Head { name_bytes: name.len() as u8, target_bytes: target.len() as u16, ..head_of(file) };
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
    extended: Extended,
}

impl Entry {
    fn read(from: &Open) -> Answer<Self> {
        let (mut extended, mut room) = (Extended::new(), ATTRIBUTES_MAX);
        loop {
            let mut bytes = [0; Head::BYTES];
            read_exactly(from, &mut bytes)?;
            let head = Head::parse(&bytes);
            let [mut name, mut target] =
                [head.name_bytes.into(), head.target_bytes.into()].map(|bytes| alloc::vec![0; bytes]);
            read_exactly(from, &mut name)?;
            read_exactly(from, &mut target)?;
            if head.mode != ATTRIBUTE {
                return Ok(Entry { head, name, target, extended });
            }
            room = room.checked_sub(name.len() + target.len()).ok_or(E2BIG)?;
            extended.insert(name, target);
        }
    }

    fn is_directory(&self) -> bool {
        self.head.mode & TYPE == mode::DIRECTORY
    }
}

/// Places the tree from a pipe at `path`, and makes it durable. Writes a line to `notes` if it leaves something out.
pub(super) fn write(path: &[u8], from: &Open, notes: &Open) -> Result<(), Failure> {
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
    let mut receiver = Receiver {
        from,
        buffer: alloc::vec![0; PIECE_MAX],
        top: directory.clone(),
        systems: Vec::new(),
        incomplete: None,
    };
    // The directories that are being filled, each with the attributes that it gets afterwards.
    let is_contents = first.name.is_empty() && first.is_directory();
    let mut open =
        Vec::from_iter(if is_contents { Some((directory, None)) } else { receiver.receive(&directory, &first)? });
    if let Some((top, _)) = open.first() {
        receiver.top = top.clone();
    }
    while let Some((directory, head)) = open.last() {
        let entry = Entry::read(from).map_err(at_path)?;
        if entry.head.mode == 0 {
            head.map_or(Ok(()), |head| finish(directory, head))
                .map_err(|error| failed("write", &directory.path(), error))?;
            open.pop();
        } else if open.len() > DEPTH_MAX {
            return Err(at_path(ELOOP));
        } else {
            let made = receiver.receive(directory, &entry)?;
            open.extend(made);
        }
    }
    receiver.systems.iter().try_for_each(|(directory, files)| directory.node.sync_system(files)).map_err(at_path)?;
    let Some(example) = receiver.incomplete else { return Ok(()) };
    let note = format!(
        "left out hard links or extended attributes that do not fit there, for example at {}\n",
        user::text(&example)
    );
    write_all(notes, note.as_bytes()).map_err(at_path)
}

/// A directory that is being filled, with its attributes unless it keeps those that it has.
type Unfinished = (Rc<Dentry>, Option<Head>);

struct Receiver<'a> {
    from: &'a Open,
    buffer: Vec<u8>,
    /// Where the targets of hard links start.
    top: Rc<Dentry>,
    /// A directory of each file system that has got files, and their numbers.
    systems: Vec<(Rc<Dentry>, Vec<u64>)>,
    /// The path of the first file that lacks a hard link or an extended attribute.
    incomplete: Option<Vec<u8>>,
}

impl Receiver<'_> {
    fn receive(&mut self, directory: &Rc<Dentry>, entry: &Entry) -> Result<Option<Unfinished>, Failure> {
        let made =
            self.create(directory, entry).map_err(|error| failed("write", &path_in(directory, &entry.name), error))?;
        let number = directory.child(&entry.name).map(|file| file.node.attributes().number);
        match self.systems.iter_mut().find(|(known, _)| known.shares_mount(directory)) {
            Some((_, files)) => files.extend(number),
            None => self.systems.push((directory.clone(), Vec::from_iter(number))),
        }
        Ok(made)
    }

    fn create(&mut self, directory: &Rc<Dentry>, entry: &Entry) -> Answer<Option<Unfinished>> {
        let Entry { head, name, .. } = entry;
        let is_known =
            matches!(head.mode & TYPE, mode::DIRECTORY | mode::REGULAR | mode::LINK | mode::FIFO | HARD_LINK);
        if !tree::is_name(name) || !is_known {
            return Err(EINVAL);
        }
        // An archive's `lib/file` goes through a link `lib`.
        let (made, head) = match (paths::find(directory, name, head.is_implied), entry.is_directory()) {
            (Ok(known), true) if known.is_directory() => (known, (!head.is_implied).then_some(*head)),
            (Ok(_), true) => return Err(ENOTDIR),
            (Ok(known), false) if known.is_directory() => return Err(EISDIR),
            (Ok(known), false) if !known.shares_mount(directory) && head.mode & TYPE == mode::REGULAR => {
                return self.overwrite(&known).map(|()| None);
            }
            (Err(ENOENT), true) => (names::create(directory, name, private(*head, b""))?, Some(*head)),
            (Ok(_) | Err(ENOENT), false) => return self.replace(directory, entry).map(|()| None),
            (Err(error), _) => return Err(error),
        };
        self.set_extended(&made, directory, entry).map(|()| Some((made, head)))
    }

    /// A mounted file cannot be replaced, so it only gets the contents.
    fn overwrite(&mut self, file: &Rc<Dentry>) -> Answer<()> {
        if file.is_read_only() {
            return Err(EROFS);
        }
        paths::contents::truncate(file, 0)?;
        fill(file, self.from, &mut self.buffer)?;
        file.node.sync(false)
    }

    /// Programs see the old file or the whole new one, and one that runs from the old file goes on.
    fn replace(&mut self, directory: &Rc<Dentry>, entry: &Entry) -> Answer<()> {
        let temporary = format!(".lockstep-cp.{}", process::current().id).into_bytes();
        let _ = names::unlink(directory, &temporary, false);
        let mut make = || {
            if entry.head.mode & TYPE == HARD_LINK {
                return self.link(directory, &temporary, entry);
            }
            let file = names::create(directory, &temporary, private(entry.head, &entry.target))?;
            if file.kind() == mode::REGULAR {
                fill(&file, self.from, &mut self.buffer)?;
            }
            finish(&file, entry.head).and_then(|()| self.set_extended(&file, directory, entry))
        };
        let placed =
            make().and_then(|()| names::rename((directory, &temporary), (directory, &entry.name), RenameMode::Replace));
        // A rename of one hard link to another leaves both.
        let _ = names::unlink(directory, &temporary, false);
        placed
    }

    /// Makes a hard link, or a copy if its target is in another file system.
    fn link(&mut self, directory: &Rc<Dentry>, name: &[u8], entry: &Entry) -> Answer<()> {
        let target = paths::find(&self.top, &entry.target, false)?;
        match names::link(&target, directory, name) {
            Err(EXDEV) if target.kind() == mode::REGULAR => {}
            linked => return linked,
        }
        self.incomplete.get_or_insert_with(|| path_in(directory, &entry.name));
        let head = head_of(&target);
        let copy = names::create(directory, name, private(head, b""))?;
        let (from, to) = (open_dentry(target, O_RDONLY)?, open_dentry(copy.clone(), O_WRONLY)?);
        while let length @ 1.. = from.with_disk(None, PIECE_MAX, false, || from.read(None, &mut self.buffer))? {
            write_all(&to, &self.buffer[..length])?;
        }
        finish(&copy, head)
    }

    fn set_extended(&mut self, file: &Dentry, directory: &Dentry, entry: &Entry) -> Answer<()> {
        for (name, value) in &entry.extended {
            match file.node.set_extended(name, Some(value), Condition::Any) {
                Err(ENOSPC | E2BIG | EOPNOTSUPP) => {
                    self.incomplete.get_or_insert_with(|| path_in(directory, &entry.name));
                }
                result => result?,
            }
        }
        Ok(())
    }
}

/// A file that only its owner may use until it is [finished](finish).
fn private(head: Head, target: &[u8]) -> New {
    let kind = head.mode & TYPE;
    let permissions = if kind == mode::LINK { 0o777 } else { 0o700 };
    New { mode: kind | permissions, user: head.user, group: head.group, device: 0, target: target.to_vec() }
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
