//! The files in `/proc` that describe memory.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use linux_raw_sys::general::CAP_SYS_ADMIN;

use super::Content::{BytesOf, Fixed, Number, SettingOf, Text, TextOf};
use super::{Subject, Table, disks};
use crate::errno::{Answer, EINVAL, ESRCH};
use crate::memory::frames::{self, PAGE};
use crate::memory::{MOST_AREAS, Memory, injection, page_map, pages, tripwires, usage};
use crate::process::{self, Process, credentials, oom};

pub const FILES: Table = &[
    ("meminfo", Text(usage::meminfo)),
    ("swaps", Fixed("Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority\n")),
    ("vmstat", Text(vmstat)),
    ("sys/kernel/randomize_va_space", Fixed("2\n")),
    ("sys/vm/max_map_count", Number(&MOST_AREAS, 0, i32::MAX as u64)),
    ("sys/vm/mmap_min_addr", Text(|| format!("{}\n", page_map::LOWEST))),
    ("sys/vm/overcommit_memory", Fixed("0\n")),
    ("sys/vm/swappiness", Fixed("0\n")),
    ("sys/vm/tripwires", Number(&tripwires::ENABLED, 0, 1)),
];

pub const OF_PROCESS: Table = &[
    (
        "fail-interval",
        SettingOf(|subject| format!("{}\n", subject.process.fail_interval.get()).into(), set_fail_interval),
    ),
    ("maps", BytesOf(|subject| maps(subject, false))),
    ("oom_score", TextOf(|subject| format!("{}\n", oom::score(&subject.process)))),
    (
        "oom_score_adj",
        SettingOf(|subject| format!("{}\n", subject.process.oom_adjustment.get()).into(), adjust_oom_score),
    ),
    ("smaps", BytesOf(|subject| maps(subject, true))),
    ("smaps_rollup", BytesOf(|subject| Ok(subject.process.try_memory().ok_or(ESRCH)?.borrow().rollup().into()))),
    ("statm", TextOf(statm)),
];

fn maps(subject: &Subject, sizes: bool) -> Answer<Vec<u8>> {
    subject.process.try_memory().map_or(Ok(Vec::new()), |memory| memory.borrow().maps(sizes))
}

fn statm(subject: &Subject) -> String {
    subject.process.try_memory().map_or("0 0 0 0 0 0 0\n".into(), |memory| memory.borrow().statm())
}

/// With an interval of 1, a page fault would be retried for ever.
fn set_fail_interval(subject: &Subject, text: &str) -> Answer<()> {
    credentials::require(CAP_SYS_ADMIN)?;
    subject.process.fail_interval.set(text.parse().ok().filter(|&interval| interval != 1).ok_or(EINVAL)?);
    injection::set_interval(process::current().fail_interval.get());
    Ok(())
}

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

/// The lines about all page faults.
pub fn faults() -> String {
    let used = process::usage::of_all();
    format!("pgfault {}\npgmajfault {}\n", used.faults + used.major_faults, used.major_faults)
}

fn vmstat() -> String {
    let (free, dirty, injected) = (frames::usage().0, pages::dirty(), injection::count());
    let ((read, written), faults, kills) = (disks::transferred_kib(), faults(), oom::kills());
    format!(
        "nr_free_pages {free}\nnr_dirty {dirty}\npgpgin {read}\npgpgout {written}\npswpin 0\npswpout 0\n{faults}\
         oom_kill {kills}\nfail_injected {injected}\n"
    )
}
