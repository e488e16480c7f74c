//! Fences several volumes as one disk. Each keeps its own entry in the catalogue, so they can be used apart later.

use std::io;
use std::sync::{Arc, Mutex};

use lockstep_store::catalogue::{Known, Writer};
use lockstep_store::machine_log::client::Progress;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::layers::Layers;
use super::{Volume, lock};
use crate::disk::fence::{Fencing, Right};
use crate::disk::metadata::{ImageMetadata, MetadataError};

/// A volume behind the first one.
pub struct Other {
    pub volume: Arc<Volume>,
    /// Its own metadata, which tells it from other volumes.
    pub metadata: ImageMetadata,
    /// The number of the entry that this host saw last.
    pub seen: Mutex<u64>,
}

/// The volumes of a disk. The first one's entry stands for the disk.
pub struct Several {
    pub first: Arc<Volume>,
    pub others: Vec<Other>,
}

impl Several {
    fn all(&self) -> impl Iterator<Item = &Arc<Volume>> {
        std::iter::once(&self.first).chain(self.others.iter().map(|other| &other.volume))
    }
}

impl Right for Vec<Arc<dyn Right>> {
    fn holds(&self) -> io::Result<bool> {
        self.iter().try_fold(true, |all, right| Ok(all && right.holds()?))
    }
}

impl Fencing for Several {
    fn newest(&self) -> Result<Option<(u64, ImageMetadata)>, MetadataError> {
        self.first.newest()
    }

    /// Two hosts that take the volumes at the same time agree on each of them that the later generation wins. The disk
    /// changes only when this host has all.
    fn take(&self, metadata: &ImageMetadata, seen: u64) -> Result<Result<(u64, Arc<dyn Right>), u64>, MetadataError> {
        let (number, right) = match self.first.take(metadata, seen)? {
            Ok(taken) => taken,
            Err(generation) => return Ok(Err(generation)),
        };
        let mut rights = vec![right];
        for other in &self.others {
            let ImageMetadata { disk, contents, .. } = other.metadata.clone();
            let mut seen = lock(&other.seen);
            match other.volume.take(&ImageMetadata { disk, contents, ..metadata.clone() }, *seen)? {
                Ok((number, right)) => {
                    *seen = number;
                    rights.push(right);
                }
                Err(generation) => return Ok(Err(generation)),
            }
        }
        Ok(Ok((number, Arc::new(rights))))
    }

    fn begin_restore(&self) -> Option<Writer> {
        self.first.begin_restore().or_else(|| self.others.iter().find_map(|other| other.volume.begin_restore()))
    }

    fn volumes(&self) -> Vec<u64> {
        self.all().map(|volume| volume.number).collect()
    }

    fn store(&self) -> Option<(Known, Handle)> {
        Some((self.first.known.clone(), self.first.calls.runtime()))
    }

    fn follow_log(&self, log: u64, progress: &watch::Receiver<Progress>) {
        self.all().for_each(|volume| volume.follow_log(log, progress));
    }
}

/// Named volumes, and the hidden one behind them.
pub(super) struct WithLayers {
    pub named: Several,
    pub layers: Arc<Layers>,
}

impl Fencing for WithLayers {
    fn newest(&self) -> Result<Option<(u64, ImageMetadata)>, MetadataError> {
        self.named.newest()
    }

    fn take(&self, metadata: &ImageMetadata, seen: u64) -> Result<Result<(u64, Arc<dyn Right>), u64>, MetadataError> {
        let (number, right) = match self.named.take(metadata, seen)? {
            Ok(taken) => taken,
            Err(generation) => return Ok(Err(generation)),
        };
        Ok(self.layers.take(metadata, seen)?.map(|(_, own)| (number, Arc::new(vec![right, own]) as Arc<dyn Right>)))
    }

    fn begin_restore(&self) -> Option<Writer> {
        self.named.begin_restore()
    }

    fn volumes(&self) -> Vec<u64> {
        self.named.volumes()
    }

    fn store(&self) -> Option<(Known, Handle)> {
        self.named.store()
    }

    fn follow_log(&self, log: u64, progress: &watch::Receiver<Progress>) {
        self.named.follow_log(log, progress);
        self.layers.follow_log(log, progress);
    }
}
