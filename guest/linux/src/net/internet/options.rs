//! The options of IPv4 and IPv6 sockets that are more than a number to store.

use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr};

use linux_raw_sys::net::{
    AF_INET, AF_INET6, IP_ADD_MEMBERSHIP, IP_ADD_SOURCE_MEMBERSHIP, IP_BLOCK_SOURCE, IP_DROP_MEMBERSHIP,
    IP_DROP_SOURCE_MEMBERSHIP, IP_MTU, IP_MULTICAST_IF, IP_PROTOCOL, IP_UNBLOCK_SOURCE, IPV6_ADD_MEMBERSHIP,
    IPV6_CHECKSUM, IPV6_DROP_MEMBERSHIP, IPV6_MTU, IPV6_MULTICAST_IF, IPV6_V6ONLY, MCAST_BLOCK_SOURCE,
    MCAST_JOIN_GROUP, MCAST_JOIN_SOURCE_GROUP, MCAST_LEAVE_GROUP, MCAST_LEAVE_SOURCE_GROUP, MCAST_UNBLOCK_SOURCE,
    SO_BINDTODEVICE, SO_BINDTOIFINDEX, SO_RCVBUF, SO_SNDBUF, SOL_ICMPV6, SOL_IP, SOL_IPV6, SOL_RAW, SOL_SOCKET,
    SOL_TCP, TCP_CONGESTION, TCP_INFO, TCP_MAXSEG, TCP_QUICKACK, TCP_WINDOW_CLAMP,
};
use lockstep_inet::{Algorithm, Device, FilterMode, Hop, MAX_BUFFER, Metrics, Options, Stack, State, Summary};

use super::{ICMP, Internet, address, errno};
use crate::errno::{Answer, EADDRNOTAVAIL, EINVAL, ENODEV, ENOENT, ENOPROTOOPT, ENOTCONN, EPROTO};
use crate::net::interfaces;
use crate::net::network::{call, inspect};
use crate::net::options::{bytes, integer};
use crate::net::socket::Protocol;

/// `ICMP_FILTER` and `ICMP6_FILTER`
const FILTER: u32 = 1;
const ALGORITHMS: [(&[u8], Algorithm); 2] = [(b"cubic", Algorithm::Cubic), (b"reno", Algorithm::Reno)];

fn text(value: &[u8]) -> &[u8] {
    value.split(|&byte| byte == 0).next().unwrap_or_default()
}

fn ip<const N: usize>(value: &[u8], at: usize) -> Answer<IpAddr>
where
    IpAddr: From<[u8; N]>,
{
    value.get(at..).and_then(<[u8]>::first_chunk).map(|octets| IpAddr::from(*octets)).ok_or(EINVAL)
}

/// The device that an index or else an address of the machine names.
fn device(index: Option<&[u8]>, own: IpAddr) -> Answer<Option<Device>> {
    match interfaces::chosen(index.and_then(|index| integer(SOL_IPV6, index).ok()).unwrap_or(0))? {
        None if own.is_unspecified() => Ok(None),
        None if inspect(|stack| stack.route(own)).is_ok_and(|route| route.hop == Hop::Loopback) => {
            Ok(Some(Device::of(own)))
        }
        None => Err(ENODEV),
        device => Ok(device),
    }
}

fn change_group(socket: &Internet, joins: bool, group: IpAddr, device: Option<Device>) -> Answer<()> {
    if socket.base.is_stream() {
        return Err(EPROTO);
    }
    let (id, device) = (socket.id, device.unwrap_or(Device::Card));
    call(|stack| if joins { stack.join(id, group, device) } else { stack.leave(id, group, device) }).map_err(errno)
}

/// Carries out the option `name`, which changes a group's source filter.
fn change_source(socket: &Internet, name: u32, group: IpAddr, source: IpAddr, device: Option<Device>) -> Answer<()> {
    if socket.base.is_stream() {
        return Err(EPROTO);
    }
    let (id, device) = (socket.id, device.unwrap_or(Device::Card));
    let excludes = matches!(name, IP_BLOCK_SOURCE | IP_UNBLOCK_SOURCE | MCAST_BLOCK_SOURCE | MCAST_UNBLOCK_SOURCE);
    let mode = if excludes { FilterMode::Exclude } else { FilterMode::Include };
    let adds =
        matches!(name, IP_ADD_SOURCE_MEMBERSHIP | IP_BLOCK_SOURCE | MCAST_JOIN_SOURCE_GROUP | MCAST_BLOCK_SOURCE);
    let change = if adds { Stack::add_source } else { Stack::remove_source };
    call(|stack| change(stack, id, group, device, mode, source)).map_err(errno)
}

pub fn set(socket: &Internet, level: u32, name: u32, value: &[u8]) -> Answer<()> {
    const NO_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    let configure = |change: &dyn Fn(&mut Options)| {
        socket.configure(change);
        Ok(())
    };
    match (level, name) {
        (SOL_SOCKET, SO_BINDTODEVICE | SO_BINDTOIFINDEX) => {
            let device = match text(value) {
                _ if name == SO_BINDTOIFINDEX => interfaces::chosen(integer(level, value)?)?,
                [] => None,
                name => Some(interfaces::named(name)?.device),
            };
            configure(&|options| options.device = device)
        }
        (SOL_TCP, TCP_CONGESTION) => {
            let &(_, algorithm) = ALGORITHMS.iter().find(|(name, _)| *name == text(value)).ok_or(ENOENT)?;
            configure(&|options| options.algorithm = algorithm)
        }
        (SOL_TCP, TCP_QUICKACK) if integer(level, value)? != 0 => {
            call(|stack| stack.acknowledge(socket.id));
            // The table stores it.
            Err(ENOPROTOOPT)
        }
        (SOL_IPV6, IPV6_V6ONLY) if socket.summary().local.port != 0 => Err(EINVAL),
        (SOL_IP, IP_ADD_MEMBERSHIP | IP_DROP_MEMBERSHIP) => {
            let device = device(value.get(8..), ip::<4>(value, 4)?)?;
            change_group(socket, name == IP_ADD_MEMBERSHIP, ip::<4>(value, 0)?, device)
        }
        (SOL_IPV6, IPV6_ADD_MEMBERSHIP | IPV6_DROP_MEMBERSHIP) => {
            let device = device(Some(value.get(16..20).ok_or(EINVAL)?), NO_ADDRESS)?;
            change_group(socket, name == IPV6_ADD_MEMBERSHIP, ip::<16>(value, 0)?, device)
        }
        (SOL_IP | SOL_IPV6, MCAST_JOIN_GROUP | MCAST_LEAVE_GROUP) => {
            let family = if level == SOL_IP { AF_INET } else { AF_INET6 };
            let group = address::read(family, value.get(8..136).ok_or(EINVAL)?).map_err(|_| EADDRNOTAVAIL)?;
            change_group(socket, name == MCAST_JOIN_GROUP, group.ip, device(Some(value), NO_ADDRESS)?)
        }
        (SOL_IP, IP_ADD_SOURCE_MEMBERSHIP | IP_DROP_SOURCE_MEMBERSHIP | IP_BLOCK_SOURCE | IP_UNBLOCK_SOURCE) => {
            change_source(socket, name, ip::<4>(value, 0)?, ip::<4>(value, 8)?, device(None, ip::<4>(value, 4)?)?)
        }
        (
            SOL_IP | SOL_IPV6,
            MCAST_JOIN_SOURCE_GROUP | MCAST_LEAVE_SOURCE_GROUP | MCAST_BLOCK_SOURCE | MCAST_UNBLOCK_SOURCE,
        ) => {
            let family = if level == SOL_IP { AF_INET } else { AF_INET6 };
            let (group, source) = value.get(8..264).ok_or(EINVAL)?.split_at(128);
            let [group, source] = [group, source].map(|bytes| address::read(family, bytes).map_err(|_| EADDRNOTAVAIL));
            change_source(socket, name, group?.ip, source?.ip, device(Some(value), NO_ADDRESS)?)
        }
        (SOL_IP, IP_MULTICAST_IF) | (SOL_IPV6, IPV6_MULTICAST_IF) => {
            let device = match level {
                SOL_IP => device(value.get(8..), ip::<4>(value, if value.len() < 8 { 0 } else { 4 })?)
                    .map_err(|_| EADDRNOTAVAIL)?,
                _ => interfaces::chosen(integer(level, value)?)?,
            };
            let addresses =
                interfaces::all().into_iter().filter(|one| Some(one.device) == device).flat_map(|one| one.addresses);
            let source = addresses.map(|address| address.ip).find(|ip| ip.is_ipv4() == (level == SOL_IP));
            configure(&|options| options.multicast_source = source)
        }
        (SOL_RAW, FILTER) | (SOL_ICMPV6, FILTER) if level == SOL_ICMPV6 || socket.base.class.protocol == ICMP => {
            let words = value.as_chunks().0.iter().take(if level == SOL_RAW { 1 } else { 8 });
            inspect(|stack| {
                let filter = stack.icmp_filter(socket.id).map_err(errno)?;
                filter.iter_mut().zip(words).for_each(|(word, bytes)| *word = u32::from_le_bytes(*bytes));
                Ok(())
            })
        }
        // The checksum of ICMPv6 is always computed, and is at this place.
        (SOL_RAW, IPV6_CHECKSUM) if socket.base.class.protocol == SOL_ICMPV6 && integer(level, value)? == 2 => Ok(()),
        _ => Err(ENOPROTOOPT),
    }
}

pub fn get(socket: &Internet, level: u32, name: u32) -> Answer<Vec<u8>> {
    let options = inspect(|stack| stack.options(socket.id).clone());
    let is_tuned = socket.base.is_stream() && socket.base.value(level, name).is_none();
    Ok(match (level, name) {
        (SOL_SOCKET, SO_RCVBUF) if is_tuned => {
            bytes(socket.summary().metrics.map_or(128 << 10, |metrics| metrics.receive_room))
        }
        (SOL_SOCKET, SO_SNDBUF) if is_tuned => {
            bytes(socket.summary().metrics.map_or(256 << 10, |metrics| metrics.send_room))
        }
        (SOL_SOCKET, SO_BINDTODEVICE) => {
            options.device.map_or(Vec::new(), |device| [interfaces::name(device).as_bytes(), b"\0"].concat())
        }
        (SOL_SOCKET, SO_BINDTOIFINDEX) => bytes(options.device.map_or(0, interfaces::index)),
        (SOL_TCP, TCP_INFO) => tcp_info(&socket.summary()),
        // Programs write these two back, which must neither fail nor slow the connection.
        (SOL_TCP, TCP_MAXSEG) => bytes(socket.summary().metrics.ok_or(ENOPROTOOPT)?.segment.min(i16::MAX as usize)),
        (SOL_TCP, TCP_WINDOW_CLAMP) if socket.summary().metrics.is_some() => {
            bytes(options.window_clamp.min(MAX_BUFFER as u32))
        }
        (SOL_TCP, TCP_CONGESTION) => {
            let names = ALGORITHMS.iter().filter(|(_, algorithm)| *algorithm == options.algorithm);
            names.flat_map(|(name, _)| name.iter().copied()).chain([0; 16]).take(16).collect()
        }
        (SOL_IP, IP_PROTOCOL) => bytes(socket.summary().local.port),
        (SOL_IP, IP_MTU) | (SOL_IPV6, IPV6_MTU) => {
            let peer = socket.summary().remote.ok_or(ENOTCONN)?;
            bytes(inspect(|stack| stack.route(peer.ip)).map_err(errno)?.mtu)
        }
        (SOL_IP, IP_MULTICAST_IF) => {
            options.multicast_source.filter(IpAddr::is_ipv4).map_or(bytes(0), |source| address::octets(AF_INET, source))
        }
        (SOL_IPV6, IPV6_MULTICAST_IF) => bytes(options.multicast_source.map(Device::of).map_or(0, interfaces::index)),
        (SOL_RAW | SOL_ICMPV6, FILTER) => {
            let filter = inspect(|stack| stack.icmp_filter(socket.id).copied()).map_err(errno)?;
            filter.iter().take(if level == SOL_RAW { 1 } else { 8 }).flat_map(|word| word.to_le_bytes()).collect()
        }
        _ => return Err(ENOPROTOOPT),
    })
}

/// `struct tcp_info`, up to the least round trip.
pub fn tcp_info(summary: &Summary) -> Vec<u8> {
    let metrics: Metrics = summary.metrics.unwrap_or_default();
    let segments = |bytes: u64| bytes.div_ceil(metrics.segment.max(1) as u64).min(i32::MAX as u64);
    let features = u8::from(metrics.timestamps) | u8::from(metrics.sack) << 1 | u8::from(metrics.scales.is_some()) << 2;
    let scales = metrics.scales.map_or(0, |(peer, own)| peer | own << 4);
    let mut info = alloc::vec![0; 152];
    info[..7].copy_from_slice(&[summary.state as u8, 0, metrics.backoff, 0, metrics.backoff, features, scales]);
    let (unacknowledged, sacked) = match summary.state {
        // Programs read a listener's queue and its limit here.
        State::Listen => (summary.unread as u64, summary.unacknowledged as u64),
        _ => (segments(metrics.in_flight), 0),
    };
    let words = [
        (8, metrics.timeout_ns / 1000),
        (16, metrics.segment as u64),
        (20, metrics.segment as u64),
        (24, unacknowledged),
        (28, sacked),
        (52, metrics.silence_ns / 1_000_000),
        (56, metrics.silence_ns / 1_000_000),
        (68, metrics.round_trip_ns / 1000),
        (72, metrics.variation_ns / 1000),
        (76, segments(metrics.threshold)),
        (80, segments(metrics.window)),
        (84, metrics.segment as u64),
        (96, metrics.receive_room as u64),
        (100, metrics.repeated.into()),
        (144, metrics.unsent as u64),
        (148, metrics.least_round_trip_ns / 1000),
    ];
    for (at, word) in words {
        info[at..at + 4].copy_from_slice(&(word as u32).to_le_bytes());
    }
    info[120..136].copy_from_slice(&[metrics.acknowledged, metrics.received].map(u64::to_le_bytes).concat());
    info
}
