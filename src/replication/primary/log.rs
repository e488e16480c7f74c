//! Sends the log to the backup, and releases the outputs of the entries that the backup has acknowledged.
//!
//! A backup that gets checkpoints does not need the log. An acknowledged checkpoint acknowledges all entries before it.
//! Only a guest that has ended or is paused for a switch has no further checkpoint, so the backup then gets the entries
//! since the last one. If these are too many to keep, it is given up instead.

use super::{Action, Message, Method, Primary, State, Suspicion, Violation};
use bytes::Bytes;
use lockstep_machine::machine::execution_point::ExecutionPoint;

/// Entries that were appended together.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Batch {
    pub first: u64,
    count: u32,
    log: Bytes,
}

/// With checkpoints: the entries that the last one does not include.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SinceCheckpoint {
    batches: Vec<Batch>,
    bytes: u64,
    /// The last checkpoint includes the entries below this number.
    included: u64,
    /// Entries below this number were dropped, because there were too many.
    dropped: u64,
}

impl SinceCheckpoint {
    fn push(&mut self, batch: Batch, most_bytes: u64) {
        let end = batch.first + u64::from(batch.count);
        self.bytes += batch.log.len() as u64;
        self.batches.push(batch);
        if self.bytes > most_bytes {
            *self = SinceCheckpoint { included: self.included, dropped: end, ..SinceCheckpoint::default() };
        }
    }

    /// There is a checkpoint of the state before entry `entries`.
    pub fn include(&mut self, entries: u64) {
        self.included = entries;
        self.batches.retain(|batch| batch.first >= entries);
        self.bytes = self.batches.iter().map(|batch| batch.log.len() as u64).sum();
    }
}

impl Primary {
    pub(super) fn on_appended(&mut self, now: u64, count: u32, log: Bytes, is_awaited: bool, out: &mut Vec<Action>) {
        let batch = Batch { first: self.common.entries, count, log };
        match self.state {
            State::Protected | State::Joining { .. } if self.common.settings.method != Method::Replay => {
                self.common.entries += u64::from(count);
                self.since_checkpoint.push(batch, self.common.settings.backlog_bytes);
            }
            State::Protected | State::Asking(_) | State::Joining { .. } => {
                self.common.entries += u64::from(count);
                self.send_entries(now, batch, is_awaited, out);
            }
            State::Unprotected | State::Transferring => self.common.entries += u64::from(count),
            State::HandingOver { .. } | State::HandedOver => panic!("the vCPU stands still, and has appended an entry"),
            // No guest has started, or none may run any more.
            State::Waiting | State::Claiming(_) | State::Preparing | State::Stopped(_) => {}
        }
    }

    fn send_entries(&mut self, now: u64, batch: Batch, is_awaited: bool, out: &mut Vec<Action>) {
        let Batch { first, count, log } = batch;
        let sent_at = self.next_sent_at(now);
        self.flow.entries(first + u64::from(count), sent_at, log.len() as u64);
        if self.has_a_follower() {
            let (released, is_awaited) = (self.released(), is_awaited || self.flow.is_filling());
            self.note_frame(is_awaited);
            out.push(self.send(Message::Entries { first, count, log, sent_at, released, is_awaited }));
        }
        self.flow.stall_or_resume(out);
    }

    /// The guest does not run on here, so no checkpoint will include its last entries.
    pub(super) fn send_last_entries(&mut self, now: u64, out: &mut Vec<Action>) {
        let SinceCheckpoint { batches, included, dropped, .. } = std::mem::take(&mut self.since_checkpoint);
        if dropped > included {
            // A backup that is still joining only hears that the guest has ended.
            if self.state == State::Protected {
                self.lose_link(now, Suspicion::LogDropped, out);
            }
            return;
        }
        for batch in batches {
            self.send_entries(now, batch, true, out);
        }
    }

    pub(super) fn on_horizon(&mut self, now: u64, entries: u64, at: ExecutionPoint, out: &mut Vec<Action>) {
        // If entries have been appended since, they allow the backup to run further than this horizon.
        let replays = self.has_a_follower() && self.common.settings.method == Method::Replay;
        if replays && entries == self.common.entries {
            let sent_at = self.next_sent_at(now);
            self.flow.horizon(sent_at);
            self.note_frame(false);
            let released = self.released();
            out.push(self.send(Message::Horizon { entries, at, sent_at, released }));
        }
    }

    fn has_a_follower(&self) -> bool {
        matches!(self.state, State::Protected | State::Joining { .. })
    }

    fn next_sent_at(&mut self, now: u64) -> u64 {
        self.common.sent_at = now.max(self.common.sent_at + 1);
        self.common.sent_at
    }

    /// `received` and `executed` count entries. `sent_ats` has the `sent_at` of the newest message executed, then that
    /// of the newest message received.
    pub(super) fn on_ack(
        &mut self,
        now: u64,
        (received, executed): (u64, u64),
        sent_ats: (u64, u64),
        out: &mut Vec<Action>,
    ) {
        let (executed_sent_at, received_sent_at) = sent_ats;
        let grows =
            received >= self.acked && executed >= self.common.executed && received_sent_at >= self.lease.sent_at();
        // The `sent_at` of a heartbeat is the current time, and does not advance `common.sent_at`.
        let sent = executed_sent_at <= self.common.sent_at && received_sent_at <= self.common.sent_at.max(now);
        if !grows || !sent || received > self.common.entries || executed > received {
            let violation = Violation::Acknowledged { received, appended: self.common.entries };
            return self.lose_link(now, Suspicion::Violation(violation), out);
        }
        let lapsed = !self.lease.has_begun() || self.lease.has_lapsed(now);
        out.extend(
            self.lease
                .renew(received_sent_at, self.common.settings.timeout_ns)
                .map(|until_ns| Action::Lease { until_ns }),
        );
        if received > self.acked || lapsed {
            self.acked = received;
            out.push(Action::Release { below: received });
        }
        self.common.executed = executed;
        self.flow.set_lapsed(self.lease.has_lapsed(now));
        self.flow.acknowledged(now, received, executed_sent_at, out);
        self.hand_over_if_acked(now, out);
        self.finish_if_done(now, out);
    }

    /// Outputs of entries below this number have left. This is the number that the backup is told.
    pub(super) fn released(&self) -> u64 {
        // A backup that is still receiving the state has no outputs.
        if self.state == State::Transferring { 0 } else { self.common.left.min(self.acked) }
    }
}
