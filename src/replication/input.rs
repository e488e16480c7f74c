//! The events that the state machines of the protocol handle.

use super::claim::Answer;
use super::message::Envelope;
#[cfg(doc)]
use super::{backup, primary};
use bytes::Bytes;
use lockstep_machine::machine::execution_point::ExecutionPoint;

/// An event for a replica in either role. After a change of roles, events for the old role may still arrive; they are
/// ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The first event, and again after a change of roles.
    Start,
    /// Time has passed.
    Tick {
        /// The guest's clock, ns. A backup ignores it and uses its primary's.
        guest_clock_ns: u64,
    },
    /// The connection between primary and backup is established. The primary's driver accepts one connection at a time
    /// and refuses others with [`Refusal::Busy`](super::message::Refusal::Busy). After
    /// [`Action::Disconnect`](super::primary::Action::Disconnect) it passes on nothing more from the old connection.
    Connected,
    /// The connection was closed, or a backup cannot connect.
    Disconnected,
    /// Part of a message has arrived, so the peer is alive.
    DataReceived,
    /// A message has arrived.
    Received(Envelope),
    /// The guest has ended, live or in replay. On a primary, its last entry was appended and its last output queued
    /// before.
    GuestEnded,
    /// The arbiter has answered the last question.
    Arbiter(Answer),
    /// The operator wants to stop the machine of a primary, or a backup.
    StopRequested,

    /// Primary: the vCPU has appended entries to the log.
    Appended {
        /// How many.
        entries: u32,
        /// The entries.
        log: Bytes,
        /// Something waits until one of them is acknowledged.
        is_awaited: bool,
    },
    /// Primary: the vCPU publishes its horizon: after the first `entries` entries there is no other entry up to and
    /// including `at`.
    Horizon {
        /// Entries in the log.
        entries: u64,
        /// The guest may run up to this point.
        at: ExecutionPoint,
    },
    /// Primary: the outputs of entries below this number have left, as far as they were queued by now (`u64::MAX`:
    /// nobody needs this number). An output that was released and waits for a lease has not left yet.
    Left {
        /// The first number whose outputs may not have left.
        below: u64,
    },
    /// Primary: the answer to [`primary::Action::BeginTransfer`]. The vCPU was paused for a moment, and the machine's
    /// state before entry `entries` was captured. Before this event every entry below `entries` was appended (with
    /// [`Input::Appended`]) and its output queued, and all later outputs are held. No more memory is copied while the
    /// guest runs: from here on the protocol sends the entries. Of a checkpoint, no message had entries from both
    /// before and after `entries`.
    Captured {
        /// The transfer that it was captured for. If that one has ended meanwhile, the driver releases what it holds
        /// for it.
        transfer: u64,
        /// Entries before the state.
        entries: u64,
        /// The part of the state that was not sent in chunks.
        rest: Bytes,
    },
    /// Primary: the operator wants the backup to take over. The result is [`primary::Action::BecomeBackup`] or
    /// [`primary::Action::NoSwitch`], unless the guest ends or [`primary::Action::Stop`] comes first.
    SwitchRequested,
    /// Primary: the shared storage shows that the machine has gone live elsewhere, in this generation.
    Fenced {
        /// That generation.
        newer: u64,
    },
    /// Primary: the answer to [`primary::Action::SwitchGuest`]. The vCPU is paused, its last entry has been appended,
    /// and no disk request is in progress.
    Parked,

    /// Backup: the machine that the last [`backup::Action::Load`] or [`backup::Action::Restore`] asked for is ready at
    /// the beginning of the log.
    Loaded,
    /// Backup: the vCPU has made progress. Neither value ever decreases.
    Executed {
        /// Entries that it has passed.
        entries: u64,
        /// `sent_at` of the newest frame whose entries or horizon it has passed.
        sent_at: u64,
    },
    /// Backup: the execution differs from the log, and the vCPU has stopped.
    Diverged {
        /// The entry at which it differs.
        entry: u64,
        /// The first difference, for people; cut at `MAX_TEXT` bytes.
        text: Box<str>,
    },
    /// Backup: the answer to [`backup::Action::GoLive`]. The vCPU has replayed every received entry, and the machine
    /// now gets its events from this host.
    WentLive {
        /// Number of the first entry that is logged here.
        entries: u64,
    },
}
