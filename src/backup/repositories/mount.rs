//! Shows file systems and images as one read-only tree, through FUSE. The host's kernel never parses a guest's ext4.
//!
//! The upper half of an inode's number is the index of a [`Member`], and the lower half an inode in that.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use fuser::{
    BackgroundSession, FileAttr, FileType, MountOption, ReplyAttr, ReplyData, ReplyDirectory, ReplyEntry, ReplyXattr,
    Request,
};
use lockstep_ext4::{self as ext4, Device as _, Error, FileSystem};
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_tree::read_only::Device;
use nix::errno::Errno;
use nix::libc;
use nix::sched::{CloneFlags, unshare};

use super::restic::TIMEOUT;

/// Nothing changes.
const TTL: Duration = Duration::from_secs(86_400);

pub(super) enum Content {
    /// The names and inodes of other members.
    Directory(Vec<(String, u64)>),
    File(Device),
    FileSystem(Box<FileSystem<Device>>),
}

/// How the reads of a tree go.
#[derive(Default)]
pub(super) struct Activity {
    last_ns: AtomicU64,
    error: OnceLock<String>,
}

impl Activity {
    /// Fails if a read has failed, or the reader hangs.
    pub fn check(&self) -> anyhow::Result<()> {
        if let Some(error) = self.error.get() {
            bail!("{error}");
        }
        let idle = Duration::from_nanos(boot_clock_ns().saturating_sub(self.last_ns.load(Relaxed)));
        ensure!(idle < TIMEOUT, "restic has read nothing for {}", humantime::format_duration(TIMEOUT));
        Ok(())
    }
}

struct Member {
    name: String,
    content: Content,
}

pub(super) struct Tree {
    members: Vec<Member>,
    activity: Arc<Activity>,
}

fn sibling(of: u64, inode: u32) -> u64 {
    (of & !u64::from(u32::MAX)) | u64::from(inode)
}

fn kind(file_type: ext4::FileType) -> FileType {
    match file_type {
        ext4::FileType::Regular => FileType::RegularFile,
        ext4::FileType::Directory => FileType::Directory,
        ext4::FileType::Symlink => FileType::Symlink,
        ext4::FileType::Fifo => FileType::NamedPipe,
        ext4::FileType::Socket => FileType::Socket,
        ext4::FileType::CharacterDevice => FileType::CharDevice,
        ext4::FileType::BlockDevice => FileType::BlockDevice,
    }
}

impl Tree {
    pub fn new() -> Self {
        let root = Member { name: String::new(), content: Content::Directory(Vec::new()) };
        Tree { members: vec![root], activity: Arc::default() }
    }

    /// Adds something to a directory below the root.
    pub fn add(&mut self, (directory, name): (&str, String), content: Content) {
        let existing = self.find(fuser::FUSE_ROOT_ID, directory.as_bytes());
        let empty = Content::Directory(Vec::new());
        let directory = existing.unwrap_or_else(|_| self.add_to(fuser::FUSE_ROOT_ID, directory.into(), empty));
        self.add_to(directory, name, content);
    }

    fn add_to(&mut self, directory: u64, name: String, content: Content) -> u64 {
        let inode = sibling((self.members.len() as u64) << 32, ext4::ROOT);
        if let Content::Directory(entries) = self.content(directory) {
            entries.push((name.clone(), inode));
        }
        self.members.push(Member { name, content });
        inode
    }

    /// Mounts it until the session is dropped. As root, only this thread and its children see it, and it ends with them.
    pub fn mount(self, at: &Path) -> anyhow::Result<(BackgroundSession, Arc<Activity>)> {
        if unshare(CloneFlags::CLONE_NEWNS).is_ok() {
            let (null, flags) = (std::ptr::null::<libc::c_char>(), libc::MS_REC | libc::MS_SLAVE);
            // SAFETY: the path is a C string, and a change of propagation ignores the other pointers.
            Errno::result(unsafe { libc::mount(null, c"/".as_ptr(), null, flags, null.cast()) })?;
        } else {
            // A killed process may have left its mount.
            let _ = Command::new("fusermount3").arg("-uz").arg(at).output();
        }
        std::fs::create_dir_all(at).with_context(|| format!("cannot create {}", at.display()))?;
        let activity = self.activity.clone();
        activity.last_ns.store(boot_clock_ns(), Relaxed);
        let options = [MountOption::RO, MountOption::NoDev, MountOption::NoSuid, MountOption::NoExec];
        let session = fuser::spawn_mount2(self, at, &options);
        Ok((
            session.context("cannot mount the snapshot: that needs /dev/fuse, and root or the package fuse3")?,
            activity,
        ))
    }

    fn content(&mut self, inode: u64) -> &mut Content {
        self.activity.last_ns.store(boot_clock_ns(), Relaxed);
        &mut self.members[(inode >> 32) as usize].content
    }

    /// Notes an error, and returns its number. restic asks only for what was listed, so each one spoils the backup.
    fn fail(&mut self, inode: u64, error: Error) -> i32 {
        let Member { name, content } = &mut self.members[(inode >> 32) as usize];
        let cause = match content {
            Content::Directory(_) => return error.errno(),
            Content::File(device) => device.check(),
            Content::FileSystem(system) => system.device().check(),
        };
        self.activity.error.get_or_init(|| format!("`{name}`: {}", cause.err().unwrap_or_else(|| error.into())));
        libc::EIO
    }

    fn find(&mut self, directory: u64, name: &[u8]) -> ext4::Result<u64> {
        match self.content(directory) {
            Content::Directory(all) => {
                all.iter().find(|it| it.0.as_bytes() == name).map(|it| it.1).ok_or(Error::NotFound)
            }
            Content::File(_) => Err(Error::NotDirectory),
            Content::FileSystem(system) => Ok(sibling(directory, system.lookup(directory as u32, name)?)),
        }
    }

    fn attributes(&mut self, inode: u64) -> ext4::Result<FileAttr> {
        let [atime, mtime, ctime, crtime] = [UNIX_EPOCH; 4];
        let (size, blocks, uid, gid, rdev, flags) = Default::default();
        let directory = FileAttr {
            ino: inode,
            size,
            blocks,
            atime,
            mtime,
            ctime,
            crtime,
            kind: FileType::Directory,
            perm: 0o700,
            nlink: 1,
            uid,
            gid,
            rdev,
            blksize: 4096,
            flags,
        };
        let found = match self.content(inode) {
            Content::Directory(_) => return Ok(directory),
            Content::File(file) => {
                return Ok(FileAttr { size: file.size, kind: FileType::RegularFile, perm: 0o600, ..directory });
            }
            Content::FileSystem(system) => system.attributes(inode as u32)?,
        };
        let time = UNIX_EPOCH + Duration::from_nanos(found.modified.try_into().unwrap_or(0));
        Ok(FileAttr {
            size: found.size,
            blocks: found.sectors,
            atime: time,
            mtime: time,
            ctime: time,
            kind: kind(found.file_type),
            perm: found.permissions,
            nlink: found.links.into(),
            uid: found.uid,
            gid: found.gid,
            rdev: libc::makedev(found.device.0, found.device.1) as u32,
            ..directory
        })
    }

    fn bytes(&mut self, inode: u64, at: u64, length: u32) -> ext4::Result<Vec<u8>> {
        let mut bytes = vec![0; length as usize];
        match self.content(inode) {
            Content::Directory(_) => return Err(Error::IsDirectory),
            Content::File(device) => {
                bytes.truncate(device.size.saturating_sub(at) as usize);
                device.read(at, &mut bytes)?;
            }
            Content::FileSystem(system) => {
                let length = system.read(inode as u32, at, &mut bytes)?;
                bytes.truncate(length);
            }
        }
        Ok(bytes)
    }

    fn list(&mut self, inode: u64, cookie: u64, reply: &mut ReplyDirectory) -> ext4::Result<()> {
        match self.content(inode) {
            Content::File(_) => return Err(Error::NotDirectory),
            Content::Directory(entries) => {
                for (next, (name, inode)) in (1..).zip(entries.clone()).skip(cookie as usize) {
                    if reply.add(inode, next, self.attributes(inode)?.kind, name) {
                        break;
                    }
                }
            }
            Content::FileSystem(system) => {
                for entry in system.read_directory(inode as u32, cookie)? {
                    let name = OsStr::from_bytes(&entry.name);
                    if reply.add(sibling(inode, entry.inode), entry.cookie as i64, kind(entry.file_type), name) {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Without those that restic could not read, or not put into an archive. The list of inodes has all.
    fn extended_attributes(&mut self, inode: u64) -> ext4::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let Content::FileSystem(system) = self.content(inode) else { return Ok(Vec::new()) };
        let mut all = system.extended_attributes(inode as u32)?;
        all.retain(|(name, _)| name.starts_with(b"user.") && !name.contains(&b'='));
        Ok(all)
    }
}

fn answer(reply: ReplyXattr, room: u32, bytes: &[u8]) {
    match room as usize {
        0 => reply.size(bytes.len() as u32),
        room if room < bytes.len() => reply.error(libc::ERANGE),
        _ => reply.data(bytes),
    }
}

impl fuser::Filesystem for Tree {
    fn lookup(&mut self, _: &Request<'_>, directory: u64, name: &OsStr, reply: ReplyEntry) {
        match self.find(directory, name.as_bytes()).and_then(|inode| self.attributes(inode)) {
            Ok(attributes) => reply.entry(&TTL, &attributes, 0),
            Err(error) => reply.error(self.fail(directory, error)),
        }
    }

    fn getattr(&mut self, _: &Request<'_>, inode: u64, _: Option<u64>, reply: ReplyAttr) {
        match self.attributes(inode) {
            Ok(attributes) => reply.attr(&TTL, &attributes),
            Err(error) => reply.error(self.fail(inode, error)),
        }
    }

    fn readlink(&mut self, _: &Request<'_>, inode: u64, reply: ReplyData) {
        let Content::FileSystem(system) = self.content(inode) else { return reply.error(libc::EINVAL) };
        match system.read_link(inode as u32) {
            Ok(target) => reply.data(&target),
            Err(error) => reply.error(self.fail(inode, error)),
        }
    }

    fn read(
        &mut self,
        _: &Request<'_>,
        inode: u64,
        _: u64,
        at: i64,
        length: u32,
        _: i32,
        _: Option<u64>,
        reply: ReplyData,
    ) {
        match self.bytes(inode, at as u64, length) {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(self.fail(inode, error)),
        }
    }

    /// The default logs a warning.
    fn flush(&mut self, _: &Request<'_>, _: u64, _: u64, _: u64, reply: fuser::ReplyEmpty) {
        reply.error(libc::ENOSYS);
    }

    fn readdir(&mut self, _: &Request<'_>, inode: u64, _: u64, cookie: i64, mut reply: ReplyDirectory) {
        match self.list(inode, cookie as u64, &mut reply) {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(self.fail(inode, error)),
        }
    }

    fn getxattr(&mut self, _: &Request<'_>, inode: u64, name: &OsStr, room: u32, reply: ReplyXattr) {
        match self.extended_attributes(inode).map(|all| all.into_iter().find(|it| it.0 == name.as_bytes())) {
            Ok(Some((_, value))) => answer(reply, room, &value),
            Ok(None) => reply.error(libc::ENODATA),
            Err(error) => reply.error(self.fail(inode, error)),
        }
    }

    fn listxattr(&mut self, _: &Request<'_>, inode: u64, room: u32, reply: ReplyXattr) {
        match self.extended_attributes(inode) {
            Ok(all) => answer(reply, room, &Vec::from_iter(all.into_iter().flat_map(|it| it.0.into_iter().chain([0])))),
            Err(error) => reply.error(self.fail(inode, error)),
        }
    }
}
