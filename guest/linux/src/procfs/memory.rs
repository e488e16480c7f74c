//! The files in `/proc` that describe memory.

use alloc::format;
use alloc::string::String;

use super::Content::{Fixed, Number, SettingOf, Text, TextOf};
use super::{Subject, Table};
use crate::errno::{Answer, EINVAL};
use crate::memory::frames::{self, PAGE};
use crate::memory::{MOST_AREAS, Memory, page_map, pages, usage};
use crate::process::{Process, oom};

pub const FILES: Table = &[
    ("meminfo", Text(usage::meminfo)),
    ("swaps", Fixed("Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority\n")),
    ("vmstat", Text(vmstat)),
    ("sys/kernel/randomize_va_space", Fixed("2\n")),
    ("sys/vm/max_map_count", Number(&MOST_AREAS, 0, i32::MAX as u64)),
    ("sys/vm/mmap_min_addr", Text(|| format!("{}\n", page_map::LOWEST))),
    ("sys/vm/overcommit_memory", Fixed("0\n")),
    ("sys/vm/swappiness", Fixed("0\n")),
];

pub const OF_PROCESS: Table = &[
    ("maps", TextOf(|subject| of(&subject.process, |memory| memory.maps(false)))),
    ("oom_score", TextOf(|subject| format!("{}\n", oom::score(&subject.process)))),
    ("oom_score_adj", SettingOf(|subject| format!("{}\n", subject.process.oom_adjustment.get()), adjust_oom_score)),
    ("smaps", TextOf(|subject| of(&subject.process, |memory| memory.maps(true)))),
    ("statm", TextOf(|subject| of(&subject.process, Memory::statm))),
];

fn adjust_oom_score(subject: &Subject, text: &str) -> Answer<()> {
    subject.process.oom_adjustment.set(text.parse().map_err(|_| EINVAL)?)
}

/// Describes the memory of a process, unless it has ended.
fn of<T: Default>(process: &Process, describe: impl Fn(&Memory) -> T) -> T {
    process.try_memory().map(|memory| describe(&memory.borrow())).unwrap_or_default()
}

/// The pages of a process.
#[derive(Clone, Copy, Default)]
pub struct Size {
    pub mapped: u64,
    pub resident: u64,
}

pub fn size(process: &Process) -> Size {
    of(process, |memory| Size { mapped: memory.virtual_bytes() / PAGE, resident: memory.resident().0 })
}

/// The lines about memory in a process's `status`.
pub fn status(process: &Process) -> String {
    of(process, Memory::status)
}

fn vmstat() -> String {
    format!("nr_free_pages {}\nnr_dirty {}\npswpin 0\npswpout 0\n", frames::usage().0, pages::dirty())
}
