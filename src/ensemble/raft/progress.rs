//! Tells a member whose disk is an earlier image from one that only lags.
//!
//! The leader tells all members how many committed entries each one has stored. They keep these positions with their
//! next entries. No member ever drops a committed entry, so one whose log is shorter than its position has gone back. It
//! may have forgotten entries that only it and an absent member had, so its vote counts for no majority.
//!
//! The messages are the payloads of pings and of their replies. Release 0.8 ignores the former, and sends empty replies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::group;
use crate::core::Core;
use crate::log::entry::{from_bincode, to_bincode};
use crate::looks::Looks;
use crate::member::MemberId;
use crate::net::Net;
use crate::peer::frame::Kind;
use crate::peer::link::PeerConnection;

/// The shortest time between two announcements. There are none while no position changes.
const ANNOUNCE_PERIOD: Duration = Duration::from_secs(1);

/// For each member, the index of a committed entry that it has stored.
pub(crate) type Positions = BTreeMap<MemberId, u64>;

#[derive(Serialize, Deserialize)]
enum Message {
    /// From the leader.
    Announce(Positions),
    /// Asks for a [`Report`].
    Ask,
}

/// What a member knows of its own log, and of the others.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    member: MemberId,
    /// The index of its last entry.
    last: u64,
    positions: Positions,
}

impl Report {
    pub fn of<N>(core: &Core<N>) -> Self {
        Report { member: core.me.member, last: core.log.last_index(), positions: core.log.positions() }
    }

    /// Asks another member. `None`: it does not answer, or is of release 0.8.
    pub async fn ask(link: &PeerConnection) -> Option<Self> {
        from_bincode(&link.call(Kind::Ping, to_bincode(&Message::Ask).into()).await.ok()?).ok()
    }

    fn position(&self, member: MemberId) -> u64 {
        self.positions.get(&member).copied().unwrap_or(0)
    }
}

/// Whether these reports show that a member has gone back.
pub(crate) fn has_gone_back(member: MemberId, reports: &[Report]) -> bool {
    let mut own = reports.iter().filter(|report| report.member == member);
    own.any(|own| reports.iter().any(|report| own.last < report.position(member)))
}

/// Learns from another member whether this one has gone back.
pub(crate) fn compare<N>(core: &Core<N>, other: &Report) {
    let (me, mut positions) = (core.me.member, core.log.positions());
    if core.log.last_index() < other.position(me) && positions.get(&me) < Some(&other.position(me)) {
        tracing::warn!(
            "this arbiter's disk is an earlier image: its vote counts for no majority until it has caught up"
        );
        positions.insert(me, other.position(me));
        core.log.set_positions(positions);
    }
}

/// Whether the member at `address` knows that its disk is an earlier image, and has not caught up.
pub async fn is_outdated(net: &impl Net, address: &str) -> bool {
    let report = group::ask::<Report>(net, None, address, Kind::Ping, to_bincode(&Message::Ask)).await;
    report.is_ok_and(|report| report.last < report.position(report.member))
}

/// The reply to a ping with this payload.
pub(crate) fn on_ping<N>(core: &Core<N>, from: Option<MemberId>, payload: &[u8]) -> Bytes {
    match from_bincode(payload) {
        Ok(Message::Ask) => return to_bincode(&Report::of(core)).into(),
        Ok(Message::Announce(positions)) if from.is_some() && from == core.contact.heard().leader => {
            core.log.set_positions(positions);
        }
        Ok(Message::Announce(_)) | Err(_) => {}
    }
    Bytes::new()
}

/// Announces the positions whenever they have changed, while this member leads.
pub(crate) async fn announce<N: Net>(core: Arc<Core<N>>) {
    let mut looks = Looks::on(core.links.net());
    loop {
        looks.tick(ANNOUNCE_PERIOD).await;
        let Some(positions) = observe(&core).filter(|positions| *positions != core.log.positions()) else { continue };
        core.log.set_positions(positions.clone());
        let payload = Bytes::from(to_bincode(&Message::Announce(positions)));
        let members = core.raft.server_metrics().borrow().membership_config.clone();
        for (member, address) in members.nodes().filter(|(member, _)| **member != core.me.member) {
            // A member that misses this gets the next one.
            let _ = core.links.to(*member, address).send(Kind::Ping, payload.clone());
        }
    }
}

/// The positions as the leader sees them. `None`: this member does not lead, or has committed nothing in its term.
fn observe<N>(core: &Core<N>) -> Option<Positions> {
    let term = core.leads()?;
    let committed = core.log.committed().filter(|committed| committed.leader_id.term == term)?.index;
    let (known, matched) = (core.log.positions(), core.raft.data_metrics().borrow().replication.clone()?);
    let position = |(member, matched): (MemberId, Option<super::LogId>)| {
        let stored = matched.map(|matched| matched.index).max(known.get(&member).copied())?;
        // A known position above the committed entries belongs to a history that the group has lost.
        Some((member, stored.min(committed)))
    };
    Some(matched.into_iter().filter_map(position).collect())
}
