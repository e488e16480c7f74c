//! Describes services as the Docker Engine API describes containers. Variables, commands and mounts stay empty.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use chrono::{DateTime, SecondsFormat};
use lockstep_hypervisor::status::Health;
use serde_json::{Value, json};

use super::container::{Container, State, id_of};
use super::events::Event;

pub(crate) const API_VERSION: &str = "1.47";
/// The release of Docker with that API. Some clients compare it.
const ENGINE_VERSION: &str = "27.5.0";
const PREFIX: u8 = 17;

/// A time in nanoseconds since 1970. An unknown one is Go's zero.
fn time(ns: Option<u64>) -> String {
    let time = ns.and_then(|ns| ns.try_into().ok()).map(DateTime::from_timestamp_nanos);
    time.map_or("0001-01-01T00:00:00Z".into(), |time| time.to_rfc3339_opts(SecondsFormat::AutoSi, true))
}

/// An image's ID, which stands for its name, not for its contents.
fn image_id(name: &str) -> String {
    format!("sha256:{}", id_of(name))
}

/// `/images/ID/json`, and an entry of `/images/json`.
pub fn image(name: &str) -> Value {
    let (tags, digests) = match name.rsplit('/').next().unwrap_or(name) {
        last if last.contains('@') => (vec![], vec![name]),
        last if last.contains(':') => (vec![name.to_owned()], vec![]),
        _ => (vec![format!("{name}:latest")], vec![]),
    };
    json!({
        "Id": image_id(name),
        "RepoTags": tags,
        "RepoDigests": digests,
        "Os": "linux",
        "Architecture": "amd64",
        "Config": { "Labels": {} },
    })
}

impl State {
    pub fn name(self) -> &'static str {
        match self {
            State::Running(_) => "running",
            State::Restarting => "restarting",
            State::Exited => "exited",
        }
    }

    pub fn health(self) -> Option<&'static str> {
        let State::Running(health) = self else { return None };
        Some(match health? {
            Health::Starting => "starting",
            Health::Healthy => "healthy",
            Health::Unhealthy => "unhealthy",
        })
    }
}

impl Container {
    /// The container's labels, with those that Docker Compose adds. A container of Docker has those already.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let (project, service) = (self.listing.project.as_str(), self.listing.service.as_str());
        let added = [("project", project), ("service", service), ("container-number", "1"), ("oneoff", "False")];
        let added = added.map(|(name, value)| (format!("com.docker.compose.{name}"), value.into()));
        self.listing.labels.clone().into_iter().chain(added.into_iter().filter(|_| !project.is_empty())).collect()
    }

    /// The hosts' addresses and ports that lead to one of its ports.
    fn bindings(&self, port: u16, protocol: &str) -> Vec<(IpAddr, u16)> {
        let bindings = self.published.iter().filter(|_| self.listing.publishes(port, protocol)).filter_map(|ports| {
            let (_, outer, _) = ports.pairs().find(|(own, _, inner)| *inner == port && own.to_string() == protocol)?;
            Some((ports.ip().unwrap_or(Ipv4Addr::UNSPECIFIED.into()), outer))
        });
        bindings.collect()
    }

    fn ip(&self) -> String {
        self.address.filter(|_| self.state.is_running()).map(|ip| ip.to_string()).unwrap_or_default()
    }

    fn networks(&self) -> Value {
        let address = self.ip();
        let names = Vec::from_iter([&self.listing.name, &self.listing.service].into_iter().filter(|it| !it.is_empty()));
        let endpoint =
            |name| json!({ "NetworkID": id_of(name), "IPAddress": address, "IPPrefixLen": PREFIX, "Aliases": names });
        self.listing.networks.iter().map(|name| (name, endpoint(name))).collect()
    }

    /// The container's entry in `/containers/json`.
    pub fn summary(&self) -> Value {
        let status = match (self.state, self.state.health()) {
            (State::Running(Some(Health::Starting)), _) => "Up (health: starting)".into(),
            (_, Some(health)) => format!("Up ({health})"),
            (State::Running(_), None) => "Up".into(),
            (State::Restarting, None) => "Restarting".into(),
            (State::Exited, None) => format!("Exited ({})", self.run.exit_code),
        };
        let mut ports = Vec::new();
        for (port, protocol) in self.listing.exposed_ports() {
            let bindings = self.bindings(port, &protocol);
            ports.extend(bindings.is_empty().then(|| json!({ "PrivatePort": port, "Type": protocol })));
            let public = |(ip, outer)| json!({ "IP": ip, "PublicPort": outer, "PrivatePort": port, "Type": protocol });
            ports.extend(bindings.into_iter().map(public));
        }
        json!({
            "Id": self.id,
            "Names": [format!("/{}", self.listing.name)],
            "Image": self.listing.image,
            "ImageID": image_id(&self.listing.image),
            "Command": "",
            "Created": self.created,
            "Ports": ports,
            "Labels": self.labels(),
            "State": self.state.name(),
            "Status": status,
            "HostConfig": { "NetworkMode": self.listing.networks.first() },
            "NetworkSettings": { "Networks": self.networks() },
            "Mounts": [],
        })
    }

    /// `/containers/ID/json`.
    pub fn details(&self) -> Value {
        let (mut exposed, mut ports, mut bound) = (json!({}), json!({}), json!({}));
        for (port, protocol) in self.listing.exposed_ports() {
            let (key, bindings) = (format!("{port}/{protocol}"), self.bindings(port, &protocol));
            (exposed[&key], ports[&key]) = (json!({}), Value::Null);
            if !bindings.is_empty() {
                ports[&key] =
                    bindings.iter().map(|(ip, outer)| json!({ "HostIp": ip, "HostPort": outer.to_string() })).collect();
                bound[&key] = ports[&key].clone();
            }
        }
        let mut state = json!({
            "Status": self.state.name(),
            "Running": self.state.is_running(),
            "Restarting": self.state == State::Restarting,
            "ExitCode": self.run.exit_code,
            "StartedAt": time(self.run.started_ns),
            "FinishedAt": time(self.run.finished_ns),
        });
        if let Some(health) = self.state.health() {
            state["Health"] = json!({ "Status": health, "Log": [] });
        }
        let config = json!({
            "Hostname": self.hostname.as_deref().unwrap_or_default(),
            "Image": self.listing.image,
            "Labels": self.labels(),
            "Env": [],
            "ExposedPorts": exposed,
        });
        json!({
            "Id": self.id,
            "Name": format!("/{}", self.listing.name),
            "Created": time(self.created.checked_mul(1_000_000_000)),
            "Image": image_id(&self.listing.image),
            "State": state,
            "Config": config,
            "HostConfig": { "NetworkMode": self.listing.networks.first(), "PortBindings": bound },
            "NetworkSettings": { "Ports": ports, "Networks": self.networks() },
            "Mounts": [],
        })
    }
}

/// An entry of `/events`, with the fields of older versions too.
pub fn event(Event { at_ns, action, container }: &Event) -> Value {
    let (Container { id, listing, run, .. }, mut attributes) = (container, container.labels());
    attributes.extend([("name".into(), listing.name.clone()), ("image".into(), listing.image.clone())]);
    attributes.extend((action == "die").then(|| ("exitCode".into(), run.exit_code.to_string())));
    json!({
        "Type": "container",
        "Action": action,
        "Actor": { "ID": id, "Attributes": attributes },
        "scope": "local",
        "time": at_ns / 1_000_000_000,
        "timeNano": at_ns,
        "status": action,
        "id": id,
        "from": listing.image,
    })
}

/// `/networks/ID`.
pub fn network(name: &str, all: &[Container]) -> Value {
    let members = all.iter().filter(|it| !it.ip().is_empty() && it.listing.networks.contains(name));
    let member = |it: &Container| json!({ "Name": it.listing.name, "IPv4Address": format!("{}/{PREFIX}", it.ip()) });
    json!({
        "Name": name,
        "Id": id_of(name),
        "Scope": "local",
        "Driver": "bridge",
        "IPAM": { "Driver": "default", "Config": [{ "Subnet": format!("198.18.128.0/{PREFIX}") }] },
        "Containers": Value::from_iter(members.map(|it| (&it.id, member(it)))),
        "Labels": {},
    })
}

pub fn version() -> Value {
    json!({
        "Platform": { "Name": format!("lockstep {} (read-only)", lockstep_transport::program_version()) },
        "Version": ENGINE_VERSION,
        "ApiVersion": API_VERSION,
        "MinAPIVersion": "1.24",
        "Os": "linux",
        "Arch": "amd64",
    })
}

pub fn info(all: &[Container]) -> Value {
    let running = all.iter().filter(|it| it.state.is_running()).count();
    json!({
        "ID": "lockstep",
        "Name": "lockstep",
        "ServerVersion": ENGINE_VERSION,
        "Containers": all.len(),
        "ContainersRunning": running,
        "ContainersStopped": all.len() - running,
        "OSType": "linux",
        "Architecture": "x86_64",
        "Swarm": { "LocalNodeState": "inactive" },
    })
}
