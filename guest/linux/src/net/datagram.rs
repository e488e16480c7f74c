//! Datagrams that a socket receives, from the network and from other sockets of this machine.

use alloc::collections::VecDeque;
use alloc::rc::Weak;
use alloc::vec::Vec;
use core::cell::RefCell;

use linux_raw_sys::general::{POLLIN, POLLOUT};
use smoltcp::iface::SocketHandle;

use crate::errno::{Answer, EAGAIN};
use crate::net;
use crate::net::address::{Address, from_endpoint};
use crate::net::socket::Socket;

/// Maximum number of datagrams in a socket's inbox.
const MOST: usize = 256;
/// The largest UDP datagram.
pub const LARGEST: usize = 65507;

/// The result of a receive call.
#[derive(Debug, Default)]
pub struct Received {
    /// Bytes that were copied.
    pub length: usize,
    /// Bytes of the whole message. For a stream, the same as `length`.
    pub whole: usize,
    /// The sender of a datagram.
    pub from: Option<Address>,
}

impl Received {
    /// The result for a stream.
    pub fn bytes(length: usize) -> Self {
        Received { length, whole: length, from: None }
    }
}

/// Datagrams that a socket has received, and that were not read yet.
#[derive(Default)]
pub struct Datagrams {
    /// The socket of the network stack, if there is a network.
    pub handle: Option<SocketHandle>,
    /// Datagrams from this machine, with their senders.
    inbox: RefCell<VecDeque<(Address, Vec<u8>)>>,
    /// Sockets that wait for room in the inbox.
    blocked: RefCell<Vec<Weak<Socket>>>,
}

impl Datagrams {
    /// Receives a datagram. With `peek`, it stays in the queue.
    pub fn receive(&self, to: &mut [u8], peek: bool) -> Answer<Received> {
        let mut inbox = self.inbox.borrow_mut();
        if let Some((from, bytes)) = if peek { inbox.front().cloned() } else { inbox.pop_front() } {
            drop(inbox);
            for socket in self.blocked.take().iter().filter_map(Weak::upgrade) {
                socket.wake();
            }
            let length = to.len().min(bytes.len());
            to[..length].copy_from_slice(&bytes[..length]);
            return Ok(Received { length, whole: bytes.len(), from: Some(from) });
        }
        let handle = self.handle.ok_or(EAGAIN)?;
        net::udp(handle, |udp| {
            let (bytes, from) = if peek {
                udp.peek().map(|(bytes, from)| (bytes, from.endpoint))
            } else {
                udp.recv().map(|(bytes, from)| (bytes, from.endpoint))
            }
            .map_err(|_| EAGAIN)?;
            let length = to.len().min(bytes.len());
            to[..length].copy_from_slice(&bytes[..length]);
            Ok(Received { length, whole: bytes.len(), from: Some(from_endpoint(Some(from))) })
        })
    }

    /// Adds a datagram from this machine. If there is no room, drops it if `may_lose`, as a network does, and otherwise
    /// fails with EAGAIN.
    pub fn deliver(&self, from: Address, bytes: &[u8], sender: &Weak<Socket>, may_lose: bool) -> Answer<()> {
        let mut inbox = self.inbox.borrow_mut();
        if inbox.len() < MOST {
            inbox.push_back((from, bytes.to_vec()));
            Ok(())
        } else if may_lose {
            Ok(())
        } else {
            self.blocked.borrow_mut().push(sender.clone());
            Err(EAGAIN)
        }
    }

    /// Size of the first datagram from this machine.
    pub fn next_bytes(&self) -> usize {
        self.inbox.borrow().front().map_or(0, |(_, bytes)| bytes.len())
    }

    /// What is possible now, as bits of `poll`.
    pub fn ready(&self) -> u32 {
        let waits = !self.inbox.borrow().is_empty() || self.handle.is_some_and(|h| net::udp(h, |udp| udp.can_recv()));
        POLLOUT | if waits { POLLIN } else { 0 }
    }
}
