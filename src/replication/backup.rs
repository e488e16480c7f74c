//! The backup: it receives the log, acknowledges it at once, replays it, and continues the guest when the primary
//! fails.
//!
//! ```text
//!             hello          loaded        welcome            suspicion         won g+1
//!  Connecting -----> Loading ------> Ready -------> Following ---------> Asking -------> GoingLive
//!    ^  | refused       | lost link    |                | goodbye          | lost            | went live
//!    |  +--> Stopped    |              |                v                  v                 v
//!    +------------------+--------------+            Finishing ---------> Stopped           Live
//! ```
//!
//! Up to Ready the primary does not depend on this backup, so a backup that loses its primary there only connects
//! again. From Following on it may have to take over. A backup that suspects its primary closes the connection *before*
//! it asks the arbiter, and acknowledges nothing after that.
//!
//! In a verified pair it acknowledges only what it has executed, and a divergence leads from Following to Asking.

use super::claim::{Answer, Election, Outcome};
use super::common::{Replica, ReplicaCommon};
use super::fence::Fence;
use super::input::Input;
use super::message::{self, Envelope, Goodbye, Hello, Kind, Message, Refusal, Role};
use super::phase::Phase;
use super::{Identity, Method, Pairing, Settings, StopReason, Suspicion, Violation};
use std::sync::Arc;

mod end;
mod takeover;
mod terms;

pub use terms::{Action, State};

/// The backup's state machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Backup {
    state: State,
    common: ReplicaCommon,
    /// `sent_at` of the newest frame whose entries or horizon the vCPU has passed.
    executed_sent_at: u64,
    /// Whether the primary has been told what was executed.
    reported: bool,
    /// The primary has handed over: the next generation is won for a pair in which the old primary is the backup.
    handover: bool,
    /// In a verified pair: something waits until the entries below this number are executed.
    awaited: Option<u64>,
    /// In a verified pair: its divergence, which is the reason to stop if the primary wins.
    divergence: Option<StopReason>,
}

impl Replica for Backup {
    type Action = Action;

    fn on(&mut self, now: u64, input: Input, out: &mut Vec<Action>) {
        // After going live a primary replaces this state machine.
        if matches!(self.state, State::Live | State::Stopped(_)) {
            return;
        }
        // Before the input is handled: a process that was stopped must not act on messages that waited for it.
        if let Some(silence_ns) = self.common.link.silence(now, self.silence_limit_ns()) {
            self.lose_link(now, Suspicion::Silence { silence_ns }, out);
        }
        match input {
            Input::Start => self.on_start(out),
            Input::Connected => self.on_connected(now, out),
            Input::Disconnected => self.on_disconnected(now, out),
            Input::DataReceived => self.common.link.note_received(now),
            Input::Received(envelope) => self.on_received(now, envelope, out),
            Input::Loaded => {
                if matches!(self.state, State::Loading | State::Restoring) {
                    self.state = State::Ready;
                    out.push(self.send(Message::Welcome));
                }
            }
            Input::Executed { entries, sent_at } => self.on_executed(entries, sent_at, out),
            Input::Diverged { entry, text } => self.on_diverged(now, entry, &text, out),
            Input::WentLive { entries } => self.on_went_live(now, entries, out),
            Input::GuestEnded => {
                self.common.ended = self.has_machine();
                self.finish_if_done(out);
            }
            Input::Arbiter(answer) => self.on_answer(now, answer, out),
            Input::Fenced { newer } => self.stop(StopReason::Fenced { generation: self.common.generation, newer }, out),
            Input::StopRequested => self.on_stop_requested(out),
            Input::Tick { .. }
            | Input::Appended { .. }
            | Input::Horizon { .. }
            | Input::Left { .. }
            | Input::Captured { .. }
            | Input::SwitchRequested
            | Input::Parked => {}
        }
        self.on_time(now, out);
    }

    fn set_pairing(&mut self, pairing: Pairing) {
        self.common.pairing = pairing;
    }

    fn set_peer_outdated(&mut self, is_outdated: bool) {
        self.common.is_peer_outdated = is_outdated;
    }

    fn next_deadline(&self) -> Option<u64> {
        let again_at = match &self.state {
            State::Connecting { again_at } => *again_at,
            State::Taking(election) | State::Asking(election) => election.deadline(),
            State::Live => return None,
            State::Loading
            | State::Receiving
            | State::Restoring
            | State::Ready
            | State::Following
            | State::Finishing
            | State::GoingLive
            | State::Stopped(_) => None,
        };
        [self.common.link.deadline(self.silence_limit_ns()), again_at].into_iter().flatten().min()
    }

    fn phase(&self) -> Phase {
        self.state.phase()
    }

    fn common(&self) -> &ReplicaCommon {
        &self.common
    }
}

impl Backup {
    /// A backup that has done nothing yet.
    pub fn new(me: Identity, settings: Settings) -> Self {
        Self::with(ReplicaCommon::new(me, settings), State::Connecting { again_at: None })
    }

    /// The successor of hosts that were all lost. It has no machine before the driver makes one from the machine log,
    /// after [`Action::GoLive`].
    pub fn successor(me: Identity, settings: Settings) -> Self {
        let (election, _) = Election::first(settings.only_after, settings.starts_after);
        Self::with(ReplicaCommon::new(me, settings), State::Asking(election))
    }

    /// A backup that has executed every log entry.
    pub(super) fn with(common: ReplicaCommon, state: State) -> Self {
        let common = ReplicaCommon { executed: common.entries, ..common };
        Backup { state, common, executed_sent_at: 0, reported: true, handover: false, awaited: None, divergence: None }
    }

    /// The current state.
    pub fn state(&self) -> &State {
        &self.state
    }

    fn on_start(&mut self, out: &mut Vec<Action>) {
        if let State::Asking(election) = &self.state {
            return out.push(Action::Ask(election.question()));
        }
        if self.state != State::Following {
            return out.push(Action::Connect);
        }
        // This replica was the primary until now. The new primary lets no output leave before it receives this
        // acknowledgement.
        self.send_ack(out);
        if self.common.stop_requested {
            self.on_stop_requested(out);
        }
    }

    /// Whether there is a machine for the current log. Events of an abandoned machine may still arrive.
    fn has_machine(&self) -> bool {
        match self.state {
            State::Connecting { .. } | State::Loading | State::Receiving | State::Restoring | State::Stopped(_) => {
                false
            }
            State::Ready
            | State::Following
            | State::Finishing
            | State::Taking(_)
            | State::Asking(_)
            | State::GoingLive
            | State::Live => true,
        }
    }

    fn gets_checkpoints(&self) -> bool {
        self.common.settings.method != Method::Replay
    }

    /// How long the primary may be silent, ns.
    fn silence_limit_ns(&self) -> u64 {
        // Before the Welcome no output depends on this backup.
        let joins = !self.has_machine() || self.state == State::Ready;
        if joins { self.common.settings.patience_ns() } else { self.common.settings.timeout_ns }
    }

    /// The primary waits until the entries below this number are [executed](Input::Executed).
    pub fn awaited(&self) -> Option<u64> {
        self.awaited
    }

    fn on_executed(&mut self, entries: u64, sent_at: u64, out: &mut Vec<Action>) {
        if !self.has_machine() {
            return;
        }
        let before = self.common.executed;
        self.common.executed = before.max(entries).min(self.common.entries);
        self.executed_sent_at = self.executed_sent_at.max(sent_at);
        self.reported = false;
        if self.awaited.is_some() && self.state == State::Following && self.common.executed > before {
            self.send_ack(out);
        }
        self.awaited.take_if(|end| *end <= self.common.executed);
    }

    fn on_connected(&mut self, now: u64, out: &mut Vec<Action>) {
        match self.state {
            State::Connecting { again_at: None } if !self.common.link.is_up() => {
                self.common.link.open(now, Fence::Unknown);
                let hello = Hello::new(Role::Backup, &self.common.me, &self.common.settings);
                out.push(self.send(Message::Hello(Box::new(hello))));
                // The primary may answer late, because it may have to win a generation first.
                self.common.link.greet(now);
            }
            // The driver connects only on `Connect`, and only once, so this event is not expected here.
            State::Connecting { .. }
            | State::Loading
            | State::Receiving
            | State::Restoring
            | State::Ready
            | State::Following
            | State::Finishing
            | State::Taking(_)
            | State::Asking(_)
            | State::GoingLive
            | State::Live
            | State::Stopped(_) => {}
        }
    }

    fn on_disconnected(&mut self, now: u64, out: &mut Vec<Action>) {
        let attempt_failed = self.state == State::Connecting { again_at: None };
        if self.common.link.is_up() || attempt_failed {
            self.lose_link(now, Suspicion::Closed, out);
        }
    }

    fn on_received(&mut self, now: u64, Envelope { generation, message }: Envelope, out: &mut Vec<Action>) {
        if !self.common.link.is_up() {
            return;
        }
        match self.common.link.admit(message.kind(), generation) {
            Ok(()) => {
                self.common.link.note_received(now);
                self.on_message(now, generation, message, out);
            }
            Err(violation) => self.lose_link(now, Suspicion::Violation(violation), out),
        }
    }

    /// Sends `message` with the generation that this replica holds or shares.
    fn send(&self, message: Message) -> Action {
        Action::Send(self.common.envelope(message))
    }

    fn on_message(&mut self, now: u64, generation: u64, message: Message, out: &mut Vec<Action>) {
        let kind = message.kind();
        if let Message::Entries { sent_at, released, .. }
        | Message::Horizon { sent_at, released, .. }
        | Message::Heartbeat { sent_at, released, .. } = message
        {
            if !self.have_left(now, released, out) {
                return;
            }
            self.common.sent_at = self.common.sent_at.max(sent_at);
        }
        match (message, &self.state) {
            (
                Message::Entries { first, count, log, sent_at, is_awaited, .. },
                State::Restoring | State::Ready | State::Following,
            ) => {
                if first == self.common.entries {
                    self.common.entries += u64::from(count);
                    // Replay first: an acknowledged entry must already be with the vCPU.
                    out.push(Action::Replay { first, count, log, sent_at });
                    if is_awaited && self.common.is_verified() {
                        self.awaited = Some(self.common.entries);
                    } else if is_awaited && self.state == State::Following {
                        self.send_ack(out);
                    }
                } else {
                    let violation = Violation::Gap { expected: self.common.entries, found: first };
                    self.lose_link(now, Suspicion::Violation(violation), out);
                }
            }
            (Message::Horizon { entries, at, sent_at, .. }, State::Restoring | State::Ready | State::Following) => {
                if entries == self.common.entries {
                    out.push(Action::RunTo { entries, at, sent_at });
                } else {
                    let violation = Violation::Gap { expected: self.common.entries, found: entries };
                    self.lose_link(now, Suspicion::Violation(violation), out);
                }
            }
            (Message::Heartbeat { guest_clock_ns, .. }, state) => {
                self.common.link.heartbeats.0 += 1;
                self.common.guest_clock_ns = self.common.guest_clock_ns.max(guest_clock_ns);
                if *state == State::Following {
                    // At once, because it renews the primary's lease.
                    self.send_ack(out);
                    // The next heartbeat to the primary shares a wake-up there with this answer.
                    self.common.link.set_slack(0);
                    self.common.link.hasten_heartbeat(now, self.common.settings.heartbeat_ns);
                }
            }
            (Message::Hello(hello), State::Connecting { .. }) => self.on_hello(now, generation, hello, out),
            (Message::OtherVersion { version }, State::Connecting { .. }) => {
                self.refuse(Refusal::Version { ours: message::VERSION, theirs: version }, out);
            }
            (Message::Boot(boot), State::Loading) => out.push(Action::Load(boot)),
            (Message::Transfer(boot), State::Loading) => {
                self.state = State::Receiving;
                out.push(Action::LoadBlank(boot));
            }
            (Message::Chunk(chunk), State::Receiving) => out.push(Action::Apply(chunk)),
            (Message::Chunk(chunk), State::Following) if self.gets_checkpoints() => out.push(Action::Apply(chunk)),
            (Message::State { entries, rest }, State::Receiving) => {
                // The log continues from here.
                (self.common.entries, self.common.executed, self.common.left) = (entries, entries, entries);
                self.state = State::Restoring;
                out.push(Action::Restore { entries, rest });
            }
            (Message::State { entries, rest }, State::Following)
                if self.gets_checkpoints() && entries >= self.common.entries =>
            {
                (self.common.entries, self.common.executed, self.common.left) = (entries, entries, entries);
                // Restore first: an acknowledged checkpoint must already be complete.
                out.push(Action::Restore { entries, rest });
                self.send_ack(out);
            }
            (Message::Welcome, State::Ready) => {
                self.state = State::Following;
                self.send_ack(out);
            }
            (Message::Handover { entries, released }, State::Following) => {
                self.on_handover(now, entries, released, out)
            }
            (Message::Refuse(refusal), State::Connecting { .. }) if *refusal != Refusal::Busy => {
                self.stop(StopReason::Refused(*refusal), out);
            }
            (Message::Refuse(refusal), _) => self.lose_link(now, Suspicion::Refused(*refusal), out),
            (Message::Goodbye(Goodbye::Ended { entries }), State::Following) if entries == self.common.entries => {
                self.state = State::Finishing;
                self.common.link.close();
                out.push(Action::Disconnect);
                self.finish_if_done(out);
            }
            // The guest ended while this backup was joining, and all its outputs have left.
            (Message::Goodbye(Goodbye::Ended { .. }), State::Receiving | State::Restoring | State::Ready) => {
                self.stop(StopReason::Ended, out);
            }
            (Message::Goodbye(goodbye), _) => self.lose_link(now, Suspicion::Left(goodbye), out),
            (
                Message::Hello(_)
                | Message::OtherVersion { .. }
                | Message::Welcome
                | Message::Boot(_)
                | Message::Transfer(_)
                | Message::Chunk(_)
                | Message::State { .. }
                | Message::Handover { .. }
                | Message::Forwarded(_)
                | Message::Operate(_)
                | Message::Took { .. }
                | Message::Entries { .. }
                | Message::Horizon { .. }
                | Message::Ack { .. }
                | Message::Diverged { .. },
                _,
            ) => self.lose_link(now, Suspicion::Violation(Violation::Unexpected(kind)), out),
        }
    }

    /// Outputs of entries below `released` have left the primary. Returns false if that is impossible; then the primary
    /// is given up.
    fn have_left(&mut self, now: u64, released: u64, out: &mut Vec<Action>) -> bool {
        let possible = released <= self.common.entries;
        if !possible {
            let violation = Violation::Released { released, acknowledged: self.common.entries };
            self.lose_link(now, Suspicion::Violation(violation), out);
        } else if released > self.common.left {
            self.common.left = released;
            out.push(Action::Left { below: released });
        }
        possible
    }

    fn on_hello(&mut self, now: u64, generation: u64, hello: Box<Hello>, out: &mut Vec<Action>) {
        if let Some(refusal) = self.common.mismatch(&hello, Role::Primary) {
            return self.refuse(refusal, out);
        }
        if generation == 0 {
            // A primary sends its hello only after it has won a generation.
            let violation = Violation::Generation { kind: Kind::Hello, expected: 1, found: 0 };
            return self.lose_link(now, Suspicion::Violation(violation), out);
        }
        self.common.settings.heartbeat_ns = hello.heartbeat_ns;
        self.common.settings.timeout_ns = hello.timeout_ns;
        self.common.settings.method = hello.method;
        self.common.settings.machine_log = hello.machine_log;
        self.common.generation = generation;
        self.common.link.fence = Fence::at(generation);
        self.common.peer = Some(Arc::from(hello));
        self.state = State::Loading;
    }

    fn refuse(&mut self, refusal: Refusal, out: &mut Vec<Action>) {
        out.push(Action::Send(Envelope::refuse(refusal.clone())));
        self.stop(StopReason::Mismatch(refusal), out);
    }

    fn send_ack(&mut self, out: &mut Vec<Action>) {
        let executed = self.common.executed;
        // The primary holds outputs, a switch and the guest's end until their entries count as received.
        let received = if self.common.is_verified() { executed } else { self.common.entries };
        let (executed_sent_at, received_sent_at) = (self.executed_sent_at, self.common.sent_at);
        out.push(self.send(Message::Ack { received, executed, executed_sent_at, received_sent_at }));
        self.reported = true;
    }

    /// Gives up the connection, which also ends all acknowledgements, and then acts according to the state.
    fn lose_link(&mut self, now: u64, suspicion: Suspicion, out: &mut Vec<Action>) {
        let was_up = self.common.link.close();
        if suspicion != Suspicion::Closed {
            out.push(Action::Disconnect);
        }
        match &self.state {
            State::Following => {
                out.push(Action::Suspect(suspicion));
                self.ask_for_the_next(out);
            }
            State::Taking(election) => {
                out.push(Action::Suspect(suspicion));
                self.state = State::Asking(election.clone());
            }
            State::GoingLive if was_up => out.push(Action::Suspect(suspicion)),
            State::Connecting { .. } | State::Loading | State::Receiving | State::Restoring | State::Ready => {
                out.push(Action::Suspect(suspicion));
                self.state = State::Connecting { again_at: Some(now.saturating_add(self.common.settings.retry_ns)) };
                self.forget();
            }
            State::Finishing | State::Asking(_) | State::GoingLive | State::Live | State::Stopped(_) => {}
        }
    }

    /// Forgets the primary and its log.
    fn forget(&mut self) {
        self.common.peer = None;
        self.common.generation = 0;
        (self.common.entries, self.common.executed, self.common.left) = (0, 0, 0);
        (self.common.sent_at, self.executed_sent_at) = (0, 0);
        (self.reported, self.common.ended, self.awaited) = (true, false, None);
    }

    fn ask_for_the_next(&mut self, out: &mut Vec<Action>) {
        let (election, question) = Election::after(self.common.generation);
        self.state = State::Asking(election);
        out.push(Action::Ask(question));
    }

    fn on_answer(&mut self, now: u64, answer: Answer, out: &mut Vec<Action>) {
        let (State::Taking(election) | State::Asking(election)) = &mut self.state else { return };
        match election.on_answer(now, answer, self.common.settings.retry_ns) {
            Outcome::Ask(question) => out.push(Action::Ask(question)),
            Outcome::Won(generation) => self.on_won(generation, out),
            // This replica had handed over, and the new primary has won this generation for both.
            Outcome::Lost { generation, holder }
                if holder.generation == generation && holder.shared_with == Some(self.common.me.host()) =>
            {
                self.common.generation = generation;
                self.ask_for_the_next(out);
            }
            Outcome::Lost { generation, holder } => {
                let reason = self.divergence.take().unwrap_or(StopReason::Lost { generation, holder });
                self.stop(reason, out);
            }
            Outcome::Pending => {}
        }
    }

    fn on_time(&mut self, now: u64, out: &mut Vec<Action>) {
        match &mut self.state {
            State::Connecting { again_at } => {
                out.extend(again_at.take_if(|at| *at <= now).map(|_| Action::Connect));
            }
            State::Taking(election) | State::Asking(election) => out.extend(election.on_time(now).map(Action::Ask)),
            // The primary that replaces this state machine sends the next heartbeat.
            State::Live => return,
            State::Loading
            | State::Receiving
            | State::Restoring
            | State::Ready
            | State::Following
            | State::Finishing
            | State::GoingLive
            | State::Stopped(_) => {}
        }
        if self.common.link.heartbeat_due(now, self.common.settings.heartbeat_ns) {
            let (guest_clock_ns, released) = (self.common.guest_clock_ns, self.common.left);
            out.push(self.send(Message::Heartbeat { sent_at: now, guest_clock_ns, released }));
            if self.state == State::Following && !self.reported {
                self.send_ack(out);
            }
            // The primary's heartbeats set the pace, so this timer ends after that of an idle primary.
            let slack_ns =
                if self.state == State::Following { self.common.settings.idle_slack_ns() * 11 / 10 } else { 0 };
            self.common.link.set_slack(slack_ns);
        }
    }
}
