//! The messages between an entry and a host, and the host's end of their connection.
//!
//! A tunnel begins as a connection to the console port, with [`Command::Tunnel`](crate::console_port::wire::Command).
//! A host that is not live keeps it, so a failover needs no new connection.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use lockstep_machine::log::frame::{self, FrameKind};
use lockstep_machine::machine::packets::Packets;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::is_entry;
use super::switch::{News, Plug, State};
use crate::console_port::DialError;
use crate::console_port::wire::{Reader, WireError};
use crate::net::forwarded;
use crate::net::port::Port;

/// Each end sends something at least this often.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(1);
/// Silence after which a tunnel counts as broken.
pub(super) const SILENCE: Duration = Duration::from_secs(10);
/// The longest encoded [`State`].
const STATE_BYTES: usize = 1024;

/// A message in a tunnel.
pub(super) enum Message {
    /// The entry's first message: its address, and a random number.
    Hello {
        address: Ipv4Addr,
        token: u64,
    },
    /// From the host: another entry has the address.
    Taken,
    /// From the host.
    State(State),
    Packets(Packets),
    /// The host repeats the entry's newest number, after the packets that it had by then.
    Heartbeat(u64),
}

impl Message {
    pub(super) async fn write(&self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let (kind, number, count, payload) = match self {
            Message::Hello { address, token } => (FrameKind::Hello, *token, address.to_bits(), Vec::new()),
            Message::Taken => (FrameKind::Refuse, 0, 0, Vec::new()),
            Message::State(state) => {
                let payload = bincode::encode_to_vec(state, bincode::config::standard()).map_err(io::Error::other)?;
                (FrameKind::Attached, 0, 0, payload)
            }
            Message::Packets(packets) => (FrameKind::Forwarded, 0, 0, forwarded::encode(packets)),
            Message::Heartbeat(number) => (FrameKind::Heartbeat, *number, 0, Vec::new()),
        };
        let mut bytes = Vec::new();
        frame::encode(kind, number, count, &payload, &mut bytes).map_err(io::Error::other)?;
        writer.write_all(&bytes).await?;
        writer.flush().await
    }

    /// Cancellation safe.
    pub(super) async fn read(reader: &mut Reader<impl AsyncRead + Unpin>) -> Result<Self, DialError> {
        let read = timeout(SILENCE, reader.frame()).await.map_err(|_| DialError::Silent)??;
        let (frame, _) = read.ok_or(DialError::Closed)?;
        Ok(match frame.kind {
            FrameKind::Hello => Message::Hello { address: frame.count.into(), token: frame.number },
            FrameKind::Refuse => Message::Taken,
            // A later version may append fields.
            kind @ FrameKind::Attached => {
                let config = bincode::config::standard().with_limit::<STATE_BYTES>();
                let decoded = bincode::decode_from_slice(frame.payload, config);
                Message::State(decoded.map_err(|source| WireError::Payload { kind, source })?.0)
            }
            FrameKind::Forwarded => Message::Packets(forwarded::decode(frame.payload)),
            FrameKind::Heartbeat => Message::Heartbeat(frame.number),
            other => return Err(WireError::Kind(other).into()),
        })
    }
}

/// Serves an entry until it leaves.
pub async fn serve(port: Arc<Port>, reader: Reader<impl AsyncRead + Unpin>, writer: impl AsyncWrite + Unpin) {
    if let Err(error) = exchange(port, reader, writer).await {
        tracing::debug!(%error, "a tunnel is closed");
    }
}

async fn exchange(
    port: Arc<Port>,
    mut reader: Reader<impl AsyncRead + Unpin>,
    mut writer: impl AsyncWrite + Unpin,
) -> Result<(), DialError> {
    let plug = match Message::read(&mut reader).await? {
        Message::Hello { address, token } if is_entry(address) => Plug::new(port, address, token),
        _ => return Err(DialError::NotLockstep),
    };
    let Some(plug) = plug else { return Ok(Message::Taken.write(&mut writer).await?) };
    let (heard, mut number) = watch::channel(0);
    let reading = async {
        loop {
            match Message::read(&mut reader).await? {
                Message::Packets(packets) => plug.send(&packets).await,
                Message::Heartbeat(new) => _ = heard.send_if_modified(|old| std::mem::replace(old, new) != new),
                Message::Hello { .. } | Message::Taken | Message::State(_) => return Err(DialError::NotLockstep),
            }
            // The logging channel shares this thread.
            tokio::task::yield_now().await;
        }
    };
    let writing = async {
        let mut states = plug.states();
        loop {
            let message = tokio::select! {
                biased;
                news = plug.next(&mut states) => match news {
                    News::State(state) => Message::State(state),
                    News::Packets(packets) => Message::Packets(packets),
                },
                _ = number.changed() => Message::Heartbeat(*number.borrow()),
                () = sleep(HEARTBEAT) => Message::Heartbeat(*number.borrow()),
            };
            message.write(&mut writer).await?;
        }
    };
    tokio::select! {
        ended = reading => ended,
        ended = writing => ended,
    }
}
