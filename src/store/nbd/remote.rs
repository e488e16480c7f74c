//! An export that a guest's disk uses, through failures of its server and of the network.
//!
//! A request that was sent and not answered has to be made again, and the server may still carry out the first attempt:
//! after the second one, and after later changes of the same blocks. The protocol cannot exclude that. So no new
//! connection is made before the server had `SETTLING_TIME` for what it has.

#![allow(clippy::disallowed_methods, reason = "a server and its network take time")]

use std::fmt;
use std::io;
use std::str::FromStr;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::client::{Client, ConnectError, Export, RequestError, SENDING_TIME};
use super::lock;
use super::protocol::{PORT, export};

/// How long connecting to a server may take, and the handshake.
const CONNECTING_TIME: Duration = Duration::from_secs(5);
/// The time between two attempts to connect, and the longest wait of a request for a connection.
const PAUSE: Duration = Duration::from_millis(200);
/// The time after which a server has most likely carried out or dropped the requests of a broken connection. The kernel
/// sends a request for at most twice [`SENDING_TIME`]: the sender may have waited for another request.
const SETTLING_TIME: Duration = Duration::from_secs(2 * SENDING_TIME.as_secs() + 1);
/// A server that owes a reply for longer than this is reported.
const SLOW: Duration = Duration::from_secs(2);

/// The address of an export: `nbd://HOST[:PORT]/EXPORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    host: String,
    port: u16,
    name: String,
}

/// Text that is no address of an export.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is no address of an NBD export: nbd://HOST[:PORT]/EXPORT")]
pub struct AddressError(String);

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let error = || AddressError(text.into());
        let rest = text.strip_prefix("nbd://").ok_or_else(error)?;
        let (place, name) = rest.split_once('/').unwrap_or((rest, ""));
        // An IPv6 address has colons of its own, and stands in brackets.
        let (host, port) = match place.strip_prefix('[') {
            Some(rest) => rest.split_once(']').ok_or_else(error)?,
            None => place.split_at(place.find(':').unwrap_or(place.len())),
        };
        let port = match port.strip_prefix(':') {
            Some(port) => port.parse().map_err(|_| error())?,
            None if port.is_empty() => PORT,
            None => return Err(error()),
        };
        if host.is_empty() { Err(error()) } else { Ok(Address { host: host.into(), port, name: name.into() }) }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let Address { host, port, name } = self;
        if host.contains(':') {
            write!(f, "nbd://[{host}]:{port}/{name}")
        } else {
            write!(f, "nbd://{host}:{port}/{name}")
        }
    }
}

impl Address {
    fn connect(&self) -> Result<Client, ConnectError> {
        Client::connect((self.host.as_str(), self.port), &self.name, CONNECTING_TIME)
    }
}

/// Why an export cannot be a disk, or no longer the same one.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The server does not offer the export.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The export cannot be written.
    #[error("the export is read-only")]
    ReadOnly,
    /// Another host, or this one after a new connection, may not find what was written.
    #[error(
        "the server does not promise that all its connections see the same data (qemu-nbd does with --shared=0, nbdkit \
         with --filter=multi-conn)"
    )]
    Caches,
    /// The export has become smaller.
    #[error("the export had {was} bytes, and now has {size}")]
    Smaller {
        /// Its first size, bytes.
        was: u64,
        /// Its size, bytes.
        size: u64,
    },
    /// The export only takes larger blocks than before.
    #[error("the export took blocks of {was} bytes, and now only of {block}")]
    Blocks {
        /// The first block size, bytes.
        was: u32,
        /// The block size, bytes.
        block: u32,
    },
}

/// The server cannot be reached for now. The caller makes the request again if it still may.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the storage cannot be reached")]
pub struct Unreachable;

/// An export of a server, for several threads at the same time.
///
/// A change is durable when it is done: a server that fails loses nothing, and no flush is needed.
///
/// A request fails with [`Unreachable`] in an [`io::Error`] if it could not be sent at once, or if the connection was
/// lost before the reply.
pub struct Remote {
    address: Address,
    /// As the server described it first.
    export: Export,
    read_only: bool,
    link: Mutex<ConnectionState>,
    /// Signalled when the link changes.
    changed: Condvar,
}

#[derive(Default)]
struct ConnectionState {
    client: Option<Arc<Client>>,
    is_connecting: bool,
    is_closed: bool,
    /// The earliest time of the next attempt to connect.
    again_at: Option<Instant>,
    /// Since when there is no connection, and why.
    trouble: Option<(Instant, String)>,
}

impl Remote {
    /// Connects to an export. Unless it is used `read_only`, it must be writable, and all connections must see the same
    /// data.
    pub fn connect(address: Address, read_only: bool) -> Result<Self, ExportError> {
        let client = address.connect()?;
        let export = client.export();
        check(&export, &export, read_only)?;
        if !read_only {
            // What others have written before has to be durable too.
            client.flush().map_err(|error| ConnectError::Io(io::Error::other(error)))?;
        }
        let link = ConnectionState { client: Some(Arc::new(client)), ..ConnectionState::default() };
        Ok(Remote { address, export, read_only, link: Mutex::new(link), changed: Condvar::new() })
    }

    /// What the server said of the export first.
    pub fn export(&self) -> Export {
        self.export
    }

    /// Ends the connection until the next request.
    pub fn disconnect(&self) {
        lock(&self.link).client = None;
    }

    /// Ends the use of the export. Requests fail as soon as the server is silent.
    pub fn close(&self) {
        let mut link = lock(&self.link);
        link.is_closed = true;
        if let Some(client) = link.client.take() {
            client.close();
        }
        self.changed.notify_all();
    }

    /// Why requests wait for the server, and for how long. `None`: they do not.
    pub fn trouble(&self) -> Option<String> {
        let link = lock(&self.link);
        let (time, why) = match (&link.trouble, &link.client) {
            (Some((since, why)), _) => (since.elapsed(), why.as_str()),
            (None, Some(client)) => (client.owes_for(), "it does not answer a request"),
            (None, None) => return None,
        };
        (link.trouble.is_some() || time > SLOW)
            .then(|| format!("waiting for {} for {} s: {why}", self.address, time.as_secs()))
    }

    /// Waits until the server has most likely carried out what another host had sent before it lost the disk.
    pub fn settle(&self) {
        drop(self.changed.wait_timeout_while(lock(&self.link), SETTLING_TIME, |link| !link.is_closed));
    }

    /// Reads at `at`, as much as one request may. Returns the number of bytes.
    pub fn read(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.request(|client| {
            let length = buffer.len().min(client.export().longest as usize);
            client.read(&mut buffer[..length], at).map(|()| length)
        })
    }

    /// Writes at `at`, as much as one request may. Returns the number of bytes.
    pub fn write(&self, data: &[u8], at: u64) -> io::Result<usize> {
        self.request(|client| {
            let length = data.len().min(client.export().longest as usize);
            client.write(&data[..length], at).map(|()| length)
        })
    }

    /// Makes a range read as zeros. With `may_free`, its space may be given back.
    pub fn clear(&self, at: u64, length: u32, may_free: bool) -> io::Result<()> {
        self.request(|client| client.clear(at, length, may_free))
    }

    fn request<T>(&self, make: impl FnOnce(&Client) -> Result<T, RequestError>) -> io::Result<T> {
        let client = self.client().ok_or_else(unreachable)?;
        make(&client).map_err(|error| match error {
            RequestError::Server(error) => error,
            RequestError::Lost(error) => {
                self.lost(&client, &error);
                unreachable()
            }
        })
    }

    /// The connection, if there is one. Otherwise waits for it or connects, for the next request: whoever waited has to
    /// check again whether it may make its request.
    fn client(&self) -> Option<Arc<Client>> {
        let mut link = lock(&self.link);
        if link.client.is_some() || link.is_closed {
            return link.client.clone();
        }
        let wait = link.again_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()));
        if link.is_connecting || !wait.is_zero() {
            let wait = if link.is_connecting { PAUSE } else { wait.min(PAUSE) };
            drop(self.changed.wait_timeout(link, wait).unwrap_or_else(PoisonError::into_inner));
            return None;
        }
        link.is_connecting = true;
        drop(link);
        let connected = self.address.connect().map_err(ExportError::from).and_then(|client| {
            check(&client.export(), &self.export, self.read_only)?;
            Ok(client)
        });
        let mut link = lock(&self.link);
        link.is_connecting = false;
        match connected {
            Ok(_) if link.is_closed => {}
            Ok(client) => {
                if link.trouble.take().is_some() {
                    tracing::info!("connected to {} again", self.address);
                }
                link.client = Some(Arc::new(client));
            }
            Err(error) => {
                link.again_at = Some(Instant::now() + PAUSE);
                self.report(&mut link, reasons(&error));
            }
        }
        self.changed.notify_all();
        None
    }

    /// Ends a connection. Only the first thread that notices changes anything.
    fn lost(&self, client: &Arc<Client>, error: &io::Error) {
        let mut link = lock(&self.link);
        if link.client.take_if(|current| Arc::ptr_eq(current, client)).is_some() {
            link.again_at = Some(Instant::now() + SETTLING_TIME);
            self.report(&mut link, format!("the connection was lost: {error}"));
        }
    }

    /// Notes why there is no connection. Each new reason is logged.
    fn report(&self, link: &mut ConnectionState, why: String) {
        let (since, before) = link.trouble.take().unwrap_or_else(|| (Instant::now(), String::new()));
        if why != before {
            tracing::warn!("disk requests wait for {}: {why}", self.address);
        }
        link.trouble = Some((since, why));
    }
}

fn unreachable() -> io::Error {
    io::Error::other(Unreachable)
}

/// Checks that an export can be used as it `was`.
fn check(export: &Export, was: &Export, read_only: bool) -> Result<(), ExportError> {
    if !read_only && export.has(export::READ_ONLY) {
        Err(ExportError::ReadOnly)
    } else if !read_only && !export.has(export::MULTI_CONN) {
        Err(ExportError::Caches)
    } else if export.size < was.size {
        Err(ExportError::Smaller { was: was.size, size: export.size })
    } else if export.block > was.block {
        Err(ExportError::Blocks { was: was.block, block: export.block })
    } else {
        Ok(())
    }
}

/// An error and its sources in one line.
fn reasons(error: &dyn std::error::Error) -> String {
    let sources = std::iter::successors(error.source(), |error| error.source());
    sources.fold(error.to_string(), |text, source| format!("{text}: {source}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_they_are_shown() {
        for (text, shown) in [
            ("nbd://a/b", "nbd://a:10809/b"),
            ("nbd://a", "nbd://a:10809/"),
            ("nbd://10.0.0.1:7/b/c", "nbd://10.0.0.1:7/b/c"),
            ("nbd://[::1]/b", "nbd://[::1]:10809/b"),
            ("nbd://[::1]:7/", "nbd://[::1]:7/"),
        ] {
            let address: Address = text.parse().unwrap();
            assert_eq!(address.to_string(), shown);
            assert_eq!(shown.parse(), Ok(address));
        }
        for text in
            ["", "nbd://", "nbd:///b", "nbd://a:/b", "nbd://a:x/b", "nbd://[::1/b", "nbd://[::1]7/b", "http://a/b"]
        {
            assert_eq!(text.parse::<Address>(), Err(AddressError(text.into())));
        }
    }
}
