//! Describes services as the Docker Engine API describes containers. Variables, commands and mounts stay empty.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use lockstep_hypervisor::status::Health;
use serde_json::{Value, json};

use super::inventory::{Container, State, id_of};

pub const API_VERSION: &str = "1.47";
/// The release of Docker with that API. Some clients compare it.
const ENGINE_VERSION: &str = "27.5.0";
/// The most ports of a service that are listed.
const MAX_PORTS: usize = 1024;
const PREFIX: u8 = 17;

impl State {
    pub fn name(self) -> &'static str {
        match self {
            State::Running(_) => "running",
            State::Restarting => "restarting",
            State::Exited => "exited",
        }
    }

    pub fn is_running(self) -> bool {
        matches!(self, State::Running(_))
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
    /// Its labels, with those that Docker Compose adds.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let (project, service) = (self.listing.project.as_str(), self.listing.service.as_str());
        let added = [("project", project), ("service", service), ("container-number", "1"), ("oneoff", "False")];
        let added = added.map(|(name, value)| (format!("com.docker.compose.{name}"), value.into()));
        self.listing.labels.clone().into_iter().chain(added).collect()
    }

    fn ports(&self) -> BTreeSet<(u16, String)> {
        let ranges = self.listing.ports.iter().filter_map(|text| {
            let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            Some((first.parse().ok()?..=last.parse().ok()?).map(move |port| (port, protocol.to_lowercase())))
        });
        ranges.flatten().take(MAX_PORTS).collect()
    }

    fn networks(&self) -> Value {
        let address = if self.state.is_running() { self.address.to_string() } else { String::new() };
        let names = [&self.listing.name, &self.listing.service];
        let endpoint =
            |name| json!({ "NetworkID": id_of(name), "IPAddress": address, "IPPrefixLen": PREFIX, "Aliases": names });
        self.listing.networks.iter().map(|name| (name, endpoint(name))).collect()
    }

    /// Its entry in `/containers/json`.
    pub fn summary(&self) -> Value {
        let status = match (self.state, self.state.health()) {
            (State::Running(Some(Health::Starting)), _) => "Up (health: starting)".into(),
            (_, Some(health)) => format!("Up ({health})"),
            (State::Running(_), None) => "Up".into(),
            (State::Restarting, None) => "Restarting".into(),
            (State::Exited, None) => "Exited".into(),
        };
        let ports = self.ports().into_iter().map(|(port, protocol)| json!({ "PrivatePort": port, "Type": protocol }));
        json!({
            "Id": self.id,
            "Names": [format!("/{}", self.listing.name)],
            "Image": self.listing.image,
            "Command": "",
            "Created": self.created,
            "Ports": Vec::from_iter(ports),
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
        let ports = |value: Value| {
            Value::from_iter(self.ports().iter().map(|(port, protocol)| (format!("{port}/{protocol}"), value.clone())))
        };
        let (is_running, is_restarting) = (self.state.is_running(), self.state == State::Restarting);
        let mut state = json!({ "Status": self.state.name(), "Running": is_running, "Restarting": is_restarting });
        if let Some(health) = self.state.health() {
            state["Health"] = json!({ "Status": health, "Log": [] });
        }
        let config = json!({ "Image": self.listing.image, "Labels": self.labels(), "Env": [], "ExposedPorts": ports(json!({})) });
        json!({
            "Id": self.id,
            "Name": format!("/{}", self.listing.name),
            "Created": humantime::format_rfc3339(UNIX_EPOCH + Duration::from_secs(self.created)).to_string(),
            "State": state,
            "Config": config,
            "HostConfig": { "NetworkMode": self.listing.networks.first() },
            "NetworkSettings": { "Ports": ports(Value::Null), "Networks": self.networks() },
            "Mounts": [],
        })
    }

    /// An entry of `/events`, with the fields of older versions too.
    pub fn event(&self, action: &str) -> Value {
        let (mut attributes, now) = (self.labels(), UNIX_EPOCH.elapsed().unwrap_or_default());
        attributes.extend([("name".into(), self.listing.name.clone()), ("image".into(), self.listing.image.clone())]);
        json!({
            "Type": "container",
            "Action": action,
            "Actor": { "ID": self.id, "Attributes": attributes },
            "scope": "local",
            "time": now.as_secs(),
            "timeNano": now.as_nanos() as u64,
            "status": action,
            "id": self.id,
            "from": self.listing.image,
        })
    }
}

/// The actions that lead from one list to the next.
pub fn changes<'a>(old: &'a [Container], new: &'a [Container]) -> Vec<(&'a Container, String)> {
    let state_in = |all: &[Container], one: &Container| all.iter().find(|it| it.id == one.id).map(|it| it.state);
    let mut actions = Vec::new();
    for one in old.iter().filter(|one| state_in(new, one).is_none()).chain(new) {
        let [before, after] = [old, new].map(|all| state_in(all, one));
        let [ran, runs] = [before, after].map(|state| state.is_some_and(State::is_running));
        let steps = [
            (before.is_none(), "create"),
            (runs && !ran, "start"),
            (ran && !runs, "die"),
            (after.is_none(), "destroy"),
        ];
        actions.extend(steps.into_iter().filter(|(happens, _)| *happens).map(|(_, action)| (one, action.to_owned())));
        let health = after.and_then(State::health).filter(|_| before != after);
        actions.extend(health.map(|health| (one, format!("health_status: {health}"))));
    }
    actions
}

/// `/networks/ID`.
pub fn network(name: &str, all: &[Container]) -> Value {
    let members = all.iter().filter(|it| it.state.is_running() && it.listing.networks.contains(name));
    let member = |it: &Container| json!({ "Name": it.listing.name, "IPv4Address": format!("{}/{PREFIX}", it.address) });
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
