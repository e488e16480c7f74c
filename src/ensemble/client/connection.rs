//! Handles a client's connection, from the first bytes to the end.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use super::memory::UNIT;
use super::slots::{Next, Slots};
use super::words;
use crate::core::Core;
use crate::log::proposal::Proposal;
use crate::net::Net;
use crate::replica::mailbox::{Item, Mailbox};
use crate::replica::pending::Waiter;
use crate::tree::acl::Id;
use crate::tree::batch::Applied;
use crate::tree::session::PASSWORD_BYTES;
use crate::wire::jute::JuteError;
use crate::wire::reply;
use crate::wire::request::Connect;
use lockstep_transport::accept::{TimedWriter, with_write_timeout};

/// Why a connection ended, if neither the client closed it nor its session ended.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The connection failed.
    #[error("the connection failed")]
    Io(#[from] std::io::Error),
    /// A frame is too long or has a negative length.
    #[error("a frame of {0} bytes")]
    Frame(i32),
    /// The first frame is invalid.
    #[error("the first frame cannot be read")]
    Connect(#[from] JuteError),
    /// The ensemble did not create or resume the session in time.
    #[error("no session was made in time")]
    Slow,
    /// All connections together used too much memory, and this one used the most.
    #[error("closed to free memory: it held the most")]
    Memory,
    /// The client has seen changes that this member does not have.
    #[error("the client has seen zxid {client}, and this member has {here}")]
    Ahead {
        /// The newest zxid that the client has seen.
        client: i64,
        /// The newest zxid of this member.
        here: i64,
    },
}

/// Time limit for the ensemble to give a client its session, and for a client to read the last replies.
const PATIENCE: Duration = Duration::from_secs(10);
/// The most bytes of a client's first frame.
const MAX_CONNECT: usize = 4 << 10;
/// The most frames that are processed at a time: meanwhile, no changes can be applied.
const MAX_FRAMES: usize = 256;
/// The least free room in the buffer before a read.
const READ_BYTES: usize = 16 << 10;

/// Unregisters the connection when it is dropped.
struct Entered<'a, N>(&'a Core<N>, Arc<Mailbox>);

impl<N> Drop for Entered<'_, N> {
    fn drop(&mut self) {
        self.0.replica.disconnect(&self.1);
    }
}

type Writing<N> = TimedWriter<WriteHalf<<N as Net>::Stream>>;

/// A client that asks for a session.
pub struct Caller<N: Net> {
    /// Its address.
    pub from: IpAddr,
    is_stranger: bool,
    /// Its first frame.
    connect: Bytes,
    reading: ReadHalf<N::Stream>,
    writing: Writing<N>,
    buffer: BytesMut,
}

/// Reads a client's first message. `None`: there is nothing more to do, because the client sent a four-letter word or
/// closed the connection, or because this member cannot serve it.
pub async fn greet<N: Net>(
    core: &Core<N>,
    mut stream: N::Stream,
    from: IpAddr,
) -> Result<Option<Caller<N>>, ConnectionError> {
    let is_stranger = N::is_stranger(&mut stream).await?;
    let (mut reading, writing) = tokio::io::split(stream);
    let mut writing = with_write_timeout(writing);
    let mut buffer = BytesMut::with_capacity(MAX_CONNECT);
    while buffer.len() < 4 {
        if reading.read_buf(&mut buffer).await? == 0 {
            return Ok(None);
        }
    }
    if let Some(answer) = words::answer(core, &buffer) {
        writing.write_all(answer.as_bytes()).await?;
        writing.shutdown().await?;
        return Ok(None);
    }
    if !*core.serving.borrow() || core.replica.pending().is_overloaded() {
        return Ok(None);
    }
    loop {
        if let Some(connect) = next_frame(&mut buffer, MAX_CONNECT, 1)? {
            return Ok(Some(Caller { from, is_stranger, connect, reading, writing, buffer }));
        }
        if reading.read_buf(&mut buffer).await? == 0 {
            return Ok(None);
        }
    }
}

/// Serves a client.
pub async fn serve<N: Net>(core: &Core<N>, caller: Caller<N>) -> Result<(), ConnectionError> {
    let Caller { from, is_stranger, connect, reading, mut writing, mut buffer } = caller;
    let connect = Connect::read(&connect)?;
    let id = Id { scheme: "ip".into(), id: from.to_string() };
    let mailbox = Mailbox::new(core.replica.number_connection(), vec![id]);
    core.replica.connect(&mailbox);
    let entered = Entered(core, mailbox);
    let attached = attach(core, &entered.1, &connect);
    let Some((mut slots, answer)) =
        tokio::time::timeout(PATIENCE, attached).await.map_err(|_| ConnectionError::Slow)??
    else {
        return Ok(());
    };
    writing.write_all(&answer).await?;
    if let Some(slots) = &mut slots {
        slots.is_stranger = is_stranger;
        go_on(core, &entered.1, slots, &mut buffer, reading, &mut writing).await?;
    }
    // Let the client read the last replies before the connection is closed.
    let _ = tokio::time::timeout(PATIENCE, writing.shutdown()).await;
    Ok(())
}

/// Takes the next frame out of `buffer`, if it is complete. A frame must have `least` to `most` bytes.
fn next_frame(buffer: &mut BytesMut, most: usize, least: usize) -> Result<Option<Bytes>, ConnectionError> {
    let Some(length) = buffer.first_chunk().map(|bytes| i32::from_be_bytes(*bytes)) else { return Ok(None) };
    let bytes = usize::try_from(length).ok().filter(|bytes| (least..=most).contains(bytes));
    let bytes = bytes.ok_or(ConnectionError::Frame(length))?;
    if buffer.len() < 4 + bytes {
        return Ok(None);
    }
    Ok(Some(buffer.split_to(4 + bytes).freeze().slice(4..)))
}

/// Creates or resumes the session that a client asks for. Returns the session (`None`: it has ended, or the password is
/// wrong) and the bytes of the answer. Returns `None` if this member cannot serve the client.
async fn attach<N: Net>(
    core: &Core<N>,
    mailbox: &Arc<Mailbox>,
    connect: &Connect<'_>,
) -> Result<Option<(Option<Slots>, BytesMut)>, ConnectionError> {
    let wanted = Duration::from_millis(connect.timeout_ms.max(0) as u64);
    let timeout_ms = wanted.clamp(core.settings.min_session, core.settings.max_session).as_millis() as u32;
    let mut password = [0; PASSWORD_BYTES];
    let session = (connect.session != 0).then_some(connect.session);
    let proposal = match session {
        None => {
            (core.environment.random)(&mut password);
            Proposal::Open { timeout_ms, password }
        }
        Some(session) => Proposal::Attach { session, timeout_ms, password: connect.password },
    };
    core.replica.propose(&proposal, Waiter::Session(mailbox.clone(), session));
    let (zxid, applied) = loop {
        let mut items = mailbox.take().into_iter();
        match items.next() {
            Some(Item::Applied { zxid, applied }) => {
                // The session may have ended already. The slots will process the remaining items.
                items.for_each(|item| mailbox.send(item));
                break (zxid, applied);
            }
            Some(Item::Event(..) | Item::Close(_)) => return Ok(None),
            None => mailbox.woken().await,
        }
    };
    let here = core.replica.zxid();
    if connect.last_zxid > here {
        return Err(ConnectionError::Ahead { client: connect.last_zxid, here });
    }
    let number = match applied {
        Applied::Opened => Some(zxid),
        Applied::Attached(Ok(())) => {
            password = connect.password.try_into().unwrap_or_default();
            session
        }
        Applied::Attached(Err(_)) | Applied::Reply(_) | Applied::Done => None,
    };
    let mut out = BytesMut::new();
    let told = number.map(|number| (number, &password));
    reply::connected(&mut out, told, if told.is_some() { timeout_ms } else { 0 }, connect.with_read_only);
    Ok(Some((number.map(|number| Slots::new(mailbox.clone(), number, zxid)), out)))
}

/// Processes requests and sends replies until the connection ends.
async fn go_on<N: Net>(
    core: &Core<N>,
    mailbox: &Mailbox,
    slots: &mut Slots,
    buffer: &mut BytesMut,
    mut reading: ReadHalf<N::Stream>,
    writing: &mut Writing<N>,
) -> Result<(), ConnectionError> {
    let mut frames = Vec::new();
    let mut share = core.memory.share(mailbox.watcher());
    loop {
        while slots.has_room()
            && frames.len() < MAX_FRAMES
            && let Some(frame) = next_frame(buffer, core.settings.max_frame, 8)?
        {
            frames.push(frame);
        }
        let more = frames.len() == MAX_FRAMES;
        if slots.may_send() {
            if slots.go_on(core, &mut frames) == Next::Ends {
                // The time limit is for clients that do not read.
                let said = tokio::time::timeout(PATIENCE, writing.write_all(&slots.out)).await;
                return said.unwrap_or(Ok(())).map_err(Into::into);
            }
            if more {
                continue;
            }
        }
        share.note(buffer.capacity() + slots.held() + mailbox.held());
        tokio::select! {
            biased;
            () = share.has_to_go() => return Err(ConnectionError::Memory),
            written = writing.write_buf(&mut slots.out), if !slots.out.is_empty() => {
                if written? == 0 {
                    return Ok(());
                }
            }
            // Also take events while the client does not read, because they use memory.
            () = mailbox.woken() => {}
            read = reading.read_buf(buffer), if slots.has_room() => {
                if read? == 0 {
                    return Ok(());
                }
                mailbox.note_heard();
            }
        }
        // Free the memory that a large request or answer has used.
        for spent in [&mut *buffer, &mut slots.out] {
            if spent.is_empty() && spent.capacity() > UNIT {
                *spent = BytesMut::new();
            }
        }
        buffer.reserve(READ_BYTES);
    }
}
