//! Passes inputs to the hosts' state machines, and does what they say.

use bytes::Bytes;
use lockstep_replication::backup;
use lockstep_replication::common::Replica;
use lockstep_replication::input::Input;
use lockstep_replication::lease::Lease;
use lockstep_replication::message::{Envelope, Message};
use lockstep_replication::output_gate::HeldOutputs;
use lockstep_replication::primary;
use lockstep_replication::{Pairing, Suspicion};

use super::{InjectedBug, Item, Machine, State};
use crate::model::{A, Side, TIMEOUT};

impl State {
    fn send(&mut self, from: Side, envelope: Envelope) {
        let heartbeat = matches!(envelope.message, Message::Heartbeat { .. });
        if !self.host(from).connected {
            return;
        }
        let to = self.host(!from);
        // Several heartbeats have the same effect as one, and any other message includes it.
        if to.connected && !to.dead && (!heartbeat || to.incoming.is_empty()) {
            to.incoming.push_back(Item::Message(envelope));
        }
    }

    /// Sends a message of the driver.
    fn say(&mut self, side: Side, message: Message) {
        let envelope = self.host(side).common().envelope(message);
        self.send(side, envelope);
    }

    fn hang_up(&mut self, side: Side) {
        if self.host(side).close() && self.host(!side).connected {
            self.host(!side).incoming.push_back(Item::Closed);
        }
    }

    pub(super) fn on(&mut self, bug: InjectedBug, side: Side, input: Input) {
        match self.host(side).machine {
            Machine::Primary(_) => self.primary_on(bug, side, input),
            Machine::Backup(_) => self.backup_on(bug, side, input),
        }
    }

    fn primary_on(&mut self, bug: InjectedBug, side: Side, input: Input) {
        let (mut actions, now) = (Vec::new(), if bug == InjectedBug::IgnoreTime { 0 } else { self.now });
        let Machine::Primary(primary) = &mut self.host(side).machine else { return };
        let before = *primary.state() == primary::State::Protected;
        primary.on(now, input, &mut actions);
        if !before && *primary.state() == primary::State::Protected {
            self.host(side).heard_at = self.now;
        }
        for action in actions {
            match action {
                primary::Action::Send(envelope) => {
                    match (bug, &envelope.message) {
                        (InjectedBug::ReleaseOnSent, Message::Entries { first, count, .. }) => {
                            self.host(side).held.gate.release(first + u64::from(*count));
                        }
                        (_, Message::Handover { .. }) => self.host(side).handed_over = true,
                        _ => {}
                    }
                    self.send(side, envelope);
                }
                primary::Action::SendBoot => self.say(side, Message::Boot(Bytes::new())),
                primary::Action::Disconnect | primary::Action::Stop(_) => self.hang_up(side),
                primary::Action::StartGuest => {
                    self.guest_started = true;
                    self.host(side).running = true;
                }
                primary::Action::Lease { until_ns } => {
                    if bug != InjectedBug::IgnoreLease && (bug != InjectedBug::LeaseFromArrival || until_ns == u64::MAX)
                    {
                        self.host(side).lease_until = until_ns;
                    }
                }
                primary::Action::Release { below } => self.host(side).held.gate.release(below),
                primary::Action::Hold => self.host(side).held.gate.hold(),
                primary::Action::Ask(question) => self.ask(bug, side, question),
                primary::Action::BeginTransfer { transfer } => {
                    self.say(side, Message::Transfer(Bytes::new()));
                    self.host(side).capture = Some(transfer);
                }
                primary::Action::EndTransfer => {
                    self.host(side).capture = None;
                    self.host(side).ended_transfer = true;
                }
                primary::Action::SwitchGuest => self.host(side).park = true,
                primary::Action::TakeBack => self.host(side).parked = false,
                primary::Action::BecomeBackup => self.become_backup(bug, side),
                primary::Action::Suspect(suspicion) => self.suspects(side, &suspicion),
                primary::Action::Stall
                | primary::Action::Resume
                | primary::Action::SlowDown { .. }
                | primary::Action::NoSwitch(_)
                | primary::Action::Inject(_)
                | primary::Action::Operate(_)
                | primary::Action::StopGuest => {}
            }
        }
        let host = &self.hosts[side as usize];
        let protected = host.primary().is_some_and(|primary| *primary.state() == primary::State::Protected);
        if protected && side == A && host.held.left_below() < host.base && !host.taken_back {
            self.given_up = host.base;
        }
        let Some(told) = self.host(side).primary().map(|primary| primary.common().left) else { return };
        let below = if bug == InjectedBug::LeftFromAcks { u64::MAX } else { self.host(side).held.left_below() };
        if below > told && !self.host(side).telling {
            self.host(side).telling = true;
            self.on(bug, side, Input::Left { below });
            self.host(side).telling = false;
        }
    }

    fn suspects(&mut self, side: Side, suspicion: &Suspicion) {
        self.host(side).silence = matches!(suspicion, Suspicion::Silence { .. } | Suspicion::NotTaken);
    }

    fn become_backup(&mut self, bug: InjectedBug, side: Side) {
        let host = self.host(side);
        let Machine::Primary(primary) = &host.machine else { return };
        let backup = primary.clone().into_backup();
        // Whether it does not know if the other host has taken over.
        host.handed_over = matches!(backup.state(), backup::State::Asking(_));
        host.machine = Machine::Backup(backup);
        (host.running, host.parked, host.left) = (false, false, 0);
        host.held.gate.hold();
        self.on(bug, side, Input::Start);
    }

    fn become_primary(&mut self, bug: InjectedBug, side: Side) {
        let host = self.host(side);
        let Machine::Backup(backup) = &host.machine else { return };
        let primary = backup.clone().into_primary();
        host.base = primary.common().entries;
        host.machine = Machine::Primary(primary);
        (host.running, host.parked, host.lease_until) = (true, false, 0);
        if bug == InjectedBug::RepeatNothing {
            host.left = host.base;
        }
        // A new primary skips exactly those outputs that the other host has written.
        let (left, seen) = (host.left, self.seen.len() as u64);
        let host = self.host(side);
        host.held.gate.release(left);
        let mut missing = false;
        while let Some((entry, _)) = host.held.pop(0) {
            missing |= entry >= seen;
        }
        host.held.gate.hold();
        if bug == InjectedBug::SuccessorLeaks && !host.alone {
            host.lease_until = u64::MAX;
            host.held.gate.release(u64::MAX);
        }
        self.missing |= missing;
        self.on(bug, side, Input::Start);
    }

    fn backup_on(&mut self, bug: InjectedBug, side: Side, input: Input) {
        let (mut actions, now) = (Vec::new(), self.now);
        let Machine::Backup(backup) = &mut self.hosts[side as usize].machine else { return };
        let forgets = if matches!(input, Input::Diverged { .. }) {
            InjectedBug::DivergedGivesUp
        } else {
            InjectedBug::AckOnReceipt
        };
        backup.set_pairing(if self.is_verified && bug != forgets { Pairing::Verified } else { Pairing::Equal });
        backup.on(now, input, &mut actions);
        if *backup.state() == backup::State::Following {
            let (generation, received) = (backup.common().generation as usize, backup.common().entries);
            self.counted[generation] = self.counted[generation].max(received);
        }
        for action in actions {
            match action {
                backup::Action::Connect => self.host(side).connecting = true,
                backup::Action::Send(envelope) => self.send(side, envelope),
                backup::Action::Disconnect => {
                    if bug != InjectedBug::AckAfterSuspicion || !self.host(side).gave_up() {
                        self.hang_up(side);
                    }
                }
                backup::Action::Load(_) | backup::Action::Restore { .. } => {
                    self.host(side).held = HeldOutputs::default();
                    self.on(bug, side, Input::Loaded);
                }
                backup::Action::Replay { .. } if self.is_verified => {}
                backup::Action::Replay { first, count, .. } => {
                    for entry in first..first + u64::from(count) {
                        self.host(side).held.push(entry, !side);
                    }
                }
                backup::Action::GoLive { alone, .. } => {
                    let host = self.host(side);
                    host.alone = alone;
                    host.taken_back |= std::mem::take(&mut host.handed_over);
                    if bug == InjectedBug::ForgetTail && alone {
                        self.host(side).held = HeldOutputs::default();
                    }
                }
                backup::Action::Left { below } => self.host(side).left = below,
                backup::Action::Ask(question) => self.ask(bug, side, question),
                backup::Action::BecomePrimary => self.become_primary(bug, side),
                backup::Action::Suspect(suspicion) => self.suspects(side, &suspicion),
                backup::Action::Stop(_) => self.hang_up(side),
                backup::Action::RunTo { .. } | backup::Action::LoadBlank(_) | backup::Action::Apply(_) => {}
            }
        }
    }

    pub(super) fn deliver(&mut self, bug: InjectedBug, side: Side) -> bool {
        let Some(item) = self.host(side).incoming.pop_front() else { return false };
        match item {
            Item::Opened => self.on(bug, side, Input::Connected),
            Item::Closed => {
                self.host(side).close();
                self.on(bug, side, Input::Disconnected);
            }
            Item::Message(envelope) => {
                match (bug, &envelope.message) {
                    (InjectedBug::LeaseFromArrival, Message::Ack { .. }) => {
                        self.host(side).lease_until = self.now + TIMEOUT - Lease::margin_ns(TIMEOUT);
                    }
                    (InjectedBug::AckAfterSuspicion, Message::Entries { first, count, .. })
                        if self.host(side).gave_up() =>
                    {
                        let (received, received_sent_at) = (first + u64::from(*count), self.now);
                        let message = Message::Ack { received, executed: 0, executed_sent_at: 0, received_sent_at };
                        self.send(side, Envelope { generation: envelope.generation, message });
                    }
                    _ => {}
                }
                self.on(bug, side, Input::Received(envelope));
                self.host(side).heard_at = self.now;
            }
        }
        true
    }
}
