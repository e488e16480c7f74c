//! Takes a snapshot before a command lets a new image boot, or a project's new settings. Whatever fails here costs a
//! warning, and never the command.
//!
//! It also chooses the default of a rollback: the snapshot before the update, which may take several commands.

pub mod cause;
pub mod orders;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::LocalBoxFuture;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::state::View;
use lockstep_operations::orders::Managed;
use lockstep_operations::protect::BeforeWrite;
use lockstep_spec::VmSpec;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;

use crate::projects::{self, Version};
use crate::snapshots::{Cause, Kind, Owner, Settings, Snapshot, Snapshots, State, table};

/// Turns these snapshots off, unless it is empty, `0`, `no` or `false`.
const VARIABLE: &str = "LOCKSTEP_NO_SNAPSHOT";
/// How long a snapshot may delay an update.
const TIMEOUT: Duration = Duration::from_secs(60);
/// For so long after an update, one that completes, reverts or only reconfigures it does not become the default of a
/// rollback: the first attempt may have converted the data.
const RETRY_WINDOW: Duration = Duration::from_secs(24 * 3600);

fn is_turned_off() -> bool {
    std::env::var(VARIABLE).is_ok_and(|value| !["", "0", "no", "false"].contains(&&*value.trim().to_lowercase()))
}

/// What a command has recorded of its update.
#[derive(Default)]
struct Recorded {
    /// The greatest so far. `None`: no new image was about to boot.
    cause: Option<Cause>,
    /// The default of a rollback.
    default: Option<String>,
}

/// The snapshot of one command.
pub struct Safeguard {
    sessions: Arc<Sessions>,
    owner: Owner,
    is_enabled: bool,
    /// The settings before the command, with those that `compose down` has kept.
    pub before: Settings,
    /// The project's files that the command applies.
    files: Option<Version>,
    /// The owner's snapshots before earlier updates.
    earlier: Vec<Snapshot>,
    /// Volumes to save although no VM has them.
    pub more_volumes: BTreeSet<String>,
    /// Whether the command may boot other VMs before it comes to one with a new image.
    pub changes_several: bool,
    /// The services or the VM that the command starts.
    starts: BTreeSet<String>,
    /// The services that belong to its update, although only a later command starts them.
    pub postponed: BTreeSet<String>,
    /// Whether the project's services have its current files when the command has succeeded.
    pub applies_files: bool,
    taken: OnceCell<Option<Snapshot>>,
    /// The VMs whose new images are accounted for.
    compared: Mutex<BTreeSet<String>>,
    recorded: Mutex<Recorded>,
}

impl Safeguard {
    /// Notes the owner's settings. Unless it `is_enabled`, it only keeps a rollback from going to an older update.
    pub async fn begin(managed: &Managed, owner: Owner, is_enabled: bool) -> Option<Self> {
        let begin = async {
            let sessions = managed.writer.sessions.clone();
            let mut before = Settings::capture(&sessions, &*managed.view()?, &owner).await?;
            let mut earlier = Vec::from_iter(table(&sessions).read().await?.into_values());
            earlier.retain(|it| it.owner == owner && it.kind == Kind::Update);
            if let Some(kept) = earlier.iter().rfind(|it| it.state == State::SettingsOnly) {
                before.vms = Settings::read(&sessions, &kept.name).await?.vms.into_iter().chain(before.vms).collect();
            }
            let files = before.files;
            if files.is_some() {
                before.files = projects::table(&sessions).read().await?.get(owner.name()).and_then(|row| row.applied());
            }
            let is_enabled = is_enabled && !is_turned_off();
            let (more_volumes, changes_several, starts, postponed, taken, compared, recorded) = Default::default();
            anyhow::Ok(Self {
                sessions,
                owner,
                is_enabled,
                before,
                files,
                earlier,
                more_volumes,
                changes_several,
                starts,
                postponed,
                applies_files: true,
                taken,
                compared,
                recorded,
            })
        };
        begin.await.inspect_err(|error| note!("warning: no snapshot can be taken for a rollback: {error:#}")).ok()
    }

    /// Names the services or the VM that the command starts. Its update is pending until they have all started.
    pub fn starting(self, names: impl IntoIterator<Item = String>) -> Self {
        Self { starts: names.into_iter().collect(), ..self }
    }

    /// The given VMs of one owner are about to boot with the changes that wait in their records. `None`: those have no
    /// new image.
    pub async fn before_boots(managed: &Managed, vms: &[&str], more_volumes: BTreeSet<String>) -> Option<Self> {
        let view = managed.view().ok()?;
        let waiting = vms.iter().filter_map(|&vm| Some((vm, &view.vms.get(vm)?.spec.as_ref()?.is)));
        let waiting = Vec::from_iter(waiting.filter(|(_, spec)| !spec.has_same_image(&spec.at_next_boot())));
        let (first, _) = *waiting.first()?;
        let safeguard = Self::begin(managed, Owner::of(first, &view.vms[first]), true).await?;
        let mut safeguard = Self { more_volumes, ..safeguard.starting(waiting.iter().map(|(vm, _)| (*vm).into())) };
        for (_, saved) in safeguard.before.vms.iter_mut().filter(|(vm, _)| vms.contains(&vm.as_str())) {
            // A restart has stopped it only for this boot.
            saved.is_stopped = false;
        }
        for (vm, spec) in waiting {
            safeguard.snapshot_if_new(&view, vm, &spec.at_next_boot(), true).await;
        }
        Some(safeguard)
    }

    /// Adds the services of the VMs that it boots, from these pairs of a VM and a service. An update that `compose run`
    /// has begun waits for those, unless it has new images, which only `up` brings.
    pub fn with_services(mut self, vms: &BTreeSet<(String, String)>) -> Self {
        let brings = self.recorded.get_mut().cause;
        if self.earlier.iter().all(|it| !it.is_pending || Some(it.cause) <= brings) {
            let started = vms.iter().filter(|(vm, _)| self.starts.contains(vm));
            self.starts.extend(Vec::from_iter(started.map(|(_, service)| service.clone())));
        }
        self
    }

    /// Without volumes, a VM's previous settings are all that a rollback needs.
    fn has_nothing_to_save(&self) -> bool {
        self.before.vms.is_empty() || (matches!(self.owner, Owner::Vm(_)) && self.before.volumes().is_empty())
    }

    /// See [`BeforeWrite`].
    async fn snapshot_if_new(&self, view: &View, vm: &str, wanted: &VmSpec, boots: bool) {
        if self.has_nothing_to_save() && !self.earlier.iter().any(|it| it.is_default) {
            return;
        }
        // Until the snapshot is taken, the lock also keeps the command's other VMs from booting.
        let mut compared = self.compared.lock().await;
        if compared.contains(vm) {
            return;
        }
        let news_for = async |settings: &Settings| {
            let old = settings.vms.get(vm).map(|it| &it.spec);
            let has_new_files = settings.files.zip(self.files).is_some_and(|(old, new)| old.files != new.files);
            let has_new_settings = old.is_some_and(|old| old.until_boot_of(wanted).next_boot.is_some());
            let reconfigures = boots && has_new_files && has_new_settings;
            cause::between(view, old, wanted).await.or(reconfigures.then_some(Cause::Configuration))
        };
        if let Some(cause) = Box::pin(news_for(&self.before)).await {
            Box::pin(self.before_update(cause, news_for)).await;
            compared.insert(vm.into());
        } else if boots && self.changes_several {
            // A job with a new command may migrate the data for an image that comes later.
            self.take_early().await;
        }
    }

    /// Takes the snapshot now, because data are about to change. It is deleted if the command turns out to be no update.
    pub async fn take_early(&self) {
        self.taken.get_or_init(|| self.take()).await;
    }

    /// A new image or new files are about to get at the data. `news_for` tells what they would bring to other settings
    /// than the present ones.
    pub async fn before_update(&self, cause: Cause, news_for: impl AsyncFn(&Settings) -> Option<Cause>) {
        let mut recorded = self.recorded.lock().await;
        if recorded.cause >= Some(cause) {
            return;
        }
        let first = self.first_attempt(cause, news_for).await;
        let snapshot = self.taken.get_or_init(|| self.take()).await.as_ref();
        let default = first.or(snapshot).map(|it| it.name.clone());
        self.record_update(cause, snapshot, default.as_ref()).await;
        if let Some(snapshot) = snapshot.filter(|_| default != recorded.default) {
            let (name, command) = (&snapshot.name, self.owner.rollback_command(None));
            match first {
                Some(first) => note!("took the snapshot {name}. `{command}` still goes back to {}", first.name),
                None => note!("took the snapshot {name}. To go back to it, with the data: {command}"),
            }
            snapshot.warning().iter().for_each(|warning| note!("warning: {warning}"));
        }
        *recorded = Recorded { cause: Some(cause), default };
    }

    /// The snapshot before the last update, if this command belongs to that: see [`RETRY_WINDOW`].
    async fn first_attempt(
        &self,
        cause: Cause,
        news_for: impl AsyncFn(&Settings) -> Option<Cause>,
    ) -> Option<&Snapshot> {
        let is_recent = |it: &Snapshot| it.time().elapsed().unwrap_or_default() < RETRY_WINDOW;
        let last = self.earlier.iter().find(|it| it.is_default && is_recent(it))?;
        if last.is_pending {
            return Some(last);
        }
        let snapshots = Snapshots::open(&self.sessions).await.ok()?;
        // A rollback or a restore ends an update, and leaves other volumes under these names.
        let number = |name: &String| snapshots.known().newest().catalogue.volumes.get(name).map(|volume| volume.number);
        if last.volumes.iter().any(|(name, saved)| number(name).is_some_and(|it| it != saved.number)) {
            return None;
        }
        let reconfigures = cause == Cause::Configuration && last.cause > cause;
        // A revert brings the files closer to those of the snapshot than to the present ones.
        (reconfigures || news_for(&snapshots.settings(last).await.ok()?).await < Some(cause)).then_some(last)
    }

    async fn take(&self) -> Option<Snapshot> {
        if !self.is_enabled || self.has_nothing_to_save() {
            return None;
        }
        let take = async {
            let snapshots = Snapshots::open(&self.sessions).await?;
            snapshots.take_with(&self.owner, Kind::Update, &self.before, &self.more_volumes).await
        };
        let taken = timeout(TIMEOUT, Box::pin(take)).await.ok().context("the snapshot takes too long").flatten();
        taken.inspect_err(|error| note!("warning: this update cannot be rolled back with its data: {error:#}")).ok()
    }

    async fn record_update(&self, cause: Cause, snapshot: Option<&Snapshot>, default: Option<&String>) {
        let record = |it: &mut Snapshot| {
            it.is_default = Some(&it.name) == default;
            if it.is_default || snapshot.is_some_and(|own| own.name == it.name) {
                (it.cause, it.is_intermediate) = (it.cause.max(cause), !it.is_default);
            }
            if !(it.is_default && it.is_pending) {
                it.unfinished.clear();
            }
            if it.is_default {
                it.unfinished.extend(self.starts.union(&self.postponed).cloned());
            }
            it.is_pending = !it.unfinished.is_empty();
        };
        self.change_all(record).await;
    }

    async fn change_all(&self, change: impl Fn(&mut Snapshot)) {
        let change = |all: &mut BTreeMap<String, Snapshot>| {
            all.values_mut().filter(|it| it.owner == self.owner).for_each(&change);
        };
        table(&self.sessions).change(change).await.unwrap_or_else(|error| note!("warning: {error:#}"));
    }

    async fn delete(&self, unneeded: Vec<&Snapshot>) {
        for snapshot in unneeded {
            let delete = async { Snapshots::open(&self.sessions).await?.delete(snapshot).await };
            Box::pin(delete).await.unwrap_or_else(|error| note!("warning: {error:#}"));
        }
    }

    /// The command has succeeded. `is_whole`: it was for all services, so what `compose down` has kept is outdated.
    pub async fn succeed(&self, is_whole: bool) {
        if self.applies_files && self.files != self.before.files {
            let settled = projects::settle(&self.sessions, self.owner.name()).await;
            settled.unwrap_or_else(|error| note!("warning: {error:#}"));
        }
        let has_updated = self.recorded.lock().await.cause.is_some();
        if has_updated || self.earlier.iter().any(|it| it.is_pending) {
            let finish = |it: &mut Snapshot| {
                it.unfinished.retain(|name| !is_whole && !self.starts.contains(name));
                it.is_pending &= !it.unfinished.is_empty();
            };
            self.change_all(finish).await;
        }
        let unused = self.taken.get().and_then(Option::as_ref).filter(|_| !has_updated);
        let outdated = self.earlier.iter().filter(|it| is_whole && it.state == State::SettingsOnly);
        self.delete(outdated.chain(unused).collect()).await;
    }

    /// A command for single VMs has ended with this status, which is returned.
    pub async fn conclude(safeguard: Option<&Self>, status: ExitCode) -> ExitCode {
        if let Some(safeguard) = safeguard.filter(|_| status == ExitCode::SUCCESS) {
            safeguard.succeed(false).await;
        }
        status
    }

    /// The command has removed VMs. The next one may boot new images on the volumes that stay. `deleted`: those that
    /// `down --volumes` of the whole project deletes.
    pub async fn after_removal(&self, deleted: Option<&BTreeSet<String>>) {
        let keeps_data = self.before.volumes().iter().any(|name| deleted.is_none_or(|all| !all.contains(name)));
        if self.is_enabled && keeps_data {
            let keep = async { Snapshots::open(&self.sessions).await?.keep_settings(&self.owner, &self.before).await };
            if let Err(error) = keep.await {
                note!("warning: the next `up` takes no snapshot: {error:#}");
            }
        }
        let is_useless = |it: &&Snapshot| deleted.is_some() || it.volumes.is_empty() || it.state == State::SettingsOnly;
        self.delete(self.earlier.iter().filter(is_useless).collect()).await;
    }
}

impl BeforeWrite for Safeguard {
    fn before_write<'a>(
        &'a self,
        view: &'a View,
        vm: &'a str,
        wanted: &'a VmSpec,
        boots: bool,
    ) -> LocalBoxFuture<'a, ()> {
        Box::pin(self.snapshot_if_new(view, vm, wanted, boots))
    }
}
