//! The messages between an entry and a host, and the host's end of their connection.
//!
//! A tunnel begins as a connection to the console port, with [`Command::Tunnel`].
//! A host that is not live keeps it, so a failover needs no new connection. An entry that cannot reach the live host asks
//! the other one to relay a tunnel to it. Within one host, a mailbox may carry its packets.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bincode::{Decode, Encode};
use bytes::Buf;
use lockstep_machine::log::entry::LogPosition;
use lockstep_machine::log::frame::{self, FrameKind};
use lockstep_machine::machine::packets::Packets;
use lockstep_transport::invitation::Invitation;
use lockstep_transport::timer::Pulse;
use lockstep_transport::{Service, Stream, Traffic};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::watch;
use tokio::time::timeout;

use super::docker_link::Block;
use super::inlet::Inlet;
use super::is_entry;
use super::mailbox::Mailbox;
use super::membership::is_member;
use super::switch::{News, Plug, State};
use crate::console_port::DialError;
use crate::console_port::wire::{ClientMessage, Command, Reader, Refusal, ServerMessage, WireError};
use crate::net::early::{Inbound, Stamp};
use crate::net::forwarded;
use crate::net::port::Port;

/// The host sends something at least this often, so that an entry soon finds another way to it.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(1);
/// The same for an entry. Each one wakes both replicas of each VM with a port.
pub(super) const ENTRY_HEARTBEAT: Duration = Duration::from_secs(4);
/// Silence after which a tunnel counts as broken.
pub(super) const SILENCE: Duration = Duration::from_secs(10);
/// How long a host may take to open a tunnel.
const OPEN_TIME: Duration = Duration::from_secs(3);
/// Other tasks get a turn after so many bytes or messages of a tunnel. Each turn costs a system call.
const TURN_BYTES: usize = 16 << 10;
const TURN_MESSAGES: usize = 16;
/// The longest encoded [`State`].
const STATE_BYTES: usize = 1024;

/// Why there is no tunnel to a host.
#[derive(Debug, thiserror::Error)]
pub(super) enum TunnelError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{0}")]
    Refused(String),
    #[error("it runs another VM, `{0}`")]
    OtherVm(String),
    #[error("its version of lockstep cannot forward ports")]
    Old,
    #[error("another entry has this one's address")]
    Taken,
}

impl TunnelError {
    pub(super) fn is_final(&self) -> bool {
        match self {
            TunnelError::Dial(error) => error.is_final(),
            TunnelError::Refused(_) | TunnelError::OtherVm(_) | TunnelError::Old => true,
            TunnelError::Io(_) | TunnelError::Taken => false,
        }
    }
}

/// A message in a tunnel.
pub(super) enum Message {
    /// From the entry, before all others: this tunnel is to lead to the other host of the pair.
    Relay,
    /// The entry's first message: its address, and a random number. A router shows its VM's address and token, and a
    /// carrier the first address of its block.
    Hello {
        address: Ipv4Addr,
        token: u64,
        invitation: Option<Invitation>,
    },
    /// From the host, before all others: it has sent the mailbox for which the entry has invited it.
    Offer,
    /// The entry's answer: whether it has taken the mailbox.
    Accepted(bool),
    /// From the host: another entry has the address.
    Taken,
    /// From the host.
    State(State),
    Packets(Packets),
    /// The host repeats the entry's newest number, after the packets that it had by then.
    Heartbeat(u64),
    /// From a router, to a host that has announced a recipient: [early packets](crate::net::early).
    Early(Stamp, Packets),
    /// From that host: its outputs wait for this position.
    Flush(LogPosition),
    /// From the router: this position is durable.
    Durable(LogPosition),
}

fn encode(value: &impl Encode) -> io::Result<Vec<u8>> {
    bincode::encode_to_vec(value, bincode::config::standard()).map_err(io::Error::other)
}

/// Decodes the front of a payload, and returns the rest too. A later version may append fields.
fn decode<T: Decode<()>>(kind: FrameKind, payload: &[u8]) -> Result<(T, &[u8]), WireError> {
    let decoded = bincode::decode_from_slice(payload, bincode::config::standard().with_limit::<STATE_BYTES>());
    decoded.map(|(value, length)| (value, &payload[length..])).map_err(|source| WireError::Payload { kind, source })
}

impl Message {
    pub(super) async fn write(&self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let (kind, number, count, payload) = match self {
            Message::Hello { address, token, invitation } => {
                (FrameKind::Hello, *token, address.to_bits(), invitation.iter().flat_map(|it| it.0).collect())
            }
            Message::Offer => (FrameKind::Welcome, 0, 0, Vec::new()),
            Message::Accepted(is_taken) => (FrameKind::Ack, 0, u32::from(*is_taken), Vec::new()),
            Message::Relay => (FrameKind::Control, 0, 0, Vec::new()),
            Message::Taken => (FrameKind::Refuse, 0, 0, Vec::new()),
            Message::State(state) => (FrameKind::Attached, 0, 0, encode(state)?),
            Message::Packets(packets) => (FrameKind::Forwarded, 0, 0, forwarded::encode(packets)),
            Message::Heartbeat(number) => (FrameKind::Heartbeat, *number, 0, Vec::new()),
            Message::Early(stamp, packets) => {
                (FrameKind::Entries, 0, 0, [encode(stamp)?, forwarded::encode(packets)].concat())
            }
            Message::Flush(position) => (FrameKind::StatusRequest, 0, 0, encode(position)?),
            Message::Durable(position) => (FrameKind::Status, 0, 0, encode(position)?),
        };
        let header = frame::header(kind, number, count, [&payload, &[]]).map_err(io::Error::other)?;
        writer.write_all_buf(&mut Buf::chain(&header[..], &payload[..])).await?;
        writer.flush().await
    }

    /// Cancellation safe.
    pub(super) async fn read(reader: &mut Reader<impl AsyncRead + Unpin>) -> Result<Self, DialError> {
        let read = timeout(SILENCE, reader.frame()).await.map_err(|_| DialError::Silent)??;
        let (frame, _) = read.ok_or(DialError::Closed)?;
        Ok(match frame.kind {
            FrameKind::Hello => {
                let invitation = frame.payload.first_chunk().copied().map(Invitation);
                Message::Hello { address: frame.count.into(), token: frame.number, invitation }
            }
            FrameKind::Welcome => Message::Offer,
            FrameKind::Ack => Message::Accepted(frame.count != 0),
            FrameKind::Control => Message::Relay,
            FrameKind::Refuse => Message::Taken,
            // The zero stands for the recipient, which release 0.8 does not send.
            kind @ FrameKind::Attached => Message::State(decode(kind, &[frame.payload, &[0]].concat())?.0),
            FrameKind::Forwarded => Message::Packets(forwarded::decode(frame.payload)),
            FrameKind::Heartbeat => Message::Heartbeat(frame.number),
            kind @ FrameKind::Entries => {
                let (stamp, packets) = decode(kind, frame.payload)?;
                Message::Early(stamp, forwarded::decode(packets))
            }
            kind @ FrameKind::StatusRequest => Message::Flush(decode(kind, frame.payload)?.0),
            kind @ FrameKind::Status => Message::Durable(decode(kind, frame.payload)?.0),
            other => return Err(WireError::Kind(other).into()),
        })
    }
}

/// A tunnel that has just been opened.
pub(super) struct Opened {
    /// The name of the VM that is there.
    pub vm: String,
    pub is_within_host: bool,
    pub reader: Reader<ReadHalf<Stream>>,
    pub writer: WriteHalf<Stream>,
}

/// Opens a tunnel to a console port.
pub(super) async fn open(host: &str) -> Result<Opened, TunnelError> {
    let connected = lockstep_transport::connect_for(Traffic::Heavy, host, Service::Control, OPEN_TIME).await;
    let mut stream = connected.map_err(DialError::Connect)?;
    let is_within_host = stream.is_within_host();
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = Reader::new(reader);
    let mut request = Vec::new();
    ClientMessage::Control(Command::Tunnel).encode(&mut request);
    writer.write_all(&request).await?;
    let answer = timeout(OPEN_TIME, reader.server_message()).await.map_err(|_| DialError::Silent)?;
    let vm = match answer.map_err(DialError::from)?.ok_or(DialError::Closed)? {
        ServerMessage::Answer(answer) if answer.accepted => answer.text,
        ServerMessage::Answer(answer) => return Err(TunnelError::Refused(answer.text)),
        ServerMessage::Refused(Refusal::BadMessage(_)) => return Err(TunnelError::Old),
        ServerMessage::Refused(refusal) => return Err(DialError::Refused(refusal).into()),
        _ => return Err(DialError::NotLockstep.into()),
    };
    Ok(Opened { vm, is_within_host, reader, writer })
}

/// Serves an entry until it leaves. With a `vm`, the entry may ask for a relay to that VM's other host.
pub async fn serve(
    vm: Option<String>,
    port: Arc<Port>,
    mut reader: Reader<impl AsyncRead + Unpin>,
    writer: impl AsyncWrite + Unpin,
) {
    let served = async {
        match (Message::read(&mut reader).await?, vm.zip(port.switch.peer())) {
            (Message::Hello { address, token, invitation }, _)
                if is_entry(address) || Block::of(address).map(Block::base) == Some(address) =>
            {
                Ok(exchange(Plug::new(port, address, token), invitation, reader, writer).await?)
            }
            (Message::Hello { address, token, .. }, _) if is_member(address) => {
                Ok(exchange(Some(Plug::of_member(port, address, token)), None, reader, writer).await?)
            }
            (Message::Relay, Some((vm, peer))) => relay(&vm, &peer, reader, writer).await,
            _ => Err(DialError::NotLockstep.into()),
        }
    };
    if let Err(error) = served.await {
        tracing::debug!(%error, "a tunnel is closed");
    }
}

/// Passes messages between an entry and the console port `peer`. Only those of a tunnel pass, and only to the same VM,
/// because this host's keys may allow more than the entry's.
async fn relay(
    vm: &str,
    peer: &str,
    reader: Reader<impl AsyncRead + Unpin>,
    writer: impl AsyncWrite + Unpin,
) -> Result<(), TunnelError> {
    let Opened { vm: there, reader: peers_reader, writer: peers_writer, .. } = open(peer).await?;
    if there != vm {
        return Err(TunnelError::OtherVm(there));
    }
    tokio::select! {
        ended = pass(reader, peers_writer) => ended,
        ended = pass(peers_reader, writer) => ended,
    }
}

async fn pass(mut from: Reader<impl AsyncRead + Unpin>, mut to: impl AsyncWrite + Unpin) -> Result<(), TunnelError> {
    loop {
        match Message::read(&mut from).await? {
            // It would lead in a circle.
            Message::Relay => return Err(DialError::NotLockstep.into()),
            message => message.write(&mut to).await?,
        }
        // The logging channel shares this thread.
        tokio::task::yield_now().await;
    }
}

/// Offers the mailbox that an entry has asked for.
async fn offer_mailbox(
    plug: &Arc<Plug>,
    invitation: Option<Invitation>,
    reader: &mut Reader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
) -> Result<Option<Arc<Inlet>>, DialError> {
    let Some(Ok(mailbox)) = invitation.map(Mailbox::offer) else { return Ok(None) };
    Message::Offer.write(writer).await?;
    let Message::Accepted(is_taken) = Message::read(reader).await? else { return Err(DialError::NotLockstep) };
    Ok(is_taken.then(|| plug.port.inlets.add(mailbox, plug)))
}

async fn exchange(
    plug: Option<Plug>,
    invitation: Option<Invitation>,
    mut reader: Reader<impl AsyncRead + Unpin>,
    mut writer: impl AsyncWrite + Unpin,
) -> Result<(), DialError> {
    let Some(plug) = plug.map(Arc::new) else { return Ok(Message::Taken.write(&mut writer).await?) };
    let inlet = offer_mailbox(&plug, invitation, &mut reader, &mut writer).await?;
    let ((heard, mut number), inbound) = (watch::channel(0), Inbound::new(plug.port.early.clone()));
    let reading = async {
        let mut turn_bytes = 0;
        loop {
            let message = Message::read(&mut reader).await;
            inlet.iter().for_each(|inlet| inlet.collect());
            match message? {
                Message::Early(stamp, _) if !(plug.is_neighbours() && inbound.admit(stamp)) => {}
                Message::Packets(packets) | Message::Early(_, packets) => {
                    plug.send(&packets).await;
                    turn_bytes += packets.bytes().len();
                }
                Message::Heartbeat(new) => _ = heard.send_if_modified(|old| std::mem::replace(old, new) != new),
                Message::Durable(position) if plug.is_neighbours() => inbound.on_report(position),
                Message::Durable(_) => {}
                Message::Relay
                | Message::Hello { .. }
                | Message::Offer
                | Message::Accepted(_)
                | Message::Taken
                | Message::Flush(_)
                | Message::State(_) => return Err(DialError::NotLockstep),
            }
            inlet.iter().for_each(|inlet| inlet.mailbox.guests().note_handled());
            // The logging channel shares this thread.
            turn_bytes += TURN_BYTES / TURN_MESSAGES;
            if turn_bytes >= TURN_BYTES {
                turn_bytes = 0;
                tokio::task::yield_now().await;
            }
        }
    };
    let writing = async {
        let (mut states, mut pulse, mut sent) = (plug.states(), Pulse::default(), 0);
        let mut requests = inbound.requests();
        loop {
            let message = tokio::select! {
                biased;
                news = plug.next(&mut states) => match news {
                    News::State(state) => Message::State(state),
                    News::Packets(packets) => Message::Packets(packets),
                },
                position = inbound.next_request(&mut requests) => Message::Flush(position),
                _ = number.changed() => Message::Heartbeat(*number.borrow()),
                () = pulse.tick(HEARTBEAT) => Message::Heartbeat(*number.borrow()),
            };
            if let (Message::Packets(packets), Some(inlet)) = (&message, &inlet)
                && inlet.mailbox.post_to_entry(packets, sent)?
            {
                continue;
            }
            message.write(&mut writer).await?;
            sent += 1;
        }
    };
    tokio::select! {
        ended = reading => ended,
        ended = writing => ended,
    }
}
