//! Opens the published ports of all VMs on this host, whether or not they run here.
//!
//! This is a process of its own, so that its clients' connections outlive the host's agent. They also outlive the
//! arbiters: without a view, the ports stay as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::local_system::background_io::Background;
use lockstep_cluster::local_system::ports;
use lockstep_cluster::local_system::ports::hears_broadcasts;
use lockstep_cluster::state::watcher::Following;
use lockstep_cluster::state::{View, Vm};
use lockstep_hypervisor::host::exit_report::write_atomically;
use lockstep_hypervisor::net::user::entry::{Entry, Hosts, Open};
use lockstep_os::task;
use lockstep_spec::VmSpec;
use lockstep_transport::timer::Pulse;
use tokio::sync::watch;
use tokio::task::JoinSet;
use xxhash_rust::xxh3::xxh3_64;

use super::taken_ports::{Files, Tried, summary};

/// Time between two attempts to open a port that is in use.
const RETRY: Duration = Duration::from_secs(1);

/// A host's label with a fingerprint of the ports that it has tried. Until that is current, a port that is not
/// reported as closed need not be open.
pub const TRIED_LABEL: &str = "lockstep-ports";

/// The VMs whose ports are to be open. Clients of a guest that has ended for good are refused.
pub fn published(view: &View) -> impl Iterator<Item = (&String, &Vm, &VmSpec)> {
    view.vms.iter().filter_map(|(name, vm)| {
        let spec = &vm.spec.as_ref()?.is;
        let has_ended = vm.placement.as_ref().is_some_and(|placement| placement.is.ended.is_some());
        (!spec.publish.is_empty() && !has_ended).then_some((name, vm, spec))
    })
}

/// A VM's ports as `--publish` takes them.
fn written(spec: &VmSpec) -> Vec<String> {
    spec.publish.iter().map(ToString::to_string).collect()
}

/// Stands for all ports that are to be open. It is empty if there are none.
pub fn fingerprint(view: &View) -> String {
    let all = Vec::from_iter(published(view).map(|(name, _, spec)| format!("{name}/{}", written(spec).join(" "))));
    if all.is_empty() { String::new() } else { format!("{:016x}", xxh3_64(all.join("\n").as_bytes())) }
}

/// The ports of one VM.
struct Published {
    entry: Entry,
    consoles: watch::Sender<Vec<String>>,
    /// By their `--publish` option, and by whether they drop broadcasts.
    open: BTreeMap<(String, bool), Vec<Open>>,
}

#[derive(Default)]
struct Ingress {
    vms: BTreeMap<String, Published>,
    finishing: JoinSet<()>,
    /// The options whose ports are left to containers of Docker.
    reserved: BTreeSet<String>,
}

impl Ingress {
    /// Closes the ports of the VMs that are not `wanted`, and ends their connections.
    fn keep_only(&mut self, wanted: impl Fn(&String) -> bool) {
        for (_, Published { entry, .. }) in self.vms.extract_if(.., |name, _| !wanted(name)) {
            self.finishing.spawn(task::any(entry.finish()));
        }
        while self.finishing.try_join_next().is_some() {}
    }

    /// Opens and closes ports. Returns why some cannot be opened, by VM and option.
    async fn follow(&mut self, view: &View) -> BTreeMap<String, BTreeMap<String, String>> {
        let wanted: BTreeMap<_, _> = published(view).map(|(name, vm, spec)| (name, (vm, spec))).collect();
        self.keep_only(|name| wanted.contains_key(name));
        for (name, vm) in &mut self.vms {
            let spec = wanted[name].1;
            let hears = hears_broadcasts(spec.address().as_ref());
            vm.open.retain(|(ports, drops), _| written(spec).contains(ports) && *drops == hears);
        }
        // The tasks that are stopped close their sockets, whose ports may be wanted again.
        tokio::task::yield_now().await;
        let failures = |(name, (vm, spec)): (&String, (&Vm, &VmSpec))| {
            let of_all = |error: anyhow::Error| [(written(spec).join(" "), error.to_string())].into();
            (name.clone(), self.open(name, vm, spec).unwrap_or_else(of_all))
        };
        wanted.into_iter().map(failures).filter(|(_, closed)| !closed.is_empty()).collect()
    }

    fn open(&mut self, name: &str, vm: &Vm, spec: &VmSpec) -> anyhow::Result<BTreeMap<String, String>> {
        let published = match self.vms.remove(name) {
            Some(published) => published,
            None => {
                let (consoles, addresses) = watch::channel(Vec::new());
                let entry = Entry::start(Hosts::Consoles { addresses, vm: Some(name.into()) })?;
                Published { entry, consoles, open: BTreeMap::new() }
            }
        };
        let Published { entry, consoles, open } = self.vms.entry(name.into()).or_insert(published);
        let now: Vec<String> = vm.replicas.iter().map(|replica| replica.control.clone()).collect();
        consoles.send_if_modified(|before| std::mem::replace(before, now) != *before);
        let (address, mut closed) = (spec.address(), BTreeMap::new());
        for ports in &spec.publish {
            let key = (ports.to_string(), hears_broadcasts(address.as_ref()));
            if let std::collections::btree_map::Entry::Vacant(place) = open.entry(key) {
                // Even an attempt could have the port at the moment when the container wants it.
                if self.reserved.contains(&place.key().0) {
                    closed.insert(ports.to_string(), format!("{ports} is left to a container of Docker"));
                    continue;
                }
                match ports::open(ports, address.as_ref()) {
                    Ok(listeners) => {
                        listeners.iter().for_each(|listener| note!("`{name}`: {listener}"));
                        place.insert(
                            listeners.into_iter().map(|listener| entry.serve(listener)).collect::<Result<_, _>>()?,
                        );
                    }
                    Err(error) => _ = closed.insert(ports.to_string(), error.to_string()),
                }
            }
        }
        Ok(closed)
    }
}

/// Keeps the ports open until `stop` completes. An agent's ingress has a `report`: the file that gets the reasons for
/// closed ports. It also ends when no VM has ports.
pub async fn run(sessions: Arc<Sessions>, report: Option<&Path>, stop: impl Future<Output = ()>) {
    let following = if report.is_some() { Following::relaxed(sessions) } else { Following::start(sessions) };
    let (mut views, mut stop) = (following.views(), pin!(stop));
    let (mut ingress, mut printed, mut pulse) = (Ingress::default(), None, Pulse::default());
    let (mut reporting, mut reported, mut has_failed) = (Background::default(), None, false);
    let (files, mut reading) = (report.map(Files::beside), Background::default());
    ingress.reserved = files.as_ref().map(Files::read_reserved).unwrap_or_default();
    loop {
        // Only a port that was closed can have been reserved since.
        if let Some(files) =
            files.clone().filter(|_| printed.as_ref().is_some_and(|it: &BTreeMap<_, _>| !it.is_empty()))
            && let Some(Ok(reserved)) = reading.run(move || Ok(files.read_reserved()))
        {
            ingress.reserved = reserved;
        }
        let view = views.borrow_and_update().as_ref().ok().map(|seen| seen.view.clone());
        if let Some(view) = view {
            let tried = Tried { fingerprint: fingerprint(&view), closed: ingress.follow(&view).await };
            let closed = tried.closed.iter().map(|(vm, reasons)| (vm.clone(), summary(reasons.values().cloned())));
            let closed = BTreeMap::from_iter(closed);
            if printed.replace(closed.clone()).as_ref() != Some(&closed) {
                closed.iter().for_each(|(vm, why)| note!("`{vm}`: {why}"));
            }
            let due = report.filter(|_| reporting.is_busy() || reported.as_ref() != Some(&tried)).map(Path::to_owned);
            let write = move |file: PathBuf| {
                // The agent reads both reports. Only the second names the holders.
                write_atomically(&file, &serde_json::to_vec(&closed)?)?;
                write_atomically(&Files::beside(&file).tried, &serde_json::to_vec(&tried)?).map(|()| tried)
            };
            if let Some(result) = due.and_then(|file| reporting.run(move || write(file))) {
                if let (Err(error), false) = (&result, has_failed) {
                    tracing::warn!(%error, "cannot tell the agent which ports are closed");
                }
                (has_failed, reported) = (result.is_err(), result.ok());
            }
            if report.is_some() && ingress.vms.is_empty() && ingress.finishing.is_empty() && !reporting.is_busy() {
                return;
            }
        }
        tokio::select! {
            () = &mut stop => break,
            changed = views.changed() => if changed.is_err() { break },
            () = pulse.tick(RETRY) => {}
        }
    }
    ingress.keep_only(|_| false);
    ingress.finishing.join_all().await;
}
