//! Opens and locks the image that `--disk` names, and reads its metadata.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use lockstep_machine::machine::blocks::SECTOR;

use super::DiskError;
use super::faults::Faulty;
use super::fence::{Fences, Fencing};
use super::growth::{Growing, Grows};
use super::image::{Image, MAX_ALIGN};
use super::joined::Joined;
use super::lock::{self, Hold, Lock};
use super::medium::{Medium, RawFile};
use super::metadata::{ImageMetadata, ImageRole, MetadataError, random};
use super::spec::{Cache, DiskSpec, Format, Mode, Remote};
use super::volumes::Volumes;

/// Who opens an image.
#[derive(Clone, Copy, Debug)]
pub enum Owner<'a> {
    /// A VM with this name and without a partner.
    Alone(&'a str),
    /// A host of a pair that runs the VM with this name.
    Pair(&'a str),
}

impl Owner<'_> {
    /// The VM's name.
    pub fn vm(&self) -> &str {
        match self {
            Owner::Alone(vm) | Owner::Pair(vm) => vm,
        }
    }
}

/// An image that this process has open and locked.
pub struct Opened {
    /// The image, or several joined ones.
    pub image: Image,
    /// The number of sectors of each image, without the hidden volume.
    pub parts: Vec<u64>,
    /// Whether a hidden volume follows them, for which there are storage nodes.
    pub keeps_layers: bool,
    /// The locks on the images.
    pub locks: Vec<Lock>,
    /// The image's metadata file. `None`: the image is read-only and has none.
    pub metadata: Option<ImageMetadata>,
    /// The path of the metadata file.
    pub metadata_path: PathBuf,
    /// The metadata files of hosts that share the image. `None`: it is not shared, or is read-only.
    pub fences: Option<Box<dyn Fencing>>,
    /// The number of the newest of these metadata files.
    pub seen: u64,
    /// Identifies the contents: images with equal numbers have equal contents. Zero: unknown.
    pub contents: u128,
}

/// The first bytes of other image formats.
const MAGICS: [(&[u8], &str); 3] =
    [(b"QFI\xfb", "a qcow2 image"), (b"KDMV", "a VMDK image"), (b"vhdxfile", "a VHDX image")];

/// Opens the image of `spec` for `owner`.
pub fn open(spec: &DiskSpec, owner: Owner) -> Result<Opened, DiskError> {
    open_growing(spec, owner, &|_| false)
}

/// The same, with named volumes that may grow by themselves.
pub(super) fn open_growing(spec: &DiskSpec, owner: Owner, grows: Grows) -> Result<Opened, DiskError> {
    let nbd = match &spec.remote {
        Some(Remote::Chain(volume)) => return super::chain::open(spec, owner, volume, grows),
        Some(Remote::Nbd(address)) => Some(address),
        None => None,
    };
    let hold = match (spec.read_only, spec.mode, owner) {
        (true, _, _) => Hold::Reading,
        (false, Mode::Shared, Owner::Pair(vm)) => Hold::With(vm),
        (false, Mode::Separate, Owner::Pair(_)) | (false, _, Owner::Alone(_)) => Hold::Alone,
    };
    let path = &spec.file;
    let metadata_path = spec.metadata_path();
    let locks = match nbd {
        None => files(spec).map(|path| hold_image(spec, path, hold)).collect::<Result<_, _>>()?,
        Some(_) if spec.read_only => Vec::new(),
        // NBD has no locks.
        Some(_) => vec![hold_beside(path, &metadata_path, hold)?],
    };
    let alone = |image: Image| {
        let sectors = image.size() / SECTOR;
        (image, vec![sectors])
    };
    let (image, parts) = match (nbd, spec.format) {
        (Some(address), _) => alone(super::nbd::open(spec, address)?),
        (None, Some(Format::Qcow2)) => alone(super::qcow2::open(spec)?),
        (None, None | Some(Format::Raw | Format::Volumes)) => open_raw(spec, grows)?,
    };
    let failed = |what| move |source| DiskError::Image { what, path: path.clone(), source };
    let fences = Fences::of(&metadata_path);
    let (metadata, seen) = match (nbd, &spec.stamp) {
        // Read-only, and nothing is beside it.
        (Some(_), None) => (None, 0),
        (Some(_) | None, _) => read_metadata(spec, owner, &metadata_path, &fences, hold == Hold::Alone)?,
    };
    let contents = match &metadata {
        // An image that was not closed cleanly may differ from every other one.
        Some(metadata) if !metadata.clean && spec.mode == Mode::Separate => random().map_err(failed("name"))?,
        Some(metadata) if spec.mode == Mode::Separate => metadata.contents(),
        Some(metadata) => metadata.disk(),
        None => 0,
    };
    let is_fenced = spec.mode == Mode::Shared && !spec.read_only;
    // The guest of a pair outlives its host, with what that host's file system has not recorded yet, and may outlive
    // the storage's cache. With `cache=writeback` both hosts are one machine, and end with its cache.
    if is_fenced && matches!(owner, Owner::Pair(_)) && spec.cache == Cache::None {
        image.write_through();
    }
    let fences = is_fenced.then(|| Box::new(fences) as Box<dyn Fencing>);
    Ok(Opened { image, parts, keeps_layers: false, locks, metadata, metadata_path, fences, seen, contents })
}

/// The image files of a disk.
fn files(spec: &DiskSpec) -> impl Iterator<Item = &PathBuf> {
    [&spec.file].into_iter().chain(&spec.also)
}

/// Locks an image and checks that it has the given format.
fn hold_image(spec: &DiskSpec, path: &Path, hold: Hold) -> Result<Lock, DiskError> {
    let failed = |what| move |source| DiskError::Image { what, path: path.into(), source };
    // Read without O_DIRECT, which cannot read only a few bytes. This comes first, so that only an image is locked.
    let raw = RawFile::open(path, spec.read_only, false).map_err(failed("open"))?;
    let file = File::options().read(true).write(!spec.read_only).open(path).map_err(failed("open"))?;
    let Some(lock) = lock::lock(file, hold).map_err(failed("lock"))? else {
        return Err(DiskError::InUse { path: path.into() });
    };
    let mut first = [0; 8];
    let read = if raw.size() >= 8 { raw.read_at(&mut first, 0).map_err(failed("read"))? } else { 0 };
    check_format(spec, path, &first[..read])?;
    Ok(lock)
}

/// Refuses an image whose first bytes are those of another format, unless its format was given.
pub(super) fn check_format(spec: &DiskSpec, path: &Path, first: &[u8]) -> Result<(), DiskError> {
    match MAGICS.iter().find(|(magic, _)| first.starts_with(magic)) {
        Some((_, looks_like)) if spec.format.is_none() => Err(DiskError::Format { path: path.into(), looks_like }),
        Some(_) | None => Ok(()),
    }
}

/// Locks an image that has no locks of its own: the lock is on a file beside its metadata file.
fn hold_beside(image: &Path, metadata: &Path, hold: Hold) -> Result<Lock, DiskError> {
    let mut path = metadata.as_os_str().to_os_string();
    path.push(".lock");
    let path = PathBuf::from(path);
    let failed = |what| {
        let path = path.clone();
        move |source| DiskError::Image { what, path, source }
    };
    let file =
        File::options().read(true).write(true).create(true).truncate(false).open(&path).map_err(failed("lock"))?;
    lock::lock(file, hold).map_err(failed("lock"))?.ok_or_else(|| DiskError::InUse { path: image.into() })
}

/// Reads or creates the metadata file, and returns the number of the newest metadata file of hosts that share the
/// image. A VM without a partner has no arbiter to ask, so an image with the role of a copy is refused here.
fn read_metadata(
    spec: &DiskSpec,
    owner: Owner,
    path: &Path,
    fences: &Fences,
    alone: bool,
) -> Result<(Option<ImageMetadata>, u64), DiskError> {
    let made = |source| MetadataError::File { what: "make", path: path.into(), source };
    let new = ImageMetadata::new(owner.vm(), spec.mode).map_err(made)?;
    let newest = match fences.newest() {
        Err(MetadataError::Damaged { .. }) if spec.force && !spec.read_only => {
            fences.clear()?;
            None
        }
        newest => newest?,
    };
    let (metadata, mut seen) = match newest {
        Some((number, metadata)) => (Some(metadata), number),
        None => {
            let metadata = match ImageMetadata::read(path) {
                Err(MetadataError::Damaged { .. }) if spec.force => {
                    new.write(path)?;
                    Some(new)
                }
                Ok(None) if !spec.read_only => Some(new.read_or_create(path)?),
                other => other?,
            };
            (metadata, 0)
        }
    };
    if let (Some(metadata), true, 1..) = (&metadata, alone, seen) {
        // No other host shares the image now, so one metadata file is enough.
        metadata.write(path)?;
        fences.clear()?;
        seen = 0;
    }
    if let (Some(metadata), Owner::Alone(_)) = (&metadata, owner)
        && !spec.force
    {
        match metadata.role {
            ImageRole::Live => {}
            ImageRole::Following => return Err(DiskError::Following { path: spec.file.clone() }),
            ImageRole::Copying => return Err(DiskError::Copying { path: spec.file.clone() }),
        }
    }
    Ok((metadata, seen))
}

/// Opens raw images as one disk. Also returns the number of sectors of each.
fn open_raw(spec: &DiskSpec, grows: Grows) -> Result<(Image, Vec<u64>), DiskError> {
    let open = |path: &PathBuf| match spec.cache {
        Cache::Writeback => {
            let raw = RawFile::open(path, spec.read_only, false);
            Ok((raw.map_err(|source| DiskError::Image { what: "open", path: path.clone(), source })?, 1))
        }
        Cache::None => open_direct(path, spec.read_only),
    };
    let (images, aligns): (Vec<RawFile>, Vec<u64>) =
        files(spec).map(open).collect::<Result<Vec<_>, DiskError>>()?.into_iter().unzip();
    let align = aligns.into_iter().max().unwrap_or(1);
    let unit = align.max(SECTOR);
    for (path, image) in files(spec).zip(&images) {
        let size = image.size();
        if size == 0 || !size.is_multiple_of(unit) {
            return Err(DiskError::Size { path: path.clone(), size, unit });
        }
    }
    let sectors: Vec<u64> = images.iter().map(|image| image.size() / SECTOR).collect();
    if spec.format == Some(Format::Volumes) {
        let names = files(spec).map(|path| path.file_stem().unwrap_or_default().display().to_string());
        let volumes =
            Volumes::new(names.zip(images.into_iter().map(|image| Box::new(image) as Box<dyn Growing>)), grows);
        let volumes = volumes.map_err(|source| DiskError::Image { what: "open", path: spec.file.clone(), source })?;
        let size = volumes.size();
        return Ok((with_faults(spec, volumes, size, align), sectors));
    }
    let size = sectors.iter().sum::<u64>() * SECTOR;
    Ok((with_faults(spec, Joined::new(images), size, align), sectors))
}

/// An image on `medium`, with the faults of `spec`.
pub(super) fn with_faults(spec: &DiskSpec, medium: impl Medium + 'static, size: u64, align: u64) -> Image {
    let medium: Box<dyn Medium> = match &spec.faults {
        Some(faults) => Box::new(Faulty::new(medium, faults.clone(), align)),
        None => Box::new(medium),
    };
    Image::new(medium, size, align, spec.mode == Mode::Separate)
}

/// Opens an image with O_DIRECT and finds the size of the blocks that have to be read and written whole.
fn open_direct(path: &Path, read_only: bool) -> Result<(RawFile, u64), DiskError> {
    let no_direct = |error: io::Error| match error.raw_os_error() {
        Some(nix::libc::EINVAL) => DiskError::NoDirect { path: path.into() },
        _ => DiskError::Image { what: "open", path: path.into(), source: error },
    };
    let raw = RawFile::open(path, read_only, true).map_err(no_direct)?;
    let mut memory = vec![0; 3 * MAX_ALIGN as usize];
    let start = memory.as_ptr().align_offset(MAX_ALIGN as usize);
    for align in [SECTOR, 1024, 2048, MAX_ALIGN] {
        // The position and the memory are aligned to `align` and to no larger block size.
        let at = if raw.size() >= 2 * align { align } else { 0 };
        let part = &mut memory[start + align as usize..][..align as usize];
        match raw.read_at(part, at) {
            Ok(_) => return Ok((raw, align)),
            Err(error) if error.raw_os_error() == Some(nix::libc::EINVAL) => {}
            Err(error) => return Err(no_direct(error)),
        }
    }
    Err(DiskError::NoDirect { path: path.into() })
}
