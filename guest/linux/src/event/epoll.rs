//! Waits for many files: `epoll`, `poll` and `select`.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::any::Any;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{
    EPOLL_CTL_ADD, EPOLL_CTL_DEL, EPOLL_CTL_MOD, EPOLLET, EPOLLONESHOT, POLLERR, POLLHUP, POLLIN, POLLNVAL,
};

use crate::errno::{Answer, EBADF, EEXIST, EINTR, EINVAL, ELOOP, ENOENT, EPERM, RESTART};
use crate::fs::files::{File, Open};
use crate::memory::user;
use crate::process::descriptors::Files;
use crate::sched::{self, WaitQueue, Watcher};
use crate::{clock, process};

/// Events that are always reported, even if the program did not ask for them.
const ALWAYS: u32 = POLLERR | POLLHUP;

/// A set of watched files.
pub struct Epoll {
    this: Weak<Epoll>,
    /// The watched files, by descriptor and open file, because the descriptor may be reused for another file.
    watches: RefCell<BTreeMap<(u64, usize), Rc<Watch>>>,
    /// Watched files with events, in the order of the events.
    ready: RefCell<VecDeque<Rc<Watch>>>,
    queue: WaitQueue,
}

/// One watched file.
struct Watch {
    epoll: Weak<Epoll>,
    open: Weak<Open>,
    wanted: Cell<u32>,
    /// The value that the program gets back with each event.
    data: Cell<u64>,
    /// Whether it is in `ready`.
    queued: Cell<bool>,
}

/// `struct epoll_event`
#[repr(C, packed)]
#[derive(Clone, Copy)]
struct Event {
    events: u32,
    data: u64,
}

impl Watcher for Watch {
    /// Checks the file after an event.
    fn notify(self: Rc<Self>) {
        let (Some(epoll), Some(open)) = (self.epoll.upgrade(), self.open.upgrade()) else { return };
        if self.wanted.get() != 0 && open.file.ready() & (self.wanted.get() | ALWAYS) != 0 && !self.queued.replace(true)
        {
            epoll.ready.borrow_mut().push_back(self);
            epoll.queue.wake();
        }
    }
}

impl Epoll {
    /// An empty set.
    pub fn new() -> Rc<Self> {
        Rc::new_cyclic(|this| Epoll {
            this: this.clone(),
            watches: RefCell::default(),
            ready: RefCell::default(),
            queue: WaitQueue::new(),
        })
    }

    /// Whether it watches `other`, directly or through other `epoll`s.
    fn watches(&self, other: *const Epoll) -> bool {
        let watches = self.watches.borrow();
        watches.values().filter_map(|watch| watch.open.upgrade()).any(|open| {
            open.file
                .as_any()
                .downcast_ref::<Epoll>()
                .is_some_and(|epoll| core::ptr::eq(epoll, other) || epoll.watches(other))
        })
    }

    /// `epoll_ctl`
    pub fn control(&self, operation: u32, descriptor: u64, event: u64) -> Answer {
        let open = Files::get(descriptor)?;
        if core::ptr::addr_eq(Rc::as_ptr(&open.file), self) {
            return Err(EINVAL);
        }
        let key = (descriptor, Rc::as_ptr(&open) as usize);
        let known = self.watches.borrow().get(&key).cloned();
        if operation == EPOLL_CTL_DEL {
            self.watches.borrow_mut().remove(&key).ok_or(ENOENT)?;
            self.ready.borrow_mut().retain(|watch| known.as_ref().is_none_or(|known| !Rc::ptr_eq(watch, known)));
            return Ok(0);
        }
        let Event { events, data } = user::get(event)?;
        let watch = match (operation, known) {
            (EPOLL_CTL_ADD, Some(_)) => return Err(EEXIST),
            (EPOLL_CTL_ADD, None) => {
                let Some(queue) = open.file.queue() else { return Err(EPERM) };
                if open.file.as_any().downcast_ref::<Epoll>().is_some_and(|epoll| epoll.watches(self)) {
                    return Err(ELOOP);
                }
                let watch = Rc::new(Watch {
                    epoll: self.this.clone(),
                    open: Rc::downgrade(&open),
                    wanted: Cell::new(0),
                    data: Cell::new(0),
                    queued: Cell::new(false),
                });
                queue.add_watch(&watch);
                let mut watches = self.watches.borrow_mut();
                watches.retain(|_, watch| watch.open.strong_count() > 0);
                watches.insert(key, watch.clone());
                watch
            }
            (EPOLL_CTL_MOD, Some(watch)) => watch,
            (EPOLL_CTL_MOD, None) => return Err(ENOENT),
            _ => return Err(EINVAL),
        };
        watch.wanted.set(events);
        watch.data.set(data);
        watch.notify();
        Ok(0)
    }

    fn take(&self, most: usize) -> Vec<Event> {
        let mut events = Vec::new();
        let count = self.ready.borrow().len();
        for _ in 0..count {
            if events.len() == most {
                break;
            }
            let Some(watch) = self.ready.borrow_mut().pop_front() else { break };
            watch.queued.set(false);
            let Some(open) = watch.open.upgrade() else { continue };
            let wanted = watch.wanted.get();
            let ready = open.file.ready() & (wanted | ALWAYS);
            if ready == 0 || wanted == 0 {
                continue;
            }
            events.push(Event { events: ready, data: watch.data.get() });
            if wanted & EPOLLONESHOT != 0 {
                watch.wanted.set(0);
            } else if wanted & EPOLLET == 0 {
                // Level-triggered: report it again as long as it is ready.
                watch.queued.set(true);
                self.ready.borrow_mut().push_back(watch);
            }
        }
        events
    }

    /// `epoll_wait`
    pub fn wait(&self, at: u64, most: u64, deadline_ns: Option<u64>) -> Answer {
        if !(1..=i32::MAX as u64 / 12).contains(&most) {
            return Err(EINVAL);
        }
        let found =
            sched::wait(&[&self.queue], deadline_ns, || Some(self.take(most as usize)).filter(|e| !e.is_empty()));
        let events = found.map_err(|_| EINTR)?.unwrap_or_default();
        for (index, event) in events.iter().enumerate() {
            user::put(at + 12 * index as u64, *event)?;
        }
        Ok(events.len() as u64)
    }
}

impl File for Epoll {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn ready(&self) -> u32 {
        let ready = self.ready.borrow().iter().any(|watch| {
            watch.open.upgrade().is_some_and(|open| open.file.ready() & (watch.wanted.get() | ALWAYS) != 0)
        });
        if ready { POLLIN } else { 0 }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.queue)
    }
}

/// Waits until one of the files is ready for the events in `wanted`, and returns the events of each. ENOENT stands for
/// an entry to skip; other errors give `POLLNVAL`.
fn wait_for_any(wanted: &[(Answer<Rc<Open>>, u32)], deadline_ns: Option<u64>) -> Answer<Vec<u32>> {
    let look = || {
        let found: Vec<u32> = wanted
            .iter()
            .map(|(open, wanted)| match open {
                Ok(open) => open.file.ready() & (wanted | ALWAYS),
                Err(ENOENT) => 0,
                Err(_) => POLLNVAL,
            })
            .collect();
        found.iter().any(|&ready| ready != 0).then_some(found)
    };
    let queues: Vec<&WaitQueue> = wanted.iter().filter_map(|(open, _)| open.as_ref().ok()?.file.queue()).collect();
    match sched::wait(&queues, deadline_ns, look) {
        Ok(found) => Ok(found.unwrap_or_else(|| alloc::vec![0; wanted.len()])),
        Err(RESTART) => Err(EINTR),
        Err(error) => Err(error),
    }
}

/// `poll`
pub fn poll(at: u64, count: u64, deadline_ns: Option<u64>) -> Answer {
    #[repr(C)]
    #[derive(Clone, Copy)]
    struct PollFile {
        descriptor: i32,
        events: u16,
        ready: u16,
    }
    if count > process::limits::soft(linux_raw_sys::general::RLIMIT_NOFILE) {
        return Err(EINVAL);
    }
    let all: Vec<PollFile> = (0..count).map(|index| user::get(at + 8 * index)).collect::<Answer<_>>()?;
    let open = |file: &PollFile| if file.descriptor < 0 { Err(ENOENT) } else { Files::get(file.descriptor as u64) };
    let wanted: Vec<_> = all.iter().map(|file| (open(file), u32::from(file.events))).collect();
    let found = wait_for_any(&wanted, deadline_ns)?;
    for (index, (file, &ready)) in all.iter().zip(&found).enumerate() {
        user::put(at + 8 * index as u64, PollFile { ready: ready as u16, ..*file })?;
    }
    Ok(found.iter().filter(|&&ready| ready != 0).count() as u64)
}

/// `select`: three sets of descriptors, as bits.
pub fn select(count: u64, sets: [u64; 3], deadline_ns: Option<u64>) -> Answer {
    if count > 1 << 16 {
        return Err(EINVAL);
    }
    /// The events that count as readable, writable and exceptional.
    const MEANINGS: [u32; 3] = [0x1 | 0x40 | 0x80 | 0x10 | 0x8, 0x4 | 0x100 | 0x200 | 0x8, 0x2];
    let words = count.div_ceil(64);
    let mut wanted = Vec::new();
    let mut asked = Vec::new();
    for (set, at) in sets.into_iter().enumerate().filter(|(_, at)| *at != 0) {
        for word in 0..words {
            let bits: u64 = user::get(at + 8 * word)?;
            for descriptor in (0..64).filter(|bit| bits >> bit & 1 != 0).map(|bit| 64 * word + bit) {
                if descriptor < count {
                    wanted.push((Ok(Files::get(descriptor).map_err(|_| EBADF)?), MEANINGS[set]));
                    asked.push((set, descriptor));
                }
            }
        }
    }
    let found = wait_for_any(&wanted, deadline_ns)?;
    let mut answers = [const { Vec::new() }; 3];
    answers.iter_mut().for_each(|set| set.resize(words as usize, 0u64));
    let mut ready = 0;
    for ((set, descriptor), found) in asked.into_iter().zip(found) {
        if found & MEANINGS[set] != 0 {
            answers[set][descriptor as usize / 64] |= 1 << (descriptor % 64);
            ready += 1;
        }
    }
    for (at, answer) in sets.into_iter().zip(answers).filter(|(at, _)| *at != 0) {
        for (word, bits) in answer.into_iter().enumerate() {
            user::put(at + 8 * word as u64, bits)?;
        }
    }
    Ok(ready)
}

/// The clock's time after this many milliseconds, or `None` (no time-out) for a negative number.
pub fn after_ms(ms: u64) -> Option<u64> {
    let ms = ms as i32;
    (ms >= 0).then(|| clock::now_ns() + ms as u64 * 1_000_000)
}
