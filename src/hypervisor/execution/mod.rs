//! Implementations of the machine's interface: a [recorder] that runs it live, a [replayer], and one that switches
//! between the two (`role_switch`).

pub mod captures;
mod digest_times;
pub mod file_log;
pub mod recorder;
pub mod references;
pub mod replayer;
pub(crate) mod role_switch;
pub mod schedule;

use std::time::Duration;

use lockstep_machine::log::entry::{LogPosition, WriterId};
use lockstep_machine::machine::blocks::{Completion, Completions, Operation, Outcome, Requests};
use lockstep_machine::machine::interface::{ConsoleInput, EndReason, Health, Stream};
use lockstep_machine::machine::packets::{Offloads, Packets};
use lockstep_machine::machine::system_calls::CallNames;
use lockstep_machine::os::host_events::HostEvents;

use crate::status::space::GuestMemory;

/// The console's back end: receives output and supplies input. Called on the vCPU thread.
pub trait Console: Send + Sync {
    /// The live guest wrote `bytes`, logged as `entry`. They may leave this host once that entry is released.
    fn output(&self, entry: u64, bytes: &[u8]);
    /// Input to give to the guest, at most `room` bytes of it.
    fn take(&self, room: usize) -> Option<ConsoleInput>;
    /// `input` was given to the guest and logged as `entry`.
    fn logged(&self, input: &ConsoleInput, entry: u64);
    /// The live guest ended, logged as `entry`.
    fn ended(&self, entry: u64, reason: &EndReason);
    /// The replayed guest wrote `bytes`, which is `entry` in the log.
    fn replayed_output(&self, entry: u64, bytes: &[u8]);
    /// The replayed guest received `input`, which is `entry` in the log.
    fn replayed_input(&self, input: &ConsoleInput, entry: u64);
    /// [`output`](Self::output) for a guest with streams.
    fn stream(&self, entry: u64, _stream: Stream, bytes: &[u8]) {
        self.output(entry, bytes);
    }
    /// [`replayed_output`](Self::replayed_output) for a guest with streams.
    fn replayed_stream(&self, entry: u64, _stream: Stream, bytes: &[u8]) {
        self.replayed_output(entry, bytes);
    }
    /// Whole messages of `exec` clients to give to the guest, at most `_room` bytes of them.
    fn take_exec(&self, _room: usize) -> Option<ConsoleInput> {
        None
    }
    /// The live guest sent messages to `exec` clients, logged as `_entry`. They may leave once that entry is released.
    fn exec(&self, _entry: u64, _messages: &[u8]) {}
    /// The result of the guest's health check has changed, live or in a replay.
    fn health(&self, _health: Option<Health>) {}
    /// The live guest shows these states of its containers. `_is_inherited`: another host may have seen them already.
    fn containers(&self, _text: &str, _is_inherited: bool) {}
    /// The live guest shows this use of its memory.
    fn memory(&self, _memory: Option<GuestMemory>) {}
    /// Waits at most this long until the guest may write more to its streams. False: it may not yet.
    fn wait_for_readers(&self, _patience: Duration) -> bool {
        true
    }
    /// Lets outputs wait for `_disk`, live or in a replay. It must be asked under the lock of the gate, because another
    /// thread opens that.
    fn wait_for_disk(&self, _disk: &dyn Disk) {}
}

/// The network's back end. Called on the vCPU thread.
pub trait Network: Send + Sync {
    /// Packets for the guest, at most `room` of them; never an empty batch.
    fn take(&self, room: usize) -> Option<Packets>;
    /// The guest accepts these offloads from now on.
    fn set_offloads(&self, _offloads: Offloads) {}
    /// The live guest sent `packets`, logged as `entry`. They may leave this host once that entry is released.
    fn sent(&self, entry: u64, packets: Packets);
    /// The replayed guest sent `packets`, which is `entry` in the log.
    fn replayed_sent(&self, entry: u64, packets: &Packets);
    /// The neighbour that may get these packets before their entry is durable.
    fn early_recipient(&self, _packets: &Packets) -> Option<WriterId> {
        None
    }
    /// [`sent`](Self::sent) for packets that have such a recipient.
    fn sent_early(&self, entry: u64, packets: Packets, _recipient: WriterId) {
        self.sent(entry, packets);
    }
    /// The positions to log before the packets that were just taken.
    fn take_dependencies(&self) -> Vec<LogPosition> {
        Vec::new()
    }
    /// The replay has passed a dependency.
    fn replayed_dependency(&self, _position: LogPosition) {}
    /// See [`Console::wait_for_disk`].
    fn wait_for_disk(&self, _disk: &dyn Disk) {}
    /// [`HostEvents::wait`] for a guest that has room for packets. It may return without an event.
    fn wait(&self, events: &HostEvents, input_room: bool) {
        events.wait(input_room, true);
    }
}

/// The network of a machine without a card, or of a replay that drops sent packets.
pub struct NoNetwork;

impl Network for NoNetwork {
    fn take(&self, _: usize) -> Option<Packets> {
        None
    }

    fn sent(&self, _: u64, _: Packets) {}

    fn replayed_sent(&self, _: u64, _: &Packets) {}
}

/// The disk's back end. Called on the vCPU thread.
pub trait Disk: Send + Sync {
    /// The live guest made `requests`, logged as `entry`. Changes to an image that both hosts can reach are carried out
    /// once that entry is released. Overlapping requests are carried out in order.
    fn submit(&self, entry: u64, requests: Requests);
    /// Completed requests, in any order; never an empty batch. Completed reads include their data.
    fn take(&self) -> Option<Completions>;
    /// Whether changes wait until their entry is released.
    fn holds_changes(&self) -> bool {
        true
    }
    /// Whether something waits until the entry of these requests is released. Called before they are submitted.
    fn is_awaited(&self, requests: &Requests) -> bool {
        // Reads and flushes are carried out at once.
        let is_output = |operation: &Operation| operation.changes() && *operation != Operation::Flush;
        self.holds_changes() && requests.iter().any(|request| is_output(&request.operation))
    }
    /// The same for the entry of the completions that were just taken.
    fn awaits_completions(&self) -> bool {
        false
    }
    /// The outputs of entries from this number on wait, because they follow a flush of early writes that are not stable.
    fn stable_below(&self) -> u64 {
        u64::MAX
    }
    /// Whether there are writes that have completed early, and not yet in the ordinary way.
    fn has_early_writes(&self) -> bool {
        false
    }
    /// The writes that have not completed yet will not complete early.
    fn complete_late(&self) {}
    /// [`take`](Self::take) for a guest that has ended. Waits at most this long.
    fn take_after_end(&self, _patience: Duration) -> Option<Completions> {
        None
    }
    /// Whether the backup reads the disk itself. The log then has a checksum instead of the data that was read.
    fn backup_reads(&self) -> bool {
        false
    }
    /// The completions that were just taken, if the log gets references in place of some of their data.
    fn by_reference(&self, _completions: &Completions) -> Option<Completions> {
        None
    }
    /// These completions were given to the live guest, logged as `entry`.
    fn completed(&self, _entry: u64, _completions: &Completions) {}
    /// The replayed guest made `requests`, which is `entry` in the log.
    fn replayed(&self, entry: u64, requests: &mut Requests);
    /// The log completes these requests in `entry`. If the log does not have the data of a read, this reads it from the
    /// disk here, which may take a while.
    fn replayed_completed(&self, entry: u64, completions: &mut Completions) -> Result<(), DiskReplayError>;
}

/// Why a replay cannot complete the log's disk requests.
#[derive(Debug, thiserror::Error)]
pub enum DiskReplayError {
    /// The log has no data for a read, and there is no disk here.
    #[error("the log does not have the data of disk reads (reads=backup), and there is no disk here to read it from")]
    NoDisk,
    /// The log has no data for a read, and this host was not configured to read it from the disk.
    #[error("the primary runs with reads=backup: use reads=backup with --disk on this host, too")]
    NotHere,
    /// The log has a reference for a read, and there are no storage nodes to ask.
    #[error("the log has only references to a volume in place of the data of disk reads")]
    NoVolume,
    /// This host read other data than the primary.
    #[error("this host read different data from the disk than the primary (request {0})")]
    OtherBytes(u64),
    /// This host cannot read the disk.
    #[error("cannot read from the disk")]
    Read(#[source] std::io::Error),
    /// The log completes a request that was not made.
    #[error("the log completes disk request {0}, which the guest did not make")]
    NoSuchRequest(u64),
}

/// The disk of a machine that has none, or of a replay from a file that has the data of all reads.
pub struct NoDisk;

impl Disk for NoDisk {
    fn submit(&self, _: u64, _: Requests) {}

    fn take(&self) -> Option<Completions> {
        None
    }

    fn replayed(&self, _: u64, _: &mut Requests) {}

    fn replayed_completed(&self, _: u64, completions: &mut Completions) -> Result<(), DiskReplayError> {
        let elsewhere = |completion: &Completion| matches!(completion.outcome, Outcome::ReadElsewhere { .. });
        if completions.iter().any(elsewhere) { Err(DiskReplayError::NoDisk) } else { Ok(()) }
    }
}

/// The back ends of the machine's devices.
#[derive(Clone)]
pub struct Backends {
    /// The console.
    pub console: std::sync::Arc<dyn Console>,
    /// The network.
    pub network: std::sync::Arc<dyn Network>,
    /// The disk.
    pub disk: std::sync::Arc<dyn Disk>,
    /// Where a replay gets the data of reads that its log has by reference.
    pub references: Option<std::sync::Arc<references::ReferenceReader>>,
    /// The system calls of Linux programs that a replay prints. A live machine prints those that its command line
    /// names.
    pub system_calls: Option<CallNames>,
}

impl Backends {
    /// A console, no network and no disk.
    pub fn console(console: std::sync::Arc<dyn Console>) -> Self {
        let (network, disk) = (std::sync::Arc::new(NoNetwork), std::sync::Arc::new(NoDisk));
        Backends { console, network, disk, references: None, system_calls: None }
    }
}

fn has_flush(requests: &Requests) -> bool {
    requests.iter().any(|request| request.operation == Operation::Flush)
}

impl Console for crate::console::buffer::ConsoleBuffer {
    fn wait_for_disk(&self, disk: &dyn Disk) {
        self.set_stable(|| disk.stable_below());
    }

    fn output(&self, entry: u64, bytes: &[u8]) {
        self.output(entry, bytes);
    }

    fn take(&self, room: usize) -> Option<ConsoleInput> {
        self.take_for_streams(room)
    }

    fn logged(&self, input: &ConsoleInput, entry: u64) {
        self.input_logged(input, entry);
    }

    fn ended(&self, entry: u64, reason: &EndReason) {
        self.ended(entry, reason);
    }

    fn replayed_output(&self, entry: u64, bytes: &[u8]) {
        self.replayed_output(entry, bytes);
    }

    fn stream(&self, entry: u64, stream: Stream, bytes: &[u8]) {
        self.write(entry, stream, bytes);
    }

    fn replayed_stream(&self, entry: u64, stream: Stream, bytes: &[u8]) {
        self.write_replayed(entry, stream, bytes);
    }

    fn take_exec(&self, room: usize) -> Option<ConsoleInput> {
        self.take_exec(room)
    }

    fn exec(&self, entry: u64, messages: &[u8]) {
        self.write_exec(entry, messages);
    }

    fn containers(&self, text: &str, is_inherited: bool) {
        self.with_services(|services| services.update(text, is_inherited));
    }

    fn memory(&self, memory: Option<GuestMemory>) {
        self.set_guest_memory(memory);
    }

    fn health(&self, health: Option<Health>) {
        self.set_health(health.map(Into::into));
    }

    fn wait_for_readers(&self, patience: Duration) -> bool {
        self.wait_for_readers(patience)
    }

    fn replayed_input(&self, input: &ConsoleInput, entry: u64) {
        if let Err(error) = self.replayed_input(input, entry) {
            // The log was read without an error, so the recording host has numbered the input wrongly. This does not
            // affect the guest.
            tracing::warn!(%error, entry, "console input in the log is out of order");
        }
    }
}
