//! The containers that run in linked networks, and the addresses at which guests see them.

use std::collections::{BTreeMap, BTreeSet};

use chrono::DateTime;
use lockstep_cluster::records::listings::Listing;
use lockstep_hypervisor::net::user::docker_link::{self, Block, Endpoint};
use lockstep_hypervisor::net::user::membership::check_alias;
use serde::Deserialize;
use serde::de::IntoDeserializer;
use serde::de::value::Error;

use super::engine::{self, Inventory};
use super::tables::{Container, Place};
use super::{SERVICE_LABEL, STAND_IN_LABEL};

#[derive(Default)]
pub struct Members {
    /// For the guests' names and Docker sockets.
    pub listed: Vec<Container>,
    /// For the carrier.
    pub connected: Vec<docker_link::Container>,
    /// Whether the block has no address for some.
    pub is_full: bool,
}

/// A container's places on the bridges of these networks.
pub(crate) fn endpoints(container: &engine::Container, networks: &BTreeSet<&String>) -> Vec<Endpoint> {
    let joined = container.network_settings.networks.iter().filter(|(network, _)| networks.contains(network));
    let endpoint = |(network, attachment): (&String, &engine::Attachment)| {
        attachment.addresses().map(|(mac, ip)| Endpoint { network: network.clone(), mac, ip })
    };
    joined.filter(|_| container.state.pid != 0).filter_map(endpoint).collect()
}

fn listed(container: &engine::Container, places: BTreeMap<String, Place>) -> Container {
    let time = |text: &str| u64::try_from(DateTime::parse_from_rfc3339(text).ok()?.timestamp_nanos_opt()?).ok();
    let health = container.state.health.as_ref().map(|health| health.status.as_str().into_deserializer());
    let health = health.and_then(|word| Result::<_, Error>::ok(Deserialize::deserialize(word)));
    let listing = Listing {
        name: container.name().into(),
        service: container.label(SERVICE_LABEL).unwrap_or_default().into(),
        image: container.config.image.clone(),
        labels: container.config.labels.clone(),
        networks: places.keys().cloned().collect(),
        ports: container.config.exposed_ports.keys().cloned().collect(),
        has_health_check: health.is_some(),
        ..Listing::default()
    };
    let (created, started_ns) =
        (time(&container.created).unwrap_or(0) / 1_000_000_000, time(&container.state.started_at));
    Container { id: container.id.clone(), listing, created, started_ns, health, places }
}

/// Containers that were listed `before` keep their addresses, by their IDs. Other addresses follow from the names, so a
/// container that is created anew usually has the same.
pub fn of(inventory: &Inventory, networks: &BTreeSet<&String>, block: Block, before: &[Container]) -> Members {
    let all = inventory.containers.values().filter(|container| container.label(STAND_IN_LABEL).is_none());
    let all = Vec::from_iter(all.map(|container| (container, endpoints(container, networks))));
    let before = BTreeMap::from_iter(before.iter().map(|container| (&container.id, &container.places)));
    let kept = |id: &String, network: &String| {
        Some(before.get(id)?.get(network)?.address).filter(|address| Block::of(*address) == Some(block))
    };
    let old = all.iter().flat_map(|(it, endpoints)| endpoints.iter().filter_map(|at| kept(&it.id, &at.network)));
    let (mut taken, mut members) = (BTreeSet::from_iter(old), Members::default());
    for (container, endpoints) in all {
        let mut places = BTreeMap::new();
        for endpoint in endpoints {
            let (network, name) = (&endpoint.network, container.name());
            let free = || block.addresses_for(&format!("{name}.{network}")).find(|address| taken.insert(*address));
            let Some(address) = kept(&container.id, network).or_else(free) else {
                members.is_full = true;
                continue;
            };
            let aliases =
                container.network_settings.networks[network].aliases.iter().chain([&container.config.hostname]);
            let aliases = aliases.filter(|alias| *alias != name && check_alias(alias).is_ok()).cloned().collect();
            places.insert(network.clone(), Place { address, aliases });
            members.connected.push(docker_link::Container { endpoint, address });
        }
        members.listed.extend((!places.is_empty()).then(|| listed(container, places)));
    }
    members
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn inventory(numbers: std::ops::Range<u32>) -> Inventory {
        let container = |number: u32| {
            let place = json!({ "IPAddress": std::net::Ipv4Addr::from(number), "MacAddress": "02:42:00:00:00:01" });
            let text = json!({
                "Id": number.to_string(),
                "Name": format!("/app{number}"),
                "State": { "Pid": 7, "Health": { "Status": "healthy" } },
                "NetworkSettings": { "Networks": { "proxy": place, "private": place } },
            });
            (number.to_string(), serde_json::from_value(text).unwrap())
        };
        Inventory { containers: numbers.map(container).collect(), ..Inventory::default() }
    }

    #[test]
    fn a_container_keeps_its_address_while_others_come_and_go() {
        let (network, block) = ("proxy".to_owned(), Block::new(3).unwrap());
        let poll = |numbers, before: &[Container]| of(&inventory(numbers), &[&network].into(), block, before);
        let first = poll(0..900, &[]);
        let second = poll(450..1466, &first.listed);
        assert!(
            first.listed.iter().filter(|it| it.id.parse::<u32>().unwrap() >= 450).all(|it| second.listed.contains(it))
        );
        assert_eq!(BTreeSet::from_iter(second.connected.iter().map(|it| it.address)).len(), 1016);
        assert!(!second.is_full && poll(450..1467, &second.listed).is_full);
        assert!(second.listed.iter().all(|it| it.places.keys().eq([&network]) && it.health.is_some()));
    }
}
