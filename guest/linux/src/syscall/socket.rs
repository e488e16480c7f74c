//! System calls that make, name, connect and configure sockets.

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::sync::atomic::Ordering::Relaxed;

use linux_raw_sys::general::{O_CLOEXEC, O_NONBLOCK, O_RDWR};
use linux_raw_sys::net::{AF_INET, AF_INET6, AF_NETLINK, AF_UNIX, SO_PEERGROUPS, SOL_IP, SOL_SOCKET};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EAFNOSUPPORT, EAGAIN, EALREADY, EINPROGRESS, EINVAL, ENOTSOCK, EOPNOTSUPP, ERANGE};
use crate::fs::files::Open;
use crate::memory::user;
use crate::net::socket::{Class, MOST_WAITING, Protocol, Socket};
use crate::net::{internet, netlink, options, unix};
use crate::process::descriptors::Files;
use crate::syscall::descriptor;

/// The bits of a socket's kind that are flags of its descriptor.
const FLAGS: u32 = O_CLOEXEC | O_NONBLOCK;
/// Bytes of `struct sockaddr_storage`.
pub const LONGEST_ADDRESS: usize = 128;

/// The socket of an open file, if it is one.
pub fn of(open: &Open) -> Option<&Rc<dyn Protocol>> {
    open.file.as_any().downcast_ref::<Socket>().map(|socket| &socket.0)
}

/// The open file of a descriptor, and its socket.
pub fn get(descriptor: u64) -> Answer<(Rc<Open>, Rc<dyn Protocol>)> {
    let open = Files::get(descriptor)?;
    let socket = of(&open).ok_or(ENOTSOCK)?.clone();
    Ok((open, socket))
}

fn as_file(socket: Rc<dyn Protocol>, flags: u64) -> Rc<Open> {
    Open::new(Rc::new(Socket(socket)), flags as u32 & FLAGS | O_RDWR)
}

fn class(r: &Registers) -> Answer<Class> {
    /// Above all families, and all kinds of sockets.
    const FAMILIES: u32 = 46;
    const KINDS: u32 = 11;
    let [family, kind, protocol, ..] = r.arguments().map(|argument| argument as u32);
    match (family, kind & !FLAGS) {
        (_, 16..) | (..FAMILIES, KINDS..) => Err(EINVAL),
        (_, kind) => Ok(Class { family, kind, protocol }),
    }
}

fn open(class: Class) -> Answer<Rc<dyn Protocol>> {
    match class.family {
        AF_INET | AF_INET6 => internet::open(class),
        AF_UNIX => Ok(unix::open(class)?),
        AF_NETLINK => netlink::open(class),
        _ => Err(EAFNOSUPPORT),
    }
}

pub fn socket(r: &mut Registers) -> Answer {
    if r.rdi as u32 == linux_raw_sys::net::AF_PACKET {
        super::dispatch::report_missing("packet sockets");
    }
    Files::add(as_file(open(class(r)?)?, r.rsi))
}

pub fn socketpair(r: &mut Registers) -> Answer {
    let [_, flags, _, result, ..] = r.arguments();
    let class = class(r)?;
    if class.family != AF_UNIX {
        return open(class).and(Err(EOPNOTSUPP));
    }
    let [first, second] = unix::pair(class)?;
    descriptor::pair(result, as_file(first, flags), as_file(second, flags))
}

/// Copies a program's `struct sockaddr`.
pub fn address(at: u64, bytes: u64) -> Answer<Vec<u8>> {
    let bytes = Some(bytes as u32 as usize).filter(|&bytes| bytes <= LONGEST_ADDRESS).ok_or(EINVAL)?;
    Ok(user::input(at, bytes)?.to_vec())
}

/// Reads a program's `socklen_t`.
fn room(length: u64) -> Answer<usize> {
    usize::try_from(user::get::<i32>(length)?).map_err(|_| EINVAL)
}

/// Writes as much of an address as there is room for, and its whole length.
pub fn put_address(at: u64, length: u64, address: &[u8]) -> Answer {
    user::put_bytes(at, room(length)?, address)?;
    user::put(length, address.len() as u32).map(|()| 0)
}

pub fn bind(r: &mut Registers) -> Answer {
    let [descriptor, at, bytes, ..] = r.arguments();
    get(descriptor)?.1.bind(&address(at, bytes)?).map(|()| 0)
}

pub fn listen(r: &mut Registers) -> Answer {
    let [descriptor, backlog, ..] = r.arguments();
    get(descriptor)?.1.listen(u64::from(backlog as u32).min(MOST_WAITING.load(Relaxed)) as usize).map(|()| 0)
}

fn accept_with(descriptor: u64, at: u64, length: u64, flags: u64) -> Answer {
    let (open, listener) = get(descriptor)?;
    // A program without a free descriptor must not lose the connection.
    let socket = open.wait(false, || Files::current().free_from(0).and_then(|_| listener.accept()))?;
    if at != 0 {
        put_address(at, length, &socket.peer_name(true)?)?;
    }
    Files::add(as_file(socket, flags))
}

pub fn accept(r: &mut Registers) -> Answer {
    accept_with(r.rdi, r.rsi, r.rdx, 0)
}

pub fn accept4(r: &mut Registers) -> Answer {
    let [descriptor, at, length, flags, ..] = r.arguments();
    if flags as u32 & !FLAGS != 0 {
        return Err(EINVAL);
    }
    accept_with(descriptor, at, length, flags)
}

pub fn connect(r: &mut Registers) -> Answer {
    let [descriptor, at, bytes, ..] = r.arguments();
    let (open, socket) = get(descriptor)?;
    let to = socket.resolve(&address(at, bytes)?, true)?;
    // What the call reports if it stops waiting.
    let mut pending = None;
    let outcome = open.wait(true, || match socket.connect(&to) {
        Err(error @ (EINPROGRESS | EALREADY)) => {
            pending.get_or_insert(error);
            Err(EAGAIN)
        }
        outcome => outcome,
    });
    outcome.map(|()| 0).map_err(|error| pending.filter(|_| error == EAGAIN).unwrap_or(error))
}

pub fn shutdown(r: &mut Registers) -> Answer {
    let [descriptor, how, ..] = r.arguments();
    let (_, socket) = get(descriptor)?;
    match how as u32 {
        how @ ..=2 => socket.shutdown(how != 1, how != 0).map(|()| 0),
        _ => Err(EINVAL),
    }
}

pub fn getsockname(r: &mut Registers) -> Answer {
    let [descriptor, at, length, ..] = r.arguments();
    put_address(at, length, &get(descriptor)?.1.name())
}

pub fn getpeername(r: &mut Registers) -> Answer {
    let [descriptor, at, length, ..] = r.arguments();
    put_address(at, length, &get(descriptor)?.1.peer_name(false)?)
}

pub fn setsockopt(r: &mut Registers) -> Answer {
    /// No option needs more bytes.
    const LONGEST: usize = 264;
    let [descriptor, level, name, value, length, _] = r.arguments();
    let (_, socket) = get(descriptor)?;
    let length = usize::try_from(length as i32).map_err(|_| EINVAL)?;
    options::set(&*socket, level as u32, name as u32, user::input(value, length.min(LONGEST))?).map(|()| 0)
}

pub fn getsockopt(r: &mut Registers) -> Answer {
    let [descriptor, level, name, value, length, _] = r.arguments();
    let (_, socket) = get(descriptor)?;
    let (level, name, room) = (level as u32, name as u32, room(length)?);
    let answer = options::get(&*socket, level, name)?;
    if (level, name) == (SOL_SOCKET, SO_PEERGROUPS) && room < answer.len() {
        return user::put(length, answer.len() as u32).and(Err(ERANGE));
    }
    // The options of IPv4 are a single byte for a program with little room.
    let room = if level == SOL_IP && room < 4 { room.min(1) } else { room };
    user::put(length, user::put_bytes(value, room, &answer)? as u32).map(|()| 0)
}

/// Called before a descriptor is closed. If it is the last one of a socket with `SO_LINGER`, waits for its peer.
pub fn linger(open: &Rc<Open>) {
    // The references are those of the descriptor and the caller.
    let socket = of(open).filter(|_| Rc::strong_count(open) == 2);
    if let Some(socket) =
        socket.and_then(|socket| (&**socket as &dyn core::any::Any).downcast_ref::<internet::Internet>())
    {
        socket.linger();
    }
}
