//! Pipes, and named pipes (FIFOs).

use alloc::collections::{BTreeMap, VecDeque};
use alloc::rc::{Rc, Weak};
use core::any::Any;
use core::cell::{Cell, RefCell};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::{
    CAP_SYS_RESOURCE, O_ACCMODE, O_DIRECT, O_NONBLOCK, O_RDONLY, O_WRONLY, POLLERR, POLLHUP, POLLIN, POLLOUT,
};
use linux_raw_sys::ioctl::FIONREAD;
use lockstep_heap::TryGrow;
use lockstep_runtime::single::Single;

use crate::errno::{Answer, EAGAIN, EBUSY, EINVAL, EMSGSIZE, ENOMEM, ENOTTY, ENXIO, EPERM, EPIPE};
use crate::fs::files::{File, Open};
use crate::fs::{Attributes, mode};
use crate::memory::{frames, user};
use crate::process::credentials::may;
use crate::sched::{self, WaitQueue};

/// Bytes of a new pipe's buffer.
const CAPACITY: usize = 64 << 10;
/// Maximum size that `fcntl` can set without privileges.
pub static MOST_CAPACITY: AtomicU64 = AtomicU64::new(1 << 20);
/// Writes of up to this many bytes are atomic.
const ATOMIC: usize = 4096;
/// Maximum number of messages in a pipe.
const MOST_MESSAGES: usize = 1024;

/// A pipe.
pub struct Pipe {
    bytes: RefCell<VecDeque<u8>>,
    /// Maximum number of bytes in the buffer.
    capacity: Cell<usize>,
    /// The lengths of the messages, if the pipe keeps their boundaries.
    messages: Option<RefCell<VecDeque<usize>>>,
    readers: Cell<usize>,
    writers: Cell<usize>,
    /// Number of readers and writers that have opened the pipe so far.
    came: Cell<[u64; 2]>,
    queue: WaitQueue,
}

/// One end of a pipe.
pub struct End {
    pipe: Rc<Pipe>,
    reads: Cell<bool>,
    writes: Cell<bool>,
}

impl Pipe {
    /// `messages`: keeps the boundaries of messages.
    fn new(messages: bool) -> Rc<Self> {
        Rc::new(Pipe {
            bytes: RefCell::default(),
            capacity: Cell::new(CAPACITY),
            messages: messages.then(RefCell::default),
            readers: Cell::new(0),
            writers: Cell::new(0),
            came: Cell::default(),
            queue: WaitQueue::new(),
        })
    }

    /// A pipe of the running process, or of the kernel at boot.
    fn limited(messages: bool) -> Rc<Self> {
        let (pipe, most) = (Self::new(messages), MOST_CAPACITY.load(Relaxed) as usize);
        if most < CAPACITY && !may(CAP_SYS_RESOURCE) {
            pipe.capacity.set(most);
        }
        pipe
    }

    /// Adds an end that reads, writes or does both.
    pub fn end(self: &Rc<Self>, reads: bool, writes: bool) -> End {
        self.readers.set(self.readers.get() + usize::from(reads));
        self.writers.set(self.writers.get() + usize::from(writes));
        let [all_readers, all_writers] = self.came.get();
        self.came.set([all_readers + u64::from(reads), all_writers + u64::from(writes)]);
        self.queue.wake();
        End { pipe: self.clone(), reads: Cell::new(reads), writes: Cell::new(writes) }
    }
}

/// A new pipe: the read end and the write end. With `O_DIRECT`, each write is a packet.
pub fn new(flags: u32) -> (Rc<Open>, Rc<Open>) {
    let pipe = Pipe::limited(flags & O_DIRECT != 0);
    let open = |end, access| Open::new(Rc::new(end), flags | access);
    (open(pipe.end(true, false), O_RDONLY), open(pipe.end(false, true), O_WRONLY))
}

/// Open named pipes, by file system and inode number.
static NAMED: Single<BTreeMap<(u64, u64), Weak<Pipe>>> = Single::new(BTreeMap::new());

/// Whether an end with these flags reads, and whether it writes.
fn access(flags: u32) -> (bool, bool) {
    (flags & O_ACCMODE != O_WRONLY, flags & O_ACCMODE != O_RDONLY)
}

/// Opens a named pipe. Without `O_NONBLOCK`, waits until the other end is open.
pub fn open(file: &Attributes, flags: u32) -> Answer<Rc<dyn File>> {
    let key = (file.system, file.number);
    let known = NAMED.borrow_mut().get(&key).and_then(Weak::upgrade);
    let pipe = known.unwrap_or_else(|| {
        let new = Pipe::limited(false);
        let named = &mut *NAMED.borrow_mut();
        named.retain(|_, pipe| pipe.strong_count() > 0);
        named.insert(key, Rc::downgrade(&new));
        new
    });
    if flags & O_ACCMODE == O_ACCMODE {
        return Err(EINVAL);
    }
    let (reads, writes) = access(flags);
    if writes && !reads && flags & O_NONBLOCK != 0 && pipe.readers.get() == 0 {
        return Err(ENXIO);
    }
    let [readers, writers] = pipe.came.get();
    let end = pipe.end(reads, writes);
    // The other end also counts if it was opened and closed again meanwhile.
    let other_side = || match (reads, writes) {
        (true, false) => pipe.writers.get() > 0 || pipe.came.get()[1] > writers,
        (false, true) => pipe.readers.get() > 0 || pipe.came.get()[0] > readers,
        _ => true,
    };
    if flags & O_NONBLOCK == 0 {
        sched::wait(&[&pipe.queue], None, || other_side().then_some(()))?;
    }
    Ok(Rc::new(end))
}

impl End {
    /// Number of bytes in the buffer.
    pub fn held(&self) -> usize {
        self.pipe.bytes.borrow().len()
    }

    /// Number of bytes that can be written.
    pub fn room(&self) -> usize {
        self.pipe.capacity.get() - self.held()
    }

    /// The size of the buffer. `new` sets it, rounded up to a power of two.
    pub fn capacity(&self, new: Option<u64>) -> Answer {
        if let Some(new) = new {
            if new > 1 << 31 {
                return Err(EINVAL);
            }
            let new = (new as usize).max(ATOMIC).next_power_of_two();
            if new > self.pipe.capacity.get() && new as u64 > MOST_CAPACITY.load(Relaxed) && !may(CAP_SYS_RESOURCE) {
                return Err(EPERM);
            }
            if new < self.held() {
                return Err(EBUSY);
            }
            self.pipe.capacity.set(new);
            self.pipe.queue.wake();
        }
        Ok(self.pipe.capacity.get() as u64)
    }

    /// Another end of its pipe, for a program that opens it through `/proc`.
    pub fn reopen(&self, flags: u32) -> End {
        let (reads, writes) = access(flags);
        self.pipe.end(reads, writes)
    }

    /// Whether the pipe keeps the boundaries of writes.
    pub fn has_packets(&self) -> bool {
        self.pipe.messages.is_some()
    }

    /// Whether the other one is an end of the same pipe.
    pub fn is_same_pipe(&self, other: &End) -> bool {
        Rc::ptr_eq(&self.pipe, &other.pipe)
    }

    /// Closes this end for reads and writes.
    pub fn close(&self) {
        self.pipe.readers.set(self.pipe.readers.get() - usize::from(self.reads.replace(false)));
        self.pipe.writers.set(self.pipe.writers.get() - usize::from(self.writes.replace(false)));
        self.pipe.queue.wake();
    }

    /// Reads what is in the buffer. With `peek`, it stays there.
    pub fn take(&self, to: &mut [u8], peek: bool) -> Answer<usize> {
        if !self.reads.get() {
            return Ok(0);
        }
        let mut bytes = self.pipe.bytes.borrow_mut();
        let message = self.pipe.messages.as_ref().and_then(|messages| messages.borrow().front().copied());
        if bytes.is_empty() && message.is_none() && !to.is_empty() {
            return if self.pipe.writers.get() == 0 { Ok(0) } else { Err(EAGAIN) };
        }
        let length = to.len().min(message.unwrap_or(bytes.len()));
        let whole = message.unwrap_or(length);
        let (first, second) = bytes.as_slices();
        let split = length.min(first.len());
        to[..split].copy_from_slice(&first[..split]);
        to[split..length].copy_from_slice(&second[..length - split]);
        if !peek {
            let room = self.pipe.capacity.get() - bytes.len();
            bytes.drain(..whole);
            drop(bytes);
            if let Some(messages) = &self.pipe.messages {
                messages.borrow_mut().pop_front();
            }
            // Only a pipe that becomes writable is an event: an edge-triggered `epoll` must not report its rest again.
            if self.has_packets() || room < ATOMIC && room + whole >= ATOMIC {
                self.pipe.queue.wake();
            }
        }
        Ok(length)
    }

    /// Writes as much as there is room for. Fails without readers, even for an empty message.
    pub fn put(&self, from: &[u8]) -> Answer<usize> {
        if self.pipe.readers.get() == 0 || !self.writes.get() {
            return Err(EPIPE);
        }
        let mut bytes = self.pipe.bytes.borrow_mut();
        let room = self.pipe.capacity.get() - bytes.len();
        let length = from.len().min(room);
        // A shell must be able to clean up when memory is short, so the first page is not refused.
        let grows = bytes.len() + length > bytes.capacity().max(ATOMIC);
        if grows && !frames::has_room(0) || bytes.try_grow(length).is_err() {
            return Err(ENOMEM);
        }
        if let Some(messages) = &self.pipe.messages {
            if from.len() > CAPACITY {
                return Err(EMSGSIZE);
            }
            if room < from.len() || messages.borrow().len() >= MOST_MESSAGES {
                return Err(EAGAIN);
            }
            messages.borrow_mut().push_back(from.len());
        } else if room == 0 || from.len() <= ATOMIC && room < from.len() {
            return Err(EAGAIN);
        }
        bytes.extend(&from[..length]);
        drop(bytes);
        self.pipe.queue.wake();
        Ok(length)
    }
}

impl File for End {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, _at: u64, to: &mut [u8]) -> Answer<usize> {
        self.take(to, false)
    }

    fn write(&self, _at: u64, from: &[u8]) -> Answer<usize> {
        // An empty write succeeds without readers.
        match from.len() {
            0 => Ok(0),
            length if self.has_packets() => self.put(&from[..length.min(ATOMIC)]),
            _ => self.put(from),
        }
    }

    fn ready(&self) -> u32 {
        let held = self.pipe.bytes.borrow().len();
        let message = self.pipe.messages.as_ref().is_some_and(|messages| !messages.borrow().is_empty());
        let mut ready = 0;
        if self.reads.get() {
            ready |=
                if held > 0 || message { POLLIN } else { 0 } | if self.pipe.writers.get() == 0 { POLLHUP } else { 0 };
        }
        if self.writes.get() {
            ready |= if self.room() >= ATOMIC { POLLOUT } else { 0 };
            ready |= if self.pipe.readers.get() == 0 { POLLERR } else { 0 };
        }
        ready
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.pipe.queue)
    }

    fn attributes(&self) -> Attributes {
        Attributes {
            // Until a program owns it, everybody may open it through `/proc`: it is a standard stream.
            mode: mode::FIFO | 0o666,
            links: 1,
            number: Rc::as_ptr(&self.pipe) as u64,
            ..Attributes::default()
        }
    }

    fn control(&self, request: u32, argument: u64) -> Answer {
        match request {
            FIONREAD => user::put(argument, self.pipe.bytes.borrow().len() as u32).map(|()| 0),
            _ => Err(ENOTTY),
        }
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.close();
    }
}
