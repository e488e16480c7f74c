//! Addresses of sockets, and the table of bound sockets.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use linux_raw_sys::net::AF_INET6;
use lockstep_runtime::single::Single;
use smoltcp::wire::IpEndpoint;

use crate::net::socket::Socket;
use crate::{net, process};

/// The address of a socket or of its peer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Address {
    /// No address.
    #[default]
    None,
    /// IP address and port. IPv4 addresses are always stored as such. Programs with IPv6 sockets see them as
    /// `::ffff:10.9.0.1`.
    Internet(IpAddr, u16),
    /// The path of a unix socket as the program gave it, and its file: file system and inode number. Abstract names
    /// begin with a zero byte and have no file.
    Path(Vec<u8>, Option<(u64, u64)>),
    /// The number of a netlink socket; 0 is the kernel.
    Netlink(u32),
}

/// Converts an address of the network stack.
pub fn from_endpoint(endpoint: Option<IpEndpoint>) -> Address {
    endpoint.map_or(Address::None, |endpoint| Address::Internet(endpoint.addr.into(), endpoint.port))
}

/// All IPv4 addresses.
pub const ANY_V4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
/// All IPv6 addresses. Includes all IPv4 addresses, unless the socket is for IPv6 only.
pub const ANY_V6: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// The address that stands for all addresses of this family.
pub fn any(family: u32) -> IpAddr {
    if family == AF_INET6 { ANY_V6 } else { ANY_V4 }
}

/// Bound sockets, by kind and address.
static BOUND: Single<BTreeMap<(u32, Address), Weak<Socket>>> = Single::new(BTreeMap::new());

/// A socket's key in [`BOUND`]. A unix socket is identified by its file, because a file can have several paths.
fn key(kind: u32, address: &Address) -> (u32, Address) {
    match address {
        Address::Path(_, file @ Some(_)) => (kind, Address::Path(Vec::new(), *file)),
        other => (kind, other.clone()),
    }
}

/// The socket that is bound to this address, or to the port on all addresses.
pub fn bound(kind: u32, address: &Address) -> Option<Rc<Socket>> {
    let bound = &*BOUND.borrow_mut();
    let found = |address: &Address| bound.get(&key(kind, address)).and_then(Weak::upgrade);
    let Address::Internet(ip, port) = address else { return found(address) };
    let any = |ip| found(&Address::Internet(ip, *port));
    found(address).or_else(|| match ip {
        IpAddr::V4(_) => any(ANY_V4).or_else(|| any(ANY_V6).filter(|socket| !socket.is_for_v6_only())),
        IpAddr::V6(_) => any(ANY_V6),
    })
}

/// Adds `socket` to the table of bound sockets.
pub fn enter(kind: u32, address: &Address, socket: Weak<Socket>) {
    BOUND.borrow_mut().insert(key(kind, address), socket);
}

/// Removes a socket that is being dropped.
pub fn leave(kind: u32, address: &Address) {
    let key = key(kind, address);
    let bound = &mut *BOUND.borrow_mut();
    // Another socket may have been bound to the address since.
    if bound.get(&key).is_some_and(|socket| socket.strong_count() == 0) {
        bound.remove(&key);
    }
}

/// An unused port for sockets of this kind.
pub fn free_port(kind: u32) -> u16 {
    const FIRST: u16 = 32768;
    const LAST: u16 = 60999;
    static NEXT: Single<u16> = Single::new(FIRST);
    let bound = &*BOUND.borrow_mut();
    let next = &mut *NEXT.borrow_mut();
    for _ in FIRST..LAST {
        *next = if *next >= LAST { FIRST } else { *next + 1 };
        let taken = |(other, address): &(u32, Address)| {
            *other == kind && matches!(address, Address::Internet(_, port) if port == next)
        };
        if !bound.keys().any(taken) {
            break;
        }
    }
    *next
}

/// An unused abstract name for unix sockets of this kind.
pub fn free_name(kind: u32) -> Address {
    let bound = &*BOUND.borrow_mut();
    let names = (0u32..).map(|number| Address::Path(alloc::format!("\0{number:05x}").into_bytes(), None));
    names.into_iter().find(|name| !bound.contains_key(&(kind, name.clone()))).unwrap_or_default()
}

/// An unused number for netlink sockets of this kind: the process's number, or a very high one.
pub fn free_number(kind: u32) -> Address {
    let bound = &*BOUND.borrow_mut();
    let numbers = core::iter::once(process::current().id).chain((0..u32::MAX - 4096).rev());
    numbers.map(Address::Netlink).find(|number| !bound.contains_key(&(kind, number.clone()))).unwrap_or_default()
}

/// Whether this is an address of this machine.
pub fn is_here(ip: IpAddr) -> bool {
    ip.is_loopback() || ip.is_unspecified() || net::has_address(ip)
}
