//! What arbiters and their clients send to each other.

use bytes::Bytes;
use lockstep_arbiter::register::from_text;
use lockstep_ensemble::log::entry;
use lockstep_ensemble::peer::message::{Hello, Join, PreVote, Who, read_append};
use lockstep_ensemble::tree::Tree;
use lockstep_ensemble::wire::request::{self, Connect};

/// A client's stream: a frame with its greeting, then frames with requests.
pub fn zookeeper_server(bytes: &[u8]) {
    let (mut rest, mut greeted) = (bytes, false);
    while let Some((length, after)) = rest.split_first_chunk() {
        let length = i32::from_be_bytes(*length);
        let Some((frame, next)) = usize::try_from(length).ok().and_then(|length| after.split_at_checked(length)) else {
            return;
        };
        rest = next;
        if !std::mem::replace(&mut greeted, true) {
            let _ = Connect::read(frame);
        } else if let Some((head, body)) = frame.split_first_chunk::<8>() {
            let kind = i32::from_be_bytes([head[4], head[5], head[6], head[7]]);
            let _ = request::read(kind, body).map(|request| format!("{request:?}"));
        }
    }
}

/// The payload of another arbiter's frame. The first byte chooses its kind.
pub fn peer(bytes: &[u8]) {
    let Some((kind, payload)) = bytes.split_first() else { return };
    match kind % 7 {
        0 => drop(read_append(&Bytes::copy_from_slice(payload))),
        1 => drop(entry::read(&Bytes::copy_from_slice(payload))),
        2 => {
            if let Ok(tree) = Tree::decode(payload) {
                assert!(Tree::decode(&tree.encode()).is_ok(), "a tree is read as it is written");
            }
        }
        3 => drop(entry::from_bincode::<Hello>(payload)),
        4 => drop(entry::from_bincode::<Who>(payload)),
        5 => drop(entry::from_bincode::<Join>(payload)),
        _ => drop(entry::from_bincode::<PreVote>(payload)),
    }
}

/// A VM's register without the checksum at its end, as a host reads it from an arbiter.
pub fn register(bytes: &[u8]) {
    let check = format!("check {:08x}\n", crc32fast::hash(bytes));
    let _ = from_text("v", &[bytes, check.as_bytes()].concat());
}
