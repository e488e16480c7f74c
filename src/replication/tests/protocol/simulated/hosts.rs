//! The drivers of the two hosts: they pass events to the real state machines and carry out their actions.

use super::process::Machine;
use super::world::{A, Event, In, InjectedBug, MS, Own, US, World};
use super::{Broken, Entry, Guest, Side};
use lockstep_replication::claim::Answer;
use lockstep_replication::common::Replica;
use lockstep_replication::input::Input;
use lockstep_replication::lease::Lease;
use lockstep_replication::message::{Envelope, Head, Kind, Message, Refusal};
use lockstep_replication::output_gate::HeldOutputs;
use lockstep_replication::{Pairing, StopReason, Suspicion, backup, primary};

impl World {
    pub(super) fn deliver(&mut self, side: Side, input: In) {
        let host = self.host(side);
        if host.dead {
            return;
        }
        if host.paused {
            host.inbox.push_back(input);
            return;
        }
        match (input, &host.machine) {
            (In::Accepted(connection), Machine::Primary(_)) if host.connection.is_none() => {
                host.connection = Some(connection);
                self.on(side, Input::Connected);
            }
            // No process accepts connections, or the primary already has a backup.
            (In::Accepted(connection), _) => self.close(side, connection),
            (In::Connected(connection), Machine::Backup(_)) => {
                host.connection = Some(connection);
                self.on(side, Input::Connected);
            }
            (In::Connected(connection), _) => self.close(side, connection),
            (In::Disconnected(connection), _) => {
                if host.connection == connection {
                    host.connection = None;
                    self.on(side, Input::Disconnected);
                }
            }
            (In::Frame(connection, head, payload), _) => {
                let current = host.connection == Some(connection);
                if self.frames_stray {
                    self.keep_stray(side, current, head, &payload);
                    self.deliver_stray(side);
                }
                // The last input may have ended the connection.
                if self.host(side).connection == Some(connection) {
                    let envelope = Envelope::decode(head, &payload).expect("the network changes nothing");
                    self.host(side).heard_for = (connection, envelope.generation);
                    self.on_frame(side, envelope);
                }
            }
            (In::Tick, _) => self.on(side, Input::Tick { guest_clock_ns: self.now }),
            (In::Loaded(connection), _) => {
                if host.connection == Some(connection) {
                    host.loaded = true;
                    self.on(side, Input::Loaded);
                }
            }
            (In::Answer(number, answer), _) => {
                let answer = self.overtaken(side, answer);
                // Only the answer to the newest request counts.
                if number == self.host(side).asked {
                    self.on(side, Input::Arbiter(answer));
                }
            }
            (In::Chunk(transfer), _) => self.send_chunk(side, transfer),
            (In::Capture(transfer), _) => self.capture(side, transfer),
            (In::Checkpoint(transfer), _) => self.checkpoint(side, transfer),
            (In::Switch, Machine::Primary(_)) => self.on(side, Input::SwitchRequested),
            (In::Switch, _) => {}
            (In::Park, _) => self.park(side),
        }
    }

    /// A host that won but was overtaken before the answer arrived may be told that it lost.
    fn overtaken(&mut self, side: Side, answer: Answer) -> Answer {
        let id = self.host(side).id;
        let holder = self.register.clone().filter(|holder| holder.host != id);
        match (answer, holder) {
            (Answer::Won, Some(holder)) if self.random.one_in(2) => {
                self.fact("a winner hears that it was overtaken");
                Answer::Lost(holder)
            }
            (answer, _) => answer,
        }
    }

    /// Keeps a frame that came too late, or a copy of one, to deliver it again later.
    fn keep_stray(&mut self, side: Side, current: bool, head: Head, payload: &[u8]) {
        if !current || self.random.one_in(30) {
            let stray = (side, head, payload.to_vec());
            if self.strayed.len() < 64 {
                self.strayed.push(stray);
            } else {
                let at = self.random.range(0, 64) as usize;
                self.strayed[at] = stray;
            }
        }
    }

    /// Delivers a frame of an older generation on the current connection.
    fn deliver_stray(&mut self, side: Side) {
        if !self.random.one_in(60) || self.host(side).connection.is_none() {
            return;
        }
        let host = self.host(side);
        let (generation, (connection, spoken)) = (host.common().generation, host.heard_for);
        if host.connection != Some(connection) {
            return;
        }
        let older = |(to, head, payload): &(Side, Head, Vec<u8>)| {
            let envelope = Envelope::decode(*head, payload).expect("it was a message");
            let token = head.kind != Kind::Refuse && envelope.generation > 0;
            *to == side && token && envelope.generation < spoken
        };
        let Some(at) = self.strayed.iter().position(older) else { return };
        let (_, head, payload) = self.strayed.remove(at);
        let mut envelope = Envelope::decode(head, &payload).expect("it was a message");
        let before = self.host(side).primary().cloned();
        if self.bug == InjectedBug::NoFence && before.is_some() {
            envelope.generation = generation;
        }
        self.log(|| format!("{side:?} hears of an older generation: {envelope:?}"));
        let fenced = self.host(side).common().link.fenced.0;
        self.on_frame(side, envelope);
        let host = self.host(side);
        // A host that resumes gives up the other one before it reads waiting messages.
        let given_up = host.connection != Some(connection);
        let unchanged = before.is_some() && before.as_ref() == host.primary();
        if host.common().link.fenced.0 > fenced {
            self.fact("a message of an older generation is refused");
        } else if !given_up && !unchanged {
            self.broke(Broken::HeardAnOlderGeneration);
        }
    }

    fn on_frame(&mut self, side: Side, envelope: Envelope) {
        let message = &envelope.message;
        if let Machine::Primary(_) = self.host(side).machine {
            let ack = matches!(message, Message::Ack { .. });
            if self.bug == InjectedBug::LeaseFromArrival && (ack || matches!(message, Message::Heartbeat { .. })) {
                let timeout_ns = self.settings.timeout_ns;
                self.host(side).lease_until_ns = self.clock(side) + timeout_ns - Lease::margin_ns(timeout_ns);
            }
            if ack {
                self.host(side).last_ack = Some(message.clone());
            }
        } else if let (InjectedBug::AckAfterSuspicion, true, Message::Entries { first, count, .. }) =
            (self.bug, self.host(side).gave_up(), message)
        {
            let received = first + u64::from(*count);
            let executed = self.host(side).common().executed;
            let received_sent_at = self.clock(!side);
            let message = Message::Ack { received, executed, executed_sent_at: 0, received_sent_at };
            self.send(side, &Envelope { generation: envelope.generation, message });
        } else if let (InjectedBug::IncompleteCheckpoint, Some(backup::State::Following), Message::Chunk(_)) =
            (self.bug, self.host(side).backup_state(), message)
        {
            let received = self.states.last().expect("a chunk is a piece of a state").passed;
            let received_sent_at = self.clock(!side);
            let message = Message::Ack { received, executed: received, executed_sent_at: 0, received_sent_at };
            self.send(side, &Envelope { generation: envelope.generation, message });
        }
        self.on(side, Input::Received(envelope));
    }

    pub(super) fn on(&mut self, side: Side, input: Input) {
        let now = self.clock(side);
        let before = self.host(side).state_name();
        let is_verified = self.is_verified
            && match (self.bug, &input) {
                (bug, Input::Diverged { .. }) => bug != InjectedBug::DivergedGivesUp,
                (InjectedBug::EndOnReceipt, _) => !self.host(!side).ended,
                (bug, _) => bug != InjectedBug::AckOnReceipt,
            };
        match &mut self.host(side).machine {
            Machine::Primary(primary) => {
                let mut actions = Vec::new();
                primary.on(now, input, &mut actions);
                self.moved(side, before);
                for action in actions {
                    self.log(|| format!("{side:?} {action:?}"));
                    self.do_primary(side, action);
                }
            }
            Machine::Backup(backup) => {
                let mut actions = Vec::new();
                backup.set_pairing(if is_verified { Pairing::Verified } else { Pairing::Equal });
                backup.on(now, input, &mut actions);
                let (generation, received) = (backup.common().generation, backup.common().entries);
                if *backup.state() == backup::State::Following {
                    let held = self.held_by_backup.entry(generation).or_default();
                    *held = received.max(*held);
                }
                self.moved(side, before);
                for action in actions {
                    self.log(|| format!("{side:?} {action:?}"));
                    self.do_backup(side, action);
                }
            }
        }
        self.after_input(side);
        let Some(told) = self.host(side).primary().map(|primary| primary.common().left) else { return };
        let below = match self.bug {
            InjectedBug::LeftFromAcks => u64::MAX,
            _ => self.host(side).held.left_below(),
        };
        if below > told && !self.host(side).telling {
            self.host(side).telling = true;
            self.on(side, Input::Left { below });
            self.host(side).telling = false;
        }
    }

    /// Handles a possible change of state.
    fn moved(&mut self, side: Side, before: &'static str) {
        let now = self.now;
        self.host(side).active_at = now;
        let after = self.host(side).state_name();
        if before != after {
            self.log(|| format!("{side:?} {before} -> {after}"));
            self.on_state(side, after);
        }
    }

    fn after_input(&mut self, side: Side) {
        self.check_live();
        let deadline = match &self.host(side).machine {
            Machine::Primary(primary) => primary.next_deadline(),
            Machine::Backup(backup) => backup.next_deadline(),
        };
        self.schedule_tick(side, deadline);
    }

    /// The time on a host's clock.
    pub(super) fn clock(&self, side: Side) -> u64 {
        let slept_ns = match (side, self.bug) {
            (Side::A, InjectedBug::IgnoreTimeJump) => self.hosts[A as usize].slept_ns,
            _ => 0,
        };
        self.clocks[side as usize] + (self.now - slept_ns) * self.clock_rate
    }

    fn do_primary(&mut self, side: Side, action: primary::Action) {
        match action {
            primary::Action::Send(Envelope { message: Message::Heartbeat { .. }, .. })
                if self.bug == InjectedBug::RareHeartbeats && self.clock_rate > 1 && !self.random.one_in(8) => {}
            primary::Action::Send(envelope) => {
                self.send(side, &envelope);
                match (self.bug, &envelope.message) {
                    (InjectedBug::ReleaseOnSent, Message::Entries { first, count, .. }) => {
                        self.host(side).held.gate.release(first + u64::from(*count));
                    }
                    (_, Message::Handover { .. }) => self.host(side).handed_over = true,
                    _ => {}
                }
            }
            primary::Action::SendBoot => self.say(side, Message::Boot(b"boot".as_slice().into())),
            primary::Action::Disconnect => self.hang_up(side),
            primary::Action::StartGuest => {
                self.guest_started = true;
                self.host(side).running = true;
                self.write_log(side);
            }
            primary::Action::Lease { until_ns } => {
                let host = self.host(side);
                let welcome = host.base > 0 && host.lease_until_ns == u64::MAX && until_ns < u64::MAX;
                match self.bug {
                    InjectedBug::IgnoreLease => {}
                    InjectedBug::NoLeaseAtTheWelcome if welcome => {}
                    InjectedBug::LeaseFromArrival if until_ns < u64::MAX => {}
                    _ => self.host(side).lease_until_ns = until_ns,
                }
            }
            primary::Action::Release { below } => {
                if below == u64::MAX {
                    self.on_alone(side);
                }
                self.host(side).on_hold = false;
                self.host(side).held.gate.release(below);
                self.write_soon(side);
            }
            primary::Action::Hold => {
                self.host(side).on_hold = true;
                if self.bug == InjectedBug::IgnoreHold {
                    self.host(side).held.gate.release(u64::MAX);
                } else {
                    self.host(side).held.gate.hold();
                }
            }
            primary::Action::Stall => {
                self.host(side).stalled = true;
                self.fact("the log's window fills");
            }
            primary::Action::Resume => self.host(side).stalled = false,
            primary::Action::SlowDown { .. } => self.fact("the primary is slowed down"),
            primary::Action::Ask(question) => self.ask(side, question),
            primary::Action::StopGuest => {}
            primary::Action::Suspect(suspicion) => {
                self.suspects(side, &suspicion);
                self.fact("the primary gives up its standby");
            }
            primary::Action::Stop(reason) => self.stopped(side, &reason),
            primary::Action::BeginTransfer { transfer } => self.begin_transfer(side, transfer),
            primary::Action::EndTransfer => {
                self.host(side).transfer = None;
                self.fact("a transfer is broken off");
            }
            primary::Action::SwitchGuest => {
                let delay = self.random.range(10 * US, 20 * MS);
                self.own(side, delay, Own::Deliver(In::Park));
            }
            primary::Action::NoSwitch(_) => self.fact("a switch does not take place"),
            primary::Action::TakeBack => self.host(side).parked = false,
            // The simulation has no operator and no packets.
            primary::Action::Inject(_) | primary::Action::Operate(_) => {}
            primary::Action::BecomeBackup => self.become_backup(side),
        }
    }

    fn do_backup(&mut self, side: Side, action: backup::Action) {
        match action {
            backup::Action::Connect => {
                let delay = self.delay();
                self.host(side).loaded = false;
                self.own(side, delay, Own::Connect);
            }
            backup::Action::Send(envelope) => {
                // The report of a divergence is its last message.
                let gave_up = self.host(side).gave_up() && envelope.message.kind() != Kind::Diverged;
                self.checker.expect(!gave_up, Broken::SentAfterSuspicion, self.now);
                self.send(side, &envelope);
            }
            backup::Action::Disconnect => {
                if self.bug != InjectedBug::AckAfterSuspicion || !self.host(side).gave_up() {
                    self.hang_up(side);
                }
            }
            backup::Action::Load(_) => {
                self.put_machine(side, Guest::default());
                self.load_soon(side);
            }
            backup::Action::LoadBlank(_) | backup::Action::Apply(_) => {}
            backup::Action::Restore { entries, rest } => {
                let state = u64::from_le_bytes(rest[..].try_into().expect("the number of a state"));
                let guest = self.states[state as usize].clone();
                assert_eq!(guest.passed, entries);
                self.put_machine(side, guest);
                if *self.host(side).backup_state().expect("a standby") == backup::State::Following {
                    self.host(side).loaded = true;
                    self.fact("a checkpoint is complete");
                } else {
                    self.load_soon(side);
                }
            }
            backup::Action::Replay { first, count, log, sent_at } => {
                let host = self.host(side);
                assert_eq!((first, count as usize * Entry::BYTES), (host.entries(), log.len()));
                host.log.extend(log.chunks_exact(Entry::BYTES).map(Entry::decode));
                host.sent_ats.push_back((host.entries(), sent_at));
            }
            backup::Action::RunTo { entries, sent_at, .. } => self.host(side).sent_ats.push_back((entries, sent_at)),
            backup::Action::Left { below } => {
                let host = self.host(side);
                let grows = below > host.left && below <= host.entries();
                assert!(grows, "{below} after {} of {}", host.left, host.entries());
                host.left = below;
            }
            backup::Action::Ask(question) => self.ask(side, question),
            backup::Action::GoLive { entries, alone, .. } => self.go_live(side, entries, alone),
            backup::Action::BecomePrimary => self.become_primary(side),
            backup::Action::Suspect(suspicion) => {
                self.suspects(side, &suspicion);
                if !self.host(!side).dead {
                    self.fact("a standby gives up a primary that is not dead");
                }
            }
            backup::Action::Stop(reason) => self.stopped(side, &reason),
        }
    }

    /// Replaces the host's machine by one at the beginning of the following log.
    fn put_machine(&mut self, side: Side, guest: Guest) {
        let host = self.host(side);
        (host.log_base, host.has_diverged) = (guest.passed, false);
        (host.guest, host.held, host.left, host.loaded) = (guest, HeldOutputs::default(), 0, false);
        host.log.clear();
        host.sent_ats.clear();
    }

    fn load_soon(&mut self, side: Side) {
        let delay = self.random.range(MS, 60 * MS);
        if let Some(connection) = self.host(side).connection {
            self.own(side, delay, Own::Deliver(In::Loaded(connection)));
        }
    }

    fn suspects(&mut self, side: Side, suspicion: &Suspicion) {
        self.host(side).for_silence = matches!(suspicion, Suspicion::Silence { .. } | Suspicion::NotTaken);
        let busy = *suspicion == Suspicion::Refused(Refusal::Busy);
        let fine = busy || self.guest_ended || !self.faultless;
        self.checker.expect(fine, Broken::Needless, self.now);
    }

    fn stopped(&mut self, side: Side, reason: &StopReason) {
        self.hang_up(side);
        self.host(side).running = false;
        self.host(side).held.gate.hold();
        match reason {
            StopReason::Lost { .. } | StopReason::Diverged { .. } => {
                self.fact("a side loses at the arbiter and stops");
                self.judge_loser(side);
                if self.random.one_in(5) {
                    self.host(side).dead = true;
                } else {
                    let delay = self.random.range(MS, 100 * MS);
                    self.after(delay, Event::Return(side));
                }
            }
            StopReason::Ended => {
                let (host, other) = (&self.hosts[side as usize], &self.hosts[!side as usize]);
                let follows = other.backup_state() == Some(&backup::State::Following)
                    && other.common().generation == host.common().generation;
                let is_behind = self.is_verified && follows && other.guest.passed < host.guest.passed;
                self.checker.expect(!is_behind, Broken::EndedUnverified, self.now);
                self.guest_ended = true;
                self.fact("a guest ends");
            }
            StopReason::Fenced { .. } | StopReason::Refused(_) | StopReason::Mismatch(_) | StopReason::Operator => {
                self.broke(Broken::NoProgress(format!("seed {}: {side:?} stopped: {reason}", self.seed)));
            }
        }
    }

    fn schedule_tick(&mut self, side: Side, deadline: Option<u64>) {
        let Some(deadline) = deadline else { return };
        let wait = deadline.saturating_sub(self.clock(side));
        if wait > self.settings.heartbeat_ns && self.host(side).primary_state() == Some(&primary::State::Protected) {
            self.fact("an idle primary leaves out heartbeats");
        }
        let deadline = self.now + wait.div_ceil(self.clock_rate);
        if self.host(side).tick_at.is_none_or(|at| deadline < at) {
            self.host(side).tick_at = Some(deadline);
            let late =
                if self.random.one_in(50) { self.random.range(0, 30 * MS) } else { self.random.range(0, 200 * US) };
            self.own(side, deadline - self.now + late, Own::Tick);
        }
    }
}
