//! The messages between the hypervisor and the processes that start its stubs. Nothing here allocates.

use std::os::fd::{FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

/// The most files in a message: the three of a stub, and the socket of its parent.
pub const FILES: usize = 4;

/// A number, and up to [`FILES`] descriptors. A negative answer is an error.
pub struct Message {
    pub value: i64,
    pub files: [Option<OwnedFd>; FILES],
}

/// The control data of a message.
#[repr(C)]
struct Rights {
    header: libc::cmsghdr,
    files: [RawFd; FILES],
}

/// Sends or receives through `call`, which gets the message's header.
fn transfer(value: &mut i64, rights: &mut Rights, call: impl Fn(&mut libc::msghdr) -> isize) -> nix::Result<()> {
    let mut data = libc::iovec { iov_base: std::ptr::from_mut(value).cast(), iov_len: size_of::<i64>() };
    // SAFETY: numbers and null pointers.
    let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
    (header.msg_iov, header.msg_iovlen) = (&raw mut data, 1);
    (header.msg_controllen, header.msg_control) = (rights.header.cmsg_len, std::ptr::from_mut(rights).cast());
    whole(|| call(&mut header))
}

/// Repeats a call that transfers one number until no signal interrupts it.
fn whole(mut call: impl FnMut() -> isize) -> nix::Result<()> {
    loop {
        match Errno::result(call()) {
            Err(Errno::EINTR) => {}
            Ok(8) => return Ok(()),
            result => return result.and(Err(Errno::EPIPE)),
        }
    }
}

fn rights(files: &[RawFd]) -> Rights {
    // SAFETY: numbers only.
    let mut rights: Rights = unsafe { std::mem::zeroed() };
    (rights.header.cmsg_level, rights.header.cmsg_type) = (libc::SOL_SOCKET, libc::SCM_RIGHTS);
    rights.header.cmsg_len = if files.is_empty() { 0 } else { (size_of::<libc::cmsghdr>() + size_of_val(files)) as _ };
    rights.files[..files.len()].copy_from_slice(files);
    rights
}

pub fn send(socket: RawFd, mut value: i64, files: &[RawFd]) -> nix::Result<()> {
    // SAFETY: the header points to data that outlive the call.
    transfer(&mut value, &mut rights(files), |header| unsafe { libc::sendmsg(socket, header, libc::MSG_NOSIGNAL) })
}

pub fn receive(socket: RawFd) -> nix::Result<Message> {
    let (mut value, mut rights) = (0, rights(&[-1; FILES]));
    // SAFETY: as in `send`.
    let call = |header: &mut libc::msghdr| unsafe { libc::recvmsg(socket, header, libc::MSG_CMSG_CLOEXEC) };
    transfer(&mut value, &mut rights, call)?;
    // SAFETY: the kernel has overwritten as many entries as it has opened new descriptors.
    Ok(Message { value, files: rights.files.map(|file| (file >= 0).then(|| unsafe { OwnedFd::from_raw_fd(file) })) })
}

/// Sends a number without files.
pub fn send_number(socket: RawFd, value: i64) -> nix::Result<()> {
    // SAFETY: reads these eight bytes.
    whole(|| unsafe { libc::send(socket, (&raw const value).cast(), size_of::<i64>(), libc::MSG_NOSIGNAL) })
}

pub fn receive_number(socket: RawFd) -> nix::Result<i64> {
    let mut value = 0_i64;
    // SAFETY: writes these eight bytes.
    whole(|| unsafe { libc::recv(socket, (&raw mut value).cast(), size_of::<i64>(), 0) }).map(|()| value)
}

pub fn answered(value: i64) -> nix::Result<i64> {
    if value < 0 { Err(Errno::from_raw(-value as i32)) } else { Ok(value) }
}

pub fn answer(result: nix::Result<i64>) -> i64 {
    result.unwrap_or_else(|error| -(error as i64))
}

pub fn socket_pair() -> nix::Result<(OwnedFd, OwnedFd)> {
    socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)
}
