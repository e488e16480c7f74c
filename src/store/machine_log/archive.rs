//! Keeps old snapshots of machines in an object store: a directory, or S3 and what is compatible with it.
//!
//! Below the name of its machine, each snapshot has two objects: its file, and the entries up to the next snapshot. So
//! any moment in between can be restored. The name of a file says all that is known about it:
//! `LOG-ENTRY-BATCH-SKIP-WALL-BYTES-XXH3.snapshot`.

use super::client::{Gone, LogAccess};
use super::snapshots::{ArchivedSnapshot, SnapshotError, SnapshotFile, SnapshotRecord};
use super::{Batch, Token};
use crate::wire::{FrameError, put, read};
use object_store::buffered::{BufReader, BufWriter};
use object_store::local::LocalFileSystem;
use object_store::path::Path as Location;
use object_store::{ObjectStore, ObjectStoreExt, parse_url_opts};
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::fs::File;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};
use url::Url;
use xxhash_rust::xxh3::Xxh3;

/// Bytes that are read at a time.
const PIECE_BYTES: usize = 256 << 10;
/// The ends of the names of the two objects.
const SNAPSHOT: &str = "snapshot";
const ENTRIES: &str = "entries";

/// An archive cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The text is no URL.
    #[error("`{0}` is not the URL of an archive, such as file:///DIRECTORY or s3://BUCKET/PATH")]
    Url(String, #[source] url::ParseError),
    /// The object store does not do it.
    #[error("the archive cannot be used")]
    Store(#[from] object_store::Error),
    /// An object or a file on this host cannot be read or written.
    #[error("cannot copy an object of the archive")]
    Copy(#[from] io::Error),
    /// The object is not what was archived.
    #[error("the archived snapshot before entry {0} is damaged")]
    Damaged(u64),
    /// The nodes do not have what is to be archived.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The same for entries.
    #[error(transparent)]
    Gone(#[from] Gone),
    /// The entries are not durable yet, or their nodes do not answer.
    #[error("no storage node has sent entry {0} yet")]
    Missing(u64),
}

/// An object store, and where in it the snapshots are.
#[derive(Clone, Debug)]
pub struct Archive {
    url: String,
    store: Arc<dyn ObjectStore>,
    base: Location,
}

impl Archive {
    /// The archive at a URL: `file:///DIRECTORY`, or `s3://BUCKET/PATH` if this program was built with the feature
    /// `s3`. The environment has the key and the address of an object store, such as `AWS_ACCESS_KEY_ID`.
    pub fn open(url: &str) -> Result<Self, ArchiveError> {
        let parsed = Url::parse(url).map_err(|error| ArchiveError::Url(url.into(), error))?;
        let directory = parsed.to_file_path().ok().filter(|_| parsed.scheme() == "file");
        let (store, base): (Arc<dyn ObjectStore>, _) = match directory {
            // A directory that does not exist may not be mounted.
            Some(path) => (Arc::new(LocalFileSystem::new_with_prefix(path)?.with_fsync(true)), Location::default()),
            None => {
                // The HTTP client has no algorithms of its own. An error means that the process has them already.
                #[cfg(feature = "s3")]
                #[allow(deprecated, reason = "the other implementation takes many times as long to build")]
                let _ = rustls::crypto::ring::default_provider().install_default();
                let variables = std::env::vars_os();
                let variables =
                    variables.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
                let (store, base) = parse_url_opts(&parsed, variables)?;
                (store.into(), base)
            }
        };
        Ok(Archive { url: url.into(), store, base })
    }

    /// Where it is.
    pub fn url(&self) -> &str {
        &self.url
    }

    fn location(&self, vm: &str, ArchivedSnapshot { log, file }: &ArchivedSnapshot, end: &str) -> Location {
        self.base.clone().join(vm).join(format!("{log:016x}-{}.{end}", file.name()))
    }

    /// The snapshots of a machine, oldest first. Some may be of earlier logs: the machine was booted anew since.
    pub async fn list(&self, vm: &str) -> Result<Vec<ArchivedSnapshot>, ArchiveError> {
        let listed = self.store.list_with_delimiter(Some(&self.base.clone().join(vm))).await?;
        let parse = |location: &Location| {
            let (log, name) = location.filename()?.strip_suffix(SNAPSHOT)?.strip_suffix('.')?.split_once('-')?;
            Some(ArchivedSnapshot { log: u64::from_str_radix(log, 16).ok()?, file: SnapshotFile::parse(name)? })
        };
        let mut found: Vec<_> = listed.objects.iter().filter_map(|object| parse(&object.location)).collect();
        found.sort_by_key(|snapshot| (snapshot.file.record.wall_ns, snapshot.file.record.entry));
        Ok(found)
    }

    /// Archives a snapshot, and the entries from there to the one after `last`. `scratch` is a file that is
    /// overwritten.
    pub async fn store(
        &self,
        vm: &str,
        access: &LogAccess,
        record: SnapshotRecord,
        last: u64,
        scratch: &Path,
    ) -> Result<(), ArchiveError> {
        access.fetch_snapshot(record.entry, scratch).await?;
        let (mut file, mut hash) = (File::open(scratch).await?, Xxh3::new());
        copy(&mut file, &mut hash, &mut tokio::io::sink()).await?;
        let snapshot = ArchivedSnapshot { log: access.log, file: SnapshotFile { record, checksum: hash.digest() } };
        // Whoever finds the snapshot also finds the entries.
        let mut entries = self.writer(vm, &snapshot, ENTRIES);
        if let Err(error) = copy_entries(access, record.entry, last, &mut entries).await {
            // What was sent takes space. If this fails, too, the object store removes it some day.
            let _ = entries.abort().await;
            return match error {
                // A node that was away may have such a snapshot. An error would keep all later ones on the nodes.
                ArchiveError::Gone(gone) => {
                    tracing::warn!(%gone, entry = record.entry, "a snapshot without its entries is not archived");
                    Ok(())
                }
                error => Err(error),
            };
        }
        entries.shutdown().await?;
        let mut writer = self.writer(vm, &snapshot, SNAPSHOT);
        tokio::io::copy(&mut File::open(scratch).await?, &mut writer).await?;
        Ok(writer.shutdown().await?)
    }

    fn writer(&self, vm: &str, snapshot: &ArchivedSnapshot, end: &str) -> BufWriter {
        BufWriter::new(self.store.clone(), self.location(vm, snapshot, end))
    }

    /// Copies a snapshot to the file `to`, and returns the entries after it.
    pub async fn fetch(
        &self,
        vm: &str,
        snapshot: &ArchivedSnapshot,
        to: &Path,
    ) -> Result<ArchivedEntries, ArchiveError> {
        let (mut reader, mut file) = (self.reader(vm, snapshot, SNAPSHOT).await?, File::create(to).await?);
        let mut hash = Xxh3::new();
        let bytes = copy(&mut reader, &mut hash, &mut file).await?;
        file.flush().await?;
        if (bytes, hash.digest()) != (snapshot.file.record.bytes, snapshot.file.checksum) {
            return Err(ArchiveError::Damaged(snapshot.file.record.entry));
        }
        Ok(ArchivedEntries(self.reader(vm, snapshot, ENTRIES).await?))
    }

    async fn reader(&self, vm: &str, snapshot: &ArchivedSnapshot, end: &str) -> Result<BufReader, ArchiveError> {
        let object = self.store.head(&self.location(vm, snapshot, end)).await?;
        Ok(BufReader::new(self.store.clone(), &object))
    }
}

/// Entries in an archive.
pub struct ArchivedEntries(BufReader);

impl ArchivedEntries {
    /// The next batch. `None`: that was all.
    pub async fn next(&mut self) -> Result<Option<Batch>, FrameError> {
        if self.0.fill_buf().await?.is_empty() { Ok(None) } else { Ok(Some(read(&mut self.0).await?.0)) }
    }
}

/// Copies all that `from` has, and returns the number of bytes.
async fn copy(
    from: &mut (impl AsyncReadExt + Unpin),
    hash: &mut Xxh3,
    to: &mut (impl AsyncWriteExt + Unpin),
) -> io::Result<u64> {
    let (mut piece, mut bytes) = (vec![0; PIECE_BYTES], 0);
    loop {
        let length = from.read(&mut piece).await?;
        if length == 0 {
            return Ok(bytes);
        }
        hash.update(&piece[..length]);
        to.write_all(&piece[..length]).await?;
        bytes += length as u64;
    }
}

/// Copies the entries from `first` to `last`, and those in the same batches.
async fn copy_entries(access: &LogAccess, first: u64, last: u64, to: &mut BufWriter) -> Result<(), ArchiveError> {
    let mut reader = access.read(Token::default(), &access.configuration().await?, first, last + 1);
    let (mut next, mut frame) = (first, Vec::new());
    while next <= last {
        let batch = reader.next_now().await?.ok_or(ArchiveError::Missing(next))?;
        next = batch.end();
        frame.clear();
        put(&mut frame, &batch);
        to.write_all(&frame).await?;
    }
    Ok(())
}
