//! `/proc/sys`: the kernel's limits and settings.

use alloc::format;
use alloc::string::String;

use lockstep_runtime::single::Single;

use super::Content::{Fixed, Number, Setting, Text};
use super::{RELEASE, Table};
use crate::dump;
use crate::errno::Answer;
use crate::fs::{files, locks, notify};
use crate::ipc::pipe;
use crate::memory::user;
use crate::net::names::{DOMAIN, HOST, Name};
use crate::process::{ids, limits};
use crate::random;

pub const FILES: Table = &[
    ("sys/fs/file-max", Text(|| format!("{}\n", i64::MAX))),
    ("sys/fs/file-nr", Text(|| format!("{}\t0\t{}\n", files::count(), i64::MAX))),
    ("sys/fs/inotify/max_queued_events", Number(&notify::MOST_EVENTS, 0, i32::MAX as u64)),
    ("sys/fs/inotify/max_user_instances", Number(&notify::MOST_QUEUES, 0, i32::MAX as u64)),
    ("sys/fs/inotify/max_user_watches", Number(&notify::MOST_WATCHES, 0, i32::MAX as u64)),
    ("sys/fs/lease-break-time", Number(&locks::LEASE_BREAK_S, 1, i32::MAX as u64)),
    ("sys/fs/leases-enable", Fixed("1\n")),
    ("sys/fs/nr_open", Text(|| format!("{}\n", limits::MOST_FILES))),
    ("sys/fs/pipe-max-size", Number(&pipe::MOST_CAPACITY, 4096, 1 << 31)),
    ("sys/fs/protected_hardlinks", Fixed("0\n")),
    ("sys/fs/protected_symlinks", Fixed("0\n")),
    ("sys/kernel/cap_last_cap", Fixed("40\n")),
    ("sys/kernel/core_pattern", Setting(|| dump::pattern() + "\n", dump::set_pattern)),
    ("sys/kernel/domainname", Setting(|| name(&DOMAIN), |text| set_name(&DOMAIN, text))),
    ("sys/kernel/hostname", Setting(|| name(&HOST), |text| set_name(&HOST, text))),
    ("sys/kernel/ngroups_max", Fixed("65536\n")),
    ("sys/kernel/ns_last_pid", Number(&ids::LAST, 0, ids::HIGHEST_LIMIT)),
    ("sys/kernel/osrelease", Text(|| format!("{RELEASE}\n"))),
    ("sys/kernel/ostype", Fixed("Linux\n")),
    ("sys/kernel/pid_max", Number(&ids::LIMIT, ids::LOWEST_REUSED + 1, ids::HIGHEST_LIMIT)),
    ("sys/kernel/random/boot_id", Text(boot_id)),
    ("sys/kernel/random/entropy_avail", Fixed("256\n")),
    ("sys/kernel/random/poolsize", Fixed("256\n")),
    ("sys/kernel/random/uuid", Text(uuid)),
    ("sys/kernel/tainted", Fixed("0\n")),
    ("sys/kernel/threads-max", Text(|| format!("{}\n", ids::most()))),
    ("sys/kernel/version", Fixed("#1\n")),
    ("sys/kernel/watchdog_thresh", Number(&crate::vitals::VITALS.watchdog_threshold_s, 0, 60)),
];

fn name(name: &Name) -> String {
    user::text(&name.get()) + "\n"
}

fn set_name(name: &Name, text: &str) -> Answer<()> {
    name.set(text.as_bytes());
    Ok(())
}

/// A random UUID (version 4).
fn uuid() -> String {
    let mut bytes = [0; 16];
    random::fill(&mut bytes);
    (bytes[6], bytes[8]) = (bytes[6] & 0x0f | 0x40, bytes[8] & 0x3f | 0x80);
    let hex = format!("{:032x}", u128::from_be_bytes(bytes));
    format!("{}-{}-{}-{}-{}\n", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}

/// Programs compare it with a stored one to find out whether the machine has booted since.
fn boot_id() -> String {
    static ID: Single<Option<String>> = Single::new(None);
    ID.borrow_mut().get_or_insert_with(uuid).clone()
}
