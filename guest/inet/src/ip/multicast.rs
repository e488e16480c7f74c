//! Multicast groups, and reports of them to switches and routers. The reports are those of IGMPv2 (RFC 2236) and MLDv1
//! (RFC 2710), which routers of later versions also understand. They cannot name a source, so a *channel* (a group with
//! one source, RFC 4607) is also reported by IGMPv3 or MLDv2.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use smoltcp::wire::checksum;

use super::Ip;
use super::discovery::{ALL_NODES, ALL_ROUTERS};
use super::output::{ethertype, group_hardware};
use super::packet::{Header, protocol};
use crate::Device;

/// The kinds of records about a channel.
const MODE_IS_INCLUDE: u8 = 1;
const ALLOW_NEW_SOURCES: u8 = 5;
const BLOCK_OLD_SOURCES: u8 = 6;

#[derive(Default)]
pub(crate) struct Groups {
    /// The number of members of each group.
    members: BTreeMap<(IpAddr, Device), usize>,
    /// The same for the card's channels, by group and source.
    channels: BTreeMap<(IpAddr, IpAddr), usize>,
}

/// Whether each machine is in this group, which is never reported.
fn is_everybody(group: IpAddr) -> bool {
    group == Ipv4Addr::new(224, 0, 0, 1) || group == ALL_NODES
}

impl Groups {
    pub fn contains(&self, group: IpAddr, device: Device) -> bool {
        is_everybody(group) || self.members.contains_key(&(group, device))
    }
}

impl Ip {
    /// Whether the card receives packets to this group.
    pub(crate) fn is_member(&self, group: IpAddr) -> bool {
        group.is_multicast() && self.groups.contains(group, Device::Card)
    }

    pub(crate) fn join(&mut self, group: IpAddr, device: Device) {
        let members = self.groups.members.entry((group, device)).or_default();
        *members += 1;
        if *members == 1 && device == Device::Card {
            self.report_group(group, true);
        }
    }

    pub(crate) fn leave(&mut self, group: IpAddr, device: Device) {
        let Some(members) = self.groups.members.get_mut(&(group, device)) else { return };
        *members -= 1;
        if *members == 0 {
            self.groups.members.remove(&(group, device));
            if device == Device::Card {
                self.report_group(group, false);
            }
        }
    }

    pub(crate) fn subscribe(&mut self, group: IpAddr, source: IpAddr) {
        *self.groups.channels.entry((group, source)).or_default() += 1;
        self.report_channel(group, source, ALLOW_NEW_SOURCES);
    }

    pub(crate) fn unsubscribe(&mut self, group: IpAddr, source: IpAddr) {
        let Some(members) = self.groups.channels.get_mut(&(group, source)) else { return };
        *members -= 1;
        if *members == 0 {
            self.groups.channels.remove(&(group, source));
            self.report_channel(group, source, BLOCK_OLD_SOURCES);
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
        let groups = self.groups.members.keys().filter(|&&(group, device)| device == Device::Card && is_asked(group));
        for group in groups.map(|(group, _)| *group).collect::<Vec<_>>() {
            self.report_group(group, true);
        }
        for (group, source) in Vec::from_iter(self.groups.channels.keys().copied().filter(|it| is_asked(it.0))) {
            self.report_channel(group, source, MODE_IS_INCLUDE);
        }
    }

    fn report_group(&mut self, group: IpAddr, member: bool) {
        match group {
            _ if is_everybody(group) => {}
            IpAddr::V4(group) => {
                let (to, kind) = if member { (group, 0x16) } else { (Ipv4Addr::new(224, 0, 0, 2), 0x17) };
                self.send_report(to.into(), &[&[kind, 0, 0, 0], &group.octets()]);
            }
            IpAddr::V6(group) => {
                let (to, kind) = if member { (group, 131) } else { (ALL_ROUTERS, 132) };
                self.send_report(to.into(), &[&[kind, 0, 0, 0, 0, 0, 0, 0], &group.octets()]);
            }
        }
    }

    fn report_channel(&mut self, group: IpAddr, source: IpAddr, record: u8) {
        let head = |kind| [kind, 0, 0, 0, 0, 0, 0, 1, record, 0, 0, 1];
        match (group, source) {
            (IpAddr::V4(group), IpAddr::V4(source)) => {
                let routers = Ipv4Addr::new(224, 0, 0, 22);
                self.send_report(routers.into(), &[&head(0x22), &group.octets(), &source.octets()]);
            }
            (IpAddr::V6(group), IpAddr::V6(source)) => {
                let routers = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x16);
                self.send_report(routers.into(), &[&head(143), &group.octets(), &source.octets()]);
            }
            _ => {}
        }
    }

    /// All reports carry the option "router alert".
    fn send_report(&mut self, to: IpAddr, parts: &[&[u8]]) {
        let mut message = parts.concat();
        if to.is_ipv4() {
            let from = self.own_v4().unwrap_or(Ipv4Addr::UNSPECIFIED);
            let header = Header { hop_limit: 1, class: 0xc0, ..Header::new(from.into(), to, protocol::IGMP) };
            header.fill_checksum(&mut message, 2);
            let mut head = header.to_bytes(4 + message.len());
            head[0] += 1;
            head.extend([0x94, 4, 0, 0]);
            header.fill_checksum(&mut head, 10);
            self.send_frame(group_hardware(to), ethertype(to), &[&head, &message]);
        } else {
            let header = Header { hop_limit: 1, ..Header::icmp(self.link_local().into(), to) };
            header.fill_checksum(&mut message, 2);
            let alert = [protocol::ICMPV6, 0, 5, 2, 0, 0, 1, 0];
            let head = Header { protocol: protocol::HOP_BY_HOP, ..header }.to_bytes(alert.len() + message.len());
            self.send_frame(group_hardware(to), ethertype(to), &[&head, &alert, &message]);
        }
    }
}
