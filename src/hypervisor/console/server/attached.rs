//! Serves an attached client: reads its input and requests, and sends it the guest's output.

use super::{CLIENT_SILENCE_MAX, ConnectionError, KEEP_ALIVE, Requester, Shared, answer_control, answer_status};
use crate::console::buffer::{Attachment, Step};
use crate::console_port::wire::{self, Attached, ClientMessage, DATA_MAX, Reader, ServerMessage};
use std::pin::pin;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

/// Output that is ready is gathered into writes of this many bytes.
const WRITE_BYTES: usize = 64 << 10;

/// Serves an attached client. Reading and writing run concurrently, and neither waits for the other.
pub(super) async fn serve(
    reader: &mut Reader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
    requester: &Requester,
    shared: &Shared,
    attachment: &Attachment,
    attached: Attached,
) -> Result<(), ConnectionError> {
    let (replies, to_send) = mpsc::channel(4);
    let reading = read(reader, requester, shared.clone(), attachment, replies);
    let writing = write(writer, shared, attachment, attached, to_send);
    tokio::select! {
        result = reading => result,
        result = writing => result,
    }
}

/// Reads input and requests. While the session's queue is full, the socket is not read.
async fn read(
    reader: &mut Reader<impl AsyncRead + Unpin>,
    requester: &Requester,
    shared: Shared,
    attachment: &Attachment,
    replies: mpsc::Sender<Vec<u8>>,
) -> Result<(), ConnectionError> {
    loop {
        let message = timeout(CLIENT_SILENCE_MAX, reader.client_message()).await;
        let mut reply = Vec::new();
        match message.map_err(|_| ConnectionError::Silent)?? {
            Some(ClientMessage::Input { offset, bytes: [] }) => {
                if reader.was_marked() {
                    shared.console.end_input(attachment, offset)?;
                }
            }
            Some(ClientMessage::Input { offset, bytes }) => shared.console.offer_all(attachment, offset, bytes).await?,
            Some(ClientMessage::Attach(_)) => return Err(ConnectionError::OutOfPlace("a second attach")),
            Some(ClientMessage::StatusRequest) => answer_status(&shared, &mut reply),
            Some(ClientMessage::Control(command)) => answer_control(&shared, requester, command, &mut reply).await,
            Some(ClientMessage::KeepAlive) => {
                if let Some(position) = reader.position_received() {
                    shared.console.received(attachment, position);
                }
            }
            None => return Ok(()),
        }
        if !reply.is_empty() && replies.send(reply).await.is_err() {
            return Ok(());
        }
    }
}

/// Sends output and acknowledgements as soon as they are released.
async fn write(
    writer: &mut (impl AsyncWrite + Unpin),
    shared: &Shared,
    attachment: &Attachment,
    attached: Attached,
    mut replies: mpsc::Receiver<Vec<u8>>,
) -> Result<(), ConnectionError> {
    let (console, mut closing) = (&shared.console, shared.closing.clone());
    let (mut position, mut acknowledged) = (attached.output_position, None);
    let (mut out, mut data) = (Vec::new(), Vec::new());
    let mut last_sent = Instant::now();
    wire::encode_attached(&attached, console.takes_eof(), &mut out);
    loop {
        let mut changed = pin!(console.changed());
        changed.as_mut().enable();
        // Replies are also sent here, because a guest that writes without pause would otherwise delay them for ever.
        while let Ok(reply) = replies.try_recv() {
            out.extend(reply);
        }
        let safe = console.safe_offset(attachment);
        if acknowledged != Some(safe) {
            ServerMessage::InputAck(safe).encode(&mut out);
            acknowledged = Some(safe);
        }
        data.clear();
        let (step, stream) = console.step_with_stream(attachment, position, DATA_MAX, &mut data);
        let last = match step {
            Step::Output => {
                wire::encode_output(position, stream, &data, &mut out);
                position += data.len() as u64;
                if out.len() < WRITE_BYTES {
                    continue;
                }
                false
            }
            Step::Gap(to) => {
                ServerMessage::Gap(to).encode(&mut out);
                position = to;
                false
            }
            Step::Wait => *closing.borrow(),
            Step::Ended(ended) => {
                ServerMessage::Ended(ended).encode(&mut out);
                true
            }
            Step::NotLive(not_live) => {
                ServerMessage::NotLive(not_live).encode(&mut out);
                true
            }
            Step::Refused(refusal) => {
                ServerMessage::Refused(refusal).encode(&mut out);
                true
            }
        };
        if !out.is_empty() {
            writer.write_all(&out).await?;
            out.clear();
            last_sent = Instant::now();
            if !last {
                continue;
            }
        }
        if last {
            return Ok(());
        }
        tokio::select! {
            biased;
            () = changed => {}
            Some(reply) = replies.recv() => out = reply,
            _ = closing.changed() => {}
            () = sleep_until(last_sent + KEEP_ALIVE) => ServerMessage::KeepAlive.encode(&mut out),
        }
    }
}
