//! Turns members' proposals into log entries. The *forwarder* on each member sends the member's proposals to the
//! leader. The *proposer* on the leader combines them into batches.
//!
//! While one batch is being written to the log, new proposals collect for the next. So under load the batches grow, and
//! each change needs fewer disk flushes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;

use super::Vote;
use crate::core::Core;
use crate::log::proposal::{Batch, begin_batch};
use crate::looks::{IDLE_LOOK, Looks};
use crate::net::Net;
use crate::peer::frame::Kind;
use crate::peer::link::PeerConnection;

/// The most groups that may wait at the leader, and their bytes. If the queue is full, the sender sends them again.
const QUEUE: usize = 4096;
const QUEUE_BYTES: usize = 64 << 20;
/// The most bytes of a batch, not counting its last group.
const MAX_BATCH: usize = 1 << 20;
/// A proposal that was not carried out within this time is sent again. The time doubles up to the second value, because
/// a leader that is only slow writes each copy to its log.
const STALLED: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(4)];

/// Queued groups, each with its share of the queue's bytes.
pub type Groups = mpsc::Receiver<(Bytes, OwnedSemaphorePermit)>;

/// The sending end of the leader's queue of groups.
pub struct Intake {
    groups: mpsc::Sender<(Bytes, OwnedSemaphorePermit)>,
    room: Arc<Semaphore>,
}

/// Creates the leader's queue.
pub(crate) fn intake() -> (Intake, Groups) {
    let (groups, out) = mpsc::channel(QUEUE);
    (Intake { groups, room: Arc::new(Semaphore::new(QUEUE_BYTES)) }, out)
}

impl Intake {
    /// Queues a group. Returns false if there is no room.
    pub fn offer(&self, group: Bytes) -> bool {
        let room = self.room.clone().try_acquire_many_owned(group.len() as u32);
        room.is_ok_and(|room| self.groups.try_send((group, room)).is_ok())
    }
}

/// The destination of proposals.
struct Way {
    /// The leader and its term.
    vote: Vote,
    /// The link to the leader; `None`: this member leads.
    link: Option<(Arc<PeerConnection>, watch::Receiver<u64>)>,
}

/// Sends this member's proposals to the leader. Ends when the consensus stops.
pub async fn forward<N: Net>(core: Arc<Core<N>>) {
    let mut metrics = core.raft.server_metrics();
    let mut looks = Looks::on(core.links.net());
    let mut way: Option<Way> = None;
    let (mut oldest, mut patience) = ((None, Instant::now()), STALLED[0]);
    loop {
        let reconnected = async {
            match way.as_mut().and_then(|way| way.link.as_mut()) {
                // `changed` cannot fail, because `way` keeps the link alive.
                Some((_, connections)) => drop(connections.changed().await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = reconnected => core.replica.pending().send_again(),
            changed = metrics.changed() => {
                if changed.is_err() {
                    return;
                }
                let new = find_way(&core);
                if way.as_ref().map(|way| way.vote) != new.as_ref().map(|way| way.vote) {
                    core.replica.pending().send_again();
                    (way, patience) = (new, STALLED[0]);
                }
            }
            () = looks.tick(IDLE_LOOK) => {
                let now = core.replica.pending().oldest();
                if now != oldest.0 || now.is_none() {
                    (oldest, patience) = ((now, Instant::now()), STALLED[0]);
                } else if oldest.1.elapsed() > patience && core.sickness().is_none() {
                    (oldest.1, patience) = (Instant::now(), (2 * patience).min(STALLED[1]));
                    core.replica.pending().send_again();
                }
            }
            () = core.replica.proposed() => {}
        }
        let Some(way) = &way else { continue };
        loop {
            // Release the lock before sending.
            let group = core.replica.pending().next_group();
            let Some(group) = group else { break };
            let sent = match &way.link {
                None => core.proposals.offer(group),
                Some((link, _)) => link.send(Kind::Propose, group).is_ok(),
            };
            if !sent {
                core.replica.pending().take_back();
                break;
            }
        }
    }
}

fn find_way<N: Net>(core: &Core<N>) -> Option<Way> {
    let metrics = core.raft.server_metrics();
    let metrics = metrics.borrow();
    let leader = metrics.current_leader?;
    let link = match leader == core.me.member {
        true => None,
        false => {
            let link = core.links.to(leader, metrics.membership_config.membership().get_node(&leader)?);
            let mut connections = link.connections();
            connections.borrow_and_update();
            Some((link, connections))
        }
    };
    Some(Way { vote: metrics.vote, link })
}

/// Combines groups into batches and appends them to the log while this member leads. If it does not lead, the groups
/// are lost, and their senders send them again. Ends when the consensus stops.
pub async fn propose<N: Net>(core: Arc<Core<N>>, mut groups: Groups) {
    while let Some(first) = groups.recv().await {
        let mut batch = begin_batch((core.environment.wall_ms)());
        let mut next = Some(first);
        while let Some((group, _)) = next {
            batch.extend_from_slice(&group);
            next = if batch.len() < MAX_BATCH { groups.try_recv().ok() } else { None };
        }
        let Ok(written) = core.raft.client_write_ff(Batch(batch.freeze())).await else { return };
        // Write one batch at a time, so that the next one can grow. Ignore the result: the members that sent the
        // proposals notice whether they were carried out.
        let _: Result<_, tokio::sync::oneshot::error::RecvError> = written.await;
    }
}
