//! What a connection does with a segment (RFC 9293, section 3.10.7, with the checks of RFC 5961).

use super::connection::{Connection, Context, Recovery, State};
use super::segment::{Segment, position};
use super::timers::{ACK_DELAY_NS, TIME_WAIT_NS, Timer};
use crate::{Device, Error, MILLISECOND, SECOND};

/// How long a segment can be in the network (RFC 9293).
const MAX_SEGMENT_LIFETIME_NS: u64 = 120 * SECOND;
/// How far timestamps advance in that time. The fastest count microseconds, as Linux can.
const MAX_STAMP_AGE: u32 = (MAX_SEGMENT_LIFETIME_NS / 1000) as u32;
/// The time between answers to invalid segments without data. Two confused ends would otherwise answer each other for
/// ever.
const QUIET_NS: u64 = 500 * MILLISECOND;

/// What the stack must do after a segment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Nothing,
    /// Answer as if there were no connection.
    Refuse,
    /// Reset the connection.
    Abort,
    /// The connection has ended with this error.
    Failed(Error),
}

/// Whether one timestamp is before another.
pub(super) fn is_before(first: u32, second: u32) -> bool {
    (first.wrapping_sub(second) as i32) < 0
}

impl Connection {
    pub(super) fn receive(&mut self, segment: &Segment, data: &[u8], context: Context) -> Verdict {
        if self.state == State::SynSent {
            return self.receive_first(segment, context);
        }
        let now = context.now;
        let next = self.receiver.next as i64;
        let mut start = position(segment.seq, self.peer_first, self.receiver.next);
        if segment.reset {
            return self.receive_reset(start, now);
        }
        if segment.syn.is_some() {
            match (self.state, start, segment.ack) {
                (State::SynReceived, 0, None) => self.owed.syn = true,
                // Both ends have connected at the same time.
                (State::SynReceived, 0, Some(_)) => start = 1,
                (_, 0, Some(_)) => self.acknowledge_now(),
                _ => self.challenge(now),
            }
            if start != 1 || self.state != State::SynReceived {
                return Verdict::Nothing;
            }
        }
        let Some(ack) = segment.ack else { return Verdict::Nothing };
        let stamps = segment.stamps.filter(|_| self.timestamps);
        let is_old = stamps.is_some_and(|stamps| self.is_old_duplicate(stamps.value, now));
        let length = data.len() as i64 + i64::from(segment.fin);
        let is_behind = if length == 0 { start < next } else { start + length <= next };
        if is_old || is_behind || start > self.receiver.window_end.max(self.receiver.next) as i64 {
            if length == 0 {
                self.challenge(now);
            } else {
                self.receiver.duplicate = (is_behind && start > 0).then(|| start as u64..(start + length) as u64);
                self.acknowledge_now();
            }
            return Verdict::Nothing;
        }
        let ack = position(ack, self.first, self.acked);
        if self.state == State::SynReceived && ack != 1 {
            return Verdict::Refuse;
        }
        if ack > self.sent as i64 || ack < (self.acked as i64 - 2 * super::MAX_BUFFER as i64).max(1) {
            self.challenge(now);
            return Verdict::Nothing;
        }
        if let Some(stamps) = stamps.filter(|_| start <= self.told as i64) {
            self.recent = (stamps.value, now);
        }
        self.heard_ns = now;
        self.end_check();
        if self.state == State::SynReceived {
            self.establish(now);
        }
        let same_window = self.follow_window(segment, start, ack as u64);
        self.receive_ack(segment, ack as u64, same_window && length == 0, context);
        if length == 0 || self.state == State::Closed {
            return Verdict::Nothing;
        }
        if (context.orphan || self.read_closed && self.write_closed) && start + data.len() as i64 > next {
            // Nothing will read these data.
            return Verdict::Abort;
        }
        self.follow_urgent(segment, start);
        self.receive_data(start, data, segment.fin, context);
        Verdict::Nothing
    }

    /// Whether a segment with this timestamp was overtaken by one that has arrived (PAWS). RFC 7323 believes that for 24
    /// days, which silences a connection whose peer's clock has advanced by 25 days more than ours, as in a pause.
    fn is_old_duplicate(&self, stamp: u32, now: u64) -> bool {
        let (recent, since) = self.recent;
        (1..=MAX_STAMP_AGE).contains(&recent.wrapping_sub(stamp)) && now - since < MAX_SEGMENT_LIFETIME_NS
    }

    /// Takes the answer to our SYN.
    fn receive_first(&mut self, segment: &Segment, context: Context) -> Verdict {
        match (segment.ack.map(|ack| position(ack, self.first, 0)), segment.syn) {
            (Some(1), _) if segment.reset => return Verdict::Failed(Error::Refused),
            (Some(1), Some(offer)) => {
                self.agree(segment.seq, offer, segment.stamps, context.now);
                self.establish(context.now);
                self.follow_window(segment, 0, 1);
                self.acknowledge_now();
            }
            (None, Some(offer)) => {
                self.agree(segment.seq, offer, segment.stamps, context.now);
                self.owed.syn = true;
            }
            (Some(1) | None, None) => {}
            (Some(_), _) => return Verdict::Refuse,
        }
        Verdict::Nothing
    }

    fn establish(&mut self, now: u64) {
        // After a repeated SYN it is unknown which one was answered. A cookie has no time at all.
        if self.backoff == 0 && self.timer.is_some() {
            self.round_trip.sample((now - self.probed_ns).min(self.round_trip.timeout(0)));
        }
        (self.acked, self.backoff, self.unanswered, self.timer, self.owed.syn) = (1, 0, 0, None, false);
        self.heard_ns = now;
        self.enter(if self.write_closed { State::FinWait1 } else { State::Established });
    }

    fn receive_reset(&mut self, start: i64, now: u64) -> Verdict {
        let next = self.receiver.next as i64;
        // Some peers give a reset after their FIN the number of the FIN.
        if start != next && start != self.told as i64 && !(self.receiver.has_ended() && start == next - 1) {
            if (next..self.receiver.window_end as i64).contains(&start) {
                self.challenge(now);
            }
            return Verdict::Nothing;
        }
        match self.state {
            State::SynReceived => Verdict::Failed(Error::Refused),
            State::CloseWait => Verdict::Failed(Error::BrokenPipe),
            State::TimeWait => {
                self.end();
                Verdict::Nothing
            }
            _ => Verdict::Failed(Error::Reset),
        }
    }

    /// Answers a segment that does not fit, so that a true peer learns our state.
    fn challenge(&mut self, now: u64) {
        if now >= self.quiet_until {
            self.quiet_until = now + QUIET_NS;
            self.acknowledge_now();
        }
    }

    pub(super) fn acknowledge_now(&mut self) {
        self.owed.acks = self.owed.acks.max(1);
    }

    /// Notes the peer's window, unless a newer segment has told it. Returns whether it ends where it did.
    fn follow_window(&mut self, segment: &Segment, start: i64, ack: u64) -> bool {
        let before = self.window_end;
        if ack > self.acked || ack == self.acked && start >= self.window_told_at {
            let scale = self.peer_scale.filter(|_| segment.syn.is_none()).unwrap_or(0);
            (self.window_end, self.window_told_at) = (ack + (u64::from(segment.window) << scale), start);
        }
        before == self.window_end
    }

    /// `bare`: the segment has no other purpose than to acknowledge.
    fn receive_ack(&mut self, segment: &Segment, ack: u64, bare: bool, context: Context) {
        let Context { now, options, .. } = context;
        if self.acked == self.sent || self.window_end <= self.acked {
            // The peer answers probes. It just has no room.
            self.unanswered = 0;
        }
        if self.acked == self.sent {
            return;
        }
        let least = self.round_trip.least.unwrap_or(0);
        let newly = ack.saturating_sub(self.acked);
        self.flight.acknowledge(ack, now, least);
        self.queue.remove(newly as usize);
        self.acked += newly;
        for (start, end) in segment.sacks.into_iter().flatten().filter(|_| self.sack) {
            let [start, end] = [start, end].map(|seq| position(seq, self.first, self.acked));
            if self.acked as i64 <= start && start < end && end <= self.sent as i64 {
                self.flight.select(start as u64..end as u64, now, least);
            }
        }
        let echo = segment.stamps.filter(|_| self.timestamps && newly > 0).map(|stamps| stamps.echo);
        let echoed = echo.map(|echo| u64::from(self.stamp(now).wrapping_sub(echo)) * MILLISECOND);
        // A round trip above the time-out has really been a pause of this machine, or else the timer would have fired.
        // With echoed timestamps, the backoff lets the samples follow a path that has become much slower.
        let sample = self.flight.sample.take().or(echoed);
        if let Some(sample) = sample.filter(|&sample| sample <= self.round_trip.timeout(self.backoff)) {
            self.round_trip.sample(sample);
        }
        if newly > 0 {
            self.progress(newly, echo, context);
        } else if bare && !self.sack && ack == self.acked {
            self.duplicates += 1;
            if self.duplicates == 3 && self.recovery.is_none() {
                self.flight.lose_first(self.segment);
                self.begin_recovery(context);
            }
        }
        let overtaken = self.detect_losses(context);
        if newly > 0 || overtaken.is_some() || matches!(self.timer, Some((Timer::Reorder, _))) {
            self.restart_timer(now, overtaken);
        }
        if self.write_closed && self.acked > self.written {
            match self.state {
                State::FinWait1 => self.enter(State::FinWait2),
                State::Closing => self.time_wait(now),
                State::LastAck => self.end(),
                _ => {}
            }
        }
        if self.starved && self.has_room(options, context.short) {
            (self.starved, self.news) = (false, true);
        }
    }

    /// Follows an acknowledgement of `newly` more bytes, which echoes this timestamp.
    fn progress(&mut self, newly: u64, echo: Option<u32>, context: Context) {
        let algorithm = context.options.algorithm;
        (self.backoff, self.unanswered, self.soft_error) = (0, 0, None);
        self.duplicates = self.duplicates.saturating_sub(newly.div_ceil(self.segment));
        if let Some((_, stamp)) = self.tail_probe.take_if(|(end, _)| self.acked >= *end)
            && self.recovery.is_none()
            && echo.is_some_and(|echo| !is_before(echo, stamp))
        {
            // The probe has repaired a loss.
            self.congestion.reduce(algorithm, self.segment);
        }
        if let Some(recovery) = &mut self.recovery {
            let needless = match (recovery.repeated_stamp, echo) {
                (Some(stamp), Some(echo)) => is_before(echo, stamp),
                (stamp, _) => stamp.is_none(),
            };
            if let Some(before) = recovery.before.take().filter(|_| needless) {
                // The first transmission has arrived: it was late, or this machine has stood still.
                self.flight.reorders |= !recovery.timed_out;
                self.flight.forgive();
                (self.congestion, self.recovery) = (before, None);
            } else if self.acked >= recovery.end {
                (self.recovery, self.duplicates) = (None, 0);
            } else if !recovery.timed_out {
                if !self.sack {
                    self.flight.lose_first(self.segment);
                    self.owed.repeat = true;
                }
                return;
            }
        }
        if self.acked - newly < self.limited_until {
            self.congestion.grow(algorithm, newly, self.segment, context.now, self.round_trip.least.unwrap_or(0));
        }
    }

    /// Marks what is lost. Returns when overtaken data will count as lost, if there are any.
    pub(super) fn detect_losses(&mut self, context: Context) -> Option<u64> {
        if !self.sack || self.flight.arrived() == 0 && self.recovery.is_none() {
            return None;
        }
        let certain = !self.flight.reorders && (self.recovery.is_some() || self.flight.arrived() >= 3 * self.segment);
        let tolerance = if certain { 0 } else { self.round_trip.least.unwrap_or(0) / 4 };
        let again = self.flight.detect_losses(context.now, tolerance);
        if self.flight.lost() > 0 && self.recovery.is_none() {
            self.begin_recovery(context);
        }
        again
    }

    pub(super) fn begin_recovery(&mut self, context: Context) {
        self.recovery =
            Some(Recovery { end: self.sent, timed_out: false, before: Some(self.congestion), repeated_stamp: None });
        self.congestion.reduce(context.options.algorithm, self.segment);
        (self.owed.repeat, self.tail_probe) = (true, None);
    }

    fn receive_data(&mut self, start: i64, data: &[u8], fin: bool, context: Context) {
        if self.receiver.has_ended() {
            return self.acknowledge_now();
        }
        let (before, runs) = (self.receiver.next, self.receiver.runs());
        self.receiver.take(start, data, fin, context.short);
        let taken = self.receiver.next - before;
        self.news |= taken > 0;
        if taken == 0 && !self.sack {
            // Such a peer counts the duplicates.
            self.owed.acks = self.owed.acks.saturating_add(1);
        } else if taken != data.len() as u64
            || fin
            || runs > 0
            || self.device == Device::Loopback
            || self.receiver.next - self.told > u64::from(self.own_max_segment.min(self.peer_max_segment))
            || self.receiver.window() < self.segment
        {
            self.acknowledge_now();
        } else {
            self.ack_due = self.ack_due.min(context.now + ACK_DELAY_NS);
        }
        if self.receiver.has_ended() {
            match self.state {
                State::Established => self.enter(State::CloseWait),
                State::FinWait1 => self.enter(State::Closing),
                _ => self.time_wait(context.now),
            }
        }
    }

    fn time_wait(&mut self, now: u64) {
        self.enter(State::TimeWait);
        self.timer = Some((Timer::End, now + TIME_WAIT_NS));
    }

    /// Whether this SYN cannot be an old one of the connection, so that it may begin a new one (RFC 6191).
    pub(super) fn yields_to(&self, segment: &Segment) -> bool {
        let newer_stamp =
            segment.stamps.is_some_and(|stamps| self.timestamps && is_before(self.recent.0, stamps.value));
        let newer =
            newer_stamp || position(segment.seq, self.peer_first, self.receiver.next) >= self.receiver.next as i64;
        // Loopback has no old segments, and can reuse a port before the clock advances either number.
        let is_new = newer || self.device == Device::Loopback;
        self.state == State::TimeWait && segment.syn.is_some() && segment.ack.is_none() && is_new
    }
}
