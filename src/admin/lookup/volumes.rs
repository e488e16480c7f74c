//! Finds a volume. Where a cluster is configured, a name always means one of the cluster.

use std::path::PathBuf;

use anyhow::bail;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_operations::volumes::Local;
use lockstep_store::catalogue::Known;

use super::{Scope, services};

/// Where a volume is.
#[derive(Clone, Debug)]
pub enum VolumeHome {
    /// On the storage nodes that this arbiter knows.
    Nodes(ArbiterUri),
    /// In this file, for `run`.
    File(PathBuf),
}

impl Scope {
    /// The arbiter of the storage nodes: the cluster's, or else that of Compose on this machine.
    pub async fn storage(&self) -> anyhow::Result<Option<ArbiterUri>> {
        match &self.cluster {
            Some(arbiter) => Ok(Some(arbiter.clone())),
            None => services::arbiter(true).await,
        }
    }

    /// The arbiter of the storage nodes, even if Compose has never run here.
    pub async fn new_storage(&self) -> anyhow::Result<Option<ArbiterUri>> {
        match &self.cluster {
            Some(arbiter) => Ok(Some(arbiter.clone())),
            None => services::start().await,
        }
    }

    /// Finds the volume of `NAME` or `NAME@SNAPSHOT`.
    pub async fn find_volume(&self, word: &str) -> anyhow::Result<VolumeHome> {
        if let Some(arbiter) = &self.cluster {
            return Ok(VolumeHome::Nodes(arbiter.clone()));
        }
        let name = word.split_once('@').map_or(word, |(name, _)| name);
        let mut nodes = self.storage().await?;
        if let Some(arbiter) = &nodes {
            let known = Known::read(lockstep_arbiter::catalogue::open(arbiter)?).await?;
            nodes = nodes.filter(|_| known.newest().catalogue.volumes.contains_key(name));
        }
        // A file has no snapshots.
        match (nodes, Local::open()?.path(word).ok().filter(|path| path.exists())) {
            (Some(arbiter), None) => Ok(VolumeHome::Nodes(arbiter)),
            (None, Some(path)) => Ok(VolumeHome::File(path)),
            (Some(_), Some(_)) => bail!(
                "both `run` and Compose have a volume `{name}`: add --local for the first, or the --arbiter that \
                 `lockstep compose agent` prints for the second"
            ),
            (None, None) => bail!(
                "there is no volume `{word}` on this machine (lockstep volume list). For that of a cluster, use \
                 --arbiter URI or LOCKSTEP_ARBITER"
            ),
        }
    }
}
