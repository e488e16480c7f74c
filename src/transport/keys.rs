//! The settings and the keys of this process.

use std::ffi::OsString;
use std::fs::Metadata;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use crate::tls::Identity;
use crate::{Keys, Settings};

/// Why this host cannot prove who it is.
#[derive(Debug, thiserror::Error)]
pub enum KeysError {
    /// The file cannot be read.
    #[error(
        "connections to other hosts need keys, and {} cannot be read: `lockstep keys` makes them, --keys names another \
         file, and --insecure-plaintext does without",
        path.display()
    )]
    Read {
        /// The file.
        path: PathBuf,
        /// The error.
        #[source]
        source: io::Error,
    },
    /// Every user of this host can read the private key.
    #[error("every user of this host can read the private key in {0}: chmod 600 {0}")]
    Exposed(String),
    /// The file has something else.
    #[error("{} has no valid keys: {reason}", path.display())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The cargo feature `tls` is off.
    #[error("this lockstep was built without TLS, and reaches only its own host: build it with default features")]
    NotBuilt,
}

static SETTINGS: RwLock<Settings> = RwLock::new(Settings { keys: None, insecure_plaintext: false });

/// Sets how this process connects to other hosts from now on.
pub fn configure(settings: Settings) {
    *SETTINGS.write().unwrap_or_else(PoisonError::into_inner) = settings;
}

/// How this process connects to other hosts.
pub fn settings() -> Settings {
    SETTINGS.read().unwrap_or_else(PoisonError::into_inner).clone()
}

/// The variables that give another process the settings of this one.
pub fn environment() -> Vec<(&'static str, OsString)> {
    settings().environment()
}

/// The file with this process's keys.
pub fn path() -> PathBuf {
    let own = || Keys::user_path().filter(|keys| keys.exists());
    settings().keys.or_else(own).unwrap_or_else(|| crate::roster::HOST_KEYS.into())
}

/// Checks the keys that a connection to another host would use, and returns their file.
pub fn check_keys() -> Result<PathBuf, KeysError> {
    let path = path();
    read(&path, None).map(|_| path)
}

/// A version of the file: a new one has another inode or time.
pub type Version = (u64, i64, i64);

pub fn version(file: &Metadata) -> Version {
    (file.ino(), file.mtime(), file.mtime_nsec())
}

/// The file could not be read when it was looked at last.
static IS_UNREADABLE: AtomicBool = AtomicBool::new(false);

static LOADED: Mutex<Option<(Version, Arc<Identity>)>> = Mutex::new(None);

/// The identity that a connection with this address needs. `None`: it is plain text.
pub(crate) fn identity_for(peer: SocketAddr) -> io::Result<Option<Arc<Identity>>> {
    if peer.ip().to_canonical().is_loopback() || settings().insecure_plaintext {
        return Ok(None);
    }
    identity().map(Some)
}

/// The identity of this process.
pub fn identity() -> io::Result<Arc<Identity>> {
    let mut loaded = LOADED.lock().unwrap_or_else(PoisonError::into_inner);
    let known = loaded.as_ref().map(|(version, _)| *version);
    match read(&path(), known) {
        Ok(new) => {
            IS_UNREADABLE.store(false, Relaxed);
            *loaded = new.or_else(|| loaded.take());
        }
        Err(error) if known.is_none() => return Err(io::Error::other(error)),
        // A renewed file may be incomplete for a moment. This is said once, not for each connection.
        Err(error) => {
            if !IS_UNREADABLE.swap(true, Relaxed) {
                tracing::warn!(error = &error as &dyn std::error::Error, "continuing with the old keys");
            }
        }
    }
    if let Some((_, identity)) = &mut *loaded
        && let Some(renewed) = identity.with_newer_roster()
    {
        *identity = Arc::new(renewed);
    }
    loaded.as_ref().map(|(_, identity)| identity.clone()).ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Reads the keys, if the file has another version than `known`.
fn read(path: &Path, known: Option<Version>) -> Result<Option<(Version, Arc<Identity>)>, KeysError> {
    if cfg!(not(feature = "tls")) {
        return Err(KeysError::NotBuilt);
    }
    let unreadable = |source| KeysError::Read { path: path.into(), source };
    let file = std::fs::metadata(path).map_err(unreadable)?;
    if known == Some(version(&file)) {
        return Ok(None);
    }
    if file.mode() & 0o004 != 0 {
        return Err(KeysError::Exposed(path.display().to_string()));
    }
    let Keys { pem } = Keys::read(path).map_err(unreadable)?;
    let identity = Identity::new(pem.as_bytes()).map_err(|reason| KeysError::Invalid { path: path.into(), reason })?;
    Ok(Some((version(&file), Arc::new(identity))))
}
