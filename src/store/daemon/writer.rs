//! Finds out where a volume's writer runs. Its chain should begin there: a host in the middle sends each byte twice.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use lockstep_transport::features::Feature;
use tokio::time::timeout;

use crate::catalogue::{Catalogue, Known};
use crate::chain::config::{Config, NodeId};
use crate::link;

/// The chain follows a host that has written so many bytes in a row. A volume that is hardly written gains nothing.
const STREAK_BYTES: u64 = 16 << 20;
/// The least time between two attempts, ns. Each one pauses the writes.
const PAUSE_NS: u64 = 30_000_000_000;
/// See [`may_reorder`].
const ARBITER_TIMEOUT: Duration = Duration::from_secs(1);

/// Where a client runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// On the host of this node.
    ThisHost,
    /// At this address.
    Address(IpAddr),
}

/// The newest writer of one volume, as one node sees it.
#[derive(Default)]
pub(super) struct Writer {
    origin: Option<Origin>,
    streak_bytes: u64,
    next_attempt_ns: u64,
}

impl Writer {
    pub fn is_on_this_host(&self) -> bool {
        self.origin == Some(Origin::ThisHost)
    }

    /// Notes a write. Returns the address that the chain should follow now.
    pub fn on_write(&mut self, now: u64, origin: Origin, bytes: u64) -> Option<IpAddr> {
        let before = if self.origin.replace(origin) == Some(origin) { self.streak_bytes } else { 0 };
        self.streak_bytes = before.saturating_add(bytes);
        let Origin::Address(address) = origin else { return None };
        (self.streak_bytes >= STREAK_BYTES && now >= self.next_attempt_ns).then(|| {
            (self.streak_bytes, self.next_attempt_ns) = (0, now + PAUSE_NS);
            address
        })
    }
}

/// The first member at this address, unless that is the head.
pub(super) fn better_head(catalogue: &Catalogue, chain: &Config, writer: IpAddr) -> Option<NodeId> {
    let address = |node: &NodeId| catalogue.nodes.get(node)?.address.parse::<SocketAddr>().ok();
    let mut members = chain.members.iter().map(|member| member.node);
    let near = members.find(|node| address(node).is_some_and(|it| it.ip().to_canonical() == writer.to_canonical()));
    near.filter(|near| chain.head() != Some(*near))
}

/// Whether the arbiter answers promptly, since the writes will wait for it, and all members know what to do when they are
/// overtaken.
pub(super) async fn may_reorder(known: &Known, chain: &Config) -> bool {
    let Ok(Ok(_)) = timeout(ARBITER_TIMEOUT, known.renew()).await else { return false };
    let newest = known.newest();
    let members = Vec::from_iter(chain.members.iter().filter_map(|member| newest.catalogue.nodes.get(&member.node)));
    members.len() == chain.members.len() && link::all_have(members, Feature::CHAIN_HANDOVER).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_streak_of_another_host_moves_the_chain_and_not_often() {
        let [one, other] = [1, 2].map(|host| IpAddr::from([10, 0, 0, host]));
        let mut writer = Writer::default();
        let mut write = |now, origin| writer.on_write(now, origin, STREAK_BYTES / 2);
        let turns = [one, other, one, other].map(|address| write(0, Origin::Address(address)));
        assert_eq!(turns, [None; 4]);
        assert_eq!([(); 3].map(|()| write(0, Origin::ThisHost)), [None; 3]);
        let streak = [0, 0, 1, PAUSE_NS - 1, PAUSE_NS].map(|now| write(now, Origin::Address(one)));
        assert_eq!(streak, [None, Some(one), None, None, Some(one)]);
    }
}
