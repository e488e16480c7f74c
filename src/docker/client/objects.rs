//! What `docker inspect` says of containers, networks, volumes and images.
#![allow(missing_docs, reason = "the names are those of the Engine API")]

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use lockstep_hypervisor::status::Health;
use lockstep_image::oci::Digest;
use lockstep_image::reference::Reference;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::links::or_empty;
pub use crate::links::{PROJECT_LABEL, SERVICE_LABEL};

pub(super) const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";

fn without_slash<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(String::deserialize(deserializer)?.trim_start_matches('/').into())
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Container {
    pub id: String,
    #[serde(deserialize_with = "without_slash")]
    pub name: String,
    /// The ID of the image from which it was made. Its tag may have moved since.
    pub image: String,
    #[serde(default)]
    image_manifest_descriptor: Option<Descriptor>,
    pub state: State,
    pub config: Config,
    pub host_config: HostConfig,
    #[serde(default, deserialize_with = "or_empty")]
    pub mounts: Vec<Mount>,
    #[serde(default)]
    network_settings: NetworkSettings,
}

#[derive(Clone, Debug, Deserialize)]
struct Descriptor {
    digest: String,
}

impl Container {
    /// The digest of its image's manifest. Only the containerd image store tells it.
    pub(super) fn manifest(&self) -> Option<&str> {
        Some(&self.image_manifest_descriptor.as_ref()?.digest)
    }

    pub fn project(&self) -> Option<&str> {
        self.config.labels.get(PROJECT_LABEL).map(String::as_str)
    }

    /// The container's service, or the one of which it is a container of `docker compose run`.
    pub fn compose_service(&self) -> Option<&str> {
        self.config.labels.get(SERVICE_LABEL).map(String::as_str)
    }

    /// Whether the container is in this network, or will be at its next start.
    pub fn is_in(&self, network: &str) -> bool {
        self.network_settings.networks.contains_key(network)
    }

    /// The ports that it publishes now, as `--publish` takes them.
    pub fn published(&self) -> Vec<String> {
        let mut all = Vec::new();
        for (inner, bindings) in &self.network_settings.ports {
            for PortBinding { host_ip, host_port } in bindings.iter().flatten() {
                let ip = host_ip.parse::<IpAddr>().ok().filter(|ip| !ip.is_unspecified());
                let ip = ip.map(|ip| if ip.is_ipv6() { format!("[{ip}]:") } else { format!("{ip}:") });
                all.push(format!("{}{host_port}:{}", ip.unwrap_or_default(), inner.trim_end_matches("/tcp")));
            }
        }
        all.dedup();
        all
    }

    /// The container's service in this project. A container of `docker compose run` has none.
    pub fn service_in(&self, project: &str) -> Option<&str> {
        let is_one_off = self.config.labels.get(ONE_OFF_LABEL).is_some_and(|it| it.eq_ignore_ascii_case("true"));
        self.compose_service().filter(|_| self.project() == Some(project) && !is_one_off)
    }

    /// The fixed ports of its host that it takes whenever it runs.
    pub fn ports(&self) -> Vec<Port> {
        let bindings = self.host_config.port_bindings.iter();
        let bindings = bindings.flat_map(|(inner, all)| all.iter().flatten().map(move |binding| (inner, binding)));
        let port = |(inner, binding): (&String, &PortBinding)| {
            let number = binding.host_port.parse().ok().filter(|number| *number != 0)?;
            Some(Port { address: binding.host_ip.parse().ok(), number, is_udp: inner.ends_with("/udp") })
        };
        bindings.filter_map(port).collect()
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct State {
    #[serde(default)]
    pub status: Status,
    #[serde(default)]
    health: Option<HealthState>,
    /// Also while it is paused, or waits for its restart.
    pub running: bool,
    #[serde(default)]
    pub paused: bool,
    pub exit_code: i64,
    /// In RFC 3339.
    pub started_at: String,
}

impl State {
    /// `None`: it has no health check.
    pub fn health(&self) -> Option<Health> {
        serde_json::from_value(self.health.as_ref()?.status.as_str().into()).ok()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    #[default]
    Created,
    Running,
    Paused,
    Restarting,
    Exited,
    /// Also while it is being removed.
    #[serde(other)]
    Dead,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HealthState {
    status: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NetworkSettings {
    #[serde(deserialize_with = "or_empty")]
    networks: BTreeMap<String, IgnoredAny>,
    /// By the container's port, such as `80/tcp`.
    #[serde(deserialize_with = "or_empty")]
    ports: BTreeMap<String, Option<Vec<PortBinding>>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Network {
    pub id: String,
    pub name: String,
    #[serde(default)]
    pub created: String,
    pub driver: String,
    #[serde(default, deserialize_with = "or_empty")]
    pub labels: BTreeMap<String, String>,
    /// The containers that run in the network.
    #[serde(default, deserialize_with = "or_empty")]
    pub containers: BTreeMap<String, IgnoredAny>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Config {
    /// The image's name, as the user gave it.
    pub image: String,
    #[serde(default)]
    pub hostname: String,
    #[serde(default, deserialize_with = "or_empty")]
    pub labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HostConfig {
    #[serde(default, deserialize_with = "or_empty")]
    pub restart_policy: RestartPolicy,
    /// By the container's port, such as `80/tcp`.
    #[serde(default, deserialize_with = "or_empty")]
    port_bindings: BTreeMap<String, Option<Vec<PortBinding>>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    /// `no` or empty, `always`, `unless-stopped` or `on-failure`.
    pub name: String,
    pub maximum_retry_count: u32,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PortBinding {
    host_ip: String,
    host_port: String,
}

/// A published port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Port {
    /// `None`: all of the host's.
    pub address: Option<IpAddr>,
    pub number: u16,
    pub is_udp: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Mount {
    #[serde(rename = "Type")]
    pub kind: MountKind,
    /// The volume's name. Empty for other kinds.
    #[serde(default)]
    pub name: String,
    /// A path on the engine's host.
    #[serde(default)]
    pub source: PathBuf,
    pub destination: String,
    #[serde(rename = "RW")]
    pub is_writable: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    Volume,
    Bind,
    #[serde(other)]
    Other,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Volume {
    pub name: String,
    pub driver: String,
    /// A path on the engine's host.
    pub mountpoint: PathBuf,
    /// In RFC 3339.
    #[serde(default)]
    pub created_at: String,
    #[serde(default, deserialize_with = "or_empty")]
    pub labels: BTreeMap<String, String>,
    /// The driver's, such as `type`, `device` and `o`.
    #[serde(default, deserialize_with = "or_empty")]
    pub options: BTreeMap<String, String>,
}

impl Volume {
    /// Whether the engine has named it. Without a container, nothing says whose it is.
    pub fn is_anonymous(&self) -> bool {
        self.name.len() == 64 && self.name.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Image {
    /// `sha256:…`
    pub id: String,
    #[serde(default, deserialize_with = "or_empty")]
    pub repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "or_empty")]
    pub repo_digests: Vec<String>,
    /// In RFC 3339.
    #[serde(default)]
    pub created: String,
    /// The image's bytes: unpacked, except in the containerd image store.
    pub size: u64,
}

impl Image {
    /// Whether this tag or digest stands for it.
    pub fn has_name(&self, name: &Reference) -> bool {
        self.repo_tags.iter().chain(&self.repo_digests).any(|text| text.parse().as_ref() == Ok(name))
    }

    /// Whether this is its ID, or its digest in a registry.
    pub fn has_digest(&self, digest: &Digest) -> bool {
        let digest = digest.to_string();
        self.id == digest || self.repo_digests.iter().any(|name| name.ends_with(&digest))
    }
}
