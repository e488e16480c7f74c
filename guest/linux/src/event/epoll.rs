//! `epoll`: a set of watched files.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::any::Any;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{
    EPOLL_CTL_ADD, EPOLL_CTL_DEL, EPOLL_CTL_MOD, EPOLLET, EPOLLEXCLUSIVE, EPOLLONESHOT, EPOLLWAKEUP, POLLIN, POLLOUT,
};
use lockstep_heap::TryGrow;

use super::poll::{ALWAYS, events};
use crate::errno::{Answer, EEXIST, EINVAL, ELOOP, ENOENT, ENOMEM, EPERM, not_restarted};
use crate::fs::files::{File, Open};
use crate::memory::{frames, user};
use crate::process::descriptors::Files;
use crate::sched::{self, WaitQueue, Watcher};

/// How many `epoll`s may watch each other in a chain. An event passes through all of them on the kernel's stack.
const MOST_NESTED: usize = 5;
/// The most events that one call returns.
const MOST_EVENTS: usize = 4096;

/// A set of watched files.
pub struct Epoll {
    this: Weak<Epoll>,
    /// The watched files, by descriptor and open file, because the descriptor may be reused for another file.
    watches: RefCell<BTreeMap<(u64, usize), Rc<Watch>>>,
    /// Watched files with events, in the order of the events.
    ready: RefCell<VecDeque<Rc<Watch>>>,
    /// The watches of other `epoll`s on this one.
    watchers: RefCell<Vec<Weak<Watch>>>,
    /// From this number of watches on, those of closed files are removed.
    sweep_at: Cell<usize>,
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

impl Watch {
    /// The wanted events that the file has now.
    fn events(&self) -> u32 {
        let wanted = self.wanted.get();
        if wanted == 0 { 0 } else { self.open.upgrade().map_or(0, |open| events(&open) & wanted) }
    }

    /// Checks the file after an event. Returns whether that has woken a thread.
    fn check(self: Rc<Self>) -> bool {
        let Some(epoll) = self.epoll.upgrade().filter(|_| !self.queued.get() && self.events() != 0) else {
            return false;
        };
        self.queued.set(true);
        epoll.ready.borrow_mut().push_back(self);
        epoll.queue.wake_some(usize::MAX) > 0
    }
}

impl Watcher for Watch {
    fn notify(self: Rc<Self>) {
        self.check();
    }
}

/// The watches of an open file that have `EPOLLEXCLUSIVE`. An event goes to one after the other, until a thread wakes.
#[derive(Default)]
struct Exclusive(RefCell<Vec<Weak<Watch>>>);

impl Watcher for Exclusive {
    fn notify(self: Rc<Self>) {
        self.0.borrow_mut().retain(|watch| watch.strong_count() > 0);
        let watches = self.0.borrow().clone();
        watches.iter().filter_map(Weak::upgrade).any(Watch::check);
    }
}

/// The `epoll` of an open file, if it is one.
fn as_epoll(open: &Open) -> Option<Rc<Epoll>> {
    open.file.as_any().downcast_ref::<Epoll>()?.this.upgrade()
}

/// The `epoll`s that are 0, 1, 2, … steps away from `first`.
fn levels(first: Rc<Epoll>, step: fn(&Epoll) -> Vec<Rc<Epoll>>) -> impl Iterator<Item = Vec<Rc<Epoll>>> {
    core::iter::successors(Some(alloc::vec![first]), move |level| {
        let next = level.iter().flat_map(|epoll| step(epoll)).map(|epoll| (Rc::as_ptr(&epoll), epoll));
        let next: BTreeMap<_, _> = next.collect();
        (!next.is_empty()).then(|| next.into_values().collect())
    })
}

impl Epoll {
    /// An empty set.
    pub fn new() -> Rc<Self> {
        Rc::new_cyclic(|this| Epoll {
            this: this.clone(),
            watches: RefCell::default(),
            ready: RefCell::default(),
            watchers: RefCell::default(),
            sweep_at: Cell::new(0),
            queue: WaitQueue::new(),
        })
    }

    fn watched(&self) -> Vec<Rc<Epoll>> {
        self.watches.borrow().values().filter_map(|watch| as_epoll(&*watch.open.upgrade()?)).collect()
    }

    fn watching(&self) -> Vec<Rc<Epoll>> {
        self.watchers.borrow_mut().retain(|watch| watch.strong_count() > 0);
        self.watchers.borrow().iter().filter_map(|watch| watch.upgrade()?.epoll.upgrade()).collect()
    }

    /// Checks that watching `other` makes no circle, and no chain that is too long.
    fn permit_nesting(&self, other: Rc<Epoll>) -> Answer<()> {
        let below: Vec<_> = levels(other, Self::watched).collect();
        let above = self.this.upgrade().map_or(0, |this| levels(this, Self::watching).count());
        let is_circle = below.iter().flatten().any(|epoll| core::ptr::eq(&**epoll, self));
        if is_circle || below.len() + above > MOST_NESTED { Err(ELOOP) } else { Ok(()) }
    }

    fn add(&self, key: (u64, usize), open: &Rc<Open>, queue: &WaitQueue, exclusive: bool) -> Answer<Rc<Watch>> {
        let mut watches = self.watches.borrow_mut();
        if watches.len() >= self.sweep_at.get() {
            watches.retain(|_, watch| watch.open.strong_count() > 0);
            self.ready.borrow_mut().retain(|watch| watch.open.strong_count() > 0);
            self.sweep_at.set(2 * watches.len() + 16);
        }
        // An event must find room in the list.
        if !frames::has_room(0) || self.ready.borrow_mut().try_grow(watches.len() + 1).is_err() {
            return Err(ENOMEM);
        }
        let watch = Rc::new(Watch {
            epoll: self.this.clone(),
            open: Rc::downgrade(open),
            wanted: Cell::new(0),
            data: Cell::new(0),
            queued: Cell::new(false),
        });
        if exclusive {
            let group = open.attached::<Exclusive>().unwrap_or_else(|| {
                let group = open.attach(Rc::new(Exclusive::default()));
                queue.add_watch(&group);
                group
            });
            group.0.borrow_mut().retain(|watch| watch.strong_count() > 0);
            group.0.borrow_mut().push(Rc::downgrade(&watch));
        } else {
            queue.add_watch(&watch);
        }
        if let Some(other) = as_epoll(open) {
            other.watchers.borrow_mut().retain(|watch| watch.strong_count() > 0);
            other.watchers.borrow_mut().push(Rc::downgrade(&watch));
        }
        watches.insert(key, watch.clone());
        Ok(watch)
    }

    /// `epoll_ctl`
    pub fn control(&self, operation: u32, descriptor: u64, event: u64) -> Answer {
        let Event { events, data } =
            if operation == EPOLL_CTL_DEL { Event { events: 0, data: 0 } } else { user::get(event)? };
        let open = Files::get(descriptor)?;
        let queue = open.file.queue().ok_or(EPERM)?;
        let exclusive = events & EPOLLEXCLUSIVE != 0;
        let may_be_exclusive = operation == EPOLL_CTL_ADD
            && as_epoll(&open).is_none()
            && events & !(POLLIN | POLLOUT | ALWAYS | EPOLLWAKEUP | EPOLLET | EPOLLEXCLUSIVE) == 0;
        if core::ptr::addr_eq(Rc::as_ptr(&open.file), self) || exclusive && !may_be_exclusive {
            return Err(EINVAL);
        }
        let key = (u64::from(descriptor as u32), Rc::as_ptr(&open) as usize);
        let known = self.watches.borrow().get(&key).cloned();
        let watch = match (operation, known) {
            (EPOLL_CTL_ADD, Some(_)) => return Err(EEXIST),
            (EPOLL_CTL_ADD, None) => {
                as_epoll(&open).map_or(Ok(()), |other| self.permit_nesting(other))?;
                self.add(key, &open, queue, exclusive)?
            }
            (EPOLL_CTL_DEL, Some(watch)) => {
                self.watches.borrow_mut().remove(&key);
                if watch.queued.get() {
                    self.ready.borrow_mut().retain(|other| !Rc::ptr_eq(other, &watch));
                }
                return Ok(0);
            }
            (EPOLL_CTL_MOD, Some(watch)) if watch.wanted.get() & EPOLLEXCLUSIVE == 0 => watch,
            (EPOLL_CTL_MOD | EPOLL_CTL_DEL, None) => return Err(ENOENT),
            _ => return Err(EINVAL),
        };
        watch.wanted.set(events | ALWAYS);
        watch.data.set(data);
        watch.check();
        Ok(0)
    }

    /// Writes events to the program's memory, and returns their number.
    fn take(&self, at: u64, most: usize) -> Answer {
        let most = most.min(self.ready.borrow().len()).min(MOST_EVENTS);
        let mut places = user::output(at, most * size_of::<Event>())?.chunks_exact_mut(size_of::<Event>()).peekable();
        let (mut taken, count) = (0, self.ready.borrow().len());
        for _ in 0..count {
            let Some(watch) = places.peek().and_then(|_| self.ready.borrow_mut().pop_front()) else { break };
            watch.queued.set(false);
            let (wanted, events) = (watch.wanted.get(), watch.events());
            let Some(place) = places.next_if(|_| events != 0) else { continue };
            place[..4].copy_from_slice(&events.to_le_bytes());
            place[4..].copy_from_slice(&watch.data.get().to_le_bytes());
            taken += 1;
            if wanted & EPOLLONESHOT != 0 {
                watch.wanted.set(0);
            } else if wanted & EPOLLET == 0 {
                // Level-triggered: report it again as long as it is ready.
                watch.queued.set(true);
                self.ready.borrow_mut().push_back(watch);
            }
        }
        Ok(taken)
    }

    /// `epoll_wait`
    pub fn wait(&self, at: u64, most: i32, deadline_ns: Option<u64>) -> Answer {
        if !(1..=i32::MAX / 12).contains(&most) {
            return Err(EINVAL);
        }
        let take = || Some(self.take(at, most as usize)).filter(|taken| *taken != Ok(0));
        not_restarted(sched::wait(&[&self.queue], deadline_ns, take))?.unwrap_or(Ok(0))
    }
}

impl File for Epoll {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn label(&self) -> &'static str {
        "[eventpoll]"
    }

    fn ready(&self) -> u32 {
        if self.ready.borrow().iter().any(|watch| watch.events() != 0) { POLLIN } else { 0 }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.queue)
    }
}
