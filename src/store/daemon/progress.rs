//! Finds out whether this node's disk was restored from an earlier image.
//!
//! The disk has a counter, which the node raises at each start and after it has stored something. It goes to the disk
//! first, and then to the arbiter as the node's [mark](crate::marks). So a disk with a lower counter than its mark has
//! gone back, however far the node may lag. It has forgotten what it acknowledged, and is no witness until it has caught
//! up:
//!
//! - It leaves each chain that has another complete member, so that the volume does not start from its copy.
//! - It counts in no read quorum of a machine log ([`Node::go_back`](crate::machine_log::node::Node::go_back)).

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::Shared;
use crate::catalogue::{CatalogueError, Known, VolumeRecord};
use crate::chain::config::NodeId;
use crate::chain::storage::Version;
use crate::machine_log::server::Logs;
use crate::marks::{Marks, NODE_EPOCH};

/// The name of the file. It is beside the node's identity, and is replaced with it.
const FILE: &str = "progress.json";

/// The contents of the file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Stored {
    counter: u64,
    /// The numbers of the logs and volumes in which the node has not caught up since its disk went back.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    forgotten: BTreeSet<u64>,
}

/// See the module.
pub(super) struct DiskProgress {
    directory: PathBuf,
    identity: u64,
    stored: Stored,
    has_gone_back: bool,
    /// The marks of the forgotten volumes.
    forgotten_volumes: Marks,
}

impl DiskProgress {
    /// Compares the counter in the `directory` of the logs with the arbiter's, and tells `logs` what they have forgotten.
    /// No request may have been served yet.
    pub async fn check(known: &Known, me: NodeId, directory: PathBuf, logs: &Logs) -> Result<Self, CatalogueError> {
        let (marks, identity, path) = (known.held_marks().await?, logs.identity(), directory.join(FILE));
        // An unreadable counter proves no progress.
        let read = move || serde_json::from_slice::<Stored>(&fs::read(path).ok()?).ok();
        let mut stored = spawn_blocking(read).await.expect("reading does not panic").unwrap_or_default();
        let mark = |of: u64| marks.get(&of).copied().unwrap_or_default();
        let has_gone_back = stored.counter < mark(identity.0).number;

        let newest = known.newest();
        let own_logs = newest.catalogue.logs.values();
        let own_logs = own_logs.filter(|log| log.configuration.members().any(|it| it.node.shares_disk(identity)));
        let own_volumes = newest.catalogue.volumes.values().filter(|volume| volume.nodes.contains(&me));
        if has_gone_back {
            tracing::warn!("the disk of node {me} is an earlier image: it counts for no quorum until it has caught up");
            stored.counter = mark(identity.0).number;
            stored.forgotten.extend(own_logs.clone().map(|log| log.number));
            let left = own_volumes.clone().filter(|volume| has_other_copy(volume, me));
            stored.forgotten.extend(left.map(|volume| volume.number));
        }
        let forgotten_logs = own_logs.filter(|log| stored.forgotten.contains(&log.number));
        logs.set_forgotten(forgotten_logs.map(|log| (log.number, log.configuration.token())).collect());
        let forgotten_volumes = own_volumes.filter(|volume| stored.forgotten.contains(&volume.number));
        let forgotten_volumes = forgotten_volumes.map(|volume| (volume.number, mark(volume.number))).collect();
        Ok(DiskProgress { directory, identity: identity.0, stored, has_gone_back, forgotten_volumes })
    }

    /// Whether this start has found an earlier image. The node must leave its chains before the counter
    /// [advances](Self::advance).
    pub fn has_gone_back(&self) -> bool {
        self.has_gone_back
    }

    /// The marks of the volumes whose chains the node has left because its disk went back, and not yet joined again.
    pub fn forgotten_volumes(&self) -> Marks {
        self.forgotten_volumes.clone()
    }

    /// Raises the counter, and returns the node's new mark. `None`: the disk does not take it now.
    pub async fn advance(&mut self) -> Option<(u64, Version)> {
        self.stored.counter += 1;
        self.store().await.then_some((self.identity, Version { epoch: NODE_EPOCH, number: self.stored.counter }))
    }

    /// Drops the logs and volumes in which the node has caught up, and those that it keeps no more.
    pub async fn note_caught_up(&mut self, shared: &Shared) {
        if self.stored.forgotten.is_empty() {
            return;
        }
        let (newest, before) = (shared.known.newest(), self.stored.forgotten.len());
        let is_outside = |volume: &VolumeRecord| {
            volume.nodes.contains(&shared.me) && !volume.chain.member(shared.me).is_some_and(|own| own.complete)
        };
        self.stored.forgotten.retain(|number| match newest.catalogue.log(*number) {
            Ok(_) => shared.logs.has_forgotten(*number),
            Err(_) => newest.catalogue.volumes.values().any(|volume| volume.number == *number && is_outside(volume)),
        });
        if self.stored.forgotten.len() < before {
            // If this fails, the node only has to catch up once more after a restart.
            self.store().await;
        }
    }

    async fn store(&self) -> bool {
        let (directory, stored) = (self.directory.clone(), self.stored.clone());
        let written = spawn_blocking(move || replace(&directory, &stored)).await.expect("writing does not panic");
        // The node reports a full or failing disk by itself.
        written.inspect_err(|error| tracing::debug!(%error, "the node's progress is not stored")).is_ok()
    }
}

/// Whether a node other than this one has the whole volume.
pub(super) fn has_other_copy(volume: &VolumeRecord, node: NodeId) -> bool {
    volume.chain.members.iter().any(|other| other.complete && other.node != node)
}

fn replace(directory: &Path, stored: &Stored) -> io::Result<()> {
    let path = directory.join(FILE);
    let unfinished = path.with_extension("new");
    let mut file = File::create(&unfinished)?;
    file.write_all(&serde_json::to_vec(stored)?)?;
    file.sync_all()?;
    fs::rename(&unfinished, &path)?;
    File::open(directory)?.sync_all()
}
