//! System calls that send and receive through sockets.

use alloc::vec::Vec;

use linux_raw_sys::general::O_CLOEXEC;
use linux_raw_sys::net::{
    AF_UNIX, MSG_CMSG_CLOEXEC, MSG_CTRUNC, MSG_DONTWAIT, MSG_ERRQUEUE, MSG_NOSIGNAL, MSG_PEEK, MSG_TRUNC, MSG_WAITALL,
    SCM_CREDENTIALS, SCM_RIGHTS, SO_RCVLOWAT, SOL_SOCKET,
};
use lockstep_heap::TryGrow;

use crate::arch::entry::Registers;
use crate::clock;
use crate::errno::{Answer, EINVAL, EMSGSIZE, ENOBUFS};
use crate::fs::files::Open;
use crate::memory::user;
use crate::net::socket::{Control, Outgoing, Protocol, Received};
use crate::net::unix::{Identity, MOST_RIGHTS, Rights};
use crate::process::descriptors::Files;
use crate::signal;
use crate::syscall::socket::{LONGEST_ADDRESS, address, get, put_address};

/// A program's buffer: its address and its length.
pub type Part = (u64, usize);

/// Bytes of `struct cmsghdr`: its length, level and type.
const HEADER: usize = 16;
/// The most bytes of control messages that a program may send.
const MOST_CONTROL: u64 = 20480;
/// The most bytes of a program's memory that one step checks.
const STEP: usize = 1 << 20;
/// More than any socket takes as one message.
const LONGEST_MESSAGE: usize = 2 * lockstep_inet::MAX_BUFFER;
/// The most bytes of one call, and the most buffers or messages.
const MOST_BYTES: u64 = 0x7fff_f000;
const MOST_PARTS: u64 = 1024;

/// `struct user_msghdr`
#[repr(C)]
#[derive(Clone, Copy)]
struct Message {
    name: u64,
    name_bytes: i32,
    padding: u32,
    vector: u64,
    count: u64,
    control: u64,
    control_bytes: u64,
    flags: u32,
    padding2: u32,
}

/// Bytes of `struct mmsghdr`, and the offset of the message's length in it.
const NEXT_MESSAGE: u64 = 64;
const MESSAGE_LENGTH: u64 = 56;

impl Message {
    /// Reads it, and its buffers.
    fn read(at: u64) -> Answer<(Self, Vec<Part>)> {
        let message: Message = user::get(at)?;
        match () {
            () if message.name != 0 && message.name_bytes < 0 => Err(EINVAL),
            () if message.count > MOST_PARTS => Err(EMSGSIZE),
            () => Ok((message, user::vector(message.vector, message.count)?)),
        }
    }
}

fn total(parts: &[Part]) -> usize {
    parts.iter().map(|(_, bytes)| bytes).sum()
}

/// The next piece of these buffers after `done` bytes; empty at their end.
fn piece(parts: &[Part], mut done: usize) -> Part {
    for &(start, bytes) in parts {
        if done < bytes {
            return (start.saturating_add(done as u64), (bytes - done).min(STEP));
        }
        done -= bytes;
    }
    (0, 0)
}

fn zeros(length: usize) -> Answer<Vec<u8>> {
    let mut bytes = Vec::new();
    bytes.try_grow_exact(length).map_err(|_| ENOBUFS)?;
    bytes.resize(length, 0);
    Ok(bytes)
}

/// Calls `attempt` until it is possible, unless the descriptor or the flags forbid waiting. Other threads run
/// meanwhile, so each attempt checks the program's memory again.
fn when_possible<T>(open: &Open, flags: u32, sends: bool, mut attempt: impl FnMut() -> Answer<T>) -> Answer<T> {
    if flags & MSG_DONTWAIT != 0 { attempt() } else { open.wait(sends, attempt) }
}

/// Sends a program's buffers.
pub fn send(open: &Open, socket: &dyn Protocol, parts: &[Part], mut message: Outgoing) -> Answer {
    let (flags, total) = (message.flags, total(parts));
    if !socket.base().is_stream() {
        if total > LONGEST_MESSAGE {
            return Err(EMSGSIZE);
        }
        if let [(start, bytes)] = *parts {
            return when_possible(open, flags, true, || socket.send(user::input(start, bytes)?, &mut message))
                .map(|sent| sent as u64);
        }
        let mut whole = zeros(total)?;
        whole.clear();
        for &(start, bytes) in parts {
            whole.extend_from_slice(user::input(start, bytes)?);
        }
        return when_possible(open, flags, true, || socket.send(&whole, &mut message)).map(|sent| sent as u64);
    }
    let mut done = 0;
    loop {
        let (start, bytes) = piece(parts, done);
        match when_possible(open, flags, true, || socket.send(user::input(start, bytes)?, &mut message)) {
            Ok(length) => done += length,
            Err(error) if done == 0 => {
                return Err(if flags & MSG_NOSIGNAL != 0 { error } else { signal::writing_failed(error) });
            }
            Err(_) => return Ok(done as u64),
        }
        if done == total || done >= MOST_BYTES as usize {
            return Ok(done as u64);
        }
    }
}

/// Receives into a program's buffers.
pub fn receive(open: &Open, socket: &dyn Protocol, parts: &[Part], flags: u32) -> Answer<Received> {
    // The queue of errors and urgent data are never waited for.
    let is_urgent = flags & linux_raw_sys::net::MSG_OOB != 0 && socket.base().is_stream();
    let flags = if flags & MSG_ERRQUEUE != 0 || is_urgent || !open.waits() { flags | MSG_DONTWAIT } else { flags };
    if socket.base().is_stream() {
        return receive_stream(open, socket, parts, flags);
    }
    if let [(start, bytes @ ..=STEP)] = *parts {
        return when_possible(open, flags, false, || socket.receive(user::output(start, bytes)?, flags, 0));
    }
    let (received, whole) = when_possible(open, flags, false, || {
        let mut whole = zeros(total(parts).min(socket.queued()?[0].max(1 << 11)))?;
        Ok((socket.receive(&mut whole, flags, 0)?, whole))
    })?;
    let mut left = &whole[..received.length];
    for &(start, bytes) in parts {
        left = &left[user::put_bytes(start, bytes, left)?..];
    }
    Ok(received)
}

fn receive_stream(open: &Open, socket: &dyn Protocol, parts: &[Part], flags: u32) -> Answer<Received> {
    let (base, total) = (socket.base(), total(parts).min(MOST_BYTES as usize));
    let low_water = base.value(SOL_SOCKET, SO_RCVLOWAT).map_or(1, |bytes| (bytes as u32 as usize).max(1));
    let enough = if flags & MSG_WAITALL != 0 { total } else { low_water.min(total) };
    // TCP drops the bytes instead of copying them.
    let mut dropped =
        (flags & MSG_TRUNC != 0 && base.class.family != AF_UNIX).then(|| zeros(total.min(1 << 16))).transpose()?;
    let mut all = Received::default();
    loop {
        let (start, bytes) = piece(parts, all.length);
        let part = when_possible(open, flags, false, || {
            let to = match &mut dropped {
                Some(dropped) => &mut dropped[..bytes.min(total).min(1 << 16)],
                None => user::output(start, bytes)?,
            };
            socket.receive(to, flags, all.length)
        });
        let part = match part {
            Ok(part) => part,
            Err(error) if all.length == 0 => return Err(error),
            Err(_) => return Ok(all),
        };
        let (length, ended) = (all.length + part.length, part.length == 0 || part.stops);
        let first = if all.length == 0 { part } else { Received { rights: part.rights, ..all } };
        all = Received { length, whole: length, ..first };
        // An error that follows the data must stay for the next call, so more is read only if there is more.
        let has_more =
            || socket.queued().is_ok_and(|[unread, _]| unread > if flags & MSG_PEEK != 0 { length } else { 0 });
        if ended || length >= total || (length >= enough || flags & MSG_DONTWAIT != 0) && !has_more() {
            return Ok(all);
        }
    }
}

/// The return value for the program: with `MSG_TRUNC`, the full length of the message.
fn told(received: &Received, flags: u32) -> u64 {
    (if flags & MSG_TRUNC != 0 { received.whole } else { received.length }) as u64
}

pub fn sendto(r: &mut Registers) -> Answer {
    let [descriptor, buffer, bytes, flags, at, length] = r.arguments();
    let (open, socket) = get(descriptor)?;
    let to = (at != 0).then(|| address(at, length)).transpose()?.filter(|address| !address.is_empty());
    let to = to.map(|address| socket.resolve(&address, false)).transpose()?;
    send(
        &open,
        &*socket,
        &[(buffer, bytes.min(MOST_BYTES) as usize)],
        Outgoing { to, flags: flags as u32, ..Outgoing::default() },
    )
}

pub fn recvfrom(r: &mut Registers) -> Answer {
    let [descriptor, buffer, bytes, flags, at, length] = r.arguments();
    let (open, socket) = get(descriptor)?;
    let received = receive(&open, &*socket, &[(buffer, bytes.min(MOST_BYTES) as usize)], flags as u32)?;
    if at != 0 {
        put_address(at, length, &received.from)?;
    }
    Ok(told(&received, flags as u32))
}

/// Reads the control messages that a program sends.
fn read_controls(message: &Message, unix: bool, outgoing: &mut Outgoing) -> Answer<()> {
    if message.control_bytes > MOST_CONTROL {
        return Err(ENOBUFS);
    }
    let mut rest = user::input(message.control, message.control_bytes as usize)?;
    let mut files = Vec::new();
    while let Some(header) = rest.first_chunk::<HEADER>() {
        let header = u128::from_le_bytes(*header);
        let (length, level, kind) = (header as u64 as usize, (header >> 64) as u32, (header >> 96) as u32);
        let data = rest.get(HEADER..length).ok_or(EINVAL)?;
        let words = || data.as_chunks().0.iter().map(|word| u32::from_le_bytes(*word));
        match (level, kind) {
            (SOL_SOCKET, SCM_RIGHTS | SCM_CREDENTIALS) if !unix => {}
            (SOL_SOCKET, SCM_RIGHTS) if files.len() + data.len() / 4 <= MOST_RIGHTS => {
                files.extend(words().map(|descriptor| Files::get_any(descriptor.into())).collect::<Answer<Vec<_>>>()?);
            }
            (SOL_SOCKET, SCM_CREDENTIALS) if data.len() == 12 => {
                outgoing.sender = Some(Identity(words().collect::<Vec<_>>().try_into().map_err(|_| EINVAL)?).check()?);
            }
            (SOL_SOCKET, _) => return Err(EINVAL),
            _ => outgoing.controls.push(Control { level, kind, data: data.to_vec() }),
        }
        rest = rest.get(length.next_multiple_of(8)..).unwrap_or_default();
    }
    outgoing.rights = (!files.is_empty()).then(|| Rights::new(files)).transpose()?;
    Ok(())
}

fn send_message(open: &Open, socket: &dyn Protocol, at: u64, flags: u32) -> Answer {
    let (message, parts) = Message::read(at)?;
    let mut outgoing = Outgoing { flags, ..Outgoing::default() };
    if message.name != 0 && message.name_bytes > 0 {
        let to = address(message.name, message.name_bytes.min(LONGEST_ADDRESS as i32) as u64)?;
        outgoing.to = Some(socket.resolve(&to, false)?);
    }
    read_controls(&message, socket.base().class.family == AF_UNIX, &mut outgoing)?;
    send(open, socket, &parts, outgoing)
}

pub fn sendmsg(r: &mut Registers) -> Answer {
    let [descriptor, at, flags, ..] = r.arguments();
    let (open, socket) = get(descriptor)?;
    send_message(&open, &*socket, at, flags as u32)
}

/// Adds as much of a control message to a program's `message` as its `room` allows.
fn put_control(message: &mut Message, room: usize, Control { level, kind, data }: &Control) -> Answer<()> {
    let (at, left) = (message.control.saturating_add(message.control_bytes), room - message.control_bytes as usize);
    let length = left.min(HEADER + data.len());
    if length < HEADER + data.len() {
        message.flags |= MSG_CTRUNC;
    }
    if length >= HEADER {
        let header = [&(length as u64).to_le_bytes()[..], &level.to_le_bytes(), &kind.to_le_bytes()].concat();
        user::put_bytes(at, length, &[&header[..], data].concat())?;
        // The length includes the padding before a next control message, if there is room for it.
        message.control_bytes += length.next_multiple_of(8).min(left) as u64;
    }
    Ok(())
}

fn receive_message(open: &Open, socket: &dyn Protocol, at: u64, flags: u32) -> Answer {
    let (mut message, parts) = Message::read(at)?;
    let received = receive(open, socket, &parts, flags)?;
    message.flags =
        flags & (MSG_ERRQUEUE | MSG_CMSG_CLOEXEC) | if received.whole > received.length { MSG_TRUNC } else { 0 };
    if message.name != 0 {
        user::put_bytes(message.name, message.name_bytes as usize, &received.from)?;
        message.name_bytes = received.from.len() as i32;
    }
    let room = core::mem::take(&mut message.control_bytes) as usize;
    let room = if message.control == 0 { 0 } else { room };
    received.controls.iter().try_for_each(|control| put_control(&mut message, room, control))?;
    if let Some(rights) = &received.rights {
        let close_on_exec = if flags & MSG_CMSG_CLOEXEC != 0 { O_CLOEXEC } else { 0 };
        // Files for which there is no room in the control data or no free descriptor are closed.
        let fitting = rights.files().iter().take((room - message.control_bytes as usize).saturating_sub(HEADER) / 4);
        let descriptors = fitting.map_while(|open| Files::current().add_from(0, open.clone(), close_on_exec).ok());
        let data: Vec<u8> = descriptors.flat_map(|descriptor| (descriptor as u32).to_le_bytes()).collect();
        message.flags |= if data.len() / 4 < rights.files().len() { MSG_CTRUNC } else { 0 };
        if !data.is_empty() {
            put_control(&mut message, room, &Control { level: SOL_SOCKET, kind: SCM_RIGHTS, data })?;
        }
    }
    user::put(at, message)?;
    Ok(told(&received, flags))
}

pub fn recvmsg(r: &mut Registers) -> Answer {
    let [descriptor, at, flags, ..] = r.arguments();
    let (open, socket) = get(descriptor)?;
    receive_message(&open, &*socket, at, flags as u32)
}

/// Calls `with` for each message until one fails or `goes_on` says no, and returns the number of successful calls.
fn for_messages(at: u64, count: u64, mut with: impl FnMut(u64, u64) -> Answer, goes_on: impl Fn() -> bool) -> Answer {
    let count = u64::from(count as u32).min(MOST_PARTS);
    for index in 0..count {
        let message = at.saturating_add(NEXT_MESSAGE * index);
        match with(message, index).and_then(|length| user::put(message + MESSAGE_LENGTH, length as u32)) {
            Ok(()) if goes_on() => {}
            Ok(()) => return Ok(index + 1),
            Err(error) if index == 0 => return Err(error),
            Err(_) => return Ok(index),
        }
    }
    Ok(count)
}

pub fn sendmmsg(r: &mut Registers) -> Answer {
    let [descriptor, at, count, flags, ..] = r.arguments();
    let (open, socket) = get(descriptor)?;
    for_messages(at, count, |message, _| send_message(&open, &*socket, message, flags as u32), || true)
}

/// As on Linux, the time-out is looked at only after each message.
pub fn recvmmsg(r: &mut Registers) -> Answer {
    /// `MSG_WAITFORONE`: wait only for the first message.
    const FIRST_ONLY: u32 = 0x10000;
    let [descriptor, at, count, flags, timeout, _] = r.arguments();
    let (flags, deadline) = (flags as u32, user::after_timespec(timeout)?);
    let (open, socket) = get(descriptor)?;
    let later = if flags & FIRST_ONLY != 0 { flags | MSG_DONTWAIT } else { flags };
    let receive = |message, index| receive_message(&open, &*socket, message, if index == 0 { flags } else { later });
    let count = for_messages(at, count, receive, || deadline.is_none_or(|deadline| clock::now_ns() < deadline))?;
    if let Some(deadline) = deadline {
        user::put(timeout, clock::timespec(deadline.saturating_sub(clock::now_ns())))?;
    }
    Ok(count)
}
