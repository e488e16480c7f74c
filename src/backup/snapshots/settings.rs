//! The settings in a snapshot. Each snapshot has a node for them, because they are long, and have secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, anyhow, ensure};
use lockstep_arbiter::SharedValue;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_arbiter::zookeeper::value::Value;
use lockstep_cluster::records::listings;
use lockstep_cluster::records::listings::{Listing, Row};
use lockstep_cluster::records::table::{MAX_BYTES, directories, in_docker, stop_timeouts};
use lockstep_cluster::state::replica_status::REPLICA_TIMEOUT;
use lockstep_cluster::state::{View, Vm, reader};
use lockstep_image::roots::RootId;
use lockstep_spec::options::Options;
use lockstep_spec::{Guest, VmSpec};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use zookeeper_client as zk;

use super::record::{Owner, SavedVolume};
use crate::projects::{self, Version};

/// All that is needed to create the VMs of a project again, apart from images and volumes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// By name.
    pub vms: BTreeMap<String, SavedVm>,
    /// Whose directory each volume keeps, by its name. Only Compose decodes that.
    pub directories: BTreeMap<String, serde_json::Value>,
    /// The project's files. `None`: the cluster had none, or release 0.8 has taken the snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<Version>,
    /// The project's services that Docker ran, each with the name of its engine. The snapshot lacks their data.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub in_docker: BTreeMap<String, String>,
}

/// A VM in [`Settings`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedVm {
    /// Without pending changes and previous settings.
    pub spec: VmSpec,
    /// Whether the VM had ended, and was not to boot again.
    pub is_stopped: bool,
    /// What the Docker API shows of the VM's services.
    pub listing: Option<Row>,
    pub(crate) stop_timeout_ms: Option<u64>,
}

impl SavedVm {
    /// The VM's Compose services.
    pub fn services(&self) -> &[Listing] {
        self.listing.as_ref().map_or(&[], |row| &row.services)
    }
}

fn path(sessions: &Sessions, snapshot: &str) -> String {
    format!("{}/snapshot-settings/{snapshot}", sessions.root())
}

/// The guest of a pod that does not start the services again which have done their job.
async fn without_finished_jobs(vm: &Vm, spec: &VmSpec) -> Option<Guest> {
    let guest = spec.guest.clone()?;
    let mut options = Options::clone(&guest.options);
    let mut jobs = Vec::from_iter(options.program.skipped_at_boot().map(|container| container.name.clone()));
    let runner = vm.runner().filter(|_| !jobs.is_empty())?;
    let services = runner.port().status(REPLICA_TIMEOUT).await.ok()?.services;
    jobs.retain(|name| services.iter().any(|it| it.name == *name && it.end.is_some() && !it.has_crashed));
    options.program.started.retain(|name| !jobs.contains(name));
    Some(Guest { options: Arc::new(options), ..guest })
}

impl Settings {
    /// The settings that the owner's VMs have in this view.
    pub(crate) async fn capture(sessions: &Arc<Sessions>, view: &View, owner: &Owner) -> anyhow::Result<Self> {
        let (mut listings, timeouts) = (listings::table(sessions).read().await?, stop_timeouts(sessions).read().await?);
        let mut settings = Settings::default();
        if let Owner::Project(name) = owner {
            settings.files = projects::table(sessions).read().await?.get(name).map(projects::Row::version);
            settings.in_docker = in_docker(sessions).read().await?.remove(name).unwrap_or_default();
        }
        for (name, vm) in owner.vms(view)? {
            let Some(spec) = vm.spec.as_ref().map(|spec| &spec.is) else { continue };
            let guest = without_finished_jobs(vm, spec).await.or_else(|| spec.guest.clone());
            let saved = SavedVm {
                spec: VmSpec { guest, next_boot: None, previous: None, ..spec.clone() },
                is_stopped: vm.stays_down(),
                listing: listings.remove(name).filter(|row| row.id == spec.id),
                stop_timeout_ms: timeouts.get(name).copied(),
            };
            settings.vms.insert(name.clone(), saved);
        }
        Ok(settings)
    }

    pub(super) async fn with_directories(
        &self,
        sessions: &Arc<Sessions>,
        volumes: &BTreeMap<String, SavedVolume>,
    ) -> anyhow::Result<Self> {
        let mut all = directories::<serde_json::Value>(sessions).read().await?;
        let own = volumes.iter().filter_map(|(name, volume)| Some((name.clone(), all.remove(&volume.number)?)));
        Ok(Settings { directories: own.collect(), ..self.clone() })
    }

    /// The volumes of all its VMs.
    pub fn volumes(&self) -> BTreeSet<String> {
        self.vms.values().flat_map(|vm| vm.spec.volumes()).collect()
    }

    /// The root images of all its VMs, and the images with its files.
    pub fn images(&self) -> BTreeSet<RootId> {
        let of_vms = self.vms.values().filter_map(|vm| Some(vm.spec.guest.as_ref()?.image.as_ref()?.id));
        of_vms.chain(self.files.iter().flat_map(|version| [version.files, version.images])).collect()
    }

    /// Reads the settings of the snapshot with this name.
    pub async fn read(sessions: &Arc<Sessions>, snapshot: &str) -> anyhow::Result<Self> {
        let node = Value::at(path(sessions, snapshot), sessions.clone());
        let found = spawn_blocking(move || node.read()).await?.map_err(|error| anyhow!(error))?;
        let (_, bytes) = found.with_context(|| format!("the snapshot `{snapshot}` was deleted meanwhile"))?;
        serde_json::from_slice(&bytes).with_context(|| format!("the settings of the snapshot `{snapshot}` are damaged"))
    }

    pub(super) async fn write(&self, sessions: &Arc<Sessions>, snapshot: &str) -> anyhow::Result<()> {
        let (node, bytes) = (Value::at(path(sessions, snapshot), sessions.clone()), serde_json::to_vec(self)?);
        ensure!(bytes.len() <= MAX_BYTES, "its settings are longer than {MAX_BYTES} bytes");
        let is_new = spawn_blocking(move || node.set(1, &bytes)).await?.map_err(|error| anyhow!(error))?;
        ensure!(is_new, "there is a snapshot `{snapshot}` already");
        Ok(())
    }

    pub(super) async fn delete(sessions: &Sessions, snapshot: &str) -> anyhow::Result<()> {
        let (session, path) = (reader::session(sessions).await?, path(sessions, snapshot));
        match session.client.delete(&path, None).await {
            Ok(()) | Err(zk::Error::NoNode) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
