//! What gives a service an address on the LAN: `x-lockstep.address`, a `macvlan` network, or `network_mode: host`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use crate::address::{self, Address, share_subnet};
use crate::field::Field;
use crate::keys::is_empty;
use crate::{Network, Service};

/// A network with the driver `macvlan`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Macvlan {
    pub parent: Option<String>,
    pub subnets: Vec<Subnet>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Subnet {
    pub network: Ipv4Addr,
    pub prefix: u8,
    pub gateway: Option<Ipv4Addr>,
}

impl Subnet {
    /// As in Docker, the default is its first address.
    fn router(&self) -> Ipv4Addr {
        self.gateway.unwrap_or((self.network.to_bits() & !(u32::MAX >> self.prefix) | 1).into())
    }
}

fn given<'a>(owner: &Field<'a>, key: &str) -> Option<Field<'a>> {
    owner.get(key).filter(|field| !is_empty(field))
}

fn parsed<T>(field: Option<&Field<'_>>, parse: impl FnOnce(&str) -> Result<T, String>) -> Option<T> {
    parse(field?.text()?).map_or_else(|why| field?.invalid(why), Some)
}

/// Reads the driver of a network, and the keys whose meaning depends on it.
pub(crate) fn macvlan(network: &Field<'_>) -> Option<Macvlan> {
    let driver = given(network, "driver");
    let name = driver.as_ref().and_then(Field::text).map(str::to_lowercase);
    match (name.as_deref(), driver) {
        (Some("macvlan"), _) => return Some(read_macvlan(network)),
        (Some("bridge" | "overlay"), Some(driver)) => driver.notice("ignored: this value changes nothing"),
        (Some(_), Some(driver)) => driver.refuse("only `bridge`, `overlay` or `macvlan` is supported"),
        _ => {}
    }
    given(network, "ipam")
        .inspect(|ipam| ipam.notice("ignored: services have addresses in 198.18.128.0/17; use their names"));
    for (key, option) in given(network, "driver_opts").iter().flat_map(Field::entries).filter(|(_, it)| !is_empty(it)) {
        match key.strip_prefix("com.docker.network.") {
            Some("bridge.name" | "driver.mtu") => option.notice("ignored: the network has no device on the hosts"),
            _ => option.refuse("not supported: the network has no device on the hosts; remove it"),
        }
    }
    None
}

fn read_macvlan(network: &Field<'_>) -> Macvlan {
    let mut macvlan = Macvlan::default();
    if network.flag("internal") {
        network.refuse("a `macvlan` network cannot be `internal`; remove its `driver`");
    }
    for (key, option) in network.map("driver_opts").filter(|(_, option)| !is_empty(option)) {
        match key {
            "parent" => macvlan.parent = parsed(Some(&option), address::interface),
            "macvlan_mode" => _ = option.choice(&[("bridge", ())]),
            _ => option.refuse("not supported; there are `parent` and `macvlan_mode`"),
        }
    }
    if macvlan.parent.is_none() && network.get("external").is_none() {
        // In Docker it would be cut off from the LAN, so its author does not expect open ports there.
        network.refuse("a `macvlan` network needs its `parent` in `driver_opts`");
    }
    for pool in network.section("ipam").iter().flat_map(|ipam| ipam.list("config")) {
        for key in ["ip_range", "aux_addresses"] {
            given(&pool, key)
                .inspect(|it| it.notice("ignored: a service without `ipv4_address` asks the LAN's DHCP server"));
        }
        let Some(subnet) = pool.require("subnet") else { continue };
        if subnet.node.text().is_some_and(|text| text.contains(':')) {
            subnet.notice("ignored: IPv6 addresses come from the LAN's router");
            continue;
        }
        macvlan.subnets.extend(subnet.parse("a subnet such as `192.168.1.0/24`", |text| {
            let (network, prefix) = text.split_once('/')?;
            let gateway = parsed(given(&pool, "gateway").as_ref(), address::unicast);
            Some(Subnet {
                network: network.parse().ok()?,
                prefix: prefix.parse().ok().filter(|it| (1..32).contains(it))?,
                gateway,
            })
        }));
    }
    macvlan
}

/// The address of a service with this entry in its `networks`, and this IP in `x-lockstep`.
fn in_macvlan(macvlan: &Macvlan, entry: &Field<'_>, own: Option<Ipv4Addr>) -> Address {
    let mut address = Address { parent: macvlan.parent.clone(), ..Address::default() };
    address.mac = parsed(given(entry, "mac_address").as_ref(), address::mac);
    address.ip = parsed(given(entry, "ipv4_address").as_ref(), address::unicast).or(own);
    if let Some(ip) = address.ip.filter(|_| !macvlan.subnets.is_empty()) {
        match macvlan.subnets.iter().find(|subnet| share_subnet(subnet.network, ip, subnet.prefix)) {
            Some(subnet) => (address.prefix, address.gateway) = (Some(subnet.prefix), Some(subnet.router())),
            None => entry.refuse(format!("{ip} is in no `subnet` of the network")),
        }
    }
    address.check().unwrap_or_else(|why| entry.refuse(why));
    address
}

/// The address that Docker's keys give a service.
fn of_networks(field: &Field<'_>, networks: &BTreeMap<String, Network>, service: &Service) -> Option<Address> {
    let mut found = None;
    for key in service.networks.keys().filter(|_| !service.is_in_host_mode) {
        // The network `default` need not be listed.
        let entry = field.get("networks").and_then(|all| all.get(key));
        let Some(macvlan) = networks.get(key).and_then(|network| network.macvlan.as_ref()) else {
            for fixed in ["ipv4_address", "mac_address"].iter().filter_map(|key| given(entry.as_ref()?, key)) {
                fixed.refuse(
                    "it needs a network with `driver: macvlan`; in others, addresses are automatic, so use names",
                );
            }
            continue;
        };
        let entry = entry.as_ref().unwrap_or(field);
        if found.replace(in_macvlan(macvlan, entry, service.address.as_ref().and_then(|own| own.ip))).is_some() {
            entry.refuse("a service can be in only one `macvlan` network");
        }
    }
    found.or(service.is_in_host_mode.then(Address::default))
}

/// Gives a service its address. It has its networks and its ports already.
pub(crate) fn read(field: &Field<'_>, service: &mut Service, networks: &BTreeMap<String, Network>) {
    let own = field.get("x-lockstep").and_then(|it| given(&it, "address"));
    service.address = parsed(own.as_ref(), str::parse);
    let of_docker = of_networks(field, networks, service);
    service.opens_all_ports = of_docker.is_some();
    service.address = service.address.take().or(of_docker.clone());
    let mac = given(field, "mac_address");
    let Some(address) = &mut service.address else {
        return mac
            .iter()
            .for_each(|mac| mac.refuse("it needs an address on the LAN (`x-lockstep.address`); remove it"));
    };
    let Address { ip, prefix, gateway, parent, mac: of_network, .. } = of_docker.unwrap_or_default();
    (address.prefix, address.gateway) = (address.prefix.or(prefix), address.gateway.or(gateway));
    address.mac = address.mac.or(of_network).or(parsed(mac.as_ref(), address::mac));
    address.parent = address.parent.take().or(parent);
    let mut joined = service.networks.keys().filter_map(|key| networks.get(key));
    match own {
        Some(own) if address.is_routed && ip.is_some() => own.refuse("a routed address is in no `macvlan` network"),
        Some(own) if ip.is_some() && ip != address.ip => own.refuse("it contradicts `ipv4_address`"),
        Some(own) if joined.clone().all(|network| network.is_internal) => {
            own.refuse("the service needs a network of its own that is not `internal`")
        }
        None if address.ip.is_none() && !service.is_in_host_mode => {
            field.notice("without `ipv4_address`, its address in the `macvlan` network comes from DHCP")
        }
        _ => {}
    }
    if let Some(ports) =
        given(field, "ports").filter(|_| service.is_in_host_mode || joined.all(|it| it.macvlan.is_some()))
    {
        ports.notice("ignored, as in Docker: all ports of the service are open at its address");
        service.ports.clear();
    }
}
