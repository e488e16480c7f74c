//! Finds the file that a request means, and changes its directory. These changes pass where a mount is read-only, as
//! those of the host do with a bind mount, and programs get the same events.

use alloc::format;
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::hash::Hasher;

use linux_raw_sys::general::{IN_ATTRIB, IN_CREATE, IN_DELETE};
use lockstep_abi::edit::{DIGESTED_MAX, File, NO_CONTENTS, Request, Rule, Verb, version_of_large};
use lockstep_abi::exec::tree::is_name;
use siphasher::sip128::{Hasher128, SipHasher13};

use crate::container::{Container, kept_file};
use crate::errno::{Answer, EBUSY, EINVAL, ENOENT, ENOTDIR};
use crate::fs::{Dentry, New, Node, RenameMode, TYPE, memory, mode, notify};
use crate::operator::machine;
use crate::{accounts, paths, process};

/// A name in a directory, which a file may have.
pub(super) struct Place {
    pub directory: Rc<Dentry>,
    pub name: Vec<u8>,
    pub rule: Rule,
    /// Whether it is the top of its request, where a symbolic link is followed.
    is_top: bool,
    /// The owner and the group of a new file.
    pub owner: (u32, u32),
}

/// See [`File::version`].
pub(super) fn version(file: &Rc<Dentry>) -> Answer<u128> {
    let found = file.node.attributes();
    match found.mode & TYPE {
        mode::REGULAR if found.size > DIGESTED_MAX => Ok(version_of_large(found.size, found.times_ns[1])),
        mode::REGULAR => kept_file::digest(file),
        mode::LINK => {
            let mut hasher = SipHasher13::new();
            hasher.write(&file.node.target()?);
            Ok(hasher.finish128().as_u128())
        }
        _ => Ok(NO_CONTENTS),
    }
}

/// Does a `change` that removes a name of `file`. In memory, a read-only file counts as a mount point.
pub(super) fn unprotected(file: &Rc<dyn Node>, change: impl FnOnce() -> Answer<()>) -> Answer<()> {
    let is_protected = file.is_read_only() && memory::make_writable(file).is_ok();
    let changed = change();
    if is_protected { memory::make_read_only(file).and(changed) } else { changed }
}

impl Place {
    /// The running process must have the container's root.
    pub fn find(container: &Container, request: &Request, top: &[u8], path: &[u8]) -> Answer<Self> {
        let (rule, mut owner) = (request.rule, (request.file.user, request.file.group));
        let creates = rule == Rule::Sync && request.verb == Verb::Put;
        if creates {
            let user = container.settings.first("user").unwrap_or_else(|| b"0".into());
            let who = accounts::find_account(&container.root, &user)?.credentials;
            owner = (who.user, who.group);
        }
        let names = |path| <[u8]>::split(path, |&byte| byte == b'/').filter(|name| !name.is_empty());
        let of_top = names(top).map(|name| (name, true));
        let mut place = Place { directory: container.root.clone(), name: b".".into(), rule, is_top: true, owner };
        for (name, is_top) in of_top.chain(names(path).map(|name| (name, false))) {
            if !is_name(name) {
                return Err(EINVAL);
            }
            let directory = match place.file()? {
                // An image's `/lib` may be a link.
                Some(link) if rule == Rule::Sync && link.kind() == mode::LINK => {
                    paths::find(&place.directory, &place.name, true)?
                }
                Some(directory) => directory,
                None if creates => place.create(mode::DIRECTORY | 0o755, Vec::new())?,
                None => return Err(ENOENT),
            };
            if !directory.is_directory() {
                return Err(ENOTDIR);
            }
            place = Place { directory, name: name.into(), is_top, ..place };
        }
        match place.is_top.then(|| place.file()).transpose()?.flatten().and_then(|file| file.place()) {
            Some((directory, name)) => Ok(Place { directory, name, ..place }),
            None => Ok(place),
        }
    }

    /// The file that has the name. A mount below the top is not the user's to change.
    pub fn file(&self) -> Answer<Option<Rc<Dentry>>> {
        match if self.is_top {
            paths::find(&self.directory, &self.name, true)
        } else {
            self.directory.child(&self.name)
        } {
            Ok(file) if !self.is_top && self.rule != Rule::Sync && !file.shares_mount(&self.directory) => Err(EBUSY),
            Err(ENOENT) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Whether its `file` stays the same inode, as that of a bind mount does.
    pub fn is_fixed(&self, file: &Dentry) -> bool {
        (self.is_top && self.rule != Rule::Sync) || !file.shares_mount(&self.directory)
    }

    /// The root of the volume that keeps its `file`.
    pub fn keeping_volume(file: &Dentry) -> Answer<Rc<Dentry>> {
        machine().root.file_system(file.node.attributes().system).ok_or(EINVAL)
    }

    pub fn inspect(&self) -> Answer<File> {
        let file = self.file()?.ok_or(ENOENT)?;
        let version = match self.rule {
            Rule::Kept => kept_file::base(&Self::keeping_volume(&file)?)?,
            Rule::Mount | Rule::Sync | Rule::Shared => version(&file)?,
        };
        let found = file.node.attributes();
        let [_, modified_ns, changed_ns] = found.times_ns;
        Ok(File { mode: found.mode, user: found.user, group: found.group, modified_ns, changed_ns, version })
    }

    /// The attributes of a new file.
    pub fn new_file(&self, mode: u32, target: Vec<u8>) -> New {
        New { mode, user: self.owner.0, group: self.owner.1, device: 0, target }
    }

    /// Makes a new file as read-only as its directory.
    fn protect(&self, file: &Rc<dyn Node>) -> Answer<()> {
        if self.directory.node.is_read_only() { memory::make_read_only(file) } else { Ok(()) }
    }

    /// Creates a directory or a link.
    pub fn create(&self, mode: u32, target: Vec<u8>) -> Answer<Rc<Dentry>> {
        let node = self.directory.node.create(&self.name, self.new_file(mode, target))?;
        self.protect(&node)?;
        notify::name(&self.directory, &self.name, IN_CREATE, mode & TYPE == mode::DIRECTORY);
        Ok(self.directory.adopt(&self.name, node))
    }

    /// Gives the name to a file that has none. Fails if it is taken.
    pub fn link(&self, file: &Dentry) -> Answer<Rc<Dentry>> {
        self.protect(&file.node)?;
        self.directory.node.link(&self.name, &file.node)?;
        notify::name(&self.directory, &self.name, IN_CREATE, false);
        Ok(self.directory.adopt(&self.name, file.node.clone()))
    }

    /// Takes the name from the `old` file, and gives it to one that has none. Returns false, without a change, if another
    /// file has got the name.
    pub fn replace(&self, old: &Dentry, new: &Dentry) -> Answer<bool> {
        let (directory, name) = (&self.directory, &self.name);
        let temporary = format!(".lockstep-edit.{}", process::current().id).into_bytes();
        let _ = directory.node.unlink(&temporary, false);
        directory.node.link(&temporary, &new.node)?;
        // A service may rename a file of its own while this waits for the disk. An exchange shows what has lost the name.
        let exchange = || directory.node.rename(&temporary, &directory.node, name, RenameMode::Exchange);
        let mut is_replaced = false;
        let exchanged = unprotected(&old.node, || {
            let exchanged = exchange().and_then(|()| {
                directory.forget(name);
                is_replaced = directory.node.lookup(&temporary)?.attributes().id() == old.node.attributes().id();
                if is_replaced { Ok(()) } else { exchange().inspect(|()| directory.forget(name)) }
            });
            exchanged.and(directory.node.unlink(&temporary, false))
        });
        directory.forget(&temporary);
        if is_replaced {
            self.protect(&new.node)?;
            notify::moved(new, (directory, &temporary), (directory, name));
            notify::itself(old, IN_ATTRIB);
        }
        exchanged.map(|()| is_replaced)
    }

    /// Takes the name from its `file`.
    pub fn unlink(&self, file: Rc<Dentry>) -> Answer<()> {
        let is_directory = file.is_directory();
        if self.is_fixed(&file) {
            return Err(EBUSY);
        }
        unprotected(&file.node, || self.directory.node.unlink(&self.name, is_directory))?;
        self.directory.forget(&self.name);
        if !is_directory {
            notify::itself(&file, IN_ATTRIB);
        }
        drop(file);
        notify::name(&self.directory, &self.name, IN_DELETE, is_directory);
        Ok(())
    }
}
