//! The keys of a host or a person, and their file: a private key, its certificate, and the certificates of the
//! authorities that they trust, all in PEM.
//!
//! There are two ways to get them. A `site` issues them from one authority (`lockstep keys`). A member of a
//! [roster](crate::roster) issues its own, and also trusts the authorities that the roster lists.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use crate::roster::{KEYS_HEADING, Kind, write_durably};

/// The length of a member's or a token's ID.
pub const ID_LETTERS: usize = 16;

/// The largest accepted size of a file with keys.
const MAX_BYTES: u64 = 1 << 20;

/// A private key, its certificate, and the certificates of the authorities that its owner trusts.
pub struct Keys {
    /// The content of their file.
    pub pem: String,
}

impl Keys {
    /// The file of this user's own keys. `None`: there is no home directory.
    pub fn user_path() -> Option<PathBuf> {
        Some(std::env::home_dir()?.join(".config/lockstep/keys.pem"))
    }

    /// Reads a file, without a look at its content.
    pub fn read(path: &Path) -> io::Result<Self> {
        let mut bytes = Vec::new();
        if File::open(path)?.take(MAX_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_BYTES {
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it has more than {MAX_BYTES} bytes")));
        }
        Ok(Keys { pem: String::from_utf8_lossy(&bytes).into_owned() })
    }

    /// Replaces a file durably, by one that only its owner can read.
    pub fn write(&self, path: &Path) -> io::Result<()> {
        write_durably(path, self.pem.as_bytes(), 0o600)
    }

    /// The keys in this text, if they are a member's.
    pub fn from_pem(pem: String) -> Option<Self> {
        Some(Keys { pem }).filter(|keys| !keys.id().is_empty())
    }

    /// Their ID in a roster. It is empty if they are a site's.
    pub fn id(&self) -> &str {
        self.pem.strip_prefix(KEYS_HEADING).and_then(|rest| rest.get(..ID_LETTERS)).unwrap_or_default()
    }

    /// Whether they were made for this kind of member.
    pub fn are_for(&self, kind: Kind) -> bool {
        self.pem.lines().next().is_some_and(|heading| heading.ends_with(&format!(" {kind:?}")))
    }

    /// The certificate of their last authority, in PEM.
    pub fn authority(&self) -> &str {
        &self.pem[self.pem.rfind("-----BEGIN CERTIFICATE").unwrap_or(self.pem.len())..]
    }
}
