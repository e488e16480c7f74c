//! The files in `/proc` that describe memory.

use alloc::format;
use alloc::string::String;

use super::Content::{Fixed, Text, TextOf};
use super::{Subject, Table};
use crate::memory::frames::{self, PAGE};
use crate::memory::{Area, pages, user};
use crate::process::Process;

pub const FILES: Table = &[
    ("meminfo", Text(meminfo)),
    ("swaps", Fixed("Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority\n")),
    ("vmstat", Text(vmstat)),
    ("sys/vm/max_map_count", Fixed("65530\n")),
    ("sys/vm/overcommit_memory", Fixed("1\n")),
    ("sys/vm/swappiness", Fixed("0\n")),
];

pub const OF_PROCESS: Table = &[("maps", TextOf(maps)), ("statm", TextOf(statm))];

/// The pages of a process.
#[derive(Clone, Copy, Default)]
pub struct Size {
    pub mapped: u64,
    pub resident: u64,
}

pub fn size(process: &Process) -> Size {
    let Some(memory) = process.try_memory() else { return Size::default() };
    let mapped = memory.borrow().areas().map(|(start, area)| (area.end - start) / PAGE).sum();
    Size { mapped, resident: mapped }
}

/// Lines that give these numbers of pages in KiB.
fn in_kib(separator: char, lines: &[(&str, u64)]) -> String {
    lines.iter().map(|(name, pages)| format!("{name}:{separator}{:8} kB\n", pages * (PAGE / 1024))).collect()
}

/// The lines about memory in a process's `status`.
pub fn status(process: &Process) -> String {
    let Size { mapped, resident } = size(process);
    in_kib('\t', &[("VmSize", mapped), ("VmRSS", resident), ("VmSwap", 0)])
}

fn meminfo() -> String {
    let (free, total) = frames::usage();
    let lines = [
        ("MemTotal", total),
        ("MemFree", free),
        ("MemAvailable", free),
        ("Buffers", 0),
        ("Cached", 0),
        ("SwapCached", 0),
        ("Active", total - free),
        ("Inactive", 0),
        ("SwapTotal", 0),
        ("SwapFree", 0),
        ("Dirty", pages::dirty()),
        ("Shmem", 0),
        ("SReclaimable", 0),
    ];
    in_kib(' ', &lines)
}

fn vmstat() -> String {
    format!("nr_free_pages {}\nnr_dirty {}\npswpin 0\npswpout 0\n", frames::usage().0, pages::dirty())
}

fn statm(subject: &Subject) -> String {
    let Size { mapped, resident } = size(&subject.process);
    format!("{mapped} {resident} 0 0 0 {mapped} 0\n")
}

fn maps(subject: &Subject) -> String {
    let line = |(start, area): (u64, &Area)| {
        let bit = |on, letter| if on { letter } else { '-' };
        format!(
            "{start:012x}-{:012x} {}{}{}{} {:08x} 00:00 0 {}\n",
            area.end,
            bit(area.protection.read, 'r'),
            bit(area.protection.write, 'w'),
            bit(area.protection.execute, 'x'),
            if area.shared { 's' } else { 'p' },
            area.file_offset(),
            user::text(&area.name)
        )
    };
    subject.process.try_memory().map(|memory| memory.borrow().areas().map(line).collect()).unwrap_or_default()
}
