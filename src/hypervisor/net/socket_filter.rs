//! Filters (classic BPF) for the privileged sockets that a VM's process keeps after it has given up its capabilities.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::libc::{self, BPF_ABS, BPF_LD, c_int, sock_filter};

/// An instruction. A jump skips `jt` of them if its condition holds, and otherwise `jf`.
pub fn step(code: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    sock_filter { code: code as u16, jt, jf, k }
}

/// The instruction that loads a field of the packet.
pub fn load(size: u32, at: u32) -> sock_filter {
    step(BPF_LD | BPF_ABS | size, at, 0, 0)
}

/// Sets an option for which `nix` has no type.
pub fn set_option<T>(socket: BorrowedFd, level: c_int, name: c_int, value: &T) -> io::Result<()> {
    let (value, length) = (std::ptr::from_ref(value).cast(), size_of::<T>() as u32);
    // SAFETY: the socket is open, and the kernel only reads the value.
    Ok(Errno::result(unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, value, length) }).map(drop)?)
}

/// Lets a socket receive only what `steps` pass. That is final, so a guest that takes control of this process cannot
/// read the host's traffic.
pub fn lock(socket: BorrowedFd, steps: &mut [sock_filter]) -> io::Result<()> {
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    set_option(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;
    set_option(socket, libc::SOL_SOCKET, libc::SO_LOCK_FILTER, &1)
}
