//! Decides when a commit should wait for those of other clients.
//!
//! With early writes, a flush costs its thread nothing, but every later answer waits for the disk. If clients need
//! several requests for a transaction, nearly each round of answers is behind somebody's commit. It is faster to let
//! them all reach their commits first. Where that takes too long, the requests that have arrived are still answered
//! before the flush, so that their clients' next round overlaps with it.

use core::mem::{replace, take};

/// The most waits that are left out after one that was in vain.
const MOST_SKIPPED: u32 = 63;

/// The requests and answers of one connection.
#[derive(Debug, Default)]
pub struct Dialogue {
    /// The number of flushes before its last request.
    asked_after: u64,
    /// The same for its last answer, unless a request has followed.
    answered_after: Option<u64>,
}

/// What a commit waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The threads that can run.
    Threads,
    /// Also the next requests of their clients.
    Clients,
}

/// What has happened since the last flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    /// Answers may still wait for it, so another flush costs little.
    Held,
    /// A later answer has reached its client.
    Released,
    /// After that, a request was answered without a flush.
    Flowing,
}

/// The dialogues of all connections with other machines.
#[derive(Debug)]
pub struct Dialogues {
    flushes: u64,
    progress: Progress,
    /// The connections with an answer since the last flush, and no request after it.
    expected: usize,
    /// The processor has slept since the last flush. Otherwise the next answers wait for that one anyway.
    has_slept: bool,
    /// The thread of the last commit.
    committer: usize,
    /// That commit has waited, and it is not known yet whether this has paid.
    is_on_trial: bool,
    /// The waits that are still to be left out, and how many will be after the next one in vain.
    skips: u32,
    penalty: u32,
}

impl Dialogues {
    /// Without a connection.
    pub const NONE: Self = Dialogues {
        flushes: 0,
        progress: Progress::Held,
        expected: 0,
        has_slept: false,
        committer: 0,
        is_on_trial: false,
        skips: 0,
        penalty: 0,
    };

    /// A program has read from a connection.
    pub fn on_request(&mut self, dialogue: &mut Dialogue) {
        if dialogue.answered_after == Some(self.flushes) {
            self.progress = self.progress.max(Progress::Released);
        }
        dialogue.asked_after = self.flushes;
        self.on_end(dialogue);
    }

    /// A program has written to a connection.
    pub fn on_answer(&mut self, dialogue: &mut Dialogue) {
        if dialogue.answered_after.replace(self.flushes) != Some(self.flushes) {
            self.expected += 1;
        }
        if self.progress == Progress::Released && dialogue.asked_after == self.flushes {
            self.progress = Progress::Flowing;
        }
    }

    /// No request is expected on a connection.
    pub fn on_end(&mut self, dialogue: &mut Dialogue) {
        if dialogue.answered_after.take() == Some(self.flushes) {
            self.expected -= 1;
        }
    }

    /// Whether a client may be about to send its next request.
    pub fn expects_request(&self) -> bool {
        self.expected > 0
    }

    /// The disk is flushed.
    pub fn on_flush(&mut self) {
        self.flushes += 1;
        (self.progress, self.expected, self.has_slept) = (Progress::Held, 0, false);
    }

    /// No thread can run.
    pub fn on_sleep(&mut self) {
        self.has_slept = true;
    }

    /// A thread is about to commit, and none waits.
    pub fn on_commit(&mut self, thread: usize) -> Option<Wait> {
        if replace(&mut self.committer, thread) == thread {
            return None;
        }
        let is_flowing = self.progress == Progress::Flowing;
        self.judge_wait(!is_flowing);
        if is_flowing {
            self.is_on_trial = self.skips == 0;
            self.skips = self.skips.saturating_sub(1);
        }
        if self.is_on_trial { Some(Wait::Clients) } else { self.has_slept.then_some(Wait::Threads) }
    }

    /// Says whether the last wait has paid. The first verdict counts.
    pub fn judge_wait(&mut self, has_paid: bool) {
        if take(&mut self.is_on_trial) {
            (self.skips, self.penalty) =
                if has_paid { (0, 0) } else { (self.penalty, (2 * self.penalty + 1).min(MOST_SKIPPED)) };
        }
    }
}
