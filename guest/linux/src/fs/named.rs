//! Named volumes (`lockstep_abi::volumes`). A blank one gets a file system with what the root image has at its place,
//! and each one grows with its part of the disk.

use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::vec;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_abi::volumes::{SLOT_BYTES, STATUS};
use lockstep_disk::SECTOR;
use lockstep_ext4::{Changes, Condition, FileSystem, LOST_AND_FOUND, ROOT};
use lockstep_runtime::report;

use super::discard::Discarder;
use super::disk::Disk;
use super::volume::{self, Status, System, errno};
use super::{Dentry, New, Node, TYPE, mode};
use crate::errno::{Answer, EIO};
use crate::{clock, random, sched};

/// The time between two looks at the sizes. Each look puts a sector into the log.
const WATCH_NS: u64 = 2_000_000_000;
/// The same while no program changes a volume or asks for its space.
const IDLE_WATCH_NS: u64 = 300_000_000_000;
/// Bytes of a file that are copied at a time.
const COPY_BYTES: u64 = 256 << 10;

/// Mounts the volume in this slot of the disk.
pub fn mount(disk: &Disk, slot: u64, place: &Rc<Dentry>, read_only: bool) -> Answer<()> {
    let part = |at: u64, bytes: u64| disk.part((slot * SLOT_BYTES + at) / SECTOR as u64, bytes / SECTOR as u64);
    let status = Status::open(part(STATUS, SECTOR as u64))?;
    if lockstep_ext4::is_blank(&mut part(0, status.size())).map_err(errno)? {
        format(part(0, status.size()), &place.node).inspect_err(|_| report!("linux: cannot fill a new volume"))?;
    }
    let data = part(0, status.size()).with_status(&part(STATUS, SECTOR as u64));
    let volume = volume::mount(data, place, read_only)?;
    volume.hide_lost_and_found();
    volume.follow(status)
}

/// A kernel thread that follows the sizes of the volumes, and discards what they free.
pub extern "C" fn watch() -> ! {
    let (all, mut discarder) = (volume::volumes(), Discarder::default());
    loop {
        discarder.run_until(clock::now_ns() + WATCH_NS);
        let offset_ns = clock::wall_offset_ns();
        // The disk reports its failures itself, and the next look tries again.
        let unsettled = all.iter().filter(|volume| volume.look() != Ok(true)).count();
        let is_idle = unsettled == 0 && discarder.is_done() && !all.iter().any(|volume| volume.has_changed());
        if is_idle && offset_ns == clock::wall_offset_ns() {
            sched::sleep(all[0].changes(), Some(clock::now_ns() + IDLE_WATCH_NS));
        }
    }
}

/// Called between threads. A host that takes over changes the wall clock's offset, and must be told the volumes' usage.
pub fn poll() {
    static OFFSET_NS: AtomicU64 = AtomicU64::new(0);
    let offset_ns = clock::wall_offset_ns();
    if OFFSET_NS.load(Relaxed) != offset_ns {
        OFFSET_NS.store(offset_ns, Relaxed);
        volume::volumes().iter().take(1).for_each(|volume| volume.changes().wake());
    }
}

/// Makes a file system that is a copy of the directory `source`.
fn format(disk: Disk, source: &Rc<dyn Node>) -> Answer<()> {
    let (mut seed, failed) = ([0; 32], disk.failed_inodes());
    random::fill(&mut seed);
    let mut system = FileSystem::format(disk, &seed, clock::wall_ns() as i64).map_err(errno)?;
    let (mut directories, mut linked) = (vec![(source.clone(), ROOT)], BTreeMap::new());
    while let Some((directory, copy)) = directories.pop() {
        for entry in directory.entries()?.iter().filter(|entry| (copy, &*entry.name) != (ROOT, LOST_AND_FOUND)) {
            let node = directory.lookup(&entry.name)?;
            let attributes = node.attributes();
            if let Some(&known) = linked.get(&attributes.id()) {
                system.link(known, copy, &entry.name).map_err(errno)?;
                continue;
            }
            let kind = attributes.mode & TYPE;
            let target = if kind == mode::LINK { node.target()? } else { Vec::new() };
            let new = New { mode: attributes.mode, user: 0, group: 0, device: attributes.device, target };
            let inode = system.create(copy, &entry.name, &volume::new_inode(&new)?).map_err(errno)?;
            if kind == mode::DIRECTORY {
                directories.push((node, inode));
                continue;
            }
            if attributes.links > 1 {
                linked.insert(attributes.id(), inode);
            }
            copy_data(&mut system, &*node, inode)?;
            copy_attributes(&mut system, &*node, inode)?;
        }
        copy_attributes(&mut system, &*directory, copy)?;
    }
    system.commit().map_err(errno)?;
    if !failed.borrow().is_empty() {
        return Err(EIO);
    }
    system.finish_format().and_then(|()| system.unmount()).map_err(errno)
}

fn copy_data(system: &mut System, node: &dyn Node, inode: u32) -> Answer<()> {
    let (Some(pages), size) = (node.pages(), node.attributes().size) else { return Ok(()) };
    for offset in (0..size).step_by(COPY_BYTES as usize) {
        let mut bytes = vec![0; (size - offset).min(COPY_BYTES) as usize];
        pages.fetch(offset, &mut bytes)?;
        system.write(inode, offset, &bytes).map_err(errno)?;
    }
    Ok(())
}

fn copy_attributes(system: &mut System, node: &dyn Node, inode: u32) -> Answer<()> {
    for (name, value) in node.extended().unwrap_or_default() {
        system.set_extended_attribute(inode, &name, Some(&value), Condition::Any).map_err(errno)?;
    }
    let attributes = node.attributes();
    let [accessed, modified, _] = attributes.times_ns.map(|time| Some(time as i64));
    let (permissions, uid, gid) = (Some(attributes.mode as u16), Some(attributes.user), Some(attributes.group));
    system.set_attributes(inode, &Changes { permissions, uid, gid, accessed, modified, changed: None }).map_err(errno)
}
