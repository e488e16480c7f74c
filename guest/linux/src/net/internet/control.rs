//! The control messages of datagrams.

use alloc::vec::Vec;
use core::net::{IpAddr, Ipv6Addr};

use linux_raw_sys::net::{
    AF_INET, AF_INET6, IP_ORIGDSTADDR, IP_PKTINFO, IP_RECVERR, IP_RECVTOS, IP_RECVTTL, IP_TOS, IP_TTL,
    IPV6_2292HOPLIMIT, IPV6_HOPLIMIT, IPV6_ORIGDSTADDR, IPV6_PKTINFO, IPV6_RECVERR, IPV6_RECVHOPLIMIT,
    IPV6_RECVPKTINFO, IPV6_RECVTCLASS, IPV6_TCLASS, SO_TIMESTAMP_NEW, SO_TIMESTAMP_OLD, SO_TIMESTAMPNS_NEW,
    SO_TIMESTAMPNS_OLD, SOL_IP, SOL_IPV6, SOL_SOCKET,
};
use lockstep_inet::{Datagram, Endpoint, Envelope, Hop, Rejection};

use super::{Internet, address, errno};
use crate::clock;
use crate::errno::{Answer, EINVAL};
use crate::net::interfaces;
use crate::net::network::inspect;
use crate::net::options::{bytes, integer};
use crate::net::socket::Control;

/// What a program's control messages say about its datagram.
pub fn envelope(controls: &[Control]) -> Answer<Envelope> {
    let mut envelope = Envelope::default();
    for Control { level, kind, data } in controls {
        let byte = || match integer(*level, data)? {
            -1 if *level == SOL_IPV6 => Ok(None),
            value => u8::try_from(value).map(Some).map_err(|_| EINVAL),
        };
        let (index, from) = match (*level, *kind) {
            (SOL_IP, IP_PKTINFO) => {
                let &[_, _, _, _, a, b, c, d, ..] = data.first_chunk::<12>().ok_or(EINVAL)?;
                (&data[..], IpAddr::from([a, b, c, d]))
            }
            (SOL_IPV6, IPV6_PKTINFO) => {
                let (from, index) = data.split_first_chunk::<16>().ok_or(EINVAL)?;
                (index, Ipv6Addr::from(*from).to_canonical())
            }
            (SOL_IP, IP_TTL) | (SOL_IPV6, IPV6_HOPLIMIT) => {
                envelope.hop_limit = byte()?;
                continue;
            }
            (SOL_IP, IP_TOS) | (SOL_IPV6, IPV6_TCLASS) => {
                envelope.class = byte()?;
                continue;
            }
            (SOL_IP | SOL_IPV6, _) => return Err(EINVAL),
            // As on Linux, each level looks only at its own messages.
            _ => continue,
        };
        envelope.device = interfaces::chosen(integer(SOL_IPV6, index)?)?;
        envelope.from = Some(from).filter(|from| !from.is_unspecified());
    }
    Ok(envelope)
}

/// The control messages that a socket has asked for.
pub fn of_datagram(socket: &Internet, datagram: &Datagram) -> Vec<Control> {
    let mut controls = Vec::new();
    if socket.base.values.borrow().is_empty() {
        return controls;
    }
    let mut add = |level: u32, option: u32, kind: u32, data: &dyn Fn() -> Vec<u8>| {
        if socket.base.is_on(level, option) {
            controls.push(Control { level, kind, data: data() });
        }
    };
    let Datagram { to, hop_limit, class, .. } = *datagram;
    let time = |unit_ns: u64| {
        let [seconds, ns] = clock::timespec(datagram.time_ns + clock::wall_offset_ns());
        [seconds, ns / unit_ns].map(u64::to_le_bytes).concat()
    };
    for (name, unit_ns) in
        [(SO_TIMESTAMP_OLD, 1000), (SO_TIMESTAMP_NEW, 1000), (SO_TIMESTAMPNS_OLD, 1), (SO_TIMESTAMPNS_NEW, 1)]
    {
        add(SOL_SOCKET, name, name, &|| time(unit_ns));
    }
    let index = || bytes(interfaces::index(datagram.device));
    add(SOL_IPV6, IPV6_RECVPKTINFO, IPV6_PKTINFO, &|| [address::octets(AF_INET6, to.ip), index()].concat());
    if to.ip.is_ipv4() {
        // The address from which to answer, which differs from the destination of a broadcast.
        let own = || {
            let route = inspect(|stack| stack.route(to.ip)).ok().filter(|route| route.hop != Hop::Loopback);
            address::octets(AF_INET, route.map_or(to.ip, |route| route.source))
        };
        add(SOL_IP, IP_PKTINFO, IP_PKTINFO, &|| [index(), own(), address::octets(AF_INET, to.ip)].concat());
        add(SOL_IP, IP_RECVTTL, IP_TTL, &|| bytes(hop_limit));
        add(SOL_IP, IP_RECVTOS, IP_TOS, &|| alloc::vec![class]);
        add(SOL_IP, IP_ORIGDSTADDR, IP_ORIGDSTADDR, &|| address::write(AF_INET, to));
    } else {
        add(SOL_IPV6, IPV6_RECVHOPLIMIT, IPV6_HOPLIMIT, &|| bytes(hop_limit));
        add(SOL_IPV6, IPV6_RECVTCLASS, IPV6_TCLASS, &|| bytes(class));
        add(SOL_IPV6, IPV6_2292HOPLIMIT, IPV6_2292HOPLIMIT, &|| bytes(hop_limit));
        add(SOL_IPV6, IPV6_ORIGDSTADDR, IPV6_ORIGDSTADDR, &|| address::write(AF_INET6, to));
    }
    controls
}

/// A `struct sock_extended_err`, and the address of the error's sender.
pub fn of_rejection(socket: &Internet, rejection: &Rejection) -> Vec<Control> {
    /// `SO_EE_ORIGIN_ICMP` and `SO_EE_ORIGIN_ICMP6`
    const ORIGINS: [u8; 2] = [2, 3];
    let &Rejection { error, kind, code, mtu, reporter, .. } = rejection;
    let data = [
        &bytes(errno(error).0)[..],
        &[ORIGINS[usize::from(reporter.is_ipv6())], kind, code, 0],
        &mtu.to_le_bytes(),
        &[0; 4],
        &address::write(socket.family(), Endpoint { ip: reporter, port: 0 }),
    ];
    let (level, kind) = if socket.family() == AF_INET { (SOL_IP, IP_RECVERR) } else { (SOL_IPV6, IPV6_RECVERR) };
    alloc::vec![Control { level, kind, data: data.concat() }]
}
