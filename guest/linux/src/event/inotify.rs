//! `inotify`: a queue of what happens to watched files.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::rc::{Rc, Weak};
use alloc::string::String;
use core::any::Any;
use core::cell::{Cell, RefCell};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::{
    IN_ACCESS, IN_ALL_EVENTS, IN_CLOSE, IN_DELETE_SELF, IN_EXCL_UNLINK, IN_IGNORED, IN_ISDIR, IN_MASK_ADD,
    IN_MASK_CREATE, IN_MODIFY, IN_ONESHOT, IN_OPEN, IN_Q_OVERFLOW, POLLIN,
};
use linux_raw_sys::ioctl::FIONREAD;
use lockstep_heap::TryGrow;
use lockstep_runtime::single::Single;

use crate::errno::{Answer, EAGAIN, EEXIST, EINVAL, EMFILE, ENOSPC, ENOTTY};
use crate::fs::FileId;
use crate::fs::files::File;
use crate::fs::notify::{Event, Listener, MOST_EVENTS, MOST_QUEUES, MOST_WATCHES, Subscription};
use crate::memory::{fallible, frames, user};
use crate::process::credentials;
use crate::sched::WaitQueue;

/// Bytes of `struct inotify_event` before the name.
const HEADER: usize = 16;

type Counts = Single<BTreeMap<u32, u64>>;
static QUEUES: Counts = Single::new(BTreeMap::new());
static WATCHES: Counts = Single::new(BTreeMap::new());

/// Counts one thing of a user, until it is dropped.
struct Counted(&'static Counts, u32);

impl Counted {
    fn new(counts: &'static Counts, user: u32, most: &AtomicU64) -> Option<Self> {
        let mut all = counts.borrow_mut();
        let count = all.get(&user).copied().unwrap_or(0);
        (count < most.load(Relaxed) && frames::has_room(0)).then(|| {
            all.insert(user, count + 1);
            Counted(counts, user)
        })
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut all = self.0.borrow_mut();
        if let Some(count @ 2..) = all.remove(&self.1) {
            all.insert(self.1, count - 1);
        }
    }
}

#[derive(PartialEq, Eq)]
struct Record {
    watch: i32,
    mask: u32,
    cookie: u32,
    name: Box<[u8]>,
}

impl Record {
    fn bytes(&self) -> usize {
        HEADER + if self.name.is_empty() { 0 } else { (self.name.len() + 1).next_multiple_of(HEADER) }
    }
}

/// An open `inotify`.
pub struct Inotify {
    this: Weak<Inotify>,
    records: RefCell<VecDeque<Record>>,
    /// Whether `records` has one that reports lost events.
    overflowed: Cell<bool>,
    most_records: usize,
    watches: RefCell<BTreeMap<FileId, Rc<Watch>>>,
    /// The watched files by the numbers of their watches.
    files: RefCell<BTreeMap<i32, FileId>>,
    last_number: Cell<i32>,
    queue: WaitQueue,
    counted: Counted,
}

struct Watch {
    inotify: Weak<Inotify>,
    number: i32,
    mask: Cell<u32>,
    subscription: Subscription,
    _counted: Counted,
}

impl Listener for Watch {
    fn hear(self: Rc<Self>, event: Event) {
        let Some(inotify) = self.inotify.upgrade() else { return };
        let (wanted, of_open_file) = (self.mask.get(), IN_ACCESS | IN_MODIFY | IN_OPEN | IN_CLOSE);
        let excluded = wanted & IN_EXCL_UNLINK != 0 && event.unlinked && event.mask & of_open_file != 0;
        let reported = event.mask & wanted & IN_ALL_EVENTS != 0 && !excluded;
        if reported {
            let mask = event.mask & (IN_ALL_EVENTS | IN_ISDIR);
            inotify.push(Record { watch: self.number, mask, cookie: event.cookie, name: event.name.into() });
        }
        if reported && wanted & IN_ONESHOT != 0 || event.mask & IN_DELETE_SELF != 0 {
            inotify.end(&self);
        }
    }
}

impl Inotify {
    /// One without watches, for the running thread's user.
    pub fn new() -> Answer<Rc<Self>> {
        let counted = Counted::new(&QUEUES, credentials::current().user, &MOST_QUEUES).ok_or(EMFILE)?;
        Ok(Rc::new_cyclic(|this| Inotify {
            this: this.clone(),
            records: RefCell::default(),
            overflowed: Cell::new(false),
            most_records: MOST_EVENTS.load(Relaxed) as usize,
            watches: RefCell::default(),
            files: RefCell::default(),
            last_number: Cell::new(0),
            queue: WaitQueue::new(),
            counted,
        }))
    }

    /// Watches a file, or changes its watch. Returns the number of the watch.
    pub fn watch(&self, file: FileId, mask: u32) -> Answer {
        if let Some(known) = self.watches.borrow().get(&file) {
            if mask & IN_MASK_CREATE != 0 {
                return Err(EEXIST);
            }
            known.mask.set(mask | if mask & IN_MASK_ADD != 0 { known.mask.get() } else { 0 });
            return Ok(known.number as u64);
        }
        let counted = Counted::new(&WATCHES, self.counted.1, &MOST_WATCHES).ok_or(ENOSPC)?;
        let mut numbers = (self.last_number.get()..i32::MAX).chain(0..i32::MAX).map(|before| before + 1);
        let number = numbers.find(|number| !self.files.borrow().contains_key(number)).ok_or(ENOSPC)?;
        self.last_number.set(number);
        let watch = Rc::new_cyclic(|this: &Weak<Watch>| Watch {
            inotify: self.this.clone(),
            number,
            mask: Cell::new(mask),
            subscription: Subscription::new(file, this.clone()),
            _counted: counted,
        });
        self.watches.borrow_mut().insert(file, watch);
        self.files.borrow_mut().insert(number, file);
        Ok(number as u64)
    }

    /// Ends the watch with this number.
    pub fn unwatch(&self, number: i32) -> Answer {
        let watch = self.watches.borrow()[self.files.borrow().get(&number).ok_or(EINVAL)?].clone();
        self.end(&watch);
        Ok(0)
    }

    fn end(&self, watch: &Watch) {
        self.files.borrow_mut().remove(&watch.number);
        self.watches.borrow_mut().remove(&watch.subscription.file());
        self.push(Record { watch: watch.number, mask: IN_IGNORED, cookie: 0, name: Box::default() });
    }

    fn push(&self, record: Record) {
        let mut records = self.records.borrow_mut();
        // Room for two, so that there is always some for the report of an overflow.
        if records.len() < self.most_records && frames::has_room(0) && records.try_grow(2).is_ok() {
            if records.back() != Some(&record) {
                records.push_back(record);
            }
        } else if !self.overflowed.replace(true) {
            records.push_back(Record { watch: -1, mask: IN_Q_OVERFLOW, cookie: 0, name: Box::default() });
        }
        drop(records);
        self.queue.wake();
    }
}

impl File for Inotify {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn label(&self) -> &'static str {
        "inotify"
    }

    fn state(&self) -> Answer<String> {
        let line = |((system, number), watch): (&FileId, &Rc<Watch>)| {
            let mask = watch.mask.get() & (IN_ALL_EVENTS | IN_ONESHOT | IN_EXCL_UNLINK);
            format!("inotify wd:{:x} ino:{number:x} sdev:{system:x} mask:{mask:x} ignored_mask:0\n", watch.number)
        };
        fallible::text("", self.watches.borrow().iter().map(line))
    }

    fn read(&self, _at: u64, to: &mut [u8]) -> Answer<usize> {
        let mut records = self.records.borrow_mut();
        let mut done = 0;
        while let Some(record) = records.front() {
            let Some(place) = to.get_mut(done..done + record.bytes()) else {
                return if done == 0 { Err(EINVAL) } else { Ok(done) };
            };
            let header = [record.watch as u32, record.mask, record.cookie, (place.len() - HEADER) as u32];
            place.fill(0);
            place[..HEADER].copy_from_slice(header.map(u32::to_le_bytes).as_flattened());
            place[HEADER..][..record.name.len()].copy_from_slice(&record.name);
            done += place.len();
            if record.mask == IN_Q_OVERFLOW {
                self.overflowed.set(false);
            }
            records.pop_front();
        }
        if done == 0 { Err(EAGAIN) } else { Ok(done) }
    }

    fn ready(&self) -> u32 {
        if self.records.borrow().is_empty() { 0 } else { POLLIN }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.queue)
    }

    fn control(&self, request: u32, argument: u64) -> Answer {
        if request != FIONREAD {
            return Err(ENOTTY);
        }
        let bytes: usize = self.records.borrow().iter().map(Record::bytes).sum();
        user::put(argument, bytes as u32).map(|()| 0)
    }
}
