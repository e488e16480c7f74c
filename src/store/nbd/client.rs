//! A blocking connection to an NBD server. Several threads may make requests at the same time.
//!
//! There is no time limit for the reply to a request, because a server may carry out a request that was given up, and
//! undo later changes with it. The connection ends when the server's host no longer answers the kernel.

#![allow(clippy::disallowed_methods, reason = "a server and its network take time")]

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};

use super::lock;
use super::protocol::{
    Fields, MAX_OPTION, MAX_REQUEST, OPTION_MAGIC, OptionHeader, OptionReply, ProtocolError, Request, SERVER_MAGIC,
    answer, command, decode_simple_reply, error_of, export, flag, greeting, info, option,
};

/// How long the kernel tries to send data to a server's host that does not acknowledge it.
pub(crate) const SENDING_TIME: Duration = Duration::from_secs(1);
/// How long a connection may be silent before the kernel asks whether the server's host is still there.
const SILENCE: Duration = Duration::from_secs(5);
/// How long to wait for data before checking whether the connection is being closed.
const PAUSE: Duration = Duration::from_secs(2);

/// Why a server cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The server cannot be reached, or the connection was lost during the handshake.
    #[error("the NBD server cannot be reached")]
    Io(#[from] io::Error),
    /// The server does not keep to the protocol.
    #[error("the server does not speak NBD as expected")]
    Protocol(#[from] ProtocolError),
    /// The server refuses the export.
    #[error("the NBD server refuses the export `{export}`: {why}")]
    Refused {
        /// The export.
        export: String,
        /// The server's reason.
        why: String,
    },
}

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The server reports an error. The connection goes on.
    #[error(transparent)]
    Server(io::Error),
    /// The connection is lost. The server may have carried out the request, or may do so later.
    #[error("the connection to the NBD server is lost")]
    Lost(#[source] Arc<io::Error>),
}

/// What a server says of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Export {
    /// Its size, bytes.
    pub size: u64,
    /// What it can do, of [`export`].
    pub flags: u16,
    /// Ranges of requests must be multiples of this, bytes.
    pub block: u32,
    /// The most bytes that one request may read or write.
    pub longest: u32,
}

impl Export {
    /// Whether the export has all these flags.
    pub fn has(&self, flags: u16) -> bool {
        self.flags & flags == flags
    }
}

/// A connection to an export.
pub struct Client {
    stream: TcpStream,
    export: Export,
    /// The cookie of the last request. Locked while a request is sent.
    last: Mutex<u64>,
    replies: Mutex<Replies>,
    /// Signalled when a reply has arrived, and when the connection is lost.
    arrived: Condvar,
    closing: AtomicBool,
}

/// What the threads that wait for replies share. One of them reads the replies for all.
#[derive(Default)]
struct Replies {
    /// Requests that the server has not answered, by cookie.
    awaited: BTreeMap<u64, Awaited>,
    /// Replies that nobody has taken yet: the bytes of a read, or an error code.
    arrived: BTreeMap<u64, Result<Vec<u8>, u32>>,
    is_reading: bool,
    lost: Option<Arc<io::Error>>,
}

#[derive(Clone, Copy)]
struct Awaited {
    since: Instant,
    /// The number of bytes that follow a reply without an error.
    bytes: u32,
}

/// Reads from a server until a deadline.
struct Until<'a>(&'a TcpStream, Instant);

impl Read for Until<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let late = || io::Error::new(io::ErrorKind::TimedOut, "it accepts connections and does not answer");
        let left = self.1.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(late());
        }
        self.0.set_read_timeout(Some(left))?;
        self.0.read(buffer).map_err(|error| if error.kind() == io::ErrorKind::WouldBlock { late() } else { error })
    }
}

impl Client {
    /// Connects to `name` at `address`. Each attempt to connect takes at most `time`, and so does the handshake.
    pub fn connect(address: impl ToSocketAddrs, name: &str, time: Duration) -> Result<Self, ConnectError> {
        let mut failed = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
        for address in address.to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, time) {
                Ok(stream) => return Self::greet(stream, name, Instant::now() + time),
                Err(error) => failed = error,
            }
        }
        Err(failed.into())
    }

    fn greet(stream: TcpStream, name: &str, deadline: Instant) -> Result<Self, ConnectError> {
        stream.set_nodelay(true)?;
        // A request that was given up, or whose process is dead, must not arrive later. Closing the connection discards
        // what the kernel has not sent, and a host that was cut off sends nothing when it is back.
        set_linger(&stream, true)?;
        let sending_time_ms = SENDING_TIME.as_millis() as u32;
        setsockopt(&stream, sockopt::TcpUserTimeout, &sending_time_ms).map_err(io::Error::from)?;
        lockstep_transport::keep_alive(&stream, SILENCE)?;
        let mut reader = Until(&stream, deadline);
        let mut hello = [0; 18];
        reader.read_exact(&mut hello)?;
        let mut fields = Fields(&hello);
        let (Some(SERVER_MAGIC), Some(OPTION_MAGIC), Some(flags)) = (fields.u64(), fields.u64(), fields.u16()) else {
            return Err(ProtocolError::OldHandshake.into());
        };
        if flags & greeting::FIXED_NEWSTYLE == 0 {
            return Err(ProtocolError::OldHandshake.into());
        }
        // The name, and one question: the sizes of requests.
        let length = (name.len() as u32).to_be_bytes();
        let data = [&length[..], name.as_bytes(), &1_u16.to_be_bytes(), &info::BLOCK_SIZE.to_be_bytes()].concat();
        if data.len() > MAX_OPTION as usize {
            return Err(ProtocolError::TooLong { what: "the export's name", length: name.len() as u32 }.into());
        }
        let header = OptionHeader { option: option::GO, length: data.len() as u32 };
        let flags = u32::from(flags & (greeting::FIXED_NEWSTYLE | greeting::NO_ZEROES)).to_be_bytes();
        (&stream).write_all(&[&flags[..], &header.encode(), &data].concat())?;
        let mut export = None;
        let (mut block, mut longest) = (1, MAX_REQUEST);
        loop {
            let mut header = [0; OptionReply::BYTES];
            reader.read_exact(&mut header)?;
            let reply = OptionReply::decode(&header)?;
            let mut data = vec![0; reply.length as usize];
            reader.read_exact(&mut data)?;
            let mut fields = Fields(&data);
            match reply.kind {
                _ if reply.option != option::GO => return Err(ProtocolError::Unexpected.into()),
                answer::ACK => break,
                answer::INFO => match fields.u16() {
                    Some(info::EXPORT) => export = fields.u64().zip(fields.u16()),
                    Some(info::BLOCK_SIZE) => {
                        if let (Some(least), Some(_), Some(most)) = (fields.u32(), fields.u32(), fields.u32()) {
                            (block, longest) = (least.max(1), most.min(MAX_REQUEST));
                        }
                    }
                    Some(_) | None => {}
                },
                kind if kind & answer::ERROR != 0 => {
                    let text = String::from_utf8_lossy(&data);
                    let why = if text.is_empty() { format!("error {}", kind & !answer::ERROR) } else { text.into() };
                    return Err(ConnectError::Refused { export: name.into(), why });
                }
                _ => return Err(ProtocolError::Unexpected.into()),
            }
        }
        let Some((size, flags)) = export else { return Err(ProtocolError::Unexpected.into()) };
        if !block.is_power_of_two() || longest < block {
            return Err(ProtocolError::Unexpected.into());
        }
        stream.set_read_timeout(Some(PAUSE))?;
        Ok(Client {
            stream,
            export: Export { size, flags, block, longest },
            last: Mutex::new(0),
            replies: Mutex::default(),
            arrived: Condvar::new(),
            closing: AtomicBool::new(false),
        })
    }

    /// What the server says of the export.
    pub fn export(&self) -> Export {
        self.export
    }

    /// How long the server has owed the oldest reply. Zero: it owes none.
    pub(crate) fn owes_for(&self) -> Duration {
        lock(&self.replies).awaited.values().next().map_or(Duration::ZERO, |awaited| awaited.since.elapsed())
    }

    /// Gives up requests as soon as the server is silent for a while.
    pub fn close(&self) {
        self.closing.store(true, SeqCst);
    }

    /// Reads at `at`. The buffer is at most as long as [`Export::longest`].
    pub fn read(&self, buffer: &mut [u8], at: u64) -> Result<(), RequestError> {
        let data = self.request(command::READ, 0, at, buffer.len() as u32, &[])?;
        buffer.copy_from_slice(&data);
        Ok(())
    }

    /// Writes at `at`, at most [`Export::longest`] bytes. They are durable when this returns, unless the server can do
    /// nothing for that.
    pub fn write(&self, data: &[u8], at: u64) -> Result<(), RequestError> {
        self.change(command::WRITE, 0, at, data.len() as u32, data)
    }

    /// Makes a range read as zeros, durably like a write. With `may_free`, its space may be given back.
    pub fn clear(&self, at: u64, length: u32, may_free: bool) -> Result<(), RequestError> {
        if !self.export.has(export::WRITE_ZEROES) {
            return Err(RequestError::Server(io::ErrorKind::Unsupported.into()));
        }
        self.change(command::WRITE_ZEROES, if may_free { 0 } else { flag::NO_HOLE }, at, length, &[])
    }

    fn change(&self, command: u16, flags: u16, at: u64, length: u32, data: &[u8]) -> Result<(), RequestError> {
        let fua = self.export.has(export::FUA);
        self.request(command, flags | if fua { flag::FUA } else { 0 }, at, length, data)?;
        if fua { Ok(()) } else { self.flush() }
    }

    /// Makes completed writes of all clients durable, if the server keeps any back.
    pub fn flush(&self) -> Result<(), RequestError> {
        if self.export.has(export::FLUSH) {
            self.request(command::FLUSH, 0, 0, 0, &[])?;
        }
        Ok(())
    }

    /// Sends a request and waits for its reply. Returns the bytes of a read.
    fn request(&self, command: u16, flags: u16, at: u64, length: u32, data: &[u8]) -> Result<Vec<u8>, RequestError> {
        let cookie = self.send(Request { flags, command, cookie: 0, at, length }, data);
        let mut replies = lock(&self.replies);
        loop {
            if let Some(reply) = replies.arrived.remove(&cookie) {
                return reply.map_err(|code| RequestError::Server(error_of(code)));
            }
            if let Some(error) = &replies.lost {
                return Err(RequestError::Lost(error.clone()));
            }
            if replies.is_reading {
                replies = self.arrived.wait(replies).unwrap_or_else(PoisonError::into_inner);
                continue;
            }
            replies.is_reading = true;
            drop(replies);
            let reply = self.receive();
            replies = lock(&self.replies);
            replies.is_reading = false;
            match reply {
                Ok((cookie, reply)) => {
                    replies.awaited.remove(&cookie);
                    replies.arrived.insert(cookie, reply);
                }
                Err(error) => self.lose(&mut replies, error),
            }
            self.arrived.notify_all();
        }
    }

    /// Sends a request. Returns its cookie.
    fn send(&self, request: Request, data: &[u8]) -> u64 {
        let mut last = lock(&self.last);
        *last += 1;
        let cookie = *last;
        let bytes = if request.command == command::READ { request.length } else { 0 };
        lock(&self.replies).awaited.insert(cookie, Awaited { since: Instant::now(), bytes });
        let request = Request { cookie, ..request };
        // After an error the server may have a part of the request, so nothing may follow it.
        if let Err(error) = (&self.stream).write_all(&[&request.encode(), data].concat()) {
            self.lose(&mut lock(&self.replies), error);
        }
        cookie
    }

    /// Reads the next reply, whoever waits for it.
    fn receive(&self) -> io::Result<(u64, Result<Vec<u8>, u32>)> {
        let mut header = [0; 16];
        self.read_exact(&mut header)?;
        let (cookie, error) = decode_simple_reply(&header)?;
        let awaited = lock(&self.replies).awaited.get(&cookie).copied().ok_or(ProtocolError::Unexpected)?;
        if error != 0 {
            return Ok((cookie, Err(error)));
        }
        let mut data = vec![0; awaited.bytes as usize];
        self.read_exact(&mut data)?;
        Ok((cookie, Ok(data)))
    }

    fn read_exact(&self, mut buffer: &mut [u8]) -> io::Result<()> {
        while !buffer.is_empty() {
            match (&self.stream).read(buffer) {
                Ok(0) => {
                    return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server has closed the connection"));
                }
                Ok(read) => buffer = &mut buffer[read..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && !self.closing.load(SeqCst) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn lose(&self, replies: &mut Replies, error: io::Error) {
        replies.lost.get_or_insert_with(|| Arc::new(error));
        // Wakes the thread that reads.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let replies = lock(&self.replies);
        if replies.lost.is_none() && replies.awaited.is_empty() {
            let goodbye = Request { flags: 0, command: command::DISCONNECT, cookie: 0, at: 0, length: 0 };
            let _ = set_linger(&self.stream, false).and_then(|()| (&self.stream).write_all(&goodbye.encode()));
        }
    }
}

/// Sets whether closing the connection discards data that was not sent.
fn set_linger(stream: &TcpStream, discards: bool) -> io::Result<()> {
    let linger = libc::linger { l_onoff: i32::from(discards), l_linger: 0 };
    Ok(setsockopt(stream, sockopt::Linger, &linger)?)
}
