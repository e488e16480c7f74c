//! What clients have typed: one numbered byte stream for each session, until the guest has read it.
//!
//! A session's stream has four positions:
//!
//! ```text
//!   0 .......... safe .......... logged .......... taken .......... queued
//!     client may       an entry           the vCPU        received by
//!     forget it        carries it         has it          this host
//! ```
//!
//! Only `logged` is part of the guest's execution. The table of logged offsets depends on the log alone, evictions
//! included, so a backup that replays the same entries has the same table. Everything above `logged` exists on one host
//! only and is lost with it. The client keeps all bytes that are not safe, and sends them again to the next live host.

use crate::console_port::wire::Attach;
use lockstep_machine::machine::interface::ConsoleInput;
use std::collections::{BTreeMap, VecDeque};

/// The keyboard streams of one machine.
#[derive(Debug, Default)]
pub struct InputTable {
    /// The logged offset of every session in the log. Depends on the log alone.
    logged: BTreeMap<u64, Logged>,
    /// The highest last entry of the sessions that were evicted. Depends on the log alone.
    evicted_entry: Option<u64>,
    /// Streams on this host: those of attached sessions, and those with bytes that the vCPU has taken but that are not
    /// logged yet.
    streams: BTreeMap<u64, Stream>,
    /// Logged input that is not yet safe, in log order.
    unsafe_input: VecDeque<Unsafe>,
    /// The session served last. The search for the next input begins after it, so that all sessions get a turn.
    turn: u64,
    /// Bytes queued and not taken, over all streams.
    waiting_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Logged {
    offset: u64,
    /// The last entry with input of this session. The session with the lowest one is evicted first.
    entry: u64,
}

#[derive(Debug)]
struct Stream {
    attached: bool,
    /// `logged <= taken() <= queued`.
    logged: u64,
    queued: u64,
    /// The bytes that end at `queued`. Everything before them was taken.
    bytes: VecDeque<u8>,
    /// The guest's input ends after them.
    ends: bool,
}

#[derive(Debug)]
struct Unsafe {
    entry: u64,
    session: u64,
    offset: u64,
}

impl Stream {
    fn taken(&self) -> u64 {
        self.queued - self.bytes.len() as u64
    }
}

/// Why input or a session is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InputError {
    /// The session is not attached here.
    #[error("session {0:016x} is not attached")]
    NotAttached(u64),
    /// Bytes are missing between what this host has and what it was offered.
    #[error("input at offset {offset} does not follow the received input, which ends at {queued}")]
    Gap {
        /// The first offset that this host does not have.
        queued: u64,
        /// Offset offered, or in the log.
        offset: u64,
    },
    /// The offset would overflow.
    #[error("input at offset {0} passes the end of the stream")]
    Overflow(u64),
    /// The client's offsets do not fit this machine: it was told that bytes are safe which this machine never received,
    /// or this machine has bytes which the client never sent.
    #[error("this machine has input of session {session:016x} up to {known}, but the client claims {claimed}")]
    OtherMachine {
        /// The session.
        session: u64,
        /// Up to which offset this machine has its input.
        known: u64,
        /// The offset that the client states.
        claimed: u64,
    },
    /// The session was evicted, so this host cannot tell whether its unacknowledged input was logged.
    #[error("session {0:016x} is no longer known; its unacknowledged input may be lost")]
    Forgotten(u64),
}

impl InputTable {
    /// The most sessions whose logged offset is kept. If there are more, the one that typed least recently is evicted.
    pub const SESSIONS_MAX: usize = 64;
    /// The most bytes that a session may have queued and not taken.
    pub const QUEUE_MAX: usize = 64 << 10;

    /// A client attaches (again). Returns the offset from which it must send.
    pub fn attach(&mut self, attach: &Attach) -> Result<u64, InputError> {
        let &Attach { session, unacknowledged, sent, born, .. } = attach;
        let may_be_evicted = self.evicted_entry.is_some_and(|entry| born <= entry);
        let known = match (self.streams.get(&session), self.logged.get(&session)) {
            (Some(stream), _) => stream.taken(),
            (None, Some(logged)) => logged.offset,
            (None, None) if may_be_evicted && sent > unacknowledged => return Err(InputError::Forgotten(session)),
            (None, None) if may_be_evicted => unacknowledged,
            (None, None) => 0,
        };
        if unacknowledged > known {
            return Err(InputError::OtherMachine { session, known, claimed: unacknowledged });
        }
        if sent < known {
            return Err(InputError::OtherMachine { session, known, claimed: sent });
        }
        // If the vCPU has taken bytes that are not logged yet, they stay unlogged when a client attaches.
        let logged = self.streams.get(&session).map_or(known, |stream| stream.logged);
        self.detach(session);
        self.streams
            .insert(session, Stream { attached: true, logged, queued: known, bytes: VecDeque::new(), ends: false });
        Ok(known)
    }

    /// The session's client is gone. Input that the vCPU has not taken is dropped: the client sends it again.
    pub fn detach(&mut self, session: u64) {
        let is_only_end = self.streams.values().filter(|stream| stream.ends).count() == 1;
        if let Some(stream) = self.streams.get_mut(&session) {
            stream.queued = stream.taken();
            self.waiting_bytes -= stream.bytes.len();
            // An end outlasts its client if no byte before it is dropped. One is enough for the guest.
            (stream.attached, stream.ends) = (false, stream.ends && is_only_end && stream.bytes.is_empty());
            stream.bytes.clear();
        }
        self.drop_idle_stream(session);
    }

    /// The client sent `bytes` at `offset`. Returns how many of them were accepted: all, unless the queue is full.
    /// Bytes that this host has already are skipped.
    pub fn offer(&mut self, session: u64, offset: u64, bytes: &[u8]) -> Result<usize, InputError> {
        let Some(stream) = self.streams.get_mut(&session).filter(|stream| stream.attached) else {
            return Err(InputError::NotAttached(session));
        };
        if offset > stream.queued {
            return Err(InputError::Gap { queued: stream.queued, offset });
        }
        offset.checked_add(bytes.len() as u64).ok_or(InputError::Overflow(offset))?;
        let skip = (stream.queued - offset).min(bytes.len() as u64) as usize;
        let room = Self::QUEUE_MAX - stream.bytes.len();
        let taken = &bytes[skip..bytes.len().min(skip + room)];
        stream.bytes.extend(taken);
        stream.queued += taken.len() as u64;
        self.waiting_bytes += taken.len();
        Ok(skip + taken.len())
    }

    /// The guest's input ends after the session's bytes up to `offset`. That takes no offset of its own: a second end
    /// does no harm, so a client repeats it on every connection.
    pub(super) fn end(&mut self, session: u64, offset: u64) -> Result<(), InputError> {
        let stream = self.streams.get_mut(&session).ok_or(InputError::NotAttached(session))?;
        if offset != stream.queued {
            return Err(InputError::Gap { queued: stream.queued, offset });
        }
        stream.ends = true;
        Ok(())
    }

    /// Whether the end of the input waits for the guest.
    pub(super) fn end_waits(&self) -> bool {
        self.streams.values().any(|stream| stream.ends)
    }

    /// Bytes queued and not taken, over all sessions.
    pub fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// The next input for the guest, at most `max` bytes. Sessions take turns.
    pub fn take(&mut self, max: usize) -> Option<ConsoleInput> {
        self.take_for_streams(max.min(ConsoleInput::MAX))
    }

    /// The same without the UART's limit. Only a guest with more room than that gets the end of the input.
    pub(super) fn take_for_streams(&mut self, max: usize) -> Option<ConsoleInput> {
        if max == 0 || self.waiting_bytes == 0 {
            let (&session, stream) =
                self.streams.iter_mut().find(|(_, stream)| stream.ends && max > ConsoleInput::MAX)?;
            stream.ends = false;
            return Some(ConsoleInput { session, offset: stream.queued, bytes: Vec::new() });
        }
        let session = {
            let later = self.streams.range((std::ops::Bound::Excluded(self.turn), std::ops::Bound::Unbounded));
            let all = self.streams.range(..=self.turn);
            *later.chain(all).find(|(_, stream)| !stream.bytes.is_empty())?.0
        };
        let stream = self.streams.get_mut(&session)?;
        let offset = stream.taken();
        let length = stream.bytes.len().min(max).min(ConsoleInput::STREAM_MAX);
        let bytes = stream.bytes.make_contiguous()[..length].to_vec();
        stream.bytes.drain(..length);
        self.turn = session;
        self.waiting_bytes -= length;
        Some(ConsoleInput { session, offset, bytes })
    }

    /// Log entry `entry` contains the input that [`take`](Self::take) returned.
    ///
    /// # Panics
    /// If the input was not logged in the order in which it was taken.
    pub fn logged(&mut self, input: &ConsoleInput, entry: u64) {
        self.record(input, entry).expect("input is logged in the order in which it was taken");
        self.unsafe_input.push_back(Unsafe { entry, session: input.session, offset: input.offset });
        self.drop_idle_stream(input.session);
    }

    /// The replay reached `input` in log entry `entry`. The entry is in this host's log already, so the input is safe
    /// at once.
    pub fn replayed(&mut self, input: &ConsoleInput, entry: u64) -> Result<(), InputError> {
        self.record(input, entry)
    }

    /// Input in entries below `below_entry` is safe. True if any of it was not before.
    pub fn safe(&mut self, below_entry: u64) -> bool {
        let before = self.unsafe_input.len();
        while self.unsafe_input.front().is_some_and(|input| input.entry < below_entry) {
            self.unsafe_input.pop_front();
        }
        self.unsafe_input.len() < before
    }

    /// The offset below which a session's client may forget its stream.
    pub fn safe_offset(&self, session: u64) -> u64 {
        let first_unsafe = self.unsafe_input.iter().find(|input| input.session == session);
        match (first_unsafe, self.logged.get(&session), self.streams.get(&session)) {
            (Some(input), _, _) => input.offset,
            (None, Some(logged), _) => logged.offset,
            // Evicted, or never logged: the stream still has the offset at which its client attached.
            (None, None, Some(stream)) => stream.logged,
            (None, None, None) => 0,
        }
    }

    /// Drops all input that is not in the log. Called when a host goes live or stops being live.
    pub fn drop_queued(&mut self) {
        self.streams.clear();
        self.waiting_bytes = 0;
    }

    /// Session, logged offset and last entry of every session in the table, and the highest last entry of the evicted
    /// ones. This part of the table depends on the log alone.
    pub fn log_view(&self) -> (Vec<(u64, u64, u64)>, Option<u64>) {
        let sessions = self.logged.iter().map(|(&session, logged)| (session, logged.offset, logged.entry));
        (sessions.collect(), self.evicted_entry)
    }

    /// A table with the values that [`log_view`](Self::log_view) returned.
    pub(crate) fn from_log_view(sessions: &[(u64, u64, u64)], evicted_entry: Option<u64>) -> Self {
        let logged = sessions.iter().map(|&(session, offset, entry)| (session, Logged { offset, entry }));
        let logged = logged.take(Self::SESSIONS_MAX).collect();
        InputTable { logged, evicted_entry, ..InputTable::default() }
    }

    fn record(&mut self, input: &ConsoleInput, entry: u64) -> Result<(), InputError> {
        let offset = input.offset.checked_add(input.bytes.len() as u64).ok_or(InputError::Overflow(input.offset))?;
        match self.logged.get(&input.session) {
            Some(logged) if logged.offset != input.offset => {
                return Err(InputError::Gap { queued: logged.offset, offset: input.offset });
            }
            _ => self.logged.insert(input.session, Logged { offset, entry }),
        };
        if let Some(stream) = self.streams.get_mut(&input.session) {
            stream.logged = offset;
        }
        if self.logged.len() > Self::SESSIONS_MAX {
            let oldest = self.logged.iter().min_by_key(|(_, logged)| logged.entry).map(|(&session, _)| session);
            let evicted = oldest.and_then(|session| self.logged.remove(&session));
            self.evicted_entry = self.evicted_entry.max(evicted.map(|logged| logged.entry));
        }
        Ok(())
    }

    /// Without a client, a stream is kept only while the vCPU has taken bytes of it that are not logged, or
    /// has yet to take its end.
    fn drop_idle_stream(&mut self, session: u64) {
        let is_idle = |stream: &Stream| !stream.attached && !stream.ends && stream.taken() <= stream.logged;
        if self.streams.get(&session).is_some_and(is_idle) {
            self.streams.remove(&session);
        }
    }
}
