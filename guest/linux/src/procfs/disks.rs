//! The volumes as block devices, in `/proc`, `/sys` and the control group.

use alloc::format;
use alloc::string::String;

use lockstep_disk::SECTOR;

use super::Content::{EmptyDirectory, Fixed, Link, LinkOfDisk, OfDisk, Text};
use super::Table;
use crate::fs::block_device::{BlockDevice, Completed, MAJOR, Statistics};
use crate::fs::volume;

pub const PROC: Table = &[("diskstats", Text(diskstats)), ("partitions", Text(partitions))];

pub const CGROUP: Table = &[("io.stat", Text(io_stat))];

pub const SYS: Table = &[
    ("block/<disk>", LinkOfDisk(|it| format!("../devices/virtual/block/{}", it.name()))),
    ("class/block/<disk>", LinkOfDisk(link)),
    ("dev/block/<number>", LinkOfDisk(link)),
    ("devices/virtual/block/<disk>/dev", OfDisk(|it| number(it) + "\n")),
    ("devices/virtual/block/<disk>/holders", EmptyDirectory),
    ("devices/virtual/block/<disk>/queue/hw_sector_size", Text(sector_size)),
    ("devices/virtual/block/<disk>/queue/logical_block_size", Text(sector_size)),
    ("devices/virtual/block/<disk>/queue/physical_block_size", Text(sector_size)),
    ("devices/virtual/block/<disk>/queue/scheduler", Fixed("none\n")),
    ("devices/virtual/block/<disk>/removable", Fixed("0\n")),
    ("devices/virtual/block/<disk>/ro", OfDisk(|it| format!("{}\n", u8::from(it.is_read_only.get())))),
    ("devices/virtual/block/<disk>/size", OfDisk(|it| format!("{}\n", it.sectors.get()))),
    ("devices/virtual/block/<disk>/slaves", EmptyDirectory),
    ("devices/virtual/block/<disk>/stat", OfDisk(stat)),
    ("devices/virtual/block/<disk>/subsystem", Link(|| "../../../../class/block".into())),
    ("devices/virtual/block/<disk>/uevent", OfDisk(uevent)),
];

/// `MAJOR:MINOR`
pub(super) fn number(device: &BlockDevice) -> String {
    format!("{MAJOR}:{}", device.minor())
}

/// The KiB that were read from all devices, and written to them.
pub(super) fn transferred_kib() -> (u64, u64) {
    let all = volume::devices().into_iter().map(|device| device.statistics());
    let (read, written) = all.fold((0, 0), |sum, it| (sum.0 + it.reads.sectors, sum.1 + it.writes.sectors));
    (bytes(read) / 1024, bytes(written) / 1024)
}

fn bytes(sectors: u64) -> u64 {
    sectors * SECTOR as u64
}

fn sector_size() -> String {
    format!("{SECTOR}\n")
}

fn link(device: &BlockDevice) -> String {
    format!("../../devices/virtual/block/{}", device.name())
}

fn uevent(device: &BlockDevice) -> String {
    format!("MAJOR={MAJOR}\nMINOR={}\nDEVNAME={}\nDEVTYPE=disk\n", device.minor(), device.name())
}

/// Linux's 17 fields. No requests are merged.
fn stat(device: &BlockDevice) -> String {
    let ms = |ns: u64| ns / 1_000_000;
    let Statistics { reads, writes, discards, flushes, in_flight, busy_ns, .. } = device.statistics();
    let queued_ms = ms(reads.ns + writes.ns + discards.ns + flushes.ns);
    let [reads, writes, discards] = [reads, writes, discards]
        .map(|Completed { requests, sectors, ns }| format!("{requests} 0 {sectors} {}", ms(ns)));
    let (busy_ms, flushes, flush_ms) = (ms(busy_ns), flushes.requests, ms(flushes.ns));
    format!("{reads} {writes} {in_flight} {busy_ms} {queued_ms} {discards} {flushes} {flush_ms}\n")
}

fn lines(line: impl Fn(&BlockDevice) -> String) -> String {
    volume::devices().iter().map(|device| line(device)).collect()
}

fn diskstats() -> String {
    lines(|it| format!("{MAJOR:4} {:7} {} {}", it.minor(), it.name(), stat(it)))
}

fn partitions() -> String {
    let lines =
        lines(|it| format!("{MAJOR:4}  {:7} {:10} {}\n", it.minor(), bytes(it.sectors.get()) / 1024, it.name()));
    format!("major minor  #blocks  name\n\n{lines}")
}

fn io_stat() -> String {
    lines(|device| {
        let Statistics { reads, writes, discards, .. } = device.statistics();
        let [rbytes, wbytes, dbytes] = [reads, writes, discards].map(|it| bytes(it.sectors));
        let [rios, wios, dios] = [reads, writes, discards].map(|it| it.requests);
        let number = number(device);
        format!("{number} rbytes={rbytes} wbytes={wbytes} rios={rios} wios={wios} dbytes={dbytes} dios={dios}\n")
    })
}
