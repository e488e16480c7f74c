//! A host's process: a state machine in one of the roles, and the data that its driver would have.

use super::world::In;
use super::{Entry, Guest};
use lockstep_replication::backup::{self, Backup};
use lockstep_replication::common::{Replica, ReplicaCommon};
use lockstep_replication::message::Message;
use lockstep_replication::output_gate::HeldOutputs;
use lockstep_replication::primary::{self, Primary};
use std::collections::VecDeque;

#[allow(clippy::large_enum_variant, reason = "there are two of them")]
pub(super) enum Machine {
    Primary(Primary),
    Backup(Backup),
}

pub(super) struct Process {
    pub(super) machine: Machine,
    /// The number of this process. A restarted host gets a new one.
    pub(super) life: u64,
    /// Its id for the arbiter.
    pub(super) id: u64,
    /// It was killed or lost its power.
    pub(super) dead: bool,
    pub(super) paused: bool,
    /// Events that wait while the process is stopped.
    pub(super) inbox: VecDeque<In>,
    pub(super) connection: Option<u64>,
    /// The connection on which the last message arrived, and the generation of that message.
    pub(super) heard_for: (u64, u64),
    pub(super) tick_at: Option<u64>,
    /// The time of its last activity.
    pub(super) active_at: u64,
    /// The total time for which the host was stopped.
    pub(super) slept_ns: u64,
    /// It was stopped for longer than the timeout and has not won since.
    pub(super) overslept: bool,
    pub(super) guest: Guest,
    pub(super) held: HeldOutputs<u64>,
    /// Outputs were released and are about to be written.
    pub(super) writing: bool,
    /// Outputs are held until the next release.
    pub(super) on_hold: bool,
    /// Released outputs may be written until this time.
    pub(super) lease_until_ns: u64,
    /// The primary reports outputs of entries below this number as written.
    pub(super) left: u64,
    /// The guest runs on this host.
    pub(super) running: bool,
    /// The guest is stopped for a switch.
    pub(super) parked: bool,
    pub(super) stalled: bool,
    pub(super) ended: bool,
    /// An output that was logged, but not yet queued by the vCPU.
    pub(super) unqueued: Option<(u64, u64)>,
    /// Primary: the first entry of the pair's log.
    pub(super) base: u64,
    /// The current transfer.
    pub(super) transfer: Option<u64>,
    /// The handover was sent, and it is not known yet whether the other host has taken over.
    pub(super) handed_over: bool,
    /// The generation in which this host has become the writer of the machine log.
    pub(super) writes_in: u64,
    /// The state machine is being told how many outputs were written.
    pub(super) telling: bool,
    /// The last acknowledgement of the backup.
    pub(super) last_ack: Option<Message>,
    /// Backup: the machine's state is at or after the beginning of the log.
    pub(super) loaded: bool,
    pub(super) has_diverged: bool,
    /// The received entries, from number `log_base` on.
    pub(super) log: Vec<Entry>,
    pub(super) log_base: u64,
    /// The `sent_at` of frames, by the last entry in each.
    pub(super) sent_ats: VecDeque<(u64, u64)>,
    /// It is a backup that has won alone.
    pub(super) alone: bool,
    /// It has given up the other host because of silence, or because that host did not take over.
    pub(super) for_silence: bool,
    /// The number of the newest request to the arbiter.
    pub(super) asked: u64,
}

impl Process {
    pub(super) fn new(life: u64, id: u64, machine: Machine) -> Self {
        Process {
            machine,
            life,
            id,
            dead: false,
            paused: false,
            inbox: VecDeque::new(),
            connection: None,
            heard_for: (0, 0),
            tick_at: None,
            active_at: 0,
            slept_ns: 0,
            overslept: false,
            guest: Guest::default(),
            held: HeldOutputs::default(),
            writing: false,
            on_hold: false,
            lease_until_ns: u64::MAX,
            left: 0,
            running: false,
            parked: false,
            stalled: false,
            ended: false,
            unqueued: None,
            base: 0,
            transfer: None,
            handed_over: false,
            writes_in: 0,
            telling: false,
            last_ack: None,
            loaded: false,
            has_diverged: false,
            log: Vec::new(),
            log_base: 0,
            sent_ats: VecDeque::new(),
            alone: false,
            for_silence: false,
            asked: 0,
        }
    }

    pub(super) fn primary(&self) -> Option<&Primary> {
        match &self.machine {
            Machine::Primary(primary) => Some(primary),
            Machine::Backup(_) => None,
        }
    }

    pub(super) fn primary_state(&self) -> Option<&primary::State> {
        self.primary().map(Primary::state)
    }

    pub(super) fn backup(&self) -> Option<&Backup> {
        match &self.machine {
            Machine::Backup(backup) => Some(backup),
            Machine::Primary(_) => None,
        }
    }

    pub(super) fn backup_state(&self) -> Option<&backup::State> {
        self.backup().map(Backup::state)
    }

    pub(super) fn state_name(&self) -> &'static str {
        match &self.machine {
            Machine::Primary(primary) => primary.state().phase().as_str(),
            Machine::Backup(backup) => backup.state().phase().as_str(),
        }
    }

    pub(super) fn common(&self) -> &ReplicaCommon {
        match &self.machine {
            Machine::Primary(primary) => primary.common(),
            Machine::Backup(backup) => backup.common(),
        }
    }

    pub(super) fn has_stopped(&self) -> bool {
        matches!(self.primary_state(), Some(primary::State::Stopped(_)))
            || matches!(self.backup_state(), Some(backup::State::Stopped(_)))
    }

    /// Whether the guest runs only on this host.
    pub(super) fn lives_alone(&self) -> bool {
        use primary::State::{Joining, Transferring, Unprotected};
        let primary = matches!(self.primary_state(), Some(Unprotected | Transferring | Joining { .. }));
        let backup = matches!(self.backup_state(), Some(backup::State::GoingLive | backup::State::Live)) && self.alone;
        !self.dead && (primary || backup)
    }

    /// Whether the backup has given up its primary.
    pub(super) fn gave_up(&self) -> bool {
        let going = matches!(self.backup_state(), Some(backup::State::GoingLive | backup::State::Live));
        matches!(self.backup_state(), Some(backup::State::Asking(_))) || (going && self.alone)
    }

    /// The number of entries that the process has, executed or not.
    pub(super) fn entries(&self) -> u64 {
        self.log_base + self.log.len() as u64
    }
}
