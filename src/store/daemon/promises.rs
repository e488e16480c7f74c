//! Promises room to clients whose guests take their writes for done before the chain has them.
//!
//! Each answer says whether all members have plenty of room. The writes that rely on this are few, and may use the
//! headroom of a store that has become full since. That headroom grows with the number of volumes in use.
//! The metadata with which a guest deletes files use it in the same way.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::Shared;
use crate::blocks::space::Room;
use crate::chain::config::{Config, NodeId};
use crate::chain::message::Request;

/// The most that one client writes on a promise: 4 MiB, and two partial blocks for each of 512 writes.
pub(super) const BYTES_FOR_A_VOLUME: u64 = 8 << 20;

/// See the module.
#[derive(Default)]
pub(super) struct Promises {
    /// What the other nodes have said last.
    rooms: BTreeMap<NodeId, Room>,
    /// For each volume, the client that relies on a promise, and its newest such request.
    relied_on: BTreeMap<u64, (u64, u64)>,
}

impl Promises {
    pub fn on_room(&mut self, node: NodeId, room: Room) {
        self.rooms.insert(node, room);
    }

    /// Forgets the volumes that this node no longer has.
    pub fn retain(&mut self, has: impl Fn(u64) -> bool) {
        self.relied_on.retain(|volume, _| has(*volume));
    }

    /// This request relies on a promise.
    pub fn on_promised(&mut self, volume: u64, request: &Request) {
        let earlier = self.relied_on.get(&volume).filter(|(client, _)| *client == request.client);
        self.relied_on.insert(volume, (request.client, earlier.map_or(0, |(_, id)| *id).max(request.id)));
    }
}

pub(super) fn lock(promises: &Mutex<Promises>) -> MutexGuard<'_, Promises> {
    promises.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    fn least_room(&self, chain: &Config) -> Room {
        let (own, promises) = (self.store.room(), lock(&self.promises));
        let room = |node| if node == self.me { own } else { promises.rooms.get(&node).copied().unwrap_or_default() };
        chain.members.iter().map(|member| room(member.node)).min().unwrap_or_default()
    }

    /// Whether the clients of this volume are promised room.
    pub(super) fn promises_room(&self, volume: u64) -> bool {
        let newest = self.known.newest();
        let volume = newest.catalogue.volumes.values().find(|listed| listed.number == volume);
        volume.is_some_and(|volume| self.least_room(&volume.chain) == Room::Plenty)
    }

    /// Whether a request may use the headroom of the members of its volume's chain.
    pub(super) fn keeps_promise(&self, volume: u64, chain: &Config, request: &Request) -> bool {
        let relied_on = lock(&self.promises).relied_on.get(&volume).copied();
        relied_on.is_some_and(|(client, newest)| client == request.client && request.id <= newest)
            && self.least_room(chain) >= Room::ForPromised
    }
}
