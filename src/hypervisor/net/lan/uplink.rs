//! The devices through which a guest is on the LAN of one of the host's interfaces.

use std::io;

use lockstep_machine::machine::packets::HEADER;

use super::Interface;
use super::host_link::HostLink;
use super::macvlan::Macvlan;
use super::packet_socket::PacketSocket;

pub struct Uplink {
    pub interface: Interface,
    pub socket: PacketSocket,
    pub host: HostLink,
    macvlan: Macvlan,
}

impl Uplink {
    pub fn open(interface: Interface) -> anyhow::Result<Self> {
        interface.check_foreign_frames()?;
        let (socket, host) = (PacketSocket::open(&interface.name)?, HostLink::open(&interface)?);
        let uplink = Uplink { interface, socket, host, macvlan: Macvlan::prepare() };
        uplink.maintain();
        Ok(uplink)
    }

    /// Does what may wait for the host's kernel.
    pub fn maintain(&self) {
        let name = &self.interface.name;
        self.host.answer_arp(&self.interface);
        self.socket.follow_interface();
        if let Err(error) = self.macvlan.follow(name) {
            tracing::warn!("if this host has containers on {name}, the guest does not reach them: {error:#}");
        }
    }

    pub fn send(&self, packet: &[u8]) -> io::Result<()> {
        if packet[HEADER..].starts_with(&self.interface.mac) {
            self.host.send(packet)
        } else {
            self.macvlan.send(packet, &self.socket)
        }
    }
}
