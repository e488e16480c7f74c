//! The guest's console output: one byte stream with absolute positions. The newest part is kept, and only bytes below
//! the `released` position may leave the host.
//!
//! ```text
//!   0 ........ start ............... released ............... produced
//!     forgotten      kept, may leave          held (output rule)
//! ```
//!
//! The positions are part of the guest's execution: a backup that replays the log has the same bytes at the same
//! positions. So after a failover a client continues from the position that it has reached.

use crate::status::histogram::Histogram;
use lockstep_machine::machine::interface::Stream;
use lockstep_os::maxima::maximum;
use lockstep_replication::output_gate::HeldOutputs;
use std::collections::VecDeque;
use std::ops::Range;

/// The console output stream of one machine.
#[derive(Debug)]
pub(crate) struct Scrollback {
    /// The kept bytes; the first one has position `start`.
    ring: VecDeque<u8>,
    start: u64,
    capacity: usize,
    /// The positions that belong to standard error, in order.
    errors: VecDeque<Range<u64>>,
    /// Invariant: `start <= released <= produced`.
    released: u64,
    /// Outputs not yet released.
    pub held: HeldOutputs<Held>,
    /// Entry and position of outputs that count as released, but wait for the disk here. Another host may know that they
    /// need not, so a client may be beyond them.
    withheld: VecDeque<(u64, u64)>,
    /// How long outputs were held for a backup.
    pub delays: Histogram,
}

/// An output that is held back.
#[derive(Debug)]
pub struct Held {
    /// The position after its last byte.
    end: u64,
    made_ns: u64,
}

/// What `Scrollback::read` found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Read {
    /// This many bytes (more than 0) were appended to the buffer.
    Bytes(usize),
    /// There are no released bytes at this position yet.
    Nothing,
    /// The bytes up to (not including) this position are no longer kept.
    Gap(u64),
    /// The position is beyond what this machine has released: the client got it from another machine.
    Ahead,
}

impl Scrollback {
    /// An empty stream that keeps the newest `capacity` bytes (and all that is held, if that is more).
    pub fn new(capacity: usize) -> Self {
        let (held, withheld, delays) = Default::default();
        Scrollback {
            ring: VecDeque::new(),
            start: 0,
            capacity: maximum(capacity, capacity.min(64 << 10)),
            errors: VecDeque::new(),
            released: 0,
            held,
            withheld,
            delays,
        }
    }

    /// Position after the last byte that the guest has written.
    pub fn produced(&self) -> u64 {
        self.start + self.ring.len() as u64
    }

    /// Bytes below this position may leave.
    pub fn released(&self) -> u64 {
        self.released
    }

    /// Bytes written but not released. They are never dropped, so the caller must stall the guest before there are too
    /// many.
    pub fn held_bytes(&self) -> u64 {
        self.produced() - self.released
    }

    /// Adds output of the guest, recorded as log entry `entry` at `now_ns`. True if it may leave at once.
    ///
    /// # Panics
    /// If `entry` is below the last held one: outputs must come in log order.
    pub fn append(&mut self, entry: u64, bytes: &[u8], now_ns: u64) -> bool {
        self.ring.extend(bytes);
        self.held.push(entry, Held { end: self.produced(), made_ns: now_ns });
        self.let_go(now_ns)
    }

    /// Adds output of a replay. Its entry is in the log already.
    pub fn append_replayed(&mut self, bytes: &[u8]) {
        self.ring.extend(bytes);
        self.release_all();
    }

    /// The output from `position` on, of this entry, is about to count as released. It still waits for the disk.
    pub(super) fn withhold(&mut self, entry: u64, position: u64) {
        if entry >= self.held.gate.stable() {
            self.withheld.push_back((entry, position));
        }
    }

    /// Marks positions as standard error. They must follow all that were marked before.
    pub(super) fn mark_error(&mut self, positions: Range<u64>) {
        match self.errors.back_mut() {
            Some(last) if last.end == positions.start => last.end = positions.end,
            _ => self.errors.push_back(positions),
        }
    }

    /// The stream of the byte at `position`, and how many bytes at most belong to it from there on.
    pub(super) fn stream_at(&self, position: u64) -> (Stream, u64) {
        match self.errors_from(position).next() {
            Some(error) if error.start == position => (Stream::Error, error.end - position),
            Some(error) => (Stream::Output, error.start - position),
            None => (Stream::Output, u64::MAX),
        }
    }

    /// The positions of standard error from `position` on.
    pub(super) fn errors_from(&self, position: u64) -> impl Iterator<Item = Range<u64>> {
        let first = self.errors.partition_point(|error| error.end <= position);
        self.errors.range(first..).map(move |error| error.start.max(position)..error.end)
    }

    /// Releases all output so far, whatever the gate's state: another host has it in its log.
    pub fn release_all(&mut self) {
        for (entry, Held { end, .. }) in self.held.take() {
            self.withhold(entry, self.released);
            self.released = end;
        }
        self.released = self.produced();
        self.forget_old();
    }

    /// Releases the outputs that may leave at `now_ns`. True if there were any.
    pub fn let_go(&mut self, now_ns: u64) -> bool {
        let before = (self.released, self.withheld.len());
        while self.withheld.pop_front_if(|(entry, _)| *entry < self.held.gate.stable()).is_some() {}
        while let Some((_, Held { end, made_ns })) = self.held.pop(now_ns) {
            self.released = end;
            // Without a backup (any more) no output is delayed. With one, those whose acknowledgement was faster than
            // the vCPU thread count, too. Otherwise the slower ones would look typical.
            if self.held.gate.holds_outputs() {
                self.delays.add(now_ns - made_ns);
            }
        }
        self.forget_old();
        (self.released, self.withheld.len()) != before
    }

    /// Appends up to `max` released bytes from position `from` on to `buffer`.
    pub fn read(&self, from: u64, max: usize, buffer: &mut Vec<u8>) -> Read {
        if from > self.released {
            return Read::Ahead;
        }
        if from < self.start {
            return Read::Gap(self.start);
        }
        let end = self.withheld.front().map_or(self.released, |(_, position)| *position);
        let length = end.saturating_sub(from).min(max as u64) as usize;
        if length == 0 {
            return Read::Nothing;
        }
        let first = (from - self.start) as usize;
        let (front, back) = self.ring.as_slices();
        if first < front.len() {
            let part = &front[first..(first + length).min(front.len())];
            buffer.extend_from_slice(part);
            buffer.extend_from_slice(&back[..length - part.len()]);
        } else {
            buffer.extend_from_slice(&back[first - front.len()..first - front.len() + length]);
        }
        Read::Bytes(length)
    }

    /// The position at which the newest `bytes` released bytes begin, or the first kept position if that is later.
    pub fn tail(&self, bytes: u64) -> u64 {
        self.released.saturating_sub(bytes).max(self.start)
    }

    /// The newest written bytes from position `from` on, at most `max` of them, and the position of the first.
    pub fn newest(&self, from: u64, max: usize) -> (u64, Vec<u8>) {
        let skipped = self.ring.len().saturating_sub(max.min(self.produced().saturating_sub(from) as usize));
        (self.start + skipped as u64, self.ring.iter().skip(skipped).copied().collect())
    }

    /// Replaces everything with `bytes`, which begin at position `start` and may leave.
    pub fn restore(&mut self, start: u64, bytes: &[u8]) {
        let stable = self.held.gate.stable();
        *self = Scrollback { start, ..Scrollback::new(self.capacity) };
        self.held.gate.set_stable(stable);
        self.withhold(0, start);
        self.append_replayed(bytes);
    }

    fn forget_old(&mut self) {
        let excess = self.ring.len().saturating_sub(self.capacity) as u64;
        let drop = excess.min(self.released - self.start);
        self.ring.drain(..drop as usize);
        self.start += drop;
        self.errors.drain(..self.errors.partition_point(|error| error.end <= self.start));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockstep_replication::output_gate::Protection;
    use proptest::prelude::*;

    fn release(history: &mut Scrollback, below: u64) -> bool {
        history.held.gate.release(below);
        history.let_go(0)
    }

    fn read(history: &Scrollback, from: u64, max: usize) -> (Read, Vec<u8>) {
        let mut buffer = Vec::new();
        let read = history.read(from, max, &mut buffer);
        (read, buffer)
    }

    #[test]
    fn nothing_leaves_before_its_entry_is_released() {
        let mut history = Scrollback::new(100);
        history.append(3, b"abc", 0);
        history.append(7, b"de", 0);
        assert_eq!(read(&history, 0, 10), (Read::Nothing, vec![]));
        assert!(!release(&mut history, 3), "entry 3 itself is not below 3");
        assert_eq!(history.held_bytes(), 5);
        assert!(release(&mut history, 4));
        assert_eq!(read(&history, 0, 10), (Read::Bytes(3), b"abc".to_vec()));
        assert_eq!((history.released(), history.produced(), history.held.len()), (3, 5, 1));
        assert!(!release(&mut history, 2), "a release is never taken back");
        assert_eq!(history.released(), 3);
    }

    #[test]
    fn outputs_of_released_entries_leave_at_once_until_held_again() {
        let mut history = Scrollback::new(100);
        release(&mut history, u64::MAX);
        assert!(history.append(0, b"a", 0));
        assert_eq!(history.released(), 1);
        history.held.gate.protect(Protection::HeldFrom(5));
        assert!(!history.append(5, b"b", 0));
        assert_eq!(history.released(), 1);
    }

    #[test]
    fn an_output_counts_as_held_when_an_acknowledgement_lets_it_go() {
        let mut history = Scrollback::new(100);
        history.held.gate.release(3);
        assert!(history.append(2, b"was acknowledged before", 1_000));
        history.append(3, b"a", 1_000);
        history.append(5, b"b", 1_000);
        history.held.gate.release(5);
        history.let_go(11_000);
        let delays = history.delays.quantiles();
        assert_eq!((delays.count, delays.p50, delays.max), (2, 0, 10_000));
        history.held.gate.protect(Protection::Unprotected);
        history.let_go(12_000);
        assert_eq!((history.held_bytes(), history.delays.quantiles().count), (0, 2));
    }

    #[test]
    fn the_ring_forgets_the_oldest_but_never_what_is_held() {
        let mut history = Scrollback::new(4);
        history.append(0, b"abcdef", 0);
        assert_eq!(history.held_bytes(), 6);
        release(&mut history, 1);
        assert_eq!(read(&history, 0, 10), (Read::Gap(2), vec![]));
        assert_eq!(read(&history, 2, 10), (Read::Bytes(4), b"cdef".to_vec()));
        assert_eq!(history.tail(2), 4);
        assert_eq!(history.tail(200), 2);
    }

    #[test]
    fn a_position_reached_elsewhere_is_told_apart_from_silence() {
        let mut history = Scrollback::new(4);
        history.append(0, b"ab", 0);
        assert_eq!(read(&history, 1, 10).0, Read::Ahead);
        history.release_all();
        assert_eq!(read(&history, 2, 10).0, Read::Nothing);
        assert_eq!(read(&history, 3, 10).0, Read::Ahead);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 20_000, failure_persistence: None, ..ProptestConfig::default() })]

        /// A client reads from two hosts in turn, across failovers. Both produce the same bytes from the same log. The
        /// client must get exactly the guest's stream, and no byte that would be missing after a failover.
        #[test]
        fn every_byte_exactly_once_across_failovers(
            steps in prop::collection::vec((0u8..6, 1usize..9), 1..80),
            capacity in 1usize..64,
        ) {
            let byte = |position: u64| (position % 251) as u8;
            let mut live = Scrollback::new(capacity);
            // The log holds the length of each output. Its first `acknowledged` entries survive the loss of the live
            // host.
            let (mut log, mut acknowledged) = (Vec::<usize>::new(), 0usize);
            let mut seen = 0u64;
            for (step, n) in steps {
                match step {
                    0 | 1 => {
                        let at = live.produced();
                        let bytes: Vec<u8> = (at..at + n as u64).map(byte).collect();
                        live.append(log.len() as u64, &bytes, 0);
                        log.push(n);
                    }
                    2 => {
                        acknowledged = (acknowledged + n).min(log.len());
                        release(&mut live, acknowledged as u64);
                    }
                    3 | 4 => {
                        let mut buffer = Vec::new();
                        match live.read(seen, n, &mut buffer) {
                            Read::Bytes(count) => {
                                prop_assert_eq!(count, buffer.len());
                                for got in buffer {
                                    prop_assert_eq!(got, byte(seen));
                                    seen += 1;
                                }
                            }
                            Read::Gap(to) => {
                                let needed = live.produced() - to >= capacity as u64;
                                prop_assert!(to > seen && needed, "a gap without need");
                                seen = to;
                            }
                            Read::Nothing => prop_assert_eq!(seen, live.released()),
                            Read::Ahead => prop_assert!(false, "the survivor lacks what the client has seen"),
                        }
                    }
                    _ => {
                        log.truncate((acknowledged + n / 4).min(log.len()));
                        live = Scrollback::new(capacity);
                        for &length in &log {
                            let at = live.produced();
                            let bytes: Vec<u8> = (at..at + length as u64).map(byte).collect();
                            live.append_replayed(&bytes);
                        }
                        acknowledged = log.len();
                        live.held.gate.protect(Protection::HeldFrom(acknowledged as u64));
                    }
                }
                prop_assert!(live.released() <= log[..acknowledged].iter().sum::<usize>() as u64, "output rule");
                prop_assert!(live.ring.len() <= capacity.max(live.held_bytes() as usize), "bounded");
            }
        }
    }
}
