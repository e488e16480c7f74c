//! The link of the guest's network card, a [TAP device](super::tap) or a [stream
//! socket](super::socket), with one interface. No function here blocks.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use lockstep_machine::machine::packets::{Offloads, Packets};

use super::socket::{Socket, SocketError};
use super::spec::Backend;
use super::tap::{self, Tap, TapError};

/// Why the link cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The TAP device cannot be opened.
    #[error(transparent)]
    Tap(#[from] TapError),
    /// The TAP device was removed.
    #[error("the TAP device is gone")]
    TapGone(#[source] io::Error),
    /// User-mode networking has no link.
    #[error("user-mode networking has no link")]
    Absent,
    /// The socket failed.
    #[error(transparent)]
    Socket(#[from] SocketError),
}

/// The result of sending.
#[derive(Debug)]
pub enum Sent {
    /// So many packets were sent; at least one.
    Left(usize),
    /// The other end accepts nothing now.
    Full,
    /// The other end did not accept the first packet.
    Refused,
}

/// A file descriptor to wait for while the link is full or empty. It keeps the file open.
#[derive(Clone)]
pub enum Handle {
    /// Of a TAP device.
    Tap(Arc<File>),
    /// Of a socket.
    Socket(Arc<UnixStream>),
}

impl AsRawFd for Handle {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            Handle::Tap(file) => file.as_raw_fd(),
            Handle::Socket(stream) => stream.as_raw_fd(),
        }
    }
}

/// What a port needs of a [`Link`], whose methods these are. A [LAN](super::lan) has them too.
pub(super) trait Medium: Send {
    fn handle(&self) -> Handle;
    fn receive(&mut self, packets: &mut Packets, most: usize) -> Result<bool, LinkError>;
    fn send(&mut self, packets: &Packets, from: usize) -> Result<Sent, LinkError>;

    fn set_offloads(&self, _: Offloads) -> io::Result<()> {
        Ok(())
    }

    fn is_within_a_packet(&self) -> bool {
        false
    }
}

impl Medium for Link {
    fn handle(&self) -> Handle {
        self.handle()
    }

    fn receive(&mut self, packets: &mut Packets, most: usize) -> Result<bool, LinkError> {
        self.receive(packets, most)
    }

    fn send(&mut self, packets: &Packets, from: usize) -> Result<Sent, LinkError> {
        self.send(packets, from)
    }

    fn set_offloads(&self, offloads: Offloads) -> io::Result<()> {
        self.set_offloads(offloads)
    }

    fn is_within_a_packet(&self) -> bool {
        self.is_within_a_packet()
    }
}

/// An open link.
pub enum Link {
    /// A TAP device, and a buffer for its longest frame.
    Tap(Tap, Box<[u8]>),
    /// A stream socket.
    Socket(Socket),
}

impl Link {
    /// Opens the link.
    pub fn open(backend: &Backend) -> Result<Self, LinkError> {
        Ok(match backend {
            Backend::Tap(name) => Link::Tap(Tap::open(name)?, vec![0; Packets::MAX_PACKET].into_boxed_slice()),
            Backend::Socket(path) => Link::Socket(Socket::connect(path)?),
            Backend::User => return Err(LinkError::Absent),
        })
    }

    /// The file descriptor to wait for.
    pub fn handle(&self) -> Handle {
        match self {
            Link::Tap(tap, _) => Handle::Tap(tap.file()),
            Link::Socket(socket) => Handle::Socket(socket.stream()),
        }
    }

    /// Tells the TAP device which offloads the guest's driver accepts for received frames. Frames from a socket are
    /// always complete.
    pub(crate) fn set_offloads(&self, offloads: Offloads) -> io::Result<()> {
        match self {
            Link::Tap(tap, _) => tap.set_offloads(offloads),
            Link::Socket(_) => Ok(()),
        }
    }

    /// Adds received packets to `packets`, up to `most` in total. `false`: no more are available now.
    pub fn receive(&mut self, packets: &mut Packets, most: usize) -> Result<bool, LinkError> {
        match self {
            Link::Tap(tap, buffer) => {
                while packets.len() < most && packets.has_room(buffer.len()) {
                    match tap.receive_into(packets, buffer) {
                        Ok(true) => {}
                        Ok(false) => return Ok(false),
                        Err(error) if tap::is_gone(&error) => return Err(LinkError::TapGone(error)),
                        // The interface is down.
                        Err(_) => return Ok(false),
                    }
                }
                Ok(true)
            }
            Link::Socket(socket) => Ok(socket.receive(packets, most)?),
        }
    }

    /// Sends packets from number `from` on. It may send only some of them; call it again for the rest.
    pub fn send(&mut self, packets: &Packets, from: usize) -> Result<Sent, LinkError> {
        match self {
            Link::Tap(tap, _) => match packets.get(from).map(|packet| tap.send(packet)) {
                Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => Ok(Sent::Full),
                Some(Err(error)) if tap::is_gone(&error) => Err(LinkError::TapGone(error)),
                // The interface is down.
                Some(Err(_)) => Ok(Sent::Refused),
                Some(Ok(())) | None => Ok(Sent::Left(1)),
            },
            Link::Socket(socket) => match socket.send(packets, from)? {
                0 => Ok(Sent::Full),
                count => Ok(Sent::Left(count)),
            },
        }
    }

    /// Whether a packet has been sent in part, so that its rest must be sent next.
    pub(crate) fn is_within_a_packet(&self) -> bool {
        match self {
            Link::Tap(..) => false,
            Link::Socket(socket) => socket.in_a_frame(),
        }
    }
}
