//! Connects two processes of one host through a Unix socket without a file. They must have a trusted connection already.
//!
//! Every user of the host can see the socket's name. So the invited process proves itself with a secret, and must use the
//! socket only when the other one has confirmed that it holds its other end.

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};

use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, UnixAddr, connect, recvmsg,
    sendmsg, socket,
};

/// The most descriptors that Linux passes in one message.
const MAX_DESCRIPTORS: usize = 253;

/// Random bytes for the name of a socket, and the secret.
#[derive(Clone, Copy)]
pub struct Invitation(pub [u8; 24]);

impl Invitation {
    /// Release 0.8 uses this name for mailboxes, its only use of invitations.
    fn name(&self) -> String {
        format!("lockstep-mailbox-{:016x}", u64::from_le_bytes(*self.0.first_chunk().expect("there are more")))
    }

    fn secret(&self) -> &[u8] {
        &self.0[8..]
    }

    /// Connects, and passes these files. Neither this call nor the socket ever waits.
    pub fn accept(&self, files: &[RawFd]) -> io::Result<UnixStream> {
        let socket =
            socket(AddressFamily::Unix, SockType::Stream, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
        connect(socket.as_raw_fd(), &UnixAddr::new_abstract(self.name().as_bytes())?)?;
        let (secret, files) = ([IoSlice::new(self.secret())], [ControlMessage::ScmRights(files)]);
        sendmsg::<()>(socket.as_raw_fd(), &secret, &files, MsgFlags::MSG_NOSIGNAL, None)?;
        Ok(socket.into())
    }
}

/// The inviting side.
pub struct Reception {
    /// What the other process needs.
    pub invitation: Invitation,
    listener: UnixListener,
}

impl Reception {
    /// Listens under a new name.
    pub fn open() -> io::Result<Self> {
        let mut invitation = Invitation([0; _]);
        #[allow(clippy::disallowed_methods, reason = "no guest sees these numbers")]
        getrandom::fill(&mut invitation.0)?;
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(invitation.name())?)?;
        listener.set_nonblocking(true)?;
        Ok(Reception { invitation, listener })
    }

    /// Takes the connection and the files of the process that has accepted. Fails if somebody else was first. Neither
    /// this call nor the socket ever waits.
    pub fn take(self) -> io::Result<(UnixStream, Vec<File>)> {
        let (socket, _) = self.listener.accept()?;
        socket.set_nonblocking(true)?;
        let (mut secret, mut space) = ([0; 16], nix::cmsg_space!([RawFd; MAX_DESCRIPTORS]));
        let mut parts = [IoSliceMut::new(&mut secret)];
        let message = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;
        let mut files = Vec::new();
        for control in message.cmsgs()? {
            if let ControlMessageOwned::ScmRights(descriptors) = control {
                // SAFETY: the kernel has just made these descriptors for this process.
                files.extend(descriptors.into_iter().map(|descriptor| unsafe { File::from_raw_fd(descriptor) }));
            }
        }
        if secret == self.invitation.secret() { Ok((socket, files)) } else { Err(ErrorKind::PermissionDenied.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_is_received_without_the_secret() {
        let reception = Reception::open().unwrap();
        let mut guessed = reception.invitation;
        guessed.0[23] ^= 1;
        let _sent = guessed.accept(&[]).unwrap();
        assert_eq!(reception.take().err().unwrap().kind(), ErrorKind::PermissionDenied);
    }
}
