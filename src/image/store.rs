//! Keeps the container images that were pulled, until the user removes them.
//!
//! | in the directory | content |
//! | --- | --- |
//! | `names/HASH.json` | a [`Pulled`]; it is written last, and removed first |
//! | `blobs/FUNCTION-HASH` | a layer or a configuration, as the registry has it; `.partial` while it is downloaded |
//! | `roots/DIGEST.img` | the root image that was made of them |
//! | `lock` | shared by pulls, and exclusive while files are deleted |

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::oci::Digest;
use super::reference::{Reference, Version};
use super::roots::{RootId, Roots};
use super::tree::naming;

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
        let directory =
            cache.context("nowhere to keep an image: neither XDG_CACHE_HOME nor HOME is set")?.join("pulled");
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

    /// The image with this name, if its root image is there and intact.
    pub fn find(&self, name: &Reference) -> io::Result<Option<Pulled>> {
        Ok(self.named(name)?.into_iter().find(|image| self.roots().is_intact(image.root)))
    }

    /// Records an image whose files are in the store. The image that had its tag before keeps a name by its digest,
    /// because recordings may need it.
    pub fn add(&self, image: &Pulled) -> anyhow::Result<()> {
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
        let (_held, roots) = (self.hold()?, self.roots());
        let mut file = roots.begin()?;
        super::erofs::write(&super::files(archive, roots.directory())?, file.as_file_mut())?;
        let image = Pulled { name: name.to_string(), digest, blobs: Vec::new(), root: roots.add(file, None)? };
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
        let lock = self.lock_file()?;
        lock.lock()?;
        let removed = self.named(name)?;
        if removed.is_empty() {
            return Ok(removed);
        }
        let delete = |path: &Path| fs::remove_file(path).map_err(|error| naming(path, error));
        removed.iter().try_for_each(|image| delete(&self.record(&image.name)))?;
        let mut needed = BTreeSet::new();
        for image in self.list()? {
            needed.extend(image.blobs.iter().map(|blob| self.blob(blob)).chain([self.roots().path(image.root)]));
        }
        for part in ["blobs", "roots"] {
            let files = files_in(&self.directory.join(part))?;
            files.iter().filter(|path| !needed.contains(*path)).try_for_each(|path| delete(path))?;
        }
        Ok(removed)
    }
}

fn files_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).map_err(|error| naming(directory, error))?;
    entries.map(|entry| Ok(entry?.path())).collect()
}
