//! The network devices as programs see them: `lo` and, with a card, `eth0`.

use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr};

use linux_raw_sys::general::CAP_NET_ADMIN;
use linux_raw_sys::ioctl::{
    SIOCDARP, SIOCGARP, SIOCGIFADDR, SIOCGIFBRDADDR, SIOCGIFCONF, SIOCGIFDSTADDR, SIOCGIFFLAGS, SIOCGIFHWADDR,
    SIOCGIFINDEX, SIOCGIFMAP, SIOCGIFMETRIC, SIOCGIFMTU, SIOCGIFNAME, SIOCGIFNETMASK, SIOCGIFTXQLEN, SIOCSARP,
    SIOCSIFFLAGS,
};
use linux_raw_sys::net::AF_INET;
use linux_raw_sys::netlink::{IFA_F_DEPRECATED, IFA_F_PERMANENT};
use lockstep_inet::{Address, Counters, Device, Endpoint, Hop, LOOPBACK_MTU};

use super::ethtool;
use super::internet::address;
use super::network::{call, inspect};
use crate::errno::{Answer, EADDRNOTAVAIL, EINVAL, ENETUNREACH, ENODEV, ENOTTY, ENXIO, EOPNOTSUPP, EPFNOSUPPORT};
use crate::memory::user;
use crate::process::credentials;

/// The packets that may wait for a device, for programs that ask.
pub const QUEUE_LENGTH: u32 = 1000;

const SIOCETHTOOL: u32 = 0x8946;

/// A device with its addresses.
pub struct Interface {
    pub device: Device,
    /// `ARPHRD_…`
    pub kind: u16,
    /// `IFF_…`
    pub flags: u32,
    pub hardware: [u8; 6],
    pub mtu: u32,
    pub addresses: Vec<Address>,
    pub counters: Counters,
}

/// A route of the card.
pub struct Route {
    pub network: IpAddr,
    pub prefix: u8,
    pub gateway: Option<IpAddr>,
    /// The machine's address in that network.
    pub source: Option<IpAddr>,
}

pub fn index(device: Device) -> u32 {
    device as u32 + 1
}

pub fn name(device: Device) -> &'static str {
    ["lo", "eth0"][device as usize]
}

pub fn all() -> Vec<Interface> {
    inspect(|stack| {
        let own = Interface {
            device: Device::Loopback,
            kind: 772,
            flags: 0x1_0049, // up, loopback, running, has a link
            hardware: [0; 6],
            mtu: LOOPBACK_MTU as u32,
            addresses: Address::LOOPBACK.to_vec(),
            counters: stack.counters(Device::Loopback),
        };
        let card = stack.interface().map(|interface| Interface {
            device: Device::Card,
            kind: 1,
            flags: 0x1_1043, // up, broadcast, running, multicast, has a link
            hardware: interface.card.hardware,
            mtu: stack.lan().map_or(interface.card.mtu, |lan| lan.mtu) as u32,
            addresses: interface.addresses.clone(),
            counters: stack.counters(Device::Card),
        });
        [own].into_iter().chain(card).collect()
    })
}

pub fn named(wanted: &[u8]) -> Answer<Interface> {
    all().into_iter().find(|one| name(one.device).as_bytes() == wanted).ok_or(ENODEV)
}

pub fn numbered(wanted: i32) -> Answer<Interface> {
    all().into_iter().find(|one| index(one.device) == wanted as u32).ok_or(ENODEV)
}

/// The device with this index, or `None` for 0.
pub fn chosen(index: i32) -> Answer<Option<Device>> {
    (index != 0).then(|| numbered(index).map(|one| one.device)).transpose()
}

/// The card's routes.
pub fn routes() -> Vec<Route> {
    let Some(card) = inspect(|stack| stack.interface().cloned()) else { return Vec::new() };
    let default = card.gateway.map(|ip| Route { network: mask(0), prefix: 0, gateway: Some(ip.into()), source: None });
    // An address from a router does not imply a route (RFC 5942).
    let has_route = |own: &&Address| !matches!(own.ip, IpAddr::V6(ip) if !ip.is_unicast_link_local());
    let direct = card.addresses.iter().filter(has_route).map(|address| Route {
        network: address.network(),
        prefix: address.prefix,
        gateway: None,
        source: Some(address.ip),
    });
    let mut advertised = inspect(|stack| stack.advertised_routes().to_vec());
    advertised.sort_by_key(|route| -route.preference);
    let advertised = advertised.into_iter().map(|route| Route {
        network: route.network.ip,
        prefix: route.network.prefix,
        gateway: route.router.map(IpAddr::V6),
        source: None,
    });
    default.into_iter().chain(direct).chain(advertised).collect()
}

/// The `IFA_F_…` of one of the machine's addresses.
pub fn address_flags(address: &Address) -> u8 {
    let [preferred_s, valid_s] = inspect(|stack| stack.lifetimes(address));
    let flag = |is_set: bool, flag: u32| if is_set { flag as u8 } else { 0 };
    flag(valid_s == u32::MAX, IFA_F_PERMANENT) | flag(preferred_s == 0, IFA_F_DEPRECATED)
}

/// The mask of an IPv4 network.
pub fn mask(prefix: u8) -> IpAddr {
    Address { ip: Ipv4Addr::BROADCAST.into(), prefix, expires_ns: 0 }.network()
}

impl Interface {
    fn v4(&self) -> Answer<&Address> {
        self.addresses.iter().find(|address| address.ip.is_ipv4()).ok_or(EADDRNOTAVAIL)
    }

    /// The broadcast address that goes with one of its addresses.
    pub fn broadcast(&self, address: &Address) -> Option<IpAddr> {
        address.broadcast().filter(|_| self.device == Device::Card).map(IpAddr::V4)
    }

    /// Sets the flags in `mask`. Scripts bring up devices that are up already; nothing else is possible.
    pub fn set_flags(&self, flags: u32, mask: u32) -> Answer<()> {
        if (self.flags ^ flags) & mask == 0 { Ok(()) } else { Err(EOPNOTSUPP) }
    }

    /// A `struct ifreq` with its name and a value.
    fn entry(&self, value: &[u8]) -> [u8; ENTRY] {
        let (mut entry, name) = ([0; ENTRY], name(self.device));
        entry[..name.len()].copy_from_slice(name.as_bytes());
        entry[NAME..NAME + value.len()].copy_from_slice(value);
        entry
    }
}

/// Bytes of `struct ifreq`, and of the name with which it begins.
const ENTRY: usize = 40;
const NAME: usize = 16;

fn until_zero(name: &[u8]) -> &[u8] {
    name.split(|&byte| byte == 0).next().unwrap_or_default()
}

/// The flags of a neighbour whose hardware address is known, and is permanent.
const ATF_COM: u8 = 2;
const ATF_PERM: u8 = 4;

/// The `ATF_…` of a neighbour.
pub fn neighbour_flags(ip: IpAddr, hardware: Option<[u8; 6]>) -> u8 {
    if inspect(|stack| stack.is_permanent_neighbour(ip)) { ATF_COM | ATF_PERM } else { hardware.map_or(0, |_| ATF_COM) }
}

/// The requests of arp(7). A DHCP server sets an entry to reach a client that cannot answer ARP yet.
fn control_neighbour(request: u32, argument: u64) -> Answer<()> {
    /// The offsets in `struct arpreq`.
    const HARDWARE: usize = 16;
    const FLAGS: usize = 32;
    const DEVICE: usize = 52;
    if request != SIOCGARP {
        credentials::require(CAP_NET_ADMIN)?;
    }
    let mut entry: [u8; DEVICE + NAME] = user::get(argument)?;
    if entry[..2] != [AF_INET as u8, 0] {
        return Err(EPFNOSUPPORT);
    }
    let (ip, flags) = (address::read(AF_INET, &entry[..HARDWARE])?.ip, entry[FLAGS]);
    let is_on_link = || inspect(|stack| stack.route(ip)).is_ok_and(|route| route.hop == Hop::Neighbour(ip));
    let device = match until_zero(&entry[DEVICE..]) {
        [] if request == SIOCGARP => return Err(ENODEV),
        [] if is_on_link() => Device::Card,
        [] => return Err(ENETUNREACH),
        name => named(name)?.device,
    };
    // There is no proxy ARP.
    if device != Device::Card || flags & !(ATF_COM | ATF_PERM) != 0 {
        return Err(EOPNOTSUPP);
    }
    if request == SIOCSARP {
        if flags == 0 || !matches!(entry[HARDWARE..], [0 | 1, 0, ..]) {
            return Err(EINVAL);
        }
        let hardware = core::array::from_fn(|index| entry[HARDWARE + 2 + index]);
        call(|stack| stack.set_neighbour(ip, hardware, flags & ATF_PERM != 0));
        return Ok(());
    }
    let (_, hardware) = inspect(|stack| stack.neighbours().find(|(other, _)| *other == ip)).ok_or(ENXIO)?;
    if request == SIOCDARP {
        call(|stack| stack.forget_neighbour(ip));
        return Ok(());
    }
    entry[HARDWARE..][..8].copy_from_slice(&[&[1, 0][..], &hardware.unwrap_or_default()].concat());
    entry[FLAGS] = neighbour_flags(ip, hardware);
    user::put(argument, entry)
}

/// `ioctl` of a socket.
pub fn control(request: u32, argument: u64) -> Answer {
    fn sockaddr(ip: IpAddr) -> Vec<u8> {
        address::write(AF_INET, Endpoint { ip, port: 0 })
    }
    let value: fn(&Interface) -> Answer<Vec<u8>> = match request {
        SIOCSARP | SIOCGARP | SIOCDARP => return control_neighbour(request, argument).map(|()| 0),
        SIOCETHTOOL => {
            let (name, at): ([u8; NAME], u64) = user::get(argument)?;
            return ethtool::answer(named(until_zero(&name))?.device, at).map(|()| 0);
        }
        SIOCGIFCONF => {
            let (room, to): (u64, u64) = user::get(argument)?;
            let entries = all().into_iter().filter_map(|one| Some(one.entry(&sockaddr(one.v4().ok()?.ip))));
            let bytes: Vec<u8> = entries.flatten().collect();
            let told =
                if to == 0 { bytes.len() } else { user::put_bytes(to, room as u32 as usize / ENTRY * ENTRY, &bytes)? };
            return user::put(argument, told as u32).map(|()| 0);
        }
        SIOCGIFNAME | SIOCGIFINDEX => |one| Ok(index(one.device).to_le_bytes().to_vec()),
        SIOCGIFFLAGS | SIOCSIFFLAGS => |one| Ok((one.flags as u16).to_le_bytes().to_vec()),
        SIOCGIFMTU => |one| Ok(one.mtu.to_le_bytes().to_vec()),
        SIOCGIFTXQLEN => |_| Ok(QUEUE_LENGTH.to_le_bytes().to_vec()),
        SIOCGIFMETRIC | SIOCGIFMAP => |_| Ok(Vec::new()),
        SIOCGIFHWADDR => |one| Ok([&one.kind.to_le_bytes()[..], &one.hardware].concat()),
        SIOCGIFADDR | SIOCGIFDSTADDR => |one| Ok(sockaddr(one.v4()?.ip)),
        SIOCGIFNETMASK => |one| Ok(sockaddr(mask(one.v4()?.prefix))),
        SIOCGIFBRDADDR => |one| Ok(sockaddr(one.broadcast(one.v4()?).unwrap_or(mask(0)))),
        _ => return Err(ENOTTY),
    };
    let (name, number): ([u8; NAME], i32) = (user::get(argument)?, user::get(argument + NAME as u64)?);
    let one = match request {
        SIOCGIFNAME => numbered(number)?,
        _ => named(until_zero(&name))?,
    };
    if request == SIOCSIFFLAGS {
        return one.set_flags(number as u32, 0xffff).map(|()| 0);
    }
    user::put(argument, one.entry(&value(&one)?)).map(|()| 0)
}
