//! Named volumes (`lockstep_abi::volumes`). A blank one gets a file system with what the root image has at its place,
//! and each one grows with its part of the disk.

use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::vec;
use alloc::vec::Vec;

use lockstep_abi::volumes::{SIZE, SLOT_BYTES, STATUS, USAGE};
use lockstep_disk::SECTOR;
use lockstep_ext4::{Changes, Condition, Device, Error, FileSystem, LOST_AND_FOUND, ROOT};
use lockstep_runtime::report;
use lockstep_runtime::single::Single;

use super::discard::Discarder;
use super::disk::Disk;
use super::volume::{self, System, Volume, errno};
use super::{Dentry, New, Node, TYPE, mode};
use crate::errno::{Answer, EIO};
use crate::sched::Lock;
use crate::{clock, random};

/// The time between two looks at the sizes. Each look puts a sector into the log.
const WATCH_NS: u64 = 2_000_000_000;
/// Bytes of a file that are copied at a time.
const COPY_BYTES: u64 = 256 << 10;

/// A mounted volume, and its status sector.
struct Named {
    volume: Rc<Volume>,
    status: Status,
    /// Whether the file system has not taken the newest size yet.
    must_grow: bool,
}

static NAMED: Single<Vec<Named>> = Single::new(Vec::new());

/// The sector by which the host tells a volume's size, and hears of its use.
struct Status {
    /// A thread that waits alone may need the buffer of its request, and lets only the holders of locks run.
    sector: Lock<Disk>,
    /// The largest size so far, in bytes. A host that has just taken over may tell an older one.
    size: u64,
}

impl Status {
    /// Reads the size, and returns the [`USAGE`] as the host knows it.
    fn read(&mut self) -> Answer<[u64; 4]> {
        let mut sector = [0; SECTOR];
        self.sector.lock().read(0, &mut sector).map_err(|_| EIO)?;
        let field = |at: usize| u64::from_le_bytes(sector[at..at + 8].try_into().expect("8 bytes"));
        self.size = self.size.max(field(SIZE));
        Ok(USAGE.map(field))
    }

    fn write(&mut self, usage: [u64; 4]) -> Answer<()> {
        let mut sector = [0; SECTOR];
        for (at, value) in USAGE.into_iter().zip(usage) {
            sector[at..at + 8].copy_from_slice(&value.to_le_bytes());
        }
        self.sector.lock().write(0, &sector).map_err(|_| EIO)
    }
}

/// Mounts the volume in this slot of the disk.
pub fn mount(disk: &Disk, slot: u64, place: &Rc<Dentry>, read_only: bool) -> Answer<()> {
    let part = |at: u64, bytes: u64| disk.part((slot * SLOT_BYTES + at) / SECTOR as u64, bytes / SECTOR as u64);
    let mut status = Status { sector: Lock::new(part(STATUS, SECTOR as u64)), size: 0 };
    status.read()?;
    if lockstep_ext4::is_blank(&mut part(0, status.size)).map_err(errno)? {
        format(part(0, status.size), &place.node).inspect_err(|_| report!("linux: cannot fill a new volume"))?;
    }
    let data = part(0, status.size).with_status(&status.sector.lock());
    let volume = volume::mount(data, place, read_only)?;
    volume.hide_lost_and_found();
    let mut named = Named { volume, status, must_grow: true };
    named.look()?;
    NAMED.borrow_mut().push(named);
    Ok(())
}

/// A kernel thread that follows the sizes of the volumes, and discards what they free.
pub extern "C" fn watch() -> ! {
    let (mut all, mut discarder) = (core::mem::take(&mut *NAMED.borrow_mut()), Discarder::default());
    loop {
        discarder.run_until(clock::now_ns() + WATCH_NS);
        for named in &mut all {
            // The disk reports its failures itself, and the next look tries again.
            let _ = named.look();
        }
    }
}

impl Named {
    fn look(&mut self) -> Answer<()> {
        let size = self.status.size;
        let known = self.status.read()?;
        if self.status.size > size || self.must_grow {
            self.grow();
        }
        let s = self.volume.lock().statistics().map_err(errno)?;
        let blocks = [s.blocks.saturating_sub(s.free_blocks), s.available_blocks];
        let [used, available] = blocks.map(|count| count * u64::from(s.block_bytes));
        let usage = [used, available, s.inodes.into(), s.free_inodes.into()];
        // A host of release 0.6 would never know the inodes.
        if known == usage || known == [used, available, 0, 0] { Ok(()) } else { self.status.write(usage) }
    }

    fn grow(&mut self) {
        let mut system = self.volume.lock();
        system.device().resize(self.status.size / SECTOR as u64);
        let grown = system.grow();
        self.must_grow = grown.is_err() && system.waits_for_space();
        match grown {
            Ok(()) | Err(Error::ReadOnly) => {}
            Err(error) => report!("linux: volume: cannot grow: {error}"),
        }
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
        pages.prepare(offset, bytes.len(), false)?;
        pages.read(offset, &mut bytes)?;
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
