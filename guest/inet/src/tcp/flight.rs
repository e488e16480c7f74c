//! The data that are sent and not acknowledged: what the peer has reported by SACK, and what is lost. A piece is lost
//! if one that was sent after it has arrived, and a round trip has passed (RACK, RFC 8985).

use alloc::collections::VecDeque;
use core::ops::Range;

/// With this many pieces, new data join the last piece and SACKs split none, whatever the peer does.
const MAX_PIECES: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Unknown,
    Arrived,
    Lost,
}

#[derive(Clone, Copy)]
struct Piece {
    start: u64,
    end: u64,
    sent_ns: u64,
    /// Counts transmissions. The clock is too coarse to order them.
    order: u64,
    fate: Fate,
    repeated: bool,
}

#[derive(Default)]
pub(super) struct Flight {
    /// In the order of the stream, without gaps.
    pieces: VecDeque<Piece>,
    /// Bytes, by [`Fate`].
    bytes: [u64; 3],
    transmissions: u64,
    /// Order and end of the newest piece that has arrived, and its round trip.
    newest: (u64, u64),
    newest_round_trip: u64,
    /// The end of the last piece in the stream that has arrived.
    furthest: u64,
    /// Whether the path has ever changed the order of packets.
    pub reorders: bool,
    /// The round trip of the newest piece that has arrived and was sent only once. The reader takes it.
    pub sample: Option<u64>,
}

impl Flight {
    /// Bytes that may be in the network.
    pub fn in_network(&self) -> u64 {
        self.bytes[Fate::Unknown as usize]
    }

    /// Bytes that the peer has reported by SACK.
    pub fn arrived(&self) -> u64 {
        self.bytes[Fate::Arrived as usize]
    }

    /// Bytes that must be sent again.
    pub fn lost(&self) -> u64 {
        self.bytes[Fate::Lost as usize]
    }

    pub fn memory(&self) -> usize {
        self.pieces.capacity() * size_of::<Piece>()
    }

    fn set_fate(&mut self, index: usize, fate: Fate) {
        let piece = &mut self.pieces[index];
        self.bytes[piece.fate as usize] -= piece.end - piece.start;
        self.bytes[fate as usize] += piece.end - piece.start;
        piece.fate = fate;
    }

    /// Makes a piece begin at `at` if one has that position, and returns the index of the first from there on.
    fn split(&mut self, at: u64) -> usize {
        let index = self.pieces.partition_point(|piece| piece.end <= at);
        match self.pieces.get_mut(index) {
            Some(piece) if piece.start < at => {
                let second = Piece { start: at, ..*piece };
                piece.end = at;
                self.pieces.insert(index + 1, second);
                index + 1
            }
            _ => index,
        }
    }

    /// Notes new data that are sent.
    pub fn send(&mut self, range: Range<u64>, now: u64) {
        self.transmissions += 1;
        self.bytes[Fate::Unknown as usize] += range.end - range.start;
        let Range { mut start, end } = range;
        let full = self.pieces.len() >= MAX_PIECES;
        let joined = self.pieces.pop_back_if(|last| full && last.fate == Fate::Unknown);
        start = joined.map_or(start, |last| last.start);
        let (order, repeated) = (self.transmissions, joined.is_some());
        self.pieces.push_back(Piece { start, end, sent_ns: now, order, fate: Fate::Unknown, repeated });
    }

    /// The first lost piece.
    pub fn first_lost(&self) -> Option<Range<u64>> {
        let piece = self.pieces.iter().take_while(|_| self.lost() > 0).find(|piece| piece.fate == Fate::Lost)?;
        Some(piece.start..piece.end)
    }

    /// Notes data that are sent again.
    pub fn repeat(&mut self, range: Range<u64>, now: u64) {
        self.transmissions += 1;
        for index in self.split(range.start)..self.split(range.end) {
            if self.pieces[index].fate != Fate::Arrived {
                self.set_fate(index, Fate::Unknown);
                let piece = &mut self.pieces[index];
                (piece.sent_ns, piece.order, piece.repeated) = (now, self.transmissions, true);
            }
        }
    }

    fn note_arrival(&mut self, piece: Piece, now: u64, least_round_trip: u64) {
        let round_trip = now - piece.sent_ns;
        if !piece.repeated {
            self.reorders |= piece.end < self.furthest;
            self.sample = Some(self.sample.unwrap_or(round_trip).min(round_trip));
        }
        self.furthest = self.furthest.max(piece.end);
        // An answer that comes too soon is one to an earlier transmission.
        if (!piece.repeated || round_trip >= least_round_trip) && (piece.order, piece.end) > self.newest {
            (self.newest, self.newest_round_trip) = ((piece.order, piece.end), round_trip);
        }
    }

    /// Removes everything before `end`.
    pub fn acknowledge(&mut self, end: u64, now: u64, least_round_trip: u64) {
        let mut has_repetition = false;
        while let Some(first) = self.pieces.front_mut().filter(|first| first.start < end) {
            let piece = Piece { end: first.end.min(end), ..*first };
            first.start = piece.end;
            has_repetition |= piece.repeated;
            self.pieces.pop_front_if(|first| first.start == first.end);
            self.bytes[piece.fate as usize] -= piece.end - piece.start;
            if piece.fate != Fate::Arrived {
                self.note_arrival(piece, now, least_round_trip);
            }
        }
        if has_repetition {
            // The other pieces may have waited for it. With that wait in the samples, each time-out lengthens the next.
            self.sample = None;
        }
        if self.pieces.is_empty() {
            self.pieces = VecDeque::new();
        }
    }

    /// Notes a SACK block.
    pub fn select(&mut self, range: Range<u64>, now: u64, least_round_trip: u64) {
        if self.pieces.len() < MAX_PIECES {
            self.split(range.start);
            self.split(range.end);
        }
        let first = self.pieces.partition_point(|piece| piece.start < range.start);
        let mut end = first;
        while let Some(&piece) = self.pieces.get(end).filter(|piece| piece.end <= range.end) {
            if piece.fate != Fate::Arrived {
                self.set_fate(end, Fate::Arrived);
                self.note_arrival(piece, now, least_round_trip);
            }
            end += 1;
        }
        // One piece for the block keeps the next pass short.
        if end > first + 1 {
            self.pieces[first].end = self.pieces[end - 1].end;
            self.pieces.drain(first + 1..end);
        }
    }

    /// Marks the pieces that were overtaken more than `tolerance` ago. Returns when to look at the others again.
    pub fn detect_losses(&mut self, now: u64, tolerance: u64) -> Option<u64> {
        let mut again = None;
        for index in 0..self.pieces.len() {
            let piece = self.pieces[index];
            if (piece.order, piece.end) >= self.newest && !piece.repeated && piece.fate == Fate::Unknown {
                // All later pieces were sent after this one.
                break;
            }
            if piece.fate == Fate::Unknown && (piece.order, piece.end) < self.newest {
                let due = piece.sent_ns + self.newest_round_trip + tolerance;
                if due <= now {
                    self.set_fate(index, Fate::Lost);
                } else {
                    again = again.max(Some(due));
                }
            }
        }
        again
    }

    /// Marks the first `bytes` as lost, for peers without SACK.
    pub fn lose_first(&mut self, bytes: u64) {
        let Some(first) = self.pieces.front() else { return };
        (0..self.split(first.start + bytes)).for_each(|index| self.set_fate(index, Fate::Lost));
    }

    /// Marks everything as lost that has not arrived. A peer that does not acknowledge the first piece although it has
    /// reported it has dropped its reports.
    pub fn lose_all(&mut self) {
        let reneged = self.pieces.front().is_some_and(|first| first.fate == Fate::Arrived);
        for index in 0..self.pieces.len() {
            if reneged || self.pieces[index].fate == Fate::Unknown {
                self.set_fate(index, Fate::Lost);
            }
        }
    }

    /// Takes back all marks of loss.
    pub fn forgive(&mut self) {
        for index in 0..self.pieces.len() {
            if self.pieces[index].fate == Fate::Lost {
                self.set_fate(index, Fate::Unknown);
            }
        }
    }
}
