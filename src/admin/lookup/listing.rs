//! Observes VMs for `vms`, `inspect` and `stats`. Those of `run` get the records that they would have in a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::bail;
use futures_util::future::join_all;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::records::Replica;
use lockstep_cluster::state::{View, Vm};
use lockstep_health::json::{assessed_vm_json, set_specs};
use lockstep_health::summary::Summary;
use lockstep_health::{Assessment, Observation, assess, observe_and_assess};
use lockstep_hypervisor::control::commands::PATIENCE;
use lockstep_hypervisor::control::request;
use lockstep_replication::phase::Phase;
use serde_json::{Value, json};

use super::runs::{Run, State, reachable};
use super::{Scope, Target, services};

/// The VMs of one arbiter, or of `run`, each under a word by which commands find it.
pub struct Listing {
    /// What their processes have said.
    pub seen: Observation,
    /// The VM's assessment.
    pub health: Assessment,
    runs: BTreeMap<String, Run>,
}

impl Scope {
    /// The VMs of Compose and of `run` on this machine. Unless `with_ended`, those that have ended may be missing.
    pub async fn list_here(&self, with_ended: bool) -> anyhow::Result<Vec<Listing>> {
        let mut all = Vec::new();
        if let Some(arbiter) = services::arbiter(with_ended && self.cluster.is_none()).await? {
            all.push(Listing::of_arbiter(&arbiter).await?);
        }
        let is_service = |name: &str| all.iter().any(|services| services.seen.view.vms.contains_key(name));
        let runs = Listing::of_runs(Run::all(), is_service).await;
        all.push(runs);
        Ok(all)
    }
}

impl Target {
    /// A listing that has it, and its name there. `None`: its arbiter does not know it.
    pub async fn observe(&self) -> anyhow::Result<Option<(Listing, String)>> {
        let (listing, name) = match self {
            Target::Registered { name, arbiter } => (Listing::of_arbiter(arbiter).await?, Some(name)),
            Target::Run(run) => (Listing::of_runs(vec![run.clone()], |_| false).await, None),
            Target::Ports(ports) => {
                bail!("{0} is no VM of `lockstep run`: use its name, or `lockstep status {0}`", ports.join(","))
            }
        };
        let name = listing.names(true).find(|listed| name.is_none_or(|name| name == *listed)).map(String::from);
        Ok(name.map(|name| (listing, name)))
    }
}

impl Listing {
    /// The VMs of an ensemble.
    pub async fn of_arbiter(arbiter: &ArbiterUri) -> anyhow::Result<Self> {
        let (seen, health) = observe_and_assess(arbiter).await?;
        Ok(Listing { seen, health, runs: BTreeMap::new() })
    }

    /// A run whose name means another VM, or several, is listed by its console port.
    async fn of_runs(mut all: Vec<Run>, is_service: impl Fn(&str) -> bool) -> Self {
        let unnamed = all.iter_mut().filter(|run| run.is_running() && run.record.name.is_empty());
        join_all(unnamed.map(|run| async move {
            let status = request::status(&run.record.console, PATIENCE).await;
            run.record.name = status.map(|status| status.vm).unwrap_or_default();
        }))
        .await;
        all.sort_by_key(|run| !run.is_running());
        let mut runs = BTreeMap::<String, Run>::new();
        for run in &all {
            let name = run.label();
            let running = all.iter().filter(|other| other.is_running() && other.label() == name).count();
            let has_name = match run.is_running() {
                true => running == 1,
                false => running == 0 && !runs.contains_key(name) && !is_service(name),
            };
            let key: &str = if has_name { name } else { &run.record.console };
            runs.entry(key.into()).or_insert_with(|| run.clone());
        }
        let mut view =
            View { vms: runs.iter().map(|(key, run)| (key.clone(), vm_of(run))).collect(), ..View::default() };
        view.put_together();
        let seen = Observation::of_replicas(Arc::new(view)).await;
        let mut health = assess(&seen);
        health.vms.iter_mut().for_each(|(key, vm)| vm.is_stopped = runs[key].record.exit_status == Some(0));
        Listing { seen, health, runs }
    }

    /// The names of its VMs. Unless `with_ended`, only of those that run or are to.
    pub fn names(&self, with_ended: bool) -> impl Iterator<Item = &str> {
        let is_due =
            |vm: &Vm| !vm.replicas.is_empty() || (vm.spec.is_some() && !vm.stays_down() && !vm.is_lost_for_good());
        self.seen.view.vms.iter().filter(move |(_, vm)| with_ended || is_due(vm)).map(|(name, _)| name.as_str())
    }

    /// The image, the ports, and the uptime or the end of one of them.
    pub fn summary(&self, name: &str) -> Summary {
        let mut summary = Summary::of(&self.seen, name);
        if let Some(Run { record, state, .. }) = self.runs.get(name) {
            summary.image = summary.image.or(record.image.clone());
            let ended = record.exit_status.map_or("ended without a status".into(), |it| format!("exited ({it})"));
            summary.ended = (*state == State::Ended).then_some(ended);
        }
        summary
    }

    /// One of them, for programs.
    pub fn json(&self, name: &str) -> Value {
        let mut json = assessed_vm_json(&self.seen, &self.health, name);
        if let Some(run) = self.runs.get(name) {
            self.summary(name).add_to(&mut json);
            json["run"] = json!(run.directory.as_ref().map(|directory| {
                let mut record = json!(run.record);
                record["messages"] = json!(directory.messages().to_string_lossy());
                record
            }));
        }
        json
    }

    /// A VM's JSON with its commands and health checks, which may have passwords.
    pub fn details(&self, name: &str) -> Value {
        let mut json = self.json(name);
        set_specs(&mut json, &self.seen.view.vms[name], lockstep_spec::VmSpec::without_variables);
        json
    }
}

fn vm_of(run: &Run) -> Vm {
    let (vm, control) = (run.record.name.clone(), reachable(&run.record.console));
    let role = lockstep_hypervisor::status::Role::Unprotected;
    let replica = Replica { vm, control, host: "this host".into(), role, state: Phase::Alone, ..Replica::default() };
    Vm { replicas: Vec::from_iter((run.state != State::Ended).then_some(replica)), ..Vm::default() }
}
