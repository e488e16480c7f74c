//! Gets an IPv4 address from a DHCP server, and renews it (RFC 2131).

use alloc::string::String;
use alloc::vec::Vec;
use core::net::Ipv4Addr;

use smoltcp::wire::{DhcpOpCode, DhcpPacket};

use super::Ip;
use super::output::{EVERYBODY, ethertype};
use super::packet::{Header, Packet, protocol};
use crate::datagram::parse_udp;
use crate::{MILLISECOND, NEVER, SECOND};

const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;
const MAGIC: u32 = 0x6382_5363;
/// The wait after a declined address (RFC 2131, 3.1), and after [`MAX_CONFLICTS`] in a row (RFC 5227, 2.1.1).
const DECLINE_WAIT_NS: u64 = 10 * SECOND;
const RATE_LIMIT_NS: u64 = 60 * SECOND;
const MAX_CONFLICTS: u8 = 10;

/// The kinds of messages.
const DISCOVER: u8 = 1;
const OFFER: u8 = 2;
const REQUEST: u8 = 3;
const DECLINE: u8 = 4;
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
    /// It asks for the address that it had.
    Discovering {
        previous: Option<Ipv4Addr>,
    },
    Requesting {
        address: Ipv4Addr,
        server: Ipv4Addr,
    },
    /// The lease is granted, but another machine may have its address.
    Probing {
        address: Ipv4Addr,
        server: Ipv4Addr,
        since: u64,
        seconds: u32,
    },
    Bound {
        server: Ipv4Addr,
        rebinds: u64,
        expires: u64,
    },
}

pub(crate) struct Client {
    lease: Option<Lease>,
    phase: Phase,
    transaction: u32,
    /// Messages without an answer in this phase.
    attempts: u32,
    /// When to send the next one.
    next: u64,
    /// Addresses that it has declined since its last lease.
    declined: u8,
}

impl Client {
    /// The lease, once it is in use.
    pub fn lease(&self) -> Option<&Lease> {
        self.lease.as_ref().filter(|_| matches!(self.phase, Phase::Bound { .. }))
    }
}

impl Ip {
    pub(crate) fn start_dhcp(&mut self) {
        self.restart_dhcp(self.now);
    }

    fn restart_dhcp(&mut self, next: u64) {
        let transaction = self.secret.random() as u32;
        let phase = Phase::Discovering { previous: self.own_v4() };
        let declined = self.dhcp.as_ref().map_or(0, |client| client.declined);
        self.configure(None, None);
        self.dhcp = Some(Client { lease: None, phase, transaction, attempts: 0, next, declined });
        self.wake_at(next);
    }

    /// Nobody has answered the probes.
    pub(super) fn accept_lease(&mut self) {
        let Some(Client { phase: Phase::Probing { server, since, seconds, .. }, .. }) = self.dhcp else { return };
        self.bind_lease(server, since, seconds);
        if self.lan.is_some() {
            // The router may have just booted. The LAN's own timer announces the address.
            self.solicit_routers();
        } else {
            self.announce_address();
        }
    }

    /// Another machine has answered them.
    pub(super) fn decline_lease(&mut self) {
        let Some(client) = self.dhcp.as_mut().filter(|it| matches!(it.phase, Phase::Probing { .. })) else { return };
        client.declined = client.declined.saturating_add(1);
        let Client { phase, transaction, declined, .. } = *client;
        self.send_dhcp(phase, transaction, Ipv4Addr::UNSPECIFIED);
        self.restart_dhcp(self.now + if declined < MAX_CONFLICTS { DECLINE_WAIT_NS } else { RATE_LIMIT_NS });
    }

    fn bind_lease(&mut self, server: Ipv4Addr, since: u64, seconds: u32) {
        let Some(client) = &mut self.dhcp else { return };
        let Some(Lease { address, prefix, gateway, .. }) = client.lease else { return };
        let eighths = |count: u64| since + u64::from(seconds.max(8)) * (SECOND / 8) * count;
        client.phase = Phase::Bound { server, rebinds: eighths(7), expires: eighths(8) };
        (client.next, client.declined) = (eighths(4), 0);
        self.configure(Some((address, prefix)), gateway);
        self.wake_at(eighths(4));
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
            Phase::Probing { .. } => return,
            // On a LAN, programs wait for the lease.
            Phase::Discovering { .. } if self.lan.is_some() => now + ((500 * MILLISECOND) << attempts.min(4)),
            Phase::Discovering { .. } | Phase::Requesting { .. } => now + ((500 * MILLISECOND) << attempts.min(6)),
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
        let (kind, address, server) = match phase {
            Phase::Discovering { previous } => (DISCOVER, previous, None),
            Phase::Requesting { address, server } => (REQUEST, Some(address), Some(server)),
            Phase::Probing { address, server, .. } => (DECLINE, Some(address), Some(server)),
            Phase::Bound { .. } => (REQUEST, None, None),
        };
        add(option::KIND, &[kind]);
        add(option::CLIENT, &[&[1][..], &self.hardware()].concat());
        if kind != DECLINE {
            add(option::WANTED, &[option::MASK, option::ROUTER, option::NAME_SERVERS, option::DOMAIN]);
            self.lan.iter().for_each(|lan| add(option::HOST_NAME, &lan.settings.name));
        }
        address.iter().for_each(|address| add(option::REQUESTED_ADDRESS, &address.octets()));
        server.iter().for_each(|server| add(option::SERVER, &server.octets()));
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
        let Some(Client { phase, transaction, declined, .. }) = self.dhcp else { return false };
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
        let client = |phase, next, lease| Some(Client { lease, phase, transaction, attempts: 0, next, declined });
        match (value(option::KIND), phase, addresses(option::SERVER).next()) {
            ([OFFER], Phase::Discovering { .. }, Some(server)) if usable => {
                self.dhcp = client(Phase::Requesting { address, server }, self.now, None);
                self.wake_at(self.now);
            }
            // A renewal cannot change the address.
            ([ACK], Phase::Bound { .. }, _) if usable && self.own_v4() != Some(address) => {
                self.restart_dhcp(self.now + SECOND)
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
                let seconds = value(option::LEASE_TIME).first_chunk().map_or(3600, |bytes| u32::from_be_bytes(*bytes));
                let (server, since) = (named.unwrap_or(server), self.now);
                self.dhcp = client(Phase::Probing { address, server, since, seconds }, NEVER, Some(lease));
                match phase {
                    Phase::Bound { .. } => self.bind_lease(server, since, seconds),
                    _ => self.probe(address, since),
                }
            }
            ([NAK], Phase::Requesting { .. } | Phase::Bound { .. }, _) => self.restart_dhcp(self.now + SECOND),
            _ => {}
        }
        true
    }
}
