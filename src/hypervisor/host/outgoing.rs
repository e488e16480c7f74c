//! Passes the log of a live machine from the vCPU thread, which encodes each entry once, to the channel thread, which
//! takes the bytes in batches for the backup and the log copy.

use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Instant;

use lockstep_machine::log::codec::Encoder;
use lockstep_machine::log::describe::Kind;
use lockstep_machine::log::entry::{Body, Entry};
use lockstep_machine::log::summary::Total;
use lockstep_machine::machine::interface::Halt;
use tokio::sync::{Notify, oneshot};

use super::HORIZON_EVERY;
use super::gathering::{Gathered, Gathering};
use crate::execution::recorder::Log;
use crate::execution::schedule::Schedule;

/// Number of bytes that may wait here before the vCPU thread has to wait. Together with one more entry they still fit
/// into one frame.
const CAPACITY: usize = 512 << 10;

/// From this number of bytes on, a batch is sent without waiting for more entries.
const WORTH_A_FRAME: usize = 256 << 10;

/// Entries in order, encoded.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// Number of the first one.
    pub first: u64,
    /// How many.
    pub count: u32,
    /// Their bytes.
    pub bytes: Vec<u8>,
    /// Something waits until one of them is acknowledged and durable: mostly an output.
    pub is_awaited: bool,
    /// Early packets wait until one of them is acknowledged.
    pub has_early: bool,
}

/// Entries and their bytes, in the order of [`Kind::ALL`].
pub(crate) type Totals = [Total; Kind::ALL.len()];

#[derive(Default)]
struct State {
    encoder: Encoder,
    batch: Batch,
    next: u64,
    /// All entries so far, by kind.
    totals: Totals,
    /// The entries before the cut, and whether those after it have to wait.
    before_cut: Option<Batch>,
    cut: bool,
    /// The protocol has stalled the vCPU.
    stalled: bool,
    /// The log is closed, and the machine has to stop.
    closed: bool,
    has_guest_ended: bool,
    wants_entry: bool,
    /// The vCPU thread waits for room.
    waits: bool,
    /// See [`Outgoing::set_resting`].
    resting: bool,
    waking: Waking,
    /// The awaited entries of `batch`.
    gathered: Gathered,
    /// See [`Outgoing::locate_next`].
    locator: Option<oneshot::Sender<Place>>,
    /// With checkpoints: awaited entries demand the next one.
    schedule: Option<Arc<Schedule>>,
}

/// Tells the brief work of an idle guest on timers or packets, for which the backup can wait until the next output or
/// heartbeat.
#[derive(Clone, Copy, Default)]
enum Waking {
    Waits,
    /// It has logged only these since it was woken.
    Since(Instant),
    #[default]
    Works,
}

impl Waking {
    /// Returns whether the work is still brief with this entry.
    fn add(&mut self, body: &Body) -> bool {
        let is_light = matches!(
            body,
            Body::Tick
                | Body::Clock(_)
                | Body::WallClock(_)
                | Body::Answer(_)
                | Body::Digest(_)
                | Body::Packets(_)
                | Body::Dependency(_)
        );
        *self = match *self {
            Waking::Waits if is_light => Waking::Since(Instant::now()),
            Waking::Since(woken) if is_light && woken.elapsed() < HORIZON_EVERY => Waking::Since(woken),
            Waking::Waits | Waking::Since(_) | Waking::Works => Waking::Works,
        };
        matches!(self, Waking::Since(_))
    }
}

/// Where an entry is among the batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    /// The number of its batch's first entry.
    pub batch: u64,
    /// The bytes of that batch before it.
    pub skip_bytes: u32,
}

/// The buffer between the vCPU thread and the channel thread.
pub struct Outgoing {
    state: Mutex<State>,
    room: Condvar,
    ready: Notify,
    rest_ends: Notify,
}

impl Outgoing {
    /// A log that continues after the entries that `encoder` has encoded. The next entry has number `next`.
    pub fn new(encoder: Encoder, next: u64) -> Arc<Self> {
        let batch = Batch { first: next, ..Batch::default() };
        let state = State { encoder, batch, next, ..State::default() };
        let (ready, rest_ends) = Default::default();
        Arc::new(Outgoing { state: Mutex::new(state), room: Condvar::new(), ready, rest_ends })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics while it holds this lock")
    }

    /// Returns the entry's number. An entry that something awaits is sent at once. The others are sent with the next
    /// one of these, or at the latest when the horizon timer fires: each frame costs a wake-up and several system calls
    /// on each host.
    fn append(&self, entry: &Entry, is_awaited: bool) -> Result<u64, Halt> {
        self.append_for(entry, is_awaited, false)
    }

    /// The same. Packets that are `early` await only the backup.
    fn append_for(&self, entry: &Entry, mut is_awaited: bool, is_early: bool) -> Result<u64, Halt> {
        let full = |state: &mut State| {
            state.waits = !state.closed && (state.stalled || state.batch.bytes.len() >= CAPACITY);
            state.waits
        };
        let mut guard = self.room.wait_while(self.state(), full).expect("no thread panics while it holds this lock");
        if guard.closed {
            return Err(Halt::Requested(entry.at));
        }
        let state = &mut *guard;
        let before = state.batch.bytes.len();
        state
            .encoder
            .encode(entry, &mut state.batch.bytes)
            .map_err(|e| Halt::Failed { what: "encode a log entry", source: Box::new(e) })?;
        if let Some(locator) = state.locator.take() {
            is_awaited |= locator.send(Place { batch: state.batch.first, skip_bytes: before as u32 }).is_ok();
        }
        is_awaited |= std::mem::take(&mut state.wants_entry);
        state.batch.count += 1;
        state.batch.is_awaited |= is_awaited;
        state.batch.has_early |= is_early;
        state.gathered.has_early |= is_early;
        let is_awaited = is_awaited || is_early;
        state.gathered.add(is_awaited.then(Instant::now));
        state.next += 1;
        let total = &mut state.totals[entry.body.kind() as usize];
        total.entries += 1;
        total.bytes += (state.batch.bytes.len() - before) as u64;
        let number = state.next - 1;
        let is_urgent = is_awaited && state.gathered.is_urgent();
        let may_rest = state.waking.add(&entry.body) && !is_awaited;
        let wakes =
            !may_rest && std::mem::take(&mut state.resting) || is_urgent || state.batch.bytes.len() > WORTH_A_FRAME;
        let schedule = state.schedule.as_ref().filter(|_| is_awaited).cloned();
        drop(guard);
        schedule.iter().for_each(|schedule| schedule.note_output());
        if wakes {
            self.ready.notify_one();
        }
        Ok(number)
    }

    /// The number of the next entry.
    pub fn next(&self) -> u64 {
        self.state().next
    }

    /// Asks for an entry, which counts as awaited. The vCPU thread makes one up when it is interrupted.
    pub(super) fn request_entry(&self) {
        self.state().wants_entry = true;
    }

    /// Whether the guest has ended, even if it still waits for its disk.
    pub(super) fn has_guest_ended(&self) -> bool {
        self.state().has_guest_ended
    }

    /// The schedule of the checkpoints for the last backup that got any.
    pub(super) fn schedule(&self) -> Option<Arc<Schedule>> {
        self.state().schedule.clone()
    }

    pub(super) fn set_schedule(&self, schedule: Arc<Schedule>) {
        self.state().schedule = Some(schedule);
    }

    /// vCPU thread: tells where the next entry will be. It counts as awaited.
    pub(super) fn locate_next(&self) -> oneshot::Receiver<Place> {
        let (locator, place) = oneshot::channel();
        self.state().locator = Some(locator);
        place
    }

    /// Whether [`locate_next`](Self::locate_next) still waits for its entry.
    pub(super) fn is_locating(&self) -> bool {
        self.state().locator.is_some()
    }

    /// Channel thread: sets when awaited entries gather. It must look for entries regularly meanwhile.
    pub(super) fn set_gathering(&self, gathering: Gathering) {
        self.change_gathered(|gathered| gathered.gathering = gathering);
    }

    /// Makes a change, and wakes the channel thread if the batch has become urgent by it.
    fn change_gathered(&self, change: impl FnOnce(&mut Gathered)) {
        let mut state = self.state();
        let was_urgent = state.gathered.is_urgent();
        change(&mut state.gathered);
        let wakes = !was_urgent && state.gathered.is_urgent();
        drop(state);
        if wakes {
            self.ready.notify_one();
        }
    }

    /// Channel thread: whether it should leave the entries here for now, because more outputs are likely to join them.
    pub(super) fn gathers_on(&self) -> bool {
        self.state().gathered.goes_on(Instant::now())
    }

    /// Whether the next output would gather with others.
    pub(super) fn delays_outputs(&self) -> bool {
        self.state().gathered.delays_outputs()
    }

    /// Whether each of the recent outputs has left by itself, and the next one will.
    pub(super) fn sends_outputs_alone(&self) -> bool {
        self.state().gathered.are_lone()
    }

    /// What was logged here so far, by kind.
    pub(crate) fn totals(&self) -> Totals {
        self.state().totals
    }

    /// Channel thread: waits until there may be entries to take.
    pub async fn ready(&self) {
        self.ready.notified().await;
    }

    /// Channel thread: sets whether the next entry wakes it, urgent or not, because it looks for entries only at its
    /// heartbeats. Those of a brief waking wait for that.
    pub(crate) fn set_resting(&self, resting: bool) {
        self.state().resting = resting;
    }

    /// Channel thread: ends its rest, because the guest runs and entries will follow. They need not wake it.
    pub(crate) fn end_rest(&self) {
        if std::mem::take(&mut self.state().resting) {
            self.rest_ends.notify_one();
        }
    }

    /// Channel thread: waits for [`end_rest`](Self::end_rest).
    pub(crate) async fn rest_ends(&self) {
        self.rest_ends.notified().await;
    }

    /// Channel thread: whether it [rests](Self::set_resting), and no entry has woken it since.
    pub(crate) fn is_resting(&self) -> bool {
        self.state().resting
    }

    /// Channel thread: takes the entries since the last call. `spare` becomes the buffer for the next ones.
    pub fn take(&self, spare: Vec<u8>) -> Option<Batch> {
        let mut state = self.state();
        if let Some(batch) = state.before_cut.take() {
            if !state.cut && state.batch.count > 0 {
                // `join` has reported these entries already, but its report and that of `cut` count as one.
                self.ready.notify_one();
            }
            return Some(batch);
        }
        if state.batch.count == 0 || state.cut {
            return None;
        }
        let next = Batch { first: state.next, bytes: spare, ..Batch::default() };
        let batch = std::mem::replace(&mut state.batch, next);
        state.gathered.leave();
        let waits = state.waits;
        drop(state);
        if waits {
            self.room.notify_all();
        }
        Some(batch)
    }

    /// vCPU thread: holds back later entries until [`join`](Self::join), so that the channel thread can send other data
    /// before them.
    pub fn cut(&self) {
        let mut state = self.state();
        let next = Batch { first: state.next, ..Batch::default() };
        let batch = std::mem::replace(&mut state.batch, next);
        state.gathered.leave();
        state.before_cut = (batch.count > 0).then_some(batch);
        state.cut = true;
        drop(state);
        self.ready.notify_one();
    }

    /// Channel thread: releases the entries after a cut.
    pub fn join(&self) {
        self.state().cut = false;
        self.ready.notify_one();
    }

    /// Stalls the vCPU thread at its next entry, or lets it continue.
    pub(crate) fn set_stalled(&self, stalled: bool) {
        self.state().stalled = stalled;
        self.room.notify_all();
    }

    /// Accepts no more entries from the vCPU thread.
    pub fn close(&self) {
        self.state().closed = true;
        self.room.notify_all();
    }
}

/// Whether something waits until this entry is acknowledged.
fn is_awaited(body: &Body) -> bool {
    match body {
        Body::Tick
        | Body::Clock(_)
        | Body::WallClock(_)
        | Body::Answer(_)
        | Body::Packets(_)
        | Body::Dependency(_)
        | Body::Disk(_)
        | Body::Preemption(_)
        | Body::Digest(_) => false,
        Body::Console(_)
        | Body::Output { .. }
        | Body::Sent { .. }
        | Body::DiskRequests { .. }
        | Body::Control(_)
        | Body::End(_) => true,
    }
}

/// The vCPU thread's end of an [`Outgoing`].
pub(crate) struct OutgoingLog(pub Arc<Outgoing>);

impl Log for OutgoingLog {
    const DIGESTS: bool = true;

    fn append(&mut self, entry: &Entry) -> Result<u64, Halt> {
        self.0.append(entry, is_awaited(&entry.body))
    }

    fn append_awaited(&mut self, entry: &Entry) -> Result<u64, Halt> {
        self.0.append(entry, true)
    }

    fn append_deferred(&mut self, entry: &Entry) -> Result<u64, Halt> {
        self.0.append(entry, false)
    }

    fn append_early(&mut self, entry: &Entry) -> Result<u64, Halt> {
        self.0.append_for(entry, false, true)
    }

    fn flushed(&mut self) {
        self.0.change_gathered(Gathered::on_flush);
    }

    fn wants_entry(&mut self) -> bool {
        self.0.state().wants_entry
    }

    fn ends(&mut self) {
        self.0.state().has_guest_ended = true;
    }

    fn idle(&mut self) {
        self.0.state().waking = Waking::Waits;
        self.0.change_gathered(Gathered::on_idle);
    }

    fn position(&self) -> Encoder {
        self.0.state().encoder.clone()
    }

    fn schedule(&self) -> Option<Arc<Schedule>> {
        self.0.schedule()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::console::buffer::ConsoleBuffer;
    use crate::execution::Backends;
    use crate::execution::recorder::Recorder;
    use lockstep_machine::log::frame::FrameKind;
    use lockstep_machine::machine::digest::{Digest, PageCheck};
    use lockstep_machine::machine::execution_point::ExecutionPoint;
    use lockstep_machine::machine::interface::{Event, Inputs, Question, Readiness};
    use lockstep_machine::machine::memory;
    use lockstep_machine::machine::packets::{HEADER, Packets};
    use lockstep_machine::machine::safepoint::Safepoints;
    use lockstep_machine::os::host_events::HostEvents;
    use lockstep_replication::message::ENTRIES_HEAD;

    /// Size of this entry when every number has its maximum length.
    fn length(body: Body) -> usize {
        let mut bytes = Vec::new();
        Encoder::new().encode(&Entry { at: ExecutionPoint::new(u64::MAX, u64::MAX), body }, &mut bytes).unwrap();
        bytes.len()
    }

    fn is_ready(outgoing: &Outgoing) -> bool {
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        std::pin::pin!(outgoing.ready()).poll(&mut context).is_ready()
    }

    /// Otherwise the backup of a guest that computes after a packet would not follow.
    #[test]
    fn an_entry_that_can_wait_wakes_the_channel_thread_only_when_it_rests() {
        let outgoing = Outgoing::new(Encoder::new(), 0);
        let entry = Entry { at: ExecutionPoint::BOOT, body: Body::Clock(1) };
        let mut log = OutgoingLog(outgoing.clone());
        log.append(&entry).unwrap();
        assert!(!is_ready(&outgoing));
        outgoing.set_resting(true);
        log.append(&entry).unwrap();
        assert!(is_ready(&outgoing) && !outgoing.is_resting());
        log.append(&entry).unwrap();
        assert!(!is_ready(&outgoing));
    }

    /// Otherwise a packet and its answer would wake the channel thread twice, and go to the backup in two frames.
    #[test]
    fn an_entry_that_the_channel_thread_expects_does_not_wake_it() {
        let outgoing = Outgoing::new(Encoder::new(), 0);
        let mut log = OutgoingLog(outgoing.clone());
        outgoing.set_resting(true);
        outgoing.end_rest();
        log.append(&Entry { at: ExecutionPoint::BOOT, body: Body::Clock(1) }).unwrap();
        assert!(!is_ready(&outgoing) && !outgoing.is_resting());
        log.append(&Entry { at: ExecutionPoint::BOOT, body: Body::Output { length: 1, check: 0 } }).unwrap();
        assert!(is_ready(&outgoing));
    }

    #[test]
    fn awaited_entries_that_have_gathered_are_reported_together() {
        let outgoing = Outgoing::new(Encoder::new(), 0);
        let output = Entry { at: ExecutionPoint::BOOT, body: Body::Output { length: 1, check: 0 } };
        outgoing.set_gathering(Gathering::Always);
        let mut log = OutgoingLog(outgoing.clone());
        for _ in 0..2 {
            log.idle();
            log.append(&output).unwrap();
        }
        assert!(!is_ready(&outgoing));
        outgoing.set_gathering(Gathering::IfFrequent);
        assert!(is_ready(&outgoing));
        assert_eq!(outgoing.take(Vec::new()).map(|batch| (batch.count, batch.is_awaited)), Some((2, true)));
    }

    #[test]
    fn only_frequent_outputs_wait_until_the_guest_is_idle() {
        let outgoing = Outgoing::new(Encoder::new(), 0);
        let mut log = OutgoingLog(outgoing.clone());
        let output = Entry { at: ExecutionPoint::BOOT, body: Body::Output { length: 1, check: 0 } };
        outgoing.set_gathering(Gathering::IfFrequent);
        for _ in 0..2 {
            log.idle();
            log.append(&output).unwrap();
            assert!(is_ready(&outgoing));
        }
        outgoing.take(Vec::new()).unwrap();
        for outputs in [3, 1] {
            (0..outputs).for_each(|_| drop(log.append(&output)));
            assert!(!is_ready(&outgoing));
            log.idle();
            assert!(is_ready(&outgoing));
            outgoing.take(Vec::new()).unwrap();
        }
    }

    #[test]
    fn an_entry_is_located_in_the_batch_that_it_is_sent_with() {
        let outgoing = Outgoing::new(Encoder::new(), 7);
        let tick = |exits| Entry { at: ExecutionPoint::new(exits, 0), body: Body::Tick };
        outgoing.append(&tick(1), false).unwrap();
        let skip_bytes = outgoing.state().batch.bytes.len() as u32;
        let mut place = outgoing.locate_next();
        outgoing.append(&tick(2), false).unwrap();
        assert_eq!(place.try_recv(), Ok(Place { batch: 7, skip_bytes }));
        let mut place = outgoing.locate_next();
        assert!(outgoing.take(Vec::new()).unwrap().is_awaited);
        outgoing.append(&tick(3), false).unwrap();
        assert_eq!(place.try_recv(), Ok(Place { batch: 9, skip_bytes: 0 }));
    }

    /// Otherwise a cut would hold its outputs until its next input.
    #[test]
    fn a_guest_without_a_timer_logs_one_awaited_entry_on_request() {
        let events = HostEvents::without_timer(Safepoints::new(memory::map(memory::MIN).unwrap()), 0, 0);
        let (outgoing, at) = (Outgoing::new(Encoder::new(), 0), ExecutionPoint::BOOT);
        let backends = Backends::console(Arc::new(ConsoleBuffer::new("v", "h", 100)));
        let mut recorder = Recorder::new(events.clone(), backends, OutgoingLog(outgoing.clone()), u64::MAX);
        let (idle, console_room, packet_room, offloads, timer_period_ns, time_record, wall_offset_ns) =
            Default::default();
        let ready =
            Readiness { idle, console_room, packet_room, offloads, timer_period_ns, time_record, wall_offset_ns };
        outgoing.request_entry();
        events.interrupt();
        assert_eq!(recorder.event(at, ready).unwrap(), Some(Event::Digest));
        for is_awaited in [true, false] {
            recorder.answer(at, Question::Entropy).unwrap();
            assert_eq!(outgoing.take(Vec::new()).unwrap().is_awaited, is_awaited);
        }
    }

    /// Without a second report, a vCPU thread that waits for room in the buffer would wait forever.
    #[test]
    fn entries_after_a_cut_are_reported_when_those_before_it_are_taken() {
        let outgoing = Outgoing::new(Encoder::new(), 0);
        let tick = |exits| Entry { at: ExecutionPoint::new(exits, 0), body: Body::Tick };
        outgoing.append(&tick(1), false).unwrap();
        outgoing.cut();
        outgoing.append(&tick(2), false).unwrap();
        outgoing.join();
        for first in [0, 1] {
            assert!(is_ready(&outgoing), "entry {first} is not reported");
            assert_eq!(outgoing.take(Vec::new()).map(|batch| (batch.first, batch.count)), Some((first, 1)));
        }
        assert!(!is_ready(&outgoing));
    }

    #[test]
    fn a_full_buffer_and_the_largest_entry_on_top_of_it_fit_into_one_frame() {
        let mut packets = Packets::new();
        while packets.push_frame(&[1; HEADER], &[1; Packets::MAX_BYTES / Packets::MAX_COUNT - HEADER]) {}
        assert_eq!((packets.len(), packets.bytes().len()), (Packets::MAX_COUNT, Packets::MAX_BYTES));
        let pages = (0..Digest::MAX_PAGES as u32).map(|page| PageCheck { page: page << 21, check: 1 }).collect();
        let digest = Digest { memory: 0, registers: [u64::MAX; 18], system: 1, fpu: 1, devices: 1, pages };
        let largest = length(Body::Packets(packets)).max(length(Body::Digest(Box::new(digest))));
        assert!(largest > Packets::MAX_BYTES);
        assert!(CAPACITY - 1 + largest + ENTRIES_HEAD <= FrameKind::Entries.max_payload());
    }
}
