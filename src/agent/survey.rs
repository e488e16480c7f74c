//! Finds the state of this host for the [state machine](super::state_machine), and keeps its daemons, images and routes
//! going meanwhile.

use std::sync::Arc;

use lockstep_cluster::local_system::{load, trials};
use lockstep_cluster::records::{Host, Replica};
use lockstep_cluster::state::View;
use lockstep_cluster::state::watcher::Seen;
use lockstep_store::space;

use super::driver::{Driver, STORE_PORT};
use super::process_table::ProcessTableError;
use super::state_machine::{Health, Sample, Stage, Survey};
use super::taken_ports::summary;
use super::{ingress, plug};

impl Driver {
    pub(super) async fn poll(&mut self) -> Sample {
        // Until it has a record, another agent may be in charge of this host.
        if self.presence.is_some() && self.agent.stage() != Some(Stage::Storage) {
            self.keep_storage_node();
        }
        for vm in self.processes.poll().await {
            if let Some((_, text)) = self.processes.here().get(&vm).and_then(|started| started.state.end()) {
                note!("the process of `{vm}` has ended: {text}");
            }
            // A replica that has got as far as its record has checked its image.
            if let Some(vm) = self.view.vms.get(&vm).filter(|vm| vm.replicas.iter().all(|it| it.host != self.me())) {
                self.images.recheck(vm);
            }
        }
        let (latest, running) = (self.views.borrow_and_update().clone(), self.processes.running());
        let existing = |seen: &Seen| seen.view.vms.keys().chain(&running).cloned().collect();
        for vm in self.housekeeping.run(&self.settings.data, latest.as_ref().ok().map(existing)) {
            self.processes.forget(&vm);
        }
        let cluster = latest.map(|seen| Seen { view: without_ended(seen.view, &self.settings.host), ..seen });
        Sample {
            cluster: cluster.map_err(|error| error.to_string()),
            uplink: self.settings.uplink.as_deref().map(plug::has_carrier),
            runs_replicas: !running.is_empty(),
        }
    }

    pub(super) fn survey(&mut self, view: Arc<View>) -> Survey {
        self.view = view.clone();
        for (vm, id) in view.vms.iter().filter_map(|(name, vm)| Some((name, vm.spec.as_ref()?.is.id?))) {
            if let Err(error) = self.processes.identify(vm, id) {
                note!("cannot delete the files of an earlier VM `{vm}`: {error}");
            }
        }
        let running = self.processes.running();
        self.routes.follow(&view, &self.settings.host.name, &running);
        // It ends by itself when no port is published.
        if ingress::published(&view).next().is_some() {
            let kept = self.processes.keep_ingress(self.settings.arbiter.with_password());
            self.report("the published ports", kept);
        }
        self.images.poll(&view);
        let ports =
            || ingress::published(&view).flat_map(|(.., spec)| &spec.publish).map(|it| it.to_string()).collect();
        let tried = self.taken_ports.poll(ports);
        // This report names no holders, so they are taken from `tried`.
        let mut unreachable = self.processes.closed_ports();
        for (vm, reason) in &mut unreachable {
            tried.closed.get(vm).inspect(|reasons| *reason = summary(reasons.values().cloned()));
        }
        unreachable.extend(self.routes.failures());
        let health = Health {
            disk: self.disk.sickness(),
            slow_hosts: self.slow_hosts.addresses(&self.settings.host.addresses),
            lan: self.interfaces.links(&view, &running),
            damaged_image: self.images.damaged(),
            tried_ports: Some(tried.fingerprint.clone()).filter(|fingerprint| !fingerprint.is_empty()),
            falls_back: trials::falls_back() == Some(true),
        };
        Survey { here: self.processes.here(), health, unreachable, load: load::current() }
    }

    /// Starts the host's storage node, if it is to have one and it does not run.
    fn keep_storage_node(&mut self) {
        let Some(store) = &self.settings.store else { return };
        let host = &self.settings.host;
        let site = host.labels.get("site").unwrap_or(&host.name);
        let (listen, data) = (self.settings.at(STORE_PORT), store.display().to_string());
        let mut arguments = ["store", "--listen", &listen, "--data", &data, "--site", site].map(str::to_owned).to_vec();
        arguments.push(format!("--images={}", self.images.roots().directory().display()));
        arguments.push("--prefer-host-snapshots".into());
        let limits = space::limits();
        arguments.extend(limits.reserve.map(|bytes| format!("--keep-free={bytes}")));
        arguments.extend(limits.history.map(|bytes| format!("--history-budget={bytes}")));
        let kept = self.processes.keep_node(arguments, self.settings.arbiter.with_password());
        self.report("the storage node", kept);
    }

    /// Prints why a daemon does not run, unless that is known.
    fn report(&mut self, daemon: &'static str, kept: Result<(), ProcessTableError>) {
        if let Err(error) = kept.map_err(|error| error.to_string())
            && self.printed.insert(daemon, error.clone()).as_ref() != Some(&error)
        {
            note!("{daemon}: {error}");
        }
    }
}

/// Removes the records of this host's processes that have ended: replicas, and an earlier agent. They remain for some
/// time, but this host already knows better.
fn without_ended(mut view: Arc<View>, own: &Host) -> Arc<View> {
    let has_ended = |replica: &Replica| replica.host == own.name && replica.process.is_gone();
    if view.vms.values().flat_map(|vm| &vm.replicas).any(has_ended) {
        Arc::make_mut(&mut view).vms.values_mut().for_each(|vm| vm.replicas.retain(|replica| !has_ended(replica)));
    }
    if view.agent(&own.name).is_some_and(|listed| listed.process != own.process && listed.process.is_gone()) {
        Arc::make_mut(&mut view).hosts.entry(own.name.clone()).or_default().record = None;
    }
    view
}
