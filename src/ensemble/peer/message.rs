//! The messages between members, except for log entries.

use bytes::{BufMut, Bytes, BytesMut};
use openraft::raft::AppendEntriesRequest;
use serde::{Deserialize, Serialize};

use crate::log::entry::{self, CodecError};
use crate::member::{Address, MemberId};
use crate::raft::{LogId, Types, Vote};
use crate::wire::jute::{JuteError, Reader};

/// The version of this protocol that a member sends.
pub const VERSION: u32 = 1;

/// The versions that a member accepts. A new one is accepted one release before it is sent.
pub const ACCEPTED: std::ops::RangeInclusive<u32> = 1..=1;

/// The greeting of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The version of the caller's protocol.
    pub version: u32,
    /// The caller's identity, if it is a member.
    pub from: Option<MemberId>,
    /// The member that the caller wants to reach; `None`: any. A message for a former member must not reach the one
    /// that has replaced it.
    pub to: Option<MemberId>,
}

/// Why a greeting is refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The protocol versions differ.
    #[error("it speaks version {0} of the members' protocol, not version {VERSION}")]
    Version(u32),
    /// Another member listens at this address.
    #[error("the address belongs to {0}")]
    OtherMember(MemberId),
    /// The first frame is not a valid greeting.
    #[error("it did not understand the greeting")]
    Greeting,
}

/// The answer to [`Kind::Who`](super::frame::Kind::Who).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Who {
    /// The member that answers.
    pub me: MemberId,
    /// Its addresses.
    pub address: Address,
    /// Its group as it knows it; `None`: it has never been in one.
    pub group: Option<Group>,
}

/// A group as one of its members knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// Its members and their addresses.
    pub members: Vec<(MemberId, Address)>,
    /// The members that vote.
    pub voters: Vec<MemberId>,
    /// The leader.
    pub leader: Option<MemberId>,
    /// The current term.
    pub term: u64,
    /// Index of the last entry that this member has applied.
    pub applied: u64,
}

/// A member's request to the leader to add it to the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// The member.
    pub me: MemberId,
    /// Its addresses.
    pub address: Address,
    /// Whether it may become an additional member. Otherwise it can only replace a member of the same number whose disk
    /// is lost.
    pub as_new: bool,
}

/// Why the members were not changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeError {
    /// Another member leads.
    #[error(
        "this member does not lead; {}",
        .0.as_ref().map_or_else(|| "nobody does".into(), |(member, at)| format!("member {member} at {at} does"))
    )]
    NotLeader(Option<(MemberId, Address)>),
    /// A member with this number answered a moment ago.
    #[error("member {0} is alive; a member's place is taken only when it is gone")]
    Alive(MemberId),
    /// No member has this number.
    #[error("no member has the number {0}; start a new one with `--join`")]
    NoSuchMember(u32),
    /// The last member cannot be removed.
    #[error("member {0} is the last one")]
    LastMember(u32),
    /// Another change is in progress.
    #[error("another change of the members is under way")]
    Busy,
    /// The consensus failed: usually there is no majority, or the new member cannot be reached.
    #[error("the change failed: {0}")]
    Failed(String),
}

/// A pre-vote request. It changes nothing on the receiver, so a member that was cut off cannot depose the leader when
/// it comes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreVote {
    /// The last entry of the sender's log.
    pub last: Option<LogId>,
    /// The entry of the membership that the sender knows.
    pub members: Option<LogId>,
}

/// The answer to a [`PreVote`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PreVoteAnswer {
    /// The member would vote for the sender.
    For,
    /// The member would not vote for the sender.
    Against,
    /// A majority has removed the sender, which does not know it yet.
    NotAMember,
}

/// Appends an encoded request to append entries.
pub(crate) fn write_append(request: &AppendEntriesRequest<Types>, out: &mut BytesMut) {
    let head = entry::to_bincode(&(request.vote, request.prev_log_id, request.leader_commit));
    out.put_u16(head.len() as u16);
    out.put_slice(&head);
    for entry in &request.entries {
        let at = out.len();
        out.put_u32(0);
        entry::write(entry, out);
        let length = (out.len() - at - 4) as u32;
        out[at..at + 4].copy_from_slice(&length.to_be_bytes());
    }
}

/// Decodes a request to append entries.
pub fn read_append(bytes: &Bytes) -> Result<AppendEntriesRequest<Types>, CodecError> {
    let mut reader = Reader::new(bytes);
    let [high, low] = reader.array()?;
    let head = reader.take(u16::from_be_bytes([high, low]).into())?;
    let (vote, prev_log_id, leader_commit): (Vote, Option<LogId>, Option<LogId>) = entry::from_bincode(head)?;
    let mut entries = Vec::new();
    while !reader.rest().is_empty() {
        let bytes = bytes.slice_ref(reader.buffer()?.ok_or(JuteError::Null)?);
        entries.push(entry::read(&bytes)?);
    }
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::{CommittedLeaderId, EntryPayload};
    use proptest::prelude::*;

    #[test]
    fn appends_are_read_as_they_were_written() {
        let member = MemberId { id: 1, incarnation: 2 };
        let log_id = |index| LogId::new(CommittedLeaderId::new(3, member), index);
        let entry = |index| crate::raft::Entry { log_id: log_id(index), payload: EntryPayload::Blank };
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(3, member),
            prev_log_id: Some(log_id(4)),
            entries: vec![entry(5), entry(6)],
            leader_commit: None,
        };
        let mut bytes = BytesMut::new();
        write_append(&request, &mut bytes);
        let read = read_append(&bytes.freeze()).unwrap();
        assert_eq!(format!("{read:?}"), format!("{request:?}"));
    }

    proptest! {
        #[test]
        fn any_bytes_are_an_append_or_an_error(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = read_append(&bytes.into());
        }
    }
}
