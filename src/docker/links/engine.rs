//! The agent's client of the Docker Engine's API.
//!
//! With socket activation, a connection starts an engine that was stopped on purpose. systemd also keeps one that is made
//! while the engine stops, and starts the engine again for it. So there are only two, which are opened while `dockerd`
//! itself listens, and end with it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use lockstep_cluster::local_system::port_holder::Socket;
use lockstep_os::task;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::ENGINE_SOCKET;

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ANSWER_BYTES: usize = 64 << 20;
/// Without those of `exec`, which each health check causes.
const EVENTS: &str = r#"{"type":["container","network"],
    "event":["create","start","die","destroy","rename","health_status","connect","disconnect"]}"#;

/// Go writes an empty list or map as `null`.
pub(crate) fn or_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Container {
    pub id: String,
    name: String,
    pub created: String,
    pub state: State,
    pub config: Config,
    pub network_settings: NetworkSettings,
}

impl Container {
    pub fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    pub fn label(&self, name: &str) -> Option<&str> {
        self.config.labels.get(name).map(String::as_str)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct State {
    /// 0 unless it runs.
    pub pid: u32,
    pub started_at: String,
    pub health: Option<HealthState>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthState {
    pub status: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Config {
    pub image: String,
    pub hostname: String,
    #[serde(deserialize_with = "or_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_empty")]
    pub exposed_ports: BTreeMap<String, serde::de::IgnoredAny>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    #[serde(deserialize_with = "or_empty")]
    pub networks: BTreeMap<String, Attachment>,
}

/// A container's place in one network. One that does not run has no addresses.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attachment {
    #[serde(rename = "IPAddress")]
    ip: String,
    mac_address: String,
    #[serde(deserialize_with = "or_empty")]
    pub aliases: BTreeSet<String>,
}

impl Attachment {
    pub fn addresses(&self) -> Option<([u8; 6], Ipv4Addr)> {
        let bytes = self.mac_address.split(':').map(|byte| u8::from_str_radix(byte, 16).ok());
        Some((bytes.collect::<Option<Vec<_>>>()?.try_into().ok()?, self.ip.parse().ok()?))
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Network {
    pub id: String,
    pub name: String,
    pub driver: String,
}

/// What an engine has.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// By ID.
    pub containers: BTreeMap<String, Container>,
    /// By name.
    pub networks: BTreeMap<String, Network>,
}

/// The engine has answered a request with an error, and goes on.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    pub status: StatusCode,
    message: String,
}

/// The process of the engine of this host. A rootless one, and one in a container, have other networks.
fn daemon() -> Option<u32> {
    let own = fs::read_link("/proc/self/ns/net").ok()?;
    let is_it = |pid: &u32| {
        fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"dockerd\n")
            && fs::read_link(format!("/proc/{pid}/ns/net")).is_ok_and(|namespace| namespace == own)
    };
    fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).find(is_it)
}

/// A query with these parameters.
pub(crate) fn query(parameters: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish()
}

struct Connection(SendRequest<Full<Bytes>>);

impl Connection {
    async fn open() -> anyhow::Result<Self> {
        let stream = UnixStream::connect(ENGINE_SOCKET).await.context(ENGINE_SOCKET)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        task::spawn(connection);
        Ok(Connection(sender))
    }

    async fn send(&mut self, method: Method, path: &str, body: Vec<u8>) -> anyhow::Result<Response<Incoming>> {
        let kind = if body.starts_with(b"{") { "application/json" } else { "application/x-tar" };
        let request = Request::builder().method(method).uri(path).header(HOST, "docker").header(CONTENT_TYPE, kind);
        self.0.ready().await?;
        Ok(self.0.send_request(request.body(body.into())?).await?)
    }
}

pub struct Engine {
    requests: Connection,
    /// What the paths begin with: the engine's own version of the API.
    version: String,
    _listening: Connection,
    events: Incoming,
    /// The start of an event.
    unread: Vec<u8>,
    /// The IDs that events have named since the last poll. `None`: all may have changed.
    changed: Option<BTreeSet<String>>,
}

impl Engine {
    pub async fn connect() -> anyhow::Result<Self> {
        ensure!(nix::unistd::geteuid().is_root(), "its agent does not run as root");
        let socket = fs::canonicalize(ENGINE_SOCKET).unwrap_or_default();
        ensure!(!socket.ends_with("podman.sock"), "{ENGINE_SOCKET} is Podman's, whose networks cannot be linked");
        let daemon = daemon().context("no Docker Engine runs")?;
        Socket::of_engine(daemon).with_context(|| format!("the Docker Engine does not listen at {ENGINE_SOCKET}"))?;
        let connect = async {
            let (mut requests, mut listening) = (Connection::open().await?, Connection::open().await?);
            let pong = requests.send(Method::HEAD, "/_ping", Vec::new()).await?;
            let version = format!("/v{}", pong.headers().get("Api-Version").context("it names no version")?.to_str()?);
            let path = format!("{version}/events?{}", query(&[("filters", EVENTS)]));
            let events = listening.send(Method::GET, &path, Vec::new()).await?;
            ensure!(events.status().is_success(), "it gives no events ({})", events.status());
            let (events, unread) = (events.into_body(), Vec::new());
            Ok(Engine { requests, version, _listening: listening, events, unread, changed: None })
        };
        let connected = timeout(TIMEOUT, connect).await.context("it takes too long");
        connected.and_then(|connected| connected).context("the Docker Engine does not answer")
    }

    /// After an error that is no [`Refusal`], the engine is lost.
    pub async fn request(&mut self, method: Method, path: &str, body: Vec<u8>) -> anyhow::Result<Bytes> {
        let exchange = async {
            let response = self.requests.send(method, &format!("{}{path}", self.version), body).await?;
            let (status, body) = (response.status(), Limited::new(response.into_body(), MAX_ANSWER_BYTES));
            let bytes = body.collect().await.map_err(anyhow::Error::from_boxed)?.to_bytes();
            if status.is_client_error() || status.is_server_error() {
                let answer = serde_json::from_slice::<serde_json::Value>(&bytes).unwrap_or_default();
                bail!(Refusal { status, message: answer["message"].as_str().unwrap_or(status.as_str()).into() });
            }
            Ok(bytes)
        };
        timeout(TIMEOUT, exchange).await.context("it takes too long")?
    }

    async fn get<T: DeserializeOwned>(&mut self, path: &str) -> anyhow::Result<T> {
        Ok(serde_json::from_slice(&self.request(Method::GET, path, Vec::new()).await?)?)
    }

    /// Notes that a container has changed, ahead of its event.
    pub(crate) fn expect_change(&mut self, id: &str) {
        self.changed.iter_mut().for_each(|changed| _ = changed.insert(id.into()));
    }

    /// Waits for events. Cancellation safe.
    pub async fn listen(&mut self) -> anyhow::Result<()> {
        let frame = self.events.frame().await.context("it has ended")??;
        self.unread.extend(frame.data_ref().into_iter().flatten());
        ensure!(self.unread.len() <= MAX_ANSWER_BYTES, "an event has no end");
        while let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
            let line = Vec::from_iter(self.unread.drain(..=end));
            let actor = &serde_json::from_slice::<serde_json::Value>(&line)?["Actor"];
            // That of a network has its container among its attributes.
            for id in [&actor["ID"], &actor["Attributes"]["container"]].into_iter().filter_map(|id| id.as_str()) {
                self.expect_change(id);
            }
        }
        Ok(())
    }

    /// Brings the `inventory` up to date, if something has changed.
    pub async fn poll(&mut self, inventory: &mut Inventory) -> anyhow::Result<()> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Listed {
            id: String,
        }
        let changed = self.changed.replace(BTreeSet::new());
        if changed.as_ref().is_some_and(BTreeSet::is_empty) {
            return Ok(());
        }
        let networks = self.get::<Vec<Network>>("/networks").await?;
        let mut containers = BTreeMap::new();
        for Listed { id } in self.get::<Vec<Listed>>("/containers/json?all=1").await? {
            let known = inventory.containers.get(&id).filter(|_| changed.as_ref().is_some_and(|it| !it.contains(&id)));
            let container = match known {
                Some(known) => known.clone(),
                None => match self.get(&format!("/containers/{id}/json")).await {
                    // It has been removed meanwhile, or is damaged.
                    Err(error) if error.is::<Refusal>() => continue,
                    container => container?,
                },
            };
            containers.insert(id, container);
        }
        *inventory = Inventory { containers, networks: networks.into_iter().map(|it| (it.name.clone(), it)).collect() };
        Ok(())
    }
}
