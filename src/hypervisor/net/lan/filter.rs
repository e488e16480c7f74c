//! Which frames pass between a guest and the LAN. Neither side may use the addresses of lockstep's own networks, and
//! what the guest would ignore stays out of its log.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use lockstep_inet::lan::is_inner;

use super::address_watch::AddressWatch;

/// With so many groups, all multicast passes.
const MAX_GROUPS: usize = 1024;
const ALL_NODES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(224, 0, 0, 1)), IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1))];

/// The addresses in a frame.
enum Frame {
    Arp {
        sender: Ipv4Addr,
        target: Ipv4Addr,
    },
    /// An announcement for switches.
    Rarp,
    Ip {
        from: IpAddr,
        to: IpAddr,
    },
}

fn field<const N: usize>(frame: &[u8], at: usize) -> Option<[u8; N]> {
    frame.get(at..)?.first_chunk().copied()
}

impl Frame {
    /// `None`: it must not pass.
    fn of(frame: &[u8]) -> Option<Self> {
        let v4 = |at| field(frame, at).map(Ipv4Addr::from).filter(|ip| !is_inner((*ip).into()));
        let v6 = |at| field::<16>(frame, at).map(IpAddr::from);
        Some(match u16::from_be_bytes(field(frame, 12)?) {
            0x0806 => Frame::Arp { sender: v4(28)?, target: v4(38)? },
            0x8035 => Frame::Rarp,
            0x0800 => Frame::Ip { from: v4(26)?.into(), to: v4(30)?.into() },
            0x86dd => Frame::Ip { from: v6(22)?, to: v6(38)? },
            _ => return None,
        })
    }
}

/// The group in a report of IGMPv2 or MLDv1 as the guest's kernel writes it, and whether it joins.
fn report(frame: &[u8], is_v4: bool) -> Option<(IpAddr, bool)> {
    let [protocol, kind] = if is_v4 { [23, 38] } else { [20, 62] }.map(|at| frame.get(at).copied());
    match (is_v4, protocol?, kind?) {
        (true, 2, kind @ (0x16 | 0x17)) => Some((field::<4>(frame, 42)?.into(), kind == 0x16)),
        (false, 0, kind @ (131 | 132)) => Some((field::<16>(frame, 70)?.into(), kind == 131)),
        _ => None,
    }
}

/// What a host knows of its guest. The guest repeats all of it when it has moved.
pub struct Filter {
    pub mac: [u8; 6],
    pub address: Option<Ipv4Addr>,
    pub watch: AddressWatch,
    is_fixed: bool,
    groups: BTreeSet<IpAddr>,
}

impl Filter {
    pub fn new(mac: [u8; 6], fixed: Option<Ipv4Addr>) -> Self {
        Filter {
            mac,
            address: fixed,
            watch: AddressWatch::default(),
            is_fixed: fixed.is_some(),
            groups: ALL_NODES.into(),
        }
    }

    /// Also learns the guest's lease and its groups.
    pub fn lets_out(&mut self, frame: &[u8]) -> bool {
        let source = match Frame::of(frame).filter(|_| frame[6..12] == self.mac) {
            None => return false,
            Some(Frame::Rarp) => return true,
            // A probe has no sender, whether the guest has an address or not.
            Some(Frame::Arp { sender, .. }) if sender.is_unspecified() => return true,
            Some(Frame::Arp { sender, .. }) => {
                self.watch.follow_arp(frame);
                sender
            }
            Some(Frame::Ip { from, .. }) => {
                match report(frame, from.is_ipv4()).filter(|_| self.groups.len() < MAX_GROUPS) {
                    Some((group, true)) => _ = self.groups.insert(group),
                    Some((group, false)) => _ = self.groups.remove(&group),
                    None => {}
                }
                let IpAddr::V4(from) = from else { return true };
                from
            }
        };
        if !self.is_fixed {
            self.address = Some(source).filter(|source| !source.is_unspecified());
            self.watch.follow_lease(self.address);
        }
        self.address.is_none_or(|own| own == source)
    }

    pub fn lets_in(&self, frame: &[u8]) -> bool {
        // The guest's own broadcasts come back if they leave through a macvlan device.
        match Frame::of(frame).filter(|_| frame[0] & 1 == 0 || frame[6..12] != self.mac) {
            None | Some(Frame::Rarp) => false,
            Some(Frame::Arp { sender, target }) => {
                let answers_probe = target.is_unspecified();
                sender == target || answers_probe || self.address.is_none_or(|own| own == target || own == sender)
            }
            Some(Frame::Ip { to, .. }) => {
                !to.is_multicast() || self.groups.contains(&to) || self.groups.len() == MAX_GROUPS
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
    const OWN: [u8; 4] = [10, 0, 0, 50];
    const OTHER: [u8; 4] = [10, 0, 0, 9];

    fn ip(protocol: u8, from: [u8; 4], to: [u8; 4], rest: &[u8]) -> Vec<u8> {
        [&MAC[..], &MAC, &[8, 0], &[0; 9], &[protocol, 0, 0], &from, &to, rest].concat()
    }

    #[test]
    fn nobody_uses_another_ones_address() {
        let mut filter = Filter::new(MAC, Some(OWN.into()));
        assert!(filter.lets_in(&ip(6, OTHER, OWN, &[])) && filter.lets_out(&ip(6, OWN, OTHER, &[])));
        for inner in [[198, 18, 0, 1], [198, 18, 200, 7], [198, 19, 3, 4]] {
            assert!(!filter.lets_in(&ip(6, inner, OWN, &[])) && !filter.lets_in(&ip(6, OTHER, inner, &[])));
        }
        assert!(!filter.lets_out(&ip(6, OTHER, OTHER, &[])));
        assert!(!Filter::new([2; 6], None).lets_out(&ip(6, OWN, OTHER, &[])));
        let whole = ip(6, OWN, OWN, &[]);
        assert!((0..whole.len()).all(|end| !filter.lets_in(&whole[..end]) && !filter.lets_out(&whole[..end])));
    }

    #[test]
    fn only_joined_groups_enter_the_log() {
        let (mut filter, group) = (Filter::new(MAC, None), [239, 1, 2, 3]);
        let mut passes_after = |kind| {
            filter.lets_out(&ip(2, OWN, group, &[[0x94, 4, 0, 0], [kind, 0, 0, 0], group].concat()));
            filter.lets_in(&ip(17, OTHER, group, &[]))
        };
        assert_eq!([0x11, 0x16, 0x17].map(&mut passes_after), [false, true, false]);
    }
}
