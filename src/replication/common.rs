//! The data that a replica has in both roles.
//!
//! When the roles change, it moves as one value from the state machine of the old role to that of the new one. It
//! includes the time at which the peer was last heard. If the driver set that time anew, a process that was stopped
//! during the change would not notice that it has missed the time-out.

use super::input::Input;
use super::link::ChannelState;
use super::message::{Envelope, Hello, Kind, Message, Refusal, Role};
use super::phase::Phase;
use super::{Identity, Pairing, Settings};
use std::sync::Arc;

/// The common part of [`Primary`](super::primary::Primary) and [`Backup`](super::backup::Backup).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReplicaCommon {
    pub(super) me: Arc<Identity>,
    /// Heartbeat and time-out are the primary's; a backup takes them from the primary's hello.
    pub(super) settings: Settings,
    /// The connection to the peer.
    pub link: ChannelState,
    /// The generation that this replica holds or shares. 0: a primary has not won one yet, or a backup has not received
    /// its primary's hello.
    pub generation: u64,
    /// The peer's hello; after a failure that of the last peer.
    pub peer: Option<Arc<Hello>>,
    /// The guest's clock, ns: a primary's own value, or the newest one that a backup has received.
    pub guest_clock_ns: u64,
    /// Entries of the log: appended by a primary, received by a backup.
    pub entries: u64,
    /// Entries executed by the backup.
    pub executed: u64,
    /// Outputs of entries below this number are known to have left the primary.
    pub left: u64,
    /// `sent_at` of the newest entries or horizon that a primary has sent, or of the newest message that a backup has
    /// received.
    pub(super) sent_at: u64,
    pub(super) ended: bool,
    /// The operator wanted to stop the machine while the roles changed.
    pub(super) stop_requested: bool,
    pub(super) pairing: Pairing,
    /// The peer whose hello comes next is of a release before 0.8.
    pub(super) is_peer_outdated: bool,
}

/// The state machine of either role, as its driver uses it.
pub trait Replica {
    /// What the driver has to do.
    type Action;

    /// Handles one event at `now` (ns of a local clock that never goes back and also runs while the host sleeps) and
    /// appends the resulting actions in order.
    fn on(&mut self, now: u64, input: Input, out: &mut Vec<Self::Action>);

    /// Sets how it works with the peer whose hello comes next. Both replicas must get the same value.
    fn set_pairing(&mut self, pairing: Pairing);

    /// Sets whether that peer is of a release before 0.8. Its hello is refused then.
    fn set_peer_outdated(&mut self, is_outdated: bool);

    /// When to call [`on`](Self::on) with [`Input::Tick`] at the latest, ns.
    fn next_deadline(&self) -> Option<u64>;

    /// The current phase.
    fn phase(&self) -> Phase;

    /// The data that both roles have.
    fn common(&self) -> &ReplicaCommon;
}

impl ReplicaCommon {
    /// The state before the first event.
    pub(super) fn new(me: Identity, settings: Settings) -> Self {
        ReplicaCommon {
            me: Arc::new(me),
            settings,
            link: ChannelState::down(),
            generation: 0,
            peer: None,
            guest_clock_ns: 0,
            entries: 0,
            executed: 0,
            left: 0,
            sent_at: 0,
            ended: false,
            stop_requested: false,
            pairing: Pairing::Equal,
            is_peer_outdated: false,
        }
    }

    /// The protocol's parameters.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Whether the backup acknowledges only what it has reproduced.
    pub fn is_verified(&self) -> bool {
        self.pairing == Pairing::Verified
    }

    /// Why this replica, which needs a peer in `role`, cannot work with the sender.
    pub(super) fn mismatch(&self, hello: &Hello, role: Role) -> Option<Refusal> {
        let mismatch = match self.pairing {
            Pairing::Equal => hello.mismatch(&self.me, role),
            Pairing::Checkpoints | Pairing::Verified => {
                Hello { cpu: self.me.cpu().into(), ..hello.clone() }.mismatch(&self.me, role)
            }
        };
        mismatch.or_else(|| self.is_peer_outdated.then(|| Refusal::Outdated(hello.host_name.clone())))
    }

    /// Puts `message` into an envelope with the generation that this replica holds or shares.
    pub fn envelope(&self, message: Message) -> Envelope {
        Envelope { generation: self.generation, message }
    }

    /// Whether a message of this kind and generation is allowed. Ignore the content of all others.
    pub fn admits(&self, kind: Kind, generation: u64) -> bool {
        self.link.fence.admits(kind, generation)
    }
}
