//! Asks the LAN with ARP probes (RFC 5227), which change no neighbour's table. They never use the guest's Ethernet
//! address, or a switch would send its traffic here.

use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::{bail, ensure};
use lockstep_machine::machine::packets::{HEADER, Packets};
use lockstep_machine::os::clock::boot_clock_ns;
use nix::poll::{PollFd, PollFlags, poll};

use super::interface::{ALTERNATIVES, Interface, address_of, table};
use super::macvlan::{self, Macvlan};
use super::packet_socket::PacketSocket;
use crate::net::announce;

const ATTEMPTS: usize = 3;
/// The wait after each. A device on Wi-Fi sleeps for 0.1 to 0.3 s.
const TIMEOUT: Duration = Duration::from_millis(300);
const MAX_WITNESSES: usize = 4;

/// Whether another machine has sent this ARP reply in the name of `guest`. Two guests with one IP address have the same
/// Ethernet address by default, so a reply that also comes from it is a conflict.
fn is_repeated(reply: &[u8; 42], guest: [u8; 6]) -> bool {
    reply[22..28] == guest && reply[6..12] != guest
}

impl Interface {
    /// A second Ethernet address of this host.
    fn foreign_mac(&self) -> [u8; 6] {
        let [a, b, c, d, e, ..] = xxhash_rust::xxh3::xxh3_64(&self.mac).to_le_bytes();
        [0x0a, a, b, c, d, e]
    }

    /// The Ethernet address of one of the `targets`, if it answers a probe from `mac`. What others answer in the name of
    /// `guest` does not count.
    fn ask(&self, mac: [u8; 6], targets: &[Ipv4Addr], guest: Option<[u8; 6]>) -> anyhow::Result<Option<[u8; 6]>> {
        let (socket, mut probes, mut buffer) = (PacketSocket::open(&self.name)?, Packets::new(), [0; 256]);
        socket.listen_as(mac)?;
        let macvlan = macvlan::has_children(&self.name).then(Macvlan::prepare);
        // The guest's own link reports a failure.
        let macvlan = macvlan.filter(|macvlan| macvlan.follow(&self.name).is_ok());
        let send = |probe: &[u8]| macvlan.as_ref().map_or_else(|| socket.send(probe), |it| it.send(probe, &socket));
        targets.iter().for_each(|target| announce::push_probe(&mut probes, mac, *target));
        for _ in 0..ATTEMPTS {
            // A filter of this host itself makes this fail.
            probes.iter().for_each(|probe| _ = send(probe));
            let end_ns = boot_clock_ns() + TIMEOUT.as_nanos() as u64;
            while let left_ms @ 1.. = end_ns.saturating_sub(boot_clock_ns()) / 1_000_000 {
                _ = poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], left_ms as u16);
                let length = socket.receive(&mut buffer).unwrap_or(0);
                let frame = buffer.get(HEADER..length).and_then(<[u8]>::first_chunk::<42>);
                let reply = frame.filter(|frame| frame[12..14] == [8, 6] && frame[20..22] == [0, 2]);
                let reply = reply.filter(|reply| guest.is_none_or(|guest| !is_repeated(reply, guest)));
                if let Some(reply) = reply.filter(|reply| targets.iter().any(|target| reply[28..32] == target.octets()))
                {
                    return Ok(reply[22..].first_chunk().copied());
                }
            }
        }
        Ok(None)
    }

    /// Fails if neighbours answer this host's own Ethernet address, but no other.
    pub(super) fn check_foreign_frames(&self) -> anyhow::Result<()> {
        let neighbours = table("arp").into_iter().filter_map(|words| match &words[..] {
            [ip, _, flags, _, _, name] if *name == self.name && flags != "0x0" => ip.parse().ok(),
            _ => None,
        });
        let witnesses = Vec::from_iter(self.gateway.into_iter().chain(neighbours).take(MAX_WITNESSES));
        let answers = |mac| self.ask(mac, &witnesses, None).map(|answer| answer.is_some());
        ensure!(
            witnesses.is_empty() || answers(self.foreign_mac())? || !answers(self.mac)? || answers(self.foreign_mac())?,
            "the network of {} filters MAC addresses, as clouds and some hypervisors do: allow other ones there, \
             {ALTERNATIVES}",
            self.name
        );
        Ok(())
    }

    /// Fails if this host or another machine has this address.
    /// `guest` is the guest's Ethernet address, which routers may remember from its last boot.
    pub fn check_free(&self, ip: Ipv4Addr, guest: Option<[u8; 6]>) -> anyhow::Result<()> {
        let is_own = nix::ifaddrs::getifaddrs()?.any(|entry| address_of(&entry).is_some_and(|(own, _)| own == ip));
        ensure!(!is_own, "the address {ip} is in use by this host");
        if let Some(mac) = self.ask(self.foreign_mac(), &[ip], guest)? {
            bail!("the address {ip} is in use by {}", mac.map(|byte| format!("{byte:02x}")).join(":"));
        }
        Ok(())
    }
}
