//! The directory of a site that is set up by hand: its authority, and the [`Keys`] that this has issued.

use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;

use anyhow::{Context, ensure};

use crate::authority::Authority;
use crate::{Keys, Role, tls};

/// The certificates of the authorities that new keys trust. There are two while the authority is replaced.
const TRUSTED: &str = "authority.crt";
const PRIVATE_KEY: &str = "authority.key";

/// Installs its input as the host's keys. The old ones stay until the new ones are complete.
const INSTALL: &str = "umask 077 && mkdir -p /etc/lockstep && cat >/etc/lockstep/keys.new && \
                       mv /etc/lockstep/keys.new /etc/lockstep/keys.pem";

/// See the module.
pub struct Site {
    directory: PathBuf,
    authority: Authority,
    trusted: String,
}

impl Site {
    /// Makes a new directory with a new authority, which is valid from `now` on.
    pub fn create(directory: &Path, now: SystemTime) -> anyhow::Result<Self> {
        let authority = Authority::new()?;
        std::fs::create_dir(directory)
            .with_context(|| format!("cannot make the directory {} for a new site", directory.display()))?;
        let site = Site { directory: directory.into(), trusted: authority.certificate(now)?, authority };
        site.write(TRUSTED, &Keys { pem: site.trusted.clone() })?;
        site.write(PRIVATE_KEY, &Keys { pem: site.authority.key() })?;
        Ok(site)
    }

    /// Opens such a directory.
    pub fn open(directory: &Path) -> anyhow::Result<Self> {
        let read = |name: &str| {
            let path = directory.join(name);
            let keys = Keys::read(&path).with_context(|| format!("cannot read {}", path.display()));
            keys.map(|keys| keys.pem).context("`lockstep keys init` makes the authority of a site")
        };
        let trusted = read(TRUSTED)?;
        // Keys without an authority would cut their host off.
        ensure!(!tls::roots_of([&*trusted]).is_empty(), "{} has no certificate", directory.join(TRUSTED).display());
        Ok(Site { directory: directory.into(), trusted, authority: Authority::from_key(&read(PRIVATE_KEY)?)? })
    }

    /// Makes keys for a host or a person, and returns them with their file in the directory.
    pub fn issue(&self, name: &str, roles: &[Role], valid: Range<SystemTime>) -> anyhow::Result<(Keys, PathBuf)> {
        let keys = Keys { pem: self.authority.issue(name, roles, valid, &self.trusted)? };
        let path = self.write(&format!("{name}.pem"), &keys)?;
        Ok((keys, path))
    }

    fn write(&self, name: &str, keys: &Keys) -> anyhow::Result<PathBuf> {
        let path = self.directory.join(name);
        keys.write(&path).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    }
}

/// Makes these the keys of the host with this name, by `ssh root@NAME`.
pub fn install(name: &str, keys: &Keys) -> anyhow::Result<()> {
    let mut ssh = Command::new("ssh");
    let mut ssh =
        ssh.args([&format!("root@{name}"), INSTALL]).stdin(Stdio::piped()).spawn().context("cannot run ssh")?;
    // If ssh has ended already, its status says why.
    let _ = ssh.stdin.take().map(|mut input| input.write_all(keys.pem.as_bytes()));
    ensure!(ssh.wait()?.success(), "ssh could not install the keys on {name}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_whose_certificate_is_damaged_issues_no_keys() {
        let files = tempfile::tempdir().unwrap();
        let directory = files.path().join("site");
        Site::create(&directory, SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1 << 30)).unwrap();
        assert!(Site::open(&directory).is_ok());
        for damaged in [&b""[..], b"\x30\x82\xff"] {
            std::fs::write(directory.join(TRUSTED), damaged).unwrap();
            assert!(Site::open(&directory).is_err_and(|error| error.to_string().ends_with("has no certificate")));
        }
    }
}
