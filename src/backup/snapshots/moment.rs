//! Gives several volumes snapshots of one moment.
//!
//! All hosts that write to them hold their writes first, and release them after the last snapshot. So the snapshots have
//! what a power failure of all VMs would have left. A host enters itself in the catalogue before it writes, so unchanged
//! entries prove that no other one has written meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use anyhow::{Context, bail, ensure};
use futures_util::future::join_all;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::state::reader;
use lockstep_hypervisor::console_port::Port;
use lockstep_hypervisor::control::hold::{Hold, HoldError};
use lockstep_hypervisor::stop;
use lockstep_replication::phase::Phase;
use lockstep_store::catalogue::{Known, VolumeRecord};
use lockstep_store::chain::message::Refusal;
use lockstep_store::client::{ChainVolume, refusal};
use lockstep_store::transfer::{MAX_LISTED, TransferError};
use lockstep_store::users::{self, Use};

use super::record::{SavedVolume, Snapshot, now_ms};

/// The error of an attempt that is worth a retry.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Spoiled(pub String);

/// Volumes, and who writes to them.
pub(super) struct Moment {
    volumes: BTreeMap<String, VolumeRecord>,
    /// The console ports of the hosts that must hold their writes, by VM.
    writers: BTreeMap<String, String>,
    /// The VMs that write too, but have no record with their port.
    unreachable: BTreeSet<String>,
}

/// The VM that has taken a volume and not given it back.
fn holder(volume: &VolumeRecord) -> Option<&str> {
    volume.owner.as_ref().filter(|owner| owner.is_live)?.metadata["vm"].as_str()
}

impl Moment {
    /// Finds the writers of those of the volumes that exist, and lets their guests write what they have cached.
    pub async fn prepare(sessions: &Sessions, known: &Known, names: &BTreeSet<String>) -> anyhow::Result<Self> {
        // In this order, the view has no host that an entry of the catalogue has superseded.
        known.renew().await?;
        let newest = known.newest();
        let view = reader::read_current_over(sessions).await?;
        let mut volumes = newest.catalogue.volumes.clone();
        let listed: usize = volumes.values().map(|volume| volume.snapshots.0.len()).sum();
        volumes.retain(|name, _| names.contains(name));
        ensure!(listed + volumes.len() <= MAX_LISTED, TransferError::TooManySnapshots(listed));
        // The snapshot of a single volume is atomic by itself.
        let needs_holds = volumes.values().filter_map(holder).count() > 1;
        let (mut writers, mut unreachable) = (BTreeMap::new(), BTreeSet::new());
        for volume in volumes.values() {
            let Some(name) = holder(volume) else { continue };
            let vm = view.vms.get(name).cloned().unwrap_or_default();
            if let Some(runner) = vm.runner() {
                writers.insert(name.to_owned(), runner.control.clone());
            } else if needs_holds && vm.replicas.iter().any(|replica| replica.state != Phase::Waiting) {
                bail!(Spoiled(format!("no host runs `{name}` at the moment")));
            } else if needs_holds && users::ask(&newest.catalogue, volume).await == Use::Used {
                unreachable.insert(name.split('/').next().unwrap_or_default().to_owned());
            }
        }
        let syncs = Vec::from_iter(writers.iter().map(|(vm, address)| stop::sync(Port::of(vm, address))));
        join_all(syncs).await;
        writers.retain(|_, _| needs_holds);
        Ok(Moment { volumes, writers, unreachable })
    }

    pub fn volumes(&self) -> BTreeMap<String, SavedVolume> {
        self.volumes.iter().map(|(name, volume)| (name.clone(), SavedVolume::of(volume))).collect()
    }

    /// Makes the volumes' parts of a snapshot, and sets its time.
    pub async fn save(&self, known: &Known, snapshot: &mut Snapshot) -> anyhow::Result<()> {
        let opened = Vec::from_iter(self.volumes.values().map(|it| ChainVolume::open(known.clone(), it.number, None)));
        let clients: io::Result<Vec<ChainVolume>> = join_all(opened).await.into_iter().collect();
        let clients = clients.map_err(|error| Spoiled(format!("cannot open a volume: {error}")))?;
        snapshot.unheld.clone_from(&self.unreachable);
        let begun = Vec::from_iter(self.writers.iter().map(|(vm, address)| Hold::begin(Port::of(vm, address))));
        let (begun, mut holds) = (join_all(begun).await, Vec::new());
        for (vm, hold) in self.writers.keys().zip(begun) {
            match hold {
                Ok(hold) => holds.push(hold),
                Err(error) => bail!(Spoiled(format!("cannot hold the writes of `{vm}`: {error}"))),
            }
        }
        snapshot.time_ms = now_ms();
        let made = Vec::from_iter(clients.iter().map(|client| client.snapshot(&snapshot.name)));
        let made = join_all(made).await;
        let ended = join_all(holds.into_iter().map(Hold::end)).await;
        known.renew().await?;
        let newest = known.newest();
        let entry = |it: &VolumeRecord| (it.number, it.size, it.owner.as_ref().map(|owner| owner.number));
        for ((name, before), made) in self.volumes.iter().zip(made) {
            let is_fenced = made.as_ref().is_err_and(|error| matches!(refusal(error), Some(Refusal::Generation(_))));
            if is_fenced || newest.catalogue.volumes.get(name).map(entry) != Some(entry(before)) {
                bail!(Spoiled(format!("the volume `{name}` has changed its host or its size meanwhile")));
            }
            made.with_context(|| format!("volume `{name}`"))?;
        }
        let ended: Result<(), HoldError> = ended.into_iter().collect();
        Ok(ended.map_err(|error| Spoiled(format!("the writes were not held to the end: {error}")))?)
    }
}
