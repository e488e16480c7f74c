//! Multicast groups, and reports of them to switches and routers. The reports are those of IGMPv2 (RFC 2236) and MLDv1
//! (RFC 2710), which routers of later versions also understand.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr};

use smoltcp::wire::checksum;

use super::Ip;
use super::discovery::{ALL_NODES, ALL_ROUTERS};
use super::output::{ethertype, group_hardware};
use super::packet::{Header, protocol};
use crate::Device;

/// The number of members of each group.
#[derive(Default)]
pub(crate) struct Groups(BTreeMap<(IpAddr, Device), usize>);

/// Whether each machine is in this group, which is never reported.
fn is_everybody(group: IpAddr) -> bool {
    group == Ipv4Addr::new(224, 0, 0, 1) || group == ALL_NODES
}

impl Groups {
    pub fn contains(&self, group: IpAddr, device: Device) -> bool {
        is_everybody(group) || self.0.contains_key(&(group, device))
    }
}

impl Ip {
    /// Whether the card receives packets to this group.
    pub(crate) fn is_member(&self, group: IpAddr) -> bool {
        group.is_multicast() && self.groups.contains(group, Device::Card)
    }

    pub(crate) fn join(&mut self, group: IpAddr, device: Device) {
        let members = self.groups.0.entry((group, device)).or_default();
        *members += 1;
        if *members == 1 && device == Device::Card {
            self.report_group(group, true);
        }
    }

    pub(crate) fn leave(&mut self, group: IpAddr, device: Device) {
        let Some(members) = self.groups.0.get_mut(&(group, device)) else { return };
        *members -= 1;
        if *members == 0 {
            self.groups.0.remove(&(group, device));
            if device == Device::Card {
                self.report_group(group, false);
            }
        }
    }

    pub(crate) fn receive_igmp(&mut self, message: &[u8]) {
        if let Some(&[0x11, _, _, _, group @ ..]) = message.first_chunk::<8>()
            && checksum::data(message) == 0xffff
        {
            self.answer_query(group.into());
        }
    }

    /// Reports one group, or all of its version if it is unspecified.
    pub(crate) fn answer_query(&mut self, asked: IpAddr) {
        let is_asked = |group: IpAddr| group == asked || asked.is_unspecified() && group.is_ipv4() == asked.is_ipv4();
        let groups = self.groups.0.keys().filter(|&&(group, device)| device == Device::Card && is_asked(group));
        for group in groups.map(|(group, _)| *group).collect::<Vec<_>>() {
            self.report_group(group, true);
        }
    }

    /// Both kinds of reports carry the option "router alert".
    fn report_group(&mut self, group: IpAddr, member: bool) {
        if is_everybody(group) {
            return;
        }
        match group {
            IpAddr::V4(address) => {
                let own = self.interface.as_ref().and_then(|interface| interface.v4());
                let from = own.map_or(Ipv4Addr::UNSPECIFIED.into(), |own| own.ip);
                let to = if member { group } else { Ipv4Addr::new(224, 0, 0, 2).into() };
                let header = Header { hop_limit: 1, class: 0xc0, ..Header::new(from, to, protocol::IGMP) };
                let mut message = [[if member { 0x16 } else { 0x17 }, 0, 0, 0], address.octets()].concat();
                header.fill_checksum(&mut message, 2);
                let mut head = header.to_bytes(4 + message.len());
                head[0] += 1;
                head.extend([0x94, 4, 0, 0]);
                header.fill_checksum(&mut head, 10);
                self.send_frame(group_hardware(to), ethertype(to), &[&head, &message]);
            }
            IpAddr::V6(address) => {
                let to = if member { group } else { ALL_ROUTERS.into() };
                let header = Header { hop_limit: 1, ..Header::icmp(self.link_local().into(), to) };
                let mut message =
                    [&[if member { 131 } else { 132 }, 0, 0, 0, 0, 0, 0, 0][..], &address.octets()].concat();
                header.fill_checksum(&mut message, 2);
                let alert = [protocol::ICMPV6, 0, 5, 2, 0, 0, 1, 0];
                let head = Header { protocol: protocol::HOP_BY_HOP, ..header }.to_bytes(alert.len() + message.len());
                self.send_frame(group_hardware(to), ethertype(to), &[&head, &alert, &message]);
            }
        }
    }
}
