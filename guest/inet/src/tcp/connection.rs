//! The state of a connection.

use super::congestion::Congestion;
use super::flight::Flight;
use super::members::Member;
use super::receiver::{Receiver, SCALE};
use super::round_trip::RoundTrip;
use super::segment::{HEADER, Offer, STAMPS, Stamps};
use super::timers::Timer;
use super::urgent::Mark;
use super::{MAX_BUFFER, SMALL_BUFFER};
use crate::buffer::Buffer;
use crate::{Device, Endpoint, Error, MILLISECOND, NEVER, Options, Readiness, Route};

/// The states of RFC 9293, with the numbers that Linux gives them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names of the RFC")]
pub enum State {
    Established = 1,
    SynSent,
    SynReceived,
    FinWait1,
    FinWait2,
    TimeWait,
    Closed,
    CloseWait,
    LastAck,
    Listen,
    Closing,
}

impl State {
    /// Whether the handshake is under way.
    pub fn is_opening(self) -> bool {
        matches!(self, State::SynSent | State::SynReceived)
    }

    /// Whether the peer has yet to acknowledge the FIN, which follows all data.
    pub fn is_closing(self) -> bool {
        matches!(self, State::FinWait1 | State::Closing | State::LastAck)
    }

    /// Whether the connection is over for its program.
    pub fn is_over(self) -> bool {
        matches!(self, State::TimeWait | State::Closed)
    }
}

/// What a connection has measured and counted. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Metrics {
    /// The most data of a segment.
    pub segment: usize,
    /// The smoothed round trip.
    pub round_trip_ns: u64,
    /// Its mean deviation.
    pub variation_ns: u64,
    /// The shortest round trip.
    pub least_round_trip_ns: u64,
    /// The most data that may wait to be acknowledged.
    pub send_room: usize,
    /// The most data that may wait to be read.
    pub receive_room: usize,
    /// The retransmission time-out.
    pub timeout_ns: u64,
    /// Time-outs since the last progress.
    pub backoff: u8,
    /// The congestion window.
    pub window: u64,
    /// The end of slow start.
    pub threshold: u64,
    /// Data that were never sent.
    pub unsent: usize,
    /// Data that are sent and not acknowledged.
    pub in_flight: u64,
    /// Segments that were sent again.
    pub repeated: u32,
    /// Data that the peer has acknowledged.
    pub acknowledged: u64,
    /// Data that have come in order.
    pub received: u64,
    /// The time since the peer was last heard.
    pub silence_ns: u64,
    /// Whether both ends use SACK.
    pub sack: bool,
    /// Whether both ends use timestamps.
    pub timestamps: bool,
    /// The shifts of the peer's windows and of ours, if both ends scale them.
    pub scales: Option<(u8, u8)>,
}

/// What a connection needs to know of its socket and its machine.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub now: u64,
    pub options: &'a Options,
    /// Whether memory is short.
    pub short: bool,
    /// Whether the program has closed the socket.
    pub orphan: bool,
}

/// A time after a loss, in which the window is reduced only once.
pub(super) struct Recovery {
    /// It ends when this position is acknowledged.
    pub end: u64,
    /// Whether it began with a time-out, and so with slow start.
    pub timed_out: bool,
    /// The state to return to if nothing was lost after all (RFC 3522), until that is decided.
    pub before: Option<Congestion>,
    /// The timestamp of the first repeated segment.
    pub repeated_stamp: Option<u32>,
}

/// What is to be sent, apart from data.
#[derive(Default)]
pub(super) struct Owed {
    pub syn: bool,
    pub acks: u8,
    /// An old sequence number, which makes the peer answer.
    pub probe: bool,
    /// The last segment again, in case the last ones were lost.
    pub tail: bool,
    /// One lost segment, whatever the congestion window says.
    pub repeat: bool,
    /// A segment that is not full, although more is to come.
    pub push: bool,
}

pub(crate) struct Connection {
    pub state: State,
    pub(super) device: Device,
    /// What our SYN names, until the peer's has come; then what that has named.
    pub(crate) origin: Option<Endpoint>,
    /// The sequence numbers of our SYN and the peer's.
    pub(super) first: u32,
    pub(super) peer_first: u32,
    /// What both ends have agreed on; before the peer's SYN, what we offer.
    pub(super) sack: bool,
    pub(super) peer_scale: Option<u8>,
    pub(super) timestamps: bool,
    /// The largest segments that we offer to take, and that the peer takes.
    pub(super) own_max_segment: u16,
    pub(super) peer_max_segment: u16,
    /// The most data of a segment that we send.
    pub(super) segment: u64,
    /// Our last timestamp, and when it was sent. An offset hides the machine's uptime.
    pub(super) stamped: (u32, u64),
    /// The peer's timestamp to echo, and when it came.
    pub(super) recent: (u32, u64),

    /// The data from `acked` on.
    pub(super) queue: Buffer,
    /// The positions up to which everything is acknowledged, sent, and written by the program.
    pub(super) acked: u64,
    pub(super) sent: u64,
    pub(super) written: u64,
    /// Whether a FIN follows `written`.
    pub(super) write_closed: bool,
    /// The position after the last urgent byte that was written.
    pub(super) urgent_end: u64,
    /// The program has announced more data.
    pub(super) more: bool,
    /// The end of the peer's window, and the position of the segment that has told it.
    pub(super) window_end: u64,
    pub(super) window_told_at: i64,
    pub(super) flight: Flight,
    pub(super) round_trip: RoundTrip,
    pub(super) congestion: Congestion,
    /// Up to this position, data were sent while the congestion window was the limit.
    pub(super) limited_until: u64,
    pub(super) recovery: Option<Recovery>,
    /// Duplicate acknowledgements of a peer without SACK.
    pub(super) duplicates: u64,
    /// The position after a tail loss probe that is not acknowledged yet, and the probe's timestamp.
    pub(super) tail_probe: Option<(u64, u32)>,
    pub(super) repeated: u32,

    pub(super) receiver: Receiver,
    pub(super) mark: Option<Mark>,
    pub(super) read_closed: bool,
    /// The position that was last acknowledged to the peer.
    pub(super) told: u64,
    pub(super) owed: Owed,
    /// When an invalid segment may be answered again.
    pub(super) quiet_until: u64,

    pub(super) timer: Option<(Timer, u64)>,
    pub(super) ack_due: u64,
    /// Time-outs or window probes since the last progress, and when the first was.
    pub(super) backoff: u8,
    pub(super) stuck_since: u64,
    /// Repetitions and probes since the peer last answered.
    pub(super) unanswered: u8,
    pub(super) heard_ns: u64,
    /// When the first SYN, or later the last keep-alive probe, was sent.
    pub(super) probed_ns: u64,
    /// What ICMP has reported, in case the connection times out.
    pub(super) soft_error: Option<Error>,
    /// `None`: the peer is no member of a network of VMs.
    pub(super) member: Option<Member>,

    /// Whether the result of `connect` is yet to be fetched.
    pub(super) connecting: bool,
    /// Whether the program waits for room to write.
    pub(super) starved: bool,
    /// Whether the program must look at the socket. The reader resets it.
    pub(super) news: bool,
    /// Whether it is among the stack's senders.
    pub(super) queued: bool,
}

/// The smallest segment that a peer can ask for. Smaller ones would let it make us send mostly headers.
const MIN_SEGMENT: u16 = 88;

/// The most data that a packet without options carries on this route.
pub(super) fn max_segment(route: &Route) -> u16 {
    (route.mtu - if route.source.is_ipv4() { 20 } else { 40 } - HEADER) as u16
}

impl Connection {
    /// A connection that is about to send its SYN.
    pub(super) fn new(first: u32, stamp_offset: u32, route: &Route, device: Device, context: Context) -> Self {
        let own_max_segment = max_segment(route).min(context.options.max_segment.unwrap_or(u16::MAX));
        Connection {
            state: State::SynSent,
            device,
            first,
            peer_first: 0,
            sack: true,
            peer_scale: Some(0),
            timestamps: true,
            own_max_segment,
            peer_max_segment: own_max_segment,
            segment: own_max_segment.into(),
            stamped: (stamp_offset.wrapping_add((context.now / MILLISECOND) as u32), context.now),
            recent: (0, context.now),
            queue: Buffer::default(),
            acked: 0,
            sent: 1,
            written: 1,
            write_closed: false,
            urgent_end: 0,
            more: false,
            window_end: 1,
            window_told_at: 0,
            flight: Flight::default(),
            round_trip: RoundTrip::default(),
            congestion: Congestion::new(own_max_segment.into()),
            limited_until: 0,
            recovery: None,
            duplicates: 0,
            tail_probe: None,
            repeated: 0,
            receiver: Receiver::new(),
            mark: None,
            read_closed: false,
            told: 1,
            owed: Owed { syn: true, ..Owed::default() },
            quiet_until: 0,
            timer: None,
            ack_due: NEVER,
            backoff: 0,
            stuck_since: 0,
            unanswered: 0,
            heard_ns: context.now,
            probed_ns: context.now,
            soft_error: None,
            member: None,
            origin: None,
            connecting: false,
            starved: false,
            news: false,
            queued: false,
        }
    }

    /// Adopts what the peer's SYN says.
    pub(super) fn agree(&mut self, seq: u32, offer: Offer, stamps: Option<Stamps>, now: u64) {
        (self.state, self.origin) = (State::SynReceived, offer.origin);
        (self.peer_first, self.sack, self.peer_scale) = (seq, offer.sack, offer.scale);
        (self.timestamps, self.recent) = (stamps.is_some(), (stamps.map_or(0, |stamps| stamps.value), now));
        self.peer_max_segment = offer.max_segment.unwrap_or(536).max(MIN_SEGMENT);
        self.fit_segments(self.own_max_segment);
        self.congestion = Congestion::new(self.segment);
    }

    /// Chooses the size of segments for a path that carries at most `most` bytes after the fixed header.
    pub(super) fn fit_segments(&mut self, most: u16) {
        let most = most.min(self.own_max_segment).min(self.peer_max_segment).max(MIN_SEGMENT);
        self.segment = u64::from(most) - if self.timestamps { STAMPS as u64 } else { 0 };
    }

    pub(super) fn stamp(&self, now: u64) -> u32 {
        /// A peer whose clock has not jumped with ours would take a step of 25 days for one backwards.
        const MAX_STEP_MS: u64 = 86_400_000;
        let (last, since) = self.stamped;
        last.wrapping_add((now / MILLISECOND - since / MILLISECOND).min(MAX_STEP_MS) as u32)
    }

    /// The shift of the windows that we send.
    pub(super) fn scale(&self) -> u8 {
        self.peer_scale.map_or(0, |_| SCALE)
    }

    pub(super) fn enter(&mut self, state: State) {
        (self.state, self.news) = (state, true);
    }

    /// Ends the connection. What was received can still be read.
    pub(super) fn end(&mut self) {
        self.enter(State::Closed);
        (self.queue, self.flight, self.owed) = Default::default();
        (self.timer, self.ack_due, self.member) = (None, NEVER, None);
    }

    /// Makes a FIN follow the data.
    pub(super) fn finish(&mut self) {
        self.write_closed = true;
        match self.state {
            State::Established => self.enter(State::FinWait1),
            State::CloseWait => self.enter(State::LastAck),
            _ => {}
        }
    }

    /// The most bytes that the program may have written beyond `acked`.
    pub(super) fn send_room(&self, options: &Options, short: bool) -> usize {
        /// Enough for most answers. It costs no memory until it is used.
        const LEAST: usize = 256 << 10;
        let chosen = options.send_buffer.map(|bytes| bytes as usize);
        let room = chosen.unwrap_or((3 * self.congestion.window as usize).max(LEAST));
        room.min(if short { SMALL_BUFFER } else { MAX_BUFFER })
    }

    pub(super) fn unsent(&self) -> usize {
        self.written.saturating_sub(self.sent) as usize
    }

    /// Whether a third of the room is free.
    pub(super) fn has_room(&self, options: &Options, short: bool) -> bool {
        3 * self.queue.len() <= 2 * self.send_room(options, short) && self.unsent() < options.unsent_low_water as usize
    }

    pub fn readiness(&mut self, options: &Options, short: bool) -> Readiness {
        let over = self.state.is_over();
        let read_closed = over || self.read_closed || self.receiver.has_ended();
        let enough = (options.receive_low_water as usize).min(self.receiver.room(options.receive_buffer, short) / 2);
        let writable = over || !self.state.is_opening() && (self.write_closed || self.has_room(options, short));
        self.starved |= !writable;
        Readiness {
            readable: read_closed || self.unread() - self.skipped(options.urgent_inline) >= enough.max(1),
            writable,
            read_closed,
            closed: over || read_closed && self.write_closed,
            failed: false,
        }
    }

    pub fn unread(&self) -> usize {
        self.receiver.unread.len()
    }

    pub fn unacknowledged(&self) -> usize {
        self.queue.len()
    }

    pub fn memory(&self) -> usize {
        size_of::<Self>() + self.queue.memory() + self.flight.memory() + self.receiver.memory()
    }

    pub fn metrics(&self, options: &Options, now: u64) -> Metrics {
        Metrics {
            least_round_trip_ns: self.round_trip.least.unwrap_or(0),
            send_room: self.send_room(options, false),
            receive_room: self.receiver.room(options.receive_buffer, false),
            segment: self.segment as usize,
            round_trip_ns: self.round_trip.smoothed,
            variation_ns: self.round_trip.variation,
            timeout_ns: self.round_trip.timeout(self.backoff),
            backoff: self.backoff,
            window: self.congestion.window,
            threshold: self.congestion.threshold,
            unsent: self.unsent(),
            in_flight: self.sent - self.acked,
            repeated: self.repeated,
            acknowledged: self.acked,
            received: self.receiver.next - 1,
            silence_ns: now - self.heard_ns,
            sack: self.sack,
            timestamps: self.timestamps,
            scales: self.peer_scale.map(|scale| (scale, SCALE)),
        }
    }
}
