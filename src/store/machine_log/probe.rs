//! Finds out how much of a log is durable, without its writer. Nodes forget that when they restart, and learn it only
//! with the next entries. So a probe asks them what they have, by a seal with the writer's own token. That
//! stops no writer, but a [repair](super::repair) has to begin again.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::client::{Connections, Event, LogAccess};
use super::configuration::Configuration;
use super::message::{Reply, ReplyBody, Request, RequestBody};

/// How long a write quorum may take to answer.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long the other nodes may take after it.
const STRAGGLERS: Duration = Duration::from_millis(20);

/// What the nodes have answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// A write quorum has answered.
    pub has_quorum: bool,
    /// Entries below this number are durable. Later ones may be so too.
    pub durable: u64,
}

impl LogAccess {
    /// Asks the nodes of `configuration`, which the arbiter has held, until the entries below `wanted` are found durable.
    pub async fn probe(&self, configuration: &Configuration, wanted: u64) -> Probe {
        let (mut connections, mut events) = Connections::new(self.clone());
        let request = Request { token: configuration.token(), body: RequestBody::Seal };
        configuration.members().for_each(|member| connections.send(member.node, request.clone()));
        let (mut ends, mut probe, mut deadline) = (BTreeMap::new(), Probe::default(), Instant::now() + PATIENCE);
        while let Ok(Some(event)) = timeout_at(deadline, events.recv()).await {
            match event {
                Event::Reply(from, reply) => _ = ends.insert(from, counted_end(configuration, &reply)),
                Event::Connected(node) => connections.send(node, request.clone()),
                Event::Configuration(_) => {}
            }
            let Some(durable) = configuration.durable(|node| ends.get(&node).copied()) else { continue };
            probe = Probe { has_quorum: true, durable };
            if durable >= wanted || ends.len() == configuration.members().count() {
                break;
            }
            deadline = deadline.min(Instant::now() + STRAGGLERS);
        }
        probe
    }
}

/// The entries for which a node counts in a write quorum. As in Raft, only a log of the newest generation does: the next
/// recovery could prefer a shorter one to any other.
fn counted_end(configuration: &Configuration, reply: &Reply) -> u64 {
    match &reply.body {
        ReplyBody::Sealed(log)
            if reply.token == configuration.token()
                && log.history.generation_at(log.end) == Some(configuration.generation) =>
        {
            log.end
        }
        _ => 0,
    }
}
