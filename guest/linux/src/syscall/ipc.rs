//! System calls for POSIX message queues, and for the objects of System V.

use alloc::boxed::Box;
use alloc::rc::Rc;

use linux_raw_sys::general::{CLOCK_REALTIME, O_NONBLOCK, O_RDONLY, O_WRONLY, SIGEV_NONE, SIGEV_SIGNAL, SIGEV_THREAD};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EBADF, EINVAL, EMSGSIZE, ENOTSOCK};
use crate::fs::files::Open;
use crate::ipc::mqueue::{self, Notice, Patience, QueueFile};
use crate::ipc::{messages, semaphores};
use crate::memory::user;
use crate::net::netlink;
use crate::net::socket::Socket;
use crate::process::descriptors::Files;
use crate::syscall::timers::Event;
use crate::{clock, signal};

pub fn semget(r: &mut Registers) -> Answer {
    semaphores::get(r.rdi as u32, r.rsi as u32, r.rdx as u32)
}

pub fn semop(r: &mut Registers) -> Answer {
    semaphores::operate(r.rdi as u32, r.rsi, r.rdx as u32, None)
}

pub fn semtimedop(r: &mut Registers) -> Answer {
    semaphores::operate(r.rdi as u32, r.rsi, r.rdx as u32, user::after_timespec(r.r10)?)
}

pub fn semctl(r: &mut Registers) -> Answer {
    semaphores::control(r.rdi as u32, r.rsi as u32, r.rdx as u32, r.r10)
}

pub fn msgget(r: &mut Registers) -> Answer {
    messages::get(r.rdi as u32, r.rsi as u32)
}

pub fn msgsnd(r: &mut Registers) -> Answer {
    messages::send(r.rdi as u32, r.rsi, r.rdx, r.r10 as u32)
}

pub fn msgrcv(r: &mut Registers) -> Answer {
    messages::receive(r.rdi as u32, r.rsi, r.rdx, r.r10 as i64, r.r8 as u32)
}

pub fn msgctl(r: &mut Registers) -> Answer {
    messages::control(r.rdi as u32, r.rsi as u32, r.rdx)
}

/// `struct mq_attr`: flags, capacity, bytes per message, number of messages, and four unused words.
type QueueAttributes = [u64; 8];

pub fn mq_open(r: &mut Registers) -> Answer {
    let [name, flags, mode, attributes, ..] = r.arguments();
    let sizes = user::get_option::<QueueAttributes>(attributes)?.map(|[_, capacity, bytes, ..]| [capacity, bytes]);
    mqueue::open(user::path(name)?, flags as u32, mode as u32, sizes)
}

pub fn mq_unlink(r: &mut Registers) -> Answer {
    mqueue::unlink(&user::path(r.rdi)?).map(|()| 0)
}

fn queue_file(open: &Open) -> Answer<&QueueFile> {
    open.file.as_any().downcast_ref().ok_or(EBADF)
}

/// The open file and the patience of a call that sends or receives.
fn prepare(r: &Registers, access: u32) -> Answer<(Rc<Open>, Patience)> {
    let deadline =
        (r.r8 != 0).then(|| clock::deadline(CLOCK_REALTIME.into(), user::get_timespec(r.r8)?)).transpose()?;
    let open = Files::get(r.rdi)?;
    open.permit(access)?;
    let patience = open.waits().then_some(deadline);
    Ok((open, patience))
}

pub fn mq_timedsend(r: &mut Registers) -> Answer {
    let [_, text, bytes, priority, ..] = r.arguments();
    let (open, patience) = prepare(r, O_WRONLY)?;
    let QueueFile(queue) = queue_file(&open)?;
    if bytes > queue.message_bytes {
        return Err(EMSGSIZE);
    }
    queue.send(user::input(text, bytes as usize)?, priority as u32, patience).map(|()| 0)
}

pub fn mq_timedreceive(r: &mut Registers) -> Answer {
    let [_, buffer, room, priority_at, ..] = r.arguments();
    let (open, patience) = prepare(r, O_RDONLY)?;
    let (priority, text) = queue_file(&open)?.0.receive(room, patience)?;
    user::put_option(priority_at, priority)?;
    user::put_bytes(buffer, text.len(), &text).map(|bytes| bytes as u64)
}

/// The notice with which a C library starts a thread: a cookie for its netlink socket, whose last byte says why.
fn notice_for_thread(event: Event) -> Answer<Notice> {
    const WOKEN: u8 = 1;
    const REMOVED: u8 = 2;
    let mut cookie = user::input(event.value, 32)?.to_vec();
    let open = Files::get(event.signal.into())?;
    let Socket(socket) = open.file.as_any().downcast_ref().ok_or(ENOTSOCK)?;
    let send = netlink::sender(socket).ok_or(EINVAL)?;
    Ok(Notice::Call(Box::new(move |has_message| {
        cookie[31] = if has_message { WOKEN } else { REMOVED };
        send(cookie);
    })))
}

pub fn mq_notify(r: &mut Registers) -> Answer {
    let notice = |event: Event| match event.kind {
        SIGEV_NONE => Ok(Notice::Nothing),
        SIGEV_THREAD => notice_for_thread(event),
        SIGEV_SIGNAL if event.signal <= signal::LAST => Ok(Notice::Signal(event.signal, event.value)),
        _ => Err(EINVAL),
    };
    let notice = user::get_option(r.rsi)?.map(notice).transpose()?;
    queue_file(&*Files::get(r.rdi)?)?.notify(notice).map(|()| 0)
}

pub fn mq_getsetattr(r: &mut Registers) -> Answer {
    let new = user::get_option::<QueueAttributes>(r.rsi)?.map(|[flags, ..]| flags);
    if new.is_some_and(|flags| flags & !u64::from(O_NONBLOCK) != 0) {
        return Err(EINVAL);
    }
    let open = Files::get(r.rdi)?;
    let (QueueFile(queue), flags) = (queue_file(&open)?, open.flags.get());
    let old = [(flags & O_NONBLOCK).into(), queue.capacity, queue.message_bytes, queue.count(), 0, 0, 0, 0];
    open.flags.set(new.map_or(flags, |new| flags & !O_NONBLOCK | new as u32));
    user::put_option::<QueueAttributes>(r.rdx, old).map(|()| 0)
}
