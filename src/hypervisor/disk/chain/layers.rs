//! The [hidden volume](lockstep_store::layers) of a VM as the last part of its disk: see [`lockstep_abi::layers`].
//!
//! Most guests never use it, so it costs nothing until they do. The first write creates it, and it reads as zeros
//! before. A host that goes live claims it only at its own first request. That is early enough: what the host before it
//! may still write is in flight for the guest, and so is the first thing that this host writes.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_abi::layers::{BYTES, ROOM};
use lockstep_os::task;
use lockstep_store::catalogue::{CatalogueError, Known};
use lockstep_store::machine_log::client::Progress;
use lockstep_store::{growth, placement};
use tokio::sync::watch;
use tokio::time::sleep;

use super::calls::Calls;
use super::{CATALOGUE_PAUSE, Volume, entry, lock};
use crate::disk::fence::{Fencing, Right};
use crate::disk::growth::Growing;
use crate::disk::medium::Medium;
use crate::disk::metadata::{ImageMetadata, MetadataError};

/// The volume, and the block that tells its room.
const MEDIUM_BYTES: u64 = ROOM + 4096;

/// See the module.
pub(super) struct Layers {
    known: Known,
    name: String,
    /// The name of this host's VM in the catalogue.
    vm: String,
    state: Mutex<State>,
    /// Held while a request opens or claims the volume.
    preparing: Mutex<()>,
    calls: Arc<Calls>,
}

#[derive(Default)]
struct State {
    /// `None`: no request of this host has found it yet.
    volume: Option<Arc<Volume>>,
    claim: Claim,
    /// The number of the volume's entry that this host saw last.
    seen: u64,
    log: Option<(u64, watch::Receiver<Progress>)>,
}

#[derive(Clone, Default, PartialEq)]
enum Claim {
    /// This host has not gone live.
    #[default]
    None,
    /// It has, and enters this at its next request.
    Due(ImageMetadata),
    Made,
    /// The VM has gone live elsewhere since.
    Refused,
}

impl Layers {
    pub fn new(known: Known, name: &str, vm: &str, calls: Calls) -> Arc<Self> {
        let seen = entry(&known.newest().catalogue, name).ok().flatten().map_or(0, |(number, _)| number);
        let (state, preparing) = (Mutex::new(State { seen, ..State::default() }), Mutex::default());
        Arc::new(Layers { known, name: name.into(), vm: vm.into(), state, preparing, calls: Arc::new(calls) })
    }

    /// Whether there are nodes that could keep it.
    pub fn has_nodes(&self) -> bool {
        !self.known.newest().catalogue.nodes.is_empty()
    }

    fn opened(&self) -> Option<Arc<Volume>> {
        lock(&self.state).volume.clone()
    }

    /// The number of the volume, if it exists or is created. As with any volume, the guest waits for the arbiter.
    fn find(&self, creates: bool) -> io::Result<Option<u64>> {
        let (known, name) = (self.known.clone(), self.name.clone());
        self.calls.wait(async move {
            loop {
                match find(&known, &name, creates).await {
                    Err(CatalogueError::Register(_) | CatalogueError::Busy) => sleep(CATALOGUE_PAUSE).await,
                    found => return found.map_err(io::Error::other),
                }
            }
        })
    }

    /// The volume, claimed if this host is live. `None`: it does not exist.
    fn prepare(&self, creates: bool) -> io::Result<Option<Arc<Volume>>> {
        let _preparing = lock(&self.preparing);
        let volume = match self.opened() {
            Some(volume) => volume,
            None => {
                let Some(number) = self.find(creates)? else { return Ok(None) };
                let known = self.known.clone();
                self.calls.wait(async {
                    task::spawn(known.follow(CATALOGUE_PAUSE));
                    Ok(())
                })?;
                let volume = Volume::new(self.known.clone(), (&self.name, number), &self.vm, false, self.calls.clone());
                let mut state = lock(&self.state);
                state.log.iter().for_each(|(log, progress)| volume.follow_log(*log, progress));
                state.volume.insert(volume).clone()
            }
        };
        self.claim(&volume).map(|()| Some(volume))
    }

    fn claim(&self, volume: &Arc<Volume>) -> io::Result<()> {
        loop {
            let state = lock(&self.state);
            let (Claim::Due(metadata), seen) = (state.claim.clone(), state.seen) else { return Ok(()) };
            drop(state);
            match volume.take(&metadata, seen) {
                Ok(taken) => {
                    let mut state = lock(&self.state);
                    state.seen = taken.as_ref().map_or(seen, |(number, _)| *number);
                    // This host may have gone live again meanwhile.
                    if state.claim == Claim::Due(metadata) {
                        state.claim = if taken.is_ok() { Claim::Made } else { Claim::Refused };
                    }
                }
                Err(error) if self.find(false)? != Some(volume.number) => return Err(io::Error::other(error)),
                Err(_) => self.calls.wait(async {
                    sleep(CATALOGUE_PAUSE).await;
                    Ok(())
                })?,
            }
        }
    }

    fn to_write(&self) -> io::Result<Arc<Volume>> {
        self.prepare(true)?.ok_or_else(|| io::ErrorKind::StorageFull.into())
    }

    /// The bytes that the volume's nodes, or those that it would get, can still take. 0: none of them answers.
    fn room(&self) -> io::Result<u64> {
        let (newest, name) = (self.known.newest(), self.name.clone());
        self.calls.wait(async move {
            let catalogue = &newest.catalogue;
            let nodes = catalogue.volume(&name).map_or(placement::least_used(catalogue, &[]), |it| it.nodes.clone());
            Ok(growth::room_on(catalogue, nodes).await.unwrap_or(0))
        })
    }
}

async fn find(known: &Known, name: &str, creates: bool) -> Result<Option<u64>, CatalogueError> {
    let number = || known.newest().catalogue.volumes.get(name).map(|volume| volume.number);
    known.renew().await?;
    if creates && number().is_none() {
        let (silent, name) = (placement::unreachable(&known.newest().catalogue).await, name.to_owned());
        let create = known.change(move |new| {
            let nodes = placement::least_used(&new.catalogue, &silent);
            let is_due = !nodes.is_empty() && !new.catalogue.volumes.contains_key(&name);
            if is_due { new.catalogue.create(&name, BYTES, &nodes) } else { Ok(()) }
        });
        create.await?;
    }
    Ok(number())
}

impl Medium for Arc<Layers> {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        if let (ROOM, Some((word, rest))) = (at, buffer.split_first_chunk_mut()) {
            *word = Layers::room(self)?.to_le_bytes();
            rest.fill(0);
        } else if let Some(volume) = self.prepare(false)? {
            return volume.read_at(buffer, at);
        } else {
            buffer.fill(0);
        }
        Ok(buffer.len())
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        self.to_write()?.write_at(bytes, at)
    }

    fn promises_room(&self) -> bool {
        self.opened().is_some_and(|volume| volume.promises_room())
    }

    fn write_in_order(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        self.to_write()?.write_in_order(writes)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn is_synced(&self) -> bool {
        true
    }

    fn writes_through(&self) -> bool {
        true
    }

    fn punch(&self, at: u64, length: u64) -> io::Result<()> {
        self.prepare(false)?.map_or(Ok(()), |volume| volume.punch(at, length))
    }

    fn zero(&self, at: u64, length: u64) -> io::Result<()> {
        self.to_write()?.zero(at, length)
    }

    fn data_from(&self, _: u64) -> io::Result<Option<(u64, u64)>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn set_timeout(&self, timeout: Option<Duration>) {
        self.calls.set_timeout(timeout);
    }

    fn trouble(&self) -> Option<String> {
        self.calls.trouble()
    }
}

impl Growing for Arc<Layers> {
    fn size_now(&self, _: u64) -> io::Result<u64> {
        Ok(MEDIUM_BYTES)
    }

    fn write_to_reserve(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        self.to_write()?.write_to_reserve(bytes, at)
    }
}

impl Right for Arc<Layers> {
    fn holds(&self) -> io::Result<bool> {
        let state = lock(&self.state);
        match (&state.claim, &state.volume) {
            (Claim::Made, Some(volume)) => volume.holds(),
            (claim, _) => Ok(matches!(claim, Claim::Due(_))),
        }
    }
}

impl Fencing for Arc<Layers> {
    fn newest(&self) -> Result<Option<(u64, ImageMetadata)>, MetadataError> {
        self.opened().map_or(Ok(None), |volume| volume.newest())
    }

    fn take(&self, metadata: &ImageMetadata, _: u64) -> Result<Result<(u64, Arc<dyn Right>), u64>, MetadataError> {
        let mut state = lock(&self.state);
        let was_made = std::mem::replace(&mut state.claim, Claim::Due(metadata.clone())) == Claim::Made;
        let (given_back, seen) = (state.volume.clone().filter(|_| was_made && metadata.clean), state.seen);
        drop(state);
        // No request follows the guest's end.
        match given_back {
            Some(volume) => volume.take(metadata, seen),
            None => Ok(Ok((seen, Arc::new(self.clone())))),
        }
    }

    fn follow_log(&self, log: u64, progress: &watch::Receiver<Progress>) {
        let mut state = lock(&self.state);
        state.volume.iter().for_each(|volume| volume.follow_log(log, progress));
        state.log = Some((log, progress.clone()));
    }
}
