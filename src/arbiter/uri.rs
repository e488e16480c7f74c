//! The address of an arbiter, as `--arbiter` takes it.
//!
//! | form | arbiter |
//! | --- | --- |
//! | `DIR`, `file:///DIR` | register files in a directory on storage that both hosts reach |
//! | `zk://[USER:PASSWORD@]HOST[:2181],…[/PATH]` | an ensemble that speaks ZooKeeper's protocol |
//! | `etcd://[USER:PASSWORD@]HOST[:2379],…[/PREFIX]` | an etcd cluster |
//! | `zk://cluster.lockstep` | the present arbiters of the cluster that this computer has joined |
//!
//! Characters that a directory, user or password cannot contain literally are percent-escaped.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// The path below which lockstep's data is in an ensemble, if the URI names none.
pub const DEFAULT_ROOT: &str = "/lockstep";

/// The arbiters in this computer's [roster](lockstep_transport::roster), whichever they are at the time.
pub const OWN_CLUSTER: &str = "zk://cluster.lockstep";

/// The most servers that a URI may name. No real ensemble has more.
pub const MAX_SERVERS: usize = 15;

/// The most bytes of a URI.
pub const MAX_BYTES: usize = 4096;

/// The address of an arbiter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArbiterUri {
    /// Registers in this directory.
    File(PathBuf),
    /// A ZooKeeper ensemble.
    ZooKeeper(EnsembleUri),
    /// An etcd cluster.
    Etcd(EnsembleUri),
}

/// The servers of an ensemble, and the path of lockstep's data there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EnsembleUri {
    /// At least one, no two the same.
    pub servers: Vec<Address>,
    /// User and password, if the ensemble asks for them.
    pub credentials: Option<Credentials>,
    /// An absolute path without a `/` at its end; empty for the root of the tree.
    pub root: String,
}

/// The address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// Host name or IP address. An IPv6 address has no brackets here.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// User and password. `Debug` does not print the password.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// Not empty, without `:`.
    pub user: String,
    /// The password.
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

/// What is wrong with a URI.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UriError {
    /// It is empty.
    #[error("it is empty: name a directory, or servers (zk://HOST,HOST,HOST or etcd://HOST,HOST,HOST)")]
    Empty,
    /// It is too long.
    #[error("it is longer than {MAX_BYTES} bytes")]
    Long,
    /// It contains a control character, for example a zero byte.
    #[error("it has a control character in it")]
    Control,
    /// The scheme is unknown.
    #[error("there is no arbiter `{0}://`: write a directory, file:///DIR, zk://HOST,… or etcd://HOST,…")]
    Scheme(String),
    /// `//` is missing after the scheme, as in `zk:host`.
    #[error("`//` must follow `{0}:`")]
    Slashes(String),
    /// A file URI with two slashes, as in `file://shared/dir`.
    #[error("`{0}` would be a host: a file URI has three slashes, file:///DIR")]
    FileHost(String),
    /// An invalid percent-escape.
    #[error("`{0}` cannot be unescaped: `%` must be followed by two hexadecimal digits, and the result be UTF-8")]
    Escape(String),
    /// No server between two commas, or none at all.
    #[error("a server is missing: write HOST,HOST,HOST")]
    NoServer,
    /// An invalid host name.
    #[error("`{0}` is not a host: write HOST, HOST:PORT or [IPV6]:PORT")]
    Host(String),
    /// An invalid port.
    #[error("the port of `{0}` is not a number from 1 to 65535")]
    Port(String),
    /// A server is named twice. It would have only one vote.
    #[error("{0} is named twice")]
    Twice(String),
    /// More than [`MAX_SERVERS`].
    #[error("more than {MAX_SERVERS} servers")]
    TooMany,
    /// The part before `@` is not USER:PASSWORD.
    #[error("write USER:PASSWORD before the `@`, with `:`, `@`, `/` and `%` percent-escaped")]
    Credentials,
    /// Not a valid path of an ensemble's tree.
    #[error("invalid path `{path}`: {why}")]
    Path {
        /// The path.
        path: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// It has a `?…` or `#…` part.
    #[error("`{0}`: options in the URI are not known")]
    Extra(String),
}

impl FromStr for ArbiterUri {
    type Err = UriError;

    fn from_str(text: &str) -> Result<Self, UriError> {
        if text.is_empty() {
            return Err(UriError::Empty);
        }
        if text.len() > MAX_BYTES {
            return Err(UriError::Long);
        }
        if text.chars().any(char::is_control) {
            return Err(UriError::Control);
        }
        let Some((scheme, rest)) = text.split_once("://") else {
            return match text.split_once(':') {
                Some((scheme @ ("file" | "zk" | "etcd"), _)) => Err(UriError::Slashes(scheme.into())),
                _ => Ok(ArbiterUri::File(text.into())),
            };
        };
        match scheme {
            "file" => directory(rest).map(ArbiterUri::File),
            "zk" => ensemble(rest, 2181).map(ArbiterUri::ZooKeeper),
            "etcd" => ensemble(rest, 2379).map(ArbiterUri::Etcd),
            // A directory whose name contains `://` is accepted if it is written as a path.
            _ if scheme.contains('/') || scheme.starts_with('.') => Ok(ArbiterUri::File(text.into())),
            _ => Err(UriError::Scheme(scheme.into())),
        }
    }
}

fn directory(rest: &str) -> Result<PathBuf, UriError> {
    match rest.split('/').next() {
        Some("") if !rest.is_empty() => Ok(unescape(rest)?.into()),
        Some("") | None => Err(UriError::Empty),
        Some(host) => Err(UriError::FileHost(host.into())),
    }
}

fn ensemble(rest: &str, default_port: u16) -> Result<EnsembleUri, UriError> {
    if let Some(at) = rest.find(['?', '#']) {
        return Err(UriError::Extra(rest[at..].into()));
    }
    let (authority, path) = match rest.find('/') {
        // This is a password with an unescaped `/`. Do not parse on: an error message would show a part of it as a
        // host.
        Some(at) if rest[at..].contains('@') => return Err(UriError::Credentials),
        Some(at) => (&rest[..at], &rest[at..]),
        None => (rest, DEFAULT_ROOT),
    };
    let (credentials, servers) = match authority.rsplit_once('@') {
        Some((credentials, servers)) => (Some(parse_credentials(credentials)?), servers),
        None => (None, authority),
    };
    let mut parsed: Vec<Address> = Vec::new();
    for server in servers.split(',') {
        let server = address(server, default_port)?;
        if parsed.contains(&server) {
            return Err(UriError::Twice(server.to_string()));
        }
        if parsed.len() == MAX_SERVERS {
            return Err(UriError::TooMany);
        }
        parsed.push(server);
    }
    Ok(EnsembleUri { servers: parsed, credentials, root: root(path)? })
}

fn parse_credentials(text: &str) -> Result<Credentials, UriError> {
    let (user, password) = text.split_once(':').ok_or(UriError::Credentials)?;
    if password.contains([':', '@']) {
        return Err(UriError::Credentials);
    }
    // Do not show text that cannot be unescaped: it may be a password.
    let unescape = |text| unescape(text).map_err(|_| UriError::Credentials);
    let credentials = Credentials { user: unescape(user)?, password: unescape(password)? };
    if credentials.user.is_empty() || credentials.user.contains(':') || credentials.password.is_empty() {
        return Err(UriError::Credentials);
    }
    Ok(credentials)
}

fn address(text: &str, default_port: u16) -> Result<Address, UriError> {
    if text.is_empty() {
        return Err(UriError::NoServer);
    }
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => {
            let (host, port) = rest.split_once(']').ok_or_else(|| UriError::Host(text.into()))?;
            if host.parse::<std::net::Ipv6Addr>().is_err() {
                return Err(UriError::Host(text.into()));
            }
            match port.strip_prefix(':') {
                Some(port) => (host, Some(port)),
                None if port.is_empty() => (host, None),
                None => return Err(UriError::Host(text.into())),
            }
        }
        None => {
            let (host, port) = match text.split_once(':') {
                Some((host, port)) => (host, Some(port)),
                None => (text, None),
            };
            let fits = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
            if host.is_empty() || !host.chars().all(fits) {
                return Err(UriError::Host(text.into()));
            }
            (host, port)
        }
    };
    let port = match port {
        None => default_port,
        Some(port) => match port.parse() {
            Ok(port) if port != 0 => port,
            _ => return Err(UriError::Port(text.into())),
        },
    };
    Ok(Address { host: host.into(), port })
}

/// Checks a path by ZooKeeper's rules, for etcd too.
fn root(path: &str) -> Result<String, UriError> {
    if path == "/" {
        return Ok(String::new());
    }
    let wrong = |why| UriError::Path { path: path.into(), why };
    for part in path[1..].split('/') {
        match part {
            "" => return Err(wrong("a `/` at its end, or two in a row")),
            "." | ".." => return Err(wrong("`.` and `..` mean nothing there")),
            _ if !part.bytes().all(|byte| byte.is_ascii_graphic()) => {
                return Err(wrong("only visible ASCII characters"));
            }
            _ => {}
        }
    }
    if path == "/zookeeper" || path.starts_with("/zookeeper/") {
        return Err(wrong("`/zookeeper` is the servers' own"));
    }
    Ok(path.into())
}

fn unescape(text: &str) -> Result<String, UriError> {
    let wrong = || UriError::Escape(text.into());
    let bytes = text.as_bytes();
    let escapes_are_whole = bytes
        .iter()
        .enumerate()
        .filter(|&(_, &byte)| byte == b'%')
        .all(|(at, _)| bytes.get(at + 1..at + 3).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit)));
    if !escapes_are_whole {
        return Err(wrong());
    }
    let text = percent_decode_str(text).decode_utf8().map_err(|_| wrong())?;
    if text.chars().any(char::is_control) { Err(UriError::Control) } else { Ok(text.into_owned()) }
}

/// The URI for people, without the password.
impl fmt::Display for ArbiterUri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ArbiterUri::File(directory) => write!(f, "{}", directory.display()),
            ArbiterUri::ZooKeeper(ensemble) => write!(f, "zk://{ensemble}"),
            ArbiterUri::Etcd(ensemble) => write!(f, "etcd://{ensemble}"),
        }
    }
}

impl ArbiterUri {
    /// Whether this is [`OWN_CLUSTER`].
    pub fn is_own_cluster(&self) -> bool {
        matches!(self, ArbiterUri::ZooKeeper(ensemble) if ensemble.is_own_cluster())
    }

    /// The servers, as `HOST:PORT`. A directory has none.
    pub fn servers(&self) -> Vec<String> {
        match self {
            ArbiterUri::File(_) => Vec::new(),
            ArbiterUri::ZooKeeper(ensemble) if ensemble.is_own_cluster() => {
                lockstep_transport::roster::current().map_or_else(Vec::new, |roster| roster.arbiters())
            }
            ArbiterUri::ZooKeeper(ensemble) | ArbiterUri::Etcd(ensemble) => {
                ensemble.servers.iter().map(Address::to_string).collect()
            }
        }
    }

    /// The URI with its password, to pass it to another process. Do not show it to people.
    pub fn with_password(&self) -> String {
        let (scheme, ensemble) = match self {
            ArbiterUri::File(_) => return self.to_string(),
            ArbiterUri::ZooKeeper(ensemble) => ("zk", ensemble),
            ArbiterUri::Etcd(ensemble) => ("etcd", ensemble),
        };
        let escaped = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        match &ensemble.credentials {
            Some(Credentials { user, password }) => {
                format!("{scheme}://{}:{}@{ensemble}", escaped(user), escaped(password))
            }
            None => format!("{scheme}://{ensemble}"),
        }
    }
}

impl EnsembleUri {
    /// Whether it names the servers of [`OWN_CLUSTER`].
    pub fn is_own_cluster(&self) -> bool {
        matches!(&self.servers[..], [server] if OWN_CLUSTER.strip_prefix("zk://") == Some(&server.host))
    }
}

impl fmt::Display for EnsembleUri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_own_cluster() && self.root == DEFAULT_ROOT {
            return f.write_str(&self.servers[0].host);
        }
        for (index, server) in self.servers.iter().enumerate() {
            write!(f, "{}{server}", if index > 0 { "," } else { "" })?;
        }
        f.write_str(if self.root.is_empty() { "/" } else { &self.root })
    }
}

#[cfg(test)]
mod tests;
