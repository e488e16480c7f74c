//! What a connection sends next.
//!
//! Small segments are not held back until earlier ones are acknowledged (Nagle). The stack is asked for its output only
//! when a program pauses, which joins small writes as well, and each wait for an acknowledgement would cost a round
//! trip to the backup.

use core::ops::Range;

use super::connection::{Connection, Context, State};
use super::receiver::SCALE;
use super::segment::{Offer, Segment, Stamps, sequence};
use super::timers::{CORK_NS, Timer};
use crate::{NEVER, statistics};

/// A segment to send, and its data as offsets in the connection's queue.
pub(super) type Output = (Segment, Range<usize>);

impl Connection {
    /// The next segment, which counts as sent. It has at most `burst` data bytes, or one segment's if that is more.
    pub(super) fn next_output(
        &mut self,
        burst: u64,
        context: Context,
        counters: &mut statistics::Tcp,
    ) -> Option<Output> {
        let before = self.repeated;
        let (segment, range) = self.choose_output(burst, context)?;
        let is_repeated = self.repeated != before || segment.syn.is_some() && self.backoff > 0;
        let counter = if is_repeated { &mut counters.retransmitted_segments } else { &mut counters.out_segments };
        *counter += (range.len() as u64).div_ceil(self.segment).max(1);
        Some((segment, range))
    }

    fn choose_output(&mut self, burst: u64, context: Context) -> Option<Output> {
        if self.state == State::Closed {
            return None;
        }
        if core::mem::take(&mut self.owed.syn) {
            self.timer.get_or_insert((Timer::Retransmit, context.now + self.round_trip.timeout(self.backoff)));
            return Some((self.syn(context), 0..0));
        }
        // SACK blocks go in segments of their own, so that the room for data is always the same.
        let reports = self.receiver.has_gap() || self.receiver.duplicate.is_some();
        if !(self.state.is_opening() || reports && self.owed.acks > 0) {
            // A card that divides a segment would copy its urgent pointer into each part.
            let burst = if self.urgent_end > self.acked { 0 } else { burst };
            let burst = (burst - burst % self.segment).max(self.segment);
            if let Some(range) = self.next_repeated(burst, context.now).or_else(|| self.next_new(burst, context)) {
                return Some(self.data(range, context));
            }
        }
        let probe = core::mem::take(&mut self.owed.probe);
        if self.owed.acks == 0 && !probe {
            return None;
        }
        let acks = self.owed.acks.saturating_sub(1);
        let mut segment = self.header(if probe { self.acked - 1 } else { self.acceptable() }, context);
        self.owed.acks = acks;
        let (first, sack) = (self.peer_first, self.sack);
        for (slot, block) in segment.sacks.iter_mut().zip(self.receiver.blocks()).filter(|_| sack) {
            *slot = Some((sequence(first, block.start), sequence(first, block.end)));
        }
        Some((segment, 0..0))
    }

    /// The position for a segment without data. The peer would drop one beyond its window.
    fn acceptable(&self) -> u64 {
        self.sent.min(self.window_end).max(self.acked)
    }

    /// The segment that resets the connection, unless the peer does not know of it.
    pub(super) fn reset(&self) -> Option<Segment> {
        let (seq, ack) = (sequence(self.first, self.acceptable()), sequence(self.peer_first, self.receiver.next));
        let known = self.state != State::SynSent && !self.state.is_over();
        known.then(|| Segment { seq, ack: Some(ack), reset: true, ..Segment::default() })
    }

    pub(super) fn syn(&mut self, context: Context) -> Segment {
        let room = self.receiver.room(context.options.receive_buffer, context.short);
        let window = room.min(context.options.window_clamp as usize).min(u16::MAX.into()) as u16;
        self.receiver.window_end = self.receiver.window_end.max(1 + u64::from(window));
        Segment {
            seq: self.first,
            ack: (self.state == State::SynReceived).then(|| sequence(self.peer_first, 1)),
            syn: Some(Offer {
                max_segment: Some(self.own_max_segment),
                scale: self.peer_scale.map(|_| SCALE),
                sack: self.sack,
                origin: self.origin.filter(|_| self.state == State::SynSent),
            }),
            window,
            stamps: self.stamps(context.now),
            ..Segment::default()
        }
    }

    fn stamps(&mut self, now: u64) -> Option<Stamps> {
        self.stamped = (self.stamp(now), now);
        self.timestamps.then_some(Stamps { value: self.stamped.0, echo: self.recent.0 })
    }

    /// The window that could be offered now.
    fn possible_window(&self, context: Context) -> u64 {
        let room = self.receiver.room(context.options.receive_buffer, context.short);
        // What was offered before the clamp is not taken back.
        let most = u64::from(context.options.window_clamp).max(self.receiver.window());
        self.receiver.possible_window(room, self.segment).min(most).min(u64::from(u16::MAX) << self.scale())
    }

    /// Tells the peer of the room that the program has made by reading, if that at least doubles the window.
    pub(super) fn offer_room(&mut self, context: Context) {
        let (window, receives) = (self.receiver.window(), !self.state.is_over() && !self.receiver.has_ended());
        if receives && self.possible_window(context) > 2 * window {
            self.acknowledge_now();
        }
    }

    /// A header at this position, which acknowledges everything.
    fn header(&mut self, position: u64, context: Context) -> Segment {
        let window = self.possible_window(context) >> self.scale();
        let next = self.receiver.next;
        self.receiver.window_end = self.receiver.window_end.max(next + (window << self.scale()));
        (self.told, self.owed.acks, self.ack_due) = (next, 0, NEVER);
        Segment {
            seq: sequence(self.first, position),
            ack: Some(sequence(self.peer_first, next)),
            window: window as u16,
            stamps: self.stamps(context.now),
            ..Segment::default()
        }
    }

    fn data(&mut self, range: Range<u64>, context: Context) -> Output {
        let header = self.header(range.start, context);
        let urgent = self.urgent_pointer(range.start);
        let segment = Segment { fin: range.end > self.written, push: range.end >= self.written, urgent, ..header };
        (segment, (range.start - self.acked) as usize..(range.end.min(self.written) - self.acked) as usize)
    }

    /// What the congestion window allows beyond what is in the network.
    fn congestion_room(&self) -> u64 {
        self.congestion.window.saturating_sub(self.flight.in_network().saturating_sub(self.duplicates * self.segment))
    }

    /// `wanted` bytes if they fit in `room`, or else the whole segments that do.
    fn fitting(&self, wanted: u64, room: u64) -> u64 {
        if wanted <= room { wanted } else { room - room % self.segment }
    }

    fn next_repeated(&mut self, burst: u64, now: u64) -> Option<Range<u64>> {
        let forced = core::mem::take(&mut self.owed.repeat);
        let range = if core::mem::take(&mut self.owed.tail) && self.acked < self.sent {
            self.tail_probe = Some((self.sent, self.stamp(now)));
            self.sent.saturating_sub(self.segment).max(self.acked)..self.sent
        } else {
            let lost = self.flight.first_lost()?;
            let room = self.congestion_room().max(if forced { self.segment } else { 0 });
            self.limited_until = self.sent;
            lost.start..lost.start + self.fitting(lost.end - lost.start, room.min(burst))
        };
        if range.is_empty() {
            return None;
        }
        self.flight.repeat(range.clone(), now);
        self.repeated = self.repeated.wrapping_add((range.end - range.start).div_ceil(self.segment) as u32);
        let stamp = self.stamp(now);
        if let Some(recovery) = &mut self.recovery {
            recovery.repeated_stamp.get_or_insert(stamp);
        }
        Some(range)
    }

    fn next_new(&mut self, burst: u64, context: Context) -> Option<Range<u64>> {
        let (now, unsent) = (context.now, self.unsent() as u64);
        if self.flight.lost() > 0 || self.sent > self.written || unsent == 0 && !self.write_closed {
            return None;
        }
        let (window, congestion_room) = (self.window_end.saturating_sub(self.sent), self.congestion_room());
        let idle = self.acked == self.sent;
        let mut length = self.fitting(unsent, window.min(congestion_room).min(burst));
        if length == 0 && idle {
            // No acknowledgement will come that widens the window.
            length = unsent.min(window).min(self.segment);
        }
        // In slow start, a window that is half used may still double.
        let slow_start = self.congestion.window < self.congestion.threshold;
        if unsent > congestion_room && window > congestion_room
            || slow_start && 2 * congestion_room < self.congestion.window
        {
            self.limited_until = self.sent + length;
        }
        let corked = (context.options.cork || self.more) && !self.write_closed && !self.owed.push;
        if corked && length == unsent && self.has_room(context.options, context.short) {
            length -= length % self.segment;
        }
        let fin = self.write_closed && length == unsent;
        if length == 0 && !fin {
            let timer = if window == 0 { Timer::Persist } else { Timer::Cork };
            if idle && self.timer.is_none_or(|(running, _)| running != timer) {
                let wait = if window == 0 { self.round_trip.timeout(self.backoff) } else { CORK_NS };
                self.timer = Some((timer, now + wait));
            }
            return None;
        }
        let range = self.sent..self.sent + length + u64::from(fin);
        self.flight.send(range.clone(), now);
        self.sent = range.end;
        self.owed.push &= length < unsent;
        if idle {
            (self.backoff, self.unanswered) = (0, 0);
        }
        if idle || matches!(self.timer, Some((Timer::Tail, _))) {
            self.restart_timer(now, None);
        }
        if self.starved && self.has_room(context.options, context.short) {
            (self.starved, self.news) = (false, true);
        }
        Some(range)
    }
}
