//! The names of container images, as Docker reads them: `[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`.

use std::fmt;
use std::str::FromStr;

use super::oci::{Digest, printable};

/// The registry of names that have none.
pub(crate) const DOCKER_HUB: &str = "docker.io";
/// The variable with the URL of a registry that replaces Docker Hub.
pub const MIRROR_VARIABLE: &str = "LOCKSTEP_REGISTRY_MIRROR";
/// Its value that forbids pulls from Docker Hub.
pub const NO_MIRROR: &str = "none";
/// The namespace of Docker Hub's official images.
const OFFICIAL: &str = "library/";

/// An image in a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// `HOST[:PORT]`
    pub registry: String,
    /// The repository there, such as `library/postgres`.
    pub repository: String,
    /// Which of its images.
    pub version: Version,
}

/// One image of a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Version {
    /// The one that has this tag now.
    Tag(String),
    /// The one whose index or manifest has this digest.
    Digest(Digest),
}

/// Why a text does not name an image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not the name of a container image: {why}")]
pub struct ReferenceError {
    text: String,
    why: &'static str,
}

fn is_registry(text: &str) -> bool {
    let (host, port) = match text.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((host, port)) => (host, Some(port)),
        None => (text, None),
    };
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host.split('.').all(is_label),
    };
    is_host && port.is_none_or(|port| !port.starts_with('+') && port.parse::<u16>().is_ok())
}

/// Whether this is a part of a repository's name: lower-case words, joined by `.`, `_`, `__` or dashes.
fn is_component(text: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    let is_separator = |between: &str| matches!(between, "." | "_" | "__") || between.bytes().all(|byte| byte == b'-');
    text.starts_with(is_plain) && text.ends_with(is_plain) && text.split(is_plain).all(is_separator)
}

fn is_tag(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    (1..=128).contains(&text.len()) && !text.starts_with(['.', '-']) && text.bytes().all(is_allowed)
}

fn is_whole(digest: &Digest) -> bool {
    let (function, hash) = digest.parts();
    matches!((function, hash.len()), ("sha256", 64) | ("sha512", 128))
        && hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl FromStr for Reference {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        let wrong = |why| ReferenceError { text: printable(text), why };
        let check = |is_right: bool, why| if is_right { Ok(()) } else { Err(wrong(why)) };
        check(!text.contains("://"), "write it without a scheme")?;
        check(!text.starts_with(['/', '.']), "it is a path")?;
        let (name, digest) = text.split_once('@').map_or((text, None), |(name, digest)| (name, Some(digest)));
        let (name, tag) = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((name, "latest"));
        let (registry, repository) = match name.split_once('/') {
            Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" => (first, rest),
            _ => (DOCKER_HUB, name),
        };
        check(is_registry(registry), "its registry is not HOST or HOST:PORT")?;
        check(name.len() <= 255, "it is too long")?;
        check(!repository.bytes().any(|byte| byte.is_ascii_uppercase()), "a repository's name is in lower case")?;
        check(repository.split('/').all(is_component), "a repository's name has letters and digits, joined by ._-/")?;
        check(is_tag(tag), "a tag has up to 128 letters, digits and ._-")?;
        let version = match digest.map(|digest| Digest::try_from(digest.to_owned()).ok().filter(is_whole)) {
            Some(digest) => Version::Digest(digest.ok_or_else(|| wrong("a digest is sha256: and 64 hex digits"))?),
            None => Version::Tag(tag.into()),
        };
        let registry = registry.to_ascii_lowercase();
        let registry = if is_docker_hub(&registry) { DOCKER_HUB.into() } else { registry };
        let namespace = if registry == DOCKER_HUB && !repository.contains('/') { OFFICIAL } else { "" };
        Ok(Reference { registry, repository: format!("{namespace}{repository}"), version })
    }
}

/// Whether this is one of Docker Hub's names.
pub(crate) fn is_docker_hub(host: &str) -> bool {
    matches!(host.strip_suffix(DOCKER_HUB), Some("" | "index." | "registry-1."))
}

/// The shortest name that means the same, but always with its tag.
impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Reference { registry, repository, version } = self;
        let (first, _) = repository.split_once('/').unwrap_or_default();
        if registry != DOCKER_HUB || first.contains('.') || first == "localhost" {
            write!(f, "{registry}/{repository}")?;
        } else {
            f.write_str(repository.strip_prefix(OFFICIAL).filter(|name| !name.contains('/')).unwrap_or(repository))?;
        }
        match version {
            Version::Tag(tag) => write!(f, ":{tag}"),
            Version::Digest(digest) => write!(f, "@{digest}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_mean_what_they_mean_to_docker() {
        let digest = format!("sha256:{}", "0".repeat(64));
        for (text, registry, repository, shown) in [
            ("postgres", "docker.io", "library/postgres", "postgres:latest"),
            ("index.docker.io/library/postgres:17", "docker.io", "library/postgres", "postgres:17"),
            ("my-org/a__b.c:V1.0", "docker.io", "my-org/a__b.c", "my-org/a__b.c:V1.0"),
            ("docker.io/a.b/c", "docker.io", "a.b/c", "docker.io/a.b/c:latest"),
            ("localhost:5000", "docker.io", "library/localhost", "localhost:5000"),
            ("localhost/app", "localhost", "app", "localhost/app:latest"),
            ("Registry.Example:5000/a/b/c", "registry.example:5000", "a/b/c", "registry.example:5000/a/b/c:latest"),
            ("[::1]:5000/app:1", "[::1]:5000", "app", "[::1]:5000/app:1"),
            (&format!("redis:7@{digest}"), "docker.io", "library/redis", &format!("redis@{digest}")),
        ] {
            let name: Reference = text.parse().unwrap();
            assert_eq!((&*name.registry, &*name.repository, &*name.to_string()), (registry, repository, shown));
            assert_eq!(shown.parse(), Ok(name));
        }
    }

    #[test]
    fn a_wrong_name_is_refused_with_its_fault() {
        for (text, why) in [
            ("Postgres", "lower case"),
            ("", "letters and digits"),
            ("a/../b", "letters and digits"),
            ("./root.img", "a path"),
            ("https://registry.example/a", "scheme"),
            ("a:", "a tag"),
            ("a:b?c", "a tag"),
            ("a@sha256:12", "a digest"),
            ("host:port/a", "its registry"),
        ] {
            let error = text.parse::<Reference>().unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
