//! `ports` and `expose`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use crate::Port;
use crate::field::Field;

/// Each published port is a socket of the host.
const MAX_PORTS: usize = 1024;

const SHORT_SYNTAX: &str = "`[[ADDRESS:]HOST_PORT:]PORT[/tcp|/udp]`, with ports from 1 to 65535";
const UNEQUAL_RANGES: &str =
    "the host's ports and the service's must be equally many; leave out the host's for any free one";

/// An entry of `ports`.
struct Mapping {
    host_ip: Option<IpAddr>,
    published: Option<RangeInclusive<u16>>,
    targets: RangeInclusive<u16>,
    is_udp: bool,
}

pub(crate) fn published(service: &Field<'_>) -> Vec<Port> {
    let (mut ports, mut seen, mut taken) = (Vec::new(), BTreeSet::new(), BTreeMap::new());
    for field in service.list("ports") {
        let mapping = if field.is_map() { long(&field) } else { short(&field) };
        let Some(Mapping { host_ip, mut published, targets, is_udp }) = mapping else { continue };
        if published.as_ref().is_some_and(|published| published.len() != targets.len()) {
            field.refuse(UNEQUAL_RANGES);
            continue;
        }
        if field.spend(targets.len() * size_of::<Port>()).is_none() {
            break;
        }
        for target in targets {
            let port = Port { host_ip, published: published.as_mut().and_then(Iterator::next), target, is_udp };
            if !seen.insert(port) {
                continue;
            } else if ports.len() == MAX_PORTS {
                field.refuse(format!("a service publishes at most {MAX_PORTS} ports"));
                return Vec::new();
            } else if let Some(number) = port.published
                && let Some(other) = taken.insert((host_ip, number, is_udp), target)
            {
                field.refuse(format!("the host's port {number} already leads to port {other}"));
                break;
            }
            ports.push(port);
        }
    }
    ports
}

pub(crate) fn exposed(service: &Field<'_>) -> BTreeSet<String> {
    let valid = |text: &str| range(split_protocol(text)?.0).map(|_| text.to_owned());
    service
        .list("expose")
        .filter(|field| field.node.text() != Some(""))
        .filter_map(|field| field.parse("`PORT[-PORT][/tcp|/udp]`", valid))
        .collect()
}

fn short(field: &Field<'_>) -> Option<Mapping> {
    field.parse(SHORT_SYNTAX, parse_short)
}

fn parse_short(text: &str) -> Option<Mapping> {
    let (text, is_udp) = split_protocol(text)?;
    let mut parts = text.rsplitn(3, ':');
    let targets = range(parts.next()?)?;
    let published = host_range(parts.next().unwrap_or(""))?;
    Some(Mapping { host_ip: address(parts.next().unwrap_or(""))?, published, targets, is_udp })
}

impl Port {
    /// The ports of one entry in the short syntax, as an option has it.
    ///
    /// # Errors
    /// With the reason, if a file could not have that entry.
    pub fn parse_all(text: &str) -> Result<Vec<Port>, String> {
        let Some(Mapping { host_ip, mut published, targets, is_udp }) = parse_short(text) else {
            return Err(format!("expected {SHORT_SYNTAX}"));
        };
        if published.as_ref().is_some_and(|published| published.len() != targets.len()) {
            return Err(UNEQUAL_RANGES.into());
        } else if targets.len() > MAX_PORTS {
            return Err(format!("a service publishes at most {MAX_PORTS} ports"));
        }
        let port = |target| Port { host_ip, published: published.as_mut().and_then(Iterator::next), target, is_udp };
        Ok(targets.map(port).collect())
    }
}

fn long(field: &Field<'_>) -> Option<Mapping> {
    field.get("mode").and_then(|mode| mode.choice(&[("ingress", ()), ("host", ())]));
    let protocol = field.get("protocol").and_then(|protocol| protocol.parse("`tcp` or `udp`", is_udp));
    Some(Mapping {
        host_ip: field.get("host_ip").and_then(|ip| ip.parse("an IP address", address)?),
        published: field.get("published").and_then(|port| port.parse("a port from 1 to 65535", host_range)?),
        targets: field.require("target")?.parse("a port from 1 to 65535", range)?,
        is_udp: protocol.unwrap_or(false),
    })
}

fn split_protocol(text: &str) -> Option<(&str, bool)> {
    let (text, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    Some((text, is_udp(protocol)?))
}

fn is_udp(protocol: &str) -> Option<bool> {
    ["tcp", "udp"].iter().position(|name| name.eq_ignore_ascii_case(protocol)).map(|index| index == 1)
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| *range.start() != 0 && !range.is_empty())
}

/// `Some(None)` is any free port.
fn host_range(text: &str) -> Option<Option<RangeInclusive<u16>>> {
    if matches!(text, "" | "0") { Some(None) } else { range(text).map(Some) }
}

/// `Some(None)` is all addresses.
fn address(text: &str) -> Option<Option<IpAddr>> {
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    if bare.is_empty() { Some(None) } else { bare.parse().ok().map(Some) }
}
