//! Keys for the hosts of a test bed.

#[cfg(feature = "tls")]
pub use with_tls::{provide, write_for_qemu};

/// Lets this process, and those that it starts, connect to the hosts of a test bed. They are all on this machine.
#[cfg(not(feature = "tls"))]
pub fn provide() -> anyhow::Result<()> {
    lockstep_transport::configure(lockstep_transport::Settings { keys: None, insecure_plaintext: true });
    Ok(())
}

#[cfg(feature = "tls")]
mod with_tls {
    use std::io::Write;
    use std::path::{Path, PathBuf};
    use std::sync::{Mutex, PoisonError};
    use std::time::{Duration, SystemTime};

    use anyhow::Context;
    use lockstep_transport::authority::Authority;
    use lockstep_transport::{Role, Settings, configure};
    use nix::libc;
    use tempfile::NamedTempFile;

    struct Keys {
        file: PathBuf,
        own: String,
        authority: String,
    }

    static KEYS: Mutex<Option<Keys>> = Mutex::new(None);

    /// Gives this process, and those that it starts, keys with all roles. They exist as long as this process.
    pub fn provide() -> anyhow::Result<()> {
        let mut keys = KEYS.lock().unwrap_or_else(PoisonError::into_inner);
        if keys.is_none() {
            let (site, now) = (Authority::new()?, SystemTime::now());
            let valid = now..now + Duration::from_secs(100 * 24 * 3600);
            let authority = site.certificate(now)?;
            let own = site.issue("test-bed", &Role::ALL, valid, &authority)?;
            let mut file = NamedTempFile::new()?;
            file.write_all(own.as_bytes())?;
            let file = file.into_temp_path().keep()?;
            configure(Settings { keys: Some(file.clone()), insecure_plaintext: false });
            *keys = Some(Keys { file, own, authority });
            // SAFETY: the function may be called at any time, and does not panic.
            unsafe { libc::atexit(remove) };
        }
        Ok(())
    }

    /// Removes the file when the process ends.
    extern "C" fn remove() {
        if let Some(keys) = &*KEYS.lock().unwrap_or_else(PoisonError::into_inner) {
            let _ = std::fs::remove_file(&keys.file);
        }
    }

    /// Writes the same keys to the files that QEMU's programs and libnbd expect in a directory.
    pub fn write_for_qemu(directory: &Path) -> anyhow::Result<()> {
        let keys = KEYS.lock().unwrap_or_else(PoisonError::into_inner);
        let Keys { own, authority, .. } = keys.as_ref().context("there are no keys yet")?;
        for (name, text) in [("ca-cert.pem", authority), ("client-cert.pem", own), ("client-key.pem", own)] {
            std::fs::write(directory.join(name), text)?;
        }
        Ok(())
    }
}
