//! How a service resolves names: `dns`, `dns_search` and `extra_hosts`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::field::{Field, is_key};

/// A resolver asks no more.
const MAX_SERVERS: usize = 3;

fn address(text: &str) -> Option<IpAddr> {
    text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text).parse().ok()
}

/// An empty string, as from `${NAME:-}`, asks for nothing.
fn items<'a>(service: &Field<'a>, key: &str) -> impl Iterator<Item = Field<'a>> + use<'a> {
    service.list(key).filter(|item| item.node.text() != Some(""))
}

pub(crate) fn servers(service: &Field<'_>) -> Vec<IpAddr> {
    let mut servers = Vec::new();
    for item in items(service, "dns") {
        match item.parse("an IP address", address) {
            Some(server) if server.is_loopback() || server.is_unspecified() => {
                item.warn(format!("{server} is ignored: the host asks the name servers, and cannot reach this one"));
            }
            Some(server) if servers.contains(&server) => {}
            Some(server) if servers.len() == MAX_SERVERS => {
                item.warn(format!("{server} is ignored: a service has at most {MAX_SERVERS} name servers"));
            }
            server => servers.extend(server),
        }
    }
    servers
}

pub(crate) fn search_domains(service: &Field<'_>) -> Vec<String> {
    let domain = |item: Field<'_>| item.parse("a domain, or `.`", |text| is_key(text).then(|| text.to_owned()));
    let mut seen = BTreeSet::new();
    items(service, "dns_search").filter_map(domain).filter(|domain| seen.insert(domain.clone())).collect()
}

fn host_alias<'a>(item: &Field<'a>) -> Option<&'a str> {
    item.node.text()?.strip_suffix("host-gateway")?.strip_suffix(['=', ':']).filter(|name| is_key(name))
}

pub(crate) fn host_aliases(service: &Field<'_>) -> BTreeSet<String> {
    let alias = |item: Field<'_>| {
        let name = host_alias(&item)?;
        item.notice(format!("`{name}` is whichever host runs the service, at its own address and never its loopback"));
        Some(name.to_owned())
    };
    items(service, "extra_hosts").filter_map(alias).collect()
}

pub(crate) fn hosts(service: &Field<'_>) -> BTreeSet<(String, IpAddr)> {
    let mut hosts = BTreeSet::new();
    for item in items(service, "extra_hosts").filter(|item| host_alias(item).is_none()) {
        let entry = item.parse("`NAME=ADDRESS`", |text| {
            let (name, addresses) = text.split_once('=').or_else(|| text.split_once(':'))?;
            let entry = |text: &str| Some((name.to_owned(), address(text.trim())?)).filter(|_| is_key(name));
            addresses.split(',').map(entry).collect::<Option<Vec<_>>>()
        });
        hosts.extend(entry.into_iter().flatten());
    }
    hosts
}
