//! The counters of the network's protocols. Programs find them by name or by position, so `snmp` and `snmp6` have all
//! those of Linux, in its order. Those that the stack does not keep are 0.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Display;

use lockstep_inet::statistics::{Family, Icmp, Ip, Statistics, Tcp, Udp};
use lockstep_inet::{Protocol, State};

use super::Content::Text;
use super::Table;
use crate::net::{self, internet};

pub const FILES: Table = &[("net/netstat", Text(extensions)), ("net/snmp", Text(v4)), ("net/snmp6", Text(v6))];

const ICMP_TYPES: &[(&str, u8)] = &[
    ("DestUnreachs", 3),
    ("TimeExcds", 11),
    ("ParmProbs", 12),
    ("SrcQuenchs", 4),
    ("Redirects", 5),
    ("Echos", 8),
    ("EchoReps", 0),
    ("Timestamps", 13),
    ("TimestampReps", 14),
    ("AddrMasks", 17),
    ("AddrMaskReps", 18),
];
const ICMP6_TYPES: &[(&str, u8)] = &[
    ("DestUnreachs", 1),
    ("PktTooBigs", 2),
    ("TimeExcds", 3),
    ("ParmProblems", 4),
    ("Echos", 128),
    ("EchoReplies", 129),
    ("GroupMembQueries", 130),
    ("GroupMembResponses", 131),
    ("GroupMembReductions", 132),
    ("RouterSolicits", 133),
    ("RouterAdvertisements", 134),
    ("NeighborSolicits", 135),
    ("NeighborAdvertisements", 136),
    ("Redirects", 137),
    ("MLDv2Reports", 143),
];

/// Counters with their names.
type Row = Vec<(String, u64)>;

fn row(counters: &[(&str, u64)]) -> Row {
    counters.iter().map(|&(name, value)| (name.into(), value)).collect()
}

/// A line with the names, and one with the values. Nothing if there are none.
fn lines(protocol: &str, row: &[(impl Display, u64)]) -> String {
    let (names, values): (String, String) =
        row.iter().map(|(name, value)| (format!(" {name}"), format!(" {}", value.cast_signed()))).unzip();
    if row.is_empty() { String::new() } else { format!("{protocol}:{names}\n{protocol}:{values}\n") }
}

fn statistics() -> Statistics {
    net::inspect(|stack| stack.statistics().clone())
}

fn v4() -> String {
    let Statistics { v4: Family { ip, icmp, udp }, tcp, .. } = statistics();
    let ip_row = row(&[
        // 2 means that it is no router.
        ("Forwarding", 2),
        ("DefaultTTL", 64),
        ("InReceives", ip.in_receives),
        ("InHdrErrors", ip.in_header_errors),
        ("InAddrErrors", ip.in_address_errors),
        ("ForwDatagrams", 0),
        ("InUnknownProtos", ip.in_unknown_protocols),
        ("InDiscards", 0),
        ("InDelivers", ip.in_delivers),
    ]);
    let [received, checksums, sent] = icmp_totals(&icmp);
    let icmp_row =
        [received, checksums, named("In", ICMP_TYPES, &icmp.received), sent, named("Out", ICMP_TYPES, &icmp.sent)];
    [
        lines("Ip", &[ip_row, output_and_fragments(&ip)].concat()),
        lines("Icmp", &icmp_row.concat()),
        lines("IcmpMsg", &numbered(&icmp)),
        lines("Tcp", &tcp_row(&tcp)),
        lines("Udp", &udp_row(&udp)),
        lines("UdpLite", &udp_row(&Udp::default())),
    ]
    .concat()
}

fn v6() -> String {
    let Family { ip, icmp, udp } = statistics().v6;
    let input = row(&[
        ("InReceives", ip.in_receives),
        ("InHdrErrors", ip.in_header_errors),
        ("InTooBigErrors", 0),
        ("InNoRoutes", 0),
        ("InAddrErrors", ip.in_address_errors),
        ("InUnknownProtos", ip.in_unknown_protocols),
        ("InTruncatedPkts", 0),
        ("InDiscards", 0),
        ("InDelivers", ip.in_delivers),
        ("OutForwDatagrams", 0),
    ]);
    let kinds = row(&[
        ("InMcastPkts", 0),
        ("OutMcastPkts", 0),
        ("InOctets", ip.in_octets),
        ("OutOctets", ip.out_octets),
        ("InMcastOctets", 0),
        ("OutMcastOctets", 0),
        ("InBcastOctets", 0),
        ("OutBcastOctets", 0),
        ("InNoECTPkts", 0),
        ("InECT1Pkts", 0),
        ("InECT0Pkts", 0),
        ("InCEPkts", 0),
    ]);
    let [received, checksums, sent] = icmp_totals(&icmp);
    let types = [named("In", ICMP6_TYPES, &icmp.received), named("Out", ICMP6_TYPES, &icmp.sent), numbered(&icmp)];
    let mut text = String::new();
    for (protocol, row) in [
        ("Ip6", [input, output_and_fragments(&ip), kinds].concat()),
        ("Icmp6", [received, sent, checksums, types.concat()].concat()),
        ("Udp6", udp_row(&udp)),
    ] {
        text.extend(row.iter().map(|(name, value)| format!("{:<32}\t{value}\n", [protocol, name].concat())));
    }
    text
}

/// The counters of this file change with each release of Linux, so programs find them by name.
fn extensions() -> String {
    let Statistics { v4: Family { ip, .. }, tcp, .. } = statistics();
    let (cookies, overflows) = (tcp.syn_cookies_sent, tcp.listen_overflows);
    lines("TcpExt", &[("SyncookiesSent", cookies), ("ListenOverflows", overflows), ("ListenDrops", overflows)])
        + &lines("IpExt", &[("InOctets", ip.in_octets), ("OutOctets", ip.out_octets)])
}

fn output_and_fragments(ip: &Ip) -> Row {
    row(&[
        ("OutRequests", ip.out_requests),
        ("OutDiscards", 0),
        ("OutNoRoutes", 0),
        ("ReasmTimeout", ip.reassembly_timeouts),
        ("ReasmReqds", ip.reassembly_required),
        ("ReasmOKs", ip.reassembly_oks),
        ("ReasmFails", ip.reassembly_fails + ip.reassembly_timeouts),
        ("FragOKs", ip.fragment_oks),
        ("FragFails", 0),
        ("FragCreates", ip.fragment_creates),
    ])
}

/// Three parts, whose order depends on the version of IP.
fn icmp_totals(icmp: &Icmp) -> [Row; 3] {
    let errors = icmp.in_truncated + icmp.in_checksum_errors;
    [
        row(&[("InMsgs", icmp.received.values().sum::<u64>() + errors), ("InErrors", errors)]),
        row(&[("InCsumErrors", icmp.in_checksum_errors)]),
        row(&[("OutMsgs", icmp.sent.values().sum()), ("OutErrors", 0)]),
    ]
}

/// The ICMP messages of the types that have names.
fn named(direction: &str, types: &[(&str, u8)], counts: &BTreeMap<u8, u64>) -> Row {
    types.iter().map(|(name, kind)| (format!("{direction}{name}"), counts.get(kind).copied().unwrap_or(0))).collect()
}

/// The ICMP messages of the types that have occurred.
fn numbered(icmp: &Icmp) -> Row {
    let received = icmp.received.iter().map(|(kind, count)| (format!("InType{kind}"), *count));
    received.chain(icmp.sent.iter().map(|(kind, count)| (format!("OutType{kind}"), *count))).collect()
}

fn tcp_row(tcp: &Tcp) -> Row {
    let sockets = internet::all().filter(|(one, _)| one.protocol == Protocol::Tcp);
    let established = sockets.filter(|(one, _)| matches!(one.state, State::Established | State::CloseWait)).count();
    row(&[
        ("RtoAlgorithm", 1),
        ("RtoMin", 200),
        ("RtoMax", 120_000),
        ("MaxConn", (-1i64).cast_unsigned()),
        ("ActiveOpens", tcp.active_opens),
        ("PassiveOpens", tcp.passive_opens),
        ("AttemptFails", tcp.attempt_fails),
        ("EstabResets", tcp.established_resets),
        ("CurrEstab", established as u64),
        ("InSegs", tcp.in_segments),
        ("OutSegs", tcp.out_segments),
        ("RetransSegs", tcp.retransmitted_segments),
        ("InErrs", tcp.in_malformed + tcp.in_checksum_errors),
        ("OutRsts", tcp.out_resets),
        ("InCsumErrors", tcp.in_checksum_errors),
    ])
}

fn udp_row(udp: &Udp) -> Row {
    row(&[
        ("InDatagrams", udp.in_datagrams),
        ("NoPorts", udp.no_ports),
        ("InErrors", udp.in_malformed + udp.receive_buffer_errors),
        ("OutDatagrams", udp.out_datagrams),
        ("RcvbufErrors", udp.receive_buffer_errors),
        ("SndbufErrors", 0),
        ("InCsumErrors", 0),
        ("IgnoredMulti", 0),
        ("MemErrors", 0),
    ])
}
