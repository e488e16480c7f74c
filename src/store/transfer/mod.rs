//! Copies a volume to a raw image, and a raw image to a new volume. Neither has its name before it is whole.
//!
//! | module | what it does |
//! | --- | --- |
//! | `checksum` | detects a damaged image |
//! | `image` | reads the data of a snapshot, a file or a pipe, without the zeros |
//! | `output` | writes an image to a file or a pipe |
//! | `import` | writes an image to a new volume |
//! | `scratch` | names the snapshot and the volume that a transfer needs for a while |

mod checksum;
mod image;
mod import;
mod output;
mod scratch;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::catalogue::{CatalogueError, Known};
use crate::chain::message::Refusal;
use crate::chain::snapshots::{Snapshot, SnapshotError};
use crate::client::{ChainVolume, refusal};
use crate::volume::Volume as _;
pub use image::Image;
pub use import::Check;
pub use output::Output;
use scratch::Scratch;

/// The most snapshots of all volumes. The arbiter holds them in one value with the chains and the logs, and ensembles
/// take at most 1 MiB: beyond that, no chain could change any more.
pub const MAX_LISTED: usize = 2000;
/// How long the head of a chain may take to list a snapshot in the catalogue.
const LISTING_TIME: Duration = Duration::from_secs(60);
/// The time between two looks at the catalogue.
const CATALOGUE_PAUSE: Duration = Duration::from_millis(100);
/// A volume may grow by itself while its snapshot is made.
const SNAPSHOT_ATTEMPTS: usize = 4;
/// How long the removal of a snapshot or a volume may take.
const REMOVAL_TIME: Duration = Duration::from_secs(20);

/// Why a transfer has failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The catalogue cannot be read, or does not allow it.
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    /// The snapshot is not there.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The volume cannot be opened.
    #[error("no storage node of the volume answers")]
    Silent(#[source] io::Error),
    /// The nodes have refused a request, or have not answered it.
    #[error(transparent)]
    Volume(io::Error),
    /// The catalogue has no room for another snapshot.
    #[error("the volumes have {0} snapshots together: delete some first")]
    TooManySnapshots(usize),
    /// The volume has grown while its snapshot was made.
    #[error("`{0}` was resized meanwhile: make the snapshot again")]
    Resized(String),
    /// The file to import cannot be opened.
    #[error("cannot open {}", .0.display())]
    Open(PathBuf, #[source] io::Error),
    /// The source has failed.
    #[error("cannot read the image")]
    Read(#[source] io::Error),
    /// The file or the pipe has failed.
    #[error("cannot write the image")]
    Write(#[source] io::Error),
    /// The image does not have the checksum that was recorded for it.
    #[error("the image is damaged: its checksum is wrong")]
    Damaged,
    /// The image has no bytes.
    #[error("the image is empty")]
    Empty,
    /// The image does not end with a whole sector.
    #[error("the image has {0} bytes, which are no whole sectors: it is cut off, compressed, or not a raw image")]
    Sectors(u64),
    /// The image is shorter than its file system.
    #[error("the image is cut off: it has {size} bytes, and its file system has {needed}")]
    CutOff {
        /// The size of the image, bytes.
        size: u64,
        /// That of its file system.
        needed: u64,
    },
    /// The image begins like a file of another format.
    #[error("the image has the format {0}: convert it to a raw image first")]
    NotRaw(&'static str),
    /// This snapshot or volume of the transfer could not be removed.
    #[error("`{0}` is left behind: remove it with `lockstep volume delete {0}`")]
    Left(String, #[source] Box<TransferError>),
}

/// One export, import or clone. Its calls may be cancelled. [`end`](Self::end) must follow in any case.
pub struct Transfer {
    known: Known,
    scratch: Scratch,
    /// The volume of which it may have made a snapshot.
    source: Option<String>,
    /// Follows the catalogue, because nodes may move during a long transfer.
    _following: tokio::task::JoinSet<()>,
}

impl Transfer {
    /// Begins a transfer. First it removes what transfers of killed processes on this computer have left.
    pub async fn begin(known: Known) -> Self {
        let mut following = tokio::task::JoinSet::new();
        following.spawn(known.clone().follow(10 * CATALOGUE_PAUSE));
        let transfer = Transfer { known, scratch: Scratch::new(), source: None, _following: following };
        for (volume, snapshot) in transfer.scratch.abandoned(&transfer.known.newest().catalogue) {
            if let Err(error) = transfer.remove(&volume, snapshot.as_deref()).await {
                tracing::warn!(error = &error as &dyn std::error::Error, "an earlier transfer was killed");
            }
        }
        transfer
    }

    /// The image of `VOLUME@SNAPSHOT`, or of a `VOLUME` as it is now.
    pub async fn read(&mut self, name: &str) -> Result<Image, TransferError> {
        let (volume, snapshot) = match name.split_once('@') {
            Some((volume, snapshot)) => {
                let found = self.listed(volume, snapshot)?;
                (volume, found.ok_or_else(|| SnapshotError::Missing(name.into()))?)
            }
            None => (name, self.take_snapshot(name).await?),
        };
        Ok(Image::of_snapshot(open(&self.known, volume).await?, snapshot))
    }

    fn listed(&self, volume: &str, snapshot: &str) -> Result<Option<Snapshot>, CatalogueError> {
        Ok(self.known.newest().catalogue.volume(volume)?.snapshots.0.get(snapshot).copied())
    }

    async fn take_snapshot(&mut self, volume: &str) -> Result<Snapshot, TransferError> {
        let (name, client) = (self.scratch.snapshot(), open(&self.known, volume).await?);
        self.source = Some(volume.into());
        make_snapshot_with(client, &self.known, volume, &name).await?;
        let listed = async {
            loop {
                if let Some(snapshot) = self.listed(volume, &name)? {
                    return Ok(snapshot);
                }
                sleep(CATALOGUE_PAUSE).await;
                self.known.renew().await?;
            }
        };
        timeout(LISTING_TIME, listed).await.map_err(|late| TransferError::Volume(late.into()))?
    }

    /// Removes the snapshot that this transfer has made, and a volume that it has not completed.
    pub async fn end(self) -> Result<(), TransferError> {
        let volume = self.remove(&self.scratch.volume(), None).await;
        match &self.source {
            Some(source) => self.remove(source, Some(&self.scratch.snapshot())).await.and(volume),
            None => volume,
        }
    }

    /// Removes a volume or one of its snapshots, if it is there.
    async fn remove(&self, volume: &str, snapshot: Option<&str>) -> Result<(), TransferError> {
        let removal = async {
            let name = volume.to_owned();
            let Some(snapshot) = snapshot else {
                return Ok(self.known.change(move |new| new.catalogue.delete(&name)).await?);
            };
            match open(&self.known, volume).await?.delete_snapshot(snapshot).await {
                Err(error) if !matches!(refusal(&error), Some(Refusal::Snapshot(SnapshotError::Missing(_)))) => {
                    return Err(TransferError::Volume(error));
                }
                Ok(()) | Err(_) => {}
            }
            while self.listed(volume, snapshot)?.is_some() {
                sleep(CATALOGUE_PAUSE).await;
                self.known.renew().await?;
            }
            Ok(())
        };
        match timeout(REMOVAL_TIME, removal).await.unwrap_or_else(|late| Err(TransferError::Silent(late.into()))) {
            Ok(()) | Err(TransferError::Catalogue(CatalogueError::NoVolume(_))) => Ok(()),
            Err(error) => {
                let name = snapshot.map_or_else(|| volume.into(), |snapshot| format!("{volume}@{snapshot}"));
                Err(TransferError::Left(name, Box::new(error)))
            }
        }
    }
}

/// Opens a volume for whatever generation has it.
async fn open(known: &Known, name: &str) -> Result<ChainVolume, TransferError> {
    let number = known.newest().catalogue.volume(name)?.number;
    ChainVolume::open(known.clone(), number, None).await.map_err(TransferError::Silent)
}

/// Keeps a volume as it is now. The catalogue lists the snapshot a moment later.
pub async fn make_snapshot(known: &Known, volume: &str, snapshot: &str) -> Result<(), TransferError> {
    make_snapshot_with(open(known, volume).await?, known, volume, snapshot).await
}

async fn make_snapshot_with(
    mut client: ChainVolume,
    known: &Known,
    volume: &str,
    snapshot: &str,
) -> Result<(), TransferError> {
    let listed: usize = known.newest().catalogue.volumes.values().map(|volume| volume.snapshots.0.len()).sum();
    if listed >= MAX_LISTED {
        return Err(TransferError::TooManySnapshots(listed));
    }
    for _ in 0..SNAPSHOT_ATTEMPTS {
        client.snapshot(snapshot).await.map_err(TransferError::Volume)?;
        known.renew().await?;
        if known.newest().catalogue.volume(volume)?.size == client.size() {
            return Ok(());
        }
        // The snapshot has the size that the volume had before, and its file system may be larger.
        client.delete_snapshot(snapshot).await.map_err(TransferError::Volume)?;
        client = open(known, volume).await?;
    }
    Err(TransferError::Resized(volume.into()))
}
