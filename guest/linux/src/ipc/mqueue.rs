//! POSIX message queues.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::any::Any;
use core::cell::{Cell, RefCell};
use core::cmp::Reverse;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::{
    CAP_FOWNER, CAP_SYS_RESOURCE, O_ACCMODE, O_CLOEXEC, O_CREAT, O_EXCL, O_NONBLOCK, O_RDONLY, O_RDWR, O_WRONLY,
    POLLIN, POLLOUT, RLIMIT_MSGQUEUE, SIGEV_NONE, SIGEV_SIGNAL, SIGEV_THREAD,
};
use lockstep_runtime::single::Single;

use crate::clock::Deadline;
use crate::errno::{
    Answer, EACCES, EAGAIN, EBUSY, EEXIST, EINVAL, EMFILE, EMSGSIZE, ENAMETOOLONG, ENOENT, ENOMEM, ENOSPC, ETIMEDOUT,
};
use crate::fs::files::{File, Open};
use crate::fs::{Attributes, READ, WRITE, mode};
use crate::memory::frames;
use crate::paths::permission;
use crate::process::credentials::{self, may};
use crate::process::descriptors::Files;
use crate::process::limits::{self, Charge};
use crate::process::{self, Process};
use crate::sched::{self, WaitQueue};
use crate::signal::{self, Sent};

/// The number of queues, and the messages and bytes per message of each, for unprivileged programs.
pub static MOST_QUEUES: AtomicU64 = AtomicU64::new(256);
pub static MOST_MESSAGES: AtomicU64 = AtomicU64::new(10);
pub static MOST_BYTES: AtomicU64 = AtomicU64::new(8192);
/// The last two for root.
pub const HIGHEST_MESSAGES: u64 = 1 << 16;
pub const HIGHEST_BYTES: u64 = 16 << 20;

/// Priorities are lower than this.
const PRIORITIES: u32 = 32768;

static NAMES: Single<BTreeMap<Vec<u8>, Rc<Queue>>> = Single::new(BTreeMap::new());

/// How a process learns that a message has arrived in an empty queue.
pub enum Notice {
    Nothing,
    /// A signal with a value.
    Signal(u32, u64),
    /// A function, which is called with false if the registration ends without a message.
    Call(Box<dyn FnOnce(bool)>),
}

struct Registration {
    process: Weak<Process>,
    /// The open file with which it was made. It ends when that is closed.
    file: *const QueueFile,
    notice: Notice,
}

/// Messages are ordered by priority, and then by their arrival.
type Rank = (Reverse<u32>, u64);

/// A queue.
pub struct Queue {
    attributes: Attributes,
    /// The number of messages that it holds.
    pub capacity: u64,
    /// The bytes that each may have.
    pub message_bytes: u64,
    messages: RefCell<BTreeMap<Rank, Vec<u8>>>,
    arrivals: Cell<u64>,
    /// The number of threads that wait for a message.
    receivers: Cell<u64>,
    registration: RefCell<Option<Registration>>,
    changed: WaitQueue,
    _charge: Charge,
}

/// An open queue.
pub struct QueueFile(pub Rc<Queue>);

fn check_name(name: &[u8]) -> Answer<()> {
    match name {
        b"" => Err(ENOENT),
        _ if name.contains(&b'/') || matches!(name, b"." | b"..") => Err(EACCES),
        _ if name.len() > 255 => Err(ENAMETOOLONG),
        _ => Ok(()),
    }
}

/// `mq_open`. `sizes` are the capacity and the bytes per message of a new queue. Returns the descriptor.
pub fn open(name: Vec<u8>, flags: u32, permissions: u32, sizes: Option<[u64; 2]>) -> Answer {
    let add = |queue: &Rc<Queue>| {
        Files::add(Open::new(Rc::new(QueueFile(queue.clone())), flags & (O_ACCMODE | O_NONBLOCK) | O_CLOEXEC))
    };
    check_name(&name)?;
    let (names, who) = (&mut *NAMES.borrow_mut(), credentials::current());
    if let Some(queue) = names.get(&name) {
        let wanted = match flags & O_ACCMODE {
            _ if flags & (O_CREAT | O_EXCL) == O_CREAT | O_EXCL => return Err(EEXIST),
            O_RDONLY => READ,
            O_WRONLY => WRITE,
            O_RDWR => READ | WRITE,
            _ => return Err(EINVAL),
        };
        return permission::permits(&who, &queue.attributes, wanted).and_then(|()| add(queue));
    }
    let (usual, privileged) = ([&MOST_MESSAGES, &MOST_BYTES].map(|limit| limit.load(Relaxed)), may(CAP_SYS_RESOURCE));
    let most = if privileged { [HIGHEST_MESSAGES, HIGHEST_BYTES] } else { usual };
    let [capacity, message_bytes] = sizes.unwrap_or([usual[0].min(10), usual[1].min(8192)]);
    match () {
        () if flags & O_CREAT == 0 => return Err(ENOENT),
        () if names.len() as u64 >= MOST_QUEUES.load(Relaxed) && !privileged => return Err(ENOSPC),
        () if !(1..=most[0]).contains(&capacity) || !(1..=most[1]).contains(&message_bytes) => return Err(EINVAL),
        () if !frames::has_room(0) => return Err(ENOMEM),
        () => {}
    }
    /// What Linux counts for each message besides its text.
    const OVERHEAD: u64 = 96;
    let bytes = capacity * (message_bytes + OVERHEAD);
    let charge = Charge::new(who.real_user, RLIMIT_MSGQUEUE, bytes, limits::soft(RLIMIT_MSGQUEUE)).ok_or(EMFILE)?;
    let mode = mode::REGULAR | permissions & 0o777 & !process::current().context.borrow().umask.get();
    let queue = Rc::new(Queue {
        attributes: Attributes { mode, links: 1, user: who.fs_user, group: who.fs_group, ..Attributes::default() },
        capacity,
        message_bytes,
        messages: RefCell::default(),
        arrivals: Cell::new(0),
        receivers: Cell::new(0),
        registration: RefCell::new(None),
        changed: WaitQueue::new(),
        _charge: charge,
    });
    add(&queue).inspect(|_| drop(names.insert(name, queue)))
}

/// `mq_unlink`
pub fn unlink(name: &[u8]) -> Answer<()> {
    check_name(name)?;
    let names = &mut *NAMES.borrow_mut();
    if names.get(name).ok_or(ENOENT)?.attributes.user != credentials::current().fs_user && !may(CAP_FOWNER) {
        return Err(EACCES);
    }
    names.remove(name);
    Ok(())
}

/// How long a call waits: not at all, or until a deadline if there is one.
pub type Patience = Option<Option<Deadline>>;

impl Queue {
    /// The number of messages in it.
    pub fn count(&self) -> u64 {
        self.messages.borrow().len() as u64
    }

    fn wait<T>(&self, patience: Patience, mut attempt: impl FnMut() -> Option<T>) -> Answer<T> {
        match patience {
            Some(deadline) => sched::wait_until(&[&self.changed], deadline, attempt)?.ok_or(ETIMEDOUT),
            None => attempt().ok_or(EAGAIN),
        }
    }

    /// Adds a message.
    pub fn send(&self, text: &[u8], priority: u32, patience: Patience) -> Answer<()> {
        if priority >= PRIORITIES {
            return Err(EINVAL);
        }
        let text = super::keep(text)?;
        self.wait(patience, || (self.count() < self.capacity).then_some(()))?;
        self.arrivals.update(|arrivals| arrivals + 1);
        self.messages.borrow_mut().insert((Reverse(priority), self.arrivals.get()), text);
        // Waiting receivers take the first messages, as if those had never been in the queue.
        if self.count() == self.receivers.get() + 1 {
            self.end_registration(true);
        }
        self.changed.wake();
        Ok(())
    }

    /// Takes the oldest message of the highest priority.
    pub fn receive(&self, room: u64, patience: Patience) -> Answer<(u32, Vec<u8>)> {
        if room < self.message_bytes {
            return Err(EMSGSIZE);
        }
        self.receivers.update(|count| count + 1);
        let first = self.wait(patience, || self.messages.borrow_mut().pop_first());
        self.receivers.update(|count| count - 1);
        let ((Reverse(priority), _), text) = first?;
        self.changed.wake();
        Ok((priority, text))
    }

    /// The process that has registered for a notice, unless it has ended.
    fn registered(&self) -> Option<Rc<Process>> {
        self.registration.borrow().as_ref()?.process.upgrade().filter(|process| !process.is_ending())
    }

    fn end_registration(&self, has_message: bool) {
        match (self.registered(), self.registration.take().map(|registration| registration.notice)) {
            (Some(process), Some(Notice::Signal(signal @ 1.., value))) if has_message => {
                let mut sent = Sent::by_process(signal, signal::FROM_QUEUE);
                sent.words[1] = value;
                signal::send_to_process(&process, sent);
            }
            (_, Some(Notice::Call(call))) => call(has_message),
            _ => {}
        }
    }
}

impl QueueFile {
    /// Registers the running process for a notice, or ends its registration.
    pub fn notify(&self, notice: Option<Notice>) -> Answer<()> {
        let (queue, this) = (&self.0, process::current());
        match (notice, queue.registered()) {
            (Some(_), Some(_)) => return Err(EBUSY),
            (Some(notice), None) => {
                queue.registration.replace(Some(Registration { process: Rc::downgrade(&this), file: self, notice }));
            }
            (None, Some(owner)) if owner.id == this.id => queue.end_registration(false),
            (None, _) => {}
        }
        Ok(())
    }
}

impl Drop for QueueFile {
    fn drop(&mut self) {
        if self.0.registration.borrow().as_ref().is_some_and(|registration| core::ptr::eq(registration.file, self)) {
            self.0.end_registration(false);
        }
    }
}

impl File for QueueFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, at: u64, to: &mut [u8]) -> Answer<usize> {
        let bytes: usize = self.0.messages.borrow().values().map(Vec::len).sum();
        let (kind, signal) = match self.0.registration.borrow().as_ref().map(|registration| &registration.notice) {
            Some(Notice::Signal(signal, _)) => (SIGEV_SIGNAL, *signal),
            Some(Notice::Nothing) => (SIGEV_NONE, 0),
            Some(Notice::Call(_)) => (SIGEV_THREAD, 0),
            None => (0, 0),
        };
        let process = self.0.registered().map_or(0, |process| process.id);
        let text = format!("QSIZE:{bytes:<10} NOTIFY:{kind:<5} SIGNO:{signal:<5} NOTIFY_PID:{process:<6}\n");
        let rest = text.as_bytes().get(at as usize..).unwrap_or_default();
        Ok(to.iter_mut().zip(rest).map(|(place, byte)| *place = *byte).count())
    }

    fn ready(&self) -> u32 {
        let count = self.0.count();
        (if count > 0 { POLLIN } else { 0 }) | if count < self.0.capacity { POLLOUT } else { 0 }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.0.changed)
    }

    fn attributes(&self) -> Attributes {
        self.0.attributes
    }
}
