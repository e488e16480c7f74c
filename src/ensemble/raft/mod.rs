//! The consensus on the log: the crate `openraft`, with lockstep's types, storage, network and elections.

use openraft::impls::OneshotResponder;

use crate::log::proposal::Batch;
use crate::member::{Address, MemberId};

pub mod contact;
pub(crate) mod divergence;
pub(crate) mod election;
pub mod group;
pub mod machine;
pub mod network;
pub mod progress;
pub mod propose;

openraft::declare_raft_types!(
    /// The types that openraft works with.
    pub Types:
        D = Batch,
        R = (),
        NodeId = MemberId,
        Node = Address,
        Entry = openraft::Entry<Types>,
        SnapshotData = machine::SnapshotFile,
        Responder = OneshotResponder<Types>,
        AsyncRuntime = openraft::TokioRuntime,
);

/// The consensus of a member.
pub type Raft = openraft::Raft<Types>;
/// An entry of the log.
pub type Entry = openraft::Entry<Types>;
/// The position of an entry in the log, with the leader that created it.
pub type LogId = openraft::LogId<MemberId>;
/// The vote of a member.
pub type Vote = openraft::Vote<MemberId>;
/// The members, and the log entry that defines them.
pub type Membership = openraft::StoredMembership<MemberId, Address>;
/// An error of the storage.
pub(crate) type StorageError = openraft::StorageError<MemberId>;
