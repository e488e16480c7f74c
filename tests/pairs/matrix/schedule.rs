//! Random rounds of faults that overlap. A round depends only on its random numbers, so a seed repeats it.
//!
//! A round begins with a complete cluster and ends with the repair of all its faults. It stays within what lockstep
//! promises to survive: anything may be killed, stopped or cut off for a while, but only one arbiter and one host lose
//! their disks, and the host only while the other two have all data.

use std::fmt;
use std::time::Duration;

use lockstep_testbed::site::{Cable, Machine, NAMES};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use support::Random;

use super::cluster::{Cluster, machines};
use super::fault::Injection;
use super::{ARBITERS, HOSTS};

/// The longest time between two steps, ms. It is a little more than the time-out of the pair.
const GAP_MS: u64 = 1200;
/// The longest time before the last repairs, ms. It is a little more than a chain waits for a silent node.
const HOLD_MS: u64 = 4000;

/// One of the processes of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    Agent,
    Store,
    /// The VM's primary or backup, if the host has one.
    Replica,
}

/// What fails at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Stores,
    Replicas,
    Hosts,
    Arbiters,
    Everything,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A machine or a link fails.
    Of(Injection),
    /// A process of a host is killed.
    Kill(usize, Service),
    /// A process of a host is stopped.
    Stop(usize, Service),
    /// A machine is killed, and comes back with an empty disk.
    Wipe(Machine),
    /// Many processes are killed at once.
    KillAll(Group),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Inject(Fault),
    Repair(Fault),
    Wait(Duration),
    /// The clients must be served before anything is repaired.
    Serve,
}

/// Draws a round of `count` faults.
pub fn round(random: &mut Random, count: u64) -> Vec<Step> {
    let (mut steps, mut past, mut active) = (Vec::new(), Vec::<Fault>::new(), Vec::new());
    let wait = |random: &mut Random, most_ms| Step::Wait(Duration::from_millis(random.below(most_ms)));
    while (past.len() as u64) < count {
        let fault = Fault::draw(random);
        if active.contains(&fault) || !fault.may_follow(&past) {
            continue;
        }
        steps.push(Step::Inject(fault));
        if past.is_empty() && fault.needs_no_repair() && random.below(3) == 0 {
            steps.push(Step::Serve);
        }
        past.push(fault);
        active.push(fault);
        if random.below(4) > 0 {
            steps.push(wait(random, GAP_MS));
        }
        if random.below(3) == 0 {
            let repaired = active.remove(random.below(active.len() as u64) as usize);
            steps.extend([Step::Repair(repaired), wait(random, GAP_MS)]);
        }
    }
    steps.push(wait(random, HOLD_MS));
    while !active.is_empty() {
        let repaired = active.remove(random.below(active.len() as u64) as usize);
        steps.extend([Step::Repair(repaired), wait(random, GAP_MS / 4)]);
    }
    steps
}

/// Two different numbers below `count`, in order.
fn two_of(random: &mut Random, count: usize) -> (usize, usize) {
    let one = random.below(count as u64) as usize;
    let other = (one + 1 + random.below(count as u64 - 1) as usize) % count;
    (one.min(other), one.max(other))
}

impl Fault {
    fn draw(random: &mut Random) -> Fault {
        let (host, arbiter) = (random.below(HOSTS as u64) as usize, random.below(ARBITERS as u64) as usize);
        let machine = *random.pick(&[Machine::Host(host), Machine::Host(host), Machine::Arbiter(arbiter)]);
        let service = *random.pick(&[Service::Agent, Service::Store, Service::Store, Service::Replica]);
        let cut = |cable| Fault::Of(Injection::Cut(cable));
        match random.below(20) {
            0..2 => Fault::Of(Injection::Kill(machine)),
            2..4 => Fault::Of(Injection::Freeze(machine)),
            4..6 => Fault::Kill(host, service),
            6..8 => Fault::Stop(host, service),
            8..10 => {
                let cables = [Cable::Guests(host), Cable::Channel(host), Cable::Manage(host), Cable::Arbiter(arbiter)];
                cut(*random.pick(&cables))
            }
            10..13 => {
                let ((a, b), (first, second)) = (two_of(random, HOSTS), two_of(random, ARBITERS));
                let of_arbiter =
                    *random.pick(&[Cable::BetweenArbiters(first, second), Cable::HostToArbiter(host, arbiter)]);
                cut(*random.pick(&[Cable::Between(a, b), of_arbiter]))
            }
            13..17 => Fault::Wipe(machine),
            _ => Fault::KillAll(*random.pick(&[
                Group::Stores,
                Group::Replicas,
                Group::Hosts,
                Group::Arbiters,
                Group::Everything,
            ])),
        }
    }

    /// Whether all data survive this fault after those of the same round.
    fn may_follow(self, past: &[Fault]) -> bool {
        match self {
            Fault::Wipe(Machine::Arbiter(_)) => {
                !past.iter().any(|past| matches!(past, Fault::Wipe(Machine::Arbiter(_))))
            }
            Fault::Wipe(_) => !past.iter().any(|past| past.may_cost_a_copy()),
            Fault::Of(_) | Fault::Kill(..) | Fault::Stop(..) | Fault::KillAll(_) => true,
        }
    }

    /// Whether a storage node may leave its chain because of it.
    fn may_cost_a_copy(self) -> bool {
        match self {
            Fault::Of(Injection::Kill(machine) | Injection::Freeze(machine)) | Fault::Wipe(machine) => {
                matches!(machine, Machine::Host(_))
            }
            Fault::Of(Injection::Cut(cable)) => matches!(cable, Cable::Channel(_) | Cable::Between(..)),
            Fault::Kill(_, service) | Fault::Stop(_, service) => service == Service::Store,
            Fault::KillAll(group) => !matches!(group, Group::Replicas | Group::Arbiters),
        }
    }

    /// Whether clients are served while this is the only fault. A host that is cut off from the others may win the VM,
    /// and then waits for its storage.
    fn needs_no_repair(self) -> bool {
        !matches!(self, Fault::Of(Injection::Cut(Cable::Channel(_))) | Fault::KillAll(Group::Hosts | Group::Everything))
    }

    #[track_caller]
    pub fn inject(self, cluster: &mut Cluster) {
        match self {
            Fault::Of(injection) => cluster.inject(injection),
            Fault::Kill(host, Service::Agent) => cluster.daemon(Machine::Host(host)).kill(),
            Fault::Kill(host, service) => signal(service.on(cluster, host), Signal::SIGKILL),
            Fault::Stop(host, service) => signal(service.on(cluster, host), Signal::SIGSTOP),
            Fault::Wipe(machine) => cluster.wipe(machine),
            Fault::KillAll(group) => {
                signal(group.processes(cluster), Signal::SIGKILL);
                group.machines().into_iter().for_each(|machine| cluster.inject(Injection::Kill(machine)));
            }
        }
    }

    /// Starts machines and agents again, continues processes, and mends links. The rest is up to the cluster.
    #[track_caller]
    pub fn repair(self, cluster: &mut Cluster) {
        match self {
            Fault::Of(injection) => cluster.repair(injection),
            Fault::Kill(host, Service::Agent) => cluster.repair(Injection::Kill(Machine::Host(host))),
            Fault::Kill(_, Service::Store | Service::Replica) => {}
            Fault::Stop(host, service) => signal(service.on(cluster, host), Signal::SIGCONT),
            Fault::Wipe(machine) => cluster.repair(Injection::Kill(machine)),
            Fault::KillAll(group) => {
                group.machines().into_iter().for_each(|machine| cluster.repair(Injection::Kill(machine)));
            }
        }
    }
}

fn signal(processes: Vec<Pid>, signal: Signal) {
    for process in processes {
        // The process may have just ended.
        let _ = kill(process, signal);
    }
}

impl Service {
    fn on(self, cluster: &Cluster, host: usize) -> Vec<Pid> {
        let subcommands: &[&str] = match self {
            Service::Agent => &["agent"],
            Service::Store => &["store"],
            Service::Replica => &["primary", "backup", "restore"],
        };
        cluster.processes(host, subcommands)
    }
}

impl Group {
    /// The machines that fail as a whole.
    fn machines(self) -> Vec<Machine> {
        match self {
            Group::Stores | Group::Replicas => Vec::new(),
            Group::Hosts => (0..HOSTS).map(Machine::Host).collect(),
            Group::Arbiters => (0..ARBITERS).map(Machine::Arbiter).collect(),
            Group::Everything => machines().collect(),
        }
    }

    fn processes(self, cluster: &Cluster) -> Vec<Pid> {
        let everywhere = |service: Service| (0..HOSTS).flat_map(|host| service.on(cluster, host)).collect();
        match self {
            Group::Stores => everywhere(Service::Store),
            Group::Replicas => everywhere(Service::Replica),
            Group::Hosts | Group::Arbiters | Group::Everything => {
                self.machines().into_iter().flat_map(|machine| cluster.site.namespace(machine).processes()).collect()
            }
        }
    }
}

fn name(machine: Machine) -> String {
    match machine {
        Machine::Host(host) => format!("host {}", NAMES[host]),
        Machine::Arbiter(arbiter) => format!("arbiter {}", arbiter + 1),
        Machine::Client => "the client".into(),
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (host, arbiter) = (|host| name(Machine::Host(host)), |arbiter| name(Machine::Arbiter(arbiter)));
        let text = match *self {
            Fault::Of(Injection::Kill(machine)) => format!("{} killed", name(machine)),
            Fault::Of(Injection::Freeze(machine)) => format!("{} stopped", name(machine)),
            Fault::Of(Injection::Cut(cable)) => {
                let (one, other) = match cable {
                    Cable::Guests(index) => (host(index), "the clients".into()),
                    Cable::Channel(index) => (host(index), "all hosts".into()),
                    Cable::Manage(index) => (host(index), "all arbiters".into()),
                    Cable::Arbiter(index) => (arbiter(index), "everybody".into()),
                    Cable::Between(one, other) => (host(one), host(other)),
                    Cable::BetweenArbiters(one, other) => (arbiter(one), arbiter(other)),
                    Cable::HostToArbiter(one, other) => (host(one), arbiter(other)),
                };
                format!("{one} cut off from {other}")
            }
            Fault::Kill(index, service) => format!("{service:?} on {} killed", host(index)),
            Fault::Stop(index, service) => format!("{service:?} on {} stopped", host(index)),
            Fault::Wipe(machine) => format!("{} wiped", name(machine)),
            Fault::KillAll(group) => format!("{group:?} killed at once"),
        };
        f.write_str(&text.to_lowercase())
    }
}
