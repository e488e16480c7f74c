//! The list of file systems.

use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;

use super::Subject;
use crate::fs::{Dentry, system};
use crate::memory::user;

/// `/proc/filesystems`
pub fn kinds() -> String {
    system::KINDS.iter().map(|&kind| format!("{}\t{kind}\n", if kind == "ext4" { "" } else { "nodev" })).collect()
}

/// The file systems of a process's container, one per line, in the format of `/proc/mounts`, or of
/// `/proc/self/mountinfo` if `info`.
pub(super) fn list(of: &Subject, info: bool) -> String {
    let root = of.process.context.borrow().root.borrow().clone();
    let top = root.ancestors().last().unwrap_or(root);
    let (mounts, number) = (top.mounts(), |root: &Dentry| root.node.attributes().system);
    let line = |root: &Rc<Dentry>, kind: &str| {
        let access = if root.is_read_only() || number(root) == system::CGROUP { "ro" } else { "rw" };
        // Spaces separate the fields, so they are escaped in paths.
        let place = user::text(&root.path()).replace(' ', "\\040");
        if info {
            format!("{0} {1} 0:{0} / {place} {access},noatime - {kind} {kind} {access}\n", number(root), number(&top))
        } else {
            format!("{kind} {place} {kind} {access},noatime 0 0\n")
        }
    };
    let kind = |root: &Rc<Dentry>| match number(root) {
        system::PROC => Some("proc"),
        system::SYS => Some("sysfs"),
        system::CGROUP => Some("cgroup2"),
        number if (system::FIRST_VOLUME..system::TMPFS.start).contains(&number) => Some("ext4"),
        // The others are copies of the host's files, and `/dev/pts`.
        own => (own != number(&top) && root.path() != b"/dev/pts").then_some("tmpfs"),
    };
    line(&top, "tmpfs") + &mounts.iter().filter_map(|root| Some(line(root, kind(root)?))).collect::<String>()
}
