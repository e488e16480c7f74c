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
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::{RegisterStatus, Role, Status};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::metrics::{self, Metrics};
use super::tags::add_tags;
use crate::json::{assessed_vm_json, event_json, host_json};
use crate::{Assessment, Observation, assess, brief, observe};

/// An answer is used again for this long.
const FRESH: Duration = Duration::from_millis(200);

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
    /// When the observation was complete.
    at: Instant,
}

/// See the module.
pub struct Data {
    source: Source,
    host: String,
    view: Latest<Result<Arc<View>, String>>,
    overview: Latest<Result<Arc<Overview>, String>>,
    events: Latest<Result<Value, String>>,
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
    /// The data of this source, as `host` sees them.
    pub fn of(source: Source, host: String) -> Self {
        Data { source, host, view: Latest::default(), overview: Latest::default(), events: Latest::default() }
    }

    /// The records, as they were a moment ago.
    pub async fn view(&self) -> Result<Arc<View>, String> {
        self.view.get("", self.current_view()).await
    }

    /// The records, as they are now.
    pub async fn current_view(&self) -> Result<Arc<View>, String> {
        self.source.view().await.map_err(|error| format!("{error:#}"))
    }

    /// Asks all processes. A cluster has an overview even if its records cannot be read.
    async fn overview(&self) -> Result<Arc<Overview>, String> {
        let poll = async {
            let seen = match &self.source {
                Source::Cluster { sessions, .. } => observe(sessions, self.view().await).await,
                Source::Machine { .. } | Source::Nothing(_) => Observation::of_replicas(self.view().await?).await,
            };
            Ok(Arc::new(Overview { health: assess(&seen), seen, at: Instant::now() }))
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

    /// All VMs and hosts, each as `lockstep vms --json` and `lockstep hosts --json` print it, and all findings. If the
    /// VMs are unknown, the error has the field `error`, and all that is known.
    pub async fn cluster(&self) -> Result<Value, Value> {
        let asked_at = Instant::now();
        let overview = self.overview().await.map_err(|error| json!({ "error": error, "host": self.host }))?;
        let Overview { seen, health, at } = &*overview;
        let vm = |name: &String| {
            let mut json = assessed_vm_json(seen, health, name);
            add_tags(&mut json, &seen.view.vms[name], seen.services.get(name).map_or(&[], Vec::as_slice));
            json
        };
        let hosts: Vec<Value> = seen.view.hosts.iter().map(|(name, host)| host_json(name, host)).collect();
        let mut machines = json!(health.machines);
        for (name, machine) in &health.machines {
            machines[name]["if_lost_text"] = json!(brief::harms(&machine.if_lost));
        }
        for (name, member, address) in seen.roster.iter().flat_map(|roster| roster.machines()) {
            machines[name]["address"] = json!(address);
            machines[name]["role"] = json!(member.kind);
        }
        let mut cluster = json!({
            "host": self.host,
            "observed_after_ms": at.saturating_duration_since(asked_at).as_millis() as u64,
            "majority": seen.error.is_none(),
            "headline": health.headline(seen),
            "vms": Vec::from_iter(health.vms.keys().map(vm)),
            "hosts": hosts,
            "machines": machines,
            "findings": health.findings,
            "survives": health.survives,
        });
        if seen.error.is_some() && seen.view.vms.is_empty() {
            cluster["error"] = json!(Vec::from_iter(health.findings.iter().map(ToString::to_string)).join("\n"));
            return Err(cluster);
        }
        Ok(cluster)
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
}
