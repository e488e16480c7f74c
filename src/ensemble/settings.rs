//! The settings of a member, and its clock and random numbers.

use std::sync::Arc;
use std::time::Duration;

/// The settings of a member.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Time between two heartbeats of a leader.
    pub heartbeat: Duration,
    /// Time without a message from the leader after which a member starts an election: minimum and maximum. Each time,
    /// a random value is chosen.
    pub election: (Duration, Duration),
    /// How long a member that has lost the majority continues to serve its clients.
    pub patience: Duration,
    /// The shortest time-out of a session.
    pub min_session: Duration,
    /// The longest time-out of a session.
    pub max_session: Duration,
    /// The most connections of clients at a time.
    pub max_connections: usize,
    /// The most bytes of a client's frame (ZooKeeper's `jute.maxbuffer`).
    pub max_frame: usize,
    /// A snapshot is taken after this many log entries.
    pub snapshot_entries: u64,
    /// A snapshot is taken after this many bytes of log.
    pub snapshot_bytes: u64,
    /// Time between two searches for containers to delete.
    pub container_check: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Settings {
            heartbeat: ms(40),
            election: (ms(150), ms(300)),
            patience: ms(1000),
            min_session: ms(400),
            max_session: ms(60_000),
            max_connections: 4096,
            max_frame: 0xf_ffff,
            snapshot_entries: 50_000,
            snapshot_bytes: 64 << 20,
            container_check: ms(60_000),
        }
    }
}

/// The settings are invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The times do not fit together.
    #[error("an election time-out must be at least twice the heartbeat, and the largest one larger than the smallest")]
    Times,
    /// The limits of sessions' time-outs are invalid.
    #[error("the shortest time-out of a session must be above 0 and not above the longest")]
    Sessions,
}

impl Settings {
    /// Returns the settings if they are valid.
    pub fn checked(self) -> Result<Self, SettingsError> {
        let (least, most) = self.election;
        if self.heartbeat.is_zero() || least < 2 * self.heartbeat || most <= least {
            return Err(SettingsError::Times);
        }
        if self.min_session.is_zero() || self.min_session > self.max_session {
            return Err(SettingsError::Sessions);
        }
        Ok(self)
    }

    /// How long a member that has heard from a leader votes for no other. It is shorter than the shortest election
    /// time-out, so that a member which starts an election after that gets the vote.
    pub fn lease(&self) -> Duration {
        (self.election.0 * 5 / 6).max(self.heartbeat * 2)
    }

    /// Time limit for a message with entries, before it is sent again.
    pub(crate) fn append_time(&self) -> Duration {
        (self.heartbeat * 6).max(Duration::from_millis(250))
    }
}

/// Fills with random bytes.
pub type Random = Arc<dyn Fn(&mut [u8]) + Send + Sync>;

/// The clock and the random numbers of a member. Simulations replace them.
#[derive(Clone)]
pub struct Environment {
    /// Milliseconds since 1970. Used only for the times of nodes.
    pub wall_ms: Arc<dyn Fn() -> i64 + Send + Sync>,
    /// Fills a buffer with unpredictable random bytes.
    pub random: Random,
}

impl Environment {
    /// A random number.
    pub fn number(&self) -> u64 {
        let mut bytes = [0; 8];
        (self.random)(&mut bytes);
        u64::from_ne_bytes(bytes)
    }

    /// A random time in this range.
    pub fn between(&self, least: Duration, most: Duration) -> Duration {
        let span = most.saturating_sub(least).as_micros().max(1) as u64;
        least + Duration::from_micros(self.number() % span)
    }
}
