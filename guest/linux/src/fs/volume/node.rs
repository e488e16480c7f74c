//! A file of a volume in memory: its attributes, and the source of its pages.

use alloc::rc::{Rc, Weak};
use alloc::vec;
use core::cell::Cell;
use core::ops::Range;

use super::{System, Volume, errno};
use crate::errno::{Answer, EINVAL, Errno};
use crate::fs::{Attributes, New, Node, TYPE, disk, mode};
use crate::memory::frames::{self, PAGE};
use crate::memory::pages::{Pages, Source, Store, Stored, Waiting};
use crate::{clock, sched};

/// Pages per read when a file is read sequentially.
const READ_AHEAD: u64 = 64;
/// Maximum number of pages in one read.
const MOST_READ: u64 = 64;
/// A read holds the volume's lock. After one that has kept others waiting for the first time, ns, the file is not read
/// for as long again, up to the second. Otherwise each of their steps would wait for a read that the host slows.
const REST_NS: (u64, u64) = (250_000_000, 2_000_000_000);
/// A scan of a file that is larger than the memory keeps its first pages, which take this fraction of the memory, and so
/// many of its last ones. More would push everything else out of the cache, and fill the machine's snapshots.
const SCAN_KEEPS: (u64, u64) = (8, 1024);

/// A file of a volume.
pub(super) struct VolumeNode {
    pub volume: Rc<Volume>,
    pub number: u32,
    /// For regular files, size and times may be newer than on the disk.
    pub attributes: Cell<Attributes>,
    pub times_changed: Cell<bool>,
    /// Whether it has lost its contents by a truncation since it was last closed.
    pub was_emptied: Cell<bool>,
    /// Whether its space must be freed after it is dropped.
    pub is_orphan: Cell<bool>,
    /// The contents of a regular file.
    pub pages: Option<Rc<Pages>>,
    /// An error while data were written back, which no program has been told yet.
    pub error: Cell<Option<Errno>>,
    /// See [`REST_NS`].
    rests_until_ns: Cell<u64>,
    /// The last scan: the first and the end of the pages that were loaded in order.
    scan: Cell<(u64, u64)>,
}

impl VolumeNode {
    pub(super) fn new(volume: &Rc<Volume>, number: u32, attributes: Attributes) -> Rc<Self> {
        Rc::new_cyclic(|this: &Weak<Self>| {
            let stored = Stored::new(this.clone());
            let regular = attributes.mode & TYPE == mode::REGULAR;
            VolumeNode {
                volume: volume.clone(),
                number,
                attributes: Cell::new(attributes),
                times_changed: Cell::new(false),
                was_emptied: Cell::new(false),
                is_orphan: Cell::new(false),
                rests_until_ns: Cell::new(0),
                scan: Cell::new((0, 0)),
                pages: regular.then(|| Rc::new(Pages::new(Source::Stored(stored, attributes.size)))),
                error: Cell::new(None),
            }
        })
    }

    /// Whether the file is open or mapped.
    pub(super) fn is_used(self: &Rc<Self>) -> bool {
        Rc::strong_count(self) > 1 || self.pages.as_ref().is_some_and(|pages| Rc::strong_count(pages) > 1)
    }

    pub(super) fn must_be_written(&self) -> bool {
        self.times_changed.get() || self.is_dirty()
    }

    /// Whether it has pages that are not on the disk.
    pub(super) fn is_dirty(&self) -> bool {
        self.pages.as_ref().is_some_and(|pages| pages.dirty_runs() > 0)
    }

    /// Whether it has state that is not on the disk.
    pub(super) fn is_needed(&self) -> bool {
        self.must_be_written()
            || self.pages.as_ref().is_some_and(|pages| pages.may_have_mapped_writes())
            || self.error.get().is_some()
    }

    /// These pages were loaded for a reader that needs none before `wanted`. Frees those that [a scan](SCAN_KEEPS) has
    /// left behind.
    fn drop_behind(&self, pages: &Pages, loaded: Range<u64>, wanted: u64) {
        let ((first, end), (_, memory)) = (self.scan.get(), frames::usage());
        let first = if end == loaded.start { first } else { loaded.start };
        self.scan.set((first, loaded.end));
        let behind = first + memory / SCAN_KEEPS.0..wanted.saturating_sub(SCAN_KEEPS.1);
        if self.attributes.get().size > memory * PAGE && !behind.is_empty() {
            // What is mapped or dirty stays, and must not be visited again with each read.
            pages.evict(behind.start.max(behind.end.saturating_sub(SCAN_KEEPS.1))..behind.end);
        }
    }

    /// Updates the attributes after an operation has changed them on the disk.
    pub(super) fn refresh(&self, system: &mut System) {
        let Ok(mut new) = self.volume.attributes(system, self.number) else { return };
        let old = self.attributes.get();
        if self.pages.is_some() {
            new.size = old.size;
            if self.times_changed.get() {
                new.times_ns = old.times_ns;
            }
        }
        self.attributes.set(new);
    }
}

impl Store for VolumeNode {
    fn load(&self, wanted: Range<u64>, waiting: Waiting) -> Answer<()> {
        if waiting == Waiting::Alone {
            return sched::alone(disk::poll, disk::sleep, || self.load(wanted, Waiting::WithOthers));
        }
        let Some(pages) = &self.pages else { return Ok(()) };
        if pages.absent(wanted.start, wanted.end, 1).is_none() {
            return Ok(());
        }
        let rest_end_ns = self.rests_until_ns.take();
        if rest_end_ns > 0 {
            sched::step_aside(rest_end_ns);
        }
        let (mut system, began_ns) = (self.volume.lock(), clock::coarse_ns());
        while let Some(absent) = pages.absent(wanted.start, wanted.end, MOST_READ) {
            let in_order = absent.start == 0 || pages.is_cached(absent.start - 1);
            let ahead = if in_order { READ_AHEAD } else { 1 };
            let end = absent.end.min(wanted.end.max(absent.start + ahead));
            let mut bytes = vec![0; ((end - absent.start) * PAGE) as usize];
            system.read(self.number, absent.start * PAGE, &mut bytes).map_err(errno)?;
            pages.fill(absent.start, &bytes)?;
            self.drop_behind(pages, absent.start..end, wanted.start);
        }
        let took_ns = clock::coarse_ns() - began_ns;
        if took_ns >= REST_NS.0 && system.is_awaited() {
            self.rests_until_ns.set(began_ns + took_ns + took_ns.min(REST_NS.1));
        }
        Ok(())
    }

    fn modified(&self) {
        let _ = self.written(0);
    }

    fn reserve(&self, pages: Range<u64>) -> Answer<()> {
        let mut system = self.volume.lock_to_change();
        let (offset, bytes) = (pages.start * PAGE, (pages.end - pages.start) * PAGE);
        self.volume.with_room(&mut system, bytes, |system| system.allocate(self.number, offset, bytes))?;
        self.refresh(&mut system);
        Ok(())
    }

    fn sync(&self) -> Answer<()> {
        self.make_durable(true)
    }
}

impl Volume {
    pub(super) fn attributes(&self, system: &mut System, inode: u32) -> Answer<Attributes> {
        let a = system.attributes(inode).map_err(errno)?;
        Ok(Attributes {
            system: self.number,
            number: inode.into(),
            mode: u32::from(a.file_type.mode() | a.permissions),
            links: a.links.into(),
            user: a.uid,
            group: a.gid,
            device: device_number(a.device),
            size: a.size,
            blocks: a.sectors,
            times_ns: [a.accessed, a.modified, a.changed].map(|time| time as u64),
        })
    }
}

/// Converts a device number to the encoding of `dev_t`.
fn device_number((major, minor): (u32, u32)) -> u64 {
    let (major, minor) = (u64::from(major), u64::from(minor));
    minor & 0xff | (major & 0xfff) << 8 | (minor & !0xff) << 12
}

/// A new file in the terms of ext4.
pub fn new_inode(new: &New) -> Answer<lockstep_ext4::New<'_>> {
    use lockstep_ext4::Node as Kind;
    let (major, minor) = ((new.device >> 8) as u32 & 0xfff, (new.device & 0xff | new.device >> 12 & 0xfff_ff00) as u32);
    let node = match new.mode & TYPE {
        mode::REGULAR => Kind::Regular,
        mode::DIRECTORY => Kind::Directory,
        mode::LINK => Kind::Symlink(&new.target),
        mode::FIFO => Kind::Fifo,
        mode::SOCKET => Kind::Socket,
        mode::CHARACTER => Kind::CharacterDevice(major, minor),
        mode::BLOCK => Kind::BlockDevice(major, minor),
        _ => return Err(EINVAL),
    };
    Ok(lockstep_ext4::New { node, permissions: (new.mode & !TYPE) as u16, uid: new.user, gid: new.group })
}
