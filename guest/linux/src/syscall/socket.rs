//! System calls for sockets. They convert between a program's structures and [`Socket`].

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv6Addr};

use linux_raw_sys::general::{O_CLOEXEC, O_NONBLOCK, O_RDWR};
use linux_raw_sys::net::{
    AF_INET, AF_INET6, AF_NETLINK, AF_UNIX, MSG_DONTWAIT, MSG_NOSIGNAL, MSG_PEEK, MSG_TRUNC, MSG_WAITALL,
    SO_ACCEPTCONN, SO_DOMAIN, SO_ERROR, SO_LINGER, SO_PEERCRED, SO_PROTOCOL, SO_RCVBUF, SO_RCVTIMEO_OLD, SO_SNDBUF,
    SO_SNDTIMEO_OLD, SO_TYPE, SOCK_DGRAM, SOCK_RAW, SOCK_SEQPACKET, SOCK_STREAM, SOL_SOCKET,
};

use crate::arch::entry::Registers;
use crate::errno::{
    Answer, EADDRINUSE, EAFNOSUPPORT, EEXIST, EINPROGRESS, EINVAL, ENOPROTOOPT, ENOTCONN, ENOTSOCK, EPROTONOSUPPORT,
    ESOCKTNOSUPPORT, Errno,
};
use crate::fs::files::{File, Open};
use crate::fs::mode;
use crate::memory::user;
use crate::net::address::Address;
use crate::net::datagram::Received;
use crate::net::socket::{IPV6, Socket};
use crate::process::descriptors::Files;
use crate::syscall::descriptor;
use crate::{clock, paths, sched, signal};

/// Protocols, which are also levels of socket options.
const IP: u32 = 0;
const TCP: u32 = 6;
const UDP: u32 = 17;

/// The bits of a socket's kind that are flags of its descriptor.
const FLAGS: u32 = O_CLOEXEC | O_NONBLOCK;

/// The open socket of a descriptor.
pub fn get(descriptor: u64) -> Answer<Rc<Open>> {
    let open = Files::get(descriptor)?;
    if open.file.as_any().is::<Socket>() { Ok(open) } else { Err(ENOTSOCK) }
}

/// The socket of an open file.
pub fn of(open: &Open) -> Answer<&Socket> {
    open.file.as_any().downcast_ref().ok_or(ENOTSOCK)
}

fn checked(family: u64, kind: u64, protocol: u64) -> Answer<(u32, u32)> {
    /// Above all kinds of sockets.
    const KINDS: u32 = 11;
    let (family, kind, protocol) = (family as u32, kind as u32 & !FLAGS, protocol as u32);
    match (family, kind) {
        (AF_INET | AF_INET6 | AF_UNIX, KINDS..) => Err(EINVAL),
        (AF_UNIX, SOCK_STREAM | SOCK_DGRAM | SOCK_SEQPACKET) if protocol <= 1 => Ok((family, kind)),
        (AF_INET | AF_INET6, SOCK_STREAM) if matches!(protocol, 0 | TCP) => Ok((family, kind)),
        (AF_INET | AF_INET6, SOCK_DGRAM) if matches!(protocol, 0 | UDP) => Ok((family, kind)),
        (AF_INET | AF_INET6, SOCK_STREAM | SOCK_DGRAM) | (AF_UNIX, SOCK_STREAM | SOCK_DGRAM | SOCK_SEQPACKET) => {
            Err(EPROTONOSUPPORT)
        }
        // Of the netlink protocols, only the one for interfaces and addresses (0) is supported.
        (AF_NETLINK, SOCK_RAW | SOCK_DGRAM) if protocol == 0 => Ok((family, kind)),
        (AF_NETLINK, SOCK_RAW | SOCK_DGRAM) => Err(EPROTONOSUPPORT),
        (AF_INET | AF_INET6 | AF_UNIX | AF_NETLINK, _) => Err(ESOCKTNOSUPPORT),
        _ => Err(EAFNOSUPPORT),
    }
}

pub fn socket(r: &mut Registers) -> Answer {
    let (family, kind) = checked(r.rdi, r.rsi, r.rdx)?;
    Files::add(Open::new(Socket::new(family, kind), r.rsi as u32 & FLAGS | O_RDWR))
}

pub fn socketpair(r: &mut Registers) -> Answer {
    let [family, kind, protocol, result, ..] = r.arguments();
    let flags = kind as u32 & FLAGS | O_RDWR;
    let (family, kind) = checked(family, kind, protocol)?;
    if family != AF_UNIX {
        return Err(crate::errno::EOPNOTSUPP);
    }
    let (a, b) = Socket::pair(family, kind);
    descriptor::pair(result, Open::new(a, flags), Open::new(b, flags))
}

/// Reads a program's `struct sockaddr`.
pub fn address(at: u64, bytes: u64) -> Answer<Address> {
    if !(2..=128).contains(&bytes) {
        return Err(EINVAL);
    }
    let given = user::input(at, bytes as usize)?;
    match (u32::from(u16::from_le_bytes([given[0], given[1]])), &given[2..]) {
        (AF_INET, &[high, low, a, b, c, d, ..]) => {
            Ok(Address::Internet([a, b, c, d].into(), u16::from_be_bytes([high, low])))
        }
        (AF_INET6, &[high, low, _, _, _, _, ref ip @ ..]) => {
            let ip = Ipv6Addr::from(*ip.first_chunk::<16>().ok_or(EINVAL)?);
            Ok(Address::Internet(ip.to_canonical(), u16::from_be_bytes([high, low])))
        }
        (AF_INET | AF_INET6, _) => Err(EINVAL),
        (AF_NETLINK, &[_, _, a, b, c, d, ..]) => Ok(Address::Netlink(u32::from_le_bytes([a, b, c, d]))),
        (AF_NETLINK, _) => Err(EINVAL),
        (AF_UNIX, []) => Ok(Address::None),
        (AF_UNIX, [0, ..]) => Ok(Address::Path(given[2..].to_vec(), None)),
        (AF_UNIX, path) => {
            let path = &path[..path.iter().position(|&byte| byte == 0).unwrap_or(path.len())];
            Ok(Address::Path(path.to_vec(), None))
        }
        _ => Err(EAFNOSUPPORT),
    }
}

/// Converts an address to the bytes of `struct sockaddr`.
pub fn sockaddr(address: &Address, family: u32) -> Vec<u8> {
    let mut bytes = (family as u16).to_le_bytes().to_vec();
    match address {
        Address::Internet(ip, port) => {
            bytes.extend(port.to_be_bytes());
            match ip {
                IpAddr::V4(ip) if family == AF_INET => bytes.extend(ip.octets()),
                IpAddr::V4(ip) => bytes.extend([&[0; 4][..], &ip.to_ipv6_mapped().octets()].concat()),
                IpAddr::V6(ip) => bytes.extend([&[0; 4][..], &ip.octets()].concat()),
            }
            bytes.resize(if family == AF_INET6 { 28 } else { 16 }, 0);
        }
        Address::Path(path, _) => {
            bytes.extend(path);
            if path.first() != Some(&0) {
                bytes.push(0);
            }
        }
        Address::Netlink(number) => {
            bytes.extend([0; 2]);
            bytes.extend(number.to_le_bytes());
            bytes.resize(12, 0);
        }
        Address::None if family == AF_INET => bytes.resize(16, 0),
        Address::None if family == AF_INET6 => bytes.resize(28, 0),
        Address::None if family == AF_NETLINK => bytes.resize(12, 0),
        Address::None => {}
    }
    bytes
}

/// Writes an address to the program's memory, cut to the size of its buffer.
fn put_address(at: u64, length: u64, address: &Address, family: u32) -> Answer<()> {
    if at == 0 {
        return Ok(());
    }
    let room: u32 = user::get(length)?;
    let bytes = sockaddr(address, family);
    user::put_bytes(at, room as usize, &bytes)?;
    user::put(length, bytes.len() as u32)
}

/// The path of a unix socket, unless it is an abstract name.
fn path_of(address: &Address) -> Option<&Vec<u8>> {
    if let Address::Path(path, _) = address { Some(path).filter(|path| path.first() != Some(&0)) } else { None }
}

/// Adds the file to a unix socket's address.
pub fn with_file(address: Address) -> Answer<Address> {
    let Some(path) = path_of(&address) else { return Ok(address) };
    let file = paths::find(&paths::here(), path, true)?.node.attributes();
    Ok(Address::Path(path.clone(), Some((file.system, file.number))))
}

pub fn bind(r: &mut Registers) -> Answer {
    let [descriptor, at, bytes, ..] = r.arguments();
    let open = get(descriptor)?;
    let mut address = address(at, bytes)?;
    if let Some(path) = path_of(&address) {
        let here = paths::here();
        let made = paths::create(&here, path, paths::new(mode::SOCKET | 0o777));
        made.map_err(|error| if error == EEXIST { EADDRINUSE } else { error })?;
        address = with_file(address)?;
    }
    of(&open)?.bind(address).map(|()| 0)
}

pub fn listen(r: &mut Registers) -> Answer {
    let [descriptor, backlog, ..] = r.arguments();
    of(&*get(descriptor)?)?.listen(backlog as u32 as usize).map(|()| 0)
}

fn accept_with(descriptor: u64, at: u64, length: u64, flags: u32) -> Answer {
    let open = get(descriptor)?;
    let socket = open.wait(false, || of(&open)?.accept())?;
    put_address(at, length, &socket.remote.borrow(), socket.family)?;
    Files::add(Open::new(socket, flags | O_RDWR))
}

pub fn accept(r: &mut Registers) -> Answer {
    accept_with(r.rdi, r.rsi, r.rdx, 0)
}

pub fn accept4(r: &mut Registers) -> Answer {
    let [descriptor, at, length, flags, ..] = r.arguments();
    if flags as u32 & !FLAGS != 0 {
        return Err(EINVAL);
    }
    accept_with(descriptor, at, length, flags as u32)
}

pub fn connect(r: &mut Registers) -> Answer {
    let [descriptor, at, bytes, ..] = r.arguments();
    let open = get(descriptor)?;
    let address = with_file(address(at, bytes)?)?;
    let socket = of(&open)?;
    match socket.connect(address) {
        Err(EINPROGRESS) if open.waits() => {
            crate::net::poll();
            let outcome = || match socket.outcome() {
                Err(EINPROGRESS) => None,
                outcome => Some(outcome),
            };
            let queue = open.file.queue().ok_or(ENOTSOCK)?;
            let deadline = socket.patience_ns(true).map(|ns| clock::now_ns().saturating_add(ns));
            sched::wait(&[queue], deadline, outcome)?.unwrap_or(Err(EINPROGRESS)).map(|()| 0)
        }
        Err(EINPROGRESS) => {
            crate::net::poll();
            Err(EINPROGRESS)
        }
        // A connection to `localhost` is complete at once, but Linux reports EINPROGRESS even then.
        Ok(()) if !open.waits() && socket.is_internet() && socket.kind == SOCK_STREAM => Err(EINPROGRESS),
        outcome => outcome.map(|()| 0),
    }
}

pub fn shutdown(r: &mut Registers) -> Answer {
    let [descriptor, how, ..] = r.arguments();
    of(&*get(descriptor)?)?.shutdown(how).map(|()| 0)
}

/// Sends or receives. Waits until that is possible, unless the descriptor or the flags forbid it.
pub fn when_possible<T>(open: &Open, flags: u32, sends: bool, mut attempt: impl FnMut() -> Answer<T>) -> Answer<T> {
    if flags & MSG_DONTWAIT != 0 { attempt() } else { open.wait(sends, attempt) }
}

/// Sends a program's buffer. Sends only a part if the rest would have to wait and the call is non-blocking.
pub fn send(open: &Open, buffer: u64, bytes: usize, flags: u32, to: Option<Address>) -> Answer {
    let mut done = 0;
    loop {
        // A datagram is sent in one piece.
        let part = if of(open)?.kind == SOCK_STREAM { (bytes - done).min(1 << 20) } else { bytes };
        let attempt = || of(open)?.send(user::input(buffer + done as u64, part)?, to.clone());
        match when_possible(open, flags, true, attempt) {
            Ok(length) => done += length,
            Err(error) if done == 0 => return Err(failed(error, flags)),
            Err(_) => break,
        }
        if done == bytes || flags & MSG_DONTWAIT != 0 || !open.waits() {
            break;
        }
    }
    Ok(done as u64)
}

/// Handles an error of a send call: a broken connection also sends a signal to the program.
pub fn failed(error: Errno, flags: u32) -> Errno {
    if flags & MSG_NOSIGNAL != 0 { error } else { signal::writing_failed(error) }
}

pub fn sendto(r: &mut Registers) -> Answer {
    let [descriptor, buffer, bytes, flags, at, length] = r.arguments();
    let open = get(descriptor)?;
    let to = if at == 0 { None } else { Some(with_file(address(at, length)?)?) };
    send(&open, buffer, bytes.min(0x7fff_f000) as usize, flags as u32, to)
}

/// Receives into a program's buffer.
pub fn receive(open: &Open, buffer: u64, bytes: usize, flags: u32) -> Answer<Received> {
    let socket = of(open)?;
    let mut all = Received::default();
    loop {
        let attempt = || {
            let to = user::output(buffer + all.length as u64, (bytes - all.length).min(1 << 20))?;
            socket.receive(to, flags & MSG_PEEK != 0)
        };
        match when_possible(open, flags, false, attempt) {
            Ok(part) if socket.kind != SOCK_STREAM => return Ok(part),
            Ok(part) => {
                all.length += part.length;
                if part.length == 0 || flags & MSG_WAITALL == 0 || all.length == bytes {
                    return Ok(all);
                }
            }
            Err(error) if all.length == 0 => return Err(error),
            Err(_) => return Ok(all),
        }
    }
}

/// The return value for the program: with `MSG_TRUNC`, the full length of the message.
pub fn told(received: &Received, flags: u32) -> u64 {
    (if flags & MSG_TRUNC != 0 { received.whole.max(received.length) } else { received.length }) as u64
}

pub fn recvfrom(r: &mut Registers) -> Answer {
    let [descriptor, buffer, bytes, flags, at, length] = r.arguments();
    let open = get(descriptor)?;
    let received = receive(&open, buffer, bytes.min(0x7fff_f000) as usize, flags as u32)?;
    let answer = told(&received, flags as u32);
    put_address(at, length, &received.from.unwrap_or_default(), of(&open)?.family)?;
    Ok(answer)
}

pub fn getsockname(r: &mut Registers) -> Answer {
    let [descriptor, at, length, ..] = r.arguments();
    let open = get(descriptor)?;
    let socket = of(&open)?;
    put_address(at, length, &socket.name(), socket.family).map(|()| 0)
}

pub fn getpeername(r: &mut Registers) -> Answer {
    let [descriptor, at, length, ..] = r.arguments();
    let open = get(descriptor)?;
    let socket = of(&open)?;
    if socket.outcome().is_err() || *socket.remote.borrow() == Address::None && socket.is_internet() {
        return Err(ENOTCONN);
    }
    put_address(at, length, &socket.remote.borrow(), socket.family).map(|()| 0)
}

/// The size of an option's value. Fails for unknown options.
fn option_bytes(level: u32, name: u32) -> Answer<usize> {
    match (level, name) {
        (SOL_SOCKET, SO_LINGER) => Ok(8),
        (SOL_SOCKET, SO_RCVTIMEO_OLD | SO_SNDTIMEO_OLD) => Ok(16),
        (SOL_SOCKET, 1..=75) | (TCP, 1..=44) | (IP, 1..=50) | (IPV6, 1..=80) => Ok(4),
        _ => Err(ENOPROTOOPT),
    }
}

/// Options are stored for `getsockopt`. Most of them have no effect here: buffers have a fixed size, small packets are
/// sent at once, and addresses can always be reused.
pub fn setsockopt(r: &mut Registers) -> Answer {
    let [descriptor, level, name, value, length, _] = r.arguments();
    let open = get(descriptor)?;
    let (level, name) = (level as u32, name as u32);
    let bytes = option_bytes(level, name)?;
    if length < bytes as u64 {
        return Err(EINVAL);
    }
    let value = user::input(value, bytes)?.to_vec();
    of(&open)?.options.borrow_mut().insert((level, name), value);
    Ok(0)
}

pub fn getsockopt(r: &mut Registers) -> Answer {
    let [descriptor, level, name, value, length, _] = r.arguments();
    let open = get(descriptor)?;
    let socket = of(&open)?;
    let room: u32 = user::get(length)?;
    let (level, name) = (level as u32, name as u32);
    let bytes = option_bytes(level, name)?;
    let number = |number: u32| number.to_le_bytes().to_vec();
    let answer = match (level, name) {
        (SOL_SOCKET, SO_ERROR) => number(socket.take_error()),
        (SOL_SOCKET, SO_TYPE) => number(socket.kind),
        (SOL_SOCKET, SO_DOMAIN) => number(socket.family),
        (SOL_SOCKET, SO_PROTOCOL) => number(match (socket.family, socket.kind) {
            (AF_INET | AF_INET6, SOCK_STREAM) => TCP,
            (AF_INET | AF_INET6, _) => UDP,
            _ => 0,
        }),
        (SOL_SOCKET, SO_ACCEPTCONN) => number(socket.is_listening().into()),
        (SOL_SOCKET, SO_RCVBUF | SO_SNDBUF) => number(128 << 10),
        (SOL_SOCKET, SO_PEERCRED) => socket.peer.get().iter().flat_map(|id| id.to_le_bytes()).collect(),
        key => socket.options.borrow().get(&key).cloned().unwrap_or_else(|| alloc::vec![0; bytes]),
    };
    let told = user::put_bytes(value, room as usize, &answer)?;
    user::put(length, told as u32).map(|()| 0)
}
