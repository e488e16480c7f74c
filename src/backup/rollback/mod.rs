//! Brings a project, or a VM outside of one, back to a snapshot: images, settings and data together.
//!
//! The snapshot's volumes are copied while the VMs still run. Then these stop, and the copies get the volumes' names. So
//! the newer data are never written to, and the same command completes a rollback that was interrupted.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `order` | stops and starts VMs in the order of their dependencies |
//! | `records` | replaces the volumes and the settings |

mod order;
mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use chrono::{DateTime, Local};
use futures_util::future::try_join_all;
use lockstep_cluster::local_system::interruptible::until_signal;
use lockstep_cluster::state::View;
use lockstep_hypervisor::output::print;
use lockstep_operations::orders::Managed;
use lockstep_operations::protect::saved;
use lockstep_operations::volumes::{least_used, staged_name, unreachable, wait_for_chain};
use lockstep_operations::{lifecycle, update};
use lockstep_spec::{Guest, VmSpec};
use lockstep_store::transfer::{Check, Transfer};

pub use self::order::start;
pub use self::records::{check, install};
use crate::snapshots::{Kind, Owner, Pin, Settings, Snapshot, Snapshots};

/// The context of an error before the data and the settings are back.
pub const INCOMPLETE: &str = "the rollback is not complete, and the same command repeats it";

/// The way back to one snapshot.
pub struct Rollback {
    managed: Managed,
    snapshots: Snapshots,
    snapshot: Snapshot,
    /// The settings that the snapshot has saved.
    pub settings: Settings,
    /// The volumes that go back.
    pub volumes: BTreeSet<String>,
    /// Names the other snapshots that the user may mean.
    alternatives: Vec<String>,
    /// Set while copies may exist.
    transfer: Option<Transfer>,
}

/// Says that `update --rollback` leaves the data alone, and what does not.
pub fn mention_data(managed: &Managed, vm: &str) -> anyhow::Result<()> {
    let (owner, spec) = (Owner::of(vm, managed.vm(&*managed.view()?, vm)?), managed.specified(vm)?.0.is);
    let option = match owner {
        Owner::Vm(_) if spec.volumes().is_empty() => return Ok(()),
        Owner::Vm(_) => "",
        Owner::Project(_) => " (--with-data, for a whole project)",
    };
    note!("the volumes keep their newer data. To take those back too: {}{option}", owner.rollback_command(None));
    Ok(())
}

fn moment(snapshot: &Snapshot) -> String {
    let time = DateTime::<Local>::from(snapshot.time()).format("%Y-%m-%d %H:%M:%S %:z");
    let age = Duration::from_secs(snapshot.time().elapsed().unwrap_or_default().as_secs());
    format!("{time} ({} ago)", humantime::format_duration(age))
}

fn describe(snapshot: &Snapshot) -> String {
    format!("{} of {}", snapshot.name, moment(snapshot))
}

/// Which update the user means is a guess. So this names the nearest ones of another kind among `all` the owner's
/// snapshots, of which the oldest is the first.
fn alternatives(all: &[Snapshot], default: &Snapshot) -> Vec<String> {
    let updates = || all.iter().rev().filter(|it| it.kind == Kind::Update);
    let earlier = updates().find(|it| it.time_ms < default.time_ms && it.rank() > default.rank());
    let later = updates().find(|it| it.time_ms > default.time_ms && it.cause < default.cause);
    let offer = |what: &str, other: &Snapshot| {
        format!("to undo {what}, of {}: {}", moment(other), other.owner.rollback_command(Some(&other.name)))
    };
    let earlier = earlier.map(|it| offer("the update before this change of settings or mounted files too", it));
    earlier.into_iter().chain(later.map(|it| offer("only the last change of settings or mounted files", it))).collect()
}

/// A line for each image of a VM.
fn images(vm: &str, spec: &VmSpec) -> String {
    let digest =
        spec.origin().and_then(|origin| Some(format!(" ({})", origin.rsplit_once('@')?.1))).unwrap_or_default();
    let line = |(service, image): (Option<String>, String)| match service {
        Some(service) => format!("{vm}: `{service}` will run {image}\n"),
        None => format!("{vm}: will run {image}{digest}\n"),
    };
    spec.guest.iter().flat_map(Guest::image_names).map(line).collect()
}

/// Says which snapshot has the data that a rollback to `target` replaces: the one just `kept`, unless an incomplete
/// attempt has replaced them already.
async fn name_newer_data(snapshots: &Snapshots, target: &Snapshot, kept: Option<Snapshot>) -> anyhow::Result<()> {
    let (owner, mut attempts) = (&target.owner, snapshots.list().await?);
    let newest = snapshots.known().newest();
    let number = |name: &String| newest.catalogue.volumes.get(name).map(|volume| volume.number);
    attempts.retain(|it| it.owner == *owner && it.kind == Kind::Rollback && it.is_pending && it.name != target.name);
    attempts.retain(|it| it.volumes.iter().any(|(name, saved)| number(name) != Some(saved.number)));
    let Some(newer) = attempts.last().or(kept.as_ref()) else { return Ok(()) };
    note!("to return to the newer data: {}", owner.rollback_command(Some(&newer.name)));
    if let Some(kept) = kept.as_ref().filter(|it| it.name != newer.name) {
        note!("what was written since the incomplete rollback is in the snapshot {}", kept.name);
    }
    snapshots.change(&newer.name, |it| it.is_pending = true).await
}

impl Rollback {
    /// One to the owner's snapshot of this `name`, or else to that before its last update.
    pub async fn to(managed: Managed, owner: &Owner, name: Option<&str>) -> anyhow::Result<Self> {
        let snapshots = Snapshots::open(&managed.writer.sessions).await?;
        let mut all = snapshots.list().await?;
        all.retain(|it| it.owner == *owner && it.kind != Kind::Backup);
        let Some(snapshot) = all.iter().rfind(|it| name.map_or(it.is_default, |name| it.name == name)).cloned() else {
            let which = name.map_or("from before its last update".into(), |name| format!("{name:?}"));
            let others = String::from_iter(all.iter().map(|it| format!("\n  {}", describe(it))));
            ensure!(!all.is_empty(), "{owner} has no snapshot {which}");
            bail!(
                "{owner} has no snapshot {which}. `{}` goes to one of these:{others}",
                owner.rollback_command(Some("NAME"))
            );
        };
        let (settings, volumes) = (snapshots.settings(&snapshot).await?, snapshot.volumes.keys().cloned().collect());
        let alternatives = if name.is_none() { alternatives(&all, &snapshot) } else { Vec::new() };
        Ok(Rollback { managed, snapshots, snapshot, settings, volumes, alternatives, transfer: None })
    }

    /// The rollback of a VM outside of a project. It may have been removed.
    pub async fn of_vm(managed: Managed, vm: &str, name: Option<&str>) -> anyhow::Result<Self> {
        if let Some(project @ Owner::Project(_)) = managed.view()?.vms.get(vm).map(|state| Owner::of(vm, state)) {
            bail!("`{vm}` is in {project}, whose data go back together: {}", project.rollback_command(name));
        }
        let mut rollback = Self::to(managed, &Owner::Vm(vm.into()), name).await?;
        for saved in rollback.settings.vms.values_mut() {
            // Like any update, this one boots a VM that has ended.
            saved.is_stopped = false;
            if saved.spec.disk_spec().is_some_and(|disk| disk.read_only) {
                rollback.volumes.clear();
            }
        }
        Ok(rollback)
    }

    /// Leaves a volume as it is.
    pub fn skip(&mut self, volume: &str) -> anyhow::Result<()> {
        ensure!(self.snapshot.volumes.contains_key(volume), "--skip-volume: the snapshot has no volume {volume:?}");
        self.volumes.remove(volume);
        Ok(())
    }

    /// The snapshot's name and moment.
    pub fn describe(&self) -> String {
        describe(&self.snapshot)
    }

    /// The volumes that the owner has now or had then, and those that go back.
    fn all_volumes(&self, view: &View) -> anyhow::Result<BTreeSet<String>> {
        let present =
            self.snapshot.owner.vms(view)?.into_iter().flat_map(|(_, vm)| &vm.spec).flat_map(|spec| spec.is.volumes());
        Ok(present.chain(self.settings.volumes()).chain(self.volumes.iter().cloned()).collect())
    }

    /// Prints its warnings, and fails if it cannot be done.
    pub async fn check(&self) -> anyhow::Result<()> {
        let (view, Snapshot { owner, name, .. }) = (self.managed.view()?, &self.snapshot);
        self.snapshot.warning().iter().for_each(|warning| note!("warning: {warning}"));
        self.alternatives.iter().for_each(|alternative| note!("{alternative}"));
        let newest = self.snapshots.known().newest();
        for volume in &self.volumes {
            let is_there = self.snapshot.find(&newest.catalogue, volume).is_some();
            ensure!(is_there, "`{volume}@{name}` was deleted. To go back without it, add --skip-volume {volume}");
        }
        for volume in self.settings.volumes().difference(&self.volumes) {
            ensure!(
                newest.catalogue.volumes.contains_key(volume),
                "the volume `{volume}` was deleted. Create an empty one first (lockstep volume create {volume})"
            );
        }
        let others = records::others(&view, owner, &self.settings, &self.volumes)?;
        for (vm, then) in &self.settings.vms {
            let checked = saved::check(&view, &others, vm, &then.spec).await;
            checked.map_err(|why| anyhow!("nothing was changed, because `{vm}` could not boot as it was: {why:#}"))?;
        }
        Ok(())
    }

    /// Says which moment and which images it returns to, and what changes.
    pub fn announce(&self) -> anyhow::Result<()> {
        let (view, owner) = (self.managed.view()?, &self.snapshot.owner);
        print(&format!("{}: going back to the snapshot {}\n", owner.name(), self.describe()))?;
        print(&String::from_iter(self.settings.vms.iter().map(|(vm, then)| images(vm, &then.spec))))?;
        for (vm, state) in owner.vms(&view)? {
            let Some(now) = &state.spec else { continue };
            match self.settings.vms.get(vm) {
                Some(then) => _ = update::print_changes(vm, &saved::portable(&now.is), &saved::portable(&then.spec))?,
                None => print(&format!("{vm}: is to be removed\n"))?,
            }
        }
        for vm in self.settings.vms.keys().filter(|vm| !view.vms.contains_key(*vm)) {
            print(&format!("{vm}: is to be created\n"))?;
        }
        for volume in self.all_volumes(&view)? {
            if self.volumes.contains(&volume) {
                print(&format!("volume {volume}: goes back\n"))?;
            } else if self.snapshots.known().newest().catalogue.volumes.contains_key(&volume) {
                print(&format!("volume {volume}: stays as it is\n"))?;
            }
        }
        Ok(())
    }

    /// Carries it out. Programs have `grace` to end, or else their usual time. Unless it `waits`, the VMs are only
    /// ordered to boot.
    pub async fn run(&mut self, grace: Option<Duration>, waits: bool) -> anyhow::Result<()> {
        let replace = async {
            self.stage().await?;
            self.replace(grace).await
        };
        let replaced = until_signal(Box::pin(replace)).await;
        self.clean_up().await;
        replaced.context(INCOMPLETE)?;
        if waits {
            return start(&self.managed, &self.settings).await;
        }
        for vm in self.settings.vms.keys() {
            lifecycle::order_start(&self.managed, vm).await?;
        }
        Ok(())
    }

    async fn discard_copies(&self) -> anyhow::Result<()> {
        let staged = Vec::from_iter(self.volumes.iter().map(|volume| staged_name(volume)));
        let discard = self.snapshots.known().change(move |new| {
            for name in &staged {
                if new.catalogue.volumes.get(name).is_some_and(|volume| volume.owner.is_none()) {
                    new.catalogue.delete(name)?;
                }
            }
            Ok(())
        });
        Ok(discard.await?)
    }

    /// Copies a volume of the snapshot to the nodes that have it, if they all answer.
    async fn copy(&self, volume: &str) -> anyhow::Result<()> {
        let transfer = self.transfer.as_ref().context("the transfer has ended")?;
        let (newest, staged) = (self.snapshots.known().newest(), staged_name(volume));
        let (catalogue, silent) = (&newest.catalogue, unreachable(&newest.catalogue).await);
        let own = self.snapshot.volumes[volume].record(catalogue).map(|it| it.nodes.clone());
        let own = own.filter(|nodes| nodes.iter().all(|it| catalogue.nodes.contains_key(it) && !silent.contains(it)));
        let nodes = own.unwrap_or_else(|| least_used(catalogue, &silent));
        transfer.write(self.snapshots.read(&self.snapshot, volume).await?, &staged, &nodes, Check::Nothing).await?;
        Ok(())
    }

    /// Each copy's name, with the name that it is to get.
    fn staged(&self) -> Vec<(String, String)> {
        self.volumes.iter().map(|volume| (staged_name(volume), volume.clone())).collect()
    }

    /// Copies the snapshot's volumes while the VMs run. [`clean_up`](Self::clean_up) must follow in any case.
    pub async fn stage(&mut self) -> anyhow::Result<()> {
        self.transfer = Some(Transfer::begin(self.snapshots.known().clone()).await);
        // The copies take space, and the snapshot must not give way to them.
        self.snapshots.change(&self.snapshot.name, |it| it.pin = Some(Pin::of_this_process())).await?;
        // A command that was killed may have left some.
        self.discard_copies().await?;
        for volume in &self.volumes {
            self.copy(volume).await.with_context(|| format!("cannot copy the volume `{volume}`"))?;
        }
        try_join_all(self.staged().iter().map(|(copy, _)| wait_for_chain(self.snapshots.known(), copy))).await.map(drop)
    }

    /// Deletes the copies that were not put in place, and lets the snapshot expire again.
    pub async fn clean_up(&mut self) {
        let Some(transfer) = self.transfer.take() else { return };
        let clean_up = async {
            transfer.end().await?;
            self.discard_copies().await?;
            self.snapshots.change(&self.snapshot.name, |it| it.pin = None).await
        };
        clean_up.await.unwrap_or_else(|error| note!("warning: {error:#}"));
    }

    /// Stops the VMs, and puts the staged copies and the saved settings in place.
    pub async fn replace(&mut self, grace: Option<Duration>) -> anyhow::Result<()> {
        let staged = self.staged();
        let (owner, sessions) = (&self.snapshot.owner, self.managed.writer.sessions.clone());
        self.managed.renewed().await?;
        let newer = Settings::capture(&sessions, &*self.managed.view()?, owner).await?;
        order::stop(&mut self.managed, &newer, grace).await?;
        let kept = self.snapshots.take_with(owner, Kind::Rollback, &newer, &self.volumes).await;
        let kept =
            kept.inspect_err(|error| note!("warning: the newer data are kept, but not their settings: {error:#}"));
        name_newer_data(&self.snapshots, &self.snapshot, kept.ok()).await?;
        install(&mut self.managed, owner, &self.settings, staged).await?;
        for (vm, then) in &mut self.settings.vms {
            // It may have been stopped only for the update.
            then.is_stopped &= newer.vms.get(vm).is_none_or(|now| now.is_stopped);
        }
        let settle = |all: &mut BTreeMap<String, Snapshot>| {
            all.values_mut().filter(|it| it.owner == *owner).for_each(|it| it.is_pending = false);
        };
        crate::snapshots::table(&sessions).change(settle).await
    }
}
