//! The list of file systems.

use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;

use super::Subject;
use crate::errno::Answer;
use crate::fs::{Dentry, system, volume};
use crate::memory::{fallible, user};

/// `/proc/filesystems`
pub fn kinds() -> String {
    system::KINDS.iter().map(|&kind| format!("{}\t{kind}\n", if kind == "ext4" { "" } else { "nodev" })).collect()
}

/// A mount that programs are shown.
struct Mount {
    root: Rc<Dentry>,
    /// The number of its file system.
    system: u64,
    id: u64,
    source: String,
    kind: &'static str,
}

impl Mount {
    /// Spaces separate the fields, so they are escaped in paths.
    fn escaped(path: &[u8]) -> Vec<u8> {
        user::escaped(path, b" \t\n\\")
    }

    fn place(&self) -> Vec<u8> {
        Self::escaped(&self.root.path())
    }

    fn access(&self) -> &'static str {
        if self.root.is_read_only() || self.system == system::CGROUP { "ro" } else { "rw" }
    }
}

/// Those of a process's container, its root first.
fn all(of: &Subject) -> Vec<Mount> {
    let root = of.process.context.borrow().root.borrow().clone();
    let top = root.ancestors().last().unwrap_or(root);
    let (mounts, top_system) = (top.mounts(), top.node.attributes().system);
    // As in Docker. Mono takes only a path or this name for the source of a drive.
    let mut all =
        Vec::from([Mount { root: top, system: top_system, id: top_system, source: "overlay".into(), kind: "tmpfs" }]);
    for root in mounts {
        let (system, volume) = (root.node.attributes().system, volume::of(&*root.node));
        let kind = match system {
            system::PROC => "proc",
            system::SYS => "sysfs",
            system::CGROUP => "cgroup2",
            _ if volume.is_some() => "ext4",
            // These are copies of the host's files, and `/dev/pts`.
            _ if system == top_system || root.path() == b"/dev/pts" => continue,
            _ => "tmpfs",
        };
        let source = volume.map_or(kind.into(), |volume| format!("/dev/{}", volume.device.name()));
        // `statx` names a mount by its file system. A further mount of that needs an ID that no file system has.
        let is_first = all.iter().all(|other| other.system != system);
        let id = if is_first { system } else { i32::MAX as u64 - all.len() as u64 };
        all.push(Mount { root, system, id, source, kind });
    }
    all
}

/// `/proc/PID/mounts`
pub(super) fn mounts(of: &Subject) -> Answer<Vec<u8>> {
    fallible::bytes(all(of).iter().map(|it| {
        let rest = format!(" {} {},noatime 0 0\n", it.kind, it.access());
        [it.source.as_bytes(), b" ", &it.place(), rest.as_bytes()].concat()
    }))
}

/// `/proc/PID/mountinfo`
pub(super) fn mountinfo(of: &Subject) -> Answer<Vec<u8>> {
    let all = all(of);
    fallible::bytes(all.iter().map(|it| {
        let mut above = it.root.ancestors().skip(1);
        let parent = above.find_map(|above| all.iter().find(|other| Rc::ptr_eq(&other.root, &above))).unwrap_or(it);
        let numbers = format!("{} {} 0:{} ", it.id, parent.id, it.system);
        let rest = format!(" {0},noatime - {1} {2} {0}\n", it.access(), it.kind, it.source);
        [numbers.as_bytes(), &Mount::escaped(&it.root.bound_path()), b" ", &it.place(), rest.as_bytes()].concat()
    }))
}

/// `/proc/PID/mountstats`
pub(super) fn mountstats(of: &Subject) -> Answer<Vec<u8>> {
    fallible::bytes(all(of).iter().map(|it| {
        let (source, kind) = (it.source.as_bytes(), it.kind.as_bytes());
        [b"device ", source, b" mounted on ", &it.place(), b" with fstype ", kind, b"\n"].concat()
    }))
}
