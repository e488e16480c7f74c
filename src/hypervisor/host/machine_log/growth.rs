//! Follows the growth of a machine log since its last snapshot: when its bytes make the next one due, and how much room
//! it has on the nodes.

use std::time::Duration;

use lockstep_os::maxima::maximum;
use lockstep_store::machine_log::upkeep::Upkeep;
use lockstep_store::space::FileSystem;
use tokio::time::Instant;

/// A snapshot is due after as many bytes of log as the guest has memory, and at least so many.
pub(super) const DUE_BYTES: u64 = 64 << 20;
/// The nodes are asked for their room at most this often, and only after the log has grown.
const ASKING_PAUSE: Duration = Duration::from_secs(1);
/// Without any headroom, they are asked this often even if the guest is idle.
pub(super) const SHORTAGE_PAUSE: Duration = Duration::from_secs(5);
/// The least growth that is worth a look.
pub(super) const STEP_BYTES: u64 = 1 << 20;

/// See the module. Positions in the log are the bytes that this host has logged before them.
pub(super) struct Growth {
    upkeep: Upkeep,
    memory_bytes: u64,
    /// The position of the last snapshot.
    covered: u64,
    /// The size of the newest snapshot on the nodes.
    snapshot_bytes: u64,
    /// The position up to which the log has room.
    limit: u64,
    /// When the nodes were asked last, and the position then.
    asked: Option<(Instant, u64)>,
}

impl Growth {
    pub fn new(upkeep: Upkeep, memory_bytes: u64, logged: u64) -> Self {
        Growth { upkeep, memory_bytes, covered: logged, snapshot_bytes: 0, limit: u64::MAX, asked: None }
    }

    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Whether the nodes had no headroom when they were asked.
    pub fn lacks_room(&self) -> bool {
        self.asked.is_some_and(|(_, logged)| self.limit <= logged)
    }

    /// The size that a whole snapshot is expected to have. What the guest reads stays in its memory.
    fn next_bytes(&self, logged: u64) -> u64 {
        (self.snapshot_bytes + logged - self.covered).min(self.memory_bytes)
    }

    /// The least growth for which a snapshot is made, however little room there is.
    fn least_bytes(&self, logged: u64) -> u64 {
        (self.next_bytes(logged) / 16).max(8 << 20)
    }

    /// Whether the log is long, or has taken half of the room that it had.
    pub fn is_due(&self, logged: u64) -> bool {
        let headroom = self.limit.saturating_sub(logged).max(self.least_bytes(logged));
        logged - self.covered >= headroom.min(maximum(self.memory_bytes.max(DUE_BYTES), STEP_BYTES))
    }

    /// Whether the next snapshot should be whole. An increment keeps the files of the snapshots before it.
    pub fn wants_whole(&self, logged: u64) -> bool {
        let next = self.next_bytes(logged);
        self.limit.saturating_sub(logged) < next || logged - self.covered >= (next / 2).max(DUE_BYTES)
    }

    /// A snapshot of this position is stored.
    pub fn cover(&mut self, position: u64) {
        (self.covered, self.asked) = (position, None);
    }

    /// Asks the nodes for their room, if that is due. `has_failed`: the last snapshot may have been larger than expected.
    pub async fn renew(&mut self, logged: u64, has_failed: bool) {
        let is_due = self.asked.is_none_or(|(at, then)| {
            // A small part of the headroom needs no look. An unknown one may be small.
            let step = if self.limit == u64::MAX { 0 } else { self.limit.saturating_sub(then) / 256 };
            let has_grown = logged - then >= step.max(STEP_BYTES);
            (has_grown && at.elapsed() >= ASKING_PAUSE) || (self.lacks_room() && at.elapsed() >= SHORTAGE_PAUSE)
        });
        if !is_due {
            return;
        }
        let rooms = self.upkeep.rooms().await;
        self.snapshot_bytes = rooms.snapshot_bytes();
        let next = if has_failed { self.memory_bytes } else { self.next_bytes(logged) };
        let scratch = FileSystem::of(&std::env::temp_dir()).ok().map(|disk| disk.identity());
        // The margin is for the log before the snapshot is due, and while it is made.
        let headroom = rooms.headroom(next, 2 * self.least_bytes(logged), scratch);
        self.limit = headroom.map_or(u64::MAX, |bytes| logged.saturating_add(bytes));
        self.asked = Some((Instant::now(), logged));
        if headroom.is_some_and(|bytes| bytes < 4 * next) {
            self.upkeep.look_at_snapshots_soon();
        }
    }
}
