//! Reads and writes the metadata file beside an image, `IMAGE.lockstep`: its VM, generation and role.
//!
//! The metadata file shows whether a VM may continue with this image or whether the image has missed changes. While
//! hosts share an image, each host that goes live publishes a new metadata file (see [`fence`](super::fence)).
//!
//! ```text
//!              go_live                    (killed)
//!   new, clean ───────► live, not clean ───────────► live, not clean: has all flushed data; the VM may start from it
//!        ▲                   │ ended
//!        └───────────────────┘
//!              begin_receiving                copied               go_live
//!   anything ─────────────────► copying ───────────────► following ───────► live
//!                               (unusable)       (usable by its backup only: it may lack changes)
//! ```

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::spec::Mode;

/// The role of an image for its VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ImageRole {
    /// The image of the host that ran the VM last, as far as this metadata file shows.
    Live,
    /// A backup's copy.
    Following,
    /// An unfinished copy for a backup.
    Copying,
}

/// The metadata of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageMetadata {
    /// The version of this format.
    pub format: u32,
    /// A random number that identifies the disk. It never changes.
    pub disk: String,
    /// A random number that identifies the contents. Two clean images with the same number are equal.
    pub contents: String,
    /// The VM that used the image last.
    pub vm: String,
    /// The mode in which it was used last.
    pub mode: Mode,
    /// The VM's generation when this image went live, or was copied.
    pub generation: u64,
    /// The role for its VM.
    pub role: ImageRole,
    /// Whether the image has every change that its VM made.
    pub clean: bool,
}

/// The metadata file and its checksum, as they are in the file.
#[derive(Serialize, Deserialize)]
struct Sealed {
    #[serde(rename = "stamp")]
    metadata: ImageMetadata,
    /// XXH3, 64 bits, of the metadata file as compact JSON.
    check: String,
}

/// Why a metadata file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum MetadataError {
    /// The file cannot be read or written.
    #[error("cannot {what} the image metadata {}", path.display())]
    File {
        /// What was tried.
        what: &'static str,
        /// The metadata file.
        path: PathBuf,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
    /// The contents are not a valid metadata file.
    #[error(
        "the image metadata {} is damaged: if you know that the image is the right one, remove this file or add \
             `,force`",
        path.display()
    )]
    Damaged {
        /// The metadata file.
        path: PathBuf,
    },
}

/// A longer file is not a metadata file.
pub const MAX_BYTES: u64 = 64 << 10;
/// The version of this format.
pub const FORMAT: u32 = 1;

/// A new random number of 128 bits.
#[allow(clippy::disallowed_methods, reason = "the machine is told of it by its configuration, which is in the log")]
pub fn random() -> io::Result<u128> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(u128::from_le_bytes(bytes))
}

/// A number as metadata files contain it.
pub fn hex(number: u128) -> String {
    format!("{number:032x}")
}

fn number(hex: &str) -> Option<u128> {
    u128::from_str_radix(hex, 16).ok().filter(|_| hex.len() == 32)
}

impl ImageMetadata {
    /// A metadata file for an image that has none.
    pub fn new(vm: &str, mode: Mode) -> io::Result<Self> {
        Ok(ImageMetadata {
            format: FORMAT,
            disk: hex(random()?),
            contents: hex(random()?),
            vm: vm.into(),
            mode,
            generation: 0,
            role: ImageRole::Live,
            clean: true,
        })
    }

    /// The number that identifies the disk.
    pub fn disk(&self) -> u128 {
        number(&self.disk).unwrap_or(0)
    }

    /// The number that identifies the contents.
    pub fn contents(&self) -> u128 {
        number(&self.contents).unwrap_or(0)
    }

    /// The file's contents for this metadata file, with a checksum.
    pub fn sealed(&self) -> Vec<u8> {
        let body = serde_json::to_string(self).expect("plain words and numbers");
        let check = format!("{:016x}", xxhash_rust::xxh3::xxh3_64(body.as_bytes()));
        let mut bytes = serde_json::to_vec_pretty(&Sealed { metadata: self.clone(), check }).expect("as above");
        bytes.push(b'\n');
        bytes
    }

    /// Parses a file's contents. `None`: they are not a valid metadata file.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let Sealed { metadata, check } = serde_json::from_slice(bytes).ok()?;
        let body = serde_json::to_string(&metadata).ok()?;
        let right = format!("{:016x}", xxhash_rust::xxh3::xxh3_64(body.as_bytes()));
        let sound =
            metadata.format == FORMAT && number(&metadata.disk).is_some() && number(&metadata.contents).is_some();
        (check == right && sound).then_some(metadata)
    }

    /// Reads the metadata file at `path`; `None`: there is none.
    pub fn read(path: &Path) -> Result<Option<Self>, MetadataError> {
        let failed = |source| MetadataError::File { what: "read", path: path.into(), source };
        let bytes = match File::open(path) {
            Ok(file) => {
                let mut bytes = Vec::new();
                io::Read::read_to_end(&mut io::Read::take(file, MAX_BYTES), &mut bytes).map_err(failed)?;
                bytes
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(failed(source)),
        };
        Self::parse(&bytes).map(Some).ok_or_else(|| MetadataError::Damaged { path: path.into() })
    }

    /// Writes the metadata file to `path`, durably and atomically. With `anew`: only if there is none, else returns
    /// `false`.
    fn put(&self, path: &Path, anew: bool) -> Result<bool, MetadataError> {
        let failed = |source| MetadataError::File { what: "write", path: path.into(), source };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // The name is random, because hosts that share a directory do not share process ids.
        let temporary = path.with_file_name(format!(".{name}.{}", hex(random().map_err(failed)?)));
        let written = self.put_by_way_of(&temporary, path, anew);
        if written.as_ref().is_ok_and(|new| *new) && !anew {
            return Ok(true);
        }
        // Either a hard link now has the final name, or the file must not stay.
        let _ = fs::remove_file(&temporary);
        written.map_err(failed)
    }

    fn put_by_way_of(&self, temporary: &Path, path: &Path, anew: bool) -> io::Result<bool> {
        let mut file = File::create_new(temporary)?;
        file.write_all(&self.sealed())?;
        file.sync_all()?;
        if anew {
            match fs::hard_link(temporary, path) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(false),
                Err(error) => return Err(error),
            }
        } else {
            fs::rename(temporary, path)?;
        }
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(directory)?.sync_all()?;
        Ok(true)
    }

    /// Writes the metadata file to `path`, durably and atomically.
    pub fn write(&self, path: &Path) -> Result<(), MetadataError> {
        self.put(path, false).map(|_| ())
    }

    /// Reads the metadata file at `path`, or creates it from `self` if there is none. Two hosts that do this at once
    /// get the same metadata file.
    pub(crate) fn read_or_create(self, path: &Path) -> Result<Self, MetadataError> {
        loop {
            if let Some(metadata) = Self::read(path)? {
                return Ok(metadata);
            }
            if self.put(path, true)? {
                return Ok(self);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_is_read_as_it_was_written_and_a_changed_one_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.lockstep");
        assert!(ImageMetadata::read(&path).unwrap().is_none());
        let metadata = ImageMetadata { generation: 7, ..ImageMetadata::new("vm", Mode::Separate).unwrap() };
        metadata.write(&path).unwrap();
        assert_eq!(ImageMetadata::read(&path).unwrap(), Some(metadata));
        let text = fs::read_to_string(&path).unwrap();
        for changed in [text.replace("\"generation\": 7", "\"generation\": 8"), text[..40].into(), String::new()] {
            assert_ne!(changed, text);
            fs::write(&path, changed).unwrap();
            assert!(matches!(ImageMetadata::read(&path), Err(MetadataError::Damaged { .. })));
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "nothing is left lying about");
    }

    #[test]
    fn two_hosts_that_find_no_stamp_agree_on_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.lockstep");
        let host = || {
            let path = path.clone();
            std::thread::spawn(move || ImageMetadata::new("vm", Mode::Shared).unwrap().read_or_create(&path).unwrap())
        };
        let hosts: Vec<_> = (0..8).map(|_| host()).collect();
        let copies: Vec<_> = hosts.into_iter().map(|host| host.join().unwrap()).collect();
        assert!(copies.iter().all(|metadata| *metadata == copies[0]));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
