//! The simulated world: hosts that write a log one after the other, its nodes, the network and the arbiter. Each entry
//! of the log is an output, so an entry that a host releases has been told to a client.

pub mod disk;
pub mod faults;
pub mod flushes;
pub mod host;
pub mod images;
pub mod sick_nodes;
pub mod world;

/// A violation of the protocol's guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Broken {
    /// The recovered log lacks an entry that was released.
    Lost,
    /// An entry was released again with another content, or the recovered log has another content.
    Contradicted,
    /// A host released an entry that the next host's recovery had not found.
    ReleasedAfterRecovery,
    /// A read quorum has no snapshot from which the machine can be made.
    NoSnapshot,
    /// A recovered log lacks the entry after a host's snapshot, whose machine has run up to that entry.
    SnapshotAhead,
    /// No host could go on after the end of the faults, or with one sick node.
    NoProgress,
    /// After the end of the faults a node still has a damaged entry.
    NotRepaired,
    /// After the end of the faults the log still counts on a copy whose flush has failed.
    NotRenewed,
}

/// Bugs that can be injected to test the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    Nothing,
    /// A host releases entries when it has appended them.
    ReleaseOnAppended,
    /// A node acknowledges entries before they are stable.
    AcknowledgeUnstable,
    /// A node says what it has, and obeys the earlier writer all the same.
    NoFence,
    /// A node that restarts has forgotten which generation has sealed it.
    ForgetFence,
    /// A recovery is content with one node less than a read quorum.
    ReadTooFew,
    /// A recovery takes the longest log, whoever wrote it.
    LongestLog,
    /// A node that restarts has entries again that were cut off.
    BringBack,
    /// New nodes replace the old ones before they have the log.
    ReplaceAtOnce,
    /// New nodes replace the old ones before they have a snapshot.
    ReplaceWithoutSnapshot,
    /// The arbiter sets whatever configuration it is sent, in whatever epoch.
    IgnoreEpoch,
    /// A host stores its snapshot when it has taken it.
    SnapshotAtOnce,
    /// A host stores its snapshot when the entries before it are durable.
    SnapshotWithoutNextEntry,
    /// A writer takes a node's acknowledgement for that of a spare too.
    CountSpare,
    /// After a failed flush, a node's new copy has the identity of the old one.
    KeepIdentity,
    /// After a failed flush, a node flushes again, which succeeds without writing anything.
    FlushAgain,
    /// A recovery is content with a read quorum, whatever the arbiter's mark and the volumes say.
    IgnoreFloor,
    /// A node whose disk has gone back passes for one that lags.
    CountOldDisk,
    /// A host releases only what all nodes have.
    WaitForAll,
}
