//! What a unix socket has received and not read yet.

use alloc::collections::VecDeque;
use alloc::rc::Rc;
use alloc::vec::Vec;

use lockstep_heap::TryGrow;

use super::name::{self, Name};
use super::{Identity, Rights};
use crate::errno::{Answer, ENOBUFS};
use crate::net::socket::Received;

/// What a packet costs beyond its bytes.
const OVERHEAD: usize = 256;

/// What one call has sent.
pub struct Packet {
    bytes: Vec<u8>,
    /// How many of them were read.
    read: usize,
    from: Option<Rc<Name>>,
    sender: Identity,
    rights: Option<Rights>,
}

impl Packet {
    /// Takes the `rights` unless it fails.
    pub fn new(data: &[u8], from: Option<Rc<Name>>, sender: Identity, rights: &mut Option<Rights>) -> Answer<Self> {
        let mut bytes = Vec::new();
        bytes.try_grow_exact(data.len()).map_err(|_| ENOBUFS)?;
        bytes.extend_from_slice(data);
        Ok(Packet { bytes, read: 0, from, sender, rights: rights.take() })
    }

    fn address(&self) -> Vec<u8> {
        self.from.as_deref().map(|from| name::address(Some(from))).unwrap_or_default()
    }
}

/// No method drops open files, because that may run code which looks at this inbox.
#[derive(Default)]
pub struct Inbox {
    packets: VecDeque<Packet>,
    /// Unread bytes.
    bytes: usize,
}

impl Inbox {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Is 0 only if there is no packet.
    pub fn memory(&self) -> usize {
        self.bytes + OVERHEAD * self.packets.len()
    }

    pub fn first_length(&self) -> usize {
        self.packets.front().map_or(0, |packet| packet.bytes.len())
    }

    /// The open files in it.
    pub fn rights(&self) -> impl Iterator<Item = &Rights> {
        self.packets.iter().filter_map(|packet| packet.rights.as_ref())
    }

    /// Makes room for one more packet.
    pub fn reserve(&mut self) -> Answer<()> {
        self.packets.try_grow(1).map_err(|_| ENOBUFS)
    }

    pub fn push(&mut self, packet: Packet) {
        self.bytes += packet.bytes.len();
        self.packets.push_back(packet);
    }

    fn pop(&mut self) {
        self.packets.pop_front();
        if self.packets.is_empty() {
            self.packets.shrink_to(4);
        }
    }

    /// Reads the first packet as a message. With `peek`, it stays.
    pub fn take_message(&mut self, to: &mut [u8], peek: bool) -> Option<(Received, Identity)> {
        let packet = self.packets.front_mut()?;
        let rights = if peek { packet.rights.clone() } else { packet.rights.take() };
        let taken = (Received { from: packet.address(), rights, ..Received::copy(&packet.bytes, to) }, packet.sender);
        if !peek {
            self.bytes -= packet.bytes.len();
            self.pop();
        }
        Some(taken)
    }

    /// Reads packets as a stream, up to one with open files. With `one_sender`, also up to one of another sender. With
    /// `peek`, skips that many bytes, and all stay.
    pub fn take_bytes(&mut self, to: &mut [u8], peek: Option<usize>, one_sender: bool) -> Option<(Received, Identity)> {
        let (mut skip, mut taken) = (peek.unwrap_or(0), None);
        for packet in &mut self.packets {
            let rest = &packet.bytes[packet.read..];
            if skip >= rest.len() {
                skip -= rest.len();
                continue;
            }
            let (all, sender) = taken
                .get_or_insert_with(|| (Received { from: packet.address(), ..Received::default() }, packet.sender));
            all.stops = one_sender && *sender != packet.sender;
            if all.stops || all.length == to.len() {
                break;
            }
            let length = Received::copy(&rest[core::mem::take(&mut skip)..], &mut to[all.length..]).length;
            (all.length, all.whole) = (all.length + length, all.length + length);
            all.rights = if peek.is_some() { packet.rights.clone() } else { packet.rights.take() };
            if peek.is_none() {
                packet.read += length;
                self.bytes -= length;
            }
            if all.rights.is_some() {
                all.stops = true;
                break;
            }
        }
        while self.packets.front().is_some_and(|packet| packet.read == packet.bytes.len()) {
            self.pop();
        }
        taken
    }
}
