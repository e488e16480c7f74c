//! `/sys/fs/cgroup`: the machine as one control group of version 2, as a container sees its own. Runtimes read their
//! limits here. Nothing can be changed.

use alloc::format;
use alloc::string::String;

use super::Content::{Fixed, Text};
use super::{Table, memory};
use crate::memory::frames::{self, PAGE};
use crate::memory::pages;
use crate::process::namespace::shown;
use crate::process::{self, ids, oom, usage};

pub const FILES: Table = &[
    ("cgroup.controllers", Fixed("cpuset cpu io memory pids\n")),
    (
        "cgroup.procs",
        Text(|| process::namespace::current().processes().iter().map(|it| format!("{}\n", shown(it.id))).collect()),
    ),
    ("cgroup.subtree_control", Fixed("")),
    ("cgroup.type", Fixed("domain\n")),
    ("cpu.max", Fixed("max 100000\n")),
    ("cpu.stat", Text(cpu_stat)),
    ("cpu.weight", Fixed("100\n")),
    ("cpuset.cpus", Fixed("0\n")),
    ("cpuset.cpus.effective", Fixed("0\n")),
    ("cpuset.mems", Fixed("0\n")),
    ("cpuset.mems.effective", Fixed("0\n")),
    ("memory.current", Text(|| format!("{}\n", (frames::usage().1 - frames::usage().0) * PAGE))),
    ("memory.events", Text(|| format!("low 0\nhigh 0\noom {0}\noom_kill {0}\n", oom::kills()))),
    ("memory.high", Fixed("max\n")),
    ("memory.low", Fixed("0\n")),
    ("memory.max", Text(|| format!("{}\n", frames::usage().1 * PAGE))),
    ("memory.stat", Text(memory_stat)),
    ("memory.swap.current", Fixed("0\n")),
    ("memory.swap.max", Fixed("0\n")),
    ("pids.current", Text(|| format!("{}\n", ids::all_threads().len()))),
    ("pids.max", Text(|| format!("{}\n", ids::most()))),
];

fn cpu_stat() -> String {
    let used = usage::of_all();
    let [all, user, system] = [used.ns(), used.user_ns, used.system_ns].map(|ns| ns / 1000);
    format!(
        "usage_usec {all}\nuser_usec {user}\nsystem_usec {system}\nnr_periods 0\nnr_throttled 0\nthrottled_usec 0\n"
    )
}

/// Runtimes subtract `inactive_file`, which can be freed, from what is in use.
fn memory_stat() -> String {
    let ((free, total), (stored, shared)) = (frames::usage(), pages::cached());
    let (file, dirty) = (stored + shared, pages::dirty());
    let rows = [
        ("anon", (total - free).saturating_sub(file)),
        ("file", file),
        ("shmem", shared),
        ("file_dirty", dirty),
        ("inactive_file", stored.saturating_sub(dirty)),
        ("active_file", dirty.min(stored)),
    ];
    rows.iter().map(|(name, pages)| format!("{name} {}\n", pages * PAGE)).chain([memory::faults()]).collect()
}
