//! Writes files of a [`Tree`] to this host's file system.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::Path;

use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;
use rustix::fs::{XattrFlags, lsetxattr};

use super::file::naming;
use super::tree::{Kind, NodeId, Tree};

/// Creates `to` as a copy of a node, with all that is in it. Owners and extended attributes are kept as far as this
/// user and this file system allow. Nothing that exists is replaced or followed.
pub fn unpack(tree: &Tree, id: NodeId, to: &Path) -> io::Result<()> {
    create(&tree.node(id).kind, to).map_err(|error| naming(to, error))?;
    if let Kind::Directory(entries) = &tree.node(id).kind {
        for (name, &entry) in entries {
            if name.contains(&b'/') || matches!(name[..], [] | [b'.'] | [b'.', b'.']) {
                return Err(naming(to, io::Error::other("it has an entry with an invalid name")));
            }
            unpack(tree, entry, &to.join(OsStr::from_bytes(name)))?;
        }
    }
    set_attributes(tree, id, to).map_err(|error| naming(to, error))
}

fn create(kind: &Kind, to: &Path) -> io::Result<()> {
    match kind {
        Kind::Directory(_) => fs::DirBuilder::new().mode(0o700).create(to),
        Kind::File(data) => {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(to)?;
            io::copy(&mut data.open()?.1, &mut file).map(drop)
        }
        Kind::Link(target) => symlink(OsStr::from_bytes(target), to),
        Kind::Special(kind, device) => {
            Ok(mknod(to, SFlag::from_bits_truncate(*kind), Mode::empty(), (*device).into())?)
        }
    }
}

fn set_attributes(tree: &Tree, id: NodeId, path: &Path) -> io::Result<()> {
    let node = tree.node(id);
    // A new owner clears the set-ID bits and the capabilities, so it comes first.
    let has_owner = lchown(path, Some(node.user), Some(node.group)).is_ok();
    for (name, value) in tree.extended(id).into_iter().flatten() {
        let _ = lsetxattr(path, &name[..], value, XattrFlags::empty());
    }
    if !matches!(node.kind, Kind::Link(_)) {
        fs::set_permissions(path, Permissions::from_mode(node.permissions & if has_owner { 0o7777 } else { 0o1777 }))?;
    }
    let time = TimeSpec::new(node.modified.try_into().unwrap_or(0), 0);
    Ok(utimensat(AT_FDCWD, path, &time, &time, UtimensatFlags::NoFollowSymlink)?)
}
