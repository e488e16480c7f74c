//! Keys for the members of a [roster](crate::roster), and the tokens with which they get into it.
//!
//! A token is the seed of an authority. Both sides issue themselves a certificate of it, and trust no other one. So one
//! handshake proves the cluster to the newcomer, and the newcomer to the cluster, and the token is never sent.

use std::io;
use std::ops::Range;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};
use tokio::net::TcpStream;

use crate::authority::{Authority, IssueError};
use crate::roster::{KEYS_HEADING, Kind};
use crate::tls::{self, Identity};
use crate::{Keys, Role, Service, Stream, Traffic};

pub use crate::key_file::ID_LETTERS;

/// The service of a host's port for newcomers and members.
const SERVICE: Service = Service::ArbiterClients;

/// What precedes the seed in an Ed25519 key of PKCS #8 (RFC 8410).
const KEY_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// From 1970 to 9999: the roster says who is trusted, so no wrong clock cuts a member off.
fn always() -> Range<SystemTime> {
    let [start, end] = [2 * 24 * 3600, 253_402_214_400].map(Duration::from_secs);
    SystemTime::UNIX_EPOCH + start..SystemTime::UNIX_EPOCH + end
}

fn random<const N: usize>() -> [u8; N]
where
    [u8; N]: ring::rand::RandomlyConstructable,
{
    generate(&SystemRandom::new()).expect("the kernel has random numbers").expose()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A new random ID.
pub fn new_id() -> String {
    hex(&random::<{ ID_LETTERS / 2 }>())
}

impl Keys {
    /// Makes the keys of a new member. The private key of their authority signs once, and is forgotten.
    pub fn new(kind: Kind) -> Result<Self, IssueError> {
        let roles: &[Role] = match kind {
            Kind::Host => &Role::ALL,
            Kind::Witness => &[Role::Arbiter, Role::Operator],
            Kind::Operator => &[Role::Operator],
        };
        let id = new_id();
        let Keys { pem } = Authority::new()?.keys_of_its_own(&format!("member-{id}"), roles, always())?;
        Ok(Keys { pem: format!("{KEYS_HEADING}{id} {kind:?}\n{pem}") })
    }
}

/// Whether this is the certificate of one authority, in PEM.
pub fn is_authority(pem: &str) -> bool {
    tls::roots_of([pem]).len() == 1
}

/// A secret that lets its holder join a cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(String);

impl Token {
    /// Makes a new one.
    pub fn random() -> Self {
        Token(hex(&random::<16>()))
    }

    /// The text that people copy.
    pub fn secret(&self) -> &str {
        &self.0
    }

    /// Its name, which is no secret.
    pub fn id(&self) -> String {
        hex(&digest(&SHA256, format!("lockstep token id {}", self.0).as_bytes()).as_ref()[..ID_LETTERS / 2])
    }

    fn identity(&self) -> io::Result<Identity> {
        let seed = digest(&SHA256, format!("lockstep token key {}", self.0).as_bytes());
        let authority = Authority::from_der(&[KEY_PREFIX, seed.as_ref()].concat());
        let keys = authority.and_then(|authority| authority.keys_of_its_own("token", &[SERVICE.server()], always()));
        Identity::new(keys.map_err(io::Error::other)?.pem.as_bytes()).map_err(io::Error::other)
    }

    /// Begins TLS with a server that must have this token too.
    pub async fn connect(&self, socket: TcpStream) -> io::Result<Stream> {
        self.identity()?.connect(socket, SERVICE, Traffic::Light).await
    }

    /// The same with a client.
    pub fn accept(&self, socket: TcpStream) -> io::Result<Stream> {
        Ok(self.identity()?.accept(socket, SERVICE))
    }
}

impl FromStr for Token {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.len() == 32 && text.bytes().all(|letter| letter.is_ascii_hexdigit()) {
            true => Ok(Token(text.to_ascii_lowercase())),
            false => Err("a token has 32 hexadecimal digits: `lockstep cluster token` on a host prints one"),
        }
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Token({})", self.id())
    }
}

/// Begins TLS with another member, by this process's own keys.
pub async fn connect_as_member(socket: TcpStream) -> io::Result<Stream> {
    let identity = crate::keys::identity_for(socket.peer_addr()?)?.ok_or(io::ErrorKind::Unsupported)?;
    identity.connect(socket, SERVICE, Traffic::Light).await
}

/// The same with a client.
pub fn accept_member(socket: TcpStream) -> io::Result<Stream> {
    let identity = crate::keys::identity_for(socket.peer_addr()?)?.ok_or(io::ErrorKind::Unsupported)?;
    Ok(identity.accept(socket, SERVICE))
}
