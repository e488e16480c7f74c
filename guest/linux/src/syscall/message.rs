//! System calls for socket messages with several buffers and with control data, such as open files.

use alloc::vec::Vec;

use linux_raw_sys::general::O_CLOEXEC;
use linux_raw_sys::net::{
    AF_UNIX, MSG_CMSG_CLOEXEC, MSG_CTRUNC, MSG_DONTWAIT, MSG_PEEK, MSG_TRUNC, SCM_RIGHTS, SOCK_STREAM, SOL_SOCKET,
};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EINVAL, EMSGSIZE, ENOBUFS};
use crate::fs::files::Open;
use crate::memory::user;
use crate::net::address::Address;
use crate::net::datagram::Received;
use crate::net::local::Rights;
use crate::process::descriptors::Files;
use crate::syscall::file;
use crate::syscall::socket::{address, failed, get, of, receive, send, sockaddr, told, when_possible, with_file};

/// Bytes of `struct cmsghdr`: its length, level and type.
const HEADER: u64 = 16;
/// Maximum number of open files in a message.
const MOST_RIGHTS: usize = 253;

/// Maximum size of a message that is sent in one piece.
const MOST_BYTES: usize = 1 << 20;

/// `struct user_msghdr`
#[repr(C)]
#[derive(Clone, Copy)]
struct Message {
    name: u64,
    name_bytes: u32,
    padding: u32,
    vector: u64,
    count: u64,
    control: u64,
    control_bytes: u64,
    flags: u32,
    padding2: u32,
}

pub fn sendmsg(r: &mut Registers) -> Answer {
    let [descriptor, at, flags, ..] = r.arguments();
    send_message(&*get(descriptor)?, at, flags as u32)
}

/// Bytes of `struct mmsghdr`, and the offset of the message's length in it.
const NEXT_MESSAGE: u64 = 64;
const MESSAGE_LENGTH: u64 = 56;

/// Calls `with` for each message until one fails, and returns the number of successful calls.
fn for_messages(at: u64, count: u64, mut with: impl FnMut(u64) -> Answer) -> Answer {
    for index in 0..count.min(1024) {
        let message = at + NEXT_MESSAGE * index;
        match with(message) {
            Ok(length) => user::put(message + MESSAGE_LENGTH, length as u32)?,
            Err(error) if index == 0 => return Err(error),
            Err(_) => return Ok(index),
        }
    }
    Ok(count.min(1024))
}

pub fn sendmmsg(r: &mut Registers) -> Answer {
    let [descriptor, at, count, flags, ..] = r.arguments();
    let open = get(descriptor)?;
    for_messages(at, count, |message| send_message(&open, message, flags as u32))
}

pub fn recvmmsg(r: &mut Registers) -> Answer {
    /// `MSG_WAITFORONE`: wait only for the first message.
    const FIRST_ONLY: u32 = 0x10000;
    let [descriptor, at, count, flags, ..] = r.arguments();
    let open = get(descriptor)?;
    let mut flags = flags as u32;
    for_messages(at, count, |message| {
        let received = receive_message(&open, message, flags)?;
        flags |= if flags & FIRST_ONLY != 0 { MSG_DONTWAIT } else { 0 };
        Ok(received)
    })
}

/// The open files that a program sends: the ones in its control messages.
fn rights(message: &Message) -> Answer<Rights> {
    /// `SCM_CREDENTIALS`: ignored, because the receiver always gets the true credentials.
    const CREDENTIALS: u32 = 2;
    if message.control_bytes > i32::MAX as u64 {
        return Err(ENOBUFS);
    }
    let mut files = Rights::new();
    let mut at = 0;
    while message.control != 0 && at + HEADER <= message.control_bytes {
        let start = message.control + at;
        let (bytes, level, kind): (u64, u32, u32) = user::get(start)?;
        if bytes < HEADER || bytes > message.control_bytes - at {
            return Err(EINVAL);
        }
        match (level, kind) {
            (SOL_SOCKET, SCM_RIGHTS) => {
                for place in (start + HEADER..=start + bytes - 4).step_by(4).take(MOST_RIGHTS + 1) {
                    files.push(Files::get_any(user::get::<u32>(place)?.into())?);
                }
            }
            (SOL_SOCKET, CREDENTIALS) => {}
            (SOL_SOCKET, _) => return Err(EINVAL),
            _ => {}
        }
        at += bytes.next_multiple_of(8);
    }
    if files.len() > MOST_RIGHTS { Err(EINVAL) } else { Ok(files) }
}

fn send_message(open: &Open, at: u64, flags: u32) -> Answer {
    let message: Message = user::get(at)?;
    let to = match message.name {
        0 => None,
        name => Some(with_file(address(name, message.name_bytes.into())?)?),
    };
    let rights = if of(open)?.family == AF_UNIX { rights(&message)? } else { Vec::new() };
    let has_rights = !rights.is_empty();
    if has_rights {
        of(open)?.with_local(|local| local.send_rights(rights)).ok_or(EINVAL)?;
    }
    let sent = send_parts(open, &message, flags, to);
    if has_rights && sent.is_err() {
        of(open)?.with_local(|local| local.take_back_rights());
    }
    sent
}

fn send_parts(open: &Open, message: &Message, flags: u32, to: Option<Address>) -> Answer {
    if of(open)?.kind == SOCK_STREAM {
        return file::each(message.vector, message.count, |start, bytes| send(open, start, bytes, flags, to.clone()));
    }
    // A datagram is one message, even if it has several buffers.
    let parts = user::vector(message.vector, message.count)?;
    if parts.iter().map(|(_, bytes)| bytes).sum::<usize>() > MOST_BYTES {
        return Err(EMSGSIZE);
    }
    let mut whole = Vec::new();
    for (start, bytes) in parts {
        whole.extend_from_slice(user::input(start, bytes)?);
    }
    let sent = when_possible(open, flags, true, || of(open)?.send(&whole, to.clone()));
    sent.map(|length| length as u64).map_err(|error| failed(error, flags))
}

fn receive_parts(open: &Open, message: &Message, mut flags: u32) -> Answer<Received> {
    if of(open)?.kind == SOCK_STREAM {
        let length = file::each(message.vector, message.count, |start, bytes| {
            let received = receive(open, start, bytes, flags)?;
            // Only the first buffer may wait.
            flags |= MSG_DONTWAIT;
            Ok(received.length as u64)
        })?;
        return Ok(Received { length: length as usize, ..Received::default() });
    }
    let parts = user::vector(message.vector, message.count)?;
    let room = parts.iter().map(|(_, bytes)| bytes).sum::<usize>().min(MOST_BYTES);
    let mut whole = alloc::vec![0; room];
    let received = when_possible(open, flags, false, || of(open)?.receive(&mut whole, flags & MSG_PEEK != 0))?;
    let mut left = &whole[..received.length];
    for (start, bytes) in parts {
        left = &left[user::put_bytes(start, bytes, left)?..];
    }
    Ok(received)
}

pub fn recvmsg(r: &mut Registers) -> Answer {
    let [descriptor, at, flags, ..] = r.arguments();
    receive_message(&*get(descriptor)?, at, flags as u32)
}

fn receive_message(open: &Open, at: u64, flags: u32) -> Answer {
    let socket = of(open)?;
    let mut message: Message = user::get(at)?;
    let before = socket.with_local(|local| local.bytes_read()).unwrap_or(0);
    let received = receive_parts(open, &message, flags)?;
    let answer = told(&received, flags);
    message.flags = if received.whole > received.length { MSG_TRUNC } else { 0 };
    if message.name != 0 {
        let bytes = sockaddr(&received.from.unwrap_or_default(), socket.family);
        user::put_bytes(message.name, message.name_bytes as usize, &bytes)?;
        message.name_bytes = bytes.len() as u32;
    }
    let room = core::mem::take(&mut message.control_bytes);
    let rights = socket.with_local(|local| local.receive_rights(before)).flatten().unwrap_or_default();
    if !rights.is_empty() {
        let close_on_exec = if flags & MSG_CMSG_CLOEXEC != 0 { O_CLOEXEC } else { 0 };
        let (sent, most) = (rights.len(), room.saturating_sub(HEADER) as usize / 4);
        // Files for which there is no room in the control data or no free descriptor are closed.
        let taken = rights.into_iter().take(if message.control == 0 { 0 } else { most });
        let descriptors = taken.map_while(|open| Files::current().add_from(0, open, close_on_exec).ok());
        let descriptors: Vec<u64> = descriptors.collect();
        if !descriptors.is_empty() {
            let bytes = HEADER + 4 * descriptors.len() as u64;
            user::put(message.control, (bytes, SOL_SOCKET, SCM_RIGHTS))?;
            for (index, descriptor) in descriptors.iter().enumerate() {
                user::put(message.control + HEADER + 4 * index as u64, *descriptor as u32)?;
            }
            // The length includes the padding before a next control message, if there is room for it.
            message.control_bytes = bytes.next_multiple_of(8).min(room);
        }
        message.flags |= if descriptors.len() < sent { MSG_CTRUNC } else { 0 };
    }
    user::put(at, message)?;
    Ok(answer)
}
