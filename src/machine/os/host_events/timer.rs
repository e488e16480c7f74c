//! The timer thread: the guest's ticks and its alarm, the age of its time record, and the watch for a guest that does
//! not stop.
//!
//! Alarm and age are words in the safepoint page, of which a replay knows nothing: the alarm is an ordinary tick in the
//! log, and a read of an old time record an ordinary update of the clock.
//!
//! The thread sleeps on a timer of the kernel, which the vCPU thread moves when the guest begins or ends a wait. So it
//! wakes only when something is due, and not for each request of a client.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use lockstep_abi::time::RECENT_NS;
use lockstep_os::confinement::{ThreadKind, confine_thread};
use lockstep_os::priority::set_realtime_priority;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};

use super::{Delay, HostEvents, State};
use crate::machine::execution_point::ExecutionPoint;

// All times are nanoseconds.

/// An event is overdue when the guest has used this much processor time since it was asked to stop. Time on the clock
/// would not do: on a busy host, every guest would be preempted.
const OVERDUE_NS: u64 = 5_000_000;
/// How often the thread looks at a guest without a timer that was asked to stop.
const LOOK_EVERY_NS: u64 = 10_000_000;
/// How often it interrupts a guest until that is preempted.
const KICK_EVERY_NS: u64 = 1_000_000;
/// How often it checks whether the host's clock was set, while a tickless guest waits.
const CLOCK_CHECK_NS: u64 = 2_000_000_000;
/// Such a guest gets a tick when the wall clock has moved so far against its own.
const CLOCK_STEP_NS: u64 = 1_000_000;
/// The time between two ticks of a starved guest that uses the alarm, and of a waiting one that is not tickless.
const DOZE_NS: u64 = 100_000_000;
/// A guest is starved until it has used this part of a period in processor time since its last periodic tick.
const STARVED_DIVISOR: u64 = 4;
/// The least time between two alarms, so that no guest keeps a real-time thread busy.
const ALARM_GAP_NS: u64 = 50_000;
/// The timer is not moved by less than this. The time of an alarm differs a little from one calculation to the next.
const SLACK_NS: u64 = 10_000;

/// What the vCPU thread and the timer thread share without a lock.
#[derive(Default)]
pub(super) struct Shared {
    /// The timer thread waits for it.
    timer: OnceLock<Arc<TimerFd>>,
    /// The guest's clock at which that expires.
    wakes_at_ns: AtomicU64,
    /// The alarm as the vCPU thread last saw it.
    alarm_seen_ns: AtomicU64,
    /// The host time of the time record's last update.
    time_given_ns: AtomicU64,
    /// The timer thread watches the age of the time record. Changes only under the state's lock.
    watches_time: AtomicBool,
    /// It has marked the record as old, and the guest has not asked for the time since. The same lock applies.
    has_marked_time: AtomicBool,
    /// See [`HostEvents::want_tick`]. At first one is wanted, which tells the guest of its new host.
    tick_wanted_ns: AtomicU64,
}

impl Shared {
    fn set_timer(&self, delay_ns: u64) {
        // Zero would stop it.
        let expiration = Expiration::OneShot(Duration::from_nanos(delay_ns.max(1)).into());
        let set = |timer: &Arc<TimerFd>| timer.set(expiration, TimerSetTimeFlags::empty()).expect("any time is valid");
        self.timer.get().into_iter().for_each(set);
    }
}

impl Drop for Shared {
    /// Lets the timer thread end.
    fn drop(&mut self) {
        self.set_timer(0);
    }
}

/// The next tick, as seen at the host time `now`.
struct Plan {
    now: u64,
    /// The guest's clock then.
    clock_ns: u64,
    alarm_ns: Option<u64>,
    /// The host times of the alarm, of the next tick of either kind, and of the next look for one.
    alarm_at: u64,
    tick_at: u64,
    look_at: u64,
}

impl HostEvents {
    /// Starts the timer thread, which ends with the machine.
    pub fn start_timer(self: &Arc<Self>) {
        crate::os::kick::install_handler().expect("the signal is valid");
        let timer =
            TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC).expect("a descriptor for the timer");
        let (events, timer) = (Arc::downgrade(self), self.timing.timer.get_or_init(|| timer.into()).clone());
        let thread = std::thread::Builder::new().name("timer".into());
        thread.spawn(move || run(&events, &timer)).expect("a thread for the timer");
    }

    /// Whether the guest gets no periodic ticks while it waits.
    pub fn is_tickless(&self) -> bool {
        self.safepoints.is_tickless()
    }

    /// vCPU thread: such a guest gets them again from this host time on; `u64::MAX`: never.
    pub fn want_tick(&self, at_ns: u64) {
        self.timing.tick_wanted_ns.store(at_ns, SeqCst);
    }

    /// vCPU thread: whether the guest is about to read its time record at `at`, which may be old.
    pub fn wants_time(&self, at: ExecutionPoint) -> bool {
        self.safepoints.reads_old_time(at.polls)
    }

    /// vCPU thread: the time record is being updated. Its age is watched only from an update that the guest `asked`
    /// for, so a guest that does not read the time costs the timer thread nothing.
    pub fn time_given(&self, asked: bool) {
        self.timing.time_given_ns.store(self.now_ns(), SeqCst);
        match (self.timing.watches_time.load(SeqCst), asked) {
            (true, false) => {}
            (false, false) => self.safepoints.mark_time(true),
            (_, true) => {
                let mut state = self.state();
                self.safepoints.mark_time(false);
                self.timing.has_marked_time.store(false, SeqCst);
                if !self.timing.watches_time.swap(true, SeqCst) {
                    self.move_timer(&mut state, 0);
                }
            }
        }
    }

    /// vCPU thread: sets the timer if it would miss the guest's alarm.
    pub(super) fn look_at_alarm(&self) {
        let Some(alarm_ns) = self.safepoints.alarm_ns() else { return };
        if self.timing.alarm_seen_ns.swap(alarm_ns, SeqCst) != alarm_ns
            && alarm_ns < self.timing.wakes_at_ns.load(SeqCst)
        {
            self.move_timer(&mut self.state(), 0);
        }
    }

    /// vCPU thread: the guest begins to wait. The timer stays if the wait would end before it, were it like the last.
    ///
    /// Between the requests of a quick client, it is set for the time that the next one brings: so it need not be moved
    /// out of the wait, and back after it.
    pub(super) fn time_wait(&self, state: &mut State) {
        state.ticks.last_run_ns = self.now_ns() - state.ticks.woken_at;
        let Ticks { last_wait_ns, short_wait_ns, .. } = state.ticks;
        if self.timing.watches_time.load(SeqCst) && last_wait_ns.min(2 * short_wait_ns) < 2 * RECENT_NS {
            let plan = self.plan(state);
            self.set_timer(state, &plan, plan.look_at.min(plan.now + short_wait_ns + RECENT_NS));
        } else {
            self.move_timer(state, last_wait_ns.saturating_mul(3) / 2);
        }
    }

    /// vCPU thread: the guest has waited so long, and is about to get an event, and with that the time.
    pub(super) fn time_waking(&self, state: &mut State, waited_ns: u64) {
        state.ticks.note_wait(waited_ns, self.now_ns());
        self.timing.time_given_ns.store(state.ticks.woken_at, SeqCst);
        if self.timing.has_marked_time.load(SeqCst) {
            self.timing.watches_time.store(false, SeqCst);
        }
        self.move_timer(state, (state.ticks.last_run_ns * 3 / 2).min(RECENT_NS * 3 / 4));
    }

    /// Wakes the timer thread.
    pub(super) fn reprogram(&self, state: &mut State) {
        state.ticks.timer_at = 0;
        self.timing.set_timer(0);
    }

    /// Sets the timer to the next look if it would be too late, or would expire in vain within `soon_ns`.
    fn move_timer(&self, state: &mut State, soon_ns: u64) {
        let plan = self.plan(state);
        let watches = self.timing.watches_time.load(SeqCst) && !state.idle;
        let old_at = if watches { self.timing.time_given_ns.load(SeqCst) + RECENT_NS } else { u64::MAX };
        let (wanted, set) = (plan.look_at.min(old_at), state.ticks.timer_at);
        let is_in_vain = soon_ns > 0 && set < plan.now.saturating_add(soon_ns) && set < wanted.saturating_sub(SLACK_NS);
        let at = if wanted < set.saturating_sub(SLACK_NS) || is_in_vain { wanted } else { set };
        self.set_timer(state, &plan, at);
    }

    fn set_timer(&self, state: &mut State, plan: &Plan, at: u64) {
        let delay_ns = at.saturating_sub(plan.now);
        self.timing.wakes_at_ns.store(plan.clock_ns.saturating_add(delay_ns), SeqCst);
        if std::mem::replace(&mut state.ticks.timer_at, at) != at {
            self.timing.set_timer(delay_ns);
        }
    }

    /// [`set_timer`](Self::set_timer) must follow under the same lock, unless a tick is due.
    fn plan(&self, state: &mut State) -> Plan {
        // From here on, the vCPU thread reports every new alarm.
        self.timing.wakes_at_ns.store(u64::MAX, SeqCst);
        let alarm_ns = self.safepoints.alarm_ns().filter(|_| !state.paused);
        let (clock_ns, now) = (self.guest_ns(), self.now_ns());
        let alarm_at = alarm_ns.map_or(u64::MAX, |alarm_ns| state.ticks.alarm(alarm_ns, clock_ns, now));
        let dozes = alarm_ns.is_some() && state.idle;
        // While the guest's clock catches up, `alarm_at` is too late.
        let rests = dozes
            && self.is_tickless()
            && !self.clock.lock().expect("no thread panics while it holds this lock").is_behind()
            && self.wall_offset_ns().abs_diff(state.ticks.wall_offset_ns) < CLOCK_STEP_NS;
        // The timer of a paused machine is off, and starts a new period when the machine resumes.
        let periodic_at = state.ticks.periodic(if state.paused { 0 } else { state.period_ns }, dozes, now);
        let (earliest, check_at) = match rests {
            true => (self.timing.tick_wanted_ns.load(SeqCst), (now + 1).next_multiple_of(CLOCK_CHECK_NS)),
            false => (0, u64::MAX),
        };
        let tick_at = periodic_at.max(earliest).min(alarm_at);
        Plan { now, clock_ns, alarm_ns, alarm_at, tick_at, look_at: tick_at.min(check_at) }
    }

    fn wall_offset_ns(&self) -> u64 {
        let (clock_ns, wall_ns) = self.clocks_ns();
        wall_ns.wrapping_sub(clock_ns)
    }

    /// Marks the time record when it is nearly old. Returns the host time of the next look. The watch ends only one look
    /// after that, so a guest that keeps reading the time need not set the timer for each update.
    fn watch_time(&self, state: &State, now: u64) -> u64 {
        if !self.timing.watches_time.load(SeqCst) || state.idle {
            return u64::MAX;
        }
        if self.timing.has_marked_time.load(SeqCst) {
            self.timing.watches_time.store(false, SeqCst);
            return u64::MAX;
        }
        let old_at = self.timing.time_given_ns.load(SeqCst) + RECENT_NS;
        if now + RECENT_NS / 2 < old_at {
            return old_at;
        }
        self.safepoints.mark_time(true);
        self.timing.has_marked_time.store(true, SeqCst);
        now + RECENT_NS
    }

    /// Interrupts a guest that has not stopped for its events in time. Returns the host time of the next look.
    fn watch_delay(&self, state: &mut State, now: u64) -> u64 {
        let Some(thread) = self.guest_thread.get().filter(|_| !state.idle) else { return u64::MAX };
        state.delay = match state.delay {
            Delay::Asked => thread.used_ns().map_or(Delay::None, Delay::Since),
            Delay::Since(ns) if thread.used_ns().is_some_and(|used| used.saturating_sub(ns) >= OVERDUE_NS) => {
                Delay::Overdue
            }
            unchanged => unchanged,
        };
        match state.delay {
            Delay::Overdue => {
                thread.kick();
                now + KICK_EVERY_NS
            }
            Delay::Since(_) if state.period_ns == 0 => now + LOOK_EVERY_NS,
            Delay::None | Delay::Asked | Delay::Since(_) => u64::MAX,
        }
    }
}

/// When ticks are due, in host time.
#[derive(Default)]
pub(super) struct Ticks {
    /// 0: none.
    period_ns: u64,
    next_ns: u64,
    last_ns: u64,
    dozed: bool,
    /// The guest's processor time at the last periodic tick.
    used_ns: u64,
    /// The alarm that has gone off last, on the guest's clock.
    rung_ns: u64,
    /// The host time of that.
    rung_at_ns: u64,
    /// The wall clock less the guest's clock, at the last tick.
    wall_offset_ns: u64,
    /// When the timer thread wakes.
    timer_at: u64,
    /// The length of the guest's last wait.
    last_wait_ns: u64,
    /// Nearly all of its recent waits were longer than this.
    short_wait_ns: u64,
    /// When its last wait ended, and for how long it ran before the next one.
    woken_at: u64,
    last_run_ns: u64,
}

impl Ticks {
    fn note_wait(&mut self, waited_ns: u64, now: u64) {
        let short_ns = self.short_wait_ns.min(RECENT_NS * 2);
        self.short_wait_ns =
            if waited_ns < short_ns { short_ns * 7 / 8 } else { short_ns + (waited_ns - short_ns) / 32 };
        (self.last_wait_ns, self.woken_at) = (waited_ns, now);
    }

    /// The time of the next periodic tick. Ticks that the guest could not take in time count as one, as with the real
    /// chip. A guest that `dozes` has an alarm, and waits.
    fn periodic(&mut self, period_ns: u64, dozes: bool, now: u64) -> u64 {
        if period_ns != self.period_ns || self.dozed && !dozes && self.next_ns <= now {
            (self.period_ns, self.next_ns) = (period_ns, now + period_ns);
        }
        self.dozed = dozes;
        match period_ns {
            0 => u64::MAX,
            _ if dozes => self.last_ns + DOZE_NS,
            _ => self.next_ns,
        }
    }

    /// Whether the periodic tick that is due must be left out, for a guest with an alarm that has used `used_ns`.
    ///
    /// On a busy host, an idle guest may still be handling one tick when the next is due. It would never doze again,
    /// and its ticks would add to the load that starves it.
    fn skips(&mut self, used_ns: u64, now: u64) -> bool {
        let is_starved = used_ns.abs_diff(self.used_ns) < self.period_ns / STARVED_DIVISOR;
        let skips = is_starved && now < self.last_ns + DOZE_NS;
        if skips {
            // No later: the guest may run again at any time, and set its alarm without an exit.
            self.next_ns = now + self.period_ns;
        } else {
            self.used_ns = used_ns;
        }
        skips
    }

    /// The time of an alarm, when the guest's clock shows `clock_ns`.
    fn alarm(&self, alarm_ns: u64, clock_ns: u64, now: u64) -> u64 {
        let at = now.saturating_add(alarm_ns.saturating_sub(clock_ns)).max(self.rung_at_ns + ALARM_GAP_NS);
        if alarm_ns == self.rung_ns { u64::MAX } else { at }
    }

    fn ticked(&mut self, now: u64) {
        self.last_ns = now;
        if self.next_ns <= now {
            self.next_ns =
                Some(self.next_ns + self.period_ns).filter(|&next| next > now).unwrap_or(now + self.period_ns);
        }
    }
}

/// Runs until the machine has ended or is gone.
fn run(events: &Weak<HostEvents>, timer: &TimerFd) {
    set_realtime_priority();
    confine_thread(ThreadKind::Timer);
    while events.upgrade().is_some_and(|events| look(&events)) {
        timer.wait().expect("the timer is open");
    }
}

/// Does what is due, and sets the timer. Returns false if the machine has ended.
fn look(events: &HostEvents) -> bool {
    loop {
        let mut state = events.state();
        if state.ended {
            return false;
        }
        let plan @ Plan { now, alarm_ns, .. } = events.plan(&mut state);
        if now < plan.tick_at {
            let at = plan.look_at.min(events.watch_time(&state, now)).min(events.watch_delay(&mut state, now));
            // It has expired, whatever it was set to.
            state.ticks.timer_at = 0;
            events.set_timer(&mut state, &plan, at);
            return true;
        }
        let ticks = &mut state.ticks;
        if let Some(alarm_ns) = alarm_ns.filter(|_| plan.alarm_at <= now) {
            (ticks.rung_ns, ticks.rung_at_ns) = (alarm_ns, now);
        } else if alarm_ns.is_some() && events.used_ns().is_some_and(|used_ns| ticks.skips(used_ns, now)) {
            continue;
        }
        ticks.ticked(now);
        ticks.wall_offset_ns = events.wall_offset_ns();
        drop(state);
        events.raise(|state| state.due.tick = true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::memory;
    use crate::machine::safepoint::Safepoints;
    use lockstep_abi::safepoint::{ALARM_NS, TICKLESS, TICKLESS_MAGIC};
    use vm_memory::{Bytes, GuestAddress};

    const PERIOD_NS: u64 = 10_000_000;

    /// The periodic ticks in a second of a guest that is never idle, and gets this share of a processor.
    fn ticks_in_a_second(percent: u64) -> usize {
        let mut ticks = Ticks { period_ns: PERIOD_NS, ..Ticks::default() };
        let gets_tick = |now: &u64| {
            let skips = ticks.skips(now * percent / 100, *now);
            if !skips {
                ticks.ticked(*now);
            }
            !skips
        };
        (1..=100).map(|period| period * PERIOD_NS).filter(gets_tick).count()
    }

    #[test]
    fn a_guest_gets_fewer_ticks_the_less_it_can_compute() {
        assert_eq!([100, 25, 20, 5, 1, 0].map(ticks_in_a_second), [100, 100, 50, 20, 10, 10]);
    }

    #[test]
    fn a_starved_guest_with_an_alarm_gets_the_ticks_of_an_idle_one() {
        const PAGE: u64 = 4096;
        let memory = memory::map(memory::MIN).unwrap();
        let safepoints = Safepoints::new(memory.clone());
        assert!(safepoints.set_page(PAGE, 0));
        memory.write_obj(u64::MAX, GuestAddress(PAGE + ALARM_NS)).unwrap();
        let events = HostEvents::new(safepoints, 0, 0);
        let mut ticks = 0;
        while ticks < 5 {
            ticks += u64::from(events.take_due(PERIOD_NS).tick);
            std::thread::sleep(Duration::from_nanos(PERIOD_NS));
        }
        let earned = events.now_ns() / DOZE_NS + events.used_ns().unwrap() / (PERIOD_NS / STARVED_DIVISOR);
        assert!(ticks <= earned, "{ticks} ticks instead of {earned}");
        events.end();
    }

    #[test]
    fn a_tickless_guest_that_waits_gets_only_its_alarm_and_the_ticks_that_the_host_wants() {
        const PAGE: u64 = 4096;
        let memory = memory::map(memory::MIN).unwrap();
        let safepoints = Safepoints::new(memory.clone());
        assert!(safepoints.set_page(PAGE, 0));
        memory.write_obj(TICKLESS_MAGIC, GuestAddress(PAGE + TICKLESS)).unwrap();
        let events = HostEvents::new(safepoints, 0, 0);
        let next_tick_at = |alarm_ns: u64, wanted_ns| {
            memory.write_obj(alarm_ns, GuestAddress(PAGE + ALARM_NS)).unwrap();
            events.take_due(PERIOD_NS);
            events.want_tick(wanted_ns);
            let mut state = events.state();
            state.idle = true;
            let tick_at = events.plan(&mut state).tick_at;
            state.idle = false;
            tick_at
        };
        next_tick_at(u64::MAX, 0);
        events.wait(false, false);
        const HOUR_NS: u64 = 3_600_000_000_000;
        assert!(next_tick_at(u64::MAX, u64::MAX) > 1000 * HOUR_NS);
        assert_eq!(next_tick_at(u64::MAX, HOUR_NS), HOUR_NS);
        assert!((HOUR_NS..2 * HOUR_NS).contains(&next_tick_at(HOUR_NS, u64::MAX)));
        events.state().ticks.wall_offset_ns += 1_000_000_000;
        assert!(next_tick_at(u64::MAX, u64::MAX) < HOUR_NS, "after a step of the wall clock");
        events.end();
    }
}
