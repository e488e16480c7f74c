//! Reads a socket without a second call that only finds it empty. A short read does not prove that, because Linux also
//! ends a read at urgent data. But with each read it can tell how many bytes are left.

use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;

use nix::libc;
use tokio::io::Interest;
use tokio::net::TcpStream;

/// A control message with one integer.
#[repr(C)]
struct Unread {
    header: libc::cmsghdr,
    bytes: libc::c_int,
}

/// If this fails, [`read`] takes more calls.
pub fn ask_for_unread_bytes(stream: &TcpStream) {
    let (on, length): (libc::c_int, _) = (1, size_of::<libc::c_int>() as libc::socklen_t);
    // SAFETY: the kernel reads `length` bytes, which `on` has.
    unsafe { libc::setsockopt(stream.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INQ, (&raw const on).cast(), length) };
}

/// Like [`TcpStream::try_read`].
pub fn read(stream: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
    let mut last = None;
    let result = stream.try_io(Interest::READABLE, || match receive(stream, buffer)? {
        (length @ 1.., true) => {
            last = Some(length);
            // The runtime now waits for new data.
            Err(ErrorKind::WouldBlock.into())
        }
        (length, _) => Ok(length),
    });
    last.map_or(result, Ok)
}

/// Returns how many bytes it has read, and whether it is certain that neither more nor the stream's end have arrived.
fn receive(stream: &TcpStream, buffer: &mut [u8]) -> io::Result<(usize, bool)> {
    let mut data = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // SAFETY: both have only integers and pointers, for which zero is valid.
    let (mut message, mut unread) = unsafe { std::mem::zeroed::<(libc::msghdr, Unread)>() };
    (message.msg_iov, message.msg_iovlen) = (&raw mut data, 1);
    (message.msg_control, message.msg_controllen) = ((&raw mut unread).cast(), size_of::<Unread>() as _);
    // SAFETY: the message points to `buffer` and `unread`, with their lengths.
    let length = unsafe { libc::recvmsg(stream.as_raw_fd(), &raw mut message, 0) };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;
    Ok((length, unread.header.cmsg_type == libc::TCP_CM_INQ && unread.bytes == 0))
}
