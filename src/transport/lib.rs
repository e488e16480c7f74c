//! Connections between hosts, and how servers [`accept`] them, and the [`timer`]s of their pings.
//!
//! Both sides prove by a certificate that they belong to the same site, and which [`Role`]s they have there. A
//! [`Service`] says which role its server has, and which roles may connect. Connections to a loopback address
//! are plain text. There the kernel says who the client's user is, and a [`Stranger`] needs keys too. At the host's other
//! addresses, which a cluster uses, its own processes encrypt too: a container in the host's network reads their packets.
//! Their [heavy](Traffic::Heavy) traffic takes a Unix socket instead.
//!
//! A process has one identity, because it has one set of [`Keys`]: a file with its private key, its certificate and the
//! certificate of the site's authority. A new version of the file is used for the next connection. The members of a
//! [`roster`] trust each other instead of a common authority.

pub mod accept;
#[cfg(feature = "tls")]
pub mod authority;
#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "only encrypted streams defer answers"))]
pub mod deferral;
#[cfg(feature = "tls")]
pub mod enrolment;
pub mod features;
pub mod invitation;
pub mod roster;
#[cfg(feature = "tls")]
pub mod site;
pub mod timer;
#[cfg(not(feature = "tls"))]
#[path = "no_tls.rs"]
mod tls;
#[cfg(feature = "tls")]
mod tls;

mod key_file;
mod keys;
mod local;
#[cfg(feature = "tls")]
mod pacing;
mod program;
mod socket;
#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "there are no encrypted streams then"))]
mod stream;

use std::ffi::OsString;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, ToSocketAddrs};
use tokio::time::timeout;

pub use key_file::Keys;
pub use keys::{KeysError, check_keys, configure, environment, path as keys_path, settings};
pub use local::{Stranger, USERS_VARIABLE, check_peer, listening_user, trust_users};
pub use program::program_version;
pub use socket::keep_alive;
pub use stream::Stream;

/// What a certificate's owner may be to others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// A host that runs virtual machines.
    Host,
    /// A storage node.
    Storage,
    /// An arbiter.
    Arbiter,
    /// A person, or a program that acts for one.
    Operator,
}

impl Role {
    /// All roles.
    pub const ALL: [Role; 4] = [Role::Host, Role::Storage, Role::Arbiter, Role::Operator];

    /// Its name in commands.
    pub fn name(self) -> &'static str {
        match self {
            Role::Host => "host",
            Role::Storage => "storage",
            Role::Arbiter => "arbiter",
            Role::Operator => "operator",
        }
    }

    /// Its name in certificates: a DNS name, so that every implementation of TLS can check it.
    pub fn dns_name(self) -> &'static str {
        match self {
            Role::Host => "host.lockstep",
            Role::Storage => "storage.lockstep",
            Role::Arbiter => "arbiter.lockstep",
            Role::Operator => "operator.lockstep",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// What a port is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// The logging channel of a primary, with the transfer of a guest's state.
    Channel,
    /// The console and the control of a virtual machine.
    Control,
    /// Volumes and logs of a storage node.
    Storage,
    /// Volumes of a storage node by NBD.
    Nbd,
    /// An arbiter, for other arbiters and for changes of their group.
    ArbiterPeers,
    /// An arbiter or another server that keeps registers, for its clients.
    ArbiterClients,
}

impl Service {
    /// All services.
    pub const ALL: [Service; 6] = [
        Service::Channel,
        Service::Control,
        Service::Storage,
        Service::Nbd,
        Service::ArbiterPeers,
        Service::ArbiterClients,
    ];

    /// The role that the server must have.
    pub fn server(self) -> Role {
        match self {
            Service::Channel | Service::Control => Role::Host,
            Service::Storage | Service::Nbd => Role::Storage,
            Service::ArbiterPeers | Service::ArbiterClients => Role::Arbiter,
        }
    }

    /// A client must have one of these roles.
    pub fn clients(self) -> &'static [Role] {
        match self {
            Service::Channel => &[Role::Host],
            Service::Control | Service::Nbd => &[Role::Host, Role::Operator],
            Service::Storage => &[Role::Host, Role::Storage, Role::Operator],
            Service::ArbiterPeers => &[Role::Arbiter, Role::Operator],
            Service::ArbiterClients => &Role::ALL,
        }
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Service::Channel => "standbys",
            Service::Control => "the console",
            Service::Storage => "other storage nodes and hosts",
            Service::Nbd => "NBD clients",
            Service::ArbiterPeers => "other arbiters",
            Service::ArbiterClients => "clients of the arbiter",
        })
    }
}

/// What is wrong with a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    /// There is none.
    #[error("is missing")]
    Missing,
    /// It is not signed by the site's authority.
    #[error("is from the authority of another site, or of no member of this cluster")]
    OtherSite,
    /// It is used at the wrong time.
    #[error("has expired, or is not valid yet")]
    Expired,
    /// It does not have the role that the connection needs.
    #[error("is not for this role")]
    Role,
}

/// Why two hosts do not trust each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// This side refuses the other one's certificate.
    #[error("the certificate of the other side {0}")]
    Theirs(Flaw),
    /// The other side refuses this one's certificate.
    #[error("the other side refuses this host's certificate: it {0}")]
    Ours(Flaw),
    /// The server closed the connection during the handshake.
    #[error("the other side closed the connection before it proved who it is: does it run with --insecure-plaintext?")]
    Closed,
    /// The other side sent something else than TLS.
    #[error("the other side does not use TLS: is it lockstep, and without --insecure-plaintext?")]
    NoTls,
}

/// How much a connection is going to carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// A few messages.
    Light,
    /// So much that a Unix socket is worth one more round trip, if the server is on this host.
    Heavy,
}

/// Connects to `address` within `patience`, which includes the check of the certificates.
///
/// # Errors
/// The network's error, [`KeysError`] or [`TrustError`]. If the server refuses this host's certificate, the first read
/// reports that.
pub async fn connect(address: impl ToSocketAddrs, service: Service, patience: Duration) -> io::Result<Stream> {
    connect_for(Traffic::Light, address, service, patience).await
}

/// The same for this traffic.
pub async fn connect_for(
    traffic: Traffic,
    address: impl ToSocketAddrs,
    service: Service,
    patience: Duration,
) -> io::Result<Stream> {
    let connecting = async {
        let socket = socket::connect(address, service).await?;
        let server = socket.peer_addr()?;
        if let Some(identity) = keys::identity_for(server)? {
            return identity.connect(socket, service, traffic).await;
        }
        let Some(identity) = identity_for_other_user(server, service) else { return Ok(Stream::plain(socket)) };
        if let Ok(Ok(stream)) = timeout(patience / 2, identity.connect(socket, service, Traffic::Light)).await {
            return Ok(stream);
        }
        // A server that listens only on loopback need not have keys. It may trust this user without them.
        socket::connect(server, service).await.map(Stream::plain)
    };
    timeout(patience, connecting).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// The keys to show to a server on this host, if it is another user's and this process has keys for it.
fn identity_for_other_user(server: SocketAddr, service: Service) -> Option<Arc<tls::Identity>> {
    let needs_keys = local::is_loopback(server) && local::is_of_another_user(server);
    needs_keys.then(keys::identity)?.ok().filter(|identity| identity.may_use(service))
}

/// Whether [`connect`] shows keys to this server, although it is on this host.
pub fn shows_keys_to(server: SocketAddr, service: Service) -> bool {
    identity_for_other_user(server, service).is_some()
}

/// Listens for the clients of a service.
pub struct Listener {
    socket: TcpListener,
    service: Service,
}

impl Listener {
    /// Listens on this socket.
    ///
    /// # Errors
    /// [`KeysError`] if other hosts can connect and this one has no keys.
    pub fn new(socket: TcpListener, service: Service) -> io::Result<Self> {
        keys::identity_for(socket.local_addr()?)?;
        Ok(Listener { socket, service })
    }

    /// Listens on `address`.
    ///
    /// # Errors
    /// The network's error, or the same as [`Listener::new`].
    pub async fn bind(address: impl ToSocketAddrs, service: Service) -> io::Result<Self> {
        Self::new(TcpListener::bind(address).await?, service)
    }

    /// The socket, for a protocol that begins in plain text. See [`Stream::start_tls`].
    pub fn into_socket(self) -> TcpListener {
        self.socket
    }

    /// The address on which it listens.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Waits for the next connection. Its first read also checks the certificates, and fails with [`TrustError`] or
    /// [`Stranger`]. Whoever reads needs a time limit.
    pub async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        self.accept_with(false).await
    }

    /// The same for a server that has something to offer to strangers. It must ask [`Stream::stranger`].
    pub async fn accept_strangers_too(&self) -> io::Result<(Stream, SocketAddr)> {
        self.accept_with(true).await
    }

    async fn accept_with(&self, admits_strangers: bool) -> io::Result<(Stream, SocketAddr)> {
        let (socket, from) = self.socket.accept().await?;
        socket::prepare(&socket, self.service)?;
        let stream = match keys::identity_for(from)? {
            None => Stream::local(socket, self.service, admits_strangers),
            Some(identity) => identity.accept(socket, self.service),
        };
        Ok((stream, from))
    }
}

/// Whether a connection with this peer must be encrypted.
///
/// # Errors
/// [`KeysError`] if it must, and this host has no keys.
pub fn must_encrypt(peer: SocketAddr) -> io::Result<bool> {
    Ok(keys::identity_for(peer)?.is_some())
}

/// The variable with the file of the keys.
pub const KEYS_VARIABLE: &str = "LOCKSTEP_KEYS";
/// The variable that turns encryption off if it is `true`.
pub const PLAINTEXT_VARIABLE: &str = "LOCKSTEP_INSECURE_PLAINTEXT";

/// How this process connects to other hosts.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The file with its keys; by default `~/.config/lockstep/keys.pem`, or else `/etc/lockstep/keys.pem`.
    pub keys: Option<PathBuf>,
    /// Neither encrypt connections nor check who is at their other end.
    pub insecure_plaintext: bool,
}

impl Settings {
    /// The variables that give another process the same settings.
    fn environment(&self) -> Vec<(&'static str, OsString)> {
        let keys = self.keys.as_ref().map(|keys| (KEYS_VARIABLE, keys.clone().into_os_string()));
        let plaintext = self.insecure_plaintext.then(|| (PLAINTEXT_VARIABLE, "true".into()));
        let users = local::variable().map(|users| (USERS_VARIABLE, users.into()));
        keys.into_iter().chain(plaintext).chain(users).collect()
    }
}
