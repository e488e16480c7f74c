//! `/proc/net` and `/proc/sys/net`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use linux_raw_sys::net::{AF_INET, AF_INET6};
use lockstep_inet::{Counters, Device, EPHEMERAL_PORTS, Endpoint, MAX_BACKLOG, MAX_BUFFER, Protocol, State};

use super::Content::{Bytes, Fixed, LongText, Number, Text};
use super::Table;
use crate::errno::Answer;
use crate::memory::fallible;
use crate::memory::frames::PAGE;
use crate::net::internet::{self, address};
use crate::net::{self, interfaces, options, socket, unix};

pub const FILES: Table = &[
    ("net/arp", Text(neighbours)),
    ("net/dev", Text(devices)),
    ("net/icmp", LongText(|| sockets(AF_INET, |protocol| protocol == Protocol::Echo))),
    ("net/icmp6", LongText(|| sockets(AF_INET6, |protocol| protocol == Protocol::Echo))),
    ("net/if_inet6", Text(v6_addresses)),
    ("net/ipv6_route", Text(v6_routes)),
    // The units of traffic control, which are constants in Linux. Netlink libraries read them when they are loaded.
    ("net/psched", Text(|| "000003e8 00000040 000f4240 3b9aca00\n".into())),
    ("net/raw", LongText(|| sockets(AF_INET, |protocol| matches!(protocol, Protocol::Raw(_))))),
    ("net/raw6", LongText(|| sockets(AF_INET6, |protocol| matches!(protocol, Protocol::Raw(_))))),
    ("net/route", Text(routes)),
    ("net/sockstat", Text(counts)),
    ("net/sockstat6", Text(v6_counts)),
    ("net/softnet_stat", Text(processed_packets)),
    ("net/tcp", LongText(|| sockets(AF_INET, |protocol| protocol == Protocol::Tcp))),
    ("net/tcp6", LongText(|| sockets(AF_INET6, |protocol| protocol == Protocol::Tcp))),
    ("net/udp", LongText(|| sockets(AF_INET, |protocol| protocol == Protocol::Udp))),
    ("net/udp6", LongText(|| sockets(AF_INET6, |protocol| protocol == Protocol::Udp))),
    ("net/unix", Bytes(unix_sockets)),
    ("sys/net/core/rmem_default", Text(|| format!("{}\n", options::USUAL_BUFFER))),
    ("sys/net/core/rmem_max", Number(&options::MOST_BUFFER[0], 2304, i32::MAX as u64)),
    ("sys/net/core/somaxconn", Number(&socket::MOST_WAITING, 0, MAX_BACKLOG as u64)),
    ("sys/net/core/wmem_default", Text(|| format!("{}\n", options::USUAL_BUFFER))),
    ("sys/net/core/wmem_max", Number(&options::MOST_BUFFER[1], 4608, i32::MAX as u64)),
    ("sys/net/ipv4/conf/*/forwarding", Fixed("0\n")),
    ("sys/net/ipv4/conf/all/forwarding", Fixed("0\n")),
    ("sys/net/ipv4/conf/default/forwarding", Fixed("0\n")),
    ("sys/net/ipv4/ip_default_ttl", Fixed("64\n")),
    ("sys/net/ipv4/ip_forward", Fixed("0\n")),
    ("sys/net/ipv4/ip_local_port_range", Text(|| format!("{}\t{}\n", EPHEMERAL_PORTS.start(), EPHEMERAL_PORTS.end()))),
    ("sys/net/ipv4/ip_unprivileged_port_start", Number(&internet::FIRST_FREE_PORT, 0, 32768)),
    ("sys/net/ipv4/ping_group_range", Fixed("0\t2147483647\n")),
    ("sys/net/ipv4/tcp_available_congestion_control", Fixed("reno cubic\n")),
    ("sys/net/ipv4/tcp_congestion_control", Fixed("cubic\n")),
    ("sys/net/ipv4/tcp_fastopen", Fixed("0\n")),
    ("sys/net/ipv4/tcp_fin_timeout", Fixed("60\n")),
    ("sys/net/ipv4/tcp_keepalive_intvl", Fixed("75\n")),
    ("sys/net/ipv4/tcp_keepalive_probes", Fixed("9\n")),
    ("sys/net/ipv4/tcp_keepalive_time", Fixed("7200\n")),
    ("sys/net/ipv4/tcp_max_syn_backlog", Fixed("1024\n")),
    ("sys/net/ipv4/tcp_rmem", Text(|| format!("4096\t131072\t{MAX_BUFFER}\n"))),
    ("sys/net/ipv4/tcp_syncookies", Fixed("1\n")),
    ("sys/net/ipv4/tcp_wmem", Text(|| format!("4096\t262144\t{MAX_BUFFER}\n"))),
    ("sys/net/ipv6/bindv6only", Fixed("0\n")),
    ("sys/net/ipv6/conf/*/disable_ipv6", Fixed("0\n")),
    ("sys/net/ipv6/conf/*/forwarding", Fixed("0\n")),
    ("sys/net/ipv6/conf/all/disable_ipv6", Fixed("0\n")),
    ("sys/net/ipv6/conf/all/forwarding", Fixed("0\n")),
    ("sys/net/ipv6/conf/default/disable_ipv6", Fixed("0\n")),
    ("sys/net/ipv6/conf/default/forwarding", Fixed("0\n")),
];

/// An address as words of 32 bits in the processor's order.
fn words(family: u32, ip: IpAddr) -> String {
    address::octets(family, ip).as_chunks().0.iter().map(|word| format!("{:08X}", u32::from_le_bytes(*word))).collect()
}

fn sockets(family: u32, is_wanted: fn(Protocol) -> bool) -> Answer<String> {
    let end = |end: Option<Endpoint>| match end {
        Some(end) => format!("{}:{:04X}", words(family, end.ip), end.port),
        None => "0".repeat(if family == AF_INET { 8 } else { 32 }) + ":0000",
    };
    let all = internet::all().filter(|(one, _)| one.v6 == (family == AF_INET6) && is_wanted(one.protocol));
    let lines = all.enumerate().map(|(slot, (one, inode))| {
        let (local, remote, state) = (end(Some(one.local)), end(one.remote), one.state as u8);
        let (unsent, unread, user) = (if one.state == State::Listen { 0 } else { one.unacknowledged }, one.unread, one.user);
        let backoff = one.metrics.map_or(0, |metrics| metrics.backoff);
        format!(
            "{slot:4}: {local} {remote} {state:02X} {unsent:08X}:{unread:08X} 00:00000000 {backoff:08X} {user:5}        0 \
             {inode} 1 0000000000000000 0\n"
        )
    });
    let head = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n";
    fallible::text(head, lines)
}

fn unix_sockets() -> Answer<Vec<u8>> {
    let lines = unix::all().map(|one| {
        let (flags, state) =
            (u32::from(one.state == State::Listen) << 16, if one.state == State::Established { 3 } else { 1 });
        let mut line =
            format!("0000000000000000: 00000002 00000000 {flags:08X} {:04X} {state:02X} {:5}", one.kind, one.number)
                .into_bytes();
        line.extend((!one.name.is_empty()).then_some(b' '));
        line.extend(one.name.iter().map(|&byte| if byte == 0 { b'@' } else { byte }).chain([b'\n']));
        line
    });
    fallible::bytes([b"Num       RefCount Protocol Flags    Type St Inode Path\n".to_vec()].into_iter().chain(lines))
}

/// The other columns are about queues between the devices and the stack, and about other processors. There are none.
fn processed_packets() -> String {
    let packets: u64 = interfaces::all().iter().map(|one| one.counters.received_packets).sum();
    format!("{:08x}{}\n", packets as u32, " 00000000".repeat(12))
}

/// The TCP, UDP and raw sockets of one version of IP.
fn in_use(v6: bool) -> [usize; 3] {
    let [mut tcp, mut udp, mut raw] = [0; 3];
    for (one, _) in internet::all().filter(|(one, _)| one.v6 == v6) {
        match one.protocol {
            Protocol::Tcp => tcp += usize::from(one.state != State::TimeWait),
            Protocol::Udp => udp += 1,
            Protocol::Echo | Protocol::Raw(_) => raw += 1,
        }
    }
    [tcp, udp, raw]
}

fn counts() -> String {
    let [mut allocated, mut orphans, mut waiting, mut others] = [0; 4];
    for (one, inode) in internet::all() {
        match one.protocol {
            Protocol::Tcp if one.state == State::TimeWait => waiting += 1,
            Protocol::Tcp => (allocated, orphans) = (allocated + 1, orphans + usize::from(inode == 0)),
            Protocol::Udp | Protocol::Echo | Protocol::Raw(_) => others += 1,
        }
    }
    let (used, pages) =
        (allocated + others + unix::all().count(), net::inspect(|stack| stack.memory().0) as u64 / PAGE);
    let [tcp, udp, raw] = in_use(false);
    format!(
        "sockets: used {used}\nTCP: inuse {tcp} orphan {orphans} tw {waiting} alloc {allocated} mem {pages}\n\
         UDP: inuse {udp} mem 0\nRAW: inuse {raw}\n"
    )
}

fn v6_counts() -> String {
    let [tcp, udp, raw] = in_use(true);
    format!("TCP6: inuse {tcp}\nUDP6: inuse {udp}\nRAW6: inuse {raw}\n")
}

fn devices() -> String {
    let head = "Inter-|   Receive                                                |  Transmit\n \
        face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo colls carrier \
        compressed\n";
    let lines = interfaces::all().into_iter().map(|one| {
        let Counters { received_bytes, received_packets, sent_bytes, sent_packets } = one.counters;
        let (name, none) = (interfaces::name(one.device), "    0".repeat(6));
        format!("{name:>6}: {received_bytes:7} {received_packets:7}{none} {sent_bytes:8} {sent_packets:7}{none}\n")
    });
    [head.into()].into_iter().chain(lines).collect()
}

fn routes() -> String {
    let lines = interfaces::routes().into_iter().filter(|route| route.network.is_ipv4()).map(|route| {
        let [network, gateway, mask] =
            [route.network, route.gateway.unwrap_or(interfaces::mask(0)), interfaces::mask(route.prefix)]
                .map(|ip| words(AF_INET, ip));
        let flags = if route.gateway.is_some() { 3 } else { 1 };
        format!("{}\t{network}\t{gateway}\t{flags:04X}\t0\t0\t0\t{mask}\t0\t0\t0\n", interfaces::name(Device::Card))
    });
    ["Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n".into()]
        .into_iter()
        .chain(lines)
        .collect()
}

fn bits(ip: IpAddr) -> u128 {
    if let IpAddr::V6(ip) = ip { ip.to_bits() } else { 0 }
}

fn v6_routes() -> String {
    let lines = interfaces::routes().into_iter().filter(|route| route.network.is_ipv6()).map(|route| {
        let (network, prefix, gateway) = (bits(route.network), route.prefix, route.gateway.map_or(0, bits));
        let (flags, name) = (if route.gateway.is_some() { 3 } else { 1 }, interfaces::name(Device::Card));
        format!(
            "{network:032x} {prefix:02x} {:032x} 00 {gateway:032x} 00000100 00000001 00000000 {flags:08x} {name:>8}\n",
            0
        )
    });
    lines.collect()
}

fn v6_addresses() -> String {
    let mut text = String::new();
    for one in interfaces::all() {
        for address in &one.addresses {
            let IpAddr::V6(ip) = address.ip else { continue };
            let scope = u8::from(ip.is_loopback()) << 4 | u8::from(ip.is_unicast_link_local()) << 5;
            let flags = interfaces::address_flags(address);
            let (index, name) = (interfaces::index(one.device), interfaces::name(one.device));
            text += &format!(
                "{:032x} {index:02x} {:02x} {scope:02x} {flags:02x} {name:>8}\n",
                ip.to_bits(),
                address.prefix
            );
        }
    }
    text
}

fn neighbours() -> String {
    let all: Vec<_> = net::inspect(|stack| stack.neighbours().filter(|(ip, _)| ip.is_ipv4()).collect());
    let lines = all.into_iter().map(|(ip, hardware)| {
        let (flags, hardware) =
            (interfaces::neighbour_flags(ip, hardware), hardware.unwrap_or_default().map(|byte| format!("{byte:02x}")));
        format!(
            "{ip:<16} 0x1         {flags:<#11x} {}     *        {}\n",
            hardware.join(":"),
            interfaces::name(Device::Card)
        )
    });
    ["IP address       HW type     Flags       HW address            Mask     Device\n".into()]
        .into_iter()
        .chain(lines)
        .collect()
}
