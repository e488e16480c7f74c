//! A host of the model: a real state machine, and the data that its driver would have.

use super::Side;
use super::actions::{InjectedBug, Item};
use lockstep_replication::backup::{self, Backup};
use lockstep_replication::claim::{Answer, Question};
use lockstep_replication::common::{Replica, ReplicaCommon};
use lockstep_replication::message::Envelope;
use lockstep_replication::output_gate::HeldOutputs;
use lockstep_replication::primary::{self, Primary};
use std::collections::VecDeque;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[allow(clippy::large_enum_variant, reason = "there are two of them")]
pub enum Machine {
    Primary(Primary),
    Backup(Backup),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Host {
    pub machine: Machine,
    pub dead: bool,
    pub connected: bool,
    pub connecting: bool,
    pub incoming: VecDeque<Item>,
    /// The pending request to the arbiter, and the answer on its way.
    pub question: Option<Question>,
    pub answer: Option<Answer>,
    /// The generation that it has won according to the answer.
    pub claimed: u64,
    /// The host that made each output. The entry number is its position.
    pub held: HeldOutputs<Side>,
    /// Released outputs may be written until this time.
    pub lease_until: u64,
    /// How many outputs the primary reports as written.
    pub left: u64,
    /// The state machine is being told how many outputs were written.
    pub telling: bool,
    /// The guest runs on this host.
    pub running: bool,
    pub parked: bool,
    /// The guest is to be stopped.
    pub park: bool,
    /// The guest's state is to be captured for this transfer.
    pub capture: Option<u64>,
    /// The first entry of the pair's log.
    pub base: u64,
    /// It is a backup that has won alone.
    pub alone: bool,
    /// It has given up the other host because of silence.
    pub silence: bool,
    /// The time of the last processed message. For a primary also the time when it took a backup: that backup only
    /// learns of it later and stays passive for a timeout from then.
    pub heard_at: u64,
    pub handed_over: bool,
    pub taken_back: bool,
    pub ended_transfer: bool,
    /// The first entry that it has not reproduced.
    pub diverged_at: Option<u64>,
}

impl Host {
    pub fn new(machine: Machine) -> Self {
        Host {
            machine,
            dead: false,
            connected: false,
            connecting: false,
            incoming: VecDeque::new(),
            question: None,
            answer: None,
            claimed: 0,
            held: HeldOutputs::default(),
            lease_until: u64::MAX,
            left: 0,
            telling: false,
            running: false,
            parked: false,
            park: false,
            capture: None,
            base: 0,
            alone: false,
            silence: false,
            heard_at: 0,
            handed_over: false,
            taken_back: false,
            ended_transfer: false,
            diverged_at: None,
        }
    }

    /// Closes the connection and drops all data that it would still deliver.
    pub fn close(&mut self) -> bool {
        self.incoming.clear();
        std::mem::take(&mut self.connected)
    }

    pub fn primary(&self) -> Option<&Primary> {
        match &self.machine {
            Machine::Primary(primary) => Some(primary),
            Machine::Backup(_) => None,
        }
    }

    pub fn backup(&self) -> Option<&Backup> {
        match &self.machine {
            Machine::Backup(backup) => Some(backup),
            Machine::Primary(_) => None,
        }
    }

    pub fn common(&self) -> &ReplicaCommon {
        match &self.machine {
            Machine::Primary(primary) => primary.common(),
            Machine::Backup(backup) => backup.common(),
        }
    }

    pub fn deadline(&self) -> Option<u64> {
        match &self.machine {
            Machine::Primary(primary) => primary.next_deadline(),
            Machine::Backup(backup) => backup.next_deadline(),
        }
    }

    /// Changes a message to a generation that this host accepts, to simulate a host that does not check it.
    pub fn unfenced(&self, envelope: Envelope) -> Envelope {
        let kind = envelope.message.kind();
        let own = self.common().generation;
        let admitted = [own, 0, own + 1].into_iter().find(|generation| self.common().admits(kind, *generation));
        let generation = admitted.unwrap_or(envelope.generation);
        Envelope { generation, ..envelope }
    }

    /// Whether the guest runs only on this host.
    pub fn lives_alone(&self) -> bool {
        use primary::State::{Joining, Transferring, Unprotected};
        match &self.machine {
            Machine::Primary(primary) => matches!(primary.state(), Unprotected | Transferring | Joining { .. }),
            Machine::Backup(backup) => *backup.state() == backup::State::GoingLive && self.alone,
        }
    }

    /// Whether it is a backup that has given up its primary.
    pub fn gave_up(&self) -> bool {
        self.backup().is_some_and(|backup| match backup.state() {
            backup::State::Asking(_) => true,
            backup::State::GoingLive => self.alone,
            _ => false,
        })
    }

    /// Whether the lease still holds according to its clock.
    pub fn lease_holds(&self, bug: InjectedBug, now: u64) -> bool {
        bug == InjectedBug::IgnoreTime || now < self.lease_until
    }
}
