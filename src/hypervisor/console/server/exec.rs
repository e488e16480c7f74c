//! Serves an [`exec`](crate::console::exec) client. Each Input and Output frame has one message. Attached is
//! repeated when the VM has another backup.

use std::pin::pin;

use lockstep_abi::exec::Header;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout};

use super::{CLIENT_SILENCE_MAX, ConnectionError, KEEP_ALIVE, Shared};
use crate::console::buffer::{Attachment, Step};
use crate::console_port::wire::{self, Attached, ClientMessage, Reader, ServerMessage};

/// Messages that are ready are gathered into writes of this many bytes.
const WRITE_BYTES: usize = 64 << 10;

/// Serves an attached client. Reading and writing run concurrently, and neither waits for the other.
pub(super) async fn serve(
    reader: &mut Reader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
    shared: &Shared,
    attachment: &Attachment,
    attached: Attached,
) -> Result<(), ConnectionError> {
    tokio::select! {
        result = read(reader, shared, attachment) => result,
        result = write(writer, shared, attachment, attached) => result,
    }
}

async fn read(
    reader: &mut Reader<impl AsyncRead + Unpin>,
    shared: &Shared,
    attachment: &Attachment,
) -> Result<(), ConnectionError> {
    // Anything but whole messages would spoil those of other clients.
    let is_message = |mut bytes: &[u8]| Header::split_off(&mut bytes).is_some() && bytes.is_empty();
    loop {
        match timeout(CLIENT_SILENCE_MAX, reader.client_message()).await.map_err(|_| ConnectionError::Silent)?? {
            Some(ClientMessage::Input { bytes, .. }) if is_message(bytes) => {
                shared.console.offer_exec(attachment, bytes).await;
            }
            Some(ClientMessage::KeepAlive) => {}
            Some(_) => return Err(ConnectionError::OutOfPlace("something that is no message of exec")),
            None => return Ok(()),
        }
    }
}

async fn write(
    writer: &mut (impl AsyncWrite + Unpin),
    shared: &Shared,
    attachment: &Attachment,
    mut attached: Attached,
) -> Result<(), ConnectionError> {
    let (mut out, mut message, mut closing) = (Vec::new(), Vec::new(), shared.closing.clone());
    let mut last_sent = Instant::now();
    attached.peer = shared.console.exec_peer();
    wire::encode_exec_attached(&attached, &mut out);
    loop {
        let mut changed = pin!(shared.console.changed());
        changed.as_mut().enable();
        let peer = shared.console.exec_peer();
        if peer != attached.peer {
            attached.peer = peer;
            wire::encode_exec_attached(&attached, &mut out);
        }
        let step = shared.console.step_exec(attachment, &mut message);
        let is_last = match &step {
            Step::Output | Step::Gap(_) => false,
            Step::Wait => *closing.borrow(),
            Step::Ended(_) | Step::NotLive(_) | Step::Refused(_) => true,
        };
        match step {
            Step::Output => {
                ServerMessage::Output { position: 0, bytes: &message }.encode(&mut out);
                if out.len() < WRITE_BYTES {
                    continue;
                }
            }
            Step::Wait | Step::Gap(_) => {}
            Step::Ended(ended) => ServerMessage::Ended(ended).encode(&mut out),
            Step::NotLive(not_live) => ServerMessage::NotLive(not_live).encode(&mut out),
            Step::Refused(refusal) => ServerMessage::Refused(refusal).encode(&mut out),
        }
        if is_last {
            return Ok(writer.write_all(&out).await?);
        }
        if !out.is_empty() {
            writer.write_all(&out).await?;
            out.clear();
            last_sent = Instant::now();
            continue;
        }
        tokio::select! {
            biased;
            () = changed => {}
            _ = closing.changed() => {}
            () = sleep_until(last_sent + KEEP_ALIVE) => ServerMessage::KeepAlive.encode(&mut out),
        }
    }
}
