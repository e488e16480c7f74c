//! Records when this member last had contact with the leader.

use std::sync::{Mutex, PoisonError};

use tokio::sync::Notify;
use tokio::time::Instant;

use super::Vote;
use crate::member::MemberId;

/// The last contact with the leader.
#[derive(Clone, Copy, Debug)]
pub struct Heard {
    /// The leader, as far as this member knows.
    pub leader: Option<MemberId>,
    /// The last message from the leader, or the last vote for a candidate. An election begins some time after this.
    pub at: Instant,
    /// When there was last a leader. Clients are still served for some time after this.
    pub led: Option<Instant>,
    /// When the leader's connection was closed. So the death of a process is noticed at once.
    pub gone: Option<Instant>,
}

/// The last contact with the leader, shared between tasks.
pub struct Contact {
    heard: Mutex<Heard>,
    lost: Notify,
    /// The newest leader that has sent a message, even if the consensus has not processed it.
    newest: Mutex<Vote>,
}

impl Default for Contact {
    fn default() -> Self {
        Contact {
            heard: Mutex::new(Heard { leader: None, at: Instant::now(), led: None, gone: None }),
            lost: Notify::new(),
            newest: Mutex::default(),
        }
    }
}

impl Contact {
    /// The current values.
    pub fn heard(&self) -> Heard {
        *self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a message from the leader.
    pub fn note(&self, leader: MemberId) {
        let now = Instant::now();
        let heard = Heard { leader: Some(leader), at: now, led: Some(now), gone: None };
        *self.heard.lock().unwrap_or_else(PoisonError::into_inner) = heard;
    }

    /// Records that this member has voted. This gives the candidate time to win.
    pub(crate) fn voted(&self) {
        let mut heard = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        *heard = Heard { leader: None, at: Instant::now(), gone: None, led: heard.led };
    }

    /// Records a message from `member`, if that is the leader as far as this member knows.
    pub(crate) fn note_if_leader(&self, member: MemberId) {
        let mut heard = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        if heard.leader == Some(member) {
            let now = Instant::now();
            (heard.at, heard.led, heard.gone) = (now, Some(now), None);
        }
    }

    /// Records that a leader with this vote has sent a message.
    pub(crate) fn note_vote(&self, vote: Vote) {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        if vote > *newest {
            *newest = vote;
        }
    }

    /// A leader after the one of `vote`. The consensus does not learn of it while it waits for the disk.
    pub(crate) fn leader_after(&self, vote: &Vote) -> Option<MemberId> {
        let newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        (*newest > *vote).then_some(newest.leader_id.node_id)
    }

    /// Records that the connection from `member` was closed.
    pub fn closed(&self, member: MemberId) {
        let mut heard = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        if heard.leader == Some(member) && heard.gone.is_none() {
            heard.gone = Some(Instant::now());
            self.lost.notify_one();
        }
    }

    /// Waits until the leader's connection is closed. Cancelling the wait loses nothing.
    pub async fn lost(&self) {
        self.lost.notified().await;
    }
}
