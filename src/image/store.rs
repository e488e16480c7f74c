//! Keeps the container images that were pulled, until the user removes them.
//!
//! | in the directory | content |
//! | --- | --- |
//! | `names/HASH.json` | a [`Pulled`]; it is written last, and removed first |
//! | `blobs/FUNCTION-HASH` | a layer or a configuration, as the registry has it; `.partial` while it is downloaded |
//! | `roots/DIGEST.img` | the root image that was made of them; it may be a [delta](super::delta) |
//! | `layers/FUNCTION-HASH` | a layer's [listing](super::layers) |
//! | `lock` | shared by pulls and look-ups, and exclusive while files are deleted |

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::file::naming;
use super::in_use;
use super::layers::{self, Unpacker};
use super::oci::Digest;
use super::reference::{Reference, Version};
use super::roots::{RootId, Roots};
use super::tree::Tree;

const LISTINGS: &str = "layers";

/// An image in the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pulled {
    /// Its name, as [`Reference`] prints it.
    pub name: String,
    /// The digest of its index or manifest in the registry.
    pub digest: Digest,
    /// Its configuration and its layers.
    pub blobs: Vec<Digest>,
    /// Its root image.
    pub root: RootId,
}

impl Pulled {
    /// Its name with its digest in place of a tag.
    pub fn pinned(&self) -> Option<Reference> {
        Some(Reference { version: Version::Digest(self.digest.clone()), ..self.name.parse().ok()? })
    }

    /// Whether it is named by its digest, as an image is whose tag has moved on.
    pub fn is_untagged(&self) -> bool {
        matches!(self.name.parse(), Ok(Reference { version: Version::Digest(_), .. }))
    }
}

/// The directory of pulled images.
#[derive(Clone, Debug)]
pub struct Store {
    directory: PathBuf,
}

impl Store {
    /// This user's store, `pulled` in the [cache](super::cache::directory). Creates it if it is missing.
    pub fn open() -> anyhow::Result<Self> {
        let cache = super::cache::directory();
        Self::in_cache(&cache.context("nowhere to keep an image: neither XDG_CACHE_HOME nor HOME is set")?)
    }

    /// The store in another cache. Creates it if it is missing.
    pub fn in_cache(cache: &Path) -> anyhow::Result<Self> {
        let directory = cache.join("pulled");
        for part in ["names", "blobs", "roots"].map(|part| directory.join(part)) {
            // Images may be private.
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&part).map_err(|error| naming(&part, error))?;
        }
        Ok(Store { directory })
    }

    /// Its root images.
    pub fn roots(&self) -> Roots {
        Roots::at(self.directory.join("roots"))
    }

    /// Unpacks the layers of an image that this store is to get.
    pub fn unpacker(&self) -> Unpacker {
        Unpacker::new(self.directory.join(LISTINGS), self.roots())
    }

    /// The file of a blob.
    pub fn blob(&self, digest: &Digest) -> PathBuf {
        let (function, hash) = digest.parts();
        self.directory.join(format!("blobs/{function}-{hash}"))
    }

    fn record(&self, name: &str) -> PathBuf {
        self.directory.join(format!("names/{:032x}.json", xxh3_128(name.as_bytes())))
    }

    /// All images, by name.
    pub fn list(&self) -> io::Result<Vec<Pulled>> {
        let mut images: Vec<Pulled> = Vec::new();
        for path in files_in(&self.directory.join("names"))? {
            if path.extension().is_some_and(|kind| kind == "json") {
                match fs::read(&path) {
                    // An image whose record is damaged is pulled again.
                    Ok(bytes) => images.extend(serde_json::from_slice::<Pulled>(&bytes)),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(naming(&path, error)),
                }
            }
        }
        images.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(images)
    }

    /// The records that a name stands for. A digest stands for all tags of its image.
    fn named(&self, name: &Reference) -> io::Result<Vec<Pulled>> {
        let is_meant = |image: &Pulled| image.name == name.to_string() || image.pinned().as_ref() == Some(name);
        Ok(self.list()?.into_iter().filter(is_meant).collect())
    }

    /// The record of a name, and when that was last pulled, built or given. The image's file is not checked.
    pub fn added(&self, name: &Reference) -> io::Result<Option<(Pulled, SystemTime)>> {
        let with_time = |image: Pulled| Some((fs::metadata(self.record(&image.name)).ok()?.modified().ok()?, image));
        Ok(self.named(name)?.into_iter().find_map(with_time).map(|(time, image)| (image, time)))
    }

    /// The image with this name, if its root image is there and intact. It is not pruned while this process runs.
    pub fn find(&self, name: &Reference) -> io::Result<Option<Pulled>> {
        // Nobody prunes a store that is read-only.
        let _held = self.hold().ok();
        let is_intact = |image: &Pulled| {
            let (is_intact, path) = (self.roots().is_intact(image.root), self.roots().path(image.root));
            if !is_intact && path.exists() {
                tracing::warn!("{} is damaged, so {name} counts as missing", path.display());
            }
            is_intact
        };
        let found = self.named(name)?.into_iter().find(is_intact);
        Ok(found.inspect(|image| in_use::keep_open(self.roots().path(image.root))))
    }

    /// Records an image whose files are in the store. The image that had its tag before keeps a name by its digest,
    /// because recordings may need it.
    pub fn add(&self, image: &Pulled) -> anyhow::Result<()> {
        in_use::keep_open(self.roots().path(image.root));
        let before = self.named(&image.name.parse()?)?.into_iter().filter(|before| before.root != image.root);
        let before = before.filter_map(|before| Some(Pulled { name: before.pinned()?.to_string(), ..before }));
        for image in before.chain([image.clone()]) {
            let path = self.record(&image.name);
            let write = || {
                let mut file = tempfile::NamedTempFile::new_in(self.directory.join("names"))?;
                file.write_all(&serde_json::to_vec_pretty(&image)?)?;
                file.as_file().sync_all()?;
                anyhow::Ok(file.persist(&path)?)
            };
            write().with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    /// Adds the image in an archive, such as that of `docker save`. `digest` stands for it, as a registry's would.
    pub fn import(&self, name: &Reference, digest: Digest, archive: &Path) -> anyhow::Result<Pulled> {
        self.import_files(name, digest, &super::files(archive, self.roots().directory())?)
    }

    /// Like `import`, for an image that is unpacked.
    pub fn import_files(&self, name: &Reference, digest: Digest, files: &Tree) -> anyhow::Result<Pulled> {
        self.import_unpacked(name, digest, files, self.unpacker())
    }

    /// Like `import_files`, and remembers the layers that an `unpacker` has made them of.
    pub fn import_unpacked(
        &self,
        name: &Reference,
        digest: Digest,
        files: &Tree,
        unpacker: Unpacker,
    ) -> anyhow::Result<Pulled> {
        let _held = self.hold()?;
        let root = unpacker.finish(files, |roots, file| roots.add_sealed(file, None))?;
        let image = Pulled { name: name.to_string(), digest, blobs: Vec::new(), root };
        self.add(&image).map(|()| image)
    }

    fn lock_file(&self) -> io::Result<File> {
        let path = self.directory.join("lock");
        File::options().read(true).append(true).create(true).open(&path).map_err(|error| naming(&path, error))
    }

    /// No file is deleted while the result lives.
    pub fn hold(&self) -> io::Result<File> {
        let file = self.lock_file()?;
        file.lock_shared().map(|()| file)
    }

    /// Removes a name, and all files that no other name needs. Returns the images that had it. Waits for running pulls.
    pub fn remove(&self, name: &Reference) -> io::Result<Vec<Pulled>> {
        let (exclusive, removed) = (self.lock()?, self.named(name)?);
        if !removed.is_empty() {
            exclusive.remove(&removed, &exclusive.garbage(&removed)?)?;
        }
        Ok(removed)
    }

    /// Waits for running pulls. Later ones, and look-ups, wait while the result lives.
    pub fn lock(&self) -> io::Result<Exclusive<'_>> {
        let file = self.lock_file()?;
        file.lock().map(|()| Exclusive { store: self, _lock: file })
    }
}

/// The right to delete files of a store.
pub struct Exclusive<'a> {
    store: &'a Store,
    _lock: File,
}

impl Exclusive<'_> {
    /// Those of these root images that a running process has found, pulled or opened.
    pub fn in_use(&self, roots: &[PathBuf]) -> io::Result<BTreeSet<PathBuf>> {
        let if_open = |path: &PathBuf| in_use::is_open(path).map(|is_open| is_open.then(|| path.clone())).transpose();
        roots.iter().filter_map(if_open).collect()
    }

    /// The files that no name but these needs. They include what interrupted pulls have left.
    pub fn garbage(&self, removed: &[Pulled]) -> io::Result<Vec<PathBuf>> {
        let (store, mut needed) = (self.store, BTreeSet::new());
        for image in store.list()?.iter().filter(|image| !removed.contains(image)) {
            needed.extend(image.blobs.iter().map(|blob| store.blob(blob)).chain([store.roots().path(image.root)]));
        }
        let files = [files_in(&store.directory.join("blobs"))?, files_in(store.roots().directory())?];
        Ok(files.into_iter().flatten().filter(|path| !needed.contains(path) && !path.is_dir()).collect())
    }

    /// Removes these names, and then files of their [`garbage`](Self::garbage).
    pub fn remove(&self, removed: &[Pulled], files: &[PathBuf]) -> io::Result<()> {
        for path in removed.iter().map(|image| self.store.record(&image.name)).chain(files.iter().cloned()) {
            in_use::release(&path);
            fs::remove_file(&path).map_err(|error| naming(&path, error))?;
        }
        self.store.roots().delete_remains();
        layers::forget_deleted(&self.store.directory.join(LISTINGS), &self.store.roots());
        Ok(())
    }
}

fn files_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).map_err(|error| naming(directory, error))?;
    entries.map(|entry| Ok(entry?.path())).collect()
}
