//! Where a replay captures the state of its machine.

/// A place between two entries of a log, and what the guest's clocks show there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    /// Number of the next entry.
    pub entry: u64,
    /// Number of the first entry of the frame with that entry.
    pub frame: u64,
    /// Bytes of the frame with that entry that lie before it. 0: the entry begins a frame, or is not there yet.
    pub skip_bytes: u32,
    /// Bytes of the entries that this replay has read before that one.
    pub log_bytes: u64,
    /// The guest's clock, nanoseconds since boot: its latest value in the log, plus the ticks since then.
    pub clock_ns: u64,
    /// The guest's wall clock at that time, nanoseconds since 1970 UTC.
    pub wall_ns: u64,
}

/// When to capture the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    /// Once, before the entry with this number. If the guest does not stop there, because it makes several entries at
    /// one execution point: before the next entry where it does. The replay ends there.
    Entry(u64),
    /// Once, as soon as the guest's clock shows this, in nanoseconds since boot. The replay ends there.
    Clock(u64),
    /// Once, as soon as the guest's wall clock shows this, in nanoseconds since 1970 UTC. The replay ends there.
    WallClock(u64),
    /// Again and again: when one of these has passed since the last time, or since the start.
    Every {
        /// Entries.
        entries: u64,
        /// Bytes of entries.
        bytes: u64,
        /// Time of the guest, in nanoseconds.
        clock_ns: u64,
    },
}

impl When {
    /// Whether the state is due at `here`. The last one was captured at `last`.
    pub(super) fn is_due(self, last: &Moment, here: &Moment) -> bool {
        match self {
            When::Entry(number) => here.entry >= number,
            When::Clock(ns) => here.clock_ns >= ns,
            When::WallClock(ns) => here.wall_ns >= ns,
            // Without an entry in between, it would be the same state.
            When::Every { entries, bytes, clock_ns } => {
                here.entry > last.entry
                    && (here.entry - last.entry >= entries
                        || here.log_bytes - last.log_bytes >= bytes
                        || here.clock_ns.saturating_sub(last.clock_ns) >= clock_ns)
            }
        }
    }

    /// Whether the replay goes on after a capture.
    pub(super) fn goes_on(self) -> bool {
        matches!(self, When::Every { .. })
    }
}
