//! What a host has in both roles: its connections, the machine log's writer, the disk and the output gate.

use std::collections::{BTreeMap, VecDeque};

use lockstep_replication::Identity;
use lockstep_replication::claim::Question;
use lockstep_replication::input::Input;
use lockstep_replication::message::{Envelope, Operation};
use lockstep_replication::output_gate::OutputGate;

use super::Violation;
use super::environment::Environment;
use super::guest::Entry;
use super::vcpu::Vcpu;

/// The threads of a host, and the sources of its driver's events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    Channel,
    Arbiter,
    Vcpu,
    VcpuReport,
    Entries,
    Transfer,
    Snapshots,
    /// The storage nodes take entries, or a step of a recovery.
    Log,
    LogProgress,
    Catalogue,
    Disk,
    Refresh,
}

impl Task {
    pub const ALL: [Task; 12] = [
        Task::Channel,
        Task::Arbiter,
        Task::Vcpu,
        Task::VcpuReport,
        Task::Entries,
        Task::Transfer,
        Task::Snapshots,
        Task::Log,
        Task::LogProgress,
        Task::Catalogue,
        Task::Disk,
        Task::Refresh,
    ];
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    pub stored: u64,
    pub fenced_by: Option<u64>,
}

#[derive(Debug, Default)]
pub struct Writer {
    /// 0: this host does not write the log.
    pub generation: u64,
    pub sent: u64,
    pub progress: Progress,
    /// What the driver has been told.
    pub reported: Progress,
}

pub struct Host {
    pub me: Identity,
    /// The number of its link, and its side there.
    pub link: Option<(usize, usize)>,
    pub question: Option<Question>,
    pub operations: VecDeque<Operation>,
    pub vcpu: Vcpu,
    pub gate: OutputGate,
    /// The number of outputs that have left this host.
    pub sent_outputs: usize,
    /// The entries that it has logged, or got from its primary.
    pub recent: BTreeMap<u64, Entry>,
    pub writer: Writer,
    /// Its agent has found no host for the first backup.
    pub starts_alone: bool,
    pub has_stopped: bool,
}

impl Host {
    pub fn new(number: u64) -> Self {
        Host {
            me: Identity::new("vm", number, "host", "cpu").unwrap(),
            link: None,
            question: None,
            operations: VecDeque::new(),
            vcpu: Vcpu::default(),
            gate: OutputGate::default(),
            sent_outputs: 0,
            recent: BTreeMap::new(),
            writer: Writer::default(),
            starts_alone: false,
            has_stopped: false,
        }
    }

    /// The part of a task that does not depend on the role. Returns its event for the protocol.
    pub fn run(&mut self, task: Task, env: &mut Environment) -> Option<Input> {
        match task {
            Task::Arbiter => return Some(Input::Arbiter(env.arbitrate(&self.me, self.question.take()?))),
            Task::Vcpu => self.vcpu.step(self.me.host(), &mut self.gate, env),
            Task::Log => self.store_entries(env),
            Task::LogProgress => self.writer.reported = self.writer.progress,
            Task::Disk => return self.vcpu.write(&self.gate, env).err().map(|newer| Input::Fenced { newer }),
            Task::Refresh => return Some(Input::Tick { guest_clock_ns: 0 }),
            Task::Channel | Task::VcpuReport | Task::Entries | Task::Transfer | Task::Snapshots | Task::Catalogue => {}
        }
        None
    }

    pub fn attach(&mut self, link: usize, side: usize) {
        self.link = Some((link, side));
    }

    pub fn send(&self, envelope: Envelope, env: &mut Environment) {
        if let Some((link, side)) = self.link.filter(|(link, _)| !env.links[*link].is_closed) {
            env.links[link].inboxes[1 - side].push_back(envelope);
        }
    }

    pub fn receive(&mut self, env: &mut Environment) -> Option<Input> {
        let (link, side) = self.link?;
        let link = &mut env.links[link];
        match link.inboxes[side].pop_front() {
            Some(envelope) => Some(Input::Received(envelope)),
            None => self.link.take_if(|_| link.is_closed).map(|_| Input::Disconnected),
        }
    }

    pub fn disconnect(&mut self, env: &mut Environment) {
        if let Some((link, _)) = self.link.take() {
            env.links[link].is_closed = true;
        }
    }

    pub fn send_log(&mut self) {
        while self.writer.generation > 0 && self.recent.contains_key(&self.writer.sent) {
            self.writer.sent += 1;
        }
    }

    fn store_entries(&mut self, env: &mut Environment) {
        let Writer { generation, sent, ref mut progress, .. } = self.writer;
        if generation == 0 || progress.stored == sent {
            return;
        }
        if env.log.generation > generation {
            progress.fenced_by = Some(env.log.generation);
            return;
        }
        let first = env.log.entries.len() as u64;
        progress.stored = env.random.range(first, sent + 1);
        env.log.entries.extend(self.recent.range(first..progress.stored).map(|(_, entry)| *entry));
    }

    pub fn send_outputs(&mut self, env: &mut Environment) {
        while let Some(&output) = self.vcpu.guest.outputs.get(self.sent_outputs)
            && output.flushed <= self.vcpu.written()
            && self.gate.may_leave(output.entry, env.now)
        {
            env.receive(self.sent_outputs, output);
            self.sent_outputs += 1;
        }
    }

    /// The guest has ended, and this host has the last word.
    pub fn finish(&mut self, env: &mut Environment) {
        self.send_outputs(env);
        let guest = &self.vcpu.guest;
        env.note_if(guest.has_early_writes(), "a guest is stopped without its disk");
        env.check(guest.has_early_writes() || env.seen.len() >= guest.outputs.len(), Violation::LostOutput);
        // A successor ends the log by itself.
        let _ = env.end_log(self.writer.generation);
        (env.has_finished, self.has_stopped) = (true, true);
    }
}
