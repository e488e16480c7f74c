//! The counters of the protocols, named after the objects of their MIBs (RFC 4293, RFC 4022, RFC 4113).

use alloc::collections::BTreeMap;
use core::net::IpAddr;

/// What a stack has counted since its start.
#[derive(Clone, Default)]
pub struct Statistics {
    pub v4: Family,
    pub v6: Family,
    pub tcp: Tcp,
}

/// What is counted for each version of IP.
#[derive(Clone, Default)]
pub struct Family {
    pub ip: Ip,
    pub icmp: Icmp,
    pub udp: Udp,
}

#[derive(Clone, Default)]
pub struct Ip {
    pub in_receives: u64,
    pub in_octets: u64,
    pub in_header_errors: u64,
    pub in_address_errors: u64,
    pub in_unknown_protocols: u64,
    pub in_delivers: u64,
    pub out_requests: u64,
    pub out_octets: u64,
    pub reassembly_required: u64,
    pub reassembly_oks: u64,
    pub reassembly_timeouts: u64,
    pub reassembly_fails: u64,
    pub fragment_oks: u64,
    pub fragment_creates: u64,
}

#[derive(Clone, Default)]
pub struct Icmp {
    /// Intact messages, by type.
    pub received: BTreeMap<u8, u64>,
    /// By type.
    pub sent: BTreeMap<u8, u64>,
    pub in_truncated: u64,
    pub in_checksum_errors: u64,
}

#[derive(Clone, Default)]
pub struct Udp {
    pub in_datagrams: u64,
    pub no_ports: u64,
    pub in_malformed: u64,
    pub receive_buffer_errors: u64,
    pub out_datagrams: u64,
}

#[derive(Clone, Default)]
pub struct Tcp {
    pub active_opens: u64,
    pub passive_opens: u64,
    pub attempt_fails: u64,
    pub established_resets: u64,
    pub in_segments: u64,
    pub in_malformed: u64,
    pub in_checksum_errors: u64,
    /// Without those that are retransmitted.
    pub out_segments: u64,
    pub retransmitted_segments: u64,
    pub out_resets: u64,
    /// SYNs that have found their listener's queue full.
    pub listen_overflows: u64,
    pub syn_cookies_sent: u64,
}

impl Statistics {
    /// Those of this address's version.
    pub(crate) fn of(&mut self, address: IpAddr) -> &mut Family {
        if address.is_ipv4() { &mut self.v4 } else { &mut self.v6 }
    }

    /// Counts a segment that goes straight to its peer in this machine, as if it had been in a packet of this size.
    pub(crate) fn count_looped_segment(&mut self, to: IpAddr, bytes: usize) {
        let ip = &mut self.of(to).ip;
        ip.count_sent(bytes);
        ip.count_received(bytes);
        ip.in_delivers += 1;
        self.tcp.in_segments += 1;
    }
}

impl Ip {
    pub(crate) fn count_received(&mut self, bytes: usize) {
        self.in_receives += 1;
        self.in_octets += bytes as u64;
    }

    pub(crate) fn count_sent(&mut self, bytes: usize) {
        self.out_requests += 1;
        self.out_octets += bytes as u64;
    }
}
