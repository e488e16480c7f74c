//! Netlink sockets, through which programs such as `ip` and `ss` ask the kernel about the network. Nothing can be
//! changed through them.

mod diagnosis;
mod message;
mod route;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use linux_raw_sys::net::{AF_NETLINK, AF_UNSPEC, MSG_OOB, MSG_PEEK, SOCK_DGRAM, SOCK_RAW, SOL_NETLINK, SOL_SOCKET};
use linux_raw_sys::netlink::{
    NETLINK_ADD_MEMBERSHIP, NETLINK_CAP_ACK, NETLINK_DROP_MEMBERSHIP, NETLINK_ROUTE, NETLINK_SOCK_DIAG, NLM_F_ACK,
    NLM_F_MULTI, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NLMSG_MIN_TYPE,
};
use lockstep_inet::{Address, Readiness};
use lockstep_runtime::single::Single;

use self::message::{HEADER, Message, Request};
use super::internet::address::family;
use super::options::{USUAL_BUFFER, integer};
use super::socket::{Base, Class, Destination, Outgoing, Protocol, Received};
use crate::errno::{
    Answer, EADDRINUSE, EAGAIN, ECONNREFUSED, EINVAL, EMSGSIZE, ENOBUFS, ENOPROTOOPT, EOPNOTSUPP, EPROTONOSUPPORT,
    ESOCKTNOSUPPORT, Errno,
};
use crate::memory::frames;
use crate::process;

/// The most bytes of a datagram with several messages. Readers have at least a page.
const DATAGRAM: usize = 3776;

/// Bound sockets, by protocol and number.
static BOUND: Single<BTreeMap<(u32, u32), Weak<Netlink>>> = Single::new(BTreeMap::new());

struct Netlink {
    base: Base,
    this: Weak<Netlink>,
    /// Its address; 0 until it is bound.
    number: Cell<u32>,
    /// One bit for each kind of announcements that it wants.
    groups: Cell<u32>,
    /// Each datagram with the group to which it was sent.
    inbox: RefCell<VecDeque<(u32, Vec<u8>)>>,
    held: Cell<usize>,
    /// Whether a datagram was dropped.
    overrun: Cell<bool>,
}

/// A new socket.
pub fn open(class: Class) -> Answer<Rc<dyn Protocol>> {
    match (class.kind, class.protocol) {
        (SOCK_RAW | SOCK_DGRAM, NETLINK_ROUTE | NETLINK_SOCK_DIAG) => Ok(Rc::new_cyclic(|this| Netlink {
            base: Base::new(class),
            this: this.clone(),
            number: Cell::new(0),
            groups: Cell::new(0),
            inbox: RefCell::default(),
            held: Cell::new(0),
            overrun: Cell::new(false),
        })),
        (SOCK_RAW | SOCK_DGRAM, _) => Err(EPROTONOSUPPORT),
        _ => Err(ESOCKTNOSUPPORT),
    }
}

/// Tells the sockets that want to know how the card's addresses have changed.
pub(super) fn announce(before: &[Address], now: &[Address]) {
    let sockets: Vec<_> =
        BOUND.borrow_mut().range(..(NETLINK_ROUTE + 1, 0)).filter_map(|(_, one)| one.upgrade()).collect();
    for (group, message) in route::changes(before, now) {
        for socket in sockets.iter().filter(|socket| socket.groups.get() & group != 0 && socket.has_room()) {
            socket.deliver(group, message.to_bytes(0, 0, 0));
        }
    }
}

/// Returns a function that sends one datagram from the kernel to this socket, if it is a netlink socket.
pub fn sender(socket: &Rc<dyn Protocol>) -> Option<impl FnOnce(Vec<u8>) + use<>> {
    let this = (&**socket as &dyn core::any::Any).downcast_ref::<Netlink>()?.this.clone();
    Some(move |bytes| {
        if let Some(socket) = this.upgrade().filter(|socket| socket.has_room()) {
            socket.deliver(0, bytes);
        }
    })
}

/// The number and the groups in a `struct sockaddr_nl`.
fn read_address(bytes: &[u8]) -> Answer<[u32; 2]> {
    if bytes.len() < 12 || family(bytes)? != AF_NETLINK {
        return Err(EINVAL);
    }
    Ok([integer(SOL_SOCKET, &bytes[4..])? as u32, integer(SOL_SOCKET, &bytes[8..])? as u32])
}

fn write_address(number: u32, groups: u32) -> Vec<u8> {
    [AF_NETLINK, number, groups].map(u32::to_le_bytes).concat()
}

impl Netlink {
    /// Takes this number, or for 0 the process's number or a very high one.
    fn take_number(&self, wanted: u32) -> Answer<()> {
        if self.number.get() != 0 {
            return if wanted == 0 || wanted == self.number.get() { Ok(()) } else { Err(EINVAL) };
        }
        let (bound, protocol) = (&mut *BOUND.borrow_mut(), self.base.class.protocol);
        let mut numbers = core::iter::once(process::current().id).chain((1..u32::MAX - 4096).rev());
        let is_free = |number: &u32| !bound.contains_key(&(protocol, *number));
        let number = if wanted == 0 { numbers.find(is_free) } else { Some(wanted).filter(is_free) };
        self.number.set(number.ok_or(EADDRINUSE)?);
        bound.insert((protocol, self.number.get()), self.this.clone());
        Ok(())
    }

    /// Whether it takes more. One answer may then exceed the limit, because it is made at once.
    fn has_room(&self) -> bool {
        let full = self.held.get() > if frames::is_short() { 0 } else { USUAL_BUFFER as usize };
        self.overrun.set(self.overrun.get() || full);
        !full
    }

    fn deliver(&self, group: u32, bytes: Vec<u8>) {
        if frames::admits(0) {
            self.held.set(self.held.get() + bytes.len());
            self.inbox.borrow_mut().push_back((group, bytes));
        } else {
            self.overrun.set(true);
        }
        self.base.queue.wake();
    }

    fn answer(&self, request: &Request) {
        let bytes = |message: &Message, flags: u32| message.to_bytes(flags, request.sequence, self.number.get());
        let mut datagram = Vec::new();
        let mut send = |message: Message| {
            let next = bytes(&message, if request.is_dump() { NLM_F_MULTI } else { 0 });
            if datagram.len() + next.len() > DATAGRAM {
                self.deliver(0, core::mem::take(&mut datagram));
            }
            datagram.extend(next);
        };
        let result = match self.base.class.protocol {
            _ if request.flags & NLM_F_REQUEST == 0 || request.kind < NLMSG_MIN_TYPE => Ok(()),
            NETLINK_ROUTE => route::answer(request, &mut send),
            _ => diagnosis::answer(request, &mut send),
        };
        if !datagram.is_empty() {
            self.deliver(0, datagram);
        }
        if result.is_ok() && request.is_dump() {
            self.deliver(0, bytes(&Message::new(NLMSG_DONE, &[&[0; 4]]), NLM_F_MULTI));
        } else if result.is_err() || request.flags & NLM_F_ACK != 0 {
            let error = result.err().map_or(0, |error| error.0.wrapping_neg());
            let whole = result.is_err() && !self.base.is_on(SOL_NETLINK, NETLINK_CAP_ACK);
            let quoted = if whole { request.bytes } else { &request.bytes[..HEADER] };
            self.deliver(0, bytes(&Message::new(NLMSG_ERROR, &[&error.to_le_bytes(), quoted]), 0));
        }
    }
}

impl Protocol for Netlink {
    fn base(&self) -> &Base {
        &self.base
    }

    fn bind(&self, address: &[u8]) -> Answer<()> {
        let [number, groups] = read_address(address)?;
        self.take_number(number).map(|()| self.groups.set(groups))
    }

    fn resolve(&self, address: &[u8], _connects: bool) -> Answer<Destination> {
        // Only the kernel can be reached.
        let kernel = family(address)? == AF_UNSPEC || read_address(address)? == [0, 0];
        if kernel { Ok(Destination::Nowhere) } else { Err(ECONNREFUSED) }
    }

    fn connect(&self, _to: &Destination) -> Answer<()> {
        self.take_number(0)
    }

    fn name(&self) -> Vec<u8> {
        write_address(self.number.get(), self.groups.get())
    }

    fn peer_name(&self, _any_time: bool) -> Answer<Vec<u8>> {
        Ok(write_address(0, 0))
    }

    fn send(&self, bytes: &[u8], message: &mut Outgoing) -> Answer<usize> {
        if message.flags & MSG_OOB != 0 {
            return Err(EOPNOTSUPP);
        }
        if bytes.len() > USUAL_BUFFER as usize {
            return Err(EMSGSIZE);
        }
        self.take_number(0)?;
        message::requests(bytes).take_while(|_| self.has_room()).for_each(|request| self.answer(&request));
        Ok(bytes.len())
    }

    fn receive(&self, to: &mut [u8], flags: u32, _seen: usize) -> Answer<Received> {
        self.take_error().map_or(Ok(()), Err)?;
        let mut inbox = self.inbox.borrow_mut();
        let (group, bytes) = inbox.front().ok_or(EAGAIN)?;
        let received = Received { from: write_address(0, *group), ..Received::copy(bytes, to) };
        if flags & MSG_PEEK == 0 {
            inbox.pop_front();
            self.held.set(self.held.get() - received.whole);
        }
        Ok(received)
    }

    fn readiness(&self) -> Readiness {
        Readiness { readable: self.held.get() > 0, writable: true, failed: self.overrun.get(), ..Readiness::default() }
    }

    fn queued(&self) -> Answer<[usize; 2]> {
        Ok([self.inbox.borrow().front().map_or(0, |(_, bytes)| bytes.len()), 0])
    }

    fn take_error(&self) -> Option<Errno> {
        self.overrun.take().then_some(ENOBUFS)
    }

    fn has_level(&self, level: u32) -> bool {
        level == SOL_NETLINK
    }

    fn set_option(&self, level: u32, name: u32, value: &[u8]) -> Answer<()> {
        if !matches!((level, name), (SOL_NETLINK, NETLINK_ADD_MEMBERSHIP | NETLINK_DROP_MEMBERSHIP)) {
            return Err(ENOPROTOOPT);
        }
        let group = u32::try_from(integer(level, value)?).ok().and_then(|group| group.checked_sub(1)).ok_or(EINVAL)?;
        // The higher groups are about things that this machine does not have.
        let bit = 1u32.checked_shl(group).unwrap_or(0);
        self.groups.set(if name == NETLINK_ADD_MEMBERSHIP {
            self.groups.get() | bit
        } else {
            self.groups.get() & !bit
        });
        self.take_number(0)
    }
}

impl Drop for Netlink {
    fn drop(&mut self) {
        BOUND.borrow_mut().remove(&(self.base.class.protocol, self.number.get()));
    }
}
