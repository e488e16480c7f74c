//! The timer of a member's periodic tasks.

use std::time::Duration;

use lockstep_transport::timer::Pulse;
use tokio::time::{Instant, sleep_until};

use crate::net::Net;

/// The period that the looks of an idle member share.
pub(crate) const IDLE_LOOK: Duration = Duration::from_millis(200);

/// See the module.
pub(crate) struct Looks {
    pulse: Option<Pulse>,
    /// Without a pulse: the end of a wait that was cancelled.
    pending: Option<Instant>,
}

impl Looks {
    pub fn on(net: &impl Net) -> Self {
        Looks { pulse: net.pulse(), pending: None }
    }

    /// Waits for the next look, which comes within `period`. Cancelling the wait loses nothing.
    pub async fn tick(&mut self, period: Duration) {
        match &mut self.pulse {
            Some(pulse) => pulse.tick(period).await,
            None => sleep_until(*self.pending.get_or_insert_with(|| Instant::now() + period)).await,
        }
        self.pending = None;
    }
}
