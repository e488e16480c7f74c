//! Docker's settings for reaching registries: mirrors, insecure registries and certificates.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use ureq::http::Uri;

use crate::reference::{DOCKER_HUB, MIRROR_VARIABLE, NO_MIRROR};

/// The server of Docker Hub's images.
const HUB_SERVER: &str = "registry-1.docker.io";

/// A server to pull from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// `HOST[:PORT]`
    pub host: String,
    /// What a mirror's URLs have before `/v2/`.
    pub path: String,
    pub security: Security,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Security {
    /// TLS, with a certificate that this host trusts.
    Verified,
    /// TLS with any certificate, or else plain HTTP.
    Insecure,
    /// Plain HTTP.
    Plain,
}

/// Docker's `daemon.json`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Daemon {
    registry_mirrors: Vec<String>,
    insecure_registries: Vec<String>,
}

fn home(below: &str) -> Option<PathBuf> {
    Some(PathBuf::from(std::env::var_os("HOME")?).join(below))
}

/// A program's directory among the user's settings.
pub(super) fn configuration(program: &str) -> Option<PathBuf> {
    Some(std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).or_else(|| home(".config"))?.join(program))
}

/// The directory of Docker's client.
pub(super) fn docker_directory() -> Option<PathBuf> {
    std::env::var_os("DOCKER_CONFIG").map(PathBuf::from).or_else(|| home(".docker"))
}

/// The directories with `daemon.json` and `certs.d`: those of rootless Docker, of Docker Desktop, and of the system.
fn daemon_directories() -> impl Iterator<Item = PathBuf> {
    [configuration("docker"), docker_directory(), Some("/etc/docker".into())].into_iter().flatten()
}

/// `None`: there is no such file for this user.
pub(super) fn read_json<T: DeserializeOwned>(file: &Path) -> anyhow::Result<Option<T>> {
    use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    match fs::read(file) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", file.display())),
        Ok(bytes) if bytes.trim_ascii().is_empty() => Ok(None),
        // The parser's message may quote a password.
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map_err(|error| anyhow::anyhow!("{} has an unexpected format in line {}", file.display(), error.line())),
    }
}

/// The mirrors of a registry, in their order, and the server to ask after them.
pub(super) fn endpoints(registry: &str) -> anyhow::Result<(Vec<Endpoint>, Endpoint)> {
    let daemon = daemon_directories().find_map(|directory| read_json(&directory.join("daemon.json")).transpose());
    let daemon: Daemon = daemon.transpose()?.unwrap_or_default();
    daemon.endpoints(registry, std::env::var(MIRROR_VARIABLE).ok().filter(|url| !url.is_empty()).as_deref())
}

impl Daemon {
    fn endpoints(&self, registry: &str, only_mirror: Option<&str>) -> anyhow::Result<(Vec<Endpoint>, Endpoint)> {
        match only_mirror {
            _ if registry != DOCKER_HUB => Ok((Vec::new(), self.server(registry))),
            Some(NO_MIRROR) => bail!("no image is pulled from Docker Hub, because {MIRROR_VARIABLE} is {NO_MIRROR}"),
            Some(url) => Ok((Vec::new(), self.mirror(url).context(MIRROR_VARIABLE)?)),
            None => {
                let mirrors: anyhow::Result<_> = self.registry_mirrors.iter().map(|url| self.mirror(url)).collect();
                Ok((mirrors.context("`registry-mirrors` in daemon.json")?, self.server(HUB_SERVER)))
            }
        }
    }

    fn is_insecure(&self, host: &str) -> bool {
        let names = |entry: &String| entry.split_once("://").map_or(entry.as_str(), |(_, rest)| rest) == host;
        self.insecure_registries.iter().any(|entry| names(entry) || is_in_network(without_port(host), entry))
    }

    fn server(&self, host: &str) -> Endpoint {
        let is_insecure = is_loopback(without_port(host)) || self.is_insecure(host);
        let security = if is_insecure { Security::Insecure } else { Security::Verified };
        Endpoint { host: host.into(), path: String::new(), security }
    }

    fn mirror(&self, url: &str) -> anyhow::Result<Endpoint> {
        ensure!(!url.contains('@'), "a mirror's URL has no password: use `docker login`");
        let parsed = url.parse::<Uri>().ok().filter(|url| url.authority().is_some());
        let parsed = parsed.with_context(|| format!("`{url}` is not a URL"))?;
        let host = parsed.authority().map_or("", |authority| authority.as_str());
        let security = match parsed.scheme_str() {
            None => return Ok(self.server(host)),
            Some("http") => Security::Plain,
            Some("https") if self.is_insecure(host) => Security::Insecure,
            Some("https") => Security::Verified,
            Some(_) => bail!("`{url}` is neither http:// nor https://"),
        };
        Ok(Endpoint { host: host.into(), path: parsed.path().trim_end_matches('/').into(), security })
    }
}

fn without_port(host: &str) -> &str {
    host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(host, |(host, _)| host)
}

fn address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

pub(super) fn is_loopback(host: &str) -> bool {
    host == "localhost" || address(host).is_some_and(|address| address.is_loopback())
}

/// Whether `host` is an address in `ADDRESS/BITS`.
pub(super) fn is_in_network(host: &str, network: &str) -> bool {
    let Some((first, Ok(bits))) = network.split_once('/').map(|(first, bits)| (first, bits.parse::<u32>())) else {
        return false;
    };
    match (address(host), address(first)) {
        (Some(IpAddr::V4(a)), Some(IpAddr::V4(b))) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= bits,
        (Some(IpAddr::V6(a)), Some(IpAddr::V6(b))) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= bits,
        _ => false,
    }
}

impl Endpoint {
    /// The directories in which Docker and Podman look for this server's certificates.
    pub(super) fn certificate_directories(&self) -> impl Iterator<Item = PathBuf> {
        let podman = [configuration("containers"), Some("/etc/containers".into())].into_iter().flatten();
        daemon_directories().chain(podman).map(|directory| directory.join("certs.d").join(&self.host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_chosen_as_docker_does() {
        let daemon = Daemon {
            registry_mirrors: vec!["https://mirror.example/hub/".into()],
            insecure_registries: vec!["old.example:5000".into(), "10.1.0.0/16".into()],
        };
        let chosen = |registry, variable| {
            let (mirrors, last) = daemon.endpoints(registry, variable).unwrap();
            let shown = |one: &Endpoint| format!("{}{} {:?}", one.host, one.path, one.security);
            mirrors.iter().chain([&last]).map(shown).collect::<Vec<_>>().join(", ")
        };
        assert_eq!(chosen("docker.io", None), "mirror.example/hub Verified, registry-1.docker.io Verified");
        assert_eq!(chosen("docker.io", Some("http://m.example:81")), "m.example:81 Plain");
        assert_eq!(chosen("old.example", Some("http://m.example:81")), "old.example Verified");
        for host in ["old.example:5000", "10.1.2.3:443", "localhost", "127.0.0.2:5000", "[::1]:5000", "[::1]"] {
            assert_eq!(chosen(host, None), format!("{host} Insecure"));
        }
        assert_eq!(chosen("10.2.0.1", None), "10.2.0.1 Verified");
        assert!(daemon.endpoints("docker.io", Some(NO_MIRROR)).is_err());
    }
}
