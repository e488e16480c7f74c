//! Chooses the source address for an IPv6 destination (RFC 6724, section 5).

use core::net::{IpAddr, Ipv6Addr};

use super::Ip;

fn scope(ip: Ipv6Addr) -> i16 {
    match ip.segments()[0] {
        first @ 0xff00.. => (first & 15) as i16,
        0xfe80..=0xfebf => 2,
        0xfec0..=0xfeff => 5,
        _ => 14,
    }
}

/// The label in the default policy table.
fn label(ip: Ipv6Addr) -> u8 {
    match ip.segments() {
        [0x2002, ..] => 2,
        [0, 0, 0, 0, 0, 0, ..] => 3,
        [0x2001, 0, ..] => 5,
        [0xfec0..=0xfeff, ..] => 11,
        [0x3ffe, ..] => 12,
        [0xfc00..=0xfdff, ..] => 13,
        _ => 1,
    }
}

impl Ip {
    /// Rules 2, 3, 6 and 8; the others need several devices or kinds of addresses. As on Linux, the newest wins a tie.
    pub(super) fn select_source(&self, to: Ipv6Addr) -> Option<Ipv6Addr> {
        let ranked = self.interface.as_ref()?.addresses.iter().filter_map(|address| {
            let IpAddr::V6(own) = address.ip else { return None };
            let excess = scope(own) - scope(to);
            let is_preferred = self.routers.preferred_until(address) > self.now;
            let common_bits = (own.to_bits() ^ to.to_bits()).leading_zeros().min(64);
            Some((own, (excess >= 0, -excess.abs(), is_preferred, label(own) == label(to), common_bits)))
        });
        ranked.max_by_key(|(_, rank)| *rank).map(|(own, _)| own)
    }
}
