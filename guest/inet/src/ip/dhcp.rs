//! Gets an IPv4 address from a DHCP server, and renews it (RFC 2131).

use alloc::string::String;
use alloc::vec::Vec;
use core::net::Ipv4Addr;

use smoltcp::wire::{DhcpOpCode, DhcpPacket};

use super::Ip;
use super::output::{EVERYBODY, ethertype};
use super::packet::{Header, Packet, protocol};
use crate::datagram::parse_udp;
use crate::{MILLISECOND, SECOND};

const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;
const MAGIC: u32 = 0x6382_5363;

/// The kinds of messages.
const DISCOVER: u8 = 1;
const OFFER: u8 = 2;
const REQUEST: u8 = 3;
const ACK: u8 = 5;
const NAK: u8 = 6;

mod option {
    pub const MASK: u8 = 1;
    pub const ROUTER: u8 = 3;
    pub const NAME_SERVERS: u8 = 6;
    pub const HOST_NAME: u8 = 12;
    pub const DOMAIN: u8 = 15;
    pub const REQUESTED_ADDRESS: u8 = 50;
    pub const LEASE_TIME: u8 = 51;
    pub const KIND: u8 = 53;
    pub const SERVER: u8 = 54;
    pub const WANTED: u8 = 55;
    pub const CLIENT: u8 = 61;
    pub const END: u8 = 255;
}

/// What a DHCP server has granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The card's address.
    pub address: Ipv4Addr,
    /// The number of leading bits that it shares with its neighbours.
    pub prefix: u8,
    /// The router.
    pub gateway: Option<Ipv4Addr>,
    /// At most three.
    pub name_servers: Vec<Ipv4Addr>,
    /// The domain in which names are searched: only letters, digits, `-` and `.`.
    pub domain: Option<String>,
}

#[derive(Clone, Copy)]
enum Phase {
    Discovering,
    Requesting { address: Ipv4Addr, server: Ipv4Addr },
    Bound { server: Ipv4Addr, rebinds: u64, expires: u64 },
}

pub(crate) struct Client {
    pub lease: Option<Lease>,
    phase: Phase,
    transaction: u32,
    /// Messages without an answer in this phase.
    attempts: u32,
    /// When to send the next one.
    next: u64,
}

impl Ip {
    pub(crate) fn start_dhcp(&mut self) {
        self.restart_dhcp(self.now);
    }

    fn restart_dhcp(&mut self, next: u64) {
        let transaction = self.secret.random() as u32;
        self.configure(None, None);
        self.dhcp = Some(Client { lease: None, phase: Phase::Discovering, transaction, attempts: 0, next });
        self.wake_at(next);
    }

    pub(super) fn expire_dhcp(&mut self) {
        let now = self.now;
        let Some(client) = &mut self.dhcp else { return };
        let Client { phase, attempts, next, .. } = *client;
        if next > now {
            return self.wake_at(next);
        }
        let next = match phase {
            Phase::Requesting { .. } if attempts == 4 => return self.start_dhcp(),
            // After a long pause of the machine, the server gets a chance to renew the lease before connections break.
            Phase::Bound { expires, .. } if expires <= now && attempts >= 3 => return self.start_dhcp(),
            Phase::Bound { expires, .. } => now + (expires.saturating_sub(now) / 4).max(SECOND),
            Phase::Discovering | Phase::Requesting { .. } => now + ((500 * MILLISECOND) << attempts.min(6)),
        };
        (client.attempts, client.next) = (attempts + 1, next);
        let (transaction, own) = (client.transaction, client.lease.as_ref().map(|lease| lease.address));
        self.wake_at(next);
        self.send_dhcp(phase, transaction, own.unwrap_or(Ipv4Addr::UNSPECIFIED));
    }

    fn send_dhcp(&mut self, phase: Phase, transaction: u32, own: Ipv4Addr) {
        let mut message = alloc::vec![0; 240];
        message[..3].copy_from_slice(&[1, 1, 6]);
        message[4..8].copy_from_slice(&transaction.to_be_bytes());
        message[12..16].copy_from_slice(&own.octets());
        message[28..34].copy_from_slice(&self.hardware());
        message[236..].copy_from_slice(&MAGIC.to_be_bytes());
        let mut add = |kind: u8, value: &[u8]| message.extend([kind, value.len() as u8].iter().chain(value));
        add(option::KIND, &[if matches!(phase, Phase::Discovering) { DISCOVER } else { REQUEST }]);
        add(option::CLIENT, &[&[1][..], &self.hardware()].concat());
        add(option::WANTED, &[option::MASK, option::ROUTER, option::NAME_SERVERS, option::DOMAIN]);
        self.lan.iter().for_each(|lan| add(option::HOST_NAME, &lan.settings.name));
        if let Phase::Requesting { address, server } = phase {
            add(option::REQUESTED_ADDRESS, &address.octets());
            add(option::SERVER, &server.octets());
        }
        message.push(option::END);
        // Some servers ignore shorter messages.
        message.resize(message.len().max(300), 0);
        let mut udp = [CLIENT_PORT, SERVER_PORT, 8 + message.len() as u16, 0].map(u16::to_be_bytes).concat();
        udp.extend(message);
        let to = match phase {
            Phase::Bound { server, rebinds, .. } if self.now < rebinds => server,
            _ => Ipv4Addr::BROADCAST,
        };
        let header = Header::new(own.into(), to.into(), protocol::UDP);
        header.fill_checksum(&mut udp, 6);
        if to.is_broadcast() {
            self.send_frame(EVERYBODY, ethertype(header.to), &[&header.to_bytes(udp.len()), &udp]);
        } else {
            // Without a route to the server, the broadcasts will reach it later.
            let _ = self.send(header, &udp);
        }
    }

    /// Returns whether the packet was an answer to this client. It may be sent to an address that is only offered.
    pub(crate) fn receive_dhcp(&mut self, packet: &Packet, checked: bool) -> bool {
        let Some(Client { phase, transaction, .. }) = self.dhcp else { return false };
        let is_for_client = packet.header.protocol == protocol::UDP
            && packet.fragment.is_none()
            && packet.payload.get(2..4) == Some(&CLIENT_PORT.to_be_bytes());
        let udp = is_for_client.then(|| parse_udp(packet, checked)).flatten();
        let Some(message) = udp.and_then(|udp| DhcpPacket::new_checked(udp.payload()).ok()) else { return false };
        if message.opcode() != DhcpOpCode::Reply
            || message.transaction_id() != transaction
            || message.magic_number() != MAGIC
            || message.client_hardware_address().0 != self.hardware()
        {
            return false;
        }
        let value =
            |kind: u8| message.options().find(|option| option.kind == kind).map_or(&[][..], |option| option.data);
        let addresses = |kind: u8| value(kind).as_chunks::<4>().0.iter().map(|octets| Ipv4Addr::from(*octets));
        let address = message.your_ip();
        let usable =
            !(address.is_unspecified() || address.is_loopback() || address.is_multicast() || address.is_broadcast());
        let (phase, next, lease) = match (value(option::KIND), phase, addresses(option::SERVER).next()) {
            ([OFFER], Phase::Discovering, Some(server)) if usable => {
                (Phase::Requesting { address, server }, self.now, None)
            }
            ([ACK], Phase::Requesting { server, .. } | Phase::Bound { server, .. }, named) if usable => {
                let is_name =
                    |name: &&str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
                let domain = core::str::from_utf8(value(option::DOMAIN)).ok().map(|name| name.trim_end_matches('\0'));
                let lease = Lease {
                    address,
                    prefix: addresses(option::MASK).next().map_or(24, |mask| mask.to_bits().leading_ones() as u8),
                    gateway: addresses(option::ROUTER).next().filter(|router| !router.is_unspecified()),
                    name_servers: addresses(option::NAME_SERVERS).filter(|ip| !ip.is_unspecified()).take(3).collect(),
                    domain: domain.filter(|name| !name.is_empty()).filter(is_name).map(String::from),
                };
                self.configure(Some((address, lease.prefix)), lease.gateway);
                let seconds = value(option::LEASE_TIME).first_chunk().map_or(3600, |bytes| u32::from_be_bytes(*bytes));
                let eighths = |count: u64| self.now + u64::from(seconds.max(8)) * (SECOND / 8) * count;
                let server = named.unwrap_or(server);
                (Phase::Bound { server, rebinds: eighths(7), expires: eighths(8) }, eighths(4), Some(lease))
            }
            ([NAK], Phase::Requesting { .. } | Phase::Bound { .. }, _) => {
                self.restart_dhcp(self.now + SECOND);
                return true;
            }
            _ => return true,
        };
        self.dhcp = Some(Client { lease, phase, transaction, attempts: 0, next });
        self.wake_at(next);
        true
    }
}
