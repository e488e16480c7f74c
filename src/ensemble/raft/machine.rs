//! Connects the replicated state to the consensus, and stores snapshots on disk.
//!
//! ```text
//! snapshot = "lockstep ensemble snapshot 1\n" · length u32 · meta (bincode) · length u64 · state
//!            · XXH3 (128 bits) of all the above
//! ```
//!
//! The state is in memory. When a member starts, it is rebuilt from the last snapshot and the log after it.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::{BufMut, Bytes};
use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, ErrorSubject, ErrorVerb, OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageIOError,
};
use xxhash_rust::xxh3::xxh3_128;

use super::{Entry, LogId, Membership, StorageError, Types};
use crate::disk::{self, Writing};
use crate::log::entry::{self, CodecError};
use crate::member::{Address, MemberId};
use crate::replica::Replica;
use crate::tree::Tree;
use crate::tree::snapshot::SnapshotError;
use crate::wire::jute::{JuteError, Reader};

const MAGIC: &[u8] = b"lockstep ensemble snapshot 1\n";
const CHECK_BYTES: usize = 16;

/// The state in a snapshot, without its metadata.
#[derive(Clone, Debug, Default)]
pub struct SnapshotFile(pub Bytes);

/// The metadata of a snapshot.
pub type Meta = SnapshotMeta<MemberId, Address>;

/// Why a snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotFileError {
    /// The file cannot be read or written.
    #[error("cannot {what} the snapshot {}", path.display())]
    File {
        /// The operation.
        what: &'static str,
        /// The snapshot.
        path: PathBuf,
        /// The error.
        #[source]
        source: io::Error,
    },
    /// The file is not a snapshot, or has another version.
    #[error("this is no snapshot of an ensemble's state")]
    Magic,
    /// The checksum is wrong: the file is damaged.
    #[error("the snapshot's checksum is wrong")]
    Check,
    /// The header is invalid.
    #[error("the snapshot's head cannot be read")]
    Head(#[from] CodecError),
    /// The state is invalid.
    #[error("the snapshot's state cannot be read")]
    State(#[from] SnapshotError),
}

impl From<JuteError> for SnapshotFileError {
    fn from(error: JuteError) -> Self {
        SnapshotFileError::Head(error.into())
    }
}

/// Encodes a snapshot file.
pub fn seal(meta: &Meta, state: &[u8]) -> Vec<u8> {
    let meta = entry::to_bincode(meta);
    let mut bytes = Vec::with_capacity(MAGIC.len() + meta.len() + state.len() + 12 + CHECK_BYTES);
    bytes.put_slice(MAGIC);
    bytes.put_u32(meta.len() as u32);
    bytes.put_slice(&meta);
    bytes.put_u64(state.len() as u64);
    bytes.put_slice(state);
    bytes.put_u128(xxh3_128(&bytes));
    bytes
}

/// Decodes a snapshot file to its metadata and state.
fn unseal(bytes: &Bytes) -> Result<(Meta, Bytes), SnapshotFileError> {
    if !bytes.starts_with(MAGIC) {
        return Err(SnapshotFileError::Magic);
    }
    let (body, check) = bytes.split_last_chunk::<CHECK_BYTES>().ok_or(SnapshotFileError::Check)?;
    if xxh3_128(body).to_be_bytes() != *check {
        return Err(SnapshotFileError::Check);
    }
    let mut reader = Reader::new(&body[MAGIC.len().min(body.len())..]);
    let meta = entry::from_bincode(reader.buffer()?.ok_or(JuteError::Null)?)?;
    let length = reader.long()?;
    if usize::try_from(length) != Ok(reader.rest().len()) {
        return Err(CodecError::Trailing.into());
    }
    Ok((meta, bytes.slice_ref(reader.rest())))
}

/// Where this member stores its snapshot.
#[derive(Clone, Debug)]
pub enum SnapshotStore {
    /// In the file `snapshot` of a directory.
    Directory(PathBuf),
    /// In memory, for simulations. Writes are atomic, like renaming a file.
    Memory(Arc<Mutex<Option<Bytes>>>),
}

impl SnapshotStore {
    pub(crate) fn path(directory: &Path) -> PathBuf {
        directory.join("snapshot")
    }

    /// Reads the snapshot, if there is one.
    pub fn load(&self) -> Result<Option<(Meta, Bytes)>, SnapshotFileError> {
        let bytes = match self {
            SnapshotStore::Memory(bytes) => bytes.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            SnapshotStore::Directory(directory) => {
                let path = Self::path(directory);
                match fs::read(&path) {
                    Ok(bytes) => Some(bytes.into()),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                    Err(source) => return Err(SnapshotFileError::File { what: "read", path, source }),
                }
            }
        };
        bytes.map(|bytes| unseal(&bytes)).transpose()
    }

    pub(crate) fn save(&self, bytes: Vec<u8>) -> Result<(), SnapshotFileError> {
        match self {
            SnapshotStore::Memory(kept) => {
                *kept.lock().unwrap_or_else(PoisonError::into_inner) = Some(bytes.into());
                Ok(())
            }
            SnapshotStore::Directory(directory) => {
                let (path, new) = (Self::path(directory), directory.join("snapshot.new"));
                let written = File::create(&new).and_then(|mut file| {
                    file.write_all(&bytes)?;
                    file.sync_all()?;
                    fs::rename(&new, &path)?;
                    File::open(directory)?.sync_all()
                });
                if written.is_err() {
                    // The log may need the room.
                    let _ = fs::remove_file(&new);
                }
                written.map_err(|source| SnapshotFileError::File { what: "write", path: new, source })
            }
        }
    }
}

/// A snapshot store that outlasts errors of its disk.
#[derive(Clone)]
struct Patient {
    store: SnapshotStore,
    /// The end of the last snapshot that was saved. It is locked while one is written.
    saved: Arc<Mutex<Option<LogId>>>,
}

impl Patient {
    /// Runs `work`, which may block, on another thread. Simulations have none.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, StorageError> {
        match &self.store {
            SnapshotStore::Memory(_) => Ok(work()),
            SnapshotStore::Directory(_) => {
                tokio::task::spawn_blocking(work).await.map_err(|error| failed(ErrorVerb::Write, &error))
            }
        }
    }

    /// Repeats `work` until the disk lets it succeed. `writing`: the member is sick meanwhile.
    async fn persist<T: Send + 'static>(
        &self,
        writing: Option<Writing<'_>>,
        work: impl FnOnce(&SnapshotStore) -> Result<T, SnapshotFileError> + Clone + Send + 'static,
    ) -> Result<Result<T, SnapshotFileError>, StorageError> {
        let mut has_warned = false;
        loop {
            let (store, work) = (self.store.clone(), work.clone());
            match self.run(move || work(&store)).await? {
                Err(SnapshotFileError::File { what, path, source }) if disk::is_sick(&source) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!("waiting for the disk, to {what} {}: {source}", path.display());
                    }
                    writing.iter().for_each(|writing| writing.failed(&source));
                }
                result => return Ok(result),
            }
            tokio::time::sleep(disk::RETRY).await;
        }
    }

    /// Saves a snapshot, unless a newer one has overtaken it: the log may already begin after that one.
    async fn save(&self, writing: Option<Writing<'_>>, meta: &Meta, file: Bytes) -> Result<(), StorageError> {
        let (saved, end) = (self.saved.clone(), meta.last_log_id);
        let save = move |store: &SnapshotStore| {
            let mut saved = saved.lock().unwrap_or_else(PoisonError::into_inner);
            if end >= *saved {
                store.save(file.into())?;
                *saved = end;
            }
            Ok(())
        };
        self.persist(writing, save).await?.map_err(|error| failed(ErrorVerb::Write, &error))
    }
}

/// Restores the state from the last snapshot.
pub fn restore(store: &SnapshotStore) -> Result<(Tree, Option<LogId>, Membership), SnapshotFileError> {
    match store.load()? {
        Some((meta, state)) => Ok((Tree::decode(&state)?, meta.last_log_id, meta.last_membership)),
        None => Ok((Tree::default(), None, Membership::default())),
    }
}

/// The state machine.
#[derive(Clone)]
pub struct Machine {
    replica: Arc<Replica>,
    store: Patient,
}

impl Machine {
    /// Applies entries to `replica`, and stores snapshots in `store`.
    pub fn new(replica: Arc<Replica>, store: SnapshotStore) -> Self {
        Machine { replica, store: Patient { store, saved: Arc::default() } }
    }
}

fn failed(verb: ErrorVerb, error: &(impl std::error::Error + 'static)) -> StorageError {
    StorageIOError::new(ErrorSubject::Snapshot(None), verb, AnyError::new(error)).into()
}

/// Writes a snapshot of a copy of the state, which later entries do not change.
pub struct Builder {
    tree: Tree,
    meta: Meta,
    store: Patient,
}

impl RaftSnapshotBuilder<Types> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        let (tree, meta) = (self.tree.clone(), self.meta.clone());
        let encode = move || {
            let state = tree.encode();
            (seal(&meta, &state), state)
        };
        let (file, state) = self.store.run(encode).await?;
        // The member goes on meanwhile, with a longer log.
        self.store.save(None, &self.meta, file.into()).await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: Box::new(SnapshotFile(state.into())) })
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError> {
        let state = self.replica.state();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<()>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        Ok(vec![(); self.replica.apply(entries)])
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let state = self.replica.state();
        let index = state.applied.map_or(0, |log_id| log_id.index);
        let meta = Meta {
            last_log_id: state.applied,
            last_membership: state.membership.clone(),
            snapshot_id: format!("{}-{index}", self.replica.me.member),
        };
        Builder { tree: state.tree.clone(), meta, store: self.store.clone() }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(&mut self, meta: &Meta, snapshot: Box<SnapshotFile>) -> Result<(), StorageError> {
        let tree = Tree::decode(&snapshot.0).map_err(|error| failed(ErrorVerb::Read, &error))?;
        self.store.save(Some(self.replica.disk.begin()), meta, seal(meta, &snapshot.0).into()).await?;
        self.replica.replace(tree, meta.last_log_id, meta.last_membership.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        let loaded = self.store.persist(Some(self.replica.disk.begin()), SnapshotStore::load).await?;
        let loaded = loaded.map_err(|error| failed(ErrorVerb::Read, &error))?;
        Ok(loaded.map(|(meta, state)| Snapshot { meta, snapshot: Box::new(SnapshotFile(state)) }))
    }
}
