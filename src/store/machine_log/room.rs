//! Finds out how much a log may grow before its nodes have no room for the snapshot that would shorten it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::NodeId;
use super::configuration::Configuration;

/// A node limits a log only if the log, once shortened, could grow by this much there.
const LEAST_GROWTH: u64 = 32 << 20;

/// A node's space for one log, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Room {
    /// What is free beyond the last reserve.
    pub spare: u64,
    /// The history of all logs, which gives way.
    pub history: u64,
    /// The log's entries since its newest snapshot.
    pub entries: u64,
    /// The size of that snapshot.
    pub snapshot: u64,
    /// Identifies the file system.
    pub file_system: u64,
}

/// What the nodes of a log have said about their space. Silent nodes are missing.
pub struct Rooms {
    pub(super) configuration: Configuration,
    pub(super) nodes: BTreeMap<NodeId, Room>,
}

impl Rooms {
    /// The size of the newest snapshot.
    pub fn snapshot_bytes(&self) -> u64 {
        self.nodes.values().map(|room| room.snapshot).max().unwrap_or(0)
    }

    /// The bytes by which the log may grow, so that `margin` is left beside a snapshot of this size. The host writes it
    /// to the file system `scratch` first. `None`: no limit is known.
    pub fn headroom(&self, snapshot: u64, margin: u64, scratch: Option<u64>) -> Option<u64> {
        let copies = |room: &Room| 1 + u64::from(Some(room.file_system) == scratch);
        let needed = |copies: u64| copies * snapshot + margin;
        let left = |room: &Room, copies| (room.spare + room.history).saturating_sub(needed(copies)).min(room.spare);
        let could_fit = |room: &Room, copies| room.spare + room.history + room.entries >= needed(copies) + LEAST_GROWTH;
        let is_fit = |node| self.nodes.get(&node).is_none_or(|room| could_fit(room, copies(room)));
        let has_quorum = self.configuration.durable(|node| is_fit(node).then_some(0)).is_some();
        // A disk that others have filled must not slow a machine that can do without it. It keeps what it can.
        let limit = |room: &Room| match has_quorum {
            true => (0..=copies(room)).rev().find(|copies| could_fit(room, *copies)).map(|copies| left(room, copies)),
            false => Some(left(room, copies(room))),
        };
        self.nodes.values().filter_map(limit).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine_log::configuration::{Member, Replicas};

    /// For nodes with these MiB of spare room, history and entries. The first one is on the host's disk.
    fn headroom(nodes: &[[u64; 3]]) -> Option<u64> {
        let members = (0..3).map(|node| Member { node: NodeId(node), site: String::new() }).collect();
        let room = |(node, sizes): (u64, &[u64; 3])| {
            let [spare, history, entries] = sizes.map(|mib| mib << 20);
            (NodeId(node), Room { spare, history, entries, snapshot: 0, file_system: node })
        };
        let configuration = Configuration::first(Replicas::new(members, 2).unwrap());
        let rooms = Rooms { configuration, nodes: (0..).zip(nodes).map(room).collect() };
        rooms.headroom(300 << 20, 10 << 20, Some(0)).map(|bytes| bytes >> 20)
    }

    #[test]
    fn the_log_leaves_room_for_a_snapshot_on_every_node_that_a_shorter_log_would_help() {
        let wide = [9000, 0, 0];
        assert_eq!(headroom(&[]), None);
        assert_eq!(headroom(&[[1000, 0, 0]; 3]), Some(390), "the host's disk also has the scratch file");
        assert_eq!(headroom(&[wide, [200, 0, 800], wide]), Some(0));
        assert_eq!(headroom(&[wide, [200, 5000, 0], wide]), Some(200), "history gives way");
        assert_eq!(headroom(&[[500, 0, 0], wide, wide]), Some(190), "the scratch file fits");
        assert_eq!(headroom(&[wide, [200, 0, 0], wide]), Some(190), "it keeps its reserve");
        assert_eq!(headroom(&[wide, [0, 0, 5], wide]), Some(8390), "it is full anyway");
        assert_eq!(headroom(&[wide, [200, 0, 0], [0, 0, 5]]), Some(0), "no quorum has room");
    }
}
