//! Signals about an open file: for its readiness (`O_ASYNC`), for changes in its directory (`F_NOTIFY`), and for its
//! lease. `F_SETOWN` says who gets them, and `F_SETSIG` which signal.

use alloc::rc::{Rc, Weak};
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{
    DN_ACCESS, DN_ATTRIB, DN_CREATE, DN_DELETE, DN_MODIFY, DN_MULTISHOT, DN_RENAME, F_OWNER_PGRP, F_OWNER_PID,
    F_OWNER_TID, FASYNC, IN_ACCESS, IN_ATTRIB, IN_CREATE, IN_DELETE, IN_MODIFY, IN_MOVED_FROM, IN_MOVED_TO, POLL_IN,
    POLL_MSG, POLL_OUT, POLLHUP, POLLIN, POLLMSG, POLLOUT, POLLPRI, POLLRDNORM, POLLWRBAND, POLLWRNORM, SIGIO, SIGURG,
};

use super::inotify::Inotify;
use crate::errno::{Answer, EINVAL, ENOTDIR, ESRCH};
use crate::fs::files::Open;
use crate::fs::notify::{Event, Listener, RENAMED_WITHIN, Subscription};
use crate::fs::{TYPE, mode};
use crate::process::credentials::{self, Credentials};
use crate::process::namespace::{meant, shown};
use crate::process::{self, Process, ids};
use crate::sched::Watcher;
use crate::signal::{self, Sent};

/// Who gets the signals of an open file.
pub struct Owner {
    /// One of `F_OWNER_…`.
    kind: Cell<u32>,
    target: ids::Reference,
    /// 0: `SIGIO` without details.
    pub signal: Cell<u32>,
    /// The rights of whoever has named the target.
    sender: RefCell<Rc<Credentials>>,
}

impl Owner {
    /// The owner of an open file.
    pub fn of(open: &Open) -> Rc<Self> {
        open.attached().unwrap_or_else(|| {
            let (target, sender) = (ids::Reference::new(0), RefCell::new(credentials::current()));
            open.attach(Rc::new(Owner { kind: Cell::new(F_OWNER_TID), target, signal: Cell::new(0), sender }))
        })
    }

    fn set(&self, [kind, id]: [u32; 2]) -> Answer {
        let id = meant(id);
        let exists = match kind {
            F_OWNER_TID | F_OWNER_PID => process::find(id).is_ok() || process::find_thread(id).is_ok(),
            F_OWNER_PGRP => process::all().iter().any(|process| process.group.get() == id || process.id == id),
            _ => return Err(EINVAL),
        };
        if id != 0 && !exists {
            return Err(ESRCH);
        }
        self.kind.set(kind);
        self.target.set(id);
        self.sender.replace(credentials::current());
        Ok(0)
    }

    /// Its target, as the running program knows it.
    pub fn shown_target(&self) -> [u32; 2] {
        [self.kind.get(), shown(self.target.get())]
    }

    /// Makes the running process the owner, unless there is one.
    pub fn claim(&self) {
        if self.target.get() == 0 {
            self.kind.set(F_OWNER_PID);
            self.target.set(process::current().id);
            self.sender.replace(credentials::current());
        }
    }

    /// Sends the signal. `reason` is one of `POLL_…`.
    pub fn send(&self, reason: u32, descriptor: u64) {
        let band = match reason {
            POLL_OUT => POLLOUT | POLLWRNORM | POLLWRBAND,
            POLL_MSG => POLLIN | POLLRDNORM | POLLMSG,
            _ => POLLIN | POLLRDNORM,
        };
        let sent = match self.signal.get() {
            0 => Sent::by_kernel(SIGIO),
            signal => Sent { code: reason as i32, words: [band.into(), descriptor, 0, 0], ..Sent::by_kernel(signal) },
        };
        self.deliver(sent);
    }

    fn deliver(&self, sent: Sent) {
        let sender = self.sender.borrow().clone();
        let may = |process: &Rc<Process>| {
            let who = process.credentials.borrow();
            let is_receiver = |user: &u32| [who.real_user, who.saved_user].contains(user);
            sender.user == 0 || [sender.real_user, sender.user].iter().any(is_receiver)
        };
        match [self.kind.get(), self.target.get()] {
            [_, 0] => {}
            [F_OWNER_TID, id] => {
                if let Some(thread) = process::find_thread(id).ok().filter(|thread| may(&thread.process)) {
                    signal::send_to_thread(&thread, sent);
                }
            }
            [kind, id] => {
                let is_target = |p: &Rc<Process>| id == if kind == F_OWNER_PID { p.id } else { p.group.get() };
                for process in process::all().into_iter().filter(is_target).filter(may) {
                    signal::send_to_process(&process, sent);
                }
            }
        }
    }
}

/// Watches a socket that has an owner, who gets `SIGURG` for each urgent byte.
struct Urgency {
    open: Weak<Open>,
    was_urgent: Cell<bool>,
}

impl Watcher for Urgency {
    fn notify(self: Rc<Self>) {
        let Some(open) = self.open.upgrade() else { return };
        let is_urgent = open.file.ready() & POLLPRI != 0;
        if !self.was_urgent.replace(is_urgent) && is_urgent {
            Owner::of(&open).deliver(Sent::by_kernel(SIGURG));
        }
    }
}

/// Names who gets the signals of an open file.
pub fn set_owner(open: &Rc<Open>, target: [u32; 2]) -> Answer {
    let is_socket = open.attributes().mode & TYPE == mode::SOCKET;
    if let Some(queue) = open.file.queue().filter(|_| is_socket && open.attached::<Urgency>().is_none()) {
        queue.add_watch(&open.attach(Rc::new(Urgency { open: Rc::downgrade(open), was_urgent: Cell::new(false) })));
    }
    Owner::of(open).set(target)
}

/// Watches a file that has `O_ASYNC`.
struct Readiness {
    open: Weak<Open>,
    descriptor: u64,
    was_writable: Cell<bool>,
}

impl Watcher for Readiness {
    fn notify(self: Rc<Self>) {
        let Some((open, owner)) = self.open.upgrade().and_then(|open| Some((open.clone(), open.attached::<Owner>()?)))
        else {
            return;
        };
        let ready = open.file.ready();
        let was_writable = self.was_writable.replace(ready & POLLOUT != 0);
        if ready & (POLLIN | POLLHUP) != 0 {
            owner.send(POLL_IN, self.descriptor);
        }
        if ready & POLLOUT != 0 && !was_writable {
            owner.send(POLL_OUT, self.descriptor);
        }
    }
}

/// Sets or clears `O_ASYNC`. Returns false if this kind of file has no such signals.
pub fn set_asynchronous(open: &Rc<Open>, descriptor: u64, on: bool) -> bool {
    let is_stream = matches!(open.attributes().mode & TYPE, mode::FIFO | mode::SOCKET | mode::CHARACTER);
    let Some(queue) = open.file.queue().filter(|_| is_stream || open.file.as_any().is::<Inotify>()) else {
        return false;
    };
    open.detach::<Readiness>();
    open.flags.set(open.flags.get() & !FASYNC | if on { FASYNC } else { 0 });
    if on {
        let was_writable = Cell::new(open.file.ready() & POLLOUT != 0);
        queue.add_watch(&open.attach(Rc::new(Readiness { open: Rc::downgrade(open), descriptor, was_writable })));
    }
    true
}

/// Watches an open directory.
struct Changes {
    owner: Rc<Owner>,
    descriptor: u64,
    /// `DN_…`
    wanted: Cell<u32>,
    _subscription: Subscription,
}

impl Listener for Changes {
    fn hear(self: Rc<Self>, event: Event) {
        const MEANINGS: [(u32, u32); 6] = [
            (DN_ACCESS, IN_ACCESS),
            (DN_MODIFY, IN_MODIFY),
            (DN_CREATE, IN_CREATE | IN_MOVED_TO),
            (DN_DELETE, IN_DELETE | IN_MOVED_FROM),
            (DN_RENAME, RENAMED_WITHIN),
            (DN_ATTRIB, IN_ATTRIB),
        ];
        let wanted = self.wanted.get();
        if MEANINGS.iter().any(|(bit, events)| wanted & bit != 0 && event.mask & events != 0) {
            self.wanted.set(if wanted & DN_MULTISHOT != 0 { wanted } else { 0 });
            self.owner.send(POLL_MSG, self.descriptor);
        }
    }
}

/// `fcntl(F_NOTIFY)`
pub fn watch_directory(open: &Open, descriptor: u64, wanted: u32) -> Answer {
    let before = open.detach::<Changes>().map_or(0, |changes| changes.wanted.get());
    if wanted & !DN_MULTISHOT == 0 {
        return Ok(0);
    }
    let (attributes, owner) = (open.attributes(), Owner::of(open));
    if attributes.mode & TYPE != mode::DIRECTORY {
        return Err(ENOTDIR);
    }
    owner.claim();
    open.attach(Rc::new_cyclic(|this: &Weak<Changes>| Changes {
        owner,
        descriptor,
        wanted: Cell::new(before | wanted),
        _subscription: Subscription::new(attributes.id(), this.clone()),
    }));
    Ok(0)
}
