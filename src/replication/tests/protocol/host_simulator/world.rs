//! Schedules the hosts' tasks, starts hosts as the agents would, draws the faults, and checks that every wait ends.

use lockstep_replication::backup::Backup;
use lockstep_replication::common::Replica;
use lockstep_replication::input::Input;
use lockstep_replication::message::Operation;
use lockstep_replication::phase::Phase;
use lockstep_replication::{Method, Pairing, Settings};

use super::backup::{self, BackupRole};
use super::environment::{Environment, MS, Outcome};
use super::guest::Entry;
use super::host::{Host, Task};
use super::primary::{self, PrimaryRole};
use super::vcpu::Vcpu;
use super::{InjectedBug, Violation};

const STEP: u64 = 5 * MS;
/// Longer than the longest back-off.
const DEADLINE: u64 = 60_000 * MS;

#[derive(Debug)]
enum Role {
    Primary(Box<PrimaryRole>),
    Backup(Box<BackupRole>),
}

struct Process {
    role: Role,
    host: Host,
    /// For each task: it runs in one of so many steps, and not before this time.
    pace: [(u64, u64); Task::ALL.len()],
}

impl Process {
    fn phase(&self) -> Phase {
        match &self.role {
            Role::Primary(role) => role.protocol.phase(),
            Role::Backup(role) => role.protocol.phase(),
        }
    }

    fn is_joining(&self) -> bool {
        matches!(self.phase(), Phase::Connecting | Phase::Loading | Phase::Receiving | Phase::Restoring | Phase::Ready)
    }

    fn feed(&mut self, input: Input, env: &mut Environment) {
        let host = &mut self.host;
        match &mut self.role {
            Role::Primary(role) => primary::Driver { role, host, env }.feed(input),
            Role::Backup(role) => backup::Driver { role, host, env }.feed(input),
        }
        self.change_role(env);
    }

    fn run(&mut self, task: Task, env: &mut Environment) {
        while task == Task::Channel
            && let Some(input) = self.host.receive(env)
        {
            self.feed(input, env);
        }
        if let Some(input) = self.host.run(task, env) {
            self.feed(input, env);
        }
        let host = &mut self.host;
        match &mut self.role {
            _ if host.has_stopped => {}
            Role::Primary(role) => primary::Driver { role, host, env }.run(task),
            Role::Backup(role) => backup::Driver { role, host, env }.run(task),
        }
        self.change_role(env);
    }

    fn change_role(&mut self, env: &mut Environment) {
        self.role = match (&self.role, self.phase()) {
            (Role::Primary(old), Phase::HandedOver) => {
                Role::Backup(BackupRole::new(old.protocol.clone().into_backup()).into())
            }
            (Role::Backup(old), Phase::Live) => {
                let protocol = old.protocol.clone().into_primary();
                Role::Primary(PrimaryRole::survivor(protocol, old.takeover, &mut self.host, env).into())
            }
            _ => return,
        };
        self.feed(Input::Start, env);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Crash,
    Suspend,
    /// One task hangs for a while.
    Delay,
    Disconnect,
    Diverge,
    /// The agents restore the machine although it may still run.
    Restore,
    Switch,
    Operate(Operation),
    Exit,
}

/// Each fault with its weight.
const FAULTS: [(Fault, usize); 11] = [
    (Fault::Crash, 3),
    (Fault::Suspend, 2),
    (Fault::Delay, 6),
    (Fault::Disconnect, 3),
    (Fault::Diverge, 12),
    (Fault::Restore, 3),
    (Fault::Switch, 6),
    (Fault::Operate(Operation::Pause), 2),
    (Fault::Operate(Operation::Resume), 4),
    (Fault::Operate(Operation::Stop), 1),
    (Fault::Exit, 1),
];

pub struct World {
    env: Environment,
    processes: Vec<Process>,
    started: u64,
    was_paused: bool,
    /// A fault has hit that a VM need not survive without an open machine log.
    may_be_lost: bool,
    is_disk_dead: bool,
    /// No host can be a backup.
    lacks_hosts: bool,
}

impl World {
    pub fn run(seed: u64, bug: InjectedBug, traces: bool) -> Outcome {
        let (processes, started, was_paused, may_be_lost, is_disk_dead, lacks_hosts) = Default::default();
        let env = Environment::new(seed, bug, traces);
        env.trace(0, &env.setup);
        let mut world = World { env, processes, started, was_paused, may_be_lost, is_disk_dead, lacks_hosts };
        world.start(|host, settings, env| Role::Primary(PrimaryRole::boot(host, settings, env).into()));
        if world.env.random.one_in(6) {
            world.start_alone();
        }
        world.until("the boot", |world| world.env.volume.generation > 0);
        world.is_disk_dead = world.env.random.one_in(12);
        world.run_faults();
        // A stop has to work even without the disk.
        if !world.is_disk_dead {
            world.until("all outputs, and a standby", World::is_settled);
            let seen = world.env.seen.len();
            world.until("an answer", |world| world.asks_for_more_than(seen));
            world.env.note_if(world.env.seen.len() > seen, "a guest answers after the faults");
        }
        world.until("the end", |world| {
            world.operate(Operation::Stop, |vcpu| vcpu.recording.stopped_at.is_none());
            false
        });
        world.env.check(world.env.has_finished || world.may_be_lost, Violation::LostOutput);
        world.env.outcome
    }

    fn start(&mut self, role: impl FnOnce(&mut Host, Settings, &Environment) -> Role) {
        self.started += 1;
        let mut host = Host::new(self.started);
        let machine_log = self.env.setup.config.machine_log;
        let method = if self.env.setup.config.takes_checkpoints { Method::ON_DEMAND } else { Method::Replay };
        let settings = Settings { machine_log, method, window_bytes: 128, ..Settings::default() };
        let pace = Task::ALL.map(|task| match task {
            Task::Channel | Task::Vcpu => (self.env.random.range(1, 3), 0),
            Task::Refresh => (3, 0),
            _ => (*self.env.random.pick(&[1, 2, 4, 12]), 0),
        });
        let mut process = Process { role: role(&mut host, settings, &self.env), host, pace };
        process.feed(Input::Start, &mut self.env);
        self.processes.push(process);
    }

    /// The first backup's host is lost at some step of the boot, and the guest has to answer without it.
    fn start_alone(&mut self) {
        (0..self.env.random.range(0, 40)).for_each(|_| self.step());
        self.processes.iter_mut().skip(1).for_each(|backup| backup.host.has_stopped = true);
        (self.processes[0].host.starts_alone, self.lacks_hosts) = (true, true);
        self.until("an answer without a standby", |world| world.asks_for_more_than(0));
        self.lacks_hosts = false;
    }

    fn can_restore(&self) -> bool {
        self.env.setup.can_restore() && !self.env.log.has_ended
    }

    fn restore(&mut self) {
        if self.can_restore() {
            self.start(|host, settings, _| {
                Role::Backup(BackupRole::new(Backup::successor(host.me.clone(), settings)).into())
            });
        }
    }

    fn is_over(&self) -> bool {
        self.env.outcome.violation.is_some() || self.processes.iter().all(Process::is_joining) && !self.can_restore()
    }

    fn step(&mut self) {
        let World { env, processes, .. } = self;
        env.now += STEP;
        for process in processes.iter_mut() {
            for _ in Task::ALL {
                let index = env.random.index(Task::ALL.len());
                let (task, (period, from)) = (Task::ALL[index], process.pace[index]);
                let hangs = process.host.has_stopped || env.now < from || task == Task::Disk && self.is_disk_dead;
                if !hangs && env.random.one_in(period) {
                    process.run(task, env);
                }
            }
        }
        for mut process in processes.extract_if(.., |process| process.host.has_stopped) {
            // A host that loses its power closes nothing.
            if env.random.one_in(2) {
                process.host.disconnect(env);
            }
        }
        if processes.iter().all(Process::is_joining) {
            self.restore();
        } else if !self.lacks_hosts
            && env.random.one_in(8)
            && processes.iter().any(|it| matches!(it.phase(), Phase::Waiting | Phase::Unprotected))
            && !processes.iter().any(Process::is_joining)
        {
            self.start(|host, settings, _| {
                Role::Backup(BackupRole::new(Backup::new(host.me.clone(), settings)).into())
            });
        }
    }

    fn run_faults(&mut self) {
        // Each schedule leaves out some kinds, so that the others meet more often.
        let random = &mut self.env.random;
        let kinds = FAULTS.into_iter().filter(|_| !random.one_in(3));
        let faults: Vec<_> = kinds.flat_map(|(fault, weight)| vec![fault; weight]).chain([Fault::Delay]).collect();
        let period = *random.pick(&[5, 15, 40]);
        for _ in 0..random.range(20, 600) {
            self.step();
            if self.is_over() {
                return;
            }
            let random = &mut self.env.random;
            let index = random.index(self.processes.len());
            let process = &mut self.processes[index];
            if random.one_in(4) && process.host.vcpu.recording.work.len() < 3 {
                let work = if random.one_in(2) { Entry::Output } else { Entry::Write };
                process.host.vcpu.recording.work.push_back(work(random.next_u64()));
            }
            if random.one_in(period) {
                let fault = *random.pick(&faults);
                self.inject(fault, index);
            } else if let Some(fault) = self.aim_at(index) {
                self.inject(fault, index);
            }
        }
    }

    /// Faults at the moments that chance would seldom hit.
    fn aim_at(&mut self, index: usize) -> Option<Fault> {
        let (process, Environment { log, random, .. }) = (&self.processes[index], &mut self.env);
        let has_heir = self.processes.iter().any(|it| it.host.vcpu.has_diverged && !it.host.vcpu.is_live);
        let has_unsafe_snapshot = log.snapshots.last().is_some_and(|it| !it.is_safe);
        match process.phase() {
            Phase::Protected | Phase::Asking if has_heir && process.host.vcpu.is_live => {
                random.one_in(2).then_some(Fault::Crash)
            }
            Phase::Unprotected | Phase::Transferring if has_unsafe_snapshot && random.one_in(8) => {
                Some(*random.pick(&[Fault::Crash, Fault::Restore]))
            }
            Phase::Protected if process.host.vcpu.guest.has_exited => random.one_in(4).then_some(Fault::Switch),
            Phase::Protected if self.is_disk_dead => random.one_in(32).then_some(Fault::Exit),
            _ => None,
        }
    }

    fn inject(&mut self, fault: Fault, index: usize) {
        let (process, env) = (&mut self.processes[index], &mut self.env);
        env.trace(process.host.me.host(), &fault);
        let until = env.now + env.random.range(20, 600) * MS;
        self.may_be_lost |= matches!(fault, Fault::Crash | Fault::Restore)
            || fault == Fault::Diverge && env.setup.pairing == Pairing::Equal;
        match fault {
            Fault::Crash => process.host.has_stopped = true,
            Fault::Suspend => process.pace.iter_mut().for_each(|pace| pace.1 = until),
            Fault::Delay => process.pace[env.random.index(Task::ALL.len())].1 = until,
            Fault::Disconnect => {
                if let Some((link, side)) = process.host.link {
                    env.links[link].is_closed = true;
                    env.links[link].inboxes[side].clear();
                }
            }
            Fault::Diverge if env.setup.config.takes_checkpoints => {}
            Fault::Diverge => process.host.vcpu.will_diverge |= process.phase() == Phase::Following,
            Fault::Restore if process.host.writer.generation == env.log.generation => self.restore(),
            Fault::Restore => {}
            Fault::Switch => process.feed(Input::SwitchRequested, env),
            Fault::Operate(operation) => {
                self.was_paused |= operation == Operation::Pause;
                self.operate(operation, |_| true);
            }
            Fault::Exit => process.host.vcpu.recording.work.push_back(Entry::Exit),
        }
    }

    /// Asks the primaries that need it. A request is lost with its host, so the operator may have to repeat it.
    fn operate(&mut self, operation: Operation, is_needed: impl Fn(&Vcpu) -> bool) {
        for Process { role, host, .. } in &mut self.processes {
            if matches!(role, Role::Primary(_)) && is_needed(&host.vcpu) && !host.operations.contains(&operation) {
                host.operations.push_back(operation);
            }
        }
    }

    /// Runs without faults until the goal is reached, or the VM is gone.
    fn until(&mut self, goal: &str, mut is_reached: impl FnMut(&mut World) -> bool) {
        let deadline = self.env.now + DEADLINE;
        while !self.is_over() && !is_reached(self) {
            self.step();
            if self.env.now >= deadline {
                self.env.check(false, Violation::Stuck);
                for Process { role, host, .. } in &self.processes {
                    self.env.trace(host.me.host(), &("waits for", goal, role, &host.writer, &host.gate, &host.vcpu));
                }
            }
        }
    }

    fn is_settled(&mut self) -> bool {
        self.processes.iter().any(|process| {
            let Vcpu { guest, is_live, recording, .. } = &process.host.vcpu;
            let is_done = recording.work.is_empty() && guest.stable == guest.writes.len();
            let is_protected = process.phase() == Phase::Protected;
            let runs = *is_live && !guest.has_exited;
            runs && is_protected && (is_done || guest.is_paused) && process.host.sent_outputs == guest.outputs.len()
        })
    }

    /// A client sends requests. Returns whether it has got more than so many outputs.
    fn asks_for_more_than(&mut self, seen: usize) -> bool {
        if self.was_paused {
            self.operate(Operation::Resume, |vcpu| vcpu.guest.is_paused && vcpu.recording.controls.is_empty());
        }
        for vcpu in self.processes.iter_mut().map(|process| &mut process.host.vcpu) {
            if vcpu.recording.work.is_empty() && vcpu.guest.outputs.len() <= seen {
                vcpu.recording.work.extend([Entry::Write(self.env.random.next_u64()), Entry::Output(0)]);
            }
        }
        self.env.seen.len() > seen
    }
}
