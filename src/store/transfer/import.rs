//! Writes an image to a new volume, which has another name until all of it is stable.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;

use super::{Image, Transfer, TransferError, open};
use crate::catalogue::CatalogueError;
use crate::chain::config::NodeId;
use crate::chain::storage::BLOCK_BYTES;
use crate::client::ChainVolume;
use crate::volume::Volume;
use crate::wire::MAX_DATA;

/// How many writes are under way at a time.
const WRITES: usize = 32;
/// A volume cannot shrink, so that of a pipe grows with the data. Each step takes a new epoch of its chain, so up to
/// this many chunks of [`MAX_DATA`] bytes are collected for one.
const COLLECTED: usize = (128 << 20) / MAX_DATA as usize;
const SECTOR_BYTES: u64 = 512;
/// How files begin that people mistake for raw images.
const FORMATS: [(&str, &[u8]); 4] =
    [("qcow2", b"QFI\xfb"), ("gzip", b"\x1f\x8b\x08"), ("zstd", b"\x28\xb5\x2f\xfd"), ("xz", b"\xfd7zXZ\0")];

/// Whether an import looks at what the image holds. A guest can write anything to its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// It refuses an image that is not raw, or is cut off, as a pipe is whose writer has failed.
    Content,
    /// It takes any bytes.
    Nothing,
}

/// The size that an image which begins with these bytes must have: that of its ext4 file system, or 0.
fn needed_size(head: &[u8]) -> Result<u64, TransferError> {
    const MAGIC: u32 = 0xef53;
    const IS_64_BIT: u32 = 0x80;
    let field = |at: usize| head.get(1024 + at..).and_then(<[u8]>::first_chunk).map_or(0, |it| u32::from_le_bytes(*it));
    if field(0x38) & 0xffff != MAGIC {
        let format = FORMATS.iter().find(|(_, magic)| head.starts_with(magic));
        return format.map_or(Ok(0), |(name, _)| Err(TransferError::NotRaw(name)));
    }
    let high = if field(0x60) & IS_64_BIT == 0 { 0 } else { field(0x150) };
    let (blocks, block_bytes) = (u64::from(high) << 32 | u64::from(field(0x04)), 1024 << field(0x18).min(6));
    Ok(blocks.checked_mul(block_bytes).filter(|size| *size <= i64::MAX as u64).unwrap_or(0))
}

/// The volume while it is written.
struct Incomplete<'a> {
    transfer: &'a Transfer,
    nodes: &'a [NodeId],
    /// `None`: it is not created yet.
    client: Option<Arc<ChainVolume>>,
    size: u64,
    writes: JoinSet<io::Result<()>>,
}

impl Incomplete<'_> {
    /// Creates or enlarges the volume, so that it has at least this size.
    async fn provide(&mut self, size: u64) -> Result<Arc<ChainVolume>, TransferError> {
        let (known, size) = (&self.transfer.known, size.next_multiple_of(BLOCK_BYTES));
        if size > self.size {
            let (name, nodes, is_new) = (self.transfer.scratch.volume(), self.nodes.to_vec(), self.size == 0);
            let change = known.change(move |new| match is_new {
                true => new.catalogue.create(&name, size, &nodes),
                false => new.catalogue.resize(&name, size),
            });
            change.await?;
            self.size = size;
        }
        let client = match self.client.take() {
            Some(client) => client,
            None => Arc::new(open(known, &self.transfer.scratch.volume()).await?),
        };
        Ok(self.client.insert(client).clone())
    }

    /// Begins these writes, in a volume of at least this size.
    async fn write(&mut self, size: u64, writes: Vec<(u64, Bytes)>) -> Result<Arc<ChainVolume>, TransferError> {
        let client = self.provide(size).await?;
        for (at, data) in writes {
            self.wait_until(WRITES - 1).await?;
            let client = client.clone();
            self.writes.spawn(async move { client.write(at, data, false).await });
        }
        Ok(client)
    }

    /// Waits until at most so many writes are under way.
    async fn wait_until(&mut self, most: usize) -> Result<(), TransferError> {
        while self.writes.len() > most
            && let Some(written) = self.writes.join_next().await
        {
            written.expect("a write does not panic").map_err(TransferError::Volume)?;
        }
        Ok(())
    }
}

impl Transfer {
    /// Checks that these nodes can get a new volume with this name.
    pub fn may_create(&self, name: &str, nodes: &[NodeId]) -> Result<(), CatalogueError> {
        self.known.newest().catalogue.clone().create(name, BLOCK_BYTES, nodes)
    }

    /// Makes a new volume on these nodes from an image. Its size is that of the image, rounded up to whole blocks.
    pub async fn write(
        &self,
        mut image: Image,
        name: &str,
        nodes: &[NodeId],
        check: Check,
    ) -> Result<(), TransferError> {
        self.may_create(name, nodes)?;
        let mut next = image.next().await?;
        let needed = match (&next, check) {
            (Some((0, head)), Check::Content) => needed_size(head)?,
            (Some(_) | None, Check::Content | Check::Nothing) => 0,
        };
        let mut volume = Incomplete { transfer: self, nodes, client: None, size: 0, writes: JoinSet::new() };
        let (mut collected, mut chunks) = (Vec::new(), BTreeSet::new());
        while let Some((at, data)) = next {
            collected.push((at, data));
            chunks.insert(at / u64::from(MAX_DATA));
            let size = image.size.max(needed);
            if size <= volume.size || chunks.len() >= COLLECTED {
                chunks.clear();
                volume.write(size, std::mem::take(&mut collected)).await?;
            }
            next = image.next().await?;
        }
        match image.size {
            0 => return Err(TransferError::Empty),
            size if size < needed => return Err(TransferError::CutOff { size, needed }),
            size if check == Check::Content && !size.is_multiple_of(SECTOR_BYTES) => {
                return Err(TransferError::Sectors(size));
            }
            _ => {}
        }
        let client = volume.write(image.size, collected).await?;
        volume.wait_until(0).await?;
        client.flush().await.map_err(TransferError::Volume)?;
        let (incomplete, name) = (self.scratch.volume(), name.to_owned());
        Ok(self.known.change(move |new| new.catalogue.rename(&incomplete, &name)).await?)
    }
}
