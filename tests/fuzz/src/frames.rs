//! Inputs that consist of lockstep's frames: log files, the logging channel, the console and control port, snapshots.

use lockstep_hypervisor::console_port::wire::{Reader, ServerMessage};
use lockstep_hypervisor::host::channel;
use lockstep_hypervisor::migration::chunk::{ChunkError, Unpacker};
use lockstep_hypervisor::migration::state::GuestState;
use lockstep_hypervisor::net::port::Port;
use lockstep_hypervisor::net::spec::Backend;
use lockstep_hypervisor::net::user::tunnel;
use lockstep_hypervisor::status::Status;
use lockstep_machine::log::boot::decode_boot;
use lockstep_machine::log::file::{LogReader, StateFrame};
use lockstep_machine::log::frame::{self, FrameKind, HEADER_BYTES};
use lockstep_machine::log::stream::EntryStream;
use lockstep_replication::message::Message;

use crate::wait;

/// Corrects the checksums of frames. Otherwise hardly any change would get past them.
fn with_checksums(mut rest: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(rest.len());
    while let Some((head, after)) = rest.split_first_chunk::<HEADER_BYTES>() {
        let word = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().expect("four bytes"));
        let number = u64::from(word(16)) | u64::from(word(20)) << 32;
        let (payload, next) = after.split_at(after.len().min(word(8) as usize));
        let encoded = FrameKind::from_byte(head[6])
            .is_some_and(|kind| frame::encode(kind, number, word(12), payload, &mut out).is_ok());
        if !encoded {
            out.extend_from_slice(head);
            out.extend_from_slice(payload);
        }
        rest = next;
    }
    out.extend_from_slice(rest);
    out
}

/// A log file without a snapshot at its beginning.
pub fn log(bytes: &[u8]) {
    let bytes = with_checksums(bytes);
    let Ok(mut reader) = LogReader::new(&bytes[..]) else { return };
    while let Ok(Some(entry)) = reader.next_entry() {
        let _ = entry.body.to_string();
    }
}

/// A snapshot, or a log that begins with one.
pub fn snapshot(bytes: &[u8]) {
    let bytes = with_checksums(bytes);
    let Ok(mut reader) = LogReader::new(&bytes[..]) else { return };
    let mut unpacker = Unpacker::default();
    while let Ok(frame) = reader.next_state_frame() {
        match frame {
            StateFrame::Chunk(chunk) => drop(unpacker.unpack(chunk, |_| Ok::<_, ChunkError>(()))),
            StateFrame::State(state) => {
                let Ok(state) = GuestState::from_bytes(state) else { return };
                assert!(GuestState::from_bytes(&state.to_bytes()).is_ok(), "a state is read as it is written");
                if reader.go_on_from(&state.position).is_err() {
                    return;
                }
                while let Ok(Some(_)) = reader.next_entry() {}
                return;
            }
        }
    }
}

/// What the other host of a pair sends.
pub fn channel(bytes: &[u8]) {
    let bytes = with_checksums(bytes);
    let (mut rest, mut entries, mut unpacker) = (&bytes[..], EntryStream::new(), Unpacker::default());
    while let Ok(Some((envelope, length))) = channel::decode(rest) {
        rest = &rest[length..];
        match envelope.message {
            Message::Boot(boot) => drop(decode_boot(&boot)),
            Message::Chunk(chunk) => drop(unpacker.unpack(&chunk, |_| Ok::<_, ChunkError>(()))),
            Message::State { rest, .. } => drop(GuestState::from_bytes(&rest)),
            Message::Entries { first, count, log, .. } => {
                let mut log = &log[..];
                if entries.begin(first, count).is_ok() {
                    while let Ok(Some(_)) = entries.next(&mut log) {}
                }
            }
            // The protocol's own tests have random messages.
            other => drop(format!("{other:?}")),
        }
    }
}

/// What a client sends to the console port.
pub fn console_client(bytes: &[u8]) {
    let bytes = with_checksums(bytes);
    let mut reader = Reader::new(&bytes[..]);
    while let Ok(Some(_)) = wait(reader.client_message()) {}
}

/// What an entry sends into its tunnel.
pub fn tunnel(bytes: &[u8]) {
    let (bytes, port) = (with_checksums(bytes), Port::open(&Backend::User).expect("it has no link to open"));
    wait(tunnel::serve(None, port, Reader::new(&bytes[..]), tokio::io::sink()));
}

/// What a host's console port answers.
pub fn console_server(bytes: &[u8]) {
    let bytes = with_checksums(bytes);
    let mut reader = Reader::new(&bytes[..]);
    while let Ok(Some(message)) = wait(reader.server_message()) {
        if let ServerMessage::Status(json) = message {
            let _ = serde_json::from_slice::<Status>(json);
        }
    }
}
