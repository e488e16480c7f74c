//! Finds out which VMs work, and which machines they need.

use std::collections::BTreeMap;
use std::fmt;

use lockstep_cluster::records::Replica;
use lockstep_cluster::scheduling::advice;
use lockstep_cluster::scheduling::filter::{Fitting, Wanted};
use lockstep_cluster::scheduling::lan;
use lockstep_cluster::scheduling::times::Times;
use lockstep_cluster::state::{Condition, Vm};
use lockstep_hypervisor::status::services::ServiceStatus;
use lockstep_hypervisor::status::space::{GuestMemory, Shortage, VolumeInodes};
use lockstep_hypervisor::status::{GuestState, Health, Role, Status};
use lockstep_replication::ReleaseOn;
use lockstep_replication::phase::Phase;
use serde::{Serialize, Serializer};

use super::finding::{Finding, Problem, Subject};
use super::machines::Machines;
use super::observation::Observation;
use super::storage::user_of;
use super::survival::{Dependencies, Dependency, Harm, Quorum};
use super::{safe_mode, services, snapshots};

/// The state of a VM, the worst first. A [`Condition`] only says which replicas it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VmState {
    /// No host runs it.
    Down,
    /// The VM's replicas wait: for a standby before the first start, for the arbiter, or for storage.
    Waiting,
    /// A host runs it, but its outputs or its writes do not complete.
    Stalled,
    /// The replica that runs it does not answer.
    Unknown,
    /// The VM runs, and fails its health check.
    Unhealthy,
    /// The VM runs without a standby.
    Unprotected,
    /// The VM runs, and its state is being sent to a standby.
    Joining,
    /// The VM has a standby, but its volume lacks copies, or it would not survive the loss of its host.
    Degraded,
    /// The VM works, and would survive the loss of its host.
    Protected,
}

impl fmt::Display for VmState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            VmState::Down => "down",
            VmState::Waiting => "waiting",
            VmState::Stalled => "stalled",
            VmState::Unknown => "unknown",
            VmState::Unhealthy => "unhealthy",
            VmState::Unprotected => "unprotected",
            VmState::Joining => "joining",
            VmState::Degraded => "degraded",
            VmState::Protected => "protected",
        })
    }
}

impl Serialize for VmState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// How a VM is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmHealth {
    /// The VM's state.
    pub state: VmState,
    /// Whether the VM is down on purpose: it was stopped, or has ended successfully.
    pub is_stopped: bool,
    /// Whether an operator has paused the VM. Its state says only how it is protected.
    pub is_paused: bool,
    /// What would keep it from working if the host that runs it were lost now.
    pub if_lost: Vec<Harm>,
    /// Whether each of Compose's services in it runs and passes its health check.
    pub services: BTreeMap<String, bool>,
    /// The VM's guest's memory, if that was observed.
    pub memory: Option<GuestMemory>,
    /// The inodes of its volumes, as far as they were observed.
    pub inodes: VolumeInodes,
    /// Whether the VM is down because its application has failed, and not for a fault of the cluster.
    pub(super) has_failed: bool,
}

/// Adds the dependencies and the findings of all VMs. Those of their volumes and logs must be there.
pub(super) fn examine(
    seen: &Observation,
    machines: &Machines,
    dependencies: &mut Dependencies,
    findings: &mut Vec<Finding>,
) -> BTreeMap<String, VmHealth> {
    let (mut all, times) = (BTreeMap::new(), &Times::with_needs(seen.pairs.clone()));
    for (name, vm) in &seen.view.vms {
        let case = Case { seen, times, machines, name, vm };
        let (mut problems, mut advice) = (Vec::new(), advice::advice(&seen.view, times, name));
        let has_failed = case.has_failed(advice.is_some());
        match vm.runner() {
            // Its replicas are ending too, and no loss can harm it any more.
            Some(runner) if case.status(runner).is_some_and(|it| matches!(it.guest, GuestState::Ended(_))) => {
                problems = case.outages(runner, &mut dependencies.stopped);
            }
            Some(runner) => {
                problems = case.outages(runner, &mut dependencies.stopped);
                dependencies.others.push(case.dependency(runner, &mut problems));
                if case.status(runner).is_some_and(|status| status.safe_mode().is_some()) {
                    problems.push(safe_mode::problem(name, seen.safe_modes.get(name)));
                }
                let preemptions = case.status(runner).and_then(|status| status.dominant_preemptions());
                problems.extend(preemptions.map(|kind| Problem::Preemptions { bytes_per_s: kind.bytes_per_s }));
                problems.extend(seen.snapshots.get(name).into_iter().flat_map(snapshots::problems));
                problems.extend(case.shortages(runner).map(Problem::NearlyFull));
                if runner.role != Role::Primary && case.wants_standby(runner) {
                    problems.push(Problem::NoStandby { advice: advice.take() });
                }
            }
            None if case.is_due() => {
                problems.push(Problem::NotRunning { advice: advice.take() });
                let successors = vm.replicas.iter().filter(|replica| replica.state == Phase::GoingLive);
                problems.extend(successors.filter_map(|it| case.waits(it)).map(|reason| Problem::Waits { reason }));
                // Such a VM is down with or without the next loss.
                let is_own_fault = case.has_ended() || has_failed;
                dependencies.stopped.extend((!is_own_fault).then(|| Harm::VmDown(name.clone())));
            }
            None => {}
        }
        // Without the catalogue, the runner's record tells of the copies.
        if let Some(volume) = vm.degraded_volume().filter(|it| !seen.catalogue.volumes.contains_key(&it.name)) {
            let (copies, wanted) = (volume.copies, volume.wanted);
            problems.push(Problem::FewCopies { volume: volume.name.clone(), copies, wanted });
        }
        problems.extend(advice.map(|advice| Problem::Advice { advice }));
        findings.extend(problems.into_iter().map(|problem| Finding { subject: Subject::Vm(name.clone()), problem }));
        all.insert(name.clone(), case.health(dependencies, findings, has_failed));
    }
    all
}

/// One VM, and all that was observed.
struct Case<'a> {
    seen: &'a Observation,
    times: &'a Times,
    machines: &'a Machines<'a>,
    name: &'a String,
    vm: &'a Vm,
}

impl Case<'_> {
    fn status(&self, replica: &Replica) -> Option<&Status> {
        self.seen.figures.get(&replica.control)?.as_deref().ok()
    }

    fn services(&self) -> &[ServiceStatus] {
        self.seen.services.get(self.name).map_or(&[], Vec::as_slice)
    }

    fn waits(&self, replica: &Replica) -> Option<String> {
        Some(format!("it waits for {}", self.status(replica)?.blocked_by()?))
    }

    /// Whether its guest has yet to start. A pair forms first, and then waits for the storage nodes to begin its log.
    fn is_starting(&self, runner: &Replica) -> bool {
        self.status(runner).is_some_and(|status| status.arbiter.is_some() && status.guest == GuestState::Starting)
    }

    fn is_silent(&self, replica: &Replica) -> bool {
        self.seen.figures.get(&replica.control).is_some_and(Result::is_err)
    }

    /// Whether this host reports that it has lost the VM's LAN, or its uplink.
    fn is_cut_off(&self, host: &str) -> bool {
        let agent = self.seen.view.hosts.get(host).and_then(|host| host.record.as_ref());
        agent.zip(self.vm.spec.as_ref()).is_some_and(|(agent, spec)| {
            lan::has_link(agent, &spec.is) == Some(false) || spec.is.net.is_some() && agent.uplink == Some(false)
        })
    }

    /// Whether its guest has ended, and the agents will not boot it again.
    fn has_ended(&self) -> bool {
        let Some(placement) = &self.vm.placement else { return false };
        placement.is.ended.is_some() && !self.vm.spec.as_ref().is_some_and(|it| placement.is.is_to_restart(&it.is))
    }

    /// Whether the VM is down because its guest has ended by itself. `is_hindered`: the agents have advice about it.
    fn has_failed(&self, is_hindered: bool) -> bool {
        let Some(placement) = self.vm.placement.as_ref().map(|placement| &placement.is) else { return false };
        if self.vm.runner().is_some() || self.is_stopped() || placement.ends_in_a_row() == 0 {
            return false;
        }
        // A loss of its hosts also counts among its crashes.
        let was_lost = placement.lost.is_some_and(|lost| Some(lost) == placement.boot || lost == self.vm.generation());
        // The agents record an end a moment after the replicas have gone.
        let has_agents = placement.hosts().all(|host| self.seen.view.agent(host).is_some());
        placement.ended.is_some() || (!was_lost && has_agents && !(self.vm.is_to_boot() && is_hindered))
    }

    fn is_stopped(&self) -> bool {
        self.has_ended() && self.vm.placement.as_ref().is_some_and(|placement| !placement.is.has_crashed())
    }

    /// Whether the VM should run. Of a VM that is run by hand, that is only known while it has a replica.
    fn is_due(&self) -> bool {
        !self.is_stopped() && (self.vm.spec.is_some() || self.vm.condition() == Condition::Waiting)
    }

    fn wants_standby(&self, runner: &Replica) -> bool {
        let is_of_a_pair = || self.status(runner).is_none_or(|status| status.arbiter.is_some());
        self.vm.spec.as_ref().map_or_else(is_of_a_pair, |spec| spec.is.standbys > 0)
    }

    /// What does not work although a host runs the VM. Adds to `stopped` if the VM makes no progress.
    fn outages(&self, runner: &Replica, stopped: &mut Vec<Harm>) -> Vec<Problem> {
        let (host, vm) = (|| runner.host.clone(), || self.name.clone());
        let status = self.status(runner);
        let disk = status.and_then(|status| status.disk.as_ref());
        let stall = match self.waits(runner).or_else(|| disk?.trouble.clone()) {
            _ if self.is_silent(runner) => Some(Problem::RunnerSilent { host: host() }),
            _ if self.is_cut_off(&runner.host) => Some(Problem::RunnerCutOff { host: host() }),
            Some(reason) => Some(Problem::Waits { reason }),
            None => self.seen.stalls.get(self.name).map(|stall| Problem::Stalled { stall: *stall }),
        };
        stopped.extend(stall.is_some().then(|| Harm::VmStalled(vm())));
        let mut problems = Vec::from_iter(stall);
        problems
            .extend(self.machines.has_broken_disk(&runner.host).then(|| Problem::RunnerOnSickDisk { host: host() }));
        problems.extend(status.filter(|it| it.guest == GuestState::Paused).map(|_| Problem::Paused { vm: vm() }));
        problems
            .extend(status.filter(|it| it.health == Some(Health::Unhealthy)).map(|_| Problem::Unhealthy { vm: vm() }));
        problems.extend(self.seen.address_faults.get(self.name).cloned().map(Problem::LanAddress));
        problems.extend(services::failures(self.vm, self.services()));
        problems.extend(services::left_down(self.vm, self.services()));
        let free_inodes = |volume: &str| Some(self.seen.inodes.get(self.name)?.get(volume)?.free);
        let volumes = disk.into_iter().flat_map(|disk| &disk.volumes);
        let full = volumes.filter(|volume| volume.available_bytes == Some(0) || free_inodes(&volume.name) == Some(0));
        problems.extend(full.map(|volume| Problem::FileSystemFull { volume: volume.name.clone() }));
        problems
    }

    /// What is about to run out. A volume without space is an outage instead. One without inodes is both, because its
    /// space would mislead.
    fn shortages(&self, runner: &Replica) -> impl Iterator<Item = Shortage> {
        let (memory, inodes) = (self.seen.memories.get(self.name), self.seen.inodes.get(self.name));
        let all = self.status(runner).map(|status| Shortage::all(status, memory, inodes));
        all.into_iter().flatten().filter(|it| !matches!(it, Shortage::Volume { available_bytes: 0, .. }))
    }

    /// Why a replica could not win the next generation, which it needs to outlive the other one.
    fn no_failover(&self, replica: &Replica) -> Option<Problem> {
        let arbiter = self.status(replica)?.arbiter.as_ref().filter(|arbiter| arbiter.forbids_failover())?;
        Some(Problem::NoFailover { host: replica.host.clone(), arbiter: arbiter.to_string() })
    }

    /// Why the standby on `host` cannot be counted on.
    fn backup_problem(&self, host: &String) -> Option<Problem> {
        let unfit = Problem::StandbyUnfit { host: host.clone() };
        let Some(standby) = self.vm.standbys().find(|replica| replica.host == *host) else {
            // A standby that reaches the arbiters has a record there.
            return (!self.seen.arbiters.is_empty()).then_some(unfit);
        };
        let follows = self.status(standby).is_none_or(|status| {
            status.role == Role::Backup && matches!(status.state, Phase::Following | Phase::HandedOver)
        });
        let is_fit = follows && !self.is_silent(standby) && self.machines.is_sound(host) && !self.is_cut_off(host);
        self.no_failover(standby).or((!is_fit).then_some(unfit))
    }

    /// The hosts that the VM needs. Adds the problems that keep one of them from being counted.
    fn dependency(&self, runner: &Replica, problems: &mut Vec<Problem>) -> Dependency {
        let is_primary = self.status(runner).map_or(runner.role, |status| status.role) == Role::Primary;
        let peer =
            runner.peer.as_ref().or(self.vm.standbys().next().map(|replica| &replica.host)).filter(|_| is_primary);
        let (own, peers) = (self.no_failover(runner), peer.and_then(|host| self.backup_problem(host)));
        let arbiter = self.status(runner).and_then(|status| status.arbiter.as_ref());
        let has_register = (self.vm.register.is_some() || runner.generation == 0)
            && arbiter.is_none_or(|arbiter| !arbiter.register.forbids_failover());
        let can_go_on_alone = has_register && own.is_none() && !self.machines.has_broken_disk(&runner.host);
        let successor = peer.filter(|_| has_register && peers.is_none());
        let (machines, needed) = match (can_go_on_alone, successor) {
            (true, _) => ([&runner.host].into_iter().chain(successor).cloned().collect(), 1),
            // A takeover needs nothing from the runner, whatever is wrong with it.
            (false, Some(successor)) => (vec![successor.clone()], 1),
            (false, None) => ([&runner.host].into_iter().chain(peer).cloned().collect(), 1 + peer.iter().len()),
        };
        // A replica that lives, but cannot go on, also keeps the agents from restoring the VM.
        let can_be_replaced = has_register && (peer.is_none() || (can_go_on_alone && peers.is_none()));
        problems.extend(own.or(peers));
        Dependency {
            harm: Harm::VmDown(self.name.clone()),
            // The finding about a missing standby says enough.
            quorum: Quorum { machines, needed, is_redundant: is_primary },
            restorers: if can_be_replaced { self.restorers() } else { Vec::new() },
        }
    }

    /// The hosts on which the agents could restore the VM from its log.
    fn restorers(&self) -> Vec<String> {
        let Some(spec) = self.vm.spec.as_ref().map(|spec| &spec.is) else { return Vec::new() };
        let has_log = self.seen.catalogue.logs.get(self.name).is_some_and(|log| !log.has_ended);
        if !has_log || spec.log.as_ref().is_none_or(|log| log.release_on == ReleaseOn::Backup) {
            return Vec::new();
        }
        let (view, wanted) = (&*self.seen.view, Wanted { vm: self.name, spec, other: None });
        let fitting = Fitting { view, times: self.times };
        let fits = |host: &&String| self.machines.takes_vms(host) && fitting.fits(&wanted, host).is_ok();
        view.hosts.keys().filter(fits).cloned().collect()
    }

    /// Whether the VM suffers from this harm.
    fn suffers(&self, harm: &Harm) -> bool {
        match harm {
            Harm::NoMajority => true,
            Harm::VmDown(vm) | Harm::VmStalled(vm) | Harm::NoQuorum(vm) => vm == self.name,
            Harm::NoCopy(volume) | Harm::VolumeWaits(volume) | Harm::VolumeFull(volume) => {
                self.seen.catalogue.volumes.get(volume).and_then(user_of) == Some(self.name)
            }
        }
    }

    fn health(&self, dependencies: &Dependencies, findings: &[Finding], has_failed: bool) -> VmHealth {
        let runner = self.vm.runner();
        let mut if_lost = runner.map(|runner| dependencies.harm(&[&runner.host])).unwrap_or_default();
        if_lost.retain(|harm| self.suffers(harm));
        // A running VM needs the arbiters only for a failover, and its log only if its outputs wait for it.
        let log = self.vm.spec.as_ref().and_then(|spec| spec.is.log.as_ref());
        let needs_log = log.is_none_or(|log| log.release_on != ReleaseOn::Backup);
        let stalls = |harm: &Harm| *harm != Harm::NoMajority && (needs_log || !matches!(harm, Harm::NoQuorum(_)));
        let subject = Subject::Vm(self.name.clone());
        let has = |is: fn(&Problem) -> bool| findings.iter().any(|it| it.subject == subject && is(&it.problem));
        let state = match self.vm.condition() {
            Condition::Down => VmState::Down,
            Condition::Waiting => VmState::Waiting,
            _ if runner.is_some_and(|runner| self.is_starting(runner)) => VmState::Waiting,
            _ if has(|it| matches!(it, Problem::RunnerSilent { .. })) => VmState::Unknown,
            _ if dependencies.stopped.iter().any(|harm| stalls(harm) && self.suffers(harm)) => VmState::Stalled,
            _ if has(|it| matches!(it, Problem::Unhealthy { .. })) => VmState::Unhealthy,
            Condition::Unprotected => VmState::Unprotected,
            Condition::Joining => VmState::Joining,
            Condition::Protected if if_lost.is_empty() && !has(|it| matches!(it, Problem::FewCopies { .. })) => {
                VmState::Protected
            }
            Condition::Protected => VmState::Degraded,
        };
        let services = services::are_up(self.vm, &self.seen.figures, self.services());
        let memory = self.seen.memories.get(self.name).cloned();
        let inodes = self.seen.inodes.get(self.name).cloned().unwrap_or_default();
        let is_stopped = runner.is_none() && self.is_stopped();
        let is_paused = has(|it| matches!(it, Problem::Paused { .. }));
        VmHealth { state, is_stopped, is_paused, if_lost, services, memory, inodes, has_failed }
    }
}
