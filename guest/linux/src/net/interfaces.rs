//! The network interfaces for programs, through `ioctl` and netlink sockets: the loopback interface and, with a
//! network, `eth0`.

use alloc::vec::Vec;
use core::net::Ipv6Addr;

use linux_raw_sys::ioctl::{
    SIOCGIFADDR, SIOCGIFBRDADDR, SIOCGIFCONF, SIOCGIFFLAGS, SIOCGIFHWADDR, SIOCGIFINDEX, SIOCGIFMTU, SIOCGIFNAME,
    SIOCGIFNETMASK,
};
use linux_raw_sys::net::{AF_INET, AF_INET6};
use linux_raw_sys::netlink::{
    IFA_ADDRESS, IFA_BROADCAST, IFA_LABEL, IFA_LOCAL, IFLA_ADDRESS, IFLA_BROADCAST, IFLA_IFNAME, IFLA_MTU, NLM_F_DUMP,
    NLM_F_MULTI, NLMSG_DONE, NLMSG_ERROR, RTM_GETADDR, RTM_GETLINK, RTM_NEWADDR, RTM_NEWLINK,
};

use smoltcp::wire::IpCidr;

use crate::errno::{Answer, EADDRNOTAVAIL, ENODEV, ENOTTY, EOPNOTSUPP, Errno};
use crate::memory::user;
use crate::net;

struct Interface {
    index: u32,
    name: &'static str,
    /// `ARPHRD_…`
    kind: u16,
    /// `IFF_…`
    flags: u32,
    hardware: [u8; 6],
    bytes: u32,
    address: Option<[u8; 4]>,
    prefix: u8,
    /// IPv6 addresses with their prefix lengths.
    v6: Vec<(Ipv6Addr, u8)>,
}

fn all() -> Vec<Interface> {
    let own = Interface {
        index: 1,
        name: "lo",
        kind: 772,
        flags: 0x49, // up, loopback, running
        hardware: [0; 6],
        bytes: 65536,
        address: Some([127, 0, 0, 1]),
        prefix: 8,
        v6: alloc::vec![(Ipv6Addr::LOCALHOST, 128)],
    };
    let card = net::card().map(|(hardware, networks)| {
        let v4 = networks.iter().find_map(|network| match network {
            IpCidr::Ipv4(network) => Some((network.address().octets(), network.prefix_len())),
            IpCidr::Ipv6(_) => None,
        });
        let v6 = networks.iter().filter_map(|network| match network {
            IpCidr::Ipv6(network) => Some((network.address(), network.prefix_len())),
            IpCidr::Ipv4(_) => None,
        });
        Interface {
            index: 2,
            name: "eth0",
            kind: 1,
            flags: 0x1043, // up, broadcast, running, multicast
            hardware,
            bytes: 1500,
            address: v4.map(|(address, _)| address),
            prefix: v4.map_or(0, |(_, prefix)| prefix),
            v6: v6.collect(),
        }
    });
    [own].into_iter().chain(card).collect()
}

impl Interface {
    fn mask(&self) -> [u8; 4] {
        u32::MAX.checked_shl(32 - u32::from(self.prefix)).unwrap_or(0).to_be_bytes()
    }

    fn broadcast(&self) -> Option<[u8; 4]> {
        let (address, mask) = (self.address.filter(|_| self.index != 1)?, self.mask());
        Some(core::array::from_fn(|at| address[at] | !mask[at]))
    }
}

/// `ioctl` of a socket.
pub fn control(request: u32, argument: u64) -> Answer {
    /// `struct ifreq`: a name, and a value.
    const NAME: usize = 16;
    const ENTRY: usize = 40;
    let named = |name: &str| {
        let mut entry = [0; ENTRY];
        entry[..name.len()].copy_from_slice(name.as_bytes());
        entry
    };
    let with_address = |mut entry: [u8; ENTRY], address: [u8; 4]| {
        entry[NAME] = AF_INET as u8;
        entry[NAME + 4..NAME + 8].copy_from_slice(&address);
        entry
    };
    if request == SIOCGIFCONF {
        let (room, to): (u64, u64) = user::get(argument)?;
        let entries = all().into_iter().filter_map(|one| Some(with_address(named(one.name), one.address?)));
        let bytes: Vec<u8> = entries.flatten().collect();
        let room = if to == 0 { bytes.len() } else { room as u32 as usize / ENTRY * ENTRY };
        let told = if to == 0 { bytes.len() } else { user::put_bytes(to, room, &bytes)? };
        return user::put(argument, told as u32).map(|()| 0);
    }
    let known = [
        SIOCGIFNAME,
        SIOCGIFINDEX,
        SIOCGIFFLAGS,
        SIOCGIFMTU,
        SIOCGIFHWADDR,
        SIOCGIFADDR,
        SIOCGIFNETMASK,
        SIOCGIFBRDADDR,
    ];
    if !known.contains(&request) {
        return Err(ENOTTY);
    }
    let mut entry: [u8; ENTRY] = user::get(argument)?;
    let index = u32::from_le_bytes([entry[16], entry[17], entry[18], entry[19]]);
    let name = entry[..NAME].split(|&byte| byte == 0).next().unwrap_or_default().to_vec();
    let is_it = |one: &Interface| if request == SIOCGIFNAME { one.index == index } else { one.name.as_bytes() == name };
    let one = all().into_iter().find(is_it).ok_or(ENODEV)?;
    let mut put = |bytes: &[u8]| entry[NAME..NAME + bytes.len()].copy_from_slice(bytes);
    match request {
        SIOCGIFNAME => entry[..NAME].copy_from_slice(&named(one.name)[..NAME]),
        SIOCGIFINDEX => put(&one.index.to_le_bytes()),
        SIOCGIFFLAGS => put(&(one.flags as u16).to_le_bytes()),
        SIOCGIFMTU => put(&one.bytes.to_le_bytes()),
        SIOCGIFHWADDR => put(&[&one.kind.to_le_bytes()[..], &one.hardware].concat()),
        _ => {
            let address = one.address.ok_or(EADDRNOTAVAIL)?;
            entry = with_address(
                entry,
                match request {
                    SIOCGIFNETMASK => one.mask(),
                    SIOCGIFBRDADDR => one.broadcast().unwrap_or_default(),
                    _ => address,
                },
            );
        }
    }
    user::put(argument, entry).map(|()| 0)
}

/// `IFA_F_PERMANENT`
const PERMANENT: u8 = 0x80;
/// `RT_SCOPE_HOST`
const THIS_HOST: u8 = 254;
/// `RT_SCOPE_LINK`
const THIS_LINK: u8 = 253;

/// An attribute of a netlink message.
fn attribute(kind: u32, value: &[u8]) -> Vec<u8> {
    let mut bytes = (value.len() as u16 + 4).to_le_bytes().to_vec();
    bytes.extend((kind as u16).to_le_bytes());
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

impl Interface {
    /// `struct ifinfomsg` with its attributes.
    fn link(&self) -> Vec<u8> {
        let mut bytes = alloc::vec![0, 0];
        bytes.extend(self.kind.to_le_bytes());
        [self.index, self.flags, 0].iter().for_each(|word| bytes.extend(word.to_le_bytes()));
        bytes.extend(attribute(IFLA_IFNAME as u32, &[self.name.as_bytes(), b"\0"].concat()));
        bytes.extend(attribute(IFLA_MTU as u32, &self.bytes.to_le_bytes()));
        bytes.extend(attribute(IFLA_ADDRESS as u32, &self.hardware));
        let everybody = if self.index == 1 { 0 } else { 0xff };
        bytes.extend(attribute(IFLA_BROADCAST as u32, &[everybody; 6]));
        bytes
    }

    /// `struct ifaddrmsg` with its attributes, for the IPv4 address.
    fn address(&self) -> Option<Vec<u8>> {
        let address = self.address?;
        let scope = if self.index == 1 { THIS_HOST } else { 0 };
        let mut bytes = alloc::vec![AF_INET as u8, self.prefix, PERMANENT, scope];
        bytes.extend(self.index.to_le_bytes());
        bytes.extend(attribute(IFA_ADDRESS as u32, &address));
        bytes.extend(attribute(IFA_LOCAL as u32, &address));
        self.broadcast().iter().for_each(|address| bytes.extend(attribute(IFA_BROADCAST as u32, address)));
        bytes.extend(attribute(IFA_LABEL as u32, &[self.name.as_bytes(), b"\0"].concat()));
        Some(bytes)
    }

    /// The same for the IPv6 addresses.
    fn v6_addresses(&self) -> Vec<Vec<u8>> {
        let message = |(address, prefix): &(Ipv6Addr, u8)| {
            let scope = match address {
                address if address.is_loopback() => THIS_HOST,
                address if address.is_unicast_link_local() => THIS_LINK,
                _ => 0,
            };
            let mut bytes = alloc::vec![AF_INET6 as u8, *prefix, PERMANENT, scope];
            bytes.extend(self.index.to_le_bytes());
            bytes.extend(attribute(IFA_ADDRESS as u32, &address.octets()));
            bytes
        };
        self.v6.iter().map(message).collect()
    }
}

/// The answer to a request from the netlink socket with this number: datagrams with one or more messages each.
pub fn answer(request: &[u8], socket: u32) -> Vec<Vec<u8>> {
    /// `struct nlmsghdr`
    const HEADER: usize = 16;
    let word =
        |at: usize| request.get(at..at + 4).map_or(0, |word| u32::from_le_bytes([word[0], word[1], word[2], word[3]]));
    let (kind, flags, sequence) = (word(4) & 0xffff, word(4) >> 16, word(8));
    let message = |kind: u32, flags: u32, content: &[u8]| {
        let words = [(HEADER + content.len()) as u32, kind | flags << 16, sequence, socket];
        let mut bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        bytes.extend(content);
        bytes
    };
    let error = |Errno(error): Errno| {
        let content = [&error.wrapping_neg().to_le_bytes()[..], &request[..HEADER.min(request.len())]].concat();
        alloc::vec![message(NLMSG_ERROR, 0, &content)]
    };
    let family = request.get(HEADER).copied().unwrap_or(0);
    let dump = flags & NLM_F_DUMP == NLM_F_DUMP;
    let contents: Vec<Vec<u8>> = match kind {
        kind if kind == RTM_GETLINK as u32 => {
            let links = all().into_iter().filter(|one| dump || one.index == word(HEADER + 4));
            links.map(|one| one.link()).collect()
        }
        kind if kind == RTM_GETADDR as u32 && dump => {
            let (all, wants) = (all(), |wanted: u32| family == 0 || u32::from(family) == wanted);
            let v4 = all.iter().filter(|_| wants(AF_INET)).filter_map(Interface::address);
            v4.chain(all.iter().filter(|_| wants(AF_INET6)).flat_map(Interface::v6_addresses)).collect()
        }
        _ => return error(EOPNOTSUPP),
    };
    let new = if kind == RTM_GETLINK as u32 { RTM_NEWLINK } else { RTM_NEWADDR } as u32;
    if !dump {
        return contents.first().map_or_else(|| error(ENODEV), |content| alloc::vec![message(new, 0, content)]);
    }
    let parts = contents.iter().flat_map(|content| message(new, NLM_F_MULTI, content)).collect();
    alloc::vec![parts, message(NLMSG_DONE, NLM_F_MULTI, &[0; 4])]
}
