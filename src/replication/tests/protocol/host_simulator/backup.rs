//! The driver of a backup, and of a host that restores the machine from its log.

use lockstep_replication::backup::{Action, Backup};
use lockstep_replication::common::Replica;
use lockstep_replication::cut::{Takeover, doubtful_entries, output_limit};
use lockstep_replication::input::Input;
use lockstep_replication::message::{BackupFault, Message};
use lockstep_replication::output_gate::Protection;
use lockstep_replication::phase::Phase;

use super::environment::{Environment, Link};
use super::guest::{Entry, decode};
use super::host::{Host, Task, Writer};
use super::vcpu::{Report, Vcpu};
use super::{InjectedBug, Violation};

/// The next step of a takeover.
#[derive(Clone, Copy, Debug)]
enum Step {
    None,
    Seal,
    Fetch { end: u64 },
    Replay { end: u64 },
}

#[derive(Debug)]
pub struct BackupRole {
    pub protocol: Backup,
    pub takeover: Takeover,
    step: Step,
    /// It has to run the guest from its last checkpoint.
    executes: bool,
}

impl BackupRole {
    pub fn new(protocol: Backup) -> Self {
        BackupRole { protocol, takeover: Takeover::default(), step: Step::None, executes: false }
    }
}

pub struct Driver<'a> {
    pub role: &'a mut BackupRole,
    pub host: &'a mut Host,
    pub env: &'a mut Environment,
}

impl Driver<'_> {
    pub fn run(&mut self, task: Task) {
        match (task, self.role.step) {
            (Task::VcpuReport, _) => self.on_vcpu(),
            (Task::Catalogue, Step::Seal) => self.seal(),
            (Task::Log, Step::Fetch { end }) => self.fetch(end),
            (Task::Catalogue, Step::Replay { end }) if self.host.vcpu.guest.has_ended => self.send_last_outputs(end),
            _ => {}
        }
        while self.role.protocol.phase() == Phase::Following
            && let Some(operation) = self.host.operations.pop_front()
        {
            self.host.send(self.role.protocol.common().envelope(Message::Operate(operation)), self.env);
        }
    }

    pub fn feed(&mut self, input: Input) {
        let mut actions = Vec::new();
        self.role.protocol.set_pairing(self.env.setup.pairing);
        self.role.protocol.on(self.env.now, input, &mut actions);
        let inputs: Vec<_> = actions.into_iter().filter_map(|action| self.perform(action)).collect();
        inputs.into_iter().for_each(|input| self.feed(input));
    }

    fn perform(&mut self, action: Action) -> Option<Input> {
        self.env.trace(self.host.me.host(), &action);
        match action {
            Action::Connect => {
                self.host.vcpu = Vcpu::default();
                self.host.recent.clear();
                let link = self.env.links.len();
                self.env.links.push(Link::default());
                self.env.backlog.push_back(link);
                self.host.attach(link, 1);
                return Some(Input::Connected);
            }
            Action::Send(envelope) => self.host.send(envelope, self.env),
            Action::Disconnect => self.host.disconnect(self.env),
            Action::Load(state) | Action::Restore { rest: state, .. } => {
                self.host.vcpu.guest = decode(&state);
                self.env.note_if(self.host.vcpu.guest.entries > 1, "a standby joins");
                return Some(Input::Loaded);
            }
            Action::Replay { first, log, sent_at, .. } => {
                let entries: Vec<Entry> = decode(&log);
                if self.env.setup.config.takes_checkpoints {
                    self.role.executes |= entries.iter().any(|it| matches!(it, Entry::Output(_) | Entry::Write(_)));
                }
                self.host.vcpu.incoming.extend(entries.iter().map(|entry| (*entry, sent_at)));
                self.host.recent.extend((first..).zip(entries));
            }
            Action::Ask(question) => self.host.question = Some(question),
            Action::GoLive { entries, alone, .. } => {
                self.env.note_if(!alone, "the roles change");
                self.env.check(alone || !self.role.executes, Violation::ReplayAtSwitch);
                match self.env.setup.config.machine_log {
                    Some(_) => self.role.step = Step::Seal,
                    None => self.go_live(entries),
                }
            }
            Action::Stop(_) => self.host.has_stopped = true,
            Action::LoadBlank(_)
            | Action::Apply(_)
            | Action::RunTo { .. }
            | Action::Left { .. }
            | Action::BecomePrimary
            | Action::Suspect(_) => {}
        }
        None
    }

    fn seal(&mut self) {
        let (generation, log) = (self.role.protocol.common().generation, &mut self.env.log);
        if log.has_ended || log.generation > generation {
            self.host.has_stopped = true;
        } else {
            log.generation = generation;
            self.role.step = Step::Fetch { end: log.entries.len() as u64 };
        }
    }

    /// Returns the snapshot's entry.
    fn load_snapshot(&mut self, end: u64) -> u64 {
        let Environment { log, random, bug, .. } = &mut *self.env;
        let found = log.snapshots.iter().filter(|it| it.guest.entries <= end && (it.is_safe || random.one_in(2)));
        self.host.vcpu.guest = found.max_by_key(|it| it.guest.entries).expect("the boot is one").guest.clone();
        let newest_safe = log.snapshots.iter().filter(|it| it.is_safe).map(|it| it.guest.entries).max();
        let mut doubtful = doubtful_entries(self.host.vcpu.guest.entries, newest_safe, Some(0));
        if doubtful.any(|entry| log.entries[entry as usize] == Entry::Cut) && *bug != InjectedBug::RestoreTrustsSnapshot
        {
            self.env.note("a restore distrusts its snapshot");
            self.role.takeover.distrust_snapshot();
        }
        self.host.vcpu.guest.entries
    }

    fn fetch(&mut self, end: u64) {
        let common = self.role.protocol.common();
        let generation = common.generation;
        let first = if common.peer.is_some() { common.entries } else { self.load_snapshot(end) };
        for number in first..end {
            let entry = self.env.log.entries[number as usize];
            if self.role.takeover.on_batch(number + 1, entry == Entry::Cut) {
                self.host.vcpu.incoming.push_back((entry, 0));
            }
        }
        self.env.note_if(self.role.takeover.skipped_to().is_some(), "a restore meets a cut");
        self.host.writer = Writer { generation, sent: end, ..Writer::default() };
        self.host.send_log();
        self.env.check(self.host.writer.sent == first.max(end), Violation::Gap);
        self.go_live(first.max(end));
    }

    fn go_live(&mut self, end: u64) {
        self.role.step = Step::Replay { end };
        self.host.vcpu.permission = Some((self.role.protocol.common().generation, end));
    }

    fn on_vcpu(&mut self) {
        let entry = self.host.vcpu.guest.entries;
        if !self.host.vcpu.is_live && entry > self.role.protocol.common().executed {
            self.feed(Input::Executed { entries: entry, sent_at: self.host.vcpu.executed_sent_at });
        }
        match (self.host.vcpu.reports.pop_front(), self.role.step) {
            (Some(Report::Diverged), _) => {
                self.feed(Input::Diverged { entry, text: BackupFault::Divergence.encode(entry, "an output differs") });
            }
            (Some(Report::Ended), _) => self.feed(Input::GuestEnded),
            (Some(Report::WentLive), Step::Replay { end }) => {
                let cuts = self.role.takeover.on_live(self.host.vcpu.has_diverged);
                self.host.recent.extend(cuts.then_some((end, Entry::Cut)));
                self.host.send_log();
                self.feed(Input::WentLive { entries: end + u64::from(cuts) });
            }
            (Some(report), step) => unreachable!("{report:?} at {step:?}"),
            (None, _) => {}
        }
    }

    /// A guest whose end is in the log does not go live any more.
    fn send_last_outputs(&mut self, end: u64) {
        if self.host.vcpu.is_live {
            return;
        }
        self.env.note("a guest ends in a replay");
        self.env.claim_volume(self.role.protocol.common().generation, &self.host.vcpu.guest);
        let (machine_log, follows_cut) = (self.env.setup.config.machine_log, self.role.takeover.follows_cut());
        let Writer { generation, reported, .. } = self.host.writer;
        self.host.gate.set_durable(output_limit(machine_log, follows_cut, reported.stored));
        self.host.gate.go_live(Protection::Unprotected);
        self.host.send_outputs(self.env);
        if machine_log.is_some() && reported.stored < end {
            self.host.has_stopped = reported.fenced_by.is_some();
        } else if follows_cut && self.env.end_log(generation).is_err() {
            self.host.has_stopped = true;
        } else {
            self.host.gate.set_durable(u64::MAX);
            self.host.finish(self.env);
        }
    }
}
