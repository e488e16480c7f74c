//! The inputs and effects of a coordinator.

use bytes::Bytes;

use crate::ReleaseOn;
use crate::input::Input;

/// What does not change while a host is the primary.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// What outputs wait for, if the machine has a log on storage nodes.
    pub machine_log: Option<ReleaseOn>,
    /// Backups get checkpoints.
    pub takes_checkpoints: bool,
    /// Even the first backup needs the state of a running guest, for its copy of the disk or for checkpoints.
    pub needs_transfer: bool,
}

/// Something has happened on the primary's host.
#[derive(Clone, Debug)]
pub enum Event {
    /// The guest need not wait for its first backup any more.
    StartAlone,
    /// The guest has started, or is back from a cancelled switch. Its vCPU is not stalled.
    GuestRuns,
    /// The state for a backup was captured, and the protocol has all earlier entries. Later ones are withheld, also
    /// from the machine log, until [`Effect::ReleaseEntries`] or the transfer's end.
    Captured {
        /// The transfer's number.
        transfer: u64,
        /// Entries before the state.
        entries: u64,
        /// The part of the state that was not sent in chunks.
        rest: Bytes,
    },
    /// The vCPU reports that the guest has ended, or is parked for a switch. Keep that until [`Effect::HandleLastReport`].
    LastReport,
    /// The guest's end is logged. A transfer was cancelled, and reports no state any more.
    GuestEnded {
        /// All entries, also those that are withheld.
        entries: u64,
    },
    /// A backup could not follow the guest.
    BackupFailed {
        /// Its execution has differed from the log.
        has_diverged: bool,
    },
    /// Comes regularly.
    Refresh(Sample),
}

/// What other threads change without an event.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The guest runs no more, even if its end still waits for early writes.
    pub has_guest_exited: bool,
    /// The disk has changes to make.
    pub has_disk_changes: bool,
    /// [`Effect::NoteEnd`] has succeeded.
    pub is_end_noted: bool,
    /// The regular snapshots are the job of this host, not of the storage nodes.
    pub makes_snapshots: bool,
    /// What has become of the last [`Effect::StartSnapshots`].
    pub snapshots: Snapshots,
}

/// The progress of the thread that makes snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Snapshots {
    /// There is no such thread.
    Off,
    /// Its first snapshot is not stored yet.
    Started,
    /// The same, and it needs the entry after that snapshot.
    AwaitsEntry,
    /// A write quorum has one of its snapshots.
    Stored,
}

/// The state of the machine log and the disk at the time of a decision.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    /// The entries below this number are [safe](crate::dependencies): a write quorum has them, and all that they depend on.
    pub stored: u64,
    /// The storage nodes lack too much of the log, or are short of room for it.
    pub is_log_congested: bool,
    /// The generation that has taken over the log.
    pub fenced_by: Option<u64>,
    /// A checkpoint was captured, and its [`Event::Captured`] is still to come. It matters only after the last report.
    pub owes_checkpoint: bool,
}

/// What the driver has to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Pass this to the protocol.
    Feed(Input),
    /// Begin to copy the guest's state; [`Event::Captured`] follows.
    BeginTransfer {
        /// The transfer's number.
        transfer: u64,
    },
    /// Act on the report of [`Event::LastReport`].
    HandleLastReport,
    /// Stop withholding the entries after a captured state.
    ReleaseEntries,
    /// Pass this to [`OutputGate::set_durable`](crate::output_gate::OutputGate::set_durable).
    SetDurable(u64),
    /// Stall the vCPU at its next entry, or let it continue.
    SetStalled(bool),
    /// End the pause in which the guest has started.
    ResumeGuest,
    /// Send the storage nodes all entries, also those that no output awaits.
    SendLog,
    /// Make the vCPU log an awaited entry, whatever the guest does.
    RequestEntry,
    /// Replace the thread that makes snapshots.
    StartSnapshots {
        /// The first one is due at once.
        is_urgent: bool,
    },
    /// End that thread.
    StopSnapshots,
    /// Have the catalogue note that the log has ended.
    NoteEnd,
}

/// What a new backup waits for. After a cut, outputs do so too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A snapshot from this host, because no restore could replay the log so far.
    Snapshot,
    /// One more durable entry after the snapshot of a cut log.
    Entry,
    /// The catalogue's note that a cut log has ended.
    EndNote,
    /// The end of the back-off.
    BackOff {
        /// So many backups have failed in a row.
        failures: u32,
    },
}
