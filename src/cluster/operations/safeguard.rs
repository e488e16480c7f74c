//! Takes a snapshot before a command lets a new image boot. Whatever fails here costs a warning, and never the command.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use lockstep_arbiter::zookeeper::Sessions;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::orders::Managed;
use crate::snapshots::{Kind, Owner, Settings, Snapshot, Snapshots, State, table};
use crate::spec::{Guest, Spec};

/// Turns these snapshots off, unless it is empty, `0`, `no` or `false`.
const VARIABLE: &str = "LOCKSTEP_NO_SNAPSHOT";
/// How long a snapshot may delay an update.
const TIMEOUT: Duration = Duration::from_secs(60);
/// For so long after an update, one that retries or reverts it does not become the default of a rollback: the first
/// attempt may have converted the data.
const RETRY_WINDOW: Duration = Duration::from_secs(24 * 3600);

fn is_turned_off() -> bool {
    std::env::var(VARIABLE).is_ok_and(|value| !["", "0", "no", "false"].contains(&&*value.trim().to_lowercase()))
}

fn have_same_image(one: &Spec, other: &Spec) -> bool {
    let identity = |Guest { image, name, root, .. }: Guest| image.map(|image| image.id).ok_or((name, root));
    one.guest.clone().map(identity) == other.guest.clone().map(identity)
}

/// The snapshot of one `update` or `compose up`.
pub struct Safeguard {
    sessions: Arc<Sessions>,
    owner: Owner,
    is_enabled: bool,
    /// The settings before the command, with those that `compose down` has kept.
    before: Settings,
    /// The owner's snapshots before earlier updates.
    earlier: Vec<Snapshot>,
    /// Volumes to save although no VM has them.
    pub(crate) more_volumes: BTreeSet<String>,
    /// Whether the command may boot other VMs before it comes to one with a new image.
    pub(crate) changes_several: bool,
    /// The services or the VM that the command starts.
    starts: BTreeSet<String>,
    taken: OnceCell<Option<Snapshot>>,
    /// Set when the first new image is about to boot.
    updates: OnceCell<()>,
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
            let is_enabled = is_enabled && !is_turned_off();
            let (more_volumes, changes_several, starts, taken, updates) = Default::default();
            anyhow::Ok(Self {
                sessions,
                owner,
                is_enabled,
                before,
                earlier,
                more_volumes,
                changes_several,
                starts,
                taken,
                updates,
            })
        };
        begin.await.inspect_err(|error| note!("warning: no snapshot can be taken for a rollback: {error:#}")).ok()
    }

    /// Names the services or the VM that the command starts. Its update is pending until they have all started.
    pub fn starting(self, names: impl IntoIterator<Item = String>) -> Self {
        Self { starts: names.into_iter().collect(), ..self }
    }

    /// The record of `vm` is about to get the `wanted` settings. `boots`: it exists, and they take a boot.
    pub(super) async fn before_write(&self, vm: &str, wanted: &Spec, boots: bool) {
        // Without volumes, a VM's previous settings are all that a rollback needs.
        if self.before.vms.is_empty() || (matches!(self.owner, Owner::Vm(_)) && self.before.volumes().is_empty()) {
            return;
        }
        let is_new = self.before.vms.get(vm).is_none_or(|old| !have_same_image(&old.spec, wanted));
        // A job with a new command may migrate the data for an image that comes later.
        if is_new || (boots && self.changes_several) {
            let snapshot = self.taken.get_or_init(|| self.take()).await;
            if is_new {
                self.updates.get_or_init(|| self.record_update(snapshot.as_ref(), wanted)).await;
            }
        }
    }

    async fn take(&self) -> Option<Snapshot> {
        if !self.is_enabled {
            return None;
        }
        let take = async {
            let snapshots = Snapshots::open(&self.sessions).await?;
            snapshots.take_with(&self.owner, Kind::Update, &self.before, &self.more_volumes).await
        };
        let taken = timeout(TIMEOUT, Box::pin(take)).await.ok().context("the snapshot takes too long").flatten();
        taken.inspect_err(|error| note!("warning: this update cannot be rolled back with its data: {error:#}")).ok()
    }

    /// Chooses the default of a rollback.
    async fn record_update(&self, snapshot: Option<&Snapshot>, wanted: &Spec) {
        let image = wanted.guest.as_ref().and_then(|guest| Some(guest.image.as_ref()?.id));
        let reverts =
            |it: &Snapshot| image.is_some_and(|id| it.images.contains(&id) && !self.before.images().contains(&id));
        let is_recent = |it: &Snapshot| it.time().elapsed().unwrap_or_default() < RETRY_WINDOW;
        let first = self.earlier.iter().find(|it| it.is_default && is_recent(it) && (it.is_pending || reverts(it)));
        let default = first.or(snapshot).map(|it| &it.name);
        let choose = |it: &mut Snapshot| {
            it.is_default = Some(&it.name) == default;
            if !(it.is_default && it.is_pending) {
                it.unfinished.clear();
            }
            if it.is_default {
                it.unfinished.extend(self.starts.iter().cloned());
            }
            it.is_pending = !it.unfinished.is_empty();
        };
        self.change_all(choose).await;
        let Some(snapshot) = snapshot else { return };
        let (name, command) = (&snapshot.name, self.owner.rollback_command(None));
        match first {
            Some(first) => note!("took the snapshot {name}. `{command}` still goes back to {}", first.name),
            None => note!("took the snapshot {name}. To go back to it, with the data: {command}"),
        }
        snapshot.warning().iter().for_each(|warning| note!("warning: {warning}"));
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
        if self.updates.initialized() || self.earlier.iter().any(|it| it.is_pending) {
            let finish = |it: &mut Snapshot| {
                it.unfinished.retain(|name| !is_whole && !self.starts.contains(name));
                it.is_pending &= !it.unfinished.is_empty();
            };
            self.change_all(finish).await;
        }
        let unused = self.taken.get().and_then(Option::as_ref).filter(|_| !self.updates.initialized());
        let outdated = self.earlier.iter().filter(|it| is_whole && it.state == State::SettingsOnly);
        self.delete(outdated.chain(unused).collect()).await;
    }

    /// The command has removed VMs. The next one may boot new images on the volumes that stay. `deleted`: those that
    /// `down --volumes` of the whole project deletes.
    #[cfg(all(feature = "arbiter", feature = "store", feature = "tls"))]
    pub(crate) async fn after_removal(&self, deleted: Option<&BTreeSet<String>>) {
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
