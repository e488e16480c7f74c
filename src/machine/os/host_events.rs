//! Host events for the vCPU thread: timer ticks, console input, packets, disk completions, operator's commands.
//!
//! The thread that has an event sets its flag and then stops the guest at its next safepoint, or wakes it from its
//! halt. The vCPU thread sets the safepoint limit first and reads the flags afterwards, so it cannot miss an event in
//! between.
//!
//! A guest may pass no safepoint. The timer thread notices that, and interrupts it, so that it is preempted.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
use std::task::Wake;
use std::thread;
use std::time::{Duration, Instant};

use lockstep_abi::pv::HOST_NAME_WORDS;

use super::clock::{GuestClock, wall_clock_ns};
use super::kick::GuestThread;
use crate::log::codec::Encoder;
use crate::machine::interface::{Control, EndRequest, Halt, Question};
use crate::machine::safepoint::Safepoints;
use crate::machine::snapshot::MachineState;

mod pace;
mod timer;

use pace::Pace;

/// Bytes of the host's name that a guest can read, padded with zeros.
const HOST_NAME_BYTES: usize = 8 * HOST_NAME_WORDS as usize;

/// How long the guest has not stopped for its events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Delay {
    /// It was not asked to.
    #[default]
    None,
    /// It was asked to, and the timer thread has not looked yet.
    Asked,
    /// The timer thread has seen that, when the guest had used this much processor time, in nanoseconds.
    Since(u64),
    /// It must be preempted.
    Overdue,
}

/// The events that are due.
#[derive(Clone, Copy, Debug, Default)]
pub struct Due {
    /// The timer ticked.
    pub tick: bool,
    /// There is console input.
    pub input: bool,
    /// There are packets.
    pub packets: bool,
    /// Disk requests have completed.
    pub disk: bool,
    /// The machine's state was requested.
    pub capture: bool,
    /// There is an operator's command.
    pub control: bool,
    /// The machine must stop here.
    pub stop: bool,
    /// The operator has paused the machine. It then gets only a stop, a capture, and the operator's next command.
    pub paused: bool,
}

impl Due {
    /// Whether any event is due. `paused` is a state, not an event.
    fn anything(&self) -> bool {
        self.tick || self.input || self.packets || self.disk || self.capture || self.control || self.stop
    }
}

/// A machine's state, with the log position and clock that belong to it.
#[derive(Clone)]
pub struct Captured {
    /// The machine's state.
    pub state: Box<MachineState>,
    /// The log position: an encoder that would write the next entry.
    pub position: Encoder,
    /// What the guest's clock shows, nanoseconds since boot.
    pub guest_clock_ns: u64,
}

/// Receives the state, on the vCPU thread. The guest does not run until it returns, so guest memory belongs to the same
/// state.
pub type Capture = Box<dyn FnOnce(Captured) + Send>;

/// A way to sleep from which another process can wake the vCPU thread too.
pub trait Doorbell: Send + Sync {
    /// Rings count from now on.
    fn arm(&self);
    /// Sleeps until a ring, unless there was one since [`arm`](Self::arm). It may return sooner.
    fn sleep(&self);
    /// Ends that sleep.
    fn ring(&self);
}

#[derive(Default)]
struct State {
    due: Due,
    delay: Delay,
    /// Period of the guest's timer, as last reported by the vCPU thread; 0: off.
    period_ns: u64,
    /// The vCPU thread sleeps until an event is due.
    idle: bool,
    /// Where it sleeps, if not at `woken`.
    doorbell: Option<Arc<dyn Doorbell>>,
    ticks: timer::Ticks,
    ended: bool,
    /// An end that was requested, and may not be among the events yet.
    expected_end: Option<EndRequest>,
    /// The machine is paused.
    paused: bool,
    /// The operator's commands, in order.
    controls: VecDeque<Control>,
    /// Callbacks that wait for the machine's state.
    captures: Vec<Capture>,
}

/// The host events of one machine, shared by the threads that produce them and the vCPU thread.
pub struct HostEvents {
    /// The host's name as the guest reads it, once it is set.
    host_name: OnceLock<[u8; HOST_NAME_BYTES]>,
    began: Instant,
    /// The vCPU thread, once it has asked for events.
    guest_thread: OnceLock<GuestThread>,
    safepoints: Safepoints,
    clock: Mutex<GuestClock>,
    state: Mutex<State>,
    /// An event became due: wakes an idle vCPU thread.
    woken: Condvar,
    /// Whether an event may be due: lets an exit without events skip the lock.
    anything: AtomicBool,
    /// The period last passed to the timer thread.
    period_ns: AtomicU64,
    timing: timer::Shared,
    abandoned: AtomicBool,
    /// The share of its time that the guest must pause, in per mille.
    slow_down_per_mille: AtomicU64,
    pace: Mutex<Pace>,
    /// How long the guest has waited for events in all, and since when it waits now (0: it runs); host time in
    /// nanoseconds.
    idle_ns: AtomicU64,
    idle_since_ns: AtomicU64,
}

impl HostEvents {
    /// Creates the events of the machine with these safepoints, and starts its timer thread. The guest's clock shows
    /// `shown_ns` now, and should show `due_ns` (see `GuestClock`).
    pub fn new(safepoints: Safepoints, shown_ns: u64, due_ns: u64) -> Arc<Self> {
        let events = Self::without_timer(safepoints, shown_ns, due_ns);
        events.start_timer();
        events
    }

    /// As [`new`](Self::new), without the timer thread. The vCPU thread may not start one.
    pub fn without_timer(safepoints: Safepoints, shown_ns: u64, due_ns: u64) -> Arc<Self> {
        Arc::new(HostEvents {
            host_name: OnceLock::new(),
            began: Instant::now(),
            guest_thread: OnceLock::new(),
            safepoints,
            clock: Mutex::new(GuestClock::starting_at(shown_ns, due_ns, 0)),
            state: Mutex::new(State::default()),
            woken: Condvar::new(),
            anything: AtomicBool::new(false),
            period_ns: AtomicU64::new(0),
            timing: timer::Shared::default(),
            abandoned: AtomicBool::new(false),
            slow_down_per_mille: AtomicU64::new(0),
            pace: Mutex::new(Pace::default()),
            idle_ns: AtomicU64::new(0),
            idle_since_ns: AtomicU64::new(0),
        })
    }

    /// Host time: nanoseconds since this value was created.
    pub fn now_ns(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    /// Sets the name that a guest reads as its host's name. Cut to what fits; only the first call has an effect.
    pub fn set_host_name(&self, name: &str) {
        let mut bytes = [0; HOST_NAME_BYTES];
        let name = &name[..name.floor_char_boundary(bytes.len())];
        bytes[..name.len()].copy_from_slice(name.as_bytes());
        let _ = self.host_name.set(bytes);
    }

    /// Answers the guest's question.
    pub fn answer(&self, question: Question) -> Result<u64, Halt> {
        match question {
            Question::Clock => Ok(self.guest_ns()),
            Question::Entropy => {
                getrandom::u64().map_err(|error| Halt::Failed { what: "get random numbers", source: Box::new(error) })
            }
            Question::HostName { from } => {
                let part = self.host_name.get().and_then(|name| name.get(from..)?.first_chunk());
                Ok(part.map_or(0, |bytes| u64::from_le_bytes(*bytes)))
            }
        }
    }

    /// Sets the guest's clock to 0, because it boots now.
    pub fn start_clock(&self) {
        let now = self.now_ns();
        *self.clock.lock().expect("no thread panics while it holds this lock") = GuestClock::starting_at(0, 0, now);
    }

    /// The guest's clock now, nanoseconds since its boot.
    pub fn guest_ns(&self) -> u64 {
        self.clock.lock().expect("no thread panics while it holds this lock").read(self.now_ns())
    }

    /// The guest's clock and the host's wall clock (nanoseconds since 1970 UTC) at the same moment.
    pub fn clocks_ns(&self) -> (u64, u64) {
        // This thread can lose the processor between the two clock reads. So read three times, and use the fastest
        // pair.
        let readings = (0..3).map(|_| {
            let (clock, wall) = (self.guest_ns(), wall_clock_ns());
            (self.guest_ns() - clock, clock, wall)
        });
        let (_, clock, wall) = readings.min().expect("there were three");
        (clock, wall)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics while it holds this lock")
    }

    fn raise(&self, what: impl FnOnce(&mut State)) {
        let mut state = self.state();
        what(&mut state);
        let (idle, doorbell) = (state.idle, state.doorbell.clone());
        // Without a timer, its thread does not wake by itself.
        if state.delay == Delay::None && state.period_ns == 0 && !idle {
            self.reprogram(&mut state);
        }
        if state.delay == Delay::None {
            state.delay = Delay::Asked;
        }
        drop(state);
        self.anything.store(true, SeqCst);
        self.safepoints.ring();
        self.end_sleep(idle, doorbell);
    }

    /// Sets a flag for which a running guest is not stopped. Returns whether the guest waits.
    fn raise_for_next_exit(&self, what: impl FnOnce(&mut Due)) -> bool {
        let mut state = self.state();
        what(&mut state.due);
        let (idle, doorbell) = (state.idle, state.doorbell.clone());
        drop(state);
        self.anything.store(true, SeqCst);
        self.end_sleep(idle, doorbell);
        idle
    }

    fn end_sleep(&self, idle: bool, doorbell: Option<Arc<dyn Doorbell>>) {
        match doorbell {
            Some(doorbell) => doorbell.ring(),
            None if idle => self.woken.notify_all(),
            None => {}
        }
    }

    /// vCPU thread: whether the guest must be preempted, so that it gets its events.
    pub fn is_overdue(&self) -> bool {
        self.state().delay == Delay::Overdue
    }

    /// Reports console input.
    pub fn input_waits(&self) {
        self.raise(|state| state.due.input = true);
    }

    /// Reports packets. The guest gets them at its next exit, and an idle guest wakes at once; a running guest is not
    /// stopped for them. False: the guest runs, and the caller must call [`remind_of_packets`](Self::remind_of_packets)
    /// later in case it makes no exit.
    pub fn packets_wait(&self) -> bool {
        self.raise_for_next_exit(|due| due.packets = true)
    }

    /// Stops a running guest at its next safepoint if it has not taken its packets yet.
    pub fn remind_of_packets(&self) {
        let is_due = self.state().due.packets;
        if is_due {
            self.raise(|_| ());
        }
    }

    /// Reports completed disk requests.
    pub fn disk_done(&self) {
        self.raise(|state| state.due.disk = true);
    }

    /// Requests the machine's state at its next execution point. All callbacks that are registered by then get it. If
    /// the machine has ended, or ends first, `capture` is dropped without a call.
    pub fn request_capture(&self, capture: Capture) {
        let mut capture = Some(capture);
        self.raise(|state| {
            if !state.ended {
                state.captures.extend(capture.take());
                state.due.capture = true;
            }
        });
    }

    /// vCPU thread: clears the request for the machine's state, just before the machine hands it out.
    pub fn about_to_capture(&self) {
        self.state().due.capture = false;
    }

    /// vCPU thread: waits at most this long for a request for the machine's state, and for nothing else.
    pub fn wait_for_capture(&self, patience: Duration) -> bool {
        let mut state = self.state();
        state.idle = true;
        let waited = self.woken.wait_timeout_while(state, patience, |state| !state.due.capture);
        let (mut state, _) = waited.expect("no thread panics while it holds this lock");
        state.idle = false;
        std::mem::take(&mut state.due.capture)
    }

    /// vCPU thread: the command that [`take_control`](Self::take_control) would return.
    pub fn next_control(&self) -> Option<Control> {
        self.state().controls.front().copied()
    }

    /// vCPU thread: takes the operator's next command.
    pub fn take_control(&self) -> Option<Control> {
        let mut state = self.state();
        let control = state.controls.pop_front();
        state.due.control = !state.controls.is_empty();
        control
    }

    /// vCPU thread: passes the state to all callbacks that wait for it.
    pub fn captured(&self, captured: Captured) {
        let captures = std::mem::take(&mut self.state().captures);
        for capture in captures {
            capture(captured.clone());
        }
    }

    /// Whether the guest waits for an event. It runs again only after an entry in the log.
    pub fn is_idle(&self) -> bool {
        self.state().idle
    }

    /// How long the guest has waited for events so far, in nanoseconds; approximate.
    pub fn idle_ns(&self) -> u64 {
        let now = match self.idle_since_ns.load(SeqCst) {
            0 => 0,
            since => self.now_ns().saturating_sub(since),
        };
        self.idle_ns.load(SeqCst) + now
    }

    /// Requests `control` at the machine's next execution point.
    pub fn control(&self, control: Control) {
        self.raise(|state| {
            state.due.control = true;
            // A waiting guest looks at the button only when it is woken.
            state.due.tick |= control == Control::PowerButton && self.safepoints.alarm_ns().is_some();
            state.controls.push_back(control);
        });
    }

    /// Requests that the machine stops at its next execution point.
    pub fn stop(&self) {
        self.raise(|state| state.due.stop = true);
    }

    /// Requests that the machine stops if an event is overdue and the guest cannot be preempted.
    pub fn stop_if_stuck(&self) {
        self.state().expected_end = Some(EndRequest::Forced);
    }

    /// The power button will be pressed after a switch. If the guest hangs before, its end is no crash.
    pub fn expect_power_button(&self) {
        self.state().expected_end.get_or_insert(EndRequest::Orderly);
    }

    /// Requests that the machine stops, even if it reaches no further execution point.
    pub fn force_stop(&self) {
        self.stop_if_stuck();
        self.stop();
    }

    /// vCPU thread: whether the guest is to end.
    pub fn end_request(&self) -> Option<EndRequest> {
        let state = self.state();
        let is_due = state.due.stop || state.controls.contains(&Control::PowerButton);
        state.expected_end.or(is_due.then_some(EndRequest::Orderly))
    }

    /// The processor time of the vCPU thread and its guest since the first request for events, in nanoseconds.
    pub fn used_ns(&self) -> Option<u64> {
        self.guest_thread.get()?.used_ns()
    }

    /// Abandons the machine: the vCPU thread leaves it at the next signal, safepoint or exit.
    pub fn abandon(&self) {
        self.abandoned.store(true, SeqCst);
        self.stop();
    }

    /// Whether the machine was abandoned.
    pub fn abandoned(&self) -> bool {
        self.abandoned.load(SeqCst)
    }

    /// vCPU thread: the events that are due. This clears a tick; the other flags stay until the methods for them are
    /// called, such as [`looking_for_input`](Self::looking_for_input). `period_ns` is the current period of the guest's
    /// timer.
    pub fn take_due(&self, period_ns: u64) -> Due {
        self.set_period(period_ns);
        self.look_at_alarm();
        if !self.anything.load(SeqCst) {
            return Due::default();
        }
        let mut state = self.state();
        state.delay = Delay::None;
        let due = Due { paused: state.paused, ..state.due };
        // The caller handles one event and then asks again. It handles these before a tick, so the tick must stay due.
        if !(due.stop || due.capture || due.control || due.paused) {
            state.due.tick = false;
        }
        self.anything.store(state.due.anything() || state.paused, SeqCst);
        due
    }

    /// vCPU thread: sets the period of the guest's timer.
    pub fn set_period(&self, period_ns: u64) {
        self.guest_thread.get_or_init(GuestThread::current);
        if self.period_ns.load(SeqCst) != period_ns {
            self.period_ns.store(period_ns, SeqCst);
            let mut state = self.state();
            state.period_ns = period_ns;
            self.reprogram(&mut state);
        }
    }

    /// vCPU thread: pauses or resumes the machine. While it is paused, its clock and timer stand still, and it gets
    /// only the events that [`Due::paused`] names.
    pub fn set_paused(&self, paused: bool) {
        let now = self.now_ns();
        self.clock.lock().expect("no thread panics while it holds this lock").set_paused(paused, now);
        let mut state = self.state();
        state.paused = paused;
        self.anything.store(state.due.anything() || paused, SeqCst);
        self.reprogram(&mut state);
    }

    /// Makes the vCPU thread look for a command once, whether the guest runs, waits or is paused.
    pub fn interrupt(&self) {
        // `take_control` finds none, and clears this.
        self.raise(|state| state.due.control = true);
    }

    /// Whether the machine is paused.
    pub fn paused(&self) -> bool {
        self.state().paused
    }

    /// vCPU thread: clears the flag for input. Call it before taking input, so that input which arrives meanwhile sets
    /// the flag again.
    pub fn looking_for_input(&self) {
        self.state().due.input = false;
    }

    /// vCPU thread: there was input, so there may be more.
    pub fn input_may_remain(&self) {
        self.state().due.input = true;
        self.anything.store(true, SeqCst);
    }

    /// vCPU thread: clears the flag for packets. Call it before taking packets, as with input.
    pub fn looking_for_packets(&self) {
        self.state().due.packets = false;
    }

    /// vCPU thread: there were packets, so there may be more.
    pub fn packets_may_remain(&self) {
        self.state().due.packets = true;
        self.anything.store(true, SeqCst);
    }

    /// vCPU thread of an idle guest: waits until an event is due. Input and packets count only if the guest has room
    /// for them.
    pub fn wait(&self, input_room: bool, packet_room: bool) {
        self.wait_at(None, input_room, packet_room);
    }

    /// The same. At a `doorbell`, it may return without an event.
    pub fn wait_at(&self, doorbell: Option<Arc<dyn Doorbell>>, input_room: bool, packet_room: bool) {
        let mut state = self.state();
        let nothing = |state: &mut State| {
            let due = state.due;
            let always = due.stop || due.capture || due.control;
            let running = due.tick || due.disk || due.input && input_room || due.packets && packet_room;
            !(always || running && !state.paused)
        };
        state.idle = true;
        let since = self.now_ns();
        self.idle_since_ns.store(since.max(1), SeqCst);
        if nothing(&mut state) {
            self.time_wait(&mut state);
            if let Some(doorbell) = doorbell {
                doorbell.arm();
                state.doorbell = Some(doorbell.clone());
                drop(state);
                doorbell.sleep();
                state = self.state();
                state.doorbell = None;
            } else {
                state = self.woken.wait_while(state, nothing).expect("no thread panics while it holds this lock");
            }
        }
        state.idle = false;
        let waited_ns = self.now_ns() - since;
        self.time_waking(&mut state, waited_ns);
        drop(state);
        self.idle_ns.fetch_add(waited_ns, SeqCst);
        self.idle_since_ns.store(0, SeqCst);
    }

    /// vCPU thread: clears the flag for disk completions. Call it before taking them, as with input.
    pub fn looking_for_disk(&self) {
        self.state().due.disk = false;
    }

    /// vCPU thread: there were disk completions, so there may be more.
    pub fn disk_may_remain(&self) {
        self.state().due.disk = true;
        self.anything.store(true, SeqCst);
    }

    /// Sets the share of its time that the guest must pause, in per mille (0–900). The execution-lag control uses this.
    pub fn set_slow_down(&self, per_mille: u64) {
        self.slow_down_per_mille.store(per_mille.min(900), SeqCst);
    }

    /// vCPU thread, at every tick: pauses for the requested share of the time since the last tick. Short pauses are
    /// added up until one is worth a sleep.
    pub fn slow_down(&self) {
        let share = self.slow_down_per_mille.load(SeqCst);
        let mut pace = self.pace.lock().expect("no thread panics while it holds this lock");
        if let Some(pause_ns) = pace.on_tick(self.now_ns(), self.idle_ns(), share) {
            thread::sleep(Duration::from_nanos(pause_ns));
            pace.on_resume(self.now_ns());
        }
    }

    /// Whether the machine has ended.
    pub fn ended(&self) -> bool {
        self.state().ended
    }

    /// Marks the machine as ended: stops its timer and drops the waiting captures.
    pub fn end(&self) {
        let mut state = self.state();
        state.ended = true;
        // The guest may go on as a replay, in which nobody would answer.
        self.safepoints.mark_time(false);
        let captures = std::mem::take(&mut state.captures);
        self.reprogram(&mut state);
        drop(state);
        // Outside the lock: dropping a callback may call into this value.
        drop(captures);
    }
}

/// Makes a tick due, for a machine that has no timer and needs no safepoint to take it.
impl Wake for HostEvents {
    fn wake(self: Arc<Self>) {
        self.raise_for_next_exit(|due| due.tick = true);
    }
}
