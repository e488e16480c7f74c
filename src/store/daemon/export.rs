//! A volume as NBD clients get it. When a virtual machine opens the volume, the changes that they have under way fail.
//! While the machine has it, they may only read. A snapshot is an export of its own, which can only be read.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use bytes::Bytes;
use tokio::sync::{Mutex, watch};

use crate::catalogue::{Known, Numbered};
use crate::chain::message::{Consistency, Refusal};
use crate::chain::storage::{BLOCK_BYTES, Version};
use crate::client::{ChainVolume, LocalNode, refusal};
use crate::nbd::handshake::Exports;
use crate::volume::{Extent, Volume};

/// See the module.
pub struct Export {
    number: u64,
    size: u64,
    /// The record that has made the snapshot which clients read. `None`: they use the volume itself.
    snapshot: Option<Version>,
    local: LocalNode,
    known: Known,
    /// Reads for whatever generation has the volume.
    reader: Client,
    /// Changes the volume while no virtual machine has it.
    writer: Client,
    /// Counts the changes that were completed without being stable.
    unstable: AtomicU64,
    /// How many of them a flush has covered.
    flushed: AtomicU64,
}

type Client = Mutex<Option<Arc<ChainVolume>>>;

/// Offers the volumes of the newest catalogue, and their snapshots as `VOLUME@SNAPSHOT`.
pub fn renew(exports: &watch::Sender<Arc<Exports<Export>>>, local: &LocalNode, known: &Known, newest: &Numbered) {
    let old = exports.borrow().clone();
    let offered = newest.catalogue.volumes.iter().flat_map(|(name, volume)| {
        let snapshots = volume.snapshots.0.iter().map(move |(snapshot, kept)| {
            (format!("{name}@{snapshot}"), (volume.number, kept.blocks * BLOCK_BYTES, Some(kept.version)))
        });
        [(name.clone(), (volume.number, volume.size, None))].into_iter().chain(snapshots)
    });
    let exports_now = offered.map(|(name, (number, size, snapshot))| {
        let same =
            old.get(&name).filter(|export| (export.number, export.size, export.snapshot) == (number, size, snapshot));
        let export = same.cloned().unwrap_or_else(|| {
            let (reader, writer, unstable, flushed) = Default::default();
            let (local, known) = (local.clone(), known.clone());
            Arc::new(Export { number, size, snapshot, local, known, reader, writer, unstable, flushed })
        });
        (name, export)
    });
    exports.send_replace(Arc::new(exports_now.collect()));
}

/// Closes the connections that the exports of a volume keep between requests, if a virtual machine has that volume.
pub fn disconnect(exports: &Exports<Export>, number: u64) {
    for export in exports.values().filter(|export| export.number == number && export.free_generation().is_none()) {
        for mut client in [&export.reader, &export.writer].into_iter().filter_map(|client| client.try_lock().ok()) {
            *client = None;
        }
    }
}

impl Export {
    /// The generation for which clients may change the volume. `None`: a virtual machine has it, or this is a snapshot.
    fn free_generation(&self) -> Option<u64> {
        if self.snapshot.is_some() {
            return None;
        }
        let newest = self.known.newest();
        let volume = newest.catalogue.numbered(self.number);
        match volume.and_then(|volume| volume.owner.as_ref()) {
            Some(owner) => (!owner.is_live).then_some(owner.number),
            None => Some(0),
        }
    }

    /// Makes a request that changes nothing, for whatever generation has the volume.
    async fn look<T, F: Future<Output = io::Result<T>>>(
        &self,
        request: impl Fn(Arc<ChainVolume>) -> F,
    ) -> io::Result<T> {
        loop {
            match request(self.open(&self.reader, None).await?).await {
                // A virtual machine has opened the volume since this client was opened, or the chain has forgotten this
                // client, which has changed nothing. The next one is new.
                Err(error) if matches!(refusal(&error), Some(Refusal::Generation(_) | Refusal::Lost { .. })) => {}
                result => return result,
            }
        }
    }

    /// This node's catalogue may be old. If a virtual machine has taken the volume since, the generation is too, and
    /// the chain refuses it.
    async fn writer(&self) -> io::Result<Arc<ChainVolume>> {
        let number = self.number;
        if self.snapshot.is_none() && self.known.newest().catalogue.must_record_nbd(number) {
            let record = self.known.change(move |new| {
                new.catalogue.record_nbd(number);
                Ok(())
            });
            record.await.map_err(io::Error::other)?;
        }
        let generation = self.free_generation().ok_or(io::ErrorKind::PermissionDenied)?;
        self.open(&self.writer, Some(generation)).await
    }

    /// Makes a change.
    async fn change<F: Future<Output = io::Result<()>>>(
        &self,
        stable: bool,
        request: impl Fn(Arc<ChainVolume>) -> F,
    ) -> io::Result<()> {
        match request(self.writer().await?).await {
            Err(error) if self.is_only_forgotten(&error) => request(self.writer().await?).await?,
            result => result?,
        }
        self.unstable.fetch_add(u64::from(!stable), SeqCst);
        Ok(())
    }

    /// Whether the chain has forgotten the writer, which was idle for long, and no change of it can be lost.
    fn is_only_forgotten(&self, error: &io::Error) -> bool {
        matches!(refusal(error), Some(Refusal::Lost { newest: 0, .. }))
            && self.flushed.load(SeqCst) == self.unstable.load(SeqCst)
    }

    /// Only the client that has made changes learns that they were lost.
    async fn flush_as_writer(&self) -> io::Result<()> {
        let writer = self.writer.lock().await.clone();
        if let Some(writer) = writer.filter(|writer| !writer.has_ended()) {
            match writer.flush().await {
                // The claim of the later generation was flushed, with all changes before it.
                Err(error) if matches!(refusal(&error), Some(Refusal::Generation(_))) => {}
                Err(error) if self.is_only_forgotten(&error) => {}
                result => return result,
            }
        }
        self.look(|volume| async move { volume.flush().await }).await
    }

    async fn open(&self, client: &Client, generation: Option<u64>) -> io::Result<Arc<ChainVolume>> {
        let mut client = client.lock().await;
        // A client does not learn that its generation is over before one of its requests fails.
        let is_current = |client: &ChainVolume| generation.is_none_or(|wanted| wanted == client.generation());
        if let Some(client) = client.as_ref().filter(|client| is_current(client) && !client.has_ended()) {
            return Ok(client.clone());
        }
        let opened = Arc::new(
            ChainVolume::open_near(Some(self.local.clone()), self.known.clone(), self.number, generation).await?,
        );
        *client = Some(opened.clone());
        Ok(opened)
    }
}

impl Volume for Export {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_only(&self) -> bool {
        self.free_generation().is_none()
    }

    async fn read(&self, at: u64, length: u32) -> io::Result<Bytes> {
        let consistency = self.snapshot.map_or(Consistency::Strong, Consistency::Snapshot);
        self.look(|volume| async move { volume.read_as(at, length, consistency).await }).await
    }

    async fn extents(&self, at: u64, length: u64) -> io::Result<Vec<Extent>> {
        let consistency = self.snapshot.map_or(Consistency::Strong, Consistency::Snapshot);
        self.look(|volume| async move { volume.extents_as(at, length, consistency).await }).await
    }

    async fn write(&self, at: u64, data: Bytes, stable: bool) -> io::Result<()> {
        let data = &data;
        self.change(stable, |volume| async move { volume.write(at, data.clone(), stable).await }).await
    }

    async fn clear(&self, at: u64, length: u64, may_free: bool, stable: bool) -> io::Result<()> {
        self.change(stable, |volume| async move { volume.clear(at, length, may_free, stable).await }).await
    }

    async fn flush(&self) -> io::Result<()> {
        if self.snapshot.is_some() {
            return Ok(());
        }
        let unstable = self.unstable.load(SeqCst);
        self.flush_as_writer().await?;
        self.flushed.fetch_max(unstable, SeqCst);
        Ok(())
    }
}
