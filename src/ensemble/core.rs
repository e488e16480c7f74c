//! The data that the tasks of a member share.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use tokio::sync::watch;

use crate::client::memory::Memory;
use crate::client::statistics::Statistics;
use crate::disk::Sickness;
use crate::log::store::{Identity, LogStore};
use crate::member::{Address, MemberId};
use crate::peer::link::Links;
use crate::raft::contact::Contact;
use crate::raft::propose::Intake;
use crate::raft::{LogId, Raft};
use crate::replica::Replica;
use crate::sessions::Sessions;
use crate::settings::{Environment, Settings};

/// A member.
pub struct Core<N> {
    /// Its identity.
    pub me: Identity,
    /// Its addresses.
    pub address: Address,
    /// Its settings.
    pub settings: Settings,
    /// Its clock and random numbers.
    pub environment: Environment,
    /// The Raft consensus.
    pub raft: Raft,
    /// Its log.
    pub(crate) log: LogStore,
    /// The replicated state.
    pub replica: Arc<Replica>,
    /// The connections to other members.
    pub links: Arc<Links<N>>,
    /// When the leader was last heard.
    pub contact: Contact,
    /// When each session was last heard. Used only while this member leads.
    pub sessions: Sessions,
    /// Queue of proposals for the leader.
    pub proposals: Intake,
    /// Whether clients are served.
    pub serving: watch::Sender<bool>,
    /// The memory that clients' connections use.
    pub memory: Memory,
    /// Counters for clients' requests.
    pub statistics: Statistics,
    /// Whether the group has removed this member.
    pub removed: watch::Sender<bool>,
    /// Locked during a change of the members.
    pub changing: tokio::sync::Mutex<()>,
}

impl<N> Core<N> {
    /// How long ago a majority last answered this member as the leader. During a change of the configuration, this is a
    /// majority of both. `None`: never.
    pub(crate) fn majority_answered(&self) -> Option<Duration> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        let answered = |member: &MemberId| match *member == self.me.member {
            true => Some(Duration::ZERO),
            false => self.links.answered(*member),
        };
        let of_config = |config: &BTreeSet<MemberId>| {
            let mut answers: Vec<Duration> = config.iter().filter_map(answered).collect();
            answers.sort_unstable();
            answers.get(config.len() / 2).copied()
        };
        let configs = metrics.membership_config.membership().get_joint_config().iter().map(of_config);
        configs.collect::<Option<Vec<_>>>()?.into_iter().max()
    }

    /// Whether a majority has answered this member, which leads, within [`Settings::patience`].
    pub fn has_majority(&self) -> bool {
        self.majority_answered().is_some_and(|ago| ago < self.settings.patience)
    }

    /// What is wrong with this member's disk. Meanwhile it applies no changes, so it neither serves nor leads.
    pub fn sickness(&self) -> Option<Sickness> {
        self.replica.disk.sickness()
    }

    /// Whether this member can serve clients: its disk works, and it leads with a majority or follows such a leader.
    /// Clients stay connected during a short election; the next leader carries out their requests.
    pub(crate) fn can_serve(&self) -> bool {
        if self.sickness().is_some() {
            return false;
        }
        if self.leads().is_some() && self.has_majority() {
            self.contact.note(self.me.member);
            return true;
        }
        self.contact.heard().led.is_some_and(|led| led.elapsed() < self.settings.patience)
    }

    /// The term in which this member leads; `None` if it does not lead.
    pub fn leads(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        (metrics.state == ServerState::Leader && self.sickness().is_none()).then(|| metrics.vote.leader_id.term)
    }

    /// The last log entry that was applied here.
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.replica.state().applied
    }
}
