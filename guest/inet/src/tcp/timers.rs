//! A connection's timers.

use super::connection::{Connection, Context, State};
use super::input::Verdict;
use super::round_trip::MIN_MARGIN_NS;
use crate::{Error, MILLISECOND, NEVER, SECOND};

/// How long an acknowledgement waits for an answer to travel with.
pub(super) const ACK_DELAY_NS: u64 = 10 * MILLISECOND;
/// How long a segment that is not full waits for announced data.
pub(super) const CORK_NS: u64 = 200 * MILLISECOND;
pub(super) const TIME_WAIT_NS: u64 = 60 * SECOND;
/// Unanswered attempts after which a connection ends: about 15 minutes; 100 s if it is closed; a minute if it is half
/// open.
const RETRIES: u8 = 15;
const ORPHAN_RETRIES: u8 = 8;
const SYN_ACK_RETRIES: u8 = 5;
/// Probes after which a closed connection ends, if its peer answers but never reads: about 5 minutes.
const ORPHAN_PROBES: u8 = 10;
/// The most doublings of the time-out while a member pauses, so that the connection goes on soon after it.
const PAUSE_BACKOFF: u8 = 2;

/// Only one of these runs at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timer {
    Retransmit,
    /// Repeats the last segment, so that a loss at the end is noticed before the time-out.
    Tail,
    /// Data were overtaken, and may be lost or late.
    Reorder,
    /// Asks a peer without room for its window.
    Persist,
    Cork,
    /// Ends TIME-WAIT.
    End,
}

impl Connection {
    /// Sets the timer for the data in flight, after progress. `overtaken`: when some of them count as lost.
    pub(super) fn restart_timer(&mut self, now: u64, overtaken: Option<u64>) {
        let timeout = self.round_trip.timeout(self.backoff);
        // The peer may delay the acknowledgement of a single segment.
        let margin = if self.sent - self.acked <= self.segment { MIN_MARGIN_NS } else { ACK_DELAY_NS };
        let tail = 2 * self.round_trip.smoothed + margin;
        let probes =
            self.sack && self.recovery.is_none() && self.tail_probe.is_none() && self.round_trip.least.is_some();
        self.timer = match overtaken {
            _ if self.acked == self.sent => None,
            Some(due) => Some((Timer::Reorder, due)),
            None if probes && tail < timeout => Some((Timer::Tail, now + tail)),
            None => Some((Timer::Retransmit, now + timeout)),
        };
    }

    /// Repeats everything that is not acknowledged. This is no congestion, so the window stays.
    pub(super) fn resume(&mut self, context: Context) {
        let now = context.now;
        (self.backoff, self.unanswered) = (0, 0);
        if self.state.is_opening() {
            (self.owed.syn, self.timer, self.probed_ns) = (true, None, now);
            return;
        }
        self.acknowledge_now();
        if self.acked < self.sent {
            self.flight.lose_all();
            self.owed.repeat = true;
            self.timer = Some((Timer::Retransmit, now + self.round_trip.timeout(0)));
        } else if let Some((Timer::Persist, due)) = &mut self.timer {
            *due = now;
        } else if context.options.keep_alive {
            // The acknowledgement counts as a probe: the peer may have lost the connection.
            (self.unanswered, self.probed_ns) = (1, now);
        }
    }

    /// When a silent peer is probed, or given up by a closed socket.
    fn silence_deadline(&self, context: Context) -> u64 {
        let options = context.options;
        match self.state {
            State::FinWait2 if context.orphan => self.heard_ns + u64::from(options.fin_timeout_s) * SECOND,
            // While there are data to send, their timer watches the peer.
            _ if !options.keep_alive || self.timer.is_some() || self.state.is_opening() || self.state.is_over() => {
                NEVER
            }
            _ if self.unanswered == 0 => self.heard_ns + u64::from(options.keep_idle_s) * SECOND,
            _ => self.probed_ns + u64::from(options.keep_interval_s) * SECOND,
        }
    }

    pub(super) fn deadline(&self, context: Context) -> u64 {
        let timer = self.timer.map_or(NEVER, |(_, time)| time);
        timer.min(self.ack_due).min(self.silence_deadline(context)).min(self.check_deadline())
    }

    /// Runs the timers that have expired.
    pub(super) fn expire(&mut self, context: Context) -> Verdict {
        let now = context.now;
        if self.ack_due <= now {
            self.ack_due = NEVER;
            self.acknowledge_now();
        }
        self.continue_check(now);
        if self.silence_deadline(context) <= now {
            return self.keep_alive(context);
        }
        let Some((timer, _)) = self.timer.take_if(|(_, time)| *time <= now) else { return Verdict::Nothing };
        match timer {
            Timer::Retransmit | Timer::Persist => return self.time_out(timer, context),
            Timer::Tail => {
                self.owed.tail = true;
                self.timer = Some((Timer::Retransmit, now + self.round_trip.timeout(0)));
            }
            Timer::Reorder => {
                let overtaken = self.detect_losses(context);
                self.restart_timer(now, overtaken);
            }
            Timer::Cork => self.owed.push = true,
            Timer::End => self.end(),
        }
        Verdict::Nothing
    }

    fn keep_alive(&mut self, context: Context) -> Verdict {
        let Context { now, options, .. } = context;
        if self.state == State::FinWait2 && context.orphan {
            self.end();
            return Verdict::Nothing;
        }
        if self.excuse(now) {
            self.unanswered = 0;
        }
        let dead = match u64::from(options.user_timeout_ms) * MILLISECOND {
            0 => self.unanswered >= options.keep_count,
            timeout => self.unanswered > 0 && now - self.heard_ns >= timeout,
        };
        if dead {
            return Verdict::Failed(self.soft_error.unwrap_or(Error::TimedOut));
        }
        (self.owed.probe, self.unanswered, self.probed_ns) = (true, self.unanswered.saturating_add(1), now);
        Verdict::Nothing
    }

    fn time_out(&mut self, timer: Timer, context: Context) -> Verdict {
        let Context { now, options, orphan, .. } = context;
        let is_pause = self.excuse(now);
        if is_pause {
            (self.backoff, self.unanswered) = (self.backoff.min(PAUSE_BACKOFF), 0);
        }
        if self.backoff == 0 || is_pause {
            self.stuck_since = now;
        }
        let gives_up = match options.user_timeout_ms {
            0 => NEVER,
            _ if is_pause => NEVER,
            ms => self.stuck_since + u64::from(ms) * MILLISECOND,
        };
        let exhausted = match self.state {
            State::SynSent => self.unanswered >= options.syn_retries,
            State::SynReceived => self.unanswered >= SYN_ACK_RETRIES,
            _ if orphan => self.unanswered >= ORPHAN_RETRIES || self.backoff >= ORPHAN_PROBES,
            _ => gives_up == NEVER && self.unanswered >= RETRIES,
        };
        if exhausted || now >= gives_up {
            return Verdict::Failed(self.soft_error.unwrap_or(Error::TimedOut));
        }
        (self.backoff, self.unanswered) = (self.backoff.saturating_add(1), self.unanswered.saturating_add(1));
        self.timer = Some((timer, gives_up.min(now + self.round_trip.timeout(self.backoff))));
        if self.state.is_opening() {
            self.owed.syn = true;
        } else if timer == Timer::Persist {
            self.owed.probe = true;
        } else {
            if self.recovery.is_none() {
                self.begin_recovery(context);
            }
            if let Some(recovery) = &mut self.recovery {
                (recovery.end, recovery.timed_out) = (self.sent, true);
            }
            (self.congestion.window, self.duplicates, self.owed.repeat) = (self.segment, 0, true);
            self.flight.lose_all();
        }
        Verdict::Nothing
    }
}
