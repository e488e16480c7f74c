//! What the read-only Docker API shows of Compose's services. It is not in their specifications, so that a change of
//! labels boots nothing, and the API never holds a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use serde::{Deserialize, Serialize};

use super::table::Table;

/// The most ports of a service that are listed.
const MAX_PORTS: usize = 1024;

/// One service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Listing {
    /// The name of the Compose project.
    pub project: String,
    /// The service's name in the files.
    pub service: String,
    /// The name that its container would have in Docker.
    pub name: String,
    /// The image's name in the files.
    pub image: String,
    /// The service's labels.
    pub labels: BTreeMap<String, String>,
    /// The full names of the service's networks.
    pub networks: BTreeSet<String>,
    /// Each as `PORT[-PORT][/PROTOCOL]`.
    pub ports: BTreeSet<String>,
    /// Those that it publishes, if it shares its VM. `None`: it does not, or release 0.8 has written the table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub published: Option<BTreeSet<String>>,
    /// Whether the service or its image has a health check.
    pub has_health_check: bool,
    /// Whether the service mounts `docker.sock` itself.
    pub has_socket: bool,
    /// Whether that shows the services of other networks too. `None`: it does not, by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub socket_shows_all: Option<bool>,
    /// The services that a rollback starts before it, each with whether it must be healthy.
    pub depends_on: Option<BTreeMap<String, bool>>,
}

/// Whether these labels are for Traefik or caddy-docker-proxy.
pub fn expect_proxy(labels: &BTreeMap<String, String>) -> bool {
    let is_disabled = labels.get("traefik.enable").is_some_and(|value| value.eq_ignore_ascii_case("false"));
    let has = |proxy| labels.keys().any(|name| name.split(['.', '_']).next() == Some(proxy));
    has("traefik") && !is_disabled || has("caddy")
}

impl Listing {
    /// The service's ports one by one, each with its protocol.
    pub fn exposed_ports(&self) -> BTreeSet<(u16, String)> {
        let ranges = self.ports.iter().filter_map(|text| {
            let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            Some((first.parse().ok()?..=last.parse().ok()?).map(move |port| (port, protocol.to_lowercase())))
        });
        ranges.flatten().take(MAX_PORTS).collect()
    }

    /// Whether this port is the service's, if its VM publishes it.
    pub fn publishes(&self, port: u16, protocol: &str) -> bool {
        self.published.as_ref().unwrap_or(&self.ports).contains(&format!("{port}/{protocol}"))
    }

    /// Whether its socket shows the other service.
    pub fn sees(&self, other: &Listing) -> bool {
        self.has_socket && (self.socket_shows_all == Some(true) || !self.networks.is_disjoint(&other.networks))
    }
}

/// The services of one VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Row {
    /// The `id` of its specification, which tells it from a later VM of its name.
    pub id: Option<u32>,
    /// When `up` has first seen it, in seconds since 1970.
    pub created: u64,
    /// The services that run in the VM.
    pub services: Vec<Listing>,
}

/// All rows, by VM.
pub fn table(sessions: &Arc<Sessions>) -> Table<String, Row> {
    Table::open(sessions, "listings")
}
