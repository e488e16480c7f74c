//! One connection as a state machine sees it: silence, heartbeats and fencing tokens.
//!
//! Silence is measured from the last message *processed*, and is checked before the next one is handled. So a process
//! that was stopped and continues first suspects its peer, and ignores the messages that waited in its buffers. No
//! other rule for jumps in time is needed.

use super::Violation;
use super::fence::Fence;
use super::message::Kind;

/// The phase of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    /// There is no connection.
    Down,
    /// There is a connection, but no hello yet.
    Open,
    /// Hellos are exchanged, and heartbeats are sent.
    Greeted,
}

/// A number for display, which no decision depends on. All values are equal, so a model checker treats states that
/// differ only in this number as one state.
#[derive(Clone, Copy, Debug, Default)]
pub struct Observed(pub u64);

impl PartialEq for Observed {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Observed {}

impl std::hash::Hash for Observed {
    fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
}

/// One connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ChannelState {
    phase: Phase,
    /// When something was last received, ns.
    received_at: u64,
    /// When the next heartbeat is due, ns.
    heartbeat_at: u64,
    /// How much later it may be sent, ns.
    slack_ns: u64,
    /// Which generations the peer's messages may have.
    pub(super) fence: Fence,
    /// Heartbeats received over all connections.
    pub heartbeats: Observed,
    /// Messages refused for their generation, over all connections.
    pub fenced: Observed,
}

impl ChannelState {
    /// No connection.
    pub fn down() -> Self {
        let (heartbeats, fenced) = (Observed(0), Observed(0));
        ChannelState {
            phase: Phase::Down,
            received_at: 0,
            heartbeat_at: 0,
            slack_ns: 0,
            fence: Fence::Unknown,
            heartbeats,
            fenced,
        }
    }

    /// A new connection, which replaces the old one. `fence` says which generations the peer's messages may have.
    pub fn open(&mut self, now: u64, fence: Fence) {
        self.phase = Phase::Open;
        self.received_at = now;
        self.fence = fence;
    }

    /// Checks the token of a message. After an error the connection has to be given up.
    pub fn admit(&mut self, kind: Kind, generation: u64) -> Result<(), Violation> {
        let admitted = self.fence.admit(kind, generation);
        self.fenced.0 += u64::from(admitted.is_err());
        admitted
    }

    /// Starts the heartbeats; the first is due at once.
    pub fn greet(&mut self, now: u64) {
        self.phase = Phase::Greeted;
        (self.heartbeat_at, self.slack_ns) = (now, 0);
    }

    /// The connection is closed. Returns whether there was one.
    pub fn close(&mut self) -> bool {
        let was_up = self.is_up();
        self.phase = Phase::Down;
        // These values mean nothing without a connection. Equal states should compare equal.
        self.received_at = 0;
        (self.heartbeat_at, self.slack_ns) = (0, 0);
        self.fence = Fence::Unknown;
        was_up
    }

    /// Whether there is a connection.
    pub fn is_up(&self) -> bool {
        match self.phase {
            Phase::Down => false,
            Phase::Open | Phase::Greeted => true,
        }
    }

    /// How far the connection has got.
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// Something was received.
    pub(crate) fn note_received(&mut self, now: u64) {
        if self.is_up() {
            self.received_at = now;
        }
    }

    /// When something was last received, ns; `None` without a connection.
    pub fn received_at(&self) -> Option<u64> {
        self.is_up().then_some(self.received_at)
    }

    /// How long the peer has been silent, if that is too long.
    pub fn silence(&self, now: u64, timeout_ns: u64) -> Option<u64> {
        let silence = now.saturating_sub(self.received_at);
        (self.is_up() && silence >= timeout_ns).then_some(silence)
    }

    /// A heartbeat that is due soon is due at once, so that it needs no wake-up of its own.
    pub(crate) fn hasten_heartbeat(&mut self, now: u64, heartbeat_ns: u64) {
        if self.next_heartbeat() <= now.saturating_add(heartbeat_ns / 6) {
            self.heartbeat_at = self.heartbeat_at.min(now.saturating_sub(self.slack_ns));
        }
    }

    /// Heartbeats are this much further apart from now on, ns.
    pub(super) fn set_slack(&mut self, slack_ns: u64) {
        self.slack_ns = slack_ns;
    }

    fn next_heartbeat(&self) -> u64 {
        self.heartbeat_at.saturating_add(self.slack_ns)
    }

    /// Whether a heartbeat is due; if so, the next one is due an interval from now.
    pub(crate) fn heartbeat_due(&mut self, now: u64, heartbeat_ns: u64) -> bool {
        let due = self.phase == Phase::Greeted && now >= self.next_heartbeat();
        if due {
            self.heartbeat_at = now.saturating_add(heartbeat_ns);
        }
        due
    }

    /// When this connection needs attention next, ns.
    pub fn deadline(&self, timeout_ns: u64) -> Option<u64> {
        let silent_at = self.received_at.saturating_add(timeout_ns);
        match self.phase {
            Phase::Down => None,
            Phase::Open => Some(silent_at),
            Phase::Greeted => Some(silent_at.min(self.next_heartbeat())),
        }
    }
}
