//! Unix sockets. Each has an inbox, into which its peers put what they send.

mod inbox;
mod name;
mod rights;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{CAP_SETGID, CAP_SETUID, CAP_SYS_ADMIN};
use linux_raw_sys::net::{
    AF_UNSPEC, MSG_OOB, MSG_PEEK, SCM_CREDENTIALS, SO_PASSCRED, SO_PEERCRED, SO_PEERGROUPS, SO_SNDBUF, SOCK_DGRAM,
    SOCK_RAW, SOCK_SEQPACKET, SOCK_STREAM, SOL_SOCKET,
};
use lockstep_inet::{Readiness, State};
use lockstep_runtime::single::Single;

use self::inbox::{Inbox, Packet};
use self::name::Name;
pub(super) use self::name::bind_to_file;
pub use self::rights::{MOST_RIGHTS, Rights};
use super::internet::address::family;
use super::options::USUAL_BUFFER;
use super::socket::{Base, Class, Control, Destination, Outgoing, Protocol, Received};
use crate::errno::{
    Answer, EAGAIN, ECONNREFUSED, ECONNRESET, EINVAL, EISCONN, EMSGSIZE, ENOBUFS, ENODATA, ENOPROTOOPT, ENOTCONN,
    EOPNOTSUPP, EPERM, EPIPE, EPROTONOSUPPORT, EPROTOTYPE, ESOCKTNOSUPPORT, Errno,
};
use crate::memory::frames;
use crate::process::namespace::{meant, shown};
use crate::process::{self, credentials};

/// All unix sockets, by number.
static ALL: Single<BTreeMap<u64, Weak<Unix>>> = Single::new(BTreeMap::new());

/// A process, a user and a group: `struct ucred`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Identity(pub [u32; 3]);

impl Identity {
    /// That of a message whose sender claims none.
    fn real() -> Self {
        let who = credentials::current();
        Identity([process::current().id, who.real_user, who.real_group])
    }

    /// Fails unless the running thread may claim it.
    pub fn check(self) -> Answer<Self> {
        let (Identity([id, user, group]), who) = (self, credentials::current());
        let id = meant(id);
        if user == u32::MAX || group == u32::MAX {
            return Err(EINVAL);
        }
        let allowed = (id == process::current().id || who.may(CAP_SYS_ADMIN))
            && ([who.real_user, who.user, who.saved_user].contains(&user) || who.may(CAP_SETUID))
            && ([who.real_group, who.group, who.saved_group].contains(&group) || who.may(CAP_SETGID));
        if allowed { process::find(id).map(|_| Identity([id, user, group])) } else { Err(EPERM) }
    }

    fn to_bytes(self) -> Vec<u8> {
        let Identity([id, user, group]) = self;
        [shown(id), user, group].map(u32::to_le_bytes).concat()
    }
}

/// Who has listened or connected.
#[derive(Clone)]
struct Owner {
    identity: Identity,
    groups: Rc<[u32]>,
}

impl Owner {
    fn current() -> Self {
        let who = credentials::current();
        Owner { identity: Identity([process::current().id, who.user, who.group]), groups: who.groups.clone() }
    }
}

enum Peering {
    None,
    Listening {
        waiting: VecDeque<Rc<Unix>>,
        backlog: usize,
        owner: Owner,
    },
    /// The peer may have been closed since.
    Connected {
        peer: Weak<Unix>,
        name: Option<Rc<Name>>,
        owner: Option<Owner>,
    },
}

/// A unix socket.
pub struct Unix {
    base: Base,
    this: Weak<Unix>,
    name: RefCell<Option<Rc<Name>>>,
    link: RefCell<Peering>,
    inbox: RefCell<Inbox>,
    /// Sockets that wait for room in the inbox, or in the backlog.
    blocked: RefCell<Vec<Weak<Unix>>>,
    read_closed: Cell<bool>,
    write_closed: Cell<bool>,
    error: Cell<Option<Errno>>,
}

/// A socket, for lists such as that of `ss`.
pub struct Summary {
    pub number: u64,
    /// `SOCK_…`
    pub kind: u32,
    pub state: State,
    /// Its path, or a zero and its abstract name.
    pub name: Vec<u8>,
    /// The inode number of its peer.
    pub peer: Option<u64>,
    /// Bytes to read and bytes that the peer has not read; or waiting connections and their limit.
    pub queued: [usize; 2],
}

/// Describes all unix sockets.
pub fn all() -> impl Iterator<Item = Summary> {
    let sockets: Vec<_> = ALL.borrow_mut().values().cloned().collect();
    sockets.into_iter().filter_map(|socket| socket.upgrade()).map(|socket| {
        lockstep_runtime::safepoint();
        let (state, queued) = match &*socket.link.borrow() {
            Peering::Listening { waiting, backlog, .. } => (State::Listen, [waiting.len(), *backlog]),
            Peering::Connected { .. } => (State::Established, socket.queued().unwrap_or_default()),
            Peering::None => (State::Closed, socket.queued().unwrap_or_default()),
        };
        let name = socket.name.borrow().as_ref().map(|name| name.path.clone()).unwrap_or_default();
        let peer = socket.peer().map(|peer| peer.base.inode());
        Summary { number: socket.base.inode(), kind: socket.base.class.kind, state, name, peer, queued }
    })
}

/// A new socket.
pub fn open(class: Class) -> Answer<Rc<Unix>> {
    let kind = match class.kind {
        _ if class.protocol > 1 => return Err(EPROTONOSUPPORT),
        SOCK_STREAM | SOCK_SEQPACKET => class.kind,
        SOCK_DGRAM | SOCK_RAW => SOCK_DGRAM,
        _ => return Err(ESOCKTNOSUPPORT),
    };
    Unix::new(Base::new(Class { kind, protocol: 0, ..class }))
}

/// Two sockets that are connected to each other.
pub fn pair(class: Class) -> Answer<[Rc<Unix>; 2]> {
    let (first, second) = (open(class)?, open(class)?);
    first.attach(&second, Some(Owner::current()));
    second.attach(&first, Some(Owner::current()));
    Ok([first, second])
}

impl Unix {
    fn new(base: Base) -> Answer<Rc<Self>> {
        if frames::is_short() {
            return Err(ENOBUFS);
        }
        let socket = Rc::new_cyclic(|this| Unix {
            base,
            this: this.clone(),
            name: RefCell::new(None),
            link: RefCell::new(Peering::None),
            inbox: RefCell::default(),
            blocked: RefCell::default(),
            read_closed: Cell::new(false),
            write_closed: Cell::new(false),
            error: Cell::new(None),
        });
        ALL.borrow_mut().insert(socket.base.number, socket.this.clone());
        Ok(socket)
    }

    fn attach(&self, peer: &Unix, owner: Option<Owner>) {
        self.link.replace(Peering::Connected { peer: peer.this.clone(), name: peer.name.borrow().clone(), owner });
    }

    fn peer(&self) -> Option<Rc<Unix>> {
        if let Peering::Connected { peer, .. } = &*self.link.borrow() { peer.upgrade() } else { None }
    }

    fn is_connected(&self) -> bool {
        matches!(*self.link.borrow(), Peering::Connected { .. })
    }

    /// Whether it has connections, which both ends close together.
    fn has_connections(&self) -> bool {
        self.base.class.kind != SOCK_DGRAM
    }

    /// Whether it takes datagrams from `sender`.
    fn admits(&self, sender: &Unix) -> bool {
        !matches!(&*self.link.borrow(), Peering::Connected { peer, .. } if !peer.ptr_eq(&sender.this))
    }

    /// The memory that its data may take in a receiver's inbox.
    fn send_buffer(&self) -> usize {
        let chosen = self.base.value(SOL_SOCKET, SO_SNDBUF).unwrap_or(USUAL_BUFFER) as usize;
        chosen.min(2 * lockstep_inet::MAX_BUFFER)
    }

    /// The bytes that it may still add to a receiver's inbox. While memory is short, only an empty one takes any.
    fn room_at(&self, receiver: &Unix) -> usize {
        let held = receiver.inbox.borrow().memory();
        if held > 0 && frames::is_short() { 0 } else { self.send_buffer().saturating_sub(held) }
    }

    /// Makes `other` wake this socket when it has more room.
    fn wait_for(&self, other: &Unix) {
        let mut blocked = other.blocked.borrow_mut();
        blocked.retain(|socket| socket.strong_count() > 0 && !socket.ptr_eq(&self.this));
        blocked.push(self.this.clone());
    }

    fn wake_blocked(&self) {
        self.blocked.take().iter().filter_map(Weak::upgrade).for_each(|socket| socket.base.queue.wake());
    }

    /// A socket that wants credentials gets a name, so that its peers can tell it from others.
    fn name_if_needed(&self) {
        if self.base.is_on(SOL_SOCKET, SO_PASSCRED) && self.name.borrow().is_none() {
            self.name.replace(name::choose(self).ok());
        }
    }

    fn connect_to_listener(&self, listener: &Unix) -> Answer<()> {
        let owner = match &*listener.link.borrow() {
            Peering::Listening { .. } if listener.read_closed.get() => return Err(ECONNREFUSED),
            Peering::Listening { waiting, backlog, .. } if waiting.len() > *backlog => {
                self.wait_for(listener);
                return Err(EAGAIN);
            }
            Peering::Listening { owner, .. } => owner.clone(),
            _ => return Err(ECONNREFUSED),
        };
        match *self.link.borrow() {
            Peering::None => {}
            Peering::Connected { .. } => return Err(EISCONN),
            Peering::Listening { .. } => return Err(EINVAL),
        }
        let accepted = Unix::new(Base::new(listener.base.class))?;
        let inherited =
            listener.base.values.borrow().iter().copied().find(|(key, _)| *key == (SOL_SOCKET, SO_PASSCRED));
        accepted.base.values.borrow_mut().extend(inherited);
        accepted.name.replace(listener.name.borrow().clone());
        accepted.attach(self, Some(Owner::current()));
        self.attach(&accepted, Some(owner));
        if let Peering::Listening { waiting, .. } = &mut *listener.link.borrow_mut() {
            waiting.push_back(accepted);
        }
        listener.base.queue.wake();
        self.base.queue.wake();
        Ok(())
    }

    /// The socket that gets what this one sends.
    fn receiver(&self, to: Option<&Destination>) -> Answer<Rc<Unix>> {
        let receiver = match to {
            Some(Destination::Unix(to)) => to.upgrade().ok_or(ECONNREFUSED)?,
            _ if !self.is_connected() => return Err(ENOTCONN),
            _ if self.has_connections() => self.peer().ok_or(EPIPE)?,
            _ => self.peer().ok_or(ECONNREFUSED).inspect_err(|_| drop(self.link.replace(Peering::None)))?,
        };
        match () {
            () if self.write_closed.get() => Err(EPIPE),
            () if !receiver.admits(self) => Err(EPERM),
            () if receiver.read_closed.get() => Err(EPIPE),
            () => Ok(receiver),
        }
    }
}

impl Protocol for Unix {
    fn base(&self) -> &Base {
        &self.base
    }

    fn bind(&self, address: &[u8]) -> Answer<()> {
        name::bind(self, address)
    }

    fn resolve(&self, address: &[u8], connects: bool) -> Answer<Destination> {
        match self.base.class.kind {
            SOCK_STREAM if !connects => return Err(if self.is_connected() { EISCONN } else { EOPNOTSUPP }),
            SOCK_SEQPACKET if !connects => return Ok(Destination::Nowhere),
            SOCK_DGRAM if connects && family(address)? == AF_UNSPEC => return Ok(Destination::Nowhere),
            _ => {}
        }
        let found = name::find(address, self.base.class.kind)?;
        if found.base.class.kind == self.base.class.kind {
            Ok(Destination::Unix(found.this.clone()))
        } else {
            Err(EPROTOTYPE)
        }
    }

    fn connect(&self, to: &Destination) -> Answer<()> {
        let Destination::Unix(to) = to else {
            self.link.replace(Peering::None);
            return Ok(());
        };
        let to = to.upgrade().ok_or(ECONNREFUSED)?;
        self.name_if_needed();
        if self.has_connections() {
            return self.connect_to_listener(&to);
        }
        if !to.admits(self) {
            return Err(EPERM);
        }
        self.attach(&to, None);
        Ok(())
    }

    fn name(&self) -> Vec<u8> {
        name::address(self.name.borrow().as_deref())
    }

    fn peer_name(&self, _any_time: bool) -> Answer<Vec<u8>> {
        let Peering::Connected { peer, name, .. } = &*self.link.borrow() else { return Err(ENOTCONN) };
        Ok(peer.upgrade().map_or_else(|| name::address(name.as_deref()), |peer| peer.name()))
    }

    fn send(&self, bytes: &[u8], message: &mut Outgoing) -> Answer<usize> {
        if message.flags & MSG_OOB != 0 {
            return Err(EOPNOTSUPP);
        }
        let stream = self.base.is_stream();
        if !stream {
            self.take_error().map_or(Ok(()), Err)?;
            self.name_if_needed();
            if bytes.len() + 32 > self.send_buffer() {
                return Err(EMSGSIZE);
            }
        }
        let receiver = self.receiver(message.to.as_ref())?;
        if stream && bytes.is_empty() {
            return Ok(0);
        }
        let room = self.room_at(&receiver);
        // As on Linux, a small write is never split.
        let length = if stream { bytes.len().min(room.max(32 << 10).min(self.send_buffer())) } else { bytes.len() };
        if room == 0 || length < bytes.len() {
            self.wait_for(&receiver);
        }
        if room == 0 {
            return Err(EAGAIN);
        }
        let sender = message.sender.unwrap_or_else(Identity::real);
        receiver.inbox.borrow_mut().reserve()?;
        let packet = Packet::new(&bytes[..length], self.name.borrow().clone(), sender, &mut message.rights)?;
        receiver.inbox.borrow_mut().push(packet);
        receiver.base.queue.wake();
        Ok(length)
    }

    fn receive(&self, to: &mut [u8], flags: u32, seen: usize) -> Answer<Received> {
        if self.has_connections() && !self.is_connected() {
            return Err(if self.base.is_stream() { EINVAL } else { ENOTCONN });
        }
        if flags & MSG_OOB != 0 {
            return Err(if self.base.is_stream() { EINVAL } else { EOPNOTSUPP });
        }
        let (peek, with_sender) = (flags & MSG_PEEK != 0, self.base.is_on(SOL_SOCKET, SO_PASSCRED));
        let taken = if self.base.is_stream() {
            self.inbox.borrow_mut().take_bytes(to, peek.then_some(seen), with_sender)
        } else {
            self.take_error().map_or(Ok(()), Err)?;
            self.inbox.borrow_mut().take_message(to, peek)
        };
        let Some((mut received, sender)) = taken else {
            self.take_error().map_or(Ok(()), Err)?;
            return if self.read_closed.get() { Ok(Received::default()) } else { Err(EAGAIN) };
        };
        if with_sender {
            received.controls.push(Control { level: SOL_SOCKET, kind: SCM_CREDENTIALS, data: sender.to_bytes() });
        }
        self.wake_blocked();
        Ok(received)
    }

    fn readiness(&self) -> Readiness {
        let (read_closed, write_closed) = (self.read_closed.get(), self.write_closed.get());
        let has_room =
            |peer: &Unix| 4 * self.room_at(peer) >= if self.has_connections() { 3 * self.send_buffer() } else { 1 };
        let full =
            self.peer().filter(|peer| !write_closed && !has_room(peer)).inspect(|peer| self.wait_for(peer)).is_some();
        let link = self.link.borrow();
        let waiting = if let Peering::Listening { waiting, .. } = &*link { Some(waiting.len()) } else { None };
        Readiness {
            readable: read_closed || self.inbox.borrow().memory() > 0 || waiting > Some(0),
            writable: !full && waiting.is_none(),
            read_closed,
            closed: read_closed && write_closed || self.has_connections() && matches!(*link, Peering::None),
            failed: self.error.get().is_some(),
        }
    }

    fn queued(&self) -> Answer<[usize; 2]> {
        if self.is_listening() {
            return Err(EINVAL);
        }
        let inbox = self.inbox.borrow();
        let unread = if self.has_connections() { inbox.bytes() } else { inbox.first_length() };
        Ok([unread, self.peer().map_or(0, |peer| peer.inbox.borrow().bytes())])
    }

    fn listen(&self, most: usize) -> Answer<()> {
        match &mut *self.link.borrow_mut() {
            _ if !self.has_connections() => return Err(EOPNOTSUPP),
            Peering::Listening { backlog, owner, .. } => (*backlog, *owner) = (most, Owner::current()),
            link @ Peering::None if self.name.borrow().is_some() => {
                *link = Peering::Listening { waiting: VecDeque::new(), backlog: most, owner: Owner::current() };
            }
            _ => return Err(EINVAL),
        }
        self.wake_blocked();
        Ok(())
    }

    fn is_listening(&self) -> bool {
        matches!(*self.link.borrow(), Peering::Listening { .. })
    }

    fn accept(&self) -> Answer<Rc<dyn Protocol>> {
        let accepted = match &mut *self.link.borrow_mut() {
            Peering::Listening { waiting, .. } => {
                waiting.pop_front().ok_or(if self.read_closed.get() { EINVAL } else { EAGAIN })?
            }
            _ => return Err(if self.has_connections() { EINVAL } else { EOPNOTSUPP }),
        };
        self.wake_blocked();
        Ok(accepted)
    }

    fn shutdown(&self, receiving: bool, sending: bool) -> Answer<()> {
        let close = |socket: &Unix, receiving: bool, sending: bool| {
            socket.read_closed.set(socket.read_closed.get() || receiving);
            socket.write_closed.set(socket.write_closed.get() || sending);
            socket.base.queue.wake();
        };
        close(self, receiving, sending);
        if let Some(peer) = self.peer().filter(|_| self.has_connections()) {
            close(&peer, sending, receiving);
        }
        self.wake_blocked();
        Ok(())
    }

    fn take_error(&self) -> Option<Errno> {
        self.error.take()
    }

    fn option(&self, level: u32, name: u32) -> Answer<Vec<u8>> {
        let owner = match &*self.link.borrow() {
            Peering::Listening { owner, .. } => Some(owner.clone()),
            Peering::Connected { owner, .. } => owner.clone(),
            Peering::None => None,
        };
        match (level, name, owner) {
            (SOL_SOCKET, SO_PEERCRED, Some(owner)) => Ok(owner.identity.to_bytes()),
            (SOL_SOCKET, SO_PEERGROUPS, owner) => {
                Ok(owner.ok_or(ENODATA)?.groups.iter().flat_map(|id| id.to_le_bytes()).collect())
            }
            _ => Err(ENOPROTOOPT),
        }
    }
}

impl Drop for Unix {
    fn drop(&mut self) {
        ALL.borrow_mut().remove(&self.base.number);
        name::release(self);
        if let Peering::Listening { waiting, .. } = self.link.get_mut() {
            waiting.iter().filter_map(|accepted| accepted.peer()).for_each(|client| client.error.set(Some(ECONNRESET)));
        }
        if let Some(peer) = self.peer().filter(|_| self.has_connections() && self.inbox.borrow().memory() > 0) {
            peer.error.set(Some(ECONNRESET));
        }
        // It cannot fail.
        let _ = self.shutdown(true, true);
    }
}
