//! Root images: read-only file systems that a guest has in its physical memory, outside its RAM.
//!
//! A machine identifies its image by size and digest. Open the file before creating the machine; then [`find`] returns
//! the image. With an [index](keep_index), later processes find it without opening it first.
//!
//! An image that was [opened](open) by its path stays open. One that [`find`] has opened is closed with its last user.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use lockstep_abi::root_image::{MAGIC, SUPERBLOCK};
use lockstep_image::delta::DeltaFile;
use lockstep_image::integrity;
use lockstep_image::roots::Roots;
use nix::sys::mman::{MapFlags, ProtFlags, mmap, mprotect, munmap};
use xxhash_rust::xxh3::xxh3_128;

use super::root_index;
use super::snapshot::RootImageId;

/// The word on a guest's command line with which a reset makes KVM forget its translations to the root image. The logs
/// of guests that were booted without it replay only if these translations stay.
pub const REMAP_AT_RESET: &str = "remap=1";

/// An image's size is a multiple of this, in bytes.
const BLOCK: u64 = 4096;

/// Why a root image is not available.
#[derive(Debug, thiserror::Error)]
pub enum RootImageError {
    /// The file cannot be read.
    #[error("cannot read the root image {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// Why not.
        #[source]
        source: io::Error,
    },
    /// The file is not a root image.
    #[error("{path} is not a root image: create one with `lockstep image make`")]
    Format {
        /// The file.
        path: PathBuf,
    },
    /// No open image has this identity, and the index does not have it either.
    #[error(
        "this machine needs its root image (--root), a file of {bytes} bytes with the digest {digest:032x}",
        bytes = .0.bytes,
        digest = .0.digest
    )]
    Missing(RootImageId),
    /// The [fetcher](fetch_with) has failed, for this reason.
    #[error("{0}")]
    NotFetched(String),
}

/// An open root image, mapped into this process.
#[derive(Debug)]
pub struct RootImage {
    start: NonNull<std::ffi::c_void>,
    id: RootImageId,
    file: DeltaFile,
}

// SAFETY: the mapping is read-only and belongs to this value alone.
unsafe impl Send for RootImage {}
// SAFETY: as above.
unsafe impl Sync for RootImage {}

/// The open images, by digest.
struct Open {
    all: BTreeMap<u128, Weak<RootImage>>,
    /// Those that stay open without a user.
    kept: BTreeMap<u128, Arc<RootImage>>,
}

impl Open {
    fn lock() -> MutexGuard<'static, Open> {
        static OPEN: Mutex<Open> = Mutex::new(Open { all: BTreeMap::new(), kept: BTreeMap::new() });
        // A panic elsewhere cannot leave a partial entry in the maps.
        OPEN.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&mut self, image: RootImage) -> Arc<RootImage> {
        let image = Arc::new(image);
        self.all.retain(|_, image| image.strong_count() > 0);
        self.all.insert(image.id.digest, Arc::downgrade(&image));
        image
    }

    fn get(&self, id: RootImageId) -> Option<Arc<RootImage>> {
        self.all.get(&id.digest)?.upgrade().filter(|image| image.id == id)
    }
}

/// Brings an image to this host, and returns its file. A vCPU's thread may call it.
pub type Fetcher = Box<dyn Fn(RootImageId) -> Result<PathBuf, String> + Send + Sync>;

static FETCHER: OnceLock<Fetcher> = OnceLock::new();

/// Has [`find`] ask `fetcher` for the images that this host lacks. Only the first call has an effect.
pub fn fetch_with(fetcher: impl FnOnce() -> Fetcher) {
    FETCHER.get_or_init(fetcher);
}

/// The directory of the [index](root_index).
static INDEX: OnceLock<PathBuf> = OnceLock::new();

/// Stores the paths of opened images in this directory, and uses it to find images that this process has not opened.
/// Only the first call has an effect.
pub fn keep_index(directory: PathBuf) {
    let _ = INDEX.set(directory);
}

/// Opens an image so that [`find`] can return it. Reads the whole file to compute its digest, and refuses one of
/// lockstep's own files that no longer has the right one.
pub fn open(path: &Path) -> Result<RootImageId, RootImageError> {
    let image = load(path)?;
    remember(image.id, path);
    let (id, image) = (image.id, Open::lock().add(image));
    keep(image);
    Ok(id)
}

/// Lets an image stay open without a user.
pub fn keep(image: Arc<RootImage>) {
    Open::lock().kept.insert(image.id.digest, image);
}

fn load(path: &Path) -> Result<RootImage, RootImageError> {
    let read = |source| RootImageError::Read { path: path.into(), source };
    let file = DeltaFile::open(path).map_err(read)?;
    let bytes = file.length().map_err(read)?;
    let length = NonZero::new(bytes as usize).filter(|_| bytes.is_multiple_of(BLOCK));
    let expected = integrity::expected_digest(path);
    let invalid = || match expected {
        Some(_) => read(integrity::damaged()),
        None => RootImageError::Format { path: path.into() },
    };
    let mut image = RootImage::map(file, length.ok_or_else(invalid)?).map_err(read)?;
    if image.contents()[SUPERBLOCK..][..4] != MAGIC {
        return Err(invalid());
    }
    image.id.digest = integrity::digest_of(&image.file, || Ok(xxh3_128(image.contents()))).map_err(read)?;
    let id = image.id;
    if expected.is_some_and(|digest| digest != id.digest) {
        return Err(invalid());
    }
    Ok(image)
}

/// Notes in the index where an image is. Without that, users must name it themselves.
pub fn remember(id: RootImageId, path: &Path) {
    if let Some(Err(error)) = INDEX.get().map(|index| root_index::add(index, id.digest, path)) {
        tracing::debug!("cannot remember the path of the root image {}: {error}", path.display());
    }
}

/// Whether [`find`] would return this image without reading a file.
pub fn is_open(id: RootImageId) -> bool {
    Open::lock().get(id).is_some()
}

/// The file that an image has once the agent that has started this process has fetched it.
pub fn path_at_agent(id: RootImageId) -> Option<PathBuf> {
    Some(Roots::at(std::env::var_os(integrity::ROOTS_VARIABLE)?.into()).path(id.into()))
}

/// The image with this identity, if this host has it: an open one, the agent's, or one from the index.
pub fn find_here(id: RootImageId) -> Option<Arc<RootImage>> {
    let kept = {
        let open = Open::lock();
        if let Some(image) = open.get(id) {
            return Some(image);
        }
        Vec::from_iter(open.kept.values().cloned())
    };
    let indexed = INDEX.get().into_iter().flat_map(|index| root_index::paths(index, id.digest));
    let mut files = path_at_agent(id).into_iter().chain(indexed).filter_map(|path| load(&path).ok());
    let part = kept.iter().find_map(|image| image.without_appendix(id));
    let image = part.or_else(|| files.find_map(|it| if it.id == id { Some(it) } else { it.without_appendix(id) }))?;
    Some(Open::lock().add(image))
}

/// The image with this identity: one [of this host](find_here), or else one from the [fetcher](fetch_with).
pub fn find(id: RootImageId) -> Result<Arc<RootImage>, RootImageError> {
    if let Some(image) = find_here(id) {
        return Ok(image);
    }
    let fetch = FETCHER.get().ok_or(RootImageError::Missing(id))?;
    let image = load(&fetch(id).map_err(RootImageError::NotFetched)?)?;
    if image.id == id { Ok(Open::lock().add(image)) } else { Err(RootImageError::Missing(id)) }
}

impl RootImage {
    /// Its digest is left to the caller.
    fn map(file: DeltaFile, length: NonZero<usize>) -> io::Result<Self> {
        let (rights, flags) = (ProtFlags::PROT_READ, MapFlags::MAP_PRIVATE);
        // SAFETY: a new mapping of a file, which no other code uses.
        let start = unsafe { mmap(None, length, rights, flags, file.own(), 0) }?;
        let image = RootImage { start, id: RootImageId { bytes: length.get() as u64, digest: 0 }, file };
        for piece in image.file.pieces(0..image.id.bytes) {
            // Reading a mapping beyond the end of its file would raise SIGBUS.
            if piece.file.metadata()?.len() < piece.part.end {
                return Err(integrity::damaged());
            }
            let address = NonZero::new((image.address() + piece.start) as usize);
            let bytes = NonZero::new(piece.bytes() as usize).expect("no piece is empty");
            // SAFETY: this replaces pages of the new mapping.
            unsafe { mmap(address, bytes, rights, flags | MapFlags::MAP_FIXED, piece.file, piece.part.start as i64) }?;
        }
        Ok(image)
    }

    /// The image of the same files without rewritten programs, if that is the `wanted` one.
    fn without_appendix(&self, wanted: RootImageId) -> Option<Self> {
        let bytes = lockstep_image::erofs::file_system(self.contents());
        (bytes.len() as u64 == wanted.bytes && xxh3_128(bytes) == wanted.digest).then_some(())?;
        let mut image = Self::map(self.file.clone(), NonZero::new(bytes.len())?).ok()?;
        image.id = wanted;
        Some(image)
    }

    /// Its identity.
    pub fn id(&self) -> RootImageId {
        self.id
    }

    /// Its file, open for reading.
    pub(crate) fn file(&self) -> &DeltaFile {
        &self.file
    }

    /// Its address in this process.
    pub fn address(&self) -> u64 {
        self.start.as_ptr() as u64
    }

    /// The byte at `offset`, which only this process sees once it has changed it.
    pub(super) fn writable(&self, offset: u64) -> Option<NonNull<u8>> {
        let offset = usize::try_from(offset).ok().filter(|&offset| offset < self.id.bytes as usize)?;
        // SAFETY: both addresses lie in the mapping, whose size is a multiple of `BLOCK`.
        let (page, byte) =
            unsafe { (self.start.byte_add(offset - offset % BLOCK as usize), self.start.byte_add(offset)) };
        // SAFETY: a page of this private mapping, which stays readable.
        unsafe { mprotect(page, BLOCK as usize, ProtFlags::PROT_READ | ProtFlags::PROT_WRITE) }.ok()?;
        Some(byte.cast())
    }

    /// Its bytes.
    pub fn contents(&self) -> &[u8] {
        // SAFETY: the whole mapping, which lives as long as `self` and is read-only.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr().cast(), self.id.bytes as usize) }
    }
}

impl Drop for RootImage {
    fn drop(&mut self) {
        // SAFETY: the whole mapping, to which no references remain. Unmapping it cannot fail.
        let _ = unsafe { munmap(self.start, self.id.bytes as usize) };
    }
}
