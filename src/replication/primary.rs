//! The primary: it runs the guest, sends the log to the backup, and releases an output when the backup has every log
//! entry up to that output.
//!
//! ```text
//!            hello          won g          welcome          suspicion         won g+1
//!  Waiting ---------> Claiming ----> Preparing ----> Protected ----> Asking ---------> Unprotected
//!     ^                                  | (lost link)    | guest ended,  | lost            | guest ended
//!     +----------------------------------+                v all acked     v                 v
//!                                                                     Stopped
//! ```
//!
//! With `start_alone` it goes from Claiming directly to Unprotected. There the running guest can get a backup, and in
//! Protected the operator can switch the roles:
//!
//! ```text
//!              hello               captured          welcome            all acked              took g+1
//!  Unprotected -----> Transferring --------> Joining -------> Protected ---------> HandingOver --------> HandedOver
//!          ^               | lost link          | lost link                             | lost link, or not taken ^
//!          +---------------+--------------------+                                       +-------------------------+
//! ```
//!
//! A backup replaces a primary in HandedOver (`Primary::into_backup`). It follows the new primary, or if the connection
//! was lost, it asks the arbiter.
//!
//! A backup that took over after a failure begins in Unprotected, one that took over in a switch begins in Protected
//! (`Backup::into_primary`).

use super::claim::{Answer, Election, Outcome};
use super::common::{Replica, ReplicaCommon};
use super::fence::Fence;
use super::flow::Flow;
use super::input::Input;
use super::lease::Lease;
use super::link;
use super::message::{self, Envelope, Hello, Message, Refusal, Role};
use super::phase::Phase;
use super::{Identity, Method, Pairing, Settings, StopReason, Suspicion, Violation};
use std::sync::Arc;
use switch::Switch;

mod end;
mod figures;
mod log;
mod pace;
mod switch;
mod terms;
mod transfer;

pub use terms::{Action, NoSwitch, State};

/// The primary's state machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Primary {
    state: State,
    common: ReplicaCommon,
    /// Entries acknowledged by the backup: `executed <= acked <= entries`.
    acked: u64,
    /// The entry at which this pair's log begins. When it began, the outputs of all earlier entries had been queued.
    base: u64,
    /// Number of transfers begun.
    transfer: u64,
    lease: Lease,
    flow: Flow,
    pace: pace::Pace,
    switch: Switch,
    since_checkpoint: log::SinceCheckpoint,
    /// When a guest that has ended stops waiting for its last outputs to leave, ns.
    patience_ends: Option<u64>,
}

impl Replica for Primary {
    type Action = Action;

    fn on(&mut self, now: u64, input: Input, out: &mut Vec<Action>) {
        // After a handover a backup replaces this state machine.
        if matches!(self.state, State::HandedOver | State::Stopped(_)) {
            return;
        }
        // Before the input is handled: a process that was stopped must not act on messages that waited for it.
        if let Some(silence_ns) = self.common.link.silence(now, self.silence_limit_ns()) {
            self.lose_link(now, Suspicion::Silence { silence_ns }, out);
        }
        match input {
            Input::Start => self.on_start(now, out),
            Input::Tick { guest_clock_ns } => {
                self.common.guest_clock_ns = guest_clock_ns;
                self.common.link.hasten_heartbeat(now, self.common.settings.heartbeat_ns);
            }
            Input::Connected => {
                self.on_disconnected(now, out);
                // The new backup does not know a generation yet.
                self.common.link.open(now, Fence::at(0));
            }
            Input::Disconnected => self.on_disconnected(now, out),
            Input::DataReceived => self.common.link.note_received(now),
            Input::Received(envelope) => self.on_received(now, envelope, out),
            Input::Appended { entries, log, is_awaited } => self.on_appended(now, entries, log, is_awaited, out),
            Input::Horizon { entries, at } => self.on_horizon(now, entries, at, out),
            Input::Left { below } => {
                // The vCPU thread first appends an entry and then queues its output. So the output of the newest entry
                // may not be queued yet; those of all earlier entries are.
                let newest = self.common.entries.saturating_sub(1).max(self.base);
                let queued = if self.common.ended || below == u64::MAX { below } else { below.min(newest) };
                self.common.left = self.common.left.max(queued);
                self.admit_if_left(now, out);
                self.finish_if_done(now, out);
            }
            Input::GuestEnded => {
                self.common.ended = true;
                self.switch.end();
                self.send_last_entries(now, out);
                self.finish_if_done(now, out);
            }
            Input::Arbiter(answer) => self.on_answer(now, answer, out),
            Input::StopRequested => self.on_stop_requested(out),
            Input::Captured { transfer, entries, rest } => self.on_captured(transfer, entries, rest, out),
            Input::SwitchRequested => self.on_switch_requested(out),
            Input::Parked => self.on_parked(now, out),
            Input::Fenced { newer } => {
                // The host with the newer generation has won it at the arbiter.
                out.push(Action::Hold);
                self.stop(StopReason::Fenced { generation: self.common.generation, newer }, out);
            }
            Input::Loaded | Input::Executed { .. } | Input::Diverged { .. } | Input::WentLive { .. } => {}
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
        let other = match &self.state {
            State::Claiming(election) | State::Asking(election) => election.deadline(),
            State::Joining { patience_ends } => *patience_ends,
            State::HandingOver { until } => Some(*until),
            State::HandedOver => return None,
            State::Waiting
            | State::Preparing
            | State::Protected
            | State::Unprotected
            | State::Transferring
            | State::Stopped(_) => None,
        };
        [self.common.link.deadline(self.silence_limit_ns()), other].into_iter().flatten().min()
    }

    fn phase(&self) -> Phase {
        self.state.phase()
    }

    fn common(&self) -> &ReplicaCommon {
        &self.common
    }
}

impl Primary {
    /// A primary that has done nothing yet.
    pub fn new(me: Identity, settings: Settings) -> Self {
        Self::with(ReplicaCommon::new(me, settings), State::Waiting)
    }

    /// Stops waiting for the first backup. Returns the claim that lets the guest start, or `None` in any other state.
    pub fn start_alone(&mut self) -> Option<Action> {
        if self.state != State::Waiting {
            return None;
        }
        let (election, question) = match self.common.generation {
            0 => Election::first(self.common.settings.only_after, self.common.settings.starts_after),
            // It has won that for a backup which was then lost, and another host may have booted the VM since.
            generation => Election::after(generation),
        };
        (self.state, self.common.settings.start_alone) = (State::Claiming(election), true);
        Some(Action::Ask(question))
    }

    /// A primary whose backup, if there is one, has executed every log entry.
    pub(super) fn with(common: ReplicaCommon, state: State) -> Self {
        let entries = common.entries;
        Primary {
            state,
            acked: entries,
            base: entries,
            transfer: 0,
            // After a switch the lease begins with the old primary's first message as the backup.
            lease: Lease::default(),
            flow: Flow::new(&common.settings),
            pace: pace::Pace::default(),
            switch: Switch::No,
            since_checkpoint: log::SinceCheckpoint::default(),
            patience_ends: None,
            common: ReplicaCommon { executed: entries, ..common },
        }
    }

    /// How long the backup may be silent, ns.
    fn silence_limit_ns(&self) -> u64 {
        match self.state {
            // In these states no output waits for the backup.
            State::Waiting | State::Claiming(_) | State::Preparing | State::Unprotected | State::Transferring => {
                self.common.settings.patience_ns()
            }
            State::Joining { .. }
            | State::Protected
            | State::Asking(_)
            | State::HandingOver { .. }
            | State::HandedOver
            | State::Stopped(_) => self.common.settings.timeout_ns,
        }
    }

    fn on_disconnected(&mut self, now: u64, out: &mut Vec<Action>) {
        if self.common.link.is_up() {
            self.lose_link(now, Suspicion::Closed, out);
        }
    }

    fn on_start(&mut self, now: u64, out: &mut Vec<Action>) {
        self.flow.reserve();
        match self.state {
            State::Waiting if self.common.settings.start_alone => self.claim_first(out),
            // A backup that has just become a primary begins in one of the next two states.
            State::Unprotected => self.go_on_alone(now, out),
            // The connection was lost while this replica went live.
            State::Protected if !self.common.link.is_up() => self.lose_link(now, Suspicion::Closed, out),
            _ => {}
        }
        if std::mem::take(&mut self.common.stop_requested) {
            self.on_stop_requested(out);
        }
    }

    fn claim_first(&mut self, out: &mut Vec<Action>) {
        let (election, question) = Election::first(self.common.settings.only_after, self.common.settings.starts_after);
        self.state = State::Claiming(election);
        out.push(Action::Ask(question));
    }

    fn on_received(&mut self, now: u64, Envelope { generation, message }: Envelope, out: &mut Vec<Action>) {
        if !self.common.link.is_up() {
            return;
        }
        match self.common.link.admit(message.kind(), generation) {
            Ok(()) => {
                self.common.link.note_received(now);
                self.on_message(now, message, out);
            }
            Err(violation) => self.lose_link(now, Suspicion::Violation(violation), out),
        }
    }

    /// Sends `message` with the generation that this replica holds.
    fn send(&self, message: Message) -> Action {
        Action::Send(self.common.envelope(message))
    }

    fn on_message(&mut self, now: u64, message: Message, out: &mut Vec<Action>) {
        let kind = message.kind();
        match (message, &self.state) {
            (Message::Ack { received, executed, executed_sent_at, received_sent_at }, State::Protected) => {
                self.on_ack(now, (received, executed), (executed_sent_at, received_sent_at), out);
            }
            (Message::Heartbeat { .. }, _) => self.common.link.heartbeats.0 += 1,
            (Message::Hello(hello), _) if self.common.link.phase() == link::Phase::Open => {
                self.on_hello(now, hello, out)
            }
            (Message::OtherVersion { version }, _) if self.common.link.phase() == link::Phase::Open => {
                self.refuse(Refusal::Version { ours: message::VERSION, theirs: version }, out);
            }
            (Message::Welcome, State::Preparing | State::Joining { patience_ends: None }) => self.on_welcome(now, out),
            // For entries that it had acknowledged before it was asked to take over.
            (Message::Ack { .. }, State::HandingOver { .. }) => {}
            (Message::Took { sent_at }, State::HandingOver { .. }) => self.on_took(sent_at, out),
            // Packets that arrived at the old primary after it had handed over. This replica may already be handing
            // over again.
            (Message::Forwarded(packets), State::Protected | State::HandingOver { .. }) => {
                out.push(Action::Inject(packets))
            }
            (Message::Operate(operation), State::Protected | State::HandingOver { .. }) => {
                out.push(Action::Operate(operation));
            }
            (Message::Diverged { entry, text }, _) => self.lose_link(now, Suspicion::Diverged { entry, text }, out),
            (Message::Refuse(refusal), _) => self.lose_link(now, Suspicion::Refused(*refusal), out),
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
                | Message::Ack { .. },
                _,
            ) => self.lose_link(now, Suspicion::Violation(Violation::Unexpected(kind)), out),
        }
    }

    fn on_hello(&mut self, now: u64, hello: Box<Hello>, out: &mut Vec<Action>) {
        if let Some(refusal) = self.common.mismatch(&hello, Role::Backup) {
            return self.refuse(refusal, out);
        }
        match &self.state {
            State::Waiting => {
                self.common.peer = Some(Arc::from(hello));
                self.common.link.greet(now);
                if self.common.generation == 0 { self.claim_first(out) } else { self.prepare(out) }
            }
            // The backup lost its connection while this primary was claiming its generation, and has connected again.
            State::Claiming(_) if !self.common.settings.start_alone => {
                self.common.peer = Some(Arc::from(hello));
                self.common.link.greet(now);
            }
            State::Unprotected => {
                self.common.peer = Some(Arc::from(hello));
                self.common.link.greet(now);
                self.begin_transfer(out);
            }
            State::Claiming(_)
            | State::Preparing
            | State::Protected
            | State::Asking(_)
            | State::Transferring
            | State::Joining { .. }
            | State::HandingOver { .. } => self.refuse(Refusal::Busy, out),
            State::HandedOver | State::Stopped(_) => {}
        }
    }

    /// Refuses the peer and closes the connection; the state does not change.
    fn refuse(&mut self, refusal: Refusal, out: &mut Vec<Action>) {
        out.push(Action::Send(Envelope::refuse(refusal)));
        out.push(Action::Disconnect);
        self.common.link.close();
    }

    fn send_hello(&mut self, out: &mut Vec<Action>) {
        // This hello tells the backup which generation to use.
        self.common.link.fence.expect(self.common.generation);
        let hello = Hello::new(Role::Primary, &self.common.me, &self.common.settings);
        out.push(self.send(Message::Hello(Box::new(hello))));
    }

    fn prepare(&mut self, out: &mut Vec<Action>) {
        self.send_hello(out);
        out.push(Action::SendBoot);
        self.state = State::Preparing;
    }

    fn on_welcome(&mut self, now: u64, out: &mut Vec<Action>) {
        if self.state == State::Preparing {
            self.protect(now, out);
            return out.push(Action::StartGuest);
        }
        self.state = State::Joining { patience_ends: Some(now.saturating_add(self.common.settings.timeout_ns)) };
        self.admit_if_left(now, out);
    }

    /// From now on the backup may take over.
    fn protect(&mut self, now: u64, out: &mut Vec<Action>) {
        // From now on the guest may have run with this backup, so this replica may continue alone only after it has won
        // the next generation. The backup asks the arbiter only after it has received this welcome, and then everything
        // that has left is in its history. It receives the welcome later than now, so it does not give up this primary
        // for its silence before a time-out from now.
        self.state = State::Protected;
        out.push(Action::Lease { until_ns: self.lease.begin(now, self.common.settings.timeout_ns) });
        out.push(self.send(Message::Welcome));
    }

    /// Gives up the connection. What follows depends on whether the backup may take over.
    fn lose_link(&mut self, now: u64, suspicion: Suspicion, out: &mut Vec<Action>) {
        self.common.link.close();
        if self.state == State::Protected {
            // Hold before the connection closes: a backup that finds it closed may be live a moment later.
            out.push(Action::Hold);
        }
        if suspicion != Suspicion::Closed {
            out.push(Action::Disconnect);
        }
        match self.state {
            State::Protected => {
                out.push(Action::Suspect(suspicion));
                self.give_up_switch(out);
                let (election, question) = Election::after(self.common.generation);
                self.state = State::Asking(election);
                out.push(Action::Ask(question));
            }
            State::HandingOver { .. } => {
                out.push(Action::Suspect(suspicion));
                self.give_up_successor(out);
            }
            State::Transferring | State::Joining { .. } => {
                out.push(Action::Suspect(suspicion));
                self.end_transfer(now, out);
            }
            State::Preparing => {
                out.push(Action::Suspect(suspicion));
                self.state = State::Waiting;
                self.common.peer = None;
            }
            State::Claiming(_) => self.common.peer = None,
            State::Waiting | State::Asking(_) | State::Unprotected | State::HandedOver | State::Stopped(_) => {}
        }
    }

    fn on_answer(&mut self, now: u64, answer: Answer, out: &mut Vec<Action>) {
        let (State::Claiming(election) | State::Asking(election)) = &mut self.state else {
            return self.on_register_read(&answer, out);
        };
        match election.on_answer(now, answer, self.common.settings.retry_ns) {
            Outcome::Ask(question) => out.push(Action::Ask(question)),
            Outcome::Won(generation) => self.on_won(now, generation, out),
            Outcome::Lost { generation, holder } => self.stop(StopReason::Lost { generation, holder }, out),
            Outcome::Pending => {}
        }
    }

    fn on_won(&mut self, now: u64, generation: u64, out: &mut Vec<Action>) {
        self.common.generation = generation;
        match self.state {
            State::Claiming(_) if self.common.settings.start_alone => {
                out.push(Action::StartGuest);
                self.go_on_alone(now, out);
            }
            State::Claiming(_) if self.common.peer.is_some() => self.prepare(out),
            State::Claiming(_) => self.state = State::Waiting,
            State::Asking(_) => self.go_on_alone(now, out),
            State::Waiting
            | State::Preparing
            | State::Protected
            | State::Unprotected
            | State::Transferring
            | State::Joining { .. }
            | State::HandingOver { .. }
            | State::HandedOver
            | State::Stopped(_) => {}
        }
    }

    fn go_on_alone(&mut self, now: u64, out: &mut Vec<Action>) {
        self.state = State::Unprotected;
        self.let_all_out(out);
        self.since_checkpoint = log::SinceCheckpoint::default();
        self.flow.end(out);
        self.finish_if_done(now, out);
    }

    fn let_all_out(&mut self, out: &mut Vec<Action>) {
        out.push(Action::Lease { until_ns: u64::MAX });
        out.push(Action::Release { below: u64::MAX });
    }

    fn on_time(&mut self, now: u64, out: &mut Vec<Action>) {
        if let State::Claiming(election) | State::Asking(election) = &mut self.state {
            out.extend(election.on_time(now).map(Action::Ask));
        }
        match self.state {
            // The backup that replaces this state machine sends the next heartbeat.
            State::HandedOver => return,
            State::HandingOver { until } if now >= until => self.lose_link(now, Suspicion::NotTaken, out),
            State::Joining { .. } => self.admit_if_left(now, out),
            State::HandingOver { .. }
            | State::Waiting
            | State::Claiming(_)
            | State::Preparing
            | State::Protected
            | State::Asking(_)
            | State::Unprotected
            | State::Transferring
            | State::Stopped(_) => {}
        }
        self.set_pace();
        if self.common.link.heartbeat_due(now, self.common.settings.heartbeat_ns) {
            self.pace.on_heartbeat();
            self.set_pace();
            let (guest_clock_ns, released) = (self.common.guest_clock_ns, self.released());
            out.push(self.send(Message::Heartbeat { sent_at: now, guest_clock_ns, released }));
        }
        if self.state == State::Protected {
            self.flow.set_lapsed(self.lease.has_lapsed(now));
            self.flow.stall_or_resume(out);
            self.finish_if_done(now, out);
        }
    }
}
