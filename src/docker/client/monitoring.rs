//! What an engine's containers use, and what has happened to them.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use chrono::{DateTime, Local, SecondsFormat};
use lockstep_hypervisor::output::visible;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Container, Engine, ONE_OFF_LABEL, PROJECT_LABEL, SERVICE_LABEL};
use crate::links::{STAND_IN_LABEL, or_empty};

/// The counters of a container that runs. A figure is `None` if the engine does not account for it.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Statistics {
    /// In RFC 3339.
    read: String,
    cpu_stats: Processor,
    memory_stats: Memory,
    pids_stats: Threads,
    blkio_stats: Disks,
    #[serde(deserialize_with = "or_empty")]
    networks: BTreeMap<String, Interface>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Processor {
    cpu_usage: ProcessorTime,
}

#[derive(Debug, Default, Deserialize)]
struct ProcessorTime {
    total_usage: Option<u64>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Memory {
    usage: Option<u64>,
    limit: Option<u64>,
    stats: BTreeMap<String, u64>,
}

#[derive(Debug, Default, Deserialize)]
struct Threads {
    current: Option<u64>,
}

#[derive(Debug, Default, Deserialize)]
struct Disks {
    io_service_bytes_recursive: Option<Vec<Transfer>>,
}

#[derive(Debug, Deserialize)]
struct Transfer {
    op: String,
    value: u64,
}

#[derive(Debug, Deserialize)]
struct Interface {
    rx_bytes: u64,
    tx_bytes: u64,
}

impl Statistics {
    /// The engine's clock, and the processor time that the container has used until then, in nanoseconds.
    pub fn processor_ns(&self) -> Option<[u64; 2]> {
        let clock_ns = DateTime::parse_from_rfc3339(&self.read).ok()?.timestamp_nanos_opt()?;
        Some([clock_ns.try_into().ok()?, self.cpu_stats.cpu_usage.total_usage?])
    }

    fn memory_without(&self, lists: &[&str]) -> Option<u64> {
        let Memory { usage, stats, .. } = &self.memory_stats;
        // The first name is that of cgroups v1.
        let cache = lists.iter().filter_map(|list| stats.get(&format!("total_{list}")).or_else(|| stats.get(*list)));
        Some(usage.as_ref()?.saturating_sub(cache.sum()))
    }

    /// Its memory, as `docker stats` shows it.
    pub fn memory_bytes(&self) -> Option<u64> {
        self.memory_without(&["inactive_file"])
    }

    /// Its limit, or else the memory of its host.
    pub fn limit_bytes(&self) -> Option<u64> {
        self.memory_stats.limit
    }

    /// The number of its threads.
    pub fn threads(&self) -> Option<u64> {
        self.pids_stats.current
    }

    /// The bytes that it has received and sent.
    pub fn network_bytes(&self) -> Option<[u64; 2]> {
        let all = || self.networks.values();
        (!self.networks.is_empty()).then(|| [all().map(|it| it.rx_bytes).sum(), all().map(|it| it.tx_bytes).sum()])
    }

    /// The bytes that it has read and written.
    pub fn disk_bytes(&self) -> Option<[u64; 2]> {
        let all = self.blkio_stats.io_service_bytes_recursive.as_ref()?;
        Some(
            ["read", "write"].map(|op| all.iter().filter(|it| it.op.eq_ignore_ascii_case(op)).map(|it| it.value).sum()),
        )
    }
}

/// Something that has happened to a service, as `docker compose events` tells it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceEvent {
    /// When, in nanoseconds since 1970.
    pub at_ns: u64,
    /// The service's name in the files.
    pub service: String,
    /// The ID of its container, or the name of its VM.
    pub id: String,
    /// Such as `start` or `health_status: healthy`.
    pub action: String,
    /// Such as `name`, `image` and `exitCode`.
    pub attributes: BTreeMap<String, String>,
}

impl ServiceEvent {
    fn time(&self) -> DateTime<Local> {
        (UNIX_EPOCH + Duration::from_nanos(self.at_ns)).into()
    }

    /// Docker Compose's object.
    pub fn to_json(&self) -> Value {
        json!({
            "time": self.time().to_rfc3339_opts(SecondsFormat::Nanos, true),
            "type": "container",
            "action": self.action,
            "id": self.id,
            "service": self.service,
            "attributes": self.attributes,
        })
    }
}

/// Docker Compose's line. It also has the service, which the name of a shared VM does not tell.
impl fmt::Display for ServiceEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (ServiceEvent { service, id, action, attributes, .. }, time) = (self, self.time().format("%F %T%.6f"));
        let attributes = String::from_iter(attributes.iter().flat_map(|(name, value)| [", ", name, "=", value]));
        f.write_str(&visible(&format!("{time} container {action} {id} (service={service}{attributes})")))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Message {
    action: String,
    actor: Actor,
    #[serde(rename = "timeNano")]
    at_ns: u64,
}

#[derive(Deserialize)]
struct Actor {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Attributes", default, deserialize_with = "or_empty")]
    attributes: BTreeMap<String, String>,
}

impl Message {
    /// `None`: it is about a stand-in, or a container of `docker compose run`.
    fn of_service(self) -> Option<ServiceEvent> {
        let Message { action, actor: Actor { id, mut attributes }, at_ns } = self;
        let is_one_off = attributes.get(ONE_OFF_LABEL).is_some_and(|it| it.eq_ignore_ascii_case("true"));
        let service =
            attributes.remove(SERVICE_LABEL).filter(|_| !is_one_off && !attributes.contains_key(STAND_IN_LABEL))?;
        attributes.retain(|name, _| !name.starts_with("com.docker.compose."));
        Some(ServiceEvent { at_ns, service, id, action, attributes })
    }
}

/// The option `--since` or `--until` of `docker`, for a time in nanoseconds since 1970.
pub fn time_option(name: &str, ns: u64) -> String {
    format!("--{name}={}.{:09}", ns / 1_000_000_000, ns % 1_000_000_000)
}

impl Engine {
    /// Reads the counters of a container that runs.
    pub fn statistics(&self, container: &Container) -> anyhow::Result<Statistics> {
        self.get(&format!("/containers/{}/stats?stream=false&one-shot=true", container.id))
    }

    /// The bytes that a running container needs now. Unlike `docker stats`, this leaves out all of the page cache.
    /// `None`: the engine does not account for memory.
    pub fn memory_use(&self, container: &Container) -> anyhow::Result<Option<u64>> {
        Ok(self.statistics(container)?.memory_without(&["active_file", "inactive_file"]))
    }

    /// The events of a project's services between two past times, as far as the engine still has them.
    pub fn events(&self, project: &str, since_ns: u64, until_ns: u64) -> anyhow::Result<Vec<ServiceEvent>> {
        let label = format!("--filter=label={PROJECT_LABEL}={project}");
        let [since, until] = [time_option("since", since_ns), time_option("until", until_ns)];
        let lines =
            self.answer(&["events", "--format={{json .}}", "--filter=type=container", &label, &since, &until])?;
        let messages = lines.lines().map(serde_json::from_str).collect::<Result<Vec<Message>, _>>();
        Ok(messages.context("`docker events`")?.into_iter().filter_map(Message::of_service).collect())
    }
}
