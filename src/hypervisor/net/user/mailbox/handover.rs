//! Passes a [`Mailbox`] from a VM's process to an entry on its host, through a socket without a file.
//!
//! Every user of the host can see the socket's name. So the VM proves itself with a secret that it got in the tunnel.

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, UnixAddr, connect, recvmsg,
    sendmsg, socket,
};

use super::{MEMORY_BYTES, Mailbox};

/// An access beyond the file's end would end a process, so neither end can change its size.
const SEALS: SealFlag = SealFlag::F_SEAL_SHRINK.union(SealFlag::F_SEAL_GROW);
/// The most descriptors that Linux passes in one message.
const MAX_DESCRIPTORS: usize = 253;

/// What an entry tells a VM's process: random bytes for the name of its socket, and the secret.
#[derive(Clone, Copy)]
pub struct Invitation(pub [u8; 24]);

impl Invitation {
    fn name(&self) -> String {
        format!("lockstep-mailbox-{:016x}", u64::from_le_bytes(*self.0.first_chunk().expect("there are more")))
    }

    fn secret(&self) -> &[u8] {
        &self.0[8..]
    }

    /// The VM's part: makes a mailbox, and sends it. This never waits.
    pub fn accept(&self) -> io::Result<Mailbox> {
        let file = File::from(memfd_create("lockstep-mailbox", MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?);
        file.set_len(MEMORY_BYTES as u64)?;
        fcntl(&file, FcntlArg::F_ADD_SEALS(SEALS))?;
        self.send(file)
    }

    fn send(&self, file: File) -> io::Result<Mailbox> {
        let bell =
            socket(AddressFamily::Unix, SockType::Stream, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
        connect(bell.as_raw_fd(), &UnixAddr::new_abstract(self.name().as_bytes())?)?;
        let (secret, files) = ([IoSlice::new(self.secret())], [file.as_raw_fd()]);
        sendmsg::<()>(bell.as_raw_fd(), &secret, &[ControlMessage::ScmRights(&files)], MsgFlags::MSG_NOSIGNAL, None)?;
        Mailbox::map(file, bell.into())
    }
}

/// The entry's part.
pub struct Reception {
    pub invitation: Invitation,
    listener: UnixListener,
}

impl Reception {
    pub fn open() -> io::Result<Self> {
        let mut invitation = Invitation([0; _]);
        #[allow(clippy::disallowed_methods, reason = "no guest sees these numbers")]
        getrandom::fill(&mut invitation.0)?;
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(invitation.name())?)?;
        listener.set_nonblocking(true)?;
        Ok(Reception { invitation, listener })
    }

    /// Takes the mailbox that the VM has sent. Fails if somebody else was first. This never waits.
    pub fn take(self) -> io::Result<Mailbox> {
        let (bell, _) = self.listener.accept()?;
        bell.set_nonblocking(true)?;
        let (mut secret, mut space) = ([0; 16], nix::cmsg_space!([RawFd; MAX_DESCRIPTORS]));
        let mut parts = [IoSliceMut::new(&mut secret)];
        let message = recvmsg::<()>(bell.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;
        let mut files = Vec::new();
        for control in message.cmsgs()? {
            if let ControlMessageOwned::ScmRights(descriptors) = control {
                // SAFETY: the kernel has just made these descriptors for this process.
                files.extend(descriptors.into_iter().map(|descriptor| unsafe { File::from_raw_fd(descriptor) }));
            }
        }
        let file = files.pop().filter(|_| secret == self.invitation.secret()).ok_or(ErrorKind::PermissionDenied)?;
        let seals = SealFlag::from_bits_truncate(fcntl(&file, FcntlArg::F_GET_SEALS)?);
        if !seals.contains(SEALS) || file.metadata()?.len() != MEMORY_BYTES as u64 {
            return Err(ErrorKind::InvalidData.into());
        }
        Mailbox::map(file, bell)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_entry_takes_no_memory_without_the_secret_or_that_can_shrink() {
        let reception = Reception::open().unwrap();
        let mut guessed = reception.invitation;
        guessed.0[23] ^= 1;
        let _sent = guessed.accept().unwrap();
        assert_eq!(reception.take().err().unwrap().kind(), ErrorKind::PermissionDenied);

        let reception = Reception::open().unwrap();
        let unsealed = File::from(memfd_create("unsealed", MFdFlags::MFD_CLOEXEC).unwrap());
        unsealed.set_len(MEMORY_BYTES as u64).unwrap();
        let _sent = reception.invitation.send(unsealed).unwrap();
        assert_eq!(reception.take().err().unwrap().kind(), ErrorKind::InvalidData);
    }
}
