//! System V shared memory: segments that processes find by a key.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};

use linux_raw_sys::general::{CAP_IPC_OWNER, CAP_SYS_ADMIN};
use lockstep_runtime::single::Single;

use crate::errno::{Answer, EACCES, EEXIST, EINVAL, ENOENT, ENOMEM, EPERM};
use crate::memory::frames::{self, PAGE};
use crate::memory::pages::{Pages, Source};
use crate::memory::{self, Area, Backing, Code, Protection, user};
use crate::process::credentials::{Credentials, may};
use crate::{clock, process};

/// `IPC_PRIVATE`: a new segment that has no key.
const PRIVATE: u32 = 0;
/// Flags of `shmget`.
const CREATE: u32 = 0o1000;
const EXCLUSIVE: u32 = 0o2000;
/// Flags of `shmat`.
const READ_ONLY: u32 = 0o10000;
const ROUND_DOWN: u32 = 0o20000;
const REPLACE: u32 = 0o40000;
const EXECUTE: u32 = 0o100000;

/// The memory of a segment. After removal, it exists as long as a process has it attached.
enum Holder {
    Kept(Rc<Pages>),
    Removed(Weak<Pages>),
}

struct Segment {
    key: u32,
    bytes: u64,
    permissions: u32,
    user: u32,
    group: u32,
    creator: Rc<Credentials>,
    creator_process: u32,
    last_process: u32,
    /// When it was last attached, detached and changed, in seconds since 1970 UTC.
    times_s: [u64; 3],
    holder: Holder,
}

/// The segments by identifier.
static SEGMENTS: Single<BTreeMap<u32, Segment>> = Single::new(BTreeMap::new());
static NEXT_ID: Single<u32> = Single::new(0);

fn now_s() -> u64 {
    clock::wall_ns() / 1_000_000_000
}

impl Segment {
    fn pages(&self) -> Option<Rc<Pages>> {
        match &self.holder {
            Holder::Kept(pages) => Some(pages.clone()),
            Holder::Removed(pages) => pages.upgrade(),
        }
    }

    /// Checks that the running process has this access: bits of `fs::{READ, WRITE}`.
    fn permit(&self, wanted: u32) -> Answer<()> {
        let process = process::current();
        let who = process.credentials.borrow();
        let in_group = |group: u32| who.group == group || who.groups.contains(&group);
        let bits = if who.user == self.user || who.user == self.creator.user {
            self.permissions >> 6
        } else if in_group(self.group) || in_group(self.creator.group) {
            self.permissions >> 3
        } else {
            self.permissions
        };
        if who.may(CAP_IPC_OWNER) || bits & wanted == wanted { Ok(()) } else { Err(EACCES) }
    }

    /// How many times it is attached.
    fn attached(&self) -> u64 {
        let Some(pages) = self.pages() else { return 0 };
        let mut seen: alloc::vec::Vec<_> = alloc::vec::Vec::new();
        for memory in process::all().iter().filter_map(|process| process.try_memory()) {
            // A child of `vfork` shares its parent's memory, which must count only once.
            if !seen.iter().any(|other| Rc::ptr_eq(other, &memory)) {
                seen.push(memory);
            }
        }
        let is_start = |area: &Area| matches!(&area.backing, Backing::Pages(held, 0) if Rc::ptr_eq(held, &pages));
        seen.iter().map(|memory| memory.borrow().areas().filter(|(_, area)| is_start(area)).count() as u64).sum()
    }
}

/// Calls `with` for a segment, if it exists.
fn with<T>(id: u32, with: impl FnOnce(&mut Segment) -> Answer<T>) -> Answer<T> {
    let segments = &mut *SEGMENTS.borrow_mut();
    segments.retain(|_, segment| segment.pages().is_some());
    with(segments.get_mut(&id).ok_or(EINVAL)?)
}

/// `shmget`
pub fn get(key: u32, bytes: u64, flags: u32) -> Answer {
    let known = |(_, segment): &(&u32, &Segment)| segment.key == key && matches!(segment.holder, Holder::Kept(_));
    let segments = &mut *SEGMENTS.borrow_mut();
    if let Some((id, segment)) = segments.iter().find(known).filter(|_| key != PRIVATE) {
        if flags & (CREATE | EXCLUSIVE) == CREATE | EXCLUSIVE {
            return Err(EEXIST);
        }
        segment.permit(flags >> 6 & 6)?;
        return if bytes > segment.bytes { Err(EINVAL) } else { Ok((*id).into()) };
    }
    if key != PRIVATE && flags & CREATE == 0 {
        return Err(ENOENT);
    }
    if bytes == 0 {
        return Err(EINVAL);
    }
    if bytes.div_ceil(PAGE) > frames::usage().1 {
        return Err(ENOMEM);
    }
    let process = process::current();
    let who = process.credentials.borrow().clone();
    let next = &mut *NEXT_ID.borrow_mut();
    let id = *next;
    *next += 1;
    segments.insert(
        id,
        Segment {
            key,
            bytes,
            permissions: flags & 0o777,
            user: who.user,
            group: who.group,
            creator: who,
            creator_process: process.id,
            last_process: 0,
            times_s: [0, 0, now_s()],
            holder: Holder::Kept(Rc::new(Pages::new(Source::Zero))),
        },
    );
    Ok(id.into())
}

/// `shmat`
pub fn attach(id: u32, address: u64, flags: u32) -> Answer {
    let write = flags & READ_ONLY == 0;
    let (pages, bytes) = with(id, |segment| {
        segment.permit(if write { 6 } else { 4 })?;
        Ok((segment.pages().ok_or(EINVAL)?, segment.bytes))
    })?;
    let place = match address {
        0 if flags & REPLACE != 0 => return Err(EINVAL),
        0 => None,
        _ if flags & ROUND_DOWN != 0 => Some((address & !(PAGE - 1), flags & REPLACE != 0)),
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
    with(id, |segment| {
        (segment.last_process, segment.times_s[0]) = (process::current().id, now_s());
        Ok(at)
    })
}

/// `shmdt`
pub fn detach(address: u64) -> Answer {
    let memory = memory::current();
    let found = memory.borrow().areas().find(|(start, _)| *start == address).map(|(_, area)| area.backing.clone());
    let Some(Backing::Pages(pages, 0)) = found else { return Err(EINVAL) };
    let bytes = {
        let segments = &mut *SEGMENTS.borrow_mut();
        let held = |segment: &&mut Segment| segment.pages().is_some_and(|held| Rc::ptr_eq(&held, &pages));
        let segment = segments.values_mut().find(held).ok_or(EINVAL)?;
        (segment.last_process, segment.times_s[1]) = (process::current().id, now_s());
        segment.bytes
    };
    memory.borrow_mut().unmap(address, bytes).map(|()| 0)
}

/// `shmctl`
pub fn control(id: u32, command: u32, at: u64) -> Answer {
    const REMOVE: u32 = 0;
    const SET: u32 = 1;
    const STAT: u32 = 2;
    const LOCK: u32 = 11;
    const UNLOCK: u32 = 12;
    let owned = |segment: &Segment| {
        let user = process::current().credentials.borrow().user;
        if may(CAP_SYS_ADMIN) || user == segment.user || user == segment.creator.user { Ok(()) } else { Err(EPERM) }
    };
    match command {
        REMOVE => with(id, |segment| {
            owned(segment)?;
            if let Holder::Kept(pages) = &segment.holder {
                segment.holder = Holder::Removed(Rc::downgrade(pages));
            }
            Ok(0)
        }),
        SET => {
            let [key_user, group, mode]: [u64; 3] = user::get(at)?;
            with(id, |segment| {
                owned(segment)?;
                (segment.user, segment.group) = ((key_user >> 32) as u32, group as u32);
                segment.permissions = (mode >> 32) as u32 & 0o777;
                segment.times_s[2] = now_s();
                Ok(0)
            })
        }
        STAT => {
            // `struct shmid64_ds`
            let told = with(id, |segment| {
                segment.permit(4)?;
                /// `SHM_DEST`: the segment is removed when the last process detaches it.
                const REMOVED: u32 = 0o1000;
                let removed = if matches!(segment.holder, Holder::Removed(_)) { REMOVED } else { 0 };
                let two = |low: u32, high: u32| u64::from(low) | u64::from(high) << 32;
                let [attached, detached, changed] = segment.times_s;
                Ok([
                    two(segment.key, segment.user),
                    two(segment.group, segment.creator.user),
                    two(segment.creator.group, segment.permissions | removed),
                    0,
                    0,
                    0,
                    segment.bytes,
                    attached,
                    detached,
                    changed,
                    two(segment.creator_process, segment.last_process),
                    segment.attached(),
                    0,
                    0,
                ])
            })?;
            user::put(at, told).map(|()| 0)
        }
        // There is no swap space, so all memory is locked.
        LOCK | UNLOCK => with(id, |segment| owned(segment).map(|()| 0)),
        _ => Err(EINVAL),
    }
}
