//! The list of file systems.

use alloc::format;
use alloc::string::String;

use crate::fs::{Dentry, system, volume};
use crate::memory::user;

/// `/proc/filesystems`
pub fn kinds() -> String {
    system::KINDS.iter().map(|&kind| format!("{}\t{kind}\n", if kind == "ext4" { "" } else { "nodev" })).collect()
}

/// All file systems, one per line, in the format of `/proc/mounts`, or of `/proc/self/mountinfo` if `info`.
pub fn list(info: bool) -> String {
    let line = |number: u64, place: &str, kind: &str, read_only: bool| {
        let access = if read_only { "ro" } else { "rw" };
        if info {
            format!("{number} {} 0:{number} / {place} {access},noatime - {kind} {kind} {access}\n", system::ROOT)
        } else {
            format!("{kind} {place} {kind} {access},noatime 0 0\n")
        }
    };
    let fixed = [
        (system::ROOT, "/", "tmpfs"),
        (system::DEVICES, "/dev", "tmpfs"),
        (system::PROC, "/proc", "proc"),
        (system::SYS, "/sys", "sysfs"),
        (system::CGROUP, "/sys/fs/cgroup", "cgroup2"),
    ];
    let fixed = fixed.map(|(number, place, kind)| line(number, place, kind, number == system::CGROUP));
    // Spaces separate the fields, so they are escaped in paths.
    let shown = |place: &[u8]| user::text(place).replace(' ', "\\040");
    let volumes =
        volume::mounts().into_iter().map(|(number, place, read_only)| line(number, &shown(&place), "ext4", read_only));
    let tmpfs = Dentry::mounts().into_iter().filter_map(|root| {
        let number = root.node.attributes().system;
        system::TMPFS.contains(&number).then(|| line(number, &shown(&root.path()), "tmpfs", false))
    });
    fixed.into_iter().chain(volumes).chain(tmpfs).collect()
}
