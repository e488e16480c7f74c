//! What the page and the API show: the VM of one replica, or a whole cluster. Both are a [`View`], with the status of
//! the hosts, as for `lockstep vms` and `lockstep top`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::{Sessions, value};
use lockstep_arbiter::{Claim, SharedValue};
use lockstep_cluster::records::Replica;
use lockstep_cluster::records::history::RecentEvents;
use lockstep_cluster::records::paths::Paths;
use lockstep_cluster::state::replica_status::REPLICA_TIMEOUT;
use lockstep_cluster::state::watcher::Following;
use lockstep_cluster::state::{View, Vm, reader};
use lockstep_hypervisor::console::stored::Piece;
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::{RegisterStatus, Role, Status};
use lockstep_machine::machine::interface::Stream;
use lockstep_operations::console_output::ConsoleOutput;
use lockstep_operations::logs::{Listing, Reader};
use serde_json::{Value, json};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use super::metrics::{self, Metrics};
use crate::json::{assessed_vm_json, event_json, host_json};
use crate::{Assessment, Observation, assess, brief, observe};

/// An answer is used again for this long.
const FRESH: Duration = Duration::from_millis(200);

/// How much of a VM's output is shown: lines, and bytes.
const LOG_LIMITS: (usize, usize) = (200, 64 << 10);
/// How long its hosts may take to give it.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

/// The newest answer to a question. Questions are asked one after the other, and an answer serves all who want it at
/// that time. So the hosts and the arbiter do not notice how many clients there are.
pub struct Latest<T>(Mutex<Option<(Instant, String, T)>>);

impl<T> Default for Latest<T> {
    fn default() -> Self {
        Latest(Mutex::new(None))
    }
}

impl<T: Clone> Latest<T> {
    /// The answer to `question`, which `ask` gets.
    pub async fn get(&self, question: &str, ask: impl Future<Output = T>) -> T {
        let mut latest = self.0.lock().await;
        if let Some((at, asked, answer)) = &*latest
            && at.elapsed() < FRESH
            && asked == question
        {
            return answer.clone();
        }
        let answer = ask.await;
        *latest = Some((Instant::now(), question.into(), answer.clone()));
        answer
    }
}

/// Where the data come from.
pub enum Source {
    /// The VM of a replica, and the other replica.
    Machine {
        /// The replica's console port.
        control: String,
        /// The VM's name, and its events at the arbiter; `None`: it has no arbiter.
        events: Option<(String, Arc<dyn SharedValue>)>,
    },
    /// All VMs and hosts of a cluster.
    Cluster {
        /// Sessions to the ensemble.
        sessions: Arc<Sessions>,
        /// The cluster's records.
        following: Arc<Following>,
    },
    /// No records, for this reason.
    Nothing(String),
}

/// What was observed, and its assessment.
struct Overview {
    seen: Observation,
    health: Assessment,
}

/// See the module.
pub struct Data {
    source: Source,
    view: Latest<Result<Arc<View>, String>>,
    overview: Latest<Result<Arc<Overview>, String>>,
    events: Latest<Result<Value, String>>,
    logs: Latest<Result<Value, String>>,
}

impl Source {
    /// The cluster of this arbiter, if the arbiter has records.
    pub fn cluster(arbiter: ArbiterUri) -> Self {
        match reader::open(&arbiter) {
            Ok(sessions) => Source::Cluster { following: Arc::new(Following::start(sessions.clone())), sessions },
            Err(error) => Source::Nothing(error.to_string()),
        }
    }

    async fn view(&self) -> anyhow::Result<Arc<View>> {
        match self {
            Source::Machine { control, .. } => machine(control).await,
            Source::Cluster { following, .. } => {
                Ok(following.views().borrow().clone().map_err(|error| anyhow!("{error}"))?.view)
            }
            Source::Nothing(reason) => Err(anyhow!("{reason}")),
        }
    }

    fn events(&self, vm: &str) -> Option<Arc<dyn SharedValue>> {
        match self {
            Source::Machine { events, .. } => {
                events.as_ref().filter(|(name, _)| name == vm).map(|(_, events)| events.clone())
            }
            Source::Cluster { sessions, .. } => {
                let path = Paths::below(sessions.root()).events(vm);
                Some(Arc::new(value::Value::at(path, sessions.clone())))
            }
            Source::Nothing(_) => None,
        }
    }
}

/// The VM of the replica at `address`. That replica knows the address of the other one.
async fn machine(address: &str) -> anyhow::Result<Arc<View>> {
    let own = request::status(address, REPLICA_TIMEOUT).await?;
    let (name, peer) = (own.vm.clone(), own.peer_control.clone());
    let register = register(&own);
    let mut statuses = vec![(address.to_owned(), own)];
    if let Some(peer) = peer
        && let Ok(status) = request::status(&peer, REPLICA_TIMEOUT).await
        && status.vm == name
    {
        statuses.push((peer, status));
    }
    let replicas = statuses.iter().map(|(address, status)| replica(address, status)).collect();
    let mut view = View::default();
    view.vms.insert(name, Vm { register, replicas, ..Vm::default() });
    view.put_together();
    Ok(Arc::new(view))
}

/// The record that this replica would have in a cluster.
fn replica(address: &str, status: &Status) -> Replica {
    Replica {
        vm: status.vm.clone(),
        host: status.host.clone(),
        role: status.role,
        state: status.state,
        generation: status.generation,
        protected: status.role == Role::Primary,
        peer: status.peer.clone(),
        control: address.into(),
        memory_mib: status.memory_mib,
        program: status.program.clone(),
        volume: status.disk.as_ref().and_then(|disk| disk.volume.clone()),
        ..Replica::default()
    }
}

/// The VM's register as far as the replica knows it.
fn register(status: &Status) -> Option<Claim> {
    let (generation, host_name) = match &status.arbiter.as_ref()?.register {
        RegisterStatus::Gone { .. } => return None,
        RegisterStatus::Taken { generation, host } => (*generation, host.clone()),
        RegisterStatus::Unknown | RegisterStatus::Held => (status.generation, status.host.clone()),
    };
    Some(Claim { generation, host: 0, host_name, shared_with: None, control: None })
}

impl Data {
    /// The data of this source.
    pub fn of(source: Source) -> Self {
        Data {
            source,
            view: Latest::default(),
            overview: Latest::default(),
            events: Latest::default(),
            logs: Latest::default(),
        }
    }

    async fn view(&self) -> Result<Arc<View>, String> {
        self.view.get("", async { self.source.view().await.map_err(|error| format!("{error:#}")) }).await
    }

    /// Asks all processes. A cluster has an overview even if its records cannot be read.
    async fn overview(&self) -> Result<Arc<Overview>, String> {
        let poll = async {
            let seen = match &self.source {
                Source::Cluster { sessions, .. } => observe(sessions, self.view().await).await,
                Source::Machine { .. } | Source::Nothing(_) => Observation::of_replicas(self.view().await?).await,
            };
            Ok(Arc::new(Overview { health: assess(&seen), seen }))
        };
        self.overview.get("", poll).await
    }

    /// Adds the assessment to a daemon's own metrics.
    pub async fn complete(&self, mut metrics: Metrics) -> Metrics {
        if let Ok(overview) = self.overview().await {
            metrics::of_assessed_vms(&mut metrics, &overview.health);
            if matches!(self.source, Source::Cluster { .. }) {
                metrics::of_cluster(&mut metrics, &overview.health, overview.seen.error.is_none());
            }
        }
        metrics
    }

    /// All VMs and hosts, each as `lockstep vms --json` and `lockstep hosts --json` print it, and all findings.
    pub async fn cluster(&self) -> Result<Value, String> {
        let Overview { seen, health } = &*self.overview().await?;
        if seen.error.is_some() && seen.view.vms.is_empty() {
            return Err(health.findings.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"));
        }
        let vms: Vec<Value> = health.vms.keys().map(|name| assessed_vm_json(seen, health, name)).collect();
        let hosts: Vec<Value> = seen.view.hosts.iter().map(|(name, host)| host_json(name, host)).collect();
        let mut machines = json!(health.machines);
        for (name, machine) in &health.machines {
            machines[name]["if_lost_text"] = json!(brief::harms(&machine.if_lost));
        }
        Ok(json!({
            "headline": health.headline(seen),
            "vms": vms,
            "hosts": hosts,
            "machines": machines,
            "findings": health.findings,
            "survives": health.survives,
        }))
    }

    /// The newest events of a VM, the oldest first, each as `lockstep events --json` prints it.
    pub async fn events(&self, vm: &str) -> Result<Value, String> {
        let read = async {
            let Some(events) = self.source.events(vm) else { return anyhow::Ok(json!([])) };
            let read = tokio::task::spawn_blocking(move || RecentEvents::read(&*events));
            let (_, history) = read.await.context("the history's reader")??;
            Ok(history.events.iter().map(event_json).collect())
        };
        self.events.get(vm, async { read.await.map_err(|error| format!("{error:#}")) }).await
    }

    /// The last lines of a VM's output, as parts of one stream each. `None`: there is no such VM.
    pub async fn logs(&self, name: &str) -> Option<Result<Value, String>> {
        let view = match self.view().await {
            Ok(view) => view,
            Err(error) => return Some(Err(error)),
        };
        let (vm, (lines, mut room)) = (view.vms.get(name)?, LOG_LIMITS);
        let read = async {
            if vm.spec.as_ref().is_some_and(|spec| spec.is.guest.is_some()) {
                let listing = Listing::of(&view, name).await;
                if let (0, Some((host, why))) = (listing.answers, listing.failures.first()) {
                    anyhow::bail!("{host}: {why}");
                }
                return Ok(Reader::new(name).tail(&listing, lines, LOG_LIMITS.1).await?);
            }
            let consoles: Vec<String> = vm.replicas.iter().map(|replica| replica.control.clone()).collect();
            anyhow::ensure!(vm.runner().is_some(), "no host runs it");
            Ok(ConsoleOutput::attach_to(Some(name), watch::channel(consoles).1, lines).await?.1)
        };
        let parts = async {
            let read = timeout(LOG_TIMEOUT, read).await.unwrap_or_else(|_| Err(anyhow!("its hosts do not answer")));
            let mut parts: Vec<(Stream, Vec<u8>)> = Vec::new();
            // A character may reach over two pieces.
            for Piece { stream, bytes, .. } in read.map_err(|error| format!("{error:#}"))?.iter().rev() {
                let bytes = &bytes[bytes.len().saturating_sub(room)..];
                room -= bytes.len();
                match parts.last_mut() {
                    Some((later, text)) if later == stream => drop(text.splice(..0, bytes.iter().copied())),
                    _ => parts.extend((!bytes.is_empty()).then(|| (*stream, bytes.to_vec()))),
                }
            }
            let part = |(stream, text): &(Stream, Vec<u8>)| {
                let stream = if *stream == Stream::Error { "stderr" } else { "stdout" };
                json!({ "stream": stream, "text": String::from_utf8_lossy(text) })
            };
            Ok(parts.iter().rev().map(part).collect())
        };
        Some(self.logs.get(name, parts).await)
    }

    /// Whether there is such a VM.
    pub async fn knows(&self, vm: &str) -> Result<bool, String> {
        Ok(self.view().await?.vms.contains_key(vm))
    }

    /// The console ports of a VM's hosts. The host that runs it comes first.
    pub async fn consoles(&self, vm: &str) -> Result<Vec<String>, String> {
        let view = self.view().await?;
        Ok(view.vms.get(vm).into_iter().flat_map(|vm| &vm.replicas).map(|replica| replica.control.clone()).collect())
    }
}
