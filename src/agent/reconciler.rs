//! Compares the placements with the processes on this host. Determines which processes to start and stop, and what the
//! host's record reports about them.

use std::collections::BTreeMap;

use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::records::{Failure, GuestEnd, Host, Replica};
use lockstep_cluster::scheduling::filter::{PlacementError, avoided};
use lockstep_cluster::scheduling::scheduler::boots_alone;
use lockstep_cluster::scheduling::times::{Times, boots};
use lockstep_cluster::state::{View, Vm};
use lockstep_hypervisor::host::exit_report::ExitReport;
use lockstep_hypervisor::status::Role;
use lockstep_replication::phase::Phase;
use lockstep_spec::VmSpec;

/// A process that an agent has started on its host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Started {
    /// The number of the placement that it was started for.
    pub number: u64,
    /// The placement's `boot` value.
    pub boot: Option<u64>,
    /// The logging channel of its primary; empty for a process that is no standby.
    pub primary: String,
    /// The process's process ID.
    pub pid: u32,
    /// The process's state.
    pub state: Process,
}

impl Started {
    /// Whether the process was started for this placement. Those of a new VM repeat the numbers of a removed one.
    fn is_for(&self, placement: &Placement) -> bool {
        (self.number, self.boot) == (placement.number, placement.boot)
    }
}

/// The state of a process. [`end`](Self::end) tells its ends apart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Process {
    /// The process's guest has ended with status 0, although nobody had asked it to.
    Exited {
        /// How it ended, as text.
        text: String,
    },
    /// The process runs.
    Runs,
    /// The process has ended.
    Ended {
        /// Whether the process ended because its guest did.
        guest: bool,
        /// How it ended, as text.
        text: String,
    },
    /// The process has ended because its guest has failed, although nobody had asked it to end.
    Crashed {
        /// How the guest ended, as text.
        text: String,
    },
}

/// Why the process of a replica has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The process's guest has ended with status 0, although nobody had asked it to.
    GuestCompleted,
    /// The process's guest has failed, although nobody had asked it to end.
    GuestCrashed,
    /// The process's guest has ended on request.
    GuestStopped,
    /// Only the replica has ended. The guest may run elsewhere.
    ReplicaOnly,
}

impl Process {
    /// The state of a process that has left this report.
    pub(super) fn after(report: &ExitReport) -> Self {
        let text = report.summary();
        match report {
            ExitReport { crashed: true, .. } => Process::Crashed { text },
            ExitReport { exited: true, .. } => Process::Exited { text },
            ExitReport { ended, .. } => Process::Ended { guest: *ended, text },
        }
    }

    /// Why it has ended, also as text. `None`: it runs.
    pub fn end(&self) -> Option<(Cause, &str)> {
        match self {
            Process::Runs => None,
            Process::Exited { text } => Some((Cause::GuestCompleted, text)),
            Process::Crashed { text } => Some((Cause::GuestCrashed, text)),
            Process::Ended { guest: true, text } => Some((Cause::GuestStopped, text)),
            Process::Ended { guest: false, text } => Some((Cause::ReplicaOnly, text)),
        }
    }
}

/// The processes on this host that its agent has started, by VM.
pub type Here = BTreeMap<String, Started>;

/// An action on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    /// For which VM.
    pub vm: String,
    /// The version of the VM's placement that requires it.
    pub version: i32,
    /// The action.
    pub what: What,
}

/// Where a new replica gets the guest from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The replica boots the guest, if generation `after` is still the newest one (0: none).
    Boot {
        /// This generation.
        after: u64,
    },
    /// The replica is a standby of the replica with this logging channel.
    Primary {
        /// The channel's address.
        channel: String,
    },
    /// The replica restores the VM from its log, if generation `after` is still the newest one.
    Log {
        /// This generation.
        after: u64,
    },
}

/// An action for a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
    /// Start a replica.
    Start {
        /// The placement's number.
        number: u64,
        /// The placement's `boot` value.
        boot: Option<u64>,
        /// Where it gets the guest from.
        origin: Origin,
        /// The VM's specification.
        spec: Box<VmSpec>,
    },
    /// Report that this host cannot run the replica that is placed on it.
    Decline {
        /// The placement's number.
        number: u64,
        /// The placement's `boot` value.
        boot: Option<u64>,
        /// The reason.
        reason: PlacementError,
    },
    /// Ask a replica to leave.
    Leave {
        /// The replica's console port.
        control: String,
    },
    /// Kill a process that can never run the VM again and does not leave.
    Kill {
        /// The process's process ID.
        pid: u32,
    },
}

/// The replicas of a VM on this host.
fn replicas_here<'a>(vm: &'a Vm, me: &str) -> impl Iterator<Item = &'a Replica> {
    vm.replicas.iter().filter(move |replica| replica.host == me)
}

/// Whether a replica that does not answer can be killed without loss. There are two cases. The replica can never run
/// the VM again. Or it had found no primary when it last reported, and another replica runs the VM without it. In the
/// second case it may have become a real standby since; but then the replica that runs the VM has won the next
/// generation by now, or would still list it as its peer.
fn is_of_no_use(vm: &Vm, replica: &Replica) -> bool {
    let elsewhere =
        vm.runner().is_some_and(|runner| runner != replica && runner.peer.as_deref() != Some(&replica.host));
    has_lost(vm, replica) || (replica.role == Role::Backup && replica.state == Phase::Connecting && elsewhere)
}

/// Whether a replica can never run the VM again.
fn has_lost(vm: &Vm, replica: &Replica) -> bool {
    vm.register.as_ref().is_some_and(|claim| replica.is_beaten_by(claim))
}

/// The replicas of removed VMs on host `me`, which was away during the removal. One without a peer would never notice.
pub(super) fn orphans<'a>(view: &'a View, me: &'a str, here: &'a Here) -> impl Iterator<Item = &'a Replica> {
    // Those without a generation can be told only by the placement that they were started for.
    let unused = view.vms.iter().filter(|(name, _)| view.is_unused(name)).flat_map(|(_, vm)| &vm.replicas);
    let waiting =
        unused.filter(|replica| was_started_below(view.floor_of(&replica.vm), here.get(&replica.vm), replica));
    view.orphans.iter().chain(waiting).filter(move |replica| replica.host == me)
}

/// Whether `replica` is the process `started`, for a guest that has booted below the generation `floor`.
fn was_started_below(floor: Option<u64>, started: Option<&Started>, replica: &Replica) -> bool {
    started.is_some_and(|started| started.pid == replica.process.pid && started.boot.is_some() && started.boot < floor)
}

/// The replica from which a new standby gets the VM's state.
fn source(vm: &Vm) -> Option<&Replica> {
    let booting = || vm.replicas.iter().find(|replica| boots(vm) && replica.role == Role::Waiting);
    vm.runner().or_else(booting)
}

/// The actions for host `me`, and the replicas on it that are to leave (their VM and process ID). The caller has
/// already removed replicas on this host whose processes have ended from the view.
pub fn reconcile(view: &View, me: &str, here: &Here, times: &Times) -> (Vec<Action>, Vec<(String, u32)>) {
    let (mut actions, mut leaving) = (Vec::new(), Vec::new());
    let mut there = processes_here(view, me, here);
    for (name, vm) in &view.vms {
        let (Some(spec), Some(placement)) = (&vm.spec, &vm.placement) else { continue };
        let started = here.get(name);
        // Release 0.8 creates a VM with no regard to earlier ones.
        let floor = view.floor_of(name).filter(|floor| placement.is.boot >= Some(*floor));
        let case = Case { me, vm, spec: &spec.is, placement: &placement.is, started, floor };
        let mut add = |what| actions.push(Action { vm: name.clone(), version: placement.version, what });
        for replica in replicas_here(vm, me).filter(|replica| case.is_to_leave(replica)) {
            let pid = replica.process.pid;
            leaving.push((name.clone(), pid));
            if times.is_overdue(name, pid) && is_of_no_use(vm, replica) {
                add(What::Kill { pid });
            } else {
                add(What::Leave { control: replica.control.clone() });
            }
        }
        if let Some(what) = case.start() {
            if no_room(view, me, &there, name, &spec.is).is_none() {
                there.insert(name, spec.is.counted_mib(spec.is.memory_mib));
                add(what);
                continue;
            }
            // If there will be room once other processes have left, wait. If not, the agent that placed the VM here did
            // not know about all VMs on this host.
            let mut staying = there.clone();
            staying.retain(|other, _| stays(&view.vms[*other], me));
            if let Some(reason) = no_room(view, me, &staying, name, &spec.is) {
                let (number, boot) = (placement.is.number, placement.is.boot);
                add(What::Decline { number, boot, reason });
            }
        }
    }
    (actions, leaving)
}

/// The primary on host `me` that may be waiting for its first standby, and is to start its guest without one.
pub(crate) fn waits_in_vain<'a>(vm: &'a Vm, me: &str) -> Option<&'a Replica> {
    let (spec, placement) = (&vm.spec.as_ref()?.is, &vm.placement.as_ref()?.is);
    // It will be replaced by one with the new settings.
    let is_outdated = spec.next_boot.is_some() && placement.boot == Some(vm.generation());
    let is_due = placement.primary.as_deref() == Some(me) && !placement.asked && placement.ended.is_none();
    let may_wait = |replica: &&Replica| match replica.role {
        Role::Waiting => replica.state == Phase::Waiting,
        // With checkpoints or separate disks, it wins its generation at once, and keeps the guest paused.
        Role::Unprotected => placement.boot.is_some_and(|after| replica.generation == after + 1),
        Role::Primary | Role::Backup | Role::Retired => false,
    };
    replicas_here(vm, me).find(may_wait).filter(|_| is_due && !is_outdated && boots_alone(vm))
}

/// The VMs that have a process on this host, with their memory in MiB. For its own host, the agent's data is newer than
/// the view.
fn processes_here<'a>(view: &'a View, me: &str, here: &Here) -> BTreeMap<&'a str, u64> {
    let mut there = BTreeMap::new();
    for (name, vm) in &view.vms {
        let runs = here.get(name).is_some_and(|started| started.state == Process::Runs);
        let replica = replicas_here(vm, me).next();
        if runs || replica.is_some() {
            let reported = replica.and_then(|replica| replica.memory_mib);
            let wanted = vm.spec.as_ref().map(|spec| spec.is.memory_mib);
            let memory_mib = reported.or(wanted).unwrap_or(0);
            there.insert(name.as_str(), vm.spec.as_ref().map_or(memory_mib, |spec| spec.is.counted_mib(memory_mib)));
        }
    }
    there
}

/// Whether a VM with a process on host `me` is to stay there.
fn stays(vm: &Vm, me: &str) -> bool {
    let placed = vm.placement.as_ref().is_some_and(|placement| placement.is.names(me) && placement.is.ended.is_none());
    placed || vm.placement.is_none() || vm.runner().is_some_and(|runner| runner.host == me)
}

/// Why there is no room for a VM next to the VMs in `there`; `None` if there is.
fn no_room(view: &View, me: &str, there: &BTreeMap<&str, u64>, vm: &str, spec: &VmSpec) -> Option<PlacementError> {
    let avoided = avoided(view, vm, spec);
    if let Some(other) = there.keys().find(|other| avoided.contains(**other)) {
        return Some(PlacementError::Avoided { vm: (*other).into() });
    }
    let capacity_mib = view.hosts.get(me)?.record.as_ref()?.capacity_mib;
    let free_mib = capacity_mib.saturating_sub(there.values().sum());
    let wanted_mib = spec.counted_mib(spec.memory_mib);
    (wanted_mib > free_mib).then_some(PlacementError::Capacity { free_mib, capacity_mib, wanted_mib })
}

struct Case<'a> {
    me: &'a str,
    vm: &'a Vm,
    spec: &'a VmSpec,
    placement: &'a Placement,
    started: Option<&'a Started>,
    /// The generation below which an earlier VM of this name has run.
    floor: Option<u64>,
}

impl Case<'_> {
    fn is_mine(&self, part: &Option<String>) -> bool {
        part.as_deref() == Some(self.me)
    }

    /// Whether a process of the VM is on this host.
    fn is_here(&self) -> bool {
        self.started.is_some_and(|started| started.state == Process::Runs)
            || replicas_here(self.vm, self.me).next().is_some()
    }

    /// Whether a replica on this host is no longer needed. It is only asked to leave: it refuses if it is needed after
    /// all.
    fn is_to_leave(&self, replica: &Replica) -> bool {
        if self.vm.runner() == Some(replica) {
            return false;
        }
        match replica.role {
            // It waits for its first standby, but it is not the one that is to boot the guest, or nothing is to be
            // booted any more.
            Role::Waiting if replica.state == Phase::Waiting => {
                !self.is_mine(&self.placement.primary) || self.is_over()
            }
            // It has the settings of a removed VM, and may find the new primary at the port of the old one.
            Role::Backup if was_started_below(self.floor, self.started, replica) => true,
            // It has found no primary yet, so it has no state to lose.
            Role::Backup if replica.state == Phase::Connecting => {
                let moved = source(self.vm).is_some_and(|source| {
                    self.started.is_some_and(|started| {
                        started.pid == replica.process.pid
                            && !started.primary.is_empty()
                            && started.primary != source.channel
                    })
                });
                !self.is_mine(&self.placement.standby) || self.is_over() || moved
            }
            Role::Backup => {
                let has_part = self.is_mine(&self.placement.primary) || self.is_mine(&self.placement.standby);
                !has_part && !self.is_needed_still(replica)
            }
            // It may have lost to another replica without knowing it yet, or it may be the one that will run the VM.
            Role::Waiting => has_lost(self.vm, replica) && !self.placement.names(self.me),
            Role::Primary | Role::Unprotected => self.vm.is_over(replica) && has_lost(self.vm, replica),
            Role::Retired => false,
        }
    }

    /// Whether no more replicas of the VM are to be started.
    fn is_over(&self) -> bool {
        self.placement.asked || self.placement.ended.is_some() || self.spec.standbys == 0 && self.vm.runner().is_some()
    }

    /// Whether this standby still protects the VM, because the one that is to replace it has not appeared yet.
    fn is_needed_still(&self, replica: &Replica) -> bool {
        let protects = self
            .vm
            .runner()
            .is_some_and(|runner| runner.role == Role::Primary && runner.peer.as_deref() == Some(&replica.host));
        let successor = self.placement.standby.as_ref();
        protects
            && successor.is_some_and(|successor| !self.vm.replicas.iter().any(|replica| replica.host == *successor))
    }

    fn start(&self) -> Option<What> {
        let number = self.placement.number;
        let failed =
            self.started.is_some_and(|started| started.is_for(self.placement) && started.state != Process::Runs);
        if failed || self.is_here() || self.placement.asked || self.placement.ended.is_some() {
            return None;
        }
        let (boot, spec) = (self.placement.boot, Box::new(self.spec.clone()));
        Some(What::Start { number, boot, origin: self.origin()?, spec })
    }

    /// Where a replica on this host is to get the guest from; `None` if there is to be none.
    fn origin(&self) -> Option<Origin> {
        if self.is_mine(&self.placement.standby) {
            return Some(Origin::Primary { channel: source(self.vm)?.channel.clone() });
        }
        if !self.is_mine(&self.placement.primary) || self.vm.runner().is_some() {
            return None;
        }
        let after = self.vm.register.as_ref().map_or(0, |claim| claim.generation);
        if self.placement.restore == Some(after) {
            return Some(Origin::Log { after });
        }
        (self.placement.boot == Some(after) && self.spec.guest.is_some()).then_some(Origin::Boot { after })
    }
}

/// Computes the host's new record from its old one.
pub(crate) fn host_record(view: &View, me: &str, here: &Here, before: &Host) -> Host {
    let mut host = Host { failed: BTreeMap::new(), ended: BTreeMap::new(), without: BTreeMap::new(), ..before.clone() };
    let suspected = view.vms.values().filter_map(|vm| vm.placement.as_ref()).flat_map(|placement| &placement.is.out);
    if suspected.into_iter().any(|out| out.host == me && out.is_of(&before.process, before.beat)) {
        host.beat += 1;
    }
    let there = processes_here(view, me, here);
    host.used_mib = there.values().sum();
    host.replicas = there.keys().map(|name| (*name).to_owned()).collect();
    for (name, vm) in &view.vms {
        let started = here.get(name);
        let Some(placement) = vm.placement.as_ref().map(|placement| &placement.is) else { continue };
        if placement.asked && !there.contains_key(name.as_str()) {
            host.without.insert(name.clone(), placement.number);
        }
        let Some((started @ Started { number, boot, .. }, (cause, text))) =
            started.and_then(|it| Some((it, it.state.end()?)))
        else {
            continue;
        };
        // Only while it is news: the record's size is limited, and it is for all VMs.
        if cause == Cause::ReplicaOnly {
            if started.is_for(placement) {
                host.failed.insert(name.clone(), Failure { number: *number, text: text.into() });
            }
        } else if *boot == placement.boot && placement.ended.is_none() {
            let (crashed, exited) = (cause == Cause::GuestCrashed, cause == Cause::GuestCompleted);
            host.ended.insert(name.clone(), GuestEnd { boot: *boot, text: text.into(), crashed, exited });
        }
    }
    host
}
