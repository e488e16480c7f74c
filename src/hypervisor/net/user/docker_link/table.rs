//! Decides whether a packet passes, and under which addresses. Only a container and a VM of one network reach each other,
//! and each only under its own address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use lockstep_machine::machine::packets::HEADER;

use crate::net::user::packet::Ip;

/// So many connections are remembered at least, of those that do not use the expected stand-in.
const REMEMBERED: usize = 1 << 15;

/// A place on the bridge of a Docker network.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "as in Docker")]
pub struct Endpoint {
    pub network: String,
    pub mac: [u8; 6],
    pub ip: Ipv4Addr,
}

/// A container, in one of its networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Container {
    /// Where it is in Docker.
    pub endpoint: Endpoint,
    /// Where guests see it. Each of its networks has another, so that an answer finds its way back.
    pub address: Ipv4Addr,
}

/// A stand-in that runs, in one of its networks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StandIn {
    /// Its name, for messages.
    pub name: String,
    /// Its process.
    pub pid: u32,
    /// Where it is in Docker.
    pub endpoint: Endpoint,
    /// The address of its VM.
    pub vm: Ipv4Addr,
    /// The ports that its service exposes.
    pub ports: BTreeSet<u16>,
}

/// A container's address, the protocol, the container's port and the guest's.
type Connection = (Ipv4Addr, u8, u16, u16);

#[derive(Default)]
pub struct Table {
    /// By the addresses at which guests see them.
    containers: BTreeMap<Ipv4Addr, Endpoint>,
    /// The reverse, by the address in Docker. Two networks of one engine may have the same.
    addresses: BTreeMap<Ipv4Addr, Vec<Ipv4Addr>>,
    /// By VM. One with several services has several in a network.
    stand_ins: BTreeMap<Ipv4Addr, Vec<StandIn>>,
    /// The stand-ins that containers have chosen among those, if their ports suggest others: the newer and the older.
    chosen: [BTreeMap<Connection, Ipv4Addr>; 2],
}

/// Among the stand-ins of a VM in a network, the one that exposes the port, or else the first.
fn expected<'a>(all: &'a [StandIn], network: &str, port: Option<u16>) -> Option<&'a StandIn> {
    let mut there = all.iter().filter(|it| it.endpoint.network == network);
    there.clone().find(|it| port.is_some_and(|port| it.ports.contains(&port))).or(there.next())
}

impl Table {
    pub fn set(&mut self, containers: &[Container], stand_ins: impl Iterator<Item = StandIn>) {
        self.containers = containers.iter().map(|it| (it.address, it.endpoint.clone())).collect();
        (self.addresses, self.stand_ins) = Default::default();
        containers.iter().for_each(|it| self.addresses.entry(it.endpoint.ip).or_default().push(it.address));
        stand_ins.for_each(|it| self.stand_ins.entry(it.vm).or_default().push(it));
    }

    /// For a packet that has arrived at `stand_in`: the address under which its VM gets it.
    pub(crate) fn inbound(&mut self, stand_in: &StandIn, packet: &[u8]) -> Option<Ipv4Addr> {
        let ip = Ip::of(packet).filter(|ip| ip.to == stand_in.endpoint.ip)?;
        let is_sender = |address: &&Ipv4Addr| {
            let Endpoint { network, mac, .. } = &self.containers[address];
            *network == stand_in.endpoint.network && packet[HEADER + 6..HEADER + 12] == *mac
        };
        let address = *self.addresses.get(&ip.from)?.iter().find(is_sender)?;
        let all = self.stand_ins.get(&stand_in.vm)?;
        // In the guest's direction, a flow has the ports the other way round.
        if let Some((own, guests)) = ip.flow().map(|flow| (flow.guest_port, flow.remote.port())) {
            let connection = (address, ip.protocol, own, guests);
            if expected(all, &stand_in.endpoint.network, Some(guests))?.endpoint.ip == ip.to {
                self.chosen.iter_mut().for_each(|chosen| _ = chosen.remove(&connection));
            } else if self.chosen[0].insert(connection, ip.to).is_none() && self.chosen[0].len() == REMEMBERED {
                self.chosen[1] = std::mem::take(&mut self.chosen[0]);
            }
        }
        Some(address)
    }

    /// For a packet of the VM at `vm`: the stand-in that sends it, and its receiver.
    pub(crate) fn outbound(&self, vm: Ipv4Addr, packet: &[u8]) -> Option<(&StandIn, &Endpoint)> {
        let ip = Ip::of(packet).filter(|ip| ip.from == vm)?;
        let (container, all, flow) = (self.containers.get(&ip.to)?, self.stand_ins.get(&vm)?, ip.flow());
        let chosen = flow.and_then(|flow| {
            let connection = (ip.to, ip.protocol, flow.remote.port(), flow.guest_port);
            let chosen = self.chosen.iter().find_map(|chosen| chosen.get(&connection))?;
            all.iter().find(|it| it.endpoint.ip == *chosen && it.endpoint.network == container.network)
        });
        Some((chosen.or_else(|| expected(all, &container.network, flow.map(|flow| flow.guest_port)))?, container))
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddrV4;

    use lockstep_machine::machine::packets::Packets;

    use super::*;
    use crate::net::user::packet::{self, Flow};

    const VMS: [Ipv4Addr; 2] = [Ipv4Addr::new(198, 18, 128, 1), Ipv4Addr::new(198, 18, 128, 2)];

    fn endpoint(network: &str, last: u8) -> Endpoint {
        Endpoint { network: network.into(), mac: [last; 6], ip: Ipv4Addr::new(172, 18, 0, last) }
    }

    fn container(network: &str, last: u8) -> Container {
        Container { endpoint: endpoint(network, last), address: Ipv4Addr::new(198, 18, 64, last) }
    }

    fn stand_in(network: &str, last: u8, vm: usize, port: u16) -> StandIn {
        StandIn { name: String::new(), pid: 0, endpoint: endpoint(network, last), vm: VMS[vm], ports: [port].into() }
    }

    fn packet(mac: u8, from: (Ipv4Addr, u16), to: (Ipv4Addr, u16)) -> Vec<u8> {
        let (mut packets, remote) = (Packets::new(), SocketAddrV4::new(from.0, from.1));
        packet::push_datagram(&mut packets, to.0, Flow { remote, guest_port: to.1 }, b"");
        let mut packet = packets.get(0).unwrap().to_vec();
        packet[HEADER + 6..HEADER + 12].fill(mac);
        packet
    }

    #[test]
    fn only_members_of_one_network_reach_each_other_under_their_own_addresses() {
        let (mut table, [web, db]) = (Table::default(), [stand_in("front", 2, 0, 80), stand_in("back", 3, 1, 80)]);
        let all = [container("front", 4), container("front", 5), container("back", 6)];
        let [proxy, other, job] = &all;
        table.set(&all, [web.clone(), db.clone()].into_iter());
        let mut arrives = |at: &StandIn, mac, from: &Container, to: &StandIn| {
            table.inbound(at, &packet(mac, (from.endpoint.ip, 1), (to.endpoint.ip, 80)))
        };
        assert_eq!([arrives(&web, 4, proxy, &web), arrives(&db, 6, job, &db)], [proxy, job].map(|it| Some(it.address)));
        assert_eq!(arrives(&web, 4, other, &web), None, "it is another's address");
        assert_eq!([arrives(&db, 4, proxy, &db), arrives(&web, 6, job, &web), arrives(&web, 4, proxy, &db)], [None; 3]);
        let leaves = |vm: usize, from: usize, to: &Container| {
            table.outbound(VMS[vm], &packet(0, (VMS[from], 80), (to.address, 1))).map(|it| it.1.clone())
        };
        assert_eq!(leaves(0, 0, proxy), Some(proxy.endpoint.clone()));
        assert_eq!([leaves(0, 0, job), leaves(0, 1, job), leaves(0, 1, proxy)], [None, None, None]);
    }

    #[test]
    fn a_shared_vm_answers_as_the_service_that_was_asked() {
        let (mut table, client) = (Table::default(), container("app", 9));
        let services = [stand_in("app", 2, 0, 80), stand_in("app", 3, 0, 5432)];
        table.set(std::slice::from_ref(&client), services.iter().cloned());
        let sender = |table: &Table, port, clients| {
            table.outbound(VMS[0], &packet(0, (VMS[0], port), (client.address, clients))).unwrap().0.endpoint.mac[0]
        };
        let ask = |table: &mut Table, service: usize, port, clients| {
            let packet = packet(9, (client.endpoint.ip, clients), (services[service].endpoint.ip, port));
            table.inbound(&services[service], &packet).unwrap();
        };
        assert_eq!([sender(&table, 5432, 1), sender(&table, 9000, 1)], [3, 2]);
        ask(&mut table, 1, 9000, 1);
        ask(&mut table, 0, 9000, 2);
        assert_eq!([sender(&table, 9000, 1), sender(&table, 9000, 2)], [3, 2]);
        ask(&mut table, 0, 9000, 1);
        assert_eq!(sender(&table, 9000, 1), 2);
        (0..=u16::MAX).for_each(|clients| ask(&mut table, 1, 80, clients));
        assert!(table.chosen.iter().all(|chosen| chosen.len() <= REMEMBERED) && sender(&table, 80, u16::MAX) == 3);
    }
}
