//! The model's state, and the effects of its actions.

use super::actions::{Action, Ending, InjectedBug, Item, Start};
use super::arbiter::{Won, number};
use super::machine::{Host, Machine};
use super::{A, B, Side, TIMEOUT};
use bytes::Bytes;
use lockstep_replication::backup::Backup;
use lockstep_replication::claim::{Answer, Question};
use lockstep_replication::common::Replica;
use lockstep_replication::input::Input;
use lockstep_replication::message::{Envelope, Message};
use lockstep_replication::phase::Phase;
use lockstep_replication::primary::{self, Primary};
use lockstep_replication::{Identity, Settings};

mod driver;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub now: u64,
    pub is_verified: bool,
    /// A backup has stopped for a divergence, although its primary had not won alone.
    pub deserted: bool,
    pub hosts: [Host; 2],
    pub guest_started: bool,
    pub switched: bool,
    /// The current and the previous contents of the arbiter's register.
    pub register: Won,
    pub register_before: Won,
    /// Claims that were given up and may still take effect.
    pub overdue: Vec<(Side, Question)>,
    /// Messages of an older generation that may still arrive.
    pub late: Vec<(Side, Envelope)>,
    pub crashes: u8,
    pub breaks: u8,
    pub give_ups: u8,
    /// A claim that was given up has won, or came too late.
    pub won_late: bool,
    pub came_too_late: bool,
    /// A winner learned that it was overtaken.
    pub overtaken: bool,
    /// A message of an older generation was refused.
    pub fenced: bool,
    /// For each position, the host whose output was written.
    pub seen: Vec<Side>,
    /// For each generation, the entries that a protecting backup has held.
    pub counted: [u64; 8],
    /// Outputs below this position were not written when a backup without them joined. They may be lost, because the
    /// network had accepted nothing for a timeout.
    pub given_up: u64,
    pub contradicted: bool,
    pub out_of_order: bool,
    pub unheld: bool,
    pub released_late: bool,
    pub left_after_the_survivor: bool,
    pub missing: bool,
    pub acknowledged_left: bool,
}

impl State {
    pub fn new(bug: InjectedBug, start: Start, is_verified: bool) -> Self {
        let settings = Settings {
            heartbeat_ns: TIMEOUT / 2,
            timeout_ns: TIMEOUT,
            retry_ns: TIMEOUT,
            start_alone: start == Start::Alone,
            ..Settings::default()
        };
        let identity = |side| Identity::new("vm", number(side), "host", "cpu").unwrap();
        let mut state = State {
            now: 0,
            is_verified,
            deserted: false,
            hosts: [
                Host::new(Machine::Primary(Primary::new(identity(A), settings))),
                Host::new(Machine::Backup(Backup::new(identity(B), settings))),
            ],
            guest_started: false,
            switched: false,
            register: (0, A, None),
            register_before: (0, A, None),
            overdue: Vec::new(),
            late: Vec::new(),
            crashes: 0,
            breaks: 0,
            give_ups: 0,
            won_late: false,
            came_too_late: false,
            overtaken: false,
            fenced: false,
            seen: Vec::new(),
            counted: [0; 8],
            given_up: 0,
            contradicted: false,
            out_of_order: false,
            unheld: false,
            released_late: false,
            left_after_the_survivor: false,
            missing: false,
            acknowledged_left: false,
        };
        state.on(bug, A, Input::Start);
        state.on(bug, B, Input::Start);
        match start {
            Start::Boot => {}
            Start::Alone => {
                while state.hosts[0].question.is_some() {
                    state.act(bug, Action::Arbitrate(A));
                    state.act(bug, Action::Answer(A));
                }
                state.act(bug, Action::Append(A));
            }
            Start::Switch => {
                state.act(bug, Action::Connect(B));
                state.settle(bug);
            }
            Start::Survivor => {
                state.act(bug, Action::Connect(B));
                state.settle(bug);
                state.act(bug, Action::Append(A));
                state.settle(bug);
                state.act(bug, Action::Write(A));
                state.act(bug, Action::Break(Ending::Close));
                // The first of the two to ask wins.
                state.settle(bug);
                assert_eq!(state.register, (2, A, None));
                // The loser returns as a new process. The faults so far do not count against the bounds.
                state.hosts[B as usize] = Host::new(Machine::Backup(Backup::new(identity(B), settings)));
                state.on(bug, B, Input::Start);
                (state.breaks, state.register_before) = (0, (1, A, None));
                state.hosts[A as usize].silence = false;
                let entries = state.hosts[A as usize].common().entries;
                let (received, executed) = (entries + 1, entries);
                let ack = Message::Ack { received, executed, executed_sent_at: 0, received_sent_at: 0 };
                let log = Message::Entries {
                    first: entries,
                    count: 1,
                    log: Bytes::new(),
                    sent_at: 0,
                    released: 0,
                    is_awaited: true,
                };
                state.late =
                    [(A, ack), (B, log)].map(|(side, message)| (side, Envelope { generation: 1, message })).into();
            }
        }
        state
    }

    /// Delivers all messages, and the arbiter answers all requests. No time passes.
    fn settle(&mut self, bug: InjectedBug) {
        for _ in 0..12 {
            for side in [A, B] {
                self.act(bug, Action::Deliver(side));
                if self.act(bug, Action::Arbitrate(side)) {
                    self.act(bug, Action::Answer(side));
                }
            }
        }
    }

    pub(super) fn host(&mut self, side: Side) -> &mut Host {
        &mut self.hosts[side as usize]
    }

    /// Writes all released outputs, if the lease holds.
    fn let_out(&mut self, bug: InjectedBug, side: Side) {
        if !self.hosts[side as usize].lease_holds(bug, self.now) {
            return;
        }
        while let Some((entry, maker)) = self.host(side).held.pop(0) {
            let (host, other) = (&self.hosts[side as usize], &self.hosts[!side as usize]);
            let protected = host.primary().is_some_and(|primary| *primary.state() == primary::State::Protected);
            let joining =
                host.primary().is_some_and(|primary| matches!(primary.state(), primary::State::Joining { .. }));
            let held = protected && entry < self.counted[host.common().generation as usize];
            self.unheld |= (protected || joining) && entry >= host.base && !held;
            self.acknowledged_left |= held;
            self.released_late |= protected && self.now - host.heard_at >= TIMEOUT;
            self.left_after_the_survivor |=
                other.lives_alone() && other.silence && other.common().generation > host.common().generation;
            while (self.seen.len() as u64) < entry.min(self.given_up) {
                self.seen.push(A);
            }
            match self.seen.get(entry as usize) {
                Some(before) => self.contradicted |= *before != maker,
                None if entry == self.seen.len() as u64 => self.seen.push(maker),
                None => self.out_of_order = true,
            }
        }
    }

    /// Ends the connection, without a close by either side.
    fn end_connection(&mut self, ending: Ending) {
        for host in &mut self.hosts {
            if host.connected && !host.dead {
                if ending == Ending::Cut {
                    host.incoming.clear();
                }
                if ending != Ending::Silence {
                    host.incoming.push_back(Item::Closed);
                }
            }
        }
    }

    /// Returns false if the action has no effect.
    pub fn act(&mut self, bug: InjectedBug, action: Action) -> bool {
        let done = self.do_act(bug, action);
        // A claim that expects an older generation has no effect at any time. Remove it, so that equal states are
        // recognised.
        if !matches!(bug, InjectedBug::ClaimUnasked | InjectedBug::StaleReadBelieved) {
            let (register, before) = (self.register.0, self.overdue.len());
            self.overdue.retain(|(_, question)| match question {
                Question::Claim { expected, .. } => expected.unwrap_or(0) >= register,
                Question::Read => false,
            });
            self.came_too_late |= self.overdue.len() < before;
        }
        done
    }

    fn do_act(&mut self, bug: InjectedBug, action: Action) -> bool {
        match action {
            Action::Step => self.now += super::STEP,
            Action::Tick(side) => {
                self.on(bug, side, Input::Tick { guest_clock_ns: 0 });
            }
            Action::Deliver(side) => return self.deliver(bug, side),
            Action::Connect(side) => self.connect(bug, side),
            Action::Append(side) => self.append(bug, side),
            Action::Write(side) => self.let_out(bug, side),
            Action::WentLive(side) => {
                let host = self.host(side);
                let entries = host.diverged_at.unwrap_or(host.common().entries);
                self.on(bug, side, Input::WentLive { entries });
            }
            Action::Execute(side) => {
                let entry = self.host(side).common().executed;
                self.host(side).held.push(entry, !side);
                self.on(bug, side, Input::Executed { entries: entry + 1, sent_at: 0 });
            }
            Action::Diverge(side) => {
                let entry = self.host(side).common().executed;
                self.host(side).diverged_at = Some(entry);
                if bug == InjectedBug::AckDivergence {
                    self.on(bug, side, Input::Executed { entries: entry + 1, sent_at: 0 });
                }
                let could_take_over = self.host(side).backup().is_some_and(|backup| backup.phase() != Phase::Ready);
                self.on(bug, side, Input::Diverged { entry, text: "".into() });
                self.deserted |=
                    could_take_over && self.host(side).backup().is_some_and(|backup| backup.phase() == Phase::Stopped);
            }
            Action::Switch => {
                self.switched = true;
                self.on(bug, A, Input::SwitchRequested);
            }
            Action::Park(side) => {
                let host = self.host(side);
                (host.park, host.parked) = (false, true);
                if host.running {
                    self.append(bug, side);
                    self.on(bug, side, Input::Parked);
                }
            }
            Action::Capture(side) => {
                let host = self.host(side);
                let Some(transfer) = host.capture.take() else { return false };
                let entries = host.common().entries;
                host.base = entries;
                if bug != InjectedBug::JoiningLeaks {
                    host.held.gate.release(entries);
                }
                self.on(bug, side, Input::Captured { transfer, entries, rest: Bytes::new() });
            }
            Action::Arbitrate(side) => {
                let Some(question) = self.host(side).question.take() else { return false };
                let answer = self.arbitrate(bug, side, question);
                let claimed = if answer == Answer::Won { self.register.0 } else { 0 };
                let host = self.host(side);
                (host.answer, host.claimed) = (Some(answer), claimed);
            }
            Action::ReadStale(side) => {
                let held = self.register_before.0;
                let host = self.host(side);
                host.question = None;
                (host.answer, host.claimed) = (Some(Answer::Holds((held > 0).then_some(held))), 0);
            }
            Action::GiveUp(side) => {
                self.give_ups += 1;
                let host = self.host(side);
                let question = host.question.take();
                (host.answer, host.claimed) = (Some(Answer::Unreachable), 0);
                if let Some(claim @ Question::Claim { .. }) = question {
                    self.overdue.push((side, claim));
                }
            }
            Action::CarryOut(which) => {
                let (side, question) = self.overdue.remove(which);
                self.won_late |= self.arbitrate(bug, side, question) == Answer::Won;
            }
            Action::AnswerOvertaken(side) => {
                let lost = self.lost(bug, side);
                self.overtaken = true;
                self.host(side).answer = Some(lost);
                return self.act(bug, Action::Answer(side));
            }
            Action::Late(which) => {
                let (side, mut envelope) = self.late.remove(which);
                if bug == InjectedBug::NoFence {
                    envelope = self.hosts[side as usize].unfenced(envelope);
                }
                let before = self.hosts[side as usize].common().link.fenced.0;
                self.on(bug, side, Input::Received(envelope));
                self.fenced |= self.hosts[side as usize].common().link.fenced.0 > before;
            }
            Action::Answer(side) => {
                let Some(answer) = self.host(side).answer.take() else { return false };
                self.host(side).claimed = 0;
                self.on(bug, side, Input::Arbiter(answer));
            }
            Action::Crash(side, ending) => {
                self.crashes += 1;
                let host = self.host(side);
                host.dead = true;
                host.incoming.clear();
                if host.connected {
                    self.end_connection(ending);
                }
            }
            Action::Break(ending) => {
                self.breaks += 1;
                self.end_connection(ending);
            }
        }
        true
    }

    fn connect(&mut self, bug: InjectedBug, side: Side) {
        self.host(side).connecting = false;
        let other = &self.hosts[!side as usize];
        let stopped = other.primary().is_none_or(|primary| matches!(primary.state(), primary::State::Stopped(_)));
        if other.dead || other.connected || stopped {
            return self.on(bug, side, Input::Disconnected);
        }
        for host in &mut self.hosts {
            host.connected = true;
            host.incoming.push_back(Item::Opened);
        }
    }

    fn append(&mut self, bug: InjectedBug, side: Side) {
        let Some(entry) = self.host(side).primary().map(|primary| primary.common().entries) else { return };
        self.on(bug, side, Input::Appended { entries: 1, log: Bytes::from_static(b"1"), is_awaited: true });
        // If the primary only now finds that it may not continue, it has not logged the entry.
        if self.host(side).primary().is_some_and(|primary| primary.common().entries > entry) {
            self.host(side).held.push(entry, side);
        }
    }
}
