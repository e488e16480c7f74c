//! The timer thread: the guest's ticks and its alarm, the age of its time record, and the watch for a guest that does
//! not stop.
//!
//! Alarm and age are words in the safepoint page, of which a replay knows nothing: the alarm is an ordinary tick in the
//! log, and a read of an old time record an ordinary update of the clock.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{MutexGuard, Weak};
use std::time::Duration;

use lockstep_abi::time::RECENT_NS;

use super::{Delay, HostEvents, State};
use crate::machine::execution_point::ExecutionPoint;
use crate::os::clock::wall_clock_ns;
use lockstep_os::confinement::{ThreadKind, confine_thread};
use lockstep_os::priority::set_realtime_priority;

// All times are nanoseconds.

/// An event is overdue when the guest has used this much processor time since it was asked to stop. Time on the clock
/// would not do: on a busy host, every guest would be preempted.
const OVERDUE_NS: u64 = 5_000_000;
/// How often the thread looks at a guest without a timer that was asked to stop.
const LOOK_EVERY_NS: u64 = 10_000_000;
/// How often it interrupts a guest until that is preempted.
const KICK_EVERY_NS: u64 = 1_000_000;
/// How often it checks whether the machine still exists.
const LONGEST_REST_NS: u64 = 500_000_000;
/// The same while a tickless guest waits. It then also checks whether the host's clock was set.
const TICKLESS_REST_NS: u64 = 2_000_000_000;
/// Such a guest gets a tick when its clock has moved so far against the wall clock.
const DRIFT_NS: u64 = 100_000;
/// The time between two ticks of a starved guest that uses the alarm, and of a waiting one that is not tickless.
const DOZE_NS: u64 = 100_000_000;
/// A guest is starved until it has used this part of a period in processor time since its last periodic tick.
const STARVED_DIVISOR: u64 = 4;
/// The least time between two alarms, so that no guest keeps a real-time thread busy.
const ALARM_GAP_NS: u64 = 50_000;

/// What the vCPU thread and the timer thread share without a lock.
#[derive(Default)]
pub(super) struct Shared {
    /// The guest's clock at which the timer thread wakes by itself.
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

impl HostEvents {
    /// Whether the guest gets no periodic ticks while it waits.
    #[doc(hidden)]
    pub fn is_tickless(&self) -> bool {
        self.safepoints.is_tickless()
    }

    /// vCPU thread: such a guest gets them again from this host time on; `u64::MAX`: never.
    #[doc(hidden)]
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
                let state = self.state();
                self.safepoints.mark_time(false);
                self.timing.has_marked_time.store(false, SeqCst);
                if !self.timing.watches_time.swap(true, SeqCst) {
                    self.reprogram(state);
                }
            }
        }
    }

    /// vCPU thread: wakes the timer thread if it would miss the guest's alarm.
    pub(super) fn look_at_alarm(&self) {
        let Some(alarm_ns) = self.safepoints.alarm_ns() else { return };
        if self.timing.alarm_seen_ns.swap(alarm_ns, SeqCst) != alarm_ns
            && alarm_ns < self.timing.wakes_at_ns.load(SeqCst)
        {
            self.reprogram(self.state());
        }
    }

    /// Wakes the timer thread, after unlocking the state. It may displace this thread, and would then wait for the lock.
    pub(super) fn reprogram(&self, state: MutexGuard<'_, State>) {
        drop(state);
        self.reprogrammed.notify_all();
    }

    /// Marks the time record when it is nearly old. Returns the host time of the next look. The watch ends only one look
    /// after that, so a guest that keeps reading the time need not wake this thread for each update. For one that
    /// `dozes`, it ends at once.
    fn watch_time(&self, now: u64, dozes: bool) -> u64 {
        if !self.timing.watches_time.load(SeqCst) {
            return u64::MAX;
        }
        if dozes || self.timing.has_marked_time.load(SeqCst) {
            self.safepoints.mark_time(true);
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

    /// Begins that watch for a waiting guest that is about to get a tick, and with it the time. Most read that at once,
    /// which would cost an exit and a wake-up of this thread.
    fn expect_time_read(&self, now: u64) {
        self.timing.time_given_ns.store(now, SeqCst);
        self.safepoints.mark_time(false);
        self.timing.has_marked_time.store(false, SeqCst);
        self.timing.watches_time.store(true, SeqCst);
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
struct Ticks {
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
    /// While it dozes, a guest gets no periodic tick before this time.
    rests_until_ns: u64,
    /// The wall clock less the guest's clock, at the last tick.
    wall_offset_ns: u64,
    /// The last tick has woken a tickless guest from its doze, to which it is likely to return at once.
    is_brief: bool,
}

impl Ticks {
    /// The time of the next periodic tick. Ticks that the guest could not take in time count as one, as with the real
    /// chip.
    fn periodic(&mut self, state: &mut State, may_doze: bool, now: u64) -> u64 {
        // The timer of a paused machine is off, and starts a new period when the machine resumes.
        let period_ns = if state.paused { 0 } else { state.period_ns };
        if period_ns != self.period_ns || self.dozed && !state.dozes {
            (self.period_ns, self.next_ns) = (period_ns, now + period_ns);
        }
        state.dozes = may_doze && state.idle && period_ns > 0 && (self.next_ns <= now || self.is_brief);
        (self.dozed, self.is_brief) = (state.dozes, self.is_brief && !state.dozes && self.next_ns > now);
        match period_ns {
            0 => u64::MAX,
            _ if state.dozes => self.rests_until_ns.max(self.last_ns + DOZE_NS),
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
pub(super) fn run(events: &Weak<HostEvents>) {
    set_realtime_priority();
    confine_thread(ThreadKind::Timer);
    let mut ticks = Ticks::default();
    while let Some(events) = events.upgrade() {
        let mut state = events.state();
        if state.ended {
            return;
        }
        // From here on, the vCPU thread reports every new alarm.
        events.timing.wakes_at_ns.store(u64::MAX, SeqCst);
        let alarm_ns = events.safepoints.alarm_ns().filter(|_| !state.paused);
        let (clock_ns, now) = (events.guest_ns(), events.now_ns());
        let alarm_at = alarm_ns.map_or(u64::MAX, |alarm_ns| ticks.alarm(alarm_ns, clock_ns, now));
        let (is_tickless, wall_offset_ns) = (events.is_tickless(), wall_clock_ns().wrapping_sub(clock_ns));
        // The offset also changes while the guest's clock catches up, so that `alarm_at` is too late.
        let may_rest = is_tickless && wall_offset_ns.abs_diff(ticks.wall_offset_ns) < DRIFT_NS;
        ticks.rests_until_ns = if may_rest { events.timing.tick_wanted_ns.load(SeqCst) } else { 0 };
        // A guest that has not taken its tick yet is about to run.
        let may_doze = alarm_ns.is_some() && !(ticks.is_brief && state.due.tick);
        let tick_at = ticks.periodic(&mut state, may_doze, now).min(alarm_at);
        if tick_at <= now {
            if let Some(alarm_ns) = alarm_ns.filter(|_| alarm_at <= now) {
                (ticks.rung_ns, ticks.rung_at_ns) = (alarm_ns, now);
            } else if alarm_ns.is_some() && events.used_ns().is_some_and(|used_ns| ticks.skips(used_ns, now)) {
                continue;
            }
            ticks.ticked(now);
            (ticks.wall_offset_ns, ticks.is_brief) = (wall_offset_ns, std::mem::take(&mut state.dozes) && is_tickless);
            if ticks.is_brief {
                // Under the lock, so that the guest cannot run without the tick's time.
                state.due.tick = true;
                events.anything.store(true, SeqCst);
                events.expect_time_read(now);
                drop(state);
                events.raise(|_| ());
                continue;
            }
            drop(state);
            events.raise(|state| state.due.tick = true);
            continue;
        }
        let wakes_at = tick_at.min(events.watch_time(now, state.dozes)).min(events.watch_delay(&mut state, now));
        let rest_ns = (wakes_at - now).min(if state.dozes && is_tickless { TICKLESS_REST_NS } else { LONGEST_REST_NS });
        events.timing.wakes_at_ns.store(clock_ns.saturating_add(rest_ns), SeqCst);
        drop(events.reprogrammed.wait_timeout(state, Duration::from_nanos(rest_ns)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::memory;
    use crate::machine::safepoint::Safepoints;
    use lockstep_abi::safepoint::ALARM_NS;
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
}
