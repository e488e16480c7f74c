//! The console buffer: the state of a VM's console on one host, shared by the vCPU thread, the log's acknowledgements
//! and the connections of clients.
//!
//! The vCPU thread [writes output](ConsoleBuffer::output) and [takes input](ConsoleBuffer::take_input). An
//! acknowledgement from the backup [releases](Gated::release) output to clients, and tells them which input is safe.
//! The protocol decides whether this host is [live](ConsoleBuffer::go_live). Connections wait for two notifications:
//! `changed` (there may be something to send) and `room` (the guest took input).
//!
//! One lock guards everything. It is held for a copy at most, and never while code outside of this module is called.
//! Output that is held back notifies nobody.

use super::exec::relay::Relay;
use super::history::{Read, Scrollback};
use super::input::{InputError, InputTable};
use super::pacing::Pacing;
use super::state::{ConsoleState, MAX_OUTPUT};
use super::stored::{Piece, STUCK_AFTER_NS};
use super::times::Times;
use crate::console_port::wire::Ended;
use crate::status::StoringStatus;
use crate::status::kernel::Kernel;
use crate::status::services::Services;
use crate::status::space::GuestMemory;
use crate::status::{ConsoleStatus, Health, Role};
use lockstep_machine::machine::interface::{ConsoleInput, EndReason, Stream};
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::os::clock::{boot_clock_ns, wall_clock_ns};
use lockstep_machine::stock;
use lockstep_replication::output_gate::{Gated, OutputGate, Protection};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

mod attachment;
mod exec;

pub use attachment::{Admission, Attachment, Step};

/// Called when input has been queued, on the thread that received it.
pub type InputWaker = Box<dyn Fn() + Send + Sync>;

/// The console's state on one host. A new one belongs to a host that is not live.
pub struct ConsoleBuffer {
    vm: String,
    host: String,
    inner: Mutex<Inner>,
    /// Bytes of input waiting for the guest, readable without the lock.
    waiting_bytes: AtomicUsize,
    changed: Notify,
    room: Notify,
    /// Output was released or read: wakes a guest that waits for that.
    drained: Condvar,
}

struct Inner {
    live: Option<u64>,
    role: Role,
    peer: Option<String>,
    history: Scrollback,
    times: Times,
    /// Position of the first output byte that this host's own live machine wrote.
    live_from_byte: u64,
    input: InputTable,
    /// How the guest ended, and the log entry that must be released before clients are told.
    ended: Option<(u64, Ended)>,
    /// Entries below this number are in the log, as far as the console knows.
    entries: u64,
    /// Entries below this number survive every failover.
    safe_below: u64,
    waker: Option<Arc<InputWaker>>,
    /// The newest connection of each attached session, and the number of the client's search that opened it.
    attachments: BTreeMap<u64, (u64, u64)>,
    next_attachment: u64,
    pacing: Pacing,
    /// Whether the guest can be told of the end of its input.
    takes_eof: bool,
    /// See [`Piece::boot`].
    boot: u64,
    /// When the files with the output were last up to date. `None`: there are none.
    stored_at_ns: Option<u64>,
    /// Whether the guest serves `exec`.
    takes_exec: bool,
    /// The guest has a stock kernel.
    is_stock: bool,
    kernel: Option<Kernel>,
    relay: Relay,
    /// The console port that the other host has named.
    reported_peer: Option<String>,
    health: Option<Health>,
    /// Whether the guest's only program has a health check. The containers of a pod have their own.
    has_health_check: bool,
    services: Services,
    /// Empty unless the guest is a pod.
    container_names: Vec<String>,
    guest_memory: Option<GuestMemory>,
}

impl ConsoleBuffer {
    /// The console buffer of the VM `vm` on `host`. Keeps the newest `history_bytes` of output.
    pub fn new(vm: impl Into<String>, host: impl Into<String>, history_bytes: usize) -> Self {
        ConsoleBuffer {
            vm: vm.into(),
            host: host.into(),
            inner: Mutex::new(Inner {
                live: None,
                role: Role::Backup,
                peer: None,
                history: Scrollback::new(history_bytes),
                times: Times::default(),
                live_from_byte: 0,
                input: InputTable::default(),
                ended: None,
                entries: 0,
                safe_below: 0,
                waker: None,
                attachments: BTreeMap::new(),
                next_attachment: 0,
                pacing: Pacing::default(),
                takes_eof: false,
                boot: 0,
                stored_at_ns: None,
                takes_exec: false,
                is_stock: false,
                kernel: None,
                relay: Relay::default(),
                reported_peer: None,
                health: None,
                has_health_check: false,
                services: Services::default(),
                container_names: Vec::new(),
                guest_memory: None,
            }),
            waiting_bytes: AtomicUsize::new(0),
            changed: Notify::new(),
            room: Notify::new(),
            drained: Condvar::new(),
        }
    }

    // ---- the vCPU thread, live -------------------------------------------------------------

    /// The guest wrote `bytes`, recorded as log entry `entry`. Returns how many bytes are held now: the caller stalls
    /// the guest when there are too many.
    pub fn output(&self, entry: u64, bytes: &[u8]) -> u64 {
        self.write(entry, Stream::Output, bytes)
    }

    /// The same for either stream.
    pub(crate) fn write(&self, entry: u64, stream: Stream, bytes: &[u8]) -> u64 {
        let mut inner = self.lock();
        inner.note_output(entry, stream, bytes);
        let moved = inner.history.append(entry, bytes, boot_clock_ns());
        let held = inner.history.held_bytes();
        drop(inner);
        if moved {
            self.changed.notify_waiters();
        }
        held
    }

    /// Waits at most this long until the guest may write more. False: it may not yet.
    pub(crate) fn wait_for_readers(&self, patience: Duration) -> bool {
        let must_wait = |inner: &mut Inner| {
            let (produced, released) = (inner.history.produced(), inner.history.released());
            inner.live.is_some() && inner.pacing.must_wait(produced, released, boot_clock_ns())
        };
        let waited = self.drained.wait_timeout_while(self.lock(), patience, must_wait);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }

    /// Bytes of input that wait for the guest; its end counts as one. Takes no lock.
    pub fn input_waiting(&self) -> usize {
        self.waiting_bytes.load(Ordering::Acquire)
    }

    /// The next input for the guest, at most `max` bytes. The caller must [log](Self::input_logged) it before it takes
    /// more.
    pub fn take_input(&self, max: usize) -> Option<ConsoleInput> {
        self.take_for_streams(max.min(ConsoleInput::MAX))
    }

    /// The same without the UART's limit.
    pub(crate) fn take_for_streams(&self, max: usize) -> Option<ConsoleInput> {
        if self.input_waiting() == 0 {
            return None;
        }
        let mut inner = self.lock();
        let input = inner.input.take_for_streams(max);
        self.publish_waiting(&inner);
        drop(inner);
        if input.is_some() {
            self.room.notify_waiters();
        }
        input
    }

    /// `input`, taken before, is in log entry `entry`.
    pub fn input_logged(&self, input: &ConsoleInput, entry: u64) {
        let mut inner = self.lock();
        inner.entries = entry + 1;
        inner.input.logged(input, entry);
        let safe = inner.input_is_safe();
        drop(inner);
        if safe {
            self.changed.notify_waiters();
        }
    }

    /// The guest ended, recorded as log entry `entry`. Clients are told when that entry is released.
    pub fn ended(&self, entry: u64, reason: &EndReason) {
        self.lock().ended = Some((entry, Ended { reason: reason.to_string(), code: exit_code(reason) }));
        self.changed.notify_waiters();
    }

    // ---- the vCPU thread, replaying ----------------------------------------------------------

    /// The replay wrote `bytes`, recorded as log entry `entry`. The entry is in the log already, so clients may get the
    /// bytes as soon as this host is live.
    pub fn replayed_output(&self, entry: u64, bytes: &[u8]) {
        self.write_replayed(entry, Stream::Output, bytes);
    }

    /// The same for either stream.
    pub(crate) fn write_replayed(&self, entry: u64, stream: Stream, bytes: &[u8]) {
        let mut inner = self.lock();
        inner.note_output(entry, stream, bytes);
        let position = inner.history.produced();
        inner.history.withhold(entry, position);
        inner.history.append_replayed(bytes);
    }

    /// See [`OutputGate::set_stable`].
    pub(crate) fn set_stable(&self, below: impl Fn() -> u64) {
        if self.lock().history.held.gate.stable() != below() {
            self.change_gate(&|gate| gate.set_stable(below()));
        }
    }

    /// The replay reached `input`, recorded as log entry `entry`.
    pub fn replayed_input(&self, input: &ConsoleInput, entry: u64) -> Result<(), InputError> {
        let mut inner = self.lock();
        inner.entries = entry.saturating_add(1);
        inner.input.replayed(input, entry)
    }

    // ---- state transfer ---------------------------------------------------------------------

    /// The console's state now, including everything that the vCPU thread has reported. It has the output from position
    /// `from` on.
    pub fn state(&self, from: u64) -> ConsoleState {
        let inner = self.lock();
        let (start, output) = inner.history.newest(from, MAX_OUTPUT);
        let (sessions, evicted_entry) = inner.input.log_view();
        ConsoleState { start, output, sessions, evicted_entry, errors: inner.history.errors_from(start).collect() }
    }

    /// Replaces everything with `state`, which was taken before log entry `entries`. Only while this host is not live.
    pub fn restore(&self, state: &ConsoleState, entries: u64) {
        let mut inner = self.lock();
        inner.history.restore(state.start, &state.output);
        inner.times = Times::default();
        for error in state.errors.iter().filter(|error| error.end <= state.end()) {
            inner.history.mark_error(error.clone());
        }
        inner.input = InputTable::from_log_view(&state.sessions, state.evicted_entry);
        (inner.ended, inner.entries) = (None, entries);
        self.publish_waiting(&inner);
    }

    // ---- the acknowledgement path and the protocol -------------------------------------------

    /// This host runs the machine now, in `generation`. Queued input that is not in the log is dropped: the clients
    /// send it again.
    pub fn go_live(&self, generation: u64, protection: Protection) {
        let mut inner = self.lock();
        inner.input.drop_queued();
        self.publish_waiting(&inner);
        inner.live = Some(generation);
        inner.live_from_byte = inner.history.produced();
        let position = inner.live_from_byte;
        inner.pacing.go_live(position, boot_clock_ns());
        inner.history.held.gate.go_live(protection);
        inner.history.let_go(boot_clock_ns());
        inner.input_is_safe();
        inner.attachments.clear();
        inner.relay = Relay::default();
        drop(inner);
        self.changed.notify_waiters();
        self.room.notify_waiters();
    }

    /// This host does not run the machine (any more). Attached clients are disconnected.
    pub fn not_live(&self, role: Role) {
        let mut inner = self.lock();
        inner.input.drop_queued();
        self.publish_waiting(&inner);
        (inner.live, inner.safe_below) = (None, 0);
        let stable = std::mem::take(&mut inner.history.held.gate).stable();
        inner.history.held.gate.set_stable(stable);
        inner.role = role;
        inner.attachments.clear();
        inner.relay = Relay::default();
        drop(inner);
        self.changed.notify_waiters();
        self.room.notify_waiters();
    }

    /// From now on this host replays another host's log, so everything in its log is safe on the other host.
    pub fn follow(&self, role: Role) {
        self.not_live(role);
        let mut inner = self.lock();
        inner.history.release_all();
        inner.input.safe(u64::MAX);
    }

    /// Sets the console port of the other host, which clients are told.
    pub fn set_peer(&self, peer: Option<String>) {
        self.lock().peer = peer;
        self.changed.notify_waiters();
    }

    /// Learns which kernel the guest has, whether it can be told of the end of its input, and whether it serves `exec`.
    pub(crate) fn configure(&self, boot: &Boot) {
        let has = |setting| boot.command_line.split(' ').take_while(|word| *word != "--").any(|word| word == setting);
        let mut inner = self.lock();
        (inner.takes_eof, inner.takes_exec) = (has("eof=1"), has("exec=1"));
        // A sole container's output and health are the machine's.
        let is_sole = has("sole=1");
        inner.container_names = if is_sole { Vec::new() } else { super::archive::containers(&boot.command_line) };
        let mut own =
            boot.command_line.split(' ').take_while(|word| *word != "--" && (is_sole || *word != "container"));
        inner.has_health_check = own.any(|word| word.starts_with("health_times="));
        inner.is_stock = stock::is_stock(boot);
        inner.kernel = Some(Kernel::of(&boot.image));
    }

    /// The guest's kernel, once this host has a machine.
    pub(super) fn kernel(&self) -> Option<Kernel> {
        self.lock().kernel.clone()
    }

    /// Sets the time at which the guest has booted, which tells its output from that of other boots.
    pub(crate) fn set_boot(&self, boot_time_ns: u64) {
        self.lock().boot = boot_time_ns;
    }

    /// That time, if it was set.
    pub(crate) fn boot_time_ns(&self) -> Option<u64> {
        Some(self.lock().boot).filter(|ns| *ns > 0)
    }

    /// The files have all output that this host is to store.
    pub(super) fn note_stored(&self) {
        self.lock().stored_at_ns = Some(boot_clock_ns());
    }

    /// They stay up to date until the next [change](Self::changed).
    pub(super) fn note_resting(&self) {
        self.lock().stored_at_ns = Some(u64::MAX);
    }

    /// The containers whose lines have labels.
    pub(super) fn container_names(&self) -> Vec<String> {
        let inner = self.lock();
        match inner.services.has_replaced && !inner.container_names.is_empty() {
            true => inner.services.now.iter().map(|service| service.name.clone()).collect(),
            false => inner.container_names.clone(),
        }
    }

    /// The files end at this boot and position. A pod waits for them, or one container's flood could push the lines of
    /// the others out of memory before they are stored.
    pub(super) fn pace_by_files(&self, (boot, end): (u64, u64)) {
        let mut inner = self.lock();
        if !inner.container_names.is_empty() {
            let position = if boot == inner.boot { end } else { 0 };
            inner.pacing.stored(position, boot_clock_ns());
            self.drained.notify_all();
        }
    }

    pub(super) fn storing_status(&self) -> Option<StoringStatus> {
        let inner = self.lock();
        let is_stuck = boot_clock_ns().saturating_sub(inner.stored_at_ns?) > STUCK_AFTER_NS;
        Some(StoringStatus { boot: inner.boot, is_stuck })
    }

    pub(super) fn is_live(&self) -> bool {
        self.lock().live.is_some()
    }

    /// The first released output that is kept after this boot and position. `most` gives its greatest length for its
    /// position.
    pub(super) fn released_after(&self, (boot, end): (u64, u64), most: impl Fn(u64) -> usize) -> Option<Piece> {
        let inner = self.lock();
        let position = inner.history.tail(u64::MAX).max(if boot == inner.boot { end } else { 0 });
        let (stream, length) = inner.history.stream_at(position);
        let mut bytes = Vec::new();
        let read = inner.history.read(position, most(position).min(length as usize), &mut bytes);
        matches!(read, Read::Bytes(_)).then_some(Piece { boot: inner.boot, position, stream, bytes })
    }

    /// When this host saw the bytes of a piece.
    pub(super) fn times_of(&self, piece: &Piece) -> Times {
        self.lock().times.of(piece.position..piece.end())
    }

    pub(super) fn takes_eof(&self) -> bool {
        self.lock().takes_eof
    }

    /// `waker` is called whenever input has been queued, on a thread of the server.
    pub fn set_input_waker(&self, waker: InputWaker) {
        self.lock().waker = Some(Arc::new(waker));
    }

    /// The console's counters.
    pub fn console_status(&self) -> ConsoleStatus {
        let inner = self.lock();
        ConsoleStatus {
            produced_bytes: inner.history.produced(),
            released_bytes: inner.history.released(),
            held_bytes: inner.history.held_bytes(),
            outputs_held: inner.history.held.len() as u64,
            clients: inner.attachments.len() as u32,
            input_queued_bytes: inner.input.waiting_bytes() as u64,
            live_from_byte: inner.live.map(|_| inner.live_from_byte),
            output_delay_ns: inner.history.delays.quantiles(),
        }
    }

    /// Completes when there may be something to send. Enable it, check the state, then wait for it.
    pub fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Completes when there may be room for input. Enable it, check the state, then wait for it.
    pub fn room(&self) -> Notified<'_> {
        self.room.notified()
    }

    /// A poisoned lock can be used: a panic leaves the tables consistent, because they change in whole calls only.
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish_waiting(&self, inner: &Inner) {
        self.waiting_bytes.store(inner.input.waiting_bytes() + usize::from(inner.input.end_waits()), Ordering::Release);
    }
}

impl Gated for ConsoleBuffer {
    fn change_gate(&self, change: &dyn Fn(&mut OutputGate)) {
        let mut inner = self.lock();
        let now_ns = boot_clock_ns();
        let gate = &mut inner.history.held.gate;
        let was_open = gate.is_open(now_ns);
        change(gate);
        let opened = !was_open && gate.is_open(now_ns);
        // Like an output, the guest's end is sent when it is released.
        let moved = inner.history.let_go(now_ns) | inner.input_is_safe() | opened | inner.ended.is_some();
        let moved = moved || inner.relay.has_output();
        drop(inner);
        if moved {
            self.changed.notify_waiters();
            self.drained.notify_all();
        }
    }
}

impl Inner {
    /// Notes an output that is about to be appended.
    fn note_output(&mut self, entry: u64, stream: Stream, bytes: &[u8]) {
        self.entries = entry + 1;
        self.times.note(self.history.produced(), wall_clock_ns());
        if stream == Stream::Error {
            let start = self.history.produced();
            self.history.mark_error(start..start + bytes.len() as u64);
        }
    }

    /// Marks the input of released entries as safe. True if clients must be told.
    fn input_is_safe(&mut self) -> bool {
        let below = self.history.held.gate.below();
        // While the gate is held, it reports 0. What the backup has acknowledged before stays safe.
        if below > 0 {
            self.safe_below = below;
        }
        self.input.safe(below)
    }
}

/// The exit code that a shell gets for the guest's end.
pub fn exit_code(reason: &EndReason) -> u8 {
    match reason {
        EndReason::Exit(code) => *code,
        EndReason::Stopped => 0,
        EndReason::HaltedForever => 124,
        EndReason::TripleFault => 125,
        EndReason::CannotExecute(_) | EndReason::SafepointsWentBack => 126,
    }
}

#[cfg(test)]
mod tests;
