//! The link between a guest and the host that runs it, since no switch returns a frame to the port from which it came.
//!
//! The guest sees the Ethernet address of the host's interface, as it does from other hosts. The host sees a TUN device,
//! which vanishes with the process. Network managers would take a TAP device for a card, by its type or its address.

use std::io::{self, IoSlice};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixDatagram;

use anyhow::Context;
use lockstep_machine::machine::packets::HEADER;
use nix::libc;
use nix::net::if_::if_nametoindex;

use super::Interface;
use super::netlink::{Netlink, attribute};
use crate::net::tap::Tap;

const ETHERNET: usize = 14;
const IPV4: [u8; 2] = [8, 0];
/// From the Ethernet type to the operation.
const ARP_REQUEST: [u8; 10] = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
const ARP_BYTES: usize = 42;
const MAX_REQUESTS_PER_TURN: usize = 512;

/// Moves the offsets in a virtio-net header: the length of the headers, and the start of the checksum.
fn shift(header: &mut [u8], by: i16) {
    for at in [2, 6] {
        if let offset @ 1.. = u16::from_le_bytes([header[at], header[at + 1]]) {
            header[at..at + 2].copy_from_slice(&offset.saturating_add_signed(by).to_le_bytes());
        }
    }
}

pub struct HostLink {
    pub name: String,
    pub device: Tap,
    /// Takes the guest's ARP requests, and gives the replies.
    pub arp: UnixDatagram,
    /// Its other end.
    responder: UnixDatagram,
    mac: [u8; 6],
}

impl HostLink {
    pub fn open(interface: &Interface) -> anyhow::Result<Self> {
        let name = format!("lslan{}", std::process::id());
        let device = Tap::attach(&name, libc::IFF_TUN)?;
        let mtu = attribute(libc::IFLA_MTU, &u32::from(interface.mtu).to_ne_bytes());
        let index = if_nametoindex(name.as_str())?;
        Netlink::open()?.bring_up(index, &mtu).with_context(|| format!("cannot set up the device {name}"))?;
        let (arp, responder) = UnixDatagram::pair()?;
        arp.set_nonblocking(true).and(responder.set_nonblocking(true))?;
        Ok(HostLink { name, device, arp, responder, mac: interface.mac })
    }

    /// Gives the host a packet of the guest, if it is one of IPv4.
    pub fn send(&self, packet: &[u8]) -> io::Result<()> {
        let (headers, ip) = packet.split_at(HEADER + ETHERNET);
        if headers.ends_with(&IPV4) {
            let mut header: [u8; HEADER] = std::array::from_fn(|at| headers[at]);
            shift(&mut header, -(ETHERNET as i16));
            nix::sys::uio::writev(self.device.file(), &[IoSlice::new(&header), IoSlice::new(ip)])?;
        }
        Ok(())
    }

    /// Reads a packet of the host for the card `guest`, and returns its length: 0 if it is dropped. `None`: there is none.
    pub fn receive(&self, buffer: &mut [u8], guest: [u8; 6]) -> Option<usize> {
        let length = self.device.receive(&mut buffer[ETHERNET..]).ok()??;
        buffer.copy_within(ETHERNET..ETHERNET + HEADER, 0);
        shift(buffer, ETHERNET as i16);
        let frame = &mut buffer[HEADER..];
        frame[..6].copy_from_slice(&guest);
        frame[6..12].copy_from_slice(&self.mac);
        frame[12..ETHERNET].copy_from_slice(&IPV4);
        Some(if frame[ETHERNET] >> 4 == 4 { ETHERNET + length } else { 0 })
    }

    /// Queues a frame for [`answer_arp`](Self::answer_arp) if it asks for an address. Returns whether it has.
    pub fn queue_arp(&self, frame: &[u8]) -> bool {
        let asks = |frame: &&[u8]| frame[12..22] == ARP_REQUEST && frame[28..32] != frame[38..];
        frame.get(..ARP_BYTES).filter(asks).is_some_and(|request| self.arp.send(request).is_ok())
    }

    /// Answers for the addresses that the interface has now. This may wait for the host's kernel.
    pub fn answer_arp(&self, interface: &Interface) {
        let (own, mut request) = (std::cell::LazyCell::new(|| interface.addresses()), [0; ARP_BYTES]);
        for _ in 0..MAX_REQUESTS_PER_TURN {
            let Ok(ARP_BYTES) = self.responder.recv(&mut request) else { return };
            let (sender, target) = (&request[22..32], &request[38..]);
            if own.iter().map(Ipv4Addr::octets).any(|own| own == target) {
                let reply =
                    [&[0; HEADER][..], &sender[..6], &self.mac, &ARP_REQUEST[..9], &[2], &self.mac, target, sender];
                // The guest asks again.
                _ = self.responder.send(&reply.concat());
            }
        }
    }
}
