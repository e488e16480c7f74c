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
    use std::path::{Path, PathBuf};
    use std::sync::{Mutex, PoisonError};
    use std::time::{Duration, SystemTime};

    use anyhow::Context;
    use lockstep_transport::authority::Authority;
    use lockstep_transport::{Keys, Role, Settings, configure};
    use nix::libc;
    use tempfile::NamedTempFile;

    /// The keys, and their file.
    static KEYS: Mutex<Option<(Keys, PathBuf)>> = Mutex::new(None);

    /// Gives this process, and those that it starts, keys with all roles. They exist as long as this process.
    pub fn provide() -> anyhow::Result<()> {
        let mut keys = KEYS.lock().unwrap_or_else(PoisonError::into_inner);
        if keys.is_none() {
            let now = SystemTime::now();
            let valid = now..now + Duration::from_secs(100 * 24 * 3600);
            let own = Authority::new()?.keys_of_its_own("test-bed", &Role::ALL, valid)?;
            let file = NamedTempFile::new()?.into_temp_path().keep()?;
            std::fs::write(&file, &own.pem)?;
            configure(Settings { keys: Some(file.clone()), insecure_plaintext: false });
            *keys = Some((own, file));
            // SAFETY: the function may be called at any time, and does not panic.
            unsafe { libc::atexit(remove) };
        }
        Ok(())
    }

    /// Removes the file when the process ends.
    extern "C" fn remove() {
        if let Some((_, file)) = &*KEYS.lock().unwrap_or_else(PoisonError::into_inner) {
            let _ = std::fs::remove_file(file);
        }
    }

    /// Writes the same keys to the files that QEMU's programs and libnbd expect in a directory.
    pub fn write_for_qemu(directory: &Path) -> anyhow::Result<()> {
        let keys = KEYS.lock().unwrap_or_else(PoisonError::into_inner);
        let (own, _) = keys.as_ref().context("there are no keys yet")?;
        for (name, text) in
            [("ca-cert.pem", own.authority()), ("client-cert.pem", &own.pem), ("client-key.pem", &own.pem)]
        {
            std::fs::write(directory.join(name), text)?;
        }
        Ok(())
    }
}
