//! Uses a volume of storage nodes as a shared image.
//!
//! A host that goes live enters its metadata in the store's catalogue, with the next number, and claims the volume for
//! this number at the nodes. From then on they refuse the changes of every host with a lower one, even those that are
//! already on their way. So no check by this host's own clock or files is needed.
//!
//! A change is complete when it is on the stable storage of every node. Until then it is in flight, and whoever runs
//! the guest makes it again. So the guest can outlive the memory of all nodes: it waits for them, and goes on. That also
//! holds for a write that the guest was told of early.
//!
//! A volume has no locks, so the catalogue also keeps two machines apart. A host takes the volume only from a host of
//! the same VM, or from the one that had it when this host opened it. It never takes a later volume of the same name.

mod calls;
mod last_write;
mod layers;
mod several;
#[cfg(test)]
mod simulator_tests;

use std::cmp::Ordering;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use lockstep_arbiter::catalogue;
use lockstep_machine::machine::blocks::SECTOR;
use lockstep_machine::machine::snapshot::DiskConfig;
use lockstep_os::task;
use lockstep_store::catalogue::{Catalogue, CatalogueError, Known, Owner as Entry, Writer as LastWriter};
use lockstep_store::chain::lineage::LogMark;
use lockstep_store::chain::message::Refusal;
use lockstep_store::client::{ChainVolume, refusal};
use lockstep_store::growth;
use lockstep_store::layers::is_hidden;
use lockstep_store::machine_log::client::Progress;
use lockstep_store::volume::Volume as _;
use lockstep_store::wire::MAX_DATA;
use tokio::sync::watch;

use self::calls::Calls;
use self::last_write::LastWrite;
use self::layers::Layers;
use self::several::{Other, Several, WithLayers};
use super::DiskError;
use super::fence::{Fencing, Right, passed_by};
use super::growth::{Growing, Grows};
use super::medium::Medium;
use super::metadata::{ImageMetadata, MetadataError, hex, random};
use super::open::{Opened, Owner, with_faults};
use super::prefix;
use super::spec::{DiskSpec, Format, chain_volume};
use super::volumes::Volumes;
use crate::status::VolumeStatus;

/// The time between two looks at the catalogue, which has the addresses of the nodes and the copies of the volume.
const CATALOGUE_PAUSE: Duration = Duration::from_secs(2);

/// A volume as this host uses it.
struct Volume {
    known: Known,
    name: String,
    number: u64,
    path: PathBuf,
    /// The name of this host's VM in the catalogue.
    vm: String,
    /// Whether the guest follows the volume's size.
    may_grow: bool,
    /// This host restores its VM, so nobody else may have changed the volume.
    restores: AtomicBool,
    /// Reads for whatever host has the volume.
    reader: Mutex<Option<Arc<ChainVolume>>>,
    /// This host's right to change the volume.
    writer: Mutex<Writer>,
    /// Held while this host claims the volume.
    claiming: Mutex<()>,
    last_write: LastWrite<ChainVolume>,
    /// The number of the machine log that this host writes, and how much of it is durable.
    log: Mutex<Option<(u64, watch::Receiver<Progress>)>>,
    /// The last field: its thread runs the connections.
    calls: Arc<Calls>,
}

#[derive(Clone, Default)]
enum Writer {
    /// This host has not gone live.
    #[default]
    None,
    /// This host has the volume.
    Owns(Arc<ChainVolume>),
    /// Another host has it now.
    Fenced,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether another host has the volume since the client was opened.
fn is_fenced(error: &io::Error) -> bool {
    matches!(refusal(error), Some(Refusal::Generation(_)))
}

/// Whether the nodes know nothing of the client. They forget one that is silent while many others come and go.
fn is_unknown(error: &io::Error) -> bool {
    matches!(refusal(error), Some(Refusal::Lost { newest: 0, .. }))
}

impl Volume {
    fn new(known: Known, (name, number): (&str, u64), vm: &str, may_grow: bool, calls: Arc<Calls>) -> Arc<Self> {
        Arc::new(Volume {
            known,
            name: name.into(),
            number,
            path: format!("chain://{name}").into(),
            vm: vm.into(),
            may_grow,
            restores: false.into(),
            reader: Mutex::default(),
            writer: Mutex::default(),
            claiming: Mutex::default(),
            last_write: LastWrite::default(),
            log: Mutex::default(),
            calls,
        })
    }

    /// A new client for this generation. `None`: for the one that has the volume.
    fn client(&self, generation: Option<u64>) -> io::Result<Arc<ChainVolume>> {
        self.calls.wait(ChainVolume::open_without_timeout(self.known.clone(), self.number, generation)).map(Arc::new)
    }

    fn reader(&self) -> io::Result<Arc<ChainVolume>> {
        if let Writer::Owns(client) = &*lock(&self.writer) {
            return Ok(client.clone());
        }
        let mut reader = lock(&self.reader);
        if let Some(client) = reader.as_ref().filter(|client| !client.has_ended()) {
            return Ok(client.clone());
        }
        let client = self.client(None)?;
        *reader = Some(client.clone());
        Ok(client)
    }

    /// Makes a request that changes nothing, for whatever host has the volume.
    fn look<T, F>(&self, request: impl Fn(Arc<ChainVolume>) -> F) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = io::Result<T>> + Send + 'static,
    {
        loop {
            let client = self.reader()?;
            match self.calls.wait(request(client.clone())) {
                Err(error) if is_fenced(&error) => self.lose(&client),
                Err(error) if is_unknown(&error) => self.replace(&client, error)?,
                result => return result,
            }
        }
    }

    /// Makes a change, if this host may. `Interrupted`: the caller has to check that again.
    fn change<F>(&self, change: impl FnOnce(Arc<ChainVolume>) -> F) -> io::Result<()>
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let writer = lock(&self.writer).clone();
        let Writer::Owns(client) = writer else { return Err(io::ErrorKind::Interrupted.into()) };
        // The change was held until its entry was durable, so this mark includes that entry.
        if let Some((log, progress)) = &*lock(&self.log) {
            client.set_log_mark(LogMark::new(*log, progress.borrow().durable.unwrap_or(0)));
        }
        match self.calls.wait(change(client.clone())) {
            Err(error) if is_fenced(&error) => self.lose(&client),
            Err(error) if is_unknown(&error) => self.replace(&client, error)?,
            result => return result,
        }
        Err(io::ErrorKind::Interrupted.into())
    }

    /// Replaces a client that the nodes do not know. If they lack its claim too, they have lost the volume's data, and
    /// `error` stands.
    fn replace(&self, old: &Arc<ChainVolume>, error: io::Error) -> io::Result<()> {
        let new = self.client(None)?;
        match new.generation().cmp(&old.generation()) {
            Ordering::Less => return Err(error),
            Ordering::Equal => match &mut *lock(&self.writer) {
                Writer::Owns(client) if Arc::ptr_eq(client, old) => *client = new,
                Writer::Owns(_) | Writer::None | Writer::Fenced => {}
            },
            Ordering::Greater => self.lose(old),
        }
        Ok(())
    }

    /// The volume was claimed since this client was opened: by another host, or by a newer client of this one.
    fn lose(&self, old: &Arc<ChainVolume>) {
        // A claim of this host that is under way would look like another one's.
        let _claiming = lock(&self.claiming);
        lock(&self.reader).take_if(|client| Arc::ptr_eq(client, old));
        let mut writer = lock(&self.writer);
        if matches!(&*writer, Writer::Owns(client) if Arc::ptr_eq(client, old)) {
            *writer = Writer::Fenced;
        }
    }

    /// The size in the newest catalogue that this host knows, in bytes; 0 if the volume was deleted.
    fn known_size(&self) -> u64 {
        let newest = self.known.newest();
        newest.catalogue.volume(&self.name).ok().filter(|volume| volume.number == self.number).map_or(0, |it| it.size)
    }

    /// Makes an `attempt`, which gets the volume's name. If a program awaits it, it is retried until servers answer.
    fn persist<T, F>(&self, is_awaited: bool, attempt: impl Fn(Known, String) -> F + Send + 'static) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Option<io::Result<T>>> + Send,
    {
        let (known, name) = (self.known.clone(), self.name.clone());
        self.calls.wait(async move {
            loop {
                match attempt(known.clone(), name.clone()).await {
                    Some(result) => return result,
                    None if is_awaited => {}
                    None => return Err(io::ErrorKind::TimedOut.into()),
                }
                tokio::time::sleep(CATALOGUE_PAUSE).await;
            }
        })
    }

    fn metadata_error(&self, what: &'static str) -> impl Fn(io::Error) -> MetadataError {
        let path = self.path.clone();
        move |source| MetadataError::File { what, path: path.clone(), source }
    }
}

/// The volume's metadata and its number.
fn entry(catalogue: &Catalogue, name: &str) -> Result<Option<(u64, ImageMetadata)>, CatalogueError> {
    let Some(Entry { number, metadata, .. }) = &catalogue.volume(name)?.owner else { return Ok(None) };
    Ok(Some((*number, serde_json::from_value(metadata.clone())?)))
}

fn enter(catalogue: &mut Catalogue, name: &str, number: u64, metadata: &ImageMetadata) -> Result<(), CatalogueError> {
    let is_live = !metadata.clean;
    catalogue.volume_mut(name)?.owner = Some(Entry { number, is_live, metadata: serde_json::to_value(metadata)? });
    Ok(())
}

/// The name of the owner's VM in the catalogue. An arbiter decides which host of a pair may go on, but nothing decides
/// between two machines without a partner. So each of those has a name of its own. The name of a pair has no `/`.
fn entered_name(owner: Owner) -> io::Result<String> {
    match owner {
        Owner::Pair(vm) => Ok(vm.into()),
        Owner::Alone(vm) => Ok(format!("{vm}/{}", hex(random()?))),
    }
}

/// Who may have changed the volume last, unless that is the VM `vm`.
fn other_writer(catalogue: &Catalogue, name: &str, vm: &str) -> Option<LastWriter> {
    catalogue.volume(name).ok()?.owner.as_ref()?.writer().filter(|writer| *writer != LastWriter::Vm(vm.into()))
}

/// Enters the metadata of a host that goes live with the volume of this name and number, and saw entry `seen` last.
/// Returns the number of the new entry, or the generation of the host that keeps the volume.
fn enter_live(
    catalogue: &mut Catalogue,
    (name, volume): (&str, u64),
    metadata: &ImageMetadata,
    seen: u64,
) -> Result<Result<u64, u64>, CatalogueError> {
    let newest = entry(catalogue, name)?;
    // A later volume of this name counts its entries from 0 again.
    if catalogue.volume(name)?.number != volume {
        return Ok(Err(newest.map_or(0, |(_, newest)| newest.generation)));
    }
    let other = newest.as_ref().filter(|(number, newest)| *number > seen && newest.vm != metadata.vm);
    let keeps = other.map(|(_, other)| other.generation).or_else(|| passed_by(newest.as_ref(), metadata, seen));
    if let Some(generation) = keeps {
        return Ok(Err(generation));
    }
    let number = newest.map_or(0, |(number, _)| number) + 1;
    enter(catalogue, name, number, metadata)?;
    Ok(Ok(number))
}

impl Medium for Arc<Volume> {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let length = buffer.len().min(MAX_DATA as usize);
        let data = self.look(|client| async move { client.read(at, length as u32).await })?;
        buffer[..length].copy_from_slice(&data);
        Ok(length)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        let (data, mut owner) = (Bytes::copy_from_slice(bytes), Weak::new());
        self.change(|client| {
            owner = Arc::downgrade(&client);
            let same = self.last_write.take_same(&client, at, &data);
            let rest = data.slice(same..);
            async move { client.write(at + same as u64, rest, true).await }
        })?;
        self.last_write.set(owner, at, data);
        Ok(bytes.len())
    }

    fn promises_room(&self) -> bool {
        matches!(&*lock(&self.writer), Writer::Owns(client) if client.promises_room() && !client.has_ended())
    }

    fn write_in_order(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        // A record of the chain is atomic.
        let joined = prefix::join(writes, MAX_DATA as usize);
        let mut joined: Vec<_> = joined.into_iter().map(|(at, data)| (at, Bytes::from(data))).collect();
        let (Some((last_at, last)), mut owner) = (joined.last().cloned(), Weak::new()) else { return Ok(()) };
        self.change(|client| {
            owner = Arc::downgrade(&client);
            let (at, data) = &joined[0];
            let same = self.last_write.take_same(&client, *at, data);
            joined[0] = (at + same as u64, data.slice(same..));
            async move { client.write_in_order(joined).await }
        })?;
        self.last_write.set(owner, last_at, last);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        if self.is_synced() { Ok(()) } else { self.look(|client| async move { client.flush().await }) }
    }

    fn is_synced(&self) -> bool {
        // This host's claim has made the changes of earlier clients stable, and its own ones are written through.
        matches!(&*lock(&self.writer), Writer::Owns(_))
    }

    fn punch(&self, at: u64, length: u64) -> io::Result<()> {
        self.last_write.forget();
        self.change(|client| async move { client.clear(at, length, true, true).await })
    }

    fn zero(&self, at: u64, length: u64) -> io::Result<()> {
        self.last_write.forget();
        self.change(|client| async move { client.clear(at, length, false, true).await })
    }

    fn data_from(&self, from: u64) -> io::Result<Option<(u64, u64)>> {
        let size = self.known_size();
        Ok((from < size).then_some((from, size)))
    }

    fn writes_through(&self) -> bool {
        true
    }

    fn set_timeout(&self, timeout: Option<Duration>) {
        self.calls.set_timeout(timeout);
    }

    fn trouble(&self) -> Option<String> {
        self.calls.trouble()
    }

    fn volume(&self) -> Option<VolumeStatus> {
        let newest = self.known.newest();
        let volume = newest.catalogue.volume(&self.name).ok().filter(|volume| volume.number == self.number)?;
        Some(VolumeStatus { name: self.name.clone(), copies: volume.chain.copies(), wanted: volume.nodes.len() })
    }
}

impl Growing for Arc<Volume> {
    fn size_now(&self, needed: u64) -> io::Result<u64> {
        if self.known_size() < needed {
            let known = self.known.clone();
            // As with silent storage nodes, the guest waits and gets no error.
            self.calls.wait(async move {
                while known.renew().await.is_err() {
                    tokio::time::sleep(CATALOGUE_PAUSE).await;
                }
                Ok(())
            })?;
        }
        Ok(self.known_size())
    }

    fn write_to_reserve(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        let data = Bytes::copy_from_slice(bytes);
        self.last_write.forget();
        self.change(|client| async move { client.write_to_reserve(at, data).await }).map(|()| bytes.len())
    }

    fn room(&self, is_awaited: bool) -> io::Result<u64> {
        if self.known.newest().catalogue.sized.contains_key(&self.name) || !self.holds()? {
            return Ok(0);
        }
        self.persist(is_awaited, |known, name| async move {
            let newest = known.newest();
            let Ok(volume) = newest.catalogue.volume(&name) else { return Some(Ok(0)) };
            growth::room(&newest.catalogue, volume).await.map(Ok)
        })
    }

    fn enlarge(&self, size: u64, is_awaited: bool) -> io::Result<()> {
        let number = self.number;
        self.persist(is_awaited, move |known, name| async move {
            let change = known.change(move |new| {
                let volume = new.catalogue.volume(&name)?;
                let is_due = volume.number == number && volume.size < size && !new.catalogue.sized.contains_key(&name);
                if is_due { new.catalogue.resize(&name, size) } else { Ok(()) }
            });
            match change.await {
                Err(CatalogueError::Register(_) | CatalogueError::Busy) => None,
                result => Some(result.map_err(io::Error::other)),
            }
        })
    }
}

impl Right for Arc<Volume> {
    fn holds(&self) -> io::Result<bool> {
        Ok(matches!(&*lock(&self.writer), Writer::Owns(_)))
    }
}

impl Fencing for Arc<Volume> {
    fn newest(&self) -> Result<Option<(u64, ImageMetadata)>, MetadataError> {
        let known = self.known.clone();
        let renewed = self.calls.wait(async move { known.renew().await.map_err(io::Error::other) });
        renewed.map_err(self.metadata_error("read"))?;
        let found = entry(&self.known.newest().catalogue, &self.name);
        found.map_err(io::Error::other).map_err(self.metadata_error("read"))
    }

    fn take(&self, metadata: &ImageMetadata, seen: u64) -> Result<Result<(u64, Arc<dyn Right>), u64>, MetadataError> {
        let _claiming = lock(&self.claiming);
        let metadata = ImageMetadata { vm: self.vm.clone(), ..metadata.clone() };
        loop {
            let (known, name, metadata) = (self.known.clone(), self.name.clone(), metadata.clone());
            let (volume, may_grow, restores) = (self.number, self.may_grow, self.restores.load(SeqCst));
            let entered = self.calls.wait(async move {
                let change = known.change(move |new| {
                    if restores && other_writer(&new.catalogue, &name, &metadata.vm).is_some() {
                        return Ok(Err(entry(&new.catalogue, &name)?.map_or(0, |(_, newest)| newest.generation)));
                    }
                    let entered = enter_live(&mut new.catalogue, (&name, volume), &metadata, seen)?;
                    if may_grow && entered.is_ok() {
                        new.catalogue.allow_growth(&name)?;
                    }
                    Ok(entered)
                });
                change.await.map_err(io::Error::other)
            });
            let number = match entered.map_err(self.metadata_error("write"))? {
                Ok(number) => number,
                Err(generation) => return Ok(Err(generation)),
            };
            match self.client(Some(number)) {
                Ok(client) => {
                    *lock(&self.writer) = Writer::Owns(client);
                    return Ok(Ok((number, Arc::new(self.clone()))));
                }
                // Yet another host has gone live. The catalogue says which.
                Err(error) if is_fenced(&error) => {}
                Err(error) => return Err(self.metadata_error("claim the volume for")(error)),
            }
        }
    }

    fn begin_restore(&self) -> Option<LastWriter> {
        self.restores.store(true, SeqCst);
        other_writer(&self.known.newest().catalogue, &self.name, &self.vm)
    }

    fn follow_log(&self, log: u64, progress: &watch::Receiver<Progress>) {
        *lock(&self.log) = Some((log, progress.clone()));
    }
}

/// Opens the volume `name`, and those that follow it in `spec`.
pub(super) fn open(spec: &DiskSpec, owner: Owner, name: &str, grows: Grows) -> Result<Opened, DiskError> {
    let failed = |source| DiskError::Image { what: "open", path: spec.file.clone(), source };
    let vm = entered_name(owner).map_err(failed)?;
    let layers = spec.layers().map(|name| open_layers(spec, &vm, name).map(|it| (name.to_owned(), it))).transpose()?;
    let has_nodes = layers.as_ref().is_some_and(|(_, layers)| layers.has_nodes());
    let last = layers.clone().map(|(name, layers)| (name, Box::new(layers) as Box<dyn Growing>));
    let of_slots = |media: Vec<_>| {
        let volumes = Volumes::new(media, &|name| !is_hidden(name) && grows(name)).map_err(failed)?;
        let size = volumes.size();
        Ok::<_, DiskError>(with_faults(spec, volumes, size, 1))
    };
    let (metadata_path, locks) = (spec.file.clone(), Vec::new());
    if let Some((_, layers)) = layers.clone().filter(|(hidden, _)| hidden == name) {
        let (image, fences) = (of_slots(Vec::from_iter(last))?, Some(Box::new(layers) as Box<dyn Fencing>));
        let (metadata, contents) = (Some(ImageMetadata::new(&vm, spec.mode).map_err(failed)?), DiskConfig::ONLY_LAYERS);
        let (parts, seen, keeps_layers) = (Vec::new(), 0, has_nodes);
        return Ok(Opened { image, parts, keeps_layers, locks, contents, metadata, metadata_path, fences, seen });
    }
    let (first, seen, metadata) = open_volume(spec, &vm, name)?;
    let mut others = Vec::new();
    for name in spec.also.iter().filter_map(|image| chain_volume(image)).filter(|name| Some(*name) != spec.layers()) {
        let (volume, seen, metadata) = open_volume(spec, &vm, name)?;
        let metadata = metadata.ok_or_else(|| failed(io::ErrorKind::ReadOnlyFilesystem.into()))?;
        others.push(Other { volume, metadata, seen: Mutex::new(seen) });
    }
    let all = || std::iter::once(&first).chain(others.iter().map(|other| &other.volume));
    let parts: Vec<u64> = all().map(|volume| volume.known_size() / SECTOR).collect();
    let image = if first.may_grow {
        let media = all().map(|volume| (volume.name.clone(), Box::new(volume.clone()) as Box<dyn Growing>));
        of_slots(media.chain(last).collect())?
    } else {
        with_faults(spec, first.clone(), parts[0] * SECTOR, 1)
    };
    // The order of the volumes counts too.
    let identities = metadata.iter().chain(others.iter().map(|other| &other.metadata)).map(ImageMetadata::disk);
    let contents = identities.fold(0, |all: u128, own| all.rotate_left(1) ^ own);
    let named = Several { first, others };
    let fences = (!spec.read_only).then(|| match layers {
        Some((_, layers)) => Box::new(WithLayers { named, layers }) as Box<dyn Fencing>,
        None => Box::new(named),
    });
    Ok(Opened { image, parts, keeps_layers: has_nodes, locks, contents, metadata, metadata_path, fences, seen })
}

/// Opens one volume for the VM that has the name `vm` in the catalogue. Also returns the number of its entry, and its
/// metadata.
fn open_volume(spec: &DiskSpec, vm: &str, name: &str) -> Result<(Arc<Volume>, u64, Option<ImageMetadata>), DiskError> {
    let path = PathBuf::from(format!("chain://{name}"));
    let failed = |source| DiskError::Image { what: "open", path: path.clone(), source };
    let arbiter = spec.arbiter.as_ref().ok_or_else(|| DiskError::NoArbiter { path: spec.file.clone() })?;
    let register = catalogue::open(arbiter).map_err(io::Error::other).map_err(failed)?;
    let calls = Calls::start(path.display().to_string()).map_err(failed)?;
    let (own_name, read_only) = (name.to_owned(), spec.read_only);
    let new = ImageMetadata::new(vm, spec.mode).map_err(failed)?;
    let read = async move {
        let known = Known::read(register).await?;
        // Both hosts of a pair must find the same metadata.
        let found = known.change(move |catalogue| {
            let found = entry(&catalogue.catalogue, &own_name)?;
            if found.is_none() && !read_only {
                enter(&mut catalogue.catalogue, &own_name, 0, &new)?;
                return Ok(Some((0, new.clone())));
            }
            Ok(found)
        });
        let found = found.await?;
        task::spawn(known.clone().follow(CATALOGUE_PAUSE));
        Ok::<_, CatalogueError>((known, found))
    };
    let (known, found) = calls.wait(async { read.await.map_err(io::Error::other) }).map_err(failed)?;
    let record = known.newest().catalogue.volume(name).map_err(io::Error::other).map_err(failed)?.clone();
    let is_live = record.owner.as_ref().is_some_and(|owner| owner.is_live);
    if let Some((_, metadata)) = &found
        && is_live
        && !(metadata.vm == vm || read_only || spec.force)
    {
        return Err(DiskError::VolumeInUse { volume: name.into() });
    }
    let (seen, metadata) = found.map_or((0, None), |(number, metadata)| (number, Some(metadata)));
    let may_grow = spec.format == Some(Format::Volumes);
    Ok((Volume::new(known, (name, record.number), vm, may_grow, calls.into()), seen, metadata))
}

fn open_layers(spec: &DiskSpec, vm: &str, name: &str) -> Result<Arc<Layers>, DiskError> {
    let path = format!("chain://{name}");
    let failed = |source| DiskError::Image { what: "open", path: path.clone().into(), source };
    let arbiter = spec.arbiter.as_ref().ok_or_else(|| DiskError::NoArbiter { path: spec.file.clone() })?;
    let register = catalogue::open(arbiter).map_err(io::Error::other).map_err(failed)?;
    let calls = Calls::start(path.clone()).map_err(failed)?;
    let known = calls.wait(async { Known::read(register).await.map_err(io::Error::other) }).map_err(failed)?;
    Ok(Layers::new(known, name, vm, calls))
}

#[cfg(test)]
mod tests {
    use lockstep_store::catalogue::NodeRecord;

    use super::*;
    use crate::disk::spec::Mode;

    /// A host of `vm` goes live with the volume `v`. It saw entry `seen` last.
    fn goes_live(catalogue: &mut Catalogue, vm: &str, generation: u64, seen: u64) -> Result<u64, u64> {
        let new = ImageMetadata::new(vm, Mode::Shared).unwrap();
        let volume = ("v", catalogue.volumes["v"].number);
        enter_live(catalogue, volume, &ImageMetadata { generation, clean: false, ..new }, seen).unwrap()
    }

    #[test]
    fn a_host_that_goes_live_takes_the_volume_from_no_other_vm() {
        let mut catalogue = Catalogue::default();
        let (address, nbd, site) = ("a:1".into(), "a:2".into(), String::new());
        let (log_node, archive) = Default::default();
        catalogue.nodes.insert(1, NodeRecord { address, nbd, process: 1, log_node, site, archive });
        catalogue.create("v", 4096, &[1]).unwrap();
        assert_eq!(goes_live(&mut catalogue, "b", 7, 0), Ok(1));
        assert_eq!(goes_live(&mut catalogue, "a", 1, 0), Err(7), "`a` had opened the volume before `b` went live");
        assert_eq!(goes_live(&mut catalogue, "a", 1, 1), Ok(2), "`force`: `a` knows that `b` has it");
        assert_eq!(goes_live(&mut catalogue, "a", 2, 0), Ok(3), "the standby of `a`");
        assert_eq!(goes_live(&mut catalogue, "a", 1, 2), Err(2), "the old primary");
        assert_eq!(catalogue.release("v").unwrap(), 4);
        assert_eq!(goes_live(&mut catalogue, "a", 3, 3), Err(2), "it was taken away from `a`");
        assert_eq!(goes_live(&mut catalogue, "a", 3, 4), Ok(5), "`a` was started again");
    }

    #[test]
    fn only_hosts_of_a_pair_have_one_name() {
        let name = |owner| entered_name(owner).unwrap();
        assert_eq!(name(Owner::Pair("a")), name(Owner::Pair("a")));
        assert_ne!(name(Owner::Alone("a")), name(Owner::Alone("a")));
        assert_ne!(name(Owner::Alone("a")), name(Owner::Pair("a")));
    }
}
