//! `NETLINK_ROUTE`: devices, addresses, routes and neighbours.

use alloc::vec::Vec;
use core::net::IpAddr;

use linux_raw_sys::net::{AF_INET, AF_INET6};
use linux_raw_sys::netlink::{
    IFA_ADDRESS, IFA_BROADCAST, IFA_CACHEINFO, IFA_LABEL, IFA_LOCAL, IFLA_ADDRESS, IFLA_BROADCAST, IFLA_CARRIER,
    IFLA_GROUP, IFLA_IFNAME, IFLA_LINKMODE, IFLA_MTU, IFLA_OPERSTATE, IFLA_STATS, IFLA_STATS64, IFLA_TXQLEN, NDA_DST,
    NDA_LLADDR, NUD_INCOMPLETE, NUD_PERMANENT, NUD_REACHABLE, RTM_DELADDR, RTM_F_CLONED, RTM_GETADDR, RTM_GETLINK,
    RTM_GETNEIGH, RTM_GETQDISC, RTM_GETROUTE, RTM_GETRULE, RTM_NEWADDR, RTM_NEWLINK, RTM_NEWNEIGH, RTM_NEWROUTE,
    RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR, RTN_BROADCAST, RTN_LOCAL, RTN_UNICAST, RTPROT_BOOT, RTPROT_KERNEL,
    RTPROT_UNSPEC, rt_class_t, rt_scope_t, rtattr_type_t,
};
use lockstep_inet::{Address, Counters, Device, Hop};

use super::message::{HEADER, Message, Request};
use crate::errno::{Answer, EINVAL, EOPNOTSUPP};
use crate::net::interfaces::{self, Interface, QUEUE_LENGTH, Route, index};
use crate::net::internet::{address, errno};
use crate::net::network::inspect;
use crate::process::credentials;

fn family(ip: IpAddr) -> u32 {
    if ip.is_ipv4() { AF_INET } else { AF_INET6 }
}

fn octets(ip: IpAddr) -> Vec<u8> {
    address::octets(family(ip), ip)
}

fn label(device: Device) -> Vec<u8> {
    [interfaces::name(device).as_bytes(), b"\0"].concat()
}

fn link(one: &Interface) -> Message {
    /// `IF_OPER_UNKNOWN` and `IF_OPER_UP`
    const STATES: [u8; 2] = [0, 6];
    let Counters { received_packets, sent_packets, received_bytes, sent_bytes } = one.counters;
    let counters = || [received_packets, sent_packets, received_bytes, sent_bytes].into_iter().chain([0; 20]);
    let words = [index(one.device), one.flags, 0].map(u32::to_le_bytes);
    Message::new(RTM_NEWLINK as u32, &[&[0, 0], &one.kind.to_le_bytes(), words.as_flattened()])
        .with(IFLA_IFNAME as u32, &label(one.device))
        .with(IFLA_TXQLEN as u32, &QUEUE_LENGTH.to_le_bytes())
        .with(IFLA_OPERSTATE as u32, &[STATES[one.device as usize]])
        .with(IFLA_LINKMODE as u32, &[0])
        .with(IFLA_MTU as u32, &one.mtu.to_le_bytes())
        .with(IFLA_GROUP as u32, &[0; 4])
        .with(IFLA_CARRIER as u32, &[1])
        .with(IFLA_ADDRESS as u32, &one.hardware)
        .with(IFLA_BROADCAST as u32, &[if one.device == Device::Card { 0xff } else { 0 }; 6])
        .with(IFLA_STATS64 as u32, &counters().flat_map(u64::to_le_bytes).collect::<Vec<_>>())
        .with(IFLA_STATS as u32, &counters().flat_map(|count| (count as u32).to_le_bytes()).collect::<Vec<_>>())
}

fn own_address(kind: u32, one: &Interface, address: &Address) -> Message {
    let scope = match address.ip {
        ip if ip.is_loopback() => rt_scope_t::RT_SCOPE_HOST,
        IpAddr::V6(ip) if ip.is_unicast_link_local() => rt_scope_t::RT_SCOPE_LINK,
        _ => rt_scope_t::RT_SCOPE_UNIVERSE,
    };
    let flags = interfaces::address_flags(address);
    let [preferred_s, valid_s] = inspect(|stack| stack.lifetimes(address));
    let (ip, v4) = (octets(address.ip), address.ip.is_ipv4());
    Message::new(
        kind,
        &[&[family(address.ip) as u8, address.prefix, flags, scope as u8], &index(one.device).to_le_bytes()],
    )
    .with(IFA_ADDRESS as u32, &ip)
    .with_any(IFA_LOCAL as u32, v4.then_some(ip))
    .with_any(IFA_BROADCAST as u32, one.broadcast(address).map(octets))
    .with_any(IFA_LABEL as u32, v4.then(|| label(one.device)))
    .with_any(
        IFA_CACHEINFO as u32,
        (preferred_s != u32::MAX).then(|| [preferred_s, valid_s, 0, 0].map(u32::to_le_bytes).concat()),
    )
}

/// The `RTPROT_…` of a route.
fn origin(gateway: Option<IpAddr>) -> u32 {
    if gateway.is_none() { RTPROT_KERNEL } else { RTPROT_BOOT }
}

fn route(route: &Route) -> Message {
    let direct = route.gateway.is_none();
    let scope =
        if direct && route.network.is_ipv4() { rt_scope_t::RT_SCOPE_LINK } else { rt_scope_t::RT_SCOPE_UNIVERSE };
    let (table, origin) = (rt_class_t::RT_TABLE_MAIN as u32, origin(route.gateway));
    let fixed =
        [family(route.network) as u8, route.prefix, 0, 0, table as u8, origin as u8, scope as u8, RTN_UNICAST as u8];
    Message::new(RTM_NEWROUTE as u32, &[&fixed, &[0; 4]])
        .with(rtattr_type_t::RTA_TABLE as u32, &table.to_le_bytes())
        .with_any(rtattr_type_t::RTA_DST as u32, (route.prefix > 0).then(|| octets(route.network)))
        .with_any(rtattr_type_t::RTA_PREFSRC as u32, route.source.map(octets))
        .with_any(rtattr_type_t::RTA_GATEWAY as u32, route.gateway.map(octets))
        .with(rtattr_type_t::RTA_OIF as u32, &index(Device::Card).to_le_bytes())
}

/// The routes of the table `local` for one of the machine's addresses.
fn local_routes(one: &Interface, address: &Address) -> impl Iterator<Item = Message> {
    let (ip, whole) = (address.ip, 8 * octets(address.ip).len() as u8);
    let table = rt_class_t::RT_TABLE_LOCAL as u32;
    let host = if ip.is_ipv4() { rt_scope_t::RT_SCOPE_HOST } else { rt_scope_t::RT_SCOPE_UNIVERSE };
    let network = (ip.is_ipv4() && ip.is_loopback()).then(|| (address.network(), address.prefix, RTN_LOCAL, host));
    let broadcast = one.broadcast(address).map(|to| (to, whole, RTN_BROADCAST, rt_scope_t::RT_SCOPE_LINK));
    let device = index(one.device);
    network.into_iter().chain([(ip, whole, RTN_LOCAL, host)]).chain(broadcast).map(move |(to, prefix, kind, scope)| {
        let fixed = [family(ip) as u8, prefix, 0, 0, table as u8, RTPROT_KERNEL as u8, scope as u8, kind as u8];
        Message::new(RTM_NEWROUTE as u32, &[&fixed, &[0; 4]])
            .with(rtattr_type_t::RTA_TABLE as u32, &table.to_le_bytes())
            .with(rtattr_type_t::RTA_DST as u32, &octets(to))
            .with_any(rtattr_type_t::RTA_PREFSRC as u32, ip.is_ipv4().then(|| octets(ip)))
            .with(rtattr_type_t::RTA_OIF as u32, &device.to_le_bytes())
    })
}

/// `ICMPV6_ROUTER_PREF_…` of a router, or of a route without one.
fn preference(router: Option<IpAddr>) -> u8 {
    inspect(|stack| {
        let route = stack.advertised_routes().iter().find(|route| route.router.map(IpAddr::V6) == router);
        route.map_or(0, |route| route.preference as u8 & 3)
    })
}

/// The route to the one destination that a request names. The attributes have Linux's order: nmap does not read the
/// last one.
fn look_up(request: &Request) -> Answer<Message> {
    let to = request.attribute(12, rtattr_type_t::RTA_DST as u32).ok_or(EINVAL)?;
    let network =
        <[u8; 4]>::try_from(to).map(IpAddr::from).or(<[u8; 16]>::try_from(to).map(IpAddr::from)).or(Err(EINVAL))?;
    let found = inspect(|stack| stack.route(network)).map_err(errno)?;
    let gateway = if let Hop::Neighbour(hop) = found.hop { Some(hop).filter(|&hop| hop != network) } else { None };
    let (device, kind) =
        if found.hop == Hop::Loopback { (Device::Loopback, RTN_LOCAL) } else { (Device::Card, RTN_UNICAST) };
    let (table, scope) = (rt_class_t::RT_TABLE_MAIN as u32, rt_scope_t::RT_SCOPE_UNIVERSE);
    let (origin, flags) = if network.is_ipv4() { (RTPROT_UNSPEC, RTM_F_CLONED) } else { (origin(gateway), 0) };
    let fixed = [family(network) as u8, 8 * to.len() as u8, 0, 0, table as u8, origin as u8, scope as u8, kind as u8];
    let head = Message::new(RTM_NEWROUTE as u32, &[&fixed, &flags.to_le_bytes()])
        .with(rtattr_type_t::RTA_TABLE as u32, &table.to_le_bytes())
        .with(rtattr_type_t::RTA_DST as u32, to);
    let with_device = |message: Message| message.with(rtattr_type_t::RTA_OIF as u32, &index(device).to_le_bytes());
    let with_addresses = |message: Message| {
        message
            .with(rtattr_type_t::RTA_PREFSRC as u32, &octets(found.source))
            .with_any(rtattr_type_t::RTA_GATEWAY as u32, gateway.map(octets))
    };
    Ok(if network.is_ipv4() {
        let user = credentials::current().real_user;
        with_addresses(with_device(head)).with(rtattr_type_t::RTA_UID as u32, &user.to_le_bytes())
    } else {
        with_device(with_addresses(head)).with(rtattr_type_t::RTA_PREF as u32, &[preference(gateway)])
    })
}

fn neighbour(ip: IpAddr, hardware: Option<[u8; 6]>) -> Message {
    let state = match hardware {
        Some(_) if inspect(|stack| stack.is_permanent_neighbour(ip)) => NUD_PERMANENT,
        Some(_) => NUD_REACHABLE,
        None => NUD_INCOMPLETE,
    };
    let words = [family(ip), index(Device::Card), state | (RTN_UNICAST as u32) << 24].map(u32::to_le_bytes);
    Message::new(RTM_NEWNEIGH as u32, &[words.as_flattened()])
        .with(NDA_DST as u32, &octets(ip))
        .with_any(NDA_LLADDR as u32, hardware.map(Vec::from))
}

/// Passes the messages that answer a request to `send`.
pub fn answer(request: &Request, send: &mut dyn FnMut(Message)) -> Answer<()> {
    let is_asked = |ip: IpAddr| ![AF_INET, AF_INET6].contains(&request.byte(0)) || request.byte(0) == family(ip);
    let is = |kind| request.kind == kind;
    match request.is_dump() {
        true if is(RTM_GETLINK as u32) => interfaces::all().iter().map(link).for_each(send),
        false if is(RTM_GETLINK as u32) => send(link(&match request.attribute(16, IFLA_IFNAME as u32) {
            Some(name) => interfaces::named(name.strip_suffix(b"\0").unwrap_or(name))?,
            None => interfaces::numbered(request.word(4) as i32)?,
        })),
        // Without attributes, only flags are to be set.
        false if is(RTM_NEWLINK as u32) && request.bytes.len() == HEADER + 16 => {
            interfaces::numbered(request.word(4) as i32)?.set_flags(request.word(8), request.word(12))?;
        }
        true if is(RTM_GETADDR as u32) => {
            let all = interfaces::all();
            for (v4, one) in [true, false].into_iter().flat_map(|v4| all.iter().map(move |one| (v4, one))) {
                let asked = one.addresses.iter().filter(|address| address.ip.is_ipv4() == v4 && is_asked(address.ip));
                asked.for_each(|address| send(own_address(RTM_NEWADDR as u32, one, address)));
            }
        }
        true if is(RTM_GETROUTE as u32) => {
            interfaces::routes().iter().filter(|one| is_asked(one.network)).for_each(|one| send(route(one)));
            for one in &interfaces::all() {
                let asked = one.addresses.iter().filter(|address| is_asked(address.ip));
                asked.flat_map(|address| local_routes(one, address)).for_each(&mut *send);
            }
        }
        false if is(RTM_GETROUTE as u32) => send(look_up(request)?),
        true if is(RTM_GETNEIGH as u32) => {
            let all: Vec<_> = inspect(|stack| stack.neighbours().filter(|(ip, _)| is_asked(*ip)).collect());
            all.into_iter().for_each(|(ip, hardware)| send(neighbour(ip, hardware)));
        }
        // The machine has none of these.
        true if is(RTM_GETRULE as u32) || is(RTM_GETQDISC as u32) => {}
        _ => return Err(EOPNOTSUPP),
    }
    Ok(())
}

/// The announcements of a change of the card's addresses, each with the bit of its group.
pub fn changes(before: &[Address], now: &[Address]) -> Vec<(u32, Message)> {
    let Some(card) = interfaces::all().pop() else { return Vec::new() };
    let mut messages = Vec::new();
    for (kind, these, others) in [(RTM_DELADDR, before, now), (RTM_NEWADDR, now, before)] {
        for address in these.iter().filter(|address| others.iter().all(|other| other.ip != address.ip)) {
            let group = if address.ip.is_ipv4() { RTMGRP_IPV4_IFADDR } else { RTMGRP_IPV6_IFADDR };
            messages.push((group, own_address(kind as u32, &card, address)));
        }
    }
    messages
}
