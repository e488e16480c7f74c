//! What the sockets of all families have in common.

use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::any::Any;
use core::cell::{Cell, RefCell};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::{POLLERR, POLLHUP, POLLIN, POLLOUT, POLLPRI, POLLRDHUP, POLLRDNORM, POLLWRNORM};
use linux_raw_sys::ioctl::{FIONREAD, SIOCATMARK, TIOCOUTQ};
use linux_raw_sys::net::SOCK_STREAM;
use lockstep_inet::{Endpoint, Options, Readiness};

use super::interfaces;
use super::unix::{Identity, Rights, Unix};
use crate::errno::{Answer, ENOPROTOOPT, ENOTTY, EOPNOTSUPP, Errno};
use crate::fs::files::File;
use crate::fs::{Attributes, mode, system};
use crate::memory::user;
use crate::process::credentials;
use crate::sched::WaitQueue;

/// The most connections that may wait for `accept`: `net.core.somaxconn`.
pub static MOST_WAITING: AtomicU64 = AtomicU64::new(4096);

/// The arguments of `socket`.
#[derive(Clone, Copy)]
pub struct Class {
    /// `AF_…`
    pub family: u32,
    /// `SOCK_…`
    pub kind: u32,
    /// `IPPROTO_…` or `NETLINK_…`
    pub protocol: u32,
}

/// The state that each socket has.
pub struct Base {
    pub class: Class,
    /// No other socket has had it.
    pub number: u64,
    /// The user who has made it.
    pub user: u32,
    pub queue: WaitQueue,
    /// The time-outs for receiving and sending; 0: none.
    pub patience_ns: Cell<[u64; 2]>,
    /// The numbers that a program has set as options, by level and name.
    pub values: RefCell<Vec<((u32, u32), i32)>>,
}

impl Base {
    /// Its inode number. As on Linux, that wraps at 32 bits, which is all that `sock_diag` can report.
    pub fn inode(&self) -> u64 {
        (self.number - 1) % u64::from(u32::MAX) + 1
    }

    pub fn new(class: Class) -> Self {
        static LAST: AtomicU64 = AtomicU64::new(10_000);
        Base {
            class,
            number: LAST.fetch_add(1, Relaxed),
            user: credentials::current().fs_user,
            queue: WaitQueue::new(),
            patience_ns: Cell::default(),
            values: RefCell::default(),
        }
    }

    /// That of a connection which this socket accepts.
    pub fn inherited(&self) -> Self {
        Base {
            user: self.user,
            patience_ns: self.patience_ns.clone(),
            values: self.values.clone(),
            ..Base::new(self.class)
        }
    }

    /// The value of an option, if a program has set it.
    pub fn value(&self, level: u32, name: u32) -> Option<i32> {
        self.values.borrow().iter().find(|(key, _)| *key == (level, name)).map(|(_, value)| *value)
    }

    /// Whether a program has turned an option on.
    pub fn is_on(&self, level: u32, name: u32) -> bool {
        self.value(level, name).is_some_and(|value| value != 0)
    }

    /// Whether it has no boundaries of messages.
    pub fn is_stream(&self) -> bool {
        self.class.kind == SOCK_STREAM
    }
}

/// Where a program wants to connect or send.
#[derive(Clone)]
pub enum Destination {
    /// `AF_UNSPEC`, or an address that the socket ignores.
    Nowhere,
    Internet(Endpoint),
    Unix(Weak<Unix>),
}

/// A control message.
pub struct Control {
    pub level: u32,
    pub kind: u32,
    pub data: Vec<u8>,
}

/// What a program sends apart from the bytes.
#[derive(Default)]
pub struct Outgoing {
    pub to: Option<Destination>,
    /// `MSG_…`
    pub flags: u32,
    /// Those of other levels than `SOL_SOCKET`.
    pub controls: Vec<Control>,
    /// They go with the first byte, and are taken then.
    pub rights: Option<Rights>,
    /// Who the sender claims to be.
    pub sender: Option<Identity>,
}

/// The result of receiving.
#[derive(Default)]
pub struct Received {
    /// Bytes that were copied.
    pub length: usize,
    /// Bytes of the whole message. For a stream, the same as `length`.
    pub whole: usize,
    /// The sender's `struct sockaddr`; empty if it has none.
    pub from: Vec<u8>,
    pub controls: Vec<Control>,
    pub rights: Option<Rights>,
    /// The following bytes of the stream must not be added to these.
    pub stops: bool,
}

impl Received {
    /// Copies as much of a message as there is room for.
    pub fn copy(message: &[u8], to: &mut [u8]) -> Self {
        let length = to.len().min(message.len());
        to[..length].copy_from_slice(&message[..length]);
        Received { length, whole: message.len(), ..Received::default() }
    }
}

/// A socket of one family. Addresses are the bytes of a `struct sockaddr`. Only `bind` and `resolve` may wait; the
/// others fail with EAGAIN, and the queue is woken when they may succeed.
pub trait Protocol: Any {
    fn base(&self) -> &Base;
    fn bind(&self, address: &[u8]) -> Answer<()>;
    /// Reads an address for `connect`, or else for `send`.
    fn resolve(&self, address: &[u8], connects: bool) -> Answer<Destination>;
    /// After EINPROGRESS or EALREADY, it is called again for the result.
    fn connect(&self, to: &Destination) -> Answer<()>;
    /// Its own address.
    fn name(&self) -> Vec<u8>;
    /// Its peer's address. With `any_time`, also after the end of the connection.
    fn peer_name(&self, any_time: bool) -> Answer<Vec<u8>>;
    /// Sends a message, or some bytes of a stream. Returns how many.
    fn send(&self, bytes: &[u8], message: &mut Outgoing) -> Answer<usize>;
    /// Receives a message, or some bytes of a stream. With `MSG_PEEK`, a stream skips `seen` bytes.
    fn receive(&self, to: &mut [u8], flags: u32, seen: usize) -> Answer<Received>;
    fn readiness(&self) -> Readiness;
    /// The bytes that the next read could get, and those that the peer has not got yet.
    fn queued(&self) -> Answer<[usize; 2]>;

    /// Whether an urgent byte can be taken.
    fn has_urgent(&self) -> bool {
        false
    }
    /// Whether the urgent byte is the next one in the stream.
    fn is_at_mark(&self) -> bool {
        false
    }
    fn listen(&self, _backlog: usize) -> Answer<()> {
        Err(EOPNOTSUPP)
    }
    fn is_listening(&self) -> bool {
        false
    }
    fn accept(&self) -> Answer<Rc<dyn Protocol>> {
        Err(EOPNOTSUPP)
    }
    fn shutdown(&self, _receiving: bool, _sending: bool) -> Answer<()> {
        Err(EOPNOTSUPP)
    }
    /// `SO_ERROR`
    fn take_error(&self) -> Option<Errno> {
        None
    }
    /// Whether it has options at this level, which is not `SOL_SOCKET`.
    fn has_level(&self, _level: u32) -> bool {
        false
    }
    /// Passes an option on to the TCP/IP stack, if that serves it.
    fn configure(&self, _change: &dyn Fn(&mut Options)) {}
    /// Sets an option that needs more than the table in `options.rs`. ENOPROTOOPT leaves it to the table.
    fn set_option(&self, _level: u32, _name: u32, _value: &[u8]) -> Answer<()> {
        Err(ENOPROTOOPT)
    }
    /// Gets such an option.
    fn option(&self, _level: u32, _name: u32) -> Answer<Vec<u8>> {
        Err(ENOPROTOOPT)
    }
}

/// A socket as a file.
pub struct Socket(pub Rc<dyn Protocol>);

impl File for Socket {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, _at: u64, to: &mut [u8]) -> Answer<usize> {
        if to.is_empty() { Ok(0) } else { self.0.receive(to, 0, 0).map(|received| received.length) }
    }

    fn write(&self, _at: u64, from: &[u8]) -> Answer<usize> {
        self.0.send(from, &mut Outgoing::default())
    }

    fn ready(&self) -> u32 {
        let Readiness { readable, writable, read_closed, closed, failed } = self.0.readiness();
        let bits = [
            (readable, POLLIN | POLLRDNORM),
            (writable, POLLOUT | POLLWRNORM),
            (read_closed, POLLRDHUP),
            (closed, POLLHUP),
            (failed, POLLERR),
            (self.0.has_urgent(), POLLPRI),
        ];
        bits.iter().filter(|(set, _)| *set).map(|(_, bits)| bits).sum()
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.0.base().queue)
    }

    fn patience_ns(&self, writes: bool) -> Option<u64> {
        Some(self.0.base().patience_ns.get()[usize::from(writes)]).filter(|&ns| ns > 0)
    }

    fn attributes(&self) -> Attributes {
        let (number, user) = (self.0.base().inode(), self.0.base().user);
        Attributes {
            system: system::NAMELESS,
            number,
            mode: mode::SOCKET | 0o777,
            links: 1,
            user,
            ..Attributes::default()
        }
    }

    fn control(&self, request: u32, argument: u64) -> Answer {
        let number = match request {
            FIONREAD => self.0.queued()?[0],
            TIOCOUTQ => self.0.queued()?[1],
            SIOCATMARK if self.0.base().is_stream() => self.0.is_at_mark().into(),
            SIOCATMARK => return Err(ENOTTY),
            _ => return interfaces::control(request, argument),
        };
        user::put(argument, number as u32).map(|()| 0)
    }
}
