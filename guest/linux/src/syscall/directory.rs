//! System calls for names of files: directories, links, the working directory.

use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{AT_EMPTY_PATH, AT_FDCWD, AT_REMOVEDIR, AT_SYMLINK_FOLLOW, RENAME_NOREPLACE, statfs};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EEXIST, EINVAL, ENOENT, ENOSYS, ENOTDIR, ERANGE, EXDEV};
use crate::fs::files::Directory;
use crate::fs::{self, Dentry, EXECUTE, New, Node, TYPE, mode};
use crate::memory::{frames, user};
use crate::paths::{self, permission};
use crate::process;
use crate::process::descriptors::Files;

const HERE: u64 = AT_FDCWD as u64;

pub fn getcwd(r: &mut Registers) -> Answer {
    let [buffer, bytes, ..] = r.arguments();
    let here = paths::here();
    let mut path = here.path();
    if here.node.attributes().links == 0 {
        return Err(ENOENT);
    }
    path.push(0);
    if (bytes as usize) < path.len() {
        return Err(ERANGE);
    }
    user::put_bytes(buffer, path.len(), &path).map(|length| length as u64)
}

/// The file at a path.
fn at(path: u64) -> Answer<Rc<Dentry>> {
    let path = user::path(path)?;
    paths::find(&paths::here(), &path, true)
}

fn enter(dentry: Rc<Dentry>) -> Answer {
    if !dentry.is_directory() {
        return Err(ENOTDIR);
    }
    permission::permit(&*dentry.node, EXECUTE)?;
    let context = process::current().context.borrow().clone();
    *context.directory.borrow_mut() = dentry;
    Ok(0)
}

pub fn chdir(r: &mut Registers) -> Answer {
    enter(at(r.rdi)?)
}

pub fn fchdir(r: &mut Registers) -> Answer {
    enter(Files::get(r.rdi)?.dentry.clone().ok_or(ENOTDIR)?)
}

pub fn chroot(r: &mut Registers) -> Answer {
    let root = at(r.rdi)?;
    if !root.is_directory() {
        return Err(ENOTDIR);
    }
    let context = process::current().context.borrow().clone();
    *context.root.borrow_mut() = root;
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
    let kind = if kind as u32 & TYPE == 0 { kind as u32 | mode::REGULAR } else { kind as u32 };
    if kind & TYPE == mode::DIRECTORY || kind & TYPE == mode::LINK {
        return Err(EINVAL);
    }
    create(directory, path, New { device, ..paths::new(kind) })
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
    let path = user::path(from)?;
    let target = if path.is_empty() && flags & AT_EMPTY_PATH != 0 {
        Files::get(from_directory)?.dentry.clone().ok_or(ENOENT)?
    } else {
        paths::find(&paths::start(from_directory, &path)?, &path, flags & AT_SYMLINK_FOLLOW != 0)?
    };
    let to = user::path(to)?;
    let (parent, name) = paths::find_parent(&paths::start(to_directory, &to)?, &to)?;
    if parent.child(&name).is_ok() {
        return Err(EEXIST);
    }
    if parent.node.attributes().system != target.node.attributes().system {
        return Err(EXDEV);
    }
    permission::permit(&*parent.node, fs::WRITE | EXECUTE)?;
    parent.node.link(&name, &target.node).map(|()| 0)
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
    paths::unlink(&paths::start(directory, &path)?, &path, is_directory).map(|()| 0)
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
    if flags & !RENAME_NOREPLACE != 0 {
        return Err(EINVAL);
    }
    let (from, to) = (user::path(from)?, user::path(to)?);
    let (from_start, to_start) = (paths::start(from_directory, &from)?, paths::start(to_directory, &to)?);
    paths::rename((&from_start, &from), (&to_start, &to), flags & RENAME_NOREPLACE == 0).map(|()| 0)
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
    let path = user::path(path)?;
    if bytes as i32 <= 0 {
        return Err(EINVAL);
    }
    let start = paths::start(directory, &path)?;
    let found = if path.is_empty() { start } else { paths::find(&start, &path, false)? };
    let target = found.node.target()?;
    user::put_bytes(buffer, bytes as usize, &target).map(|length| length as u64)
}

pub fn readlink(r: &mut Registers) -> Answer {
    let [path, buffer, bytes, ..] = r.arguments();
    read_link(HERE, path, buffer, bytes)
}

pub fn readlinkat(r: &mut Registers) -> Answer {
    let [directory, path, buffer, bytes, ..] = r.arguments();
    read_link(directory, path, buffer, bytes)
}

/// Writes the entries as a sequence of `struct linux_dirent64`.
pub fn getdents64(r: &mut Registers) -> Answer {
    let [descriptor, buffer, room, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    let directory = open.file.as_any().downcast_ref::<Directory>().ok_or(ENOTDIR)?;
    let entries = directory.entries(open.position.get())?;
    let mut bytes = Vec::new();
    let mut position = open.position.get();
    for entry in entries.iter().skip(position as usize) {
        let length = (19 + entry.name.len() + 1).next_multiple_of(8);
        if bytes.len() + length > room as usize {
            if bytes.is_empty() {
                return Err(EINVAL);
            }
            break;
        }
        position += 1;
        let end = bytes.len() + length;
        bytes.extend(entry.number.to_le_bytes());
        bytes.extend(position.to_le_bytes());
        bytes.extend((length as u16).to_le_bytes());
        bytes.push((entry.kind >> 12) as u8);
        bytes.extend(&entry.name);
        bytes.resize(end, 0);
    }
    user::put_bytes(buffer, bytes.len(), &bytes)?;
    open.position.set(position);
    Ok(bytes.len() as u64)
}

fn put_statfs(at: u64, node: &dyn Node) -> Answer {
    // SAFETY: integers only.
    let mut s: statfs = unsafe { core::mem::zeroed() };
    let (free, total) = frames::usage();
    s.f_type = 0x0102_1994; // TMPFS_MAGIC
    (s.f_bsize, s.f_frsize, s.f_namelen) = (4096, 4096, 255);
    (s.f_blocks, s.f_bfree, s.f_bavail) = (total as _, free as _, free as _);
    (s.f_files, s.f_ffree) = (total as _, free as _);
    if let Some(space) = node.space()? {
        s.f_type = space.magic as _;
        (s.f_bsize, s.f_frsize) = (space.block_bytes as _, space.block_bytes as _);
        [s.f_blocks, s.f_bfree, s.f_bavail] = space.blocks.map(|count| count as _);
        [s.f_files, s.f_ffree] = space.files.map(|count| count as _);
    }
    user::put(at, s).map(|()| 0)
}

pub fn statfs(r: &mut Registers) -> Answer {
    let found = at(r.rdi)?;
    put_statfs(r.rsi, &*found.node)
}

pub fn fstatfs(r: &mut Registers) -> Answer {
    let open = Files::get(r.rdi)?;
    put_statfs(r.rsi, &*open.dentry.as_ref().ok_or(ENOSYS)?.node)
}
