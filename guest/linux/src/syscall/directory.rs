//! System calls for names of files: directories, links, the working directory.

use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{
    AT_EMPTY_PATH, AT_REMOVEDIR, AT_SYMLINK_FOLLOW, AT_SYMLINK_NOFOLLOW, CAP_SYS_CHROOT, IN_ACCESS, PATH_MAX,
    RENAME_EXCHANGE, RENAME_NOREPLACE,
};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EINVAL, ENAMETOOLONG, ENOENT, ENOTDIR, EPERM, ERANGE};
use crate::fs::files::Directory;
use crate::fs::{Dentry, EXECUTE, Entry, New, RenameMode, TYPE, mode};
use crate::memory::user;
use crate::paths::{self, HERE, names, permission};
use crate::process::descriptors::Files;
use crate::process::{self, credentials};

pub fn getcwd(r: &mut Registers) -> Answer {
    let [buffer, bytes, ..] = r.arguments();
    let (here, root) = (paths::here(), paths::root());
    if here.is_removed() {
        return Err(ENOENT);
    }
    let outside: &[u8] = if here.is_within(&root) { b"" } else { b"(unreachable)" };
    match [outside, &here.path_from(Some(&root)), b"\0"].concat() {
        path if path.len() > PATH_MAX as usize => Err(ENAMETOOLONG),
        path if path.len() as u64 > bytes => Err(ERANGE),
        path => user::put_bytes(buffer, path.len(), &path).map(|length| length as u64),
    }
}

/// Checks that the running thread may look for names in a file.
fn searchable(dentry: Rc<Dentry>) -> Answer<Rc<Dentry>> {
    if !dentry.is_directory() {
        return Err(ENOTDIR);
    }
    permission::permit(&dentry, EXECUTE).map(|()| dentry)
}

fn enter(dentry: Rc<Dentry>) -> Answer {
    process::current().context.borrow().directory.replace(searchable(dentry)?);
    Ok(0)
}

pub fn chdir(r: &mut Registers) -> Answer {
    enter(paths::at(HERE, r.rdi, 0)?)
}

pub fn fchdir(r: &mut Registers) -> Answer {
    enter(Files::get_any(r.rdi)?.place())
}

pub fn chroot(r: &mut Registers) -> Answer {
    let root = searchable(paths::at(HERE, r.rdi, 0)?)?;
    credentials::require(CAP_SYS_CHROOT)?;
    process::current().context.borrow().root.replace(root);
    Ok(0)
}

pub fn umask(r: &mut Registers) -> Answer {
    let context = process::current().context.borrow().clone();
    Ok(context.umask.replace(r.rdi as u32 & 0o777).into())
}

fn create(directory: u64, path: u64, new: New) -> Answer {
    let path = user::path(path)?;
    paths::create(&paths::start(directory, &path)?, &path, new).map(|_| 0)
}

pub fn mkdir(r: &mut Registers) -> Answer {
    let [path, permissions, ..] = r.arguments();
    create(HERE, path, paths::new(mode::DIRECTORY | permissions as u32 & 0o1777))
}

pub fn mkdirat(r: &mut Registers) -> Answer {
    let [directory, path, permissions, ..] = r.arguments();
    create(directory, path, paths::new(mode::DIRECTORY | permissions as u32 & 0o1777))
}

fn make_node(directory: u64, path: u64, kind: u64, device: u64) -> Answer {
    let (kind, device) = match kind as u32 & 0xffff {
        kind if kind & TYPE == 0 => (kind | mode::REGULAR, 0),
        kind if matches!(kind & TYPE, mode::REGULAR | mode::FIFO | mode::SOCKET) => (kind, 0),
        kind if matches!(kind & TYPE, mode::CHARACTER | mode::BLOCK) => (kind, device as u32),
        kind => return Err(if kind & TYPE == mode::DIRECTORY { EPERM } else { EINVAL }),
    };
    create(directory, path, New { device: device.into(), ..paths::new(kind) })
}

pub fn mknod(r: &mut Registers) -> Answer {
    let [path, kind, device, ..] = r.arguments();
    make_node(HERE, path, kind, device)
}

pub fn mknodat(r: &mut Registers) -> Answer {
    let [directory, path, kind, device, ..] = r.arguments();
    make_node(directory, path, kind, device)
}

fn make_symlink(target: u64, directory: u64, path: u64) -> Answer {
    let target = user::path(target)?;
    if target.is_empty() {
        return Err(ENOENT);
    }
    create(directory, path, New { mode: mode::LINK | 0o777, target, ..paths::new(0) })
}

pub fn symlink(r: &mut Registers) -> Answer {
    let [target, path, ..] = r.arguments();
    make_symlink(target, HERE, path)
}

pub fn symlinkat(r: &mut Registers) -> Answer {
    let [target, directory, path, ..] = r.arguments();
    make_symlink(target, directory, path)
}

fn make_link(from_directory: u64, from: u64, to_directory: u64, to: u64, flags: u32) -> Answer {
    if flags & !(AT_EMPTY_PATH | AT_SYMLINK_FOLLOW) != 0 {
        return Err(EINVAL);
    }
    let file =
        paths::at(from_directory, from, flags | if flags & AT_SYMLINK_FOLLOW != 0 { 0 } else { AT_SYMLINK_NOFOLLOW })?;
    let to = user::path(to)?;
    names::link(&file, &paths::start(to_directory, &to)?, &to).map(|()| 0)
}

pub fn link(r: &mut Registers) -> Answer {
    let [from, to, ..] = r.arguments();
    make_link(HERE, from, HERE, to, 0)
}

pub fn linkat(r: &mut Registers) -> Answer {
    let [from_directory, from, to_directory, to, flags, _] = r.arguments();
    make_link(from_directory, from, to_directory, to, flags as u32)
}

fn remove(directory: u64, path: u64, is_directory: bool) -> Answer {
    let path = user::path(path)?;
    names::unlink(&paths::start(directory, &path)?, &path, is_directory).map(|()| 0)
}

pub fn unlink(r: &mut Registers) -> Answer {
    remove(HERE, r.rdi, false)
}

pub fn rmdir(r: &mut Registers) -> Answer {
    remove(HERE, r.rdi, true)
}

pub fn unlinkat(r: &mut Registers) -> Answer {
    let [directory, path, flags, ..] = r.arguments();
    if flags as u32 & !AT_REMOVEDIR != 0 {
        return Err(EINVAL);
    }
    remove(directory, path, flags as u32 & AT_REMOVEDIR != 0)
}

fn move_file(from_directory: u64, from: u64, to_directory: u64, to: u64, flags: u32) -> Answer {
    let how = match flags {
        0 => RenameMode::Replace,
        RENAME_NOREPLACE => RenameMode::NoReplace,
        RENAME_EXCHANGE => RenameMode::Exchange,
        _ => return Err(EINVAL),
    };
    let (from, to) = (user::path(from)?, user::path(to)?);
    let (from_start, to_start) = (paths::start(from_directory, &from)?, paths::start(to_directory, &to)?);
    names::rename((&from_start, &from), (&to_start, &to), how).map(|()| 0)
}

pub fn rename(r: &mut Registers) -> Answer {
    let [from, to, ..] = r.arguments();
    move_file(HERE, from, HERE, to, 0)
}

pub fn renameat(r: &mut Registers) -> Answer {
    let [from_directory, from, to_directory, to, ..] = r.arguments();
    move_file(from_directory, from, to_directory, to, 0)
}

pub fn renameat2(r: &mut Registers) -> Answer {
    let [from_directory, from, to_directory, to, flags, _] = r.arguments();
    move_file(from_directory, from, to_directory, to, flags as u32)
}

fn read_link(directory: u64, path: u64, buffer: u64, bytes: u64) -> Answer {
    if bytes as i32 <= 0 {
        return Err(EINVAL);
    }
    let found = paths::at(directory, path, AT_EMPTY_PATH | AT_SYMLINK_NOFOLLOW)?;
    if found.kind() != mode::LINK {
        return Err(if user::get::<u8>(path)? == 0 { ENOENT } else { EINVAL });
    }
    user::put_bytes(buffer, bytes as u32 as usize, &found.node.target()?).map(|length| length as u64)
}

pub fn readlink(r: &mut Registers) -> Answer {
    let [path, buffer, bytes, ..] = r.arguments();
    read_link(HERE, path, buffer, bytes)
}

pub fn readlinkat(r: &mut Registers) -> Answer {
    let [directory, path, buffer, bytes, ..] = r.arguments();
    read_link(directory, path, buffer, bytes)
}

/// Writes a directory's entries as a sequence of `struct linux_dirent64`, or of the `old` `struct linux_dirent`, which
/// has the type at its end.
fn read_entries(r: &Registers, old: bool) -> Answer {
    const MIN_ENTRY_BYTES: usize = 24;
    let [descriptor, buffer, room, ..] = r.arguments();
    let (open, room) = (Files::get(descriptor)?, (room as u32 as usize).min(64 << 10));
    let directory = open.file.as_any().downcast_ref::<Directory>().ok_or(ENOTDIR)?;
    if directory.dentry.is_removed() {
        return Err(ENOENT);
    }
    let (entries, mut position) = loop {
        let position = open.position.get();
        let entries = directory.entries(position, room / MIN_ENTRY_BYTES + 1)?;
        // Another thread may have read them while this one waited for the disk.
        if position == open.position.get() {
            break (entries, position);
        }
    };
    let unread = &entries[entries.partition_point(|(_, next)| *next <= position)..];
    let length = |entry: &Entry| (19 + entry.name.len() + 1).next_multiple_of(8);
    let mut bytes = Vec::new();
    // The next call could not continue between entries that share a position.
    for group in unread.chunk_by(|one, other| one.1 == other.1) {
        if bytes.len() + group.iter().map(|(entry, _)| length(entry)).sum::<usize>() > room {
            if bytes.is_empty() {
                return Err(EINVAL);
            }
            break;
        }
        for (entry, next) in group {
            position = *next;
            let (end, kind) = (bytes.len() + length(entry), (entry.kind >> 12) as u8);
            bytes.extend(entry.number.to_le_bytes());
            bytes.extend(position.to_le_bytes());
            bytes.extend((length(entry) as u16).to_le_bytes());
            bytes.extend((!old).then_some(kind));
            bytes.extend(&entry.name);
            bytes.resize(end - 1, 0);
            bytes.push(if old { kind } else { 0 });
        }
    }
    user::put_bytes(buffer, bytes.len(), &bytes)?;
    open.position.set(position);
    open.notify(IN_ACCESS);
    Ok(bytes.len() as u64)
}

pub fn getdents(r: &mut Registers) -> Answer {
    read_entries(r, true)
}

pub fn getdents64(r: &mut Registers) -> Answer {
    read_entries(r, false)
}
