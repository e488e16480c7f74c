//! System V shared memory: segments that processes find by a key.

use alloc::rc::{Rc, Weak};
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::{CAP_IPC_LOCK, RLIMIT_MEMLOCK};

use super::sysv::{self, Kind, Object, Table, now_s, pair};
use crate::errno::{Answer, EEXIST, EINVAL, ENOMEM, ENOSPC, EPERM};
use crate::fs::{self, READ, WRITE};
use crate::memory::frames::{self, PAGE};
use crate::memory::pages::{Pages, Source};
use crate::memory::{self, Area, Backing, Code, Protection, user};
use crate::process::credentials::may;
use crate::process::{self, limits};

/// The bytes of a segment, the pages of all segments, and their number.
pub static MOST_BYTES: AtomicU64 = AtomicU64::new(u64::MAX - (1 << 24));
pub static MOST_PAGES: AtomicU64 = AtomicU64::new(u64::MAX - (1 << 24));
pub static MOST_SEGMENTS: AtomicU64 = AtomicU64::new(4096);

/// Flags of `shmget`.
const HUGE_PAGES: u32 = 0o4000;
const NO_RESERVE: u32 = 0o10000;
/// Flags in a segment's mode: it is removed when the last process detaches it; it is locked into memory.
const DOOMED: u32 = 0o1000;
const LOCKED: u32 = 0o2000;
/// Flags of `shmat`.
const READ_ONLY: u32 = 0o10000;
const ROUND_DOWN: u32 = 0o20000;
const REPLACE: u32 = 0o40000;
const EXECUTE: u32 = 0o100000;

static SEGMENTS: Table<Segment> = Table::new();

struct Segment {
    bytes: u64,
    pages: Weak<Pages>,
    /// Keeps the pages until the segment is removed. Then they exist as long as a process has them attached.
    kept: RefCell<Option<Rc<Pages>>>,
    creator: u32,
    /// The process that has attached or detached it last.
    last_process: Cell<u32>,
    attached_s: Cell<u64>,
    detached_s: Cell<u64>,
}

impl Segment {
    /// The offset in this segment at which an area begins, if it maps this segment.
    fn offset_of(&self, area: &Area) -> Option<u64> {
        match &area.backing {
            Backing::Pages(pages, first) if Rc::as_ptr(pages) == self.pages.as_ptr() => Some(first * PAGE),
            _ => None,
        }
    }

    /// How many times it is attached.
    fn attached(&self) -> u64 {
        let mut all: Vec<_> = process::all().iter().filter_map(|process| process.try_memory()).collect();
        // A child of `vfork` shares its parent's memory, which must count only once.
        all.sort_by_key(Rc::as_ptr);
        all.dedup_by_key(|memory| Rc::as_ptr(memory));
        let is_start = |(_, area): &(u64, &Area)| self.offset_of(area) == Some(0);
        all.iter().map(|memory| memory.borrow().areas().filter(is_start).count() as u64).sum()
    }

    fn resident_bytes(&self) -> u64 {
        self.pages.upgrade().map_or(0, |pages| pages.bytes())
    }
}

impl Kind for Segment {
    const STAT_BY_INDEX: u32 = 13;

    fn status(segment: &Object<Self>) -> Vec<u64> {
        let times = [segment.bytes, segment.attached_s.get(), segment.detached_s.get(), segment.changed_s.get()];
        [times, [pair(segment.creator, segment.last_process.get()), segment.attached(), 0, 0]].concat()
    }

    fn info(segments: Option<&[Rc<Object<Self>>]>) -> Vec<u64> {
        let [bytes, pages, most] = [&MOST_BYTES, &MOST_PAGES, &MOST_SEGMENTS].map(|limit| limit.load(Relaxed));
        let Some(all) = segments else { return alloc::vec![bytes, 1, most, most, pages, 0, 0, 0, 0] };
        let resident: u64 = all.iter().map(|segment| segment.resident_bytes() / PAGE).sum();
        alloc::vec![all.len() as u64, total_pages(all), resident, 0, 0, 0]
    }
}

fn total_pages(all: &[Rc<Object<Segment>>]) -> u64 {
    all.iter().map(|segment| segment.bytes.div_ceil(PAGE)).fold(0, u64::saturating_add)
}

/// The table, without the removed segments that nobody has attached any more.
fn segments() -> &'static Table<Segment> {
    let unused = SEGMENTS.all().into_iter().filter(|segment| segment.pages.strong_count() == 0);
    unused.for_each(|segment| SEGMENTS.remove(&segment));
    &SEGMENTS
}

/// `/proc/sysvipc/shm`
pub fn list() -> Answer<String> {
    let line = |it: Rc<Object<Segment>>| {
        let before = [it.bytes, it.creator.into(), it.last_process.get().into(), it.attached()];
        it.line(&before, &[it.attached_s.get(), it.detached_s.get(), it.changed_s.get(), it.resident_bytes(), 0])
    };
    let title = "key shmid perms size cpid lpid nattch uid gid cuid cgid atime dtime ctime rss swap\n";
    segments().list(title, line)
}

/// `shmget`
pub fn get(key: u32, bytes: u64, flags: u32) -> Answer {
    let create = || {
        let count = bytes.div_ceil(PAGE);
        if flags & HUGE_PAGES != 0 || bytes == 0 || bytes > MOST_BYTES.load(Relaxed).min(i64::MAX as u64) {
            return Err(EINVAL);
        }
        if total_pages(&SEGMENTS.all()).saturating_add(count) > MOST_PAGES.load(Relaxed) {
            return Err(ENOSPC);
        }
        if count > frames::usage().1 && flags & NO_RESERVE == 0 {
            return Err(ENOMEM);
        }
        let pages = Rc::new(Pages::new(Source::Zero));
        Ok(Segment {
            bytes,
            pages: Rc::downgrade(&pages),
            kept: RefCell::new(Some(pages)),
            creator: process::current().id,
            last_process: Cell::new(0),
            attached_s: Cell::new(0),
            detached_s: Cell::new(0),
        })
    };
    segments().get((key, flags), MOST_SEGMENTS.load(Relaxed), |segment| bytes <= segment.bytes, create)
}

/// `shmat`
pub fn attach(id: u32, address: u64, flags: u32) -> Answer {
    let (segment, write) = (segments().find(id)?, flags & READ_ONLY == 0);
    segment.permit(READ | if write { WRITE } else { 0 } | if flags & EXECUTE != 0 { fs::EXECUTE } else { 0 })?;
    let (pages, bytes) = (segment.pages.upgrade().ok_or(EINVAL)?, segment.bytes);
    let address = if flags & ROUND_DOWN != 0 { address & !(PAGE - 1) } else { address };
    let place = match address {
        0 if flags & REPLACE != 0 => return Err(EINVAL),
        0 => None,
        _ => Some((address, flags & REPLACE != 0)),
    };
    let area = Area {
        end: 0,
        protection: Protection { read: true, write, execute: flags & EXECUTE != 0 },
        shared: true,
        may_write: write,
        backing: Backing::Pages(pages, 0),
        code: Code::Program,
        traits: memory::Traits::default(),
        name: Rc::from(*b"/SYSV (shared memory)"),
        file: None,
    };
    let at = memory::current().borrow_mut().map(place, bytes, area).map_err(|error| match error {
        EEXIST => EINVAL,
        other => other,
    })?;
    segment.last_process.set(process::current().id);
    segment.attached_s.set(now_s());
    Ok(at)
}

/// `shmdt`. Leaves alone what the program has mapped over parts of the segment.
pub fn detach(address: u64) -> Answer {
    let memory = memory::current();
    let next_part = |segment: &Segment, from: u64| {
        let belongs =
            |(start, area): &(u64, &Area)| segment.offset_of(area).is_some_and(|at| start.wrapping_sub(at) == address);
        memory.borrow().areas_in(&(from..u64::MAX)).find(belongs).map(|(start, area)| start..area.end)
    };
    let mut mapped = segments().all().into_iter().filter(|segment| segment.last_process.get() != 0);
    let segment = mapped.find(|segment| next_part(segment, 0).is_some()).ok_or(EINVAL)?;
    segment.last_process.set(process::current().id);
    segment.detached_s.set(now_s());
    let mut parts = core::iter::successors(next_part(&segment, 0), |part| next_part(&segment, part.end));
    parts.try_for_each(|part| memory.borrow_mut().unmap(part.start, part.end - part.start)).map(|()| 0)
}

/// `shmctl`
pub fn control(id: u32, command: u32, at: u64) -> Answer {
    const LOCK: u32 = 11;
    const UNLOCK: u32 = 12;
    match command {
        sysv::REMOVE => {
            let segment = segments().hide(id)?;
            segment.mode.update(|mode| mode | DOOMED);
            segment.kept.take();
        }
        sysv::SET => return user::get(at).and_then(|new| segments().find(id)?.set(new)),
        // There is no swap space, so all memory is locked anyway.
        LOCK | UNLOCK => {
            let (segment, limit) = (segments().find(id)?, limits::soft(RLIMIT_MEMLOCK));
            segment.permit_owner(CAP_IPC_LOCK)?;
            if command == LOCK && segment.bytes > limit && !may(CAP_IPC_LOCK) {
                return Err(if limit == 0 { EPERM } else { ENOMEM });
            }
            segment.mode.update(|mode| mode & !LOCKED | if command == LOCK { LOCKED } else { 0 });
        }
        _ => return segments().report(id, command, at),
    }
    Ok(0)
}
