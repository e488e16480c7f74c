//! What the read-only Docker API shows of Compose's services. It is not in their specifications, so that a change of
//! labels boots nothing, and the API never holds a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use serde::{Deserialize, Serialize};

use super::table::Table;

/// The most ports of a service that are listed.
const MAX_PORTS: usize = 1024;

/// The variables by which nginx-proxy and acme-companion find a site.
const SITE_NAMES: &str = "VIRTUAL_HOST VIRTUAL_HOST_MULTIPORTS LETSENCRYPT_HOST ACME_HOST";
/// Their other settings for a site.
const SITE_SETTINGS: &str = "VIRTUAL_PORT VIRTUAL_PROTO VIRTUAL_PATH VIRTUAL_DEST VIRTUAL_ROOT CERT_NAME NETWORK_ACCESS \
    HTTPS_METHOD HSTS SSL_POLICY SERVER_TOKENS EXTERNAL_HTTP_PORT EXTERNAL_HTTPS_PORT ENABLE_HTTP_ON_MISSING_CERT \
    ACME_HTTP_CHALLENGE_LOCATION ACME_EMAIL ACME_KEYSIZE ACME_CA_URI ACME_CA_BUNDLE ACME_CERT_PROFILE ACME_CHALLENGE \
    ACME_OCSP ACME_PREFERRED_CHAIN ACME_RENEW_AFTER ACME_RENEW_PRIVATE_KEYS ACME_SINGLE_DOMAIN_CERTS LETSENCRYPT_EMAIL \
    LETSENCRYPT_KEYSIZE LETSENCRYPT_SINGLE_DOMAIN_CERTS LETSENCRYPT_TEST";
/// acme-companion's settings for a site that are secrets, are commands, or would only restart a stand-in.
const WITHHELD_SETTINGS: &str = "ACMESH_DNS_API_CONFIG ACME_EAB_KID ACME_EAB_HMAC_KEY ZEROSSL_API_KEY ACME_PRE_HOOK \
    ACME_POST_HOOK ACME_RESTART_CONTAINER LETSENCRYPT_RESTART_CONTAINER";

fn is_among(names: &str, name: &str) -> bool {
    names.split(' ').any(|it| it == name)
}

fn of_site(all: &BTreeMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    let is_site = all.keys().any(|name| is_among(SITE_NAMES, name));
    all.iter().filter(move |_| is_site)
}

/// The variables of a service that nginx-proxy and acme-companion get to see. None of them is a secret.
pub fn proxy_variables(all: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let shown = of_site(all).filter(|(name, _)| is_among(SITE_NAMES, name) || is_among(SITE_SETTINGS, name));
    shown.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// The names of a service's variables that acme-companion would read, and does not get.
pub fn withheld_variables(all: &BTreeMap<String, String>) -> Vec<&str> {
    of_site(all).map(|(name, _)| name.as_str()).filter(|name| is_among(WITHHELD_SETTINGS, name)).collect()
}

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
    /// The service's [`proxy_variables`], for its stand-ins.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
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
