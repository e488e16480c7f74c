//! The problems that a cluster can have: how severe each is, and the text that says what to do.

use std::fmt;

use lockstep_cluster::local_system::report::{DiskFault, FailedTrial, Service};
use lockstep_hypervisor::status::address::AddressFault;
use lockstep_hypervisor::status::space::Shortage;
use lockstep_operations::volumes::histories::Dispute;
use lockstep_store::chain::slowness::Symptom;
use serde::{Deserialize, Serialize, Serializer};

use super::progress::Stall;
use super::survival::Harm;

/// How severe a problem is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Everything works, with all its redundancy.
    Notice,
    /// Everything works, but with less redundancy than it should have.
    Risk,
    /// Something does not work now.
    Outage,
}

/// What has a problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "subject", content = "name", rename_all = "lowercase")]
pub enum Subject {
    /// The cluster as a whole.
    Cluster,
    /// A host or a witness.
    Machine(String),
    /// A VM.
    Vm(String),
    /// A volume.
    Volume(String),
    /// A project of Compose.
    Project(String),
}

/// A problem, and what has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What has it.
    pub subject: Subject,
    /// The problem.
    pub problem: Problem,
}

/// What is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the text of each problem explains its fields")]
pub enum Problem {
    /// The arbiters' records cannot be read. `silent` has the members that do not answer.
    NoRecords { error: String, silent: Vec<String> },
    /// The loss of one of these machines would do harm that the cluster is set up to avoid.
    LossNotSurvived { machines: Vec<String>, harm: Harm },

    /// No process of a member answers.
    MachineDown { member: String },
    /// A disk of the machine is full, hangs or fails.
    SickDisk { path: Option<String>, fault: DiskFault },
    /// A process does not answer.
    ServiceSilent { service: Service, address: Option<String> },
    /// A process has ended with this error, and is started again and again.
    ServiceFails { service: Service, error: String },
    /// The machine's arbiter is cut off from the majority.
    ArbiterIsolated,
    /// The machine's disk is an earlier image, and its arbiter has not caught up.
    ArbiterOutdated,
    /// The machine cannot connect to others that live.
    Unreachable { machines: Vec<String> },
    /// The machine's clock differs from this computer's.
    ClockDiffers { seconds: u64 },
    /// The member's removal has not finished.
    Leaving { member: String },

    /// No node has the whole volume.
    NoCopy { volume: String },
    /// The volume's chain does not work. It waits for the nodes on the `missing` machines.
    ChainWaits { volume: String, missing: Vec<String> },
    /// A copy of the volume waits for an operator, because a disk has gone back in time.
    OldDisk(Dispute),
    /// No copy of the volume has room for writes.
    NoRoom,
    /// The volume has fewer copies that can be counted on than it should.
    FewCopies { volume: String, copies: usize, wanted: usize },

    /// The VM should run, and does not.
    NotRunning { advice: Option<String> },
    /// The replica that runs the VM does not answer.
    RunnerSilent { host: String },
    /// The VM's host has a disk that hangs or fails, which can block the VM unnoticed.
    RunnerOnSickDisk { host: String },
    /// The replica that runs the VM says what it waits for.
    Waits { reason: String },
    /// The VM's work does not complete.
    Stalled { stall: Stall },
    /// The VM's log lacks a write quorum.
    NoQuorum { working: usize, needed: usize },
    /// An operator has paused the VM.
    Paused { vm: String },
    /// The VM's health check fails.
    Unhealthy { vm: String },
    /// The guest's file system on a volume is full.
    FileSystemFull { volume: String },
    /// The VM should have a standby, and has none yet.
    #[serde(rename = "no-backup")]
    NoStandby { advice: Option<String> },
    /// The VM's standby was not observed to be able to take over.
    #[serde(rename = "backup-unfit")]
    StandbyUnfit { host: String },
    /// The VM's snapshots keep failing, so its log is not shortened.
    SnapshotsFail { error: String },
    /// The storage nodes have no room for the VM's next snapshot, so it is slowed.
    LogLacksRoom,
    /// A replica of the VM cannot use the arbiter.
    NoFailover { host: String, arbiter: String },
    /// The VM is protected in safe mode, which slows it down.
    SafeMode { cause: String, remedy: String },
    /// The VM spends much of its time on logging the memory that generated code has written.
    Preemptions { bytes_per_s: u64 },
    /// What the agents are doing with the VM, or wait for.
    Advice { advice: String },
    /// A storage node's copy of the VM's log lacks entries, and so counts in no quorum.
    LogCatchesUp { node: u64, machine: Option<String> },
    /// The machine on which this command runs lacks its address or its data.
    CannotTakePart { reason: String },
    /// One of the services that share the VM should run, and does not.
    ServiceDown { project: String, service: String, end: String, is_restarting: bool },
    /// The host that runs the VM has no link to the VM's clients.
    RunnerCutOff { host: String },
    /// The guest's memory, or its file system on a volume, is about to run out.
    NearlyFull(Shortage),
    /// A service without a restart policy has not started since its shared VM was booted again.
    ServiceLeftDown { project: String, service: String },
    /// The machine's storage node is silent, and has a current copy of a volume of which no other one answers.
    CopyAwaited { volume: String },
    /// The last attempt at a scheduled snapshot has failed.
    ScheduledBackupFailed { owner: String, host: String, error: String },
    /// A scheduled snapshot is not complete long after its time. `host` is taking it.
    ScheduledBackupOverdue { due: String, host: Option<String> },
    /// Expired snapshots could not be deleted.
    RetentionFails { error: String },
    /// The VM lacks its lease, or another machine has its address.
    LanAddress(AddressFault),
    /// The repository of a schedule has failed its last check.
    RepositoryDamaged { owner: String, checked: String, error: String },
    /// The machine's copy of a root image is damaged, and has not been repaired yet.
    DamagedImage { image: String },
    /// The last attempt to deliver notifications has failed.
    NotificationsFail { waiting: usize, error: String },
    /// The last ping of the dead man's switch has failed.
    PingFails { error: String },
    /// A host's link to a network of Docker does not work. `unreachable` has the containers that were in it.
    LinkDown { network: String, why: String, unreachable: Vec<String> },
    /// A host's links to Docker's networks work only in part.
    LinkImpaired { what: String },
    /// Docker runs a service that a VM runs.
    RunsInDockerToo { container: String },
    /// Services of a project were left to Docker on a `host` that does not answer, or was removed. Without one, the project
    /// was restored, and they were not.
    MissingInDocker { project: String, services: Vec<String>, host: Option<String> },
    /// A disk of the machine has free space, but no inodes.
    NoInodes { path: String },
    /// The machine is much slower than the others. With a `peer`, only its link to that machine is.
    Slow {
        peer: Option<String>,
        #[serde(flatten)]
        symptom: Symptom,
    },
    /// A back end of the machine has failed the trial of replay.
    TrialFailed(FailedTrial),
}

impl Finding {
    /// How severe it is.
    pub fn severity(&self) -> Severity {
        use Problem::*;
        match self.problem {
            OldDisk(ref dispute) if dispute.stops_volume() => Severity::Outage,
            OldDisk(_) => Severity::Risk,
            TrialFailed(ref failure) if failure.falls_back => Severity::Notice,
            TrialFailed(_) => Severity::Risk,
            LinkDown { ref unreachable, .. } if unreachable.is_empty() => Severity::Risk,
            LinkDown { .. } | LinkImpaired { .. } | RunsInDockerToo { .. } | MissingInDocker { .. } => Severity::Outage,
            NoRecords { .. }
            | NoCopy { .. }
            | ChainWaits { .. }
            | CopyAwaited { .. }
            | NoRoom
            | NotRunning { .. }
            | RunnerSilent { .. }
            | RunnerOnSickDisk { .. }
            | RunnerCutOff { .. }
            | LanAddress(_)
            | Waits { .. }
            | Stalled { .. }
            | NoQuorum { .. }
            | Paused { .. }
            | Unhealthy { .. }
            | ServiceDown { .. }
            | FileSystemFull { .. } => Severity::Outage,
            LossNotSurvived { .. }
            | MachineDown { .. }
            | SickDisk { .. }
            | NoInodes { .. }
            | Slow { .. }
            | DamagedImage { .. }
            | NotificationsFail { .. }
            | ServiceSilent { .. }
            | ServiceFails { .. }
            | CannotTakePart { .. }
            | ArbiterIsolated
            | ArbiterOutdated
            | Unreachable { .. }
            | ClockDiffers { .. }
            | Leaving { .. }
            | FewCopies { .. }
            | NoStandby { .. }
            | StandbyUnfit { .. }
            | SnapshotsFail { .. }
            | LogLacksRoom
            | ScheduledBackupFailed { .. }
            | ScheduledBackupOverdue { .. }
            | RepositoryDamaged { .. }
            | LogCatchesUp { .. }
            | NoFailover { .. } => Severity::Risk,
            SafeMode { .. }
            | Preemptions { .. }
            | PingFails { .. }
            | Advice { .. }
            | NearlyFull(_)
            | RetentionFails { .. }
            | ServiceLeftDown { .. } => Severity::Notice,
        }
    }
}

/// The subject, and the problem's text.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.subject {
            Subject::Cluster => {}
            Subject::Machine(name) => write!(f, "{name}: ")?,
            Subject::Vm(name) => write!(f, "VM {name}: ")?,
            Subject::Project(name) => write!(f, "project {name}: ")?,
            Subject::Volume(name) => write!(f, "volume {name}: ")?,
        }
        self.problem.fmt(f)
    }
}

/// One object: `severity`, `subject`, `name`, `kind`, the problem's fields, and `text`.
impl Serialize for Finding {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Json<'a> {
            severity: Severity,
            #[serde(flatten)]
            subject: &'a Subject,
            #[serde(flatten)]
            problem: &'a Problem,
            text: String,
        }
        let Finding { subject, problem } = self;
        Json { severity: self.severity(), subject, problem, text: problem.to_string() }.serialize(serializer)
    }
}

fn name_of(service: Service) -> &'static str {
    match service {
        Service::Daemon => "daemon (lockstep cluster start)",
        Service::Arbiter => "arbiter",
        Service::Agent => "agent",
        Service::Store => "storage node",
    }
}

/// What to do without the arbiters' majority, while these members do not answer.
pub(super) fn way_to_majority(silent: &[String]) -> String {
    format!(
        "Start {}. If their addresses have changed: lockstep cluster readdress. If a majority of the hosts is gone for \
         good, run `lockstep cluster recover` on one that is left",
        silent.join(", ")
    )
}

/// What is wrong with a disk, without the remedy.
pub(super) fn sick_disk(path: Option<&str>, fault: &DiskFault) -> String {
    let place = path.map(|path| format!(" ({path})")).unwrap_or_default();
    match fault {
        DiskFault::Full => format!("its disk is full{place}"),
        DiskFault::Hung { seconds: None } => format!("its disk is hung{place}"),
        DiskFault::Hung { seconds: Some(seconds) } => {
            format!("its disk is hung{place}: a write has waited for {seconds} s")
        }
        DiskFault::Failing { error } => format!("its disk is failing{place}: {error}"),
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use Problem::*;
        match self {
            NoRecords { error, silent } if silent.is_empty() => f.write_str(error),
            NoRecords { error, silent } => write!(f, "{error}. {}", way_to_majority(silent)),
            LossNotSurvived { machines, harm } => write!(f, "if {} is lost now, {harm}", machines.join(" or ")),
            NotificationsFail { waiting, error } => write!(
                f,
                "notifications cannot be delivered ({waiting} waiting, last tried on {error}). Repair the receiver, or \
                 name another: lockstep cluster notify"
            ),
            PingFails { error } => {
                write!(
                    f,
                    "the dead man's switch may not be watching ({error}). Check it: lockstep cluster notify --test"
                )
            }

            MachineDown { member } => {
                write!(f, "it does not answer. If it is gone for good: lockstep cluster remove {member}")
            }
            SickDisk { path, fault } => {
                let remedy = match fault {
                    DiskFault::Full => ": make room on it",
                    DiskFault::Hung { .. } => ". See its kernel's log (dmesg)",
                    DiskFault::Failing { .. } => ". Repair or replace it, and reboot",
                };
                write!(f, "{}{remedy}", sick_disk(path.as_deref(), fault))
            }
            NoInodes { path } => write!(f, "its disk has no inodes left ({path}): delete files on it (df -i)"),
            Slow { peer, symptom } => {
                let link = peer.as_ref().map_or("its link".into(), |peer| format!("its link to {peer}"));
                match (symptom, peer) {
                    (Symptom::LongPacketsLost, _) => write!(
                        f,
                        "{link} loses long packets, while short ones arrive. Check the MTU of its ports and switches"
                    ),
                    (Symptom::LateAnswers { ms }, Some(_)) => write!(
                        f,
                        "{link} is slow: answers are often {ms} ms late. Check it for lost packets (ip -s link)"
                    ),
                    (Symptom::LateAnswers { ms }, None) => write!(
                        f,
                        "it is much slower than the other hosts: its answers are often {ms} ms late. Check its load, and \
                         its link for lost packets (ip -s link)"
                    ),
                    (Symptom::Outages { ms }, _) => write!(
                        f,
                        "{link} comes and goes: it is often down for {} s. Check its cables and switches (dmesg)",
                        ms.div_ceil(1000)
                    ),
                    (Symptom::SlowDisk { ms }, _) => write!(
                        f,
                        "its disk is much slower than those of the other hosts: a flush often takes {ms} ms. Check its \
                         load, and its kernel's log (dmesg)"
                    ),
                }
            }
            DamagedImage { image } => write!(
                f,
                "its copy of the root image {image} is damaged. If no host has an intact one, send it again: repeat \
                 `lockstep protect` or `lockstep compose up`"
            ),
            ServiceSilent { service: Service::Agent, .. } => f.write_str("its agent does not run"),
            ServiceSilent { service, address: Some(address) } => {
                write!(f, "its {} does not answer at {address}", name_of(*service))
            }
            ServiceSilent { service, address: None } => write!(f, "its {} does not answer", name_of(*service)),
            ServiceFails { service, error } => {
                write!(f, "its {} has ended. Its last message: {error}", name_of(*service))
            }
            ServiceDown { project, service, end, is_restarting } => {
                let state = if *is_restarting { "is restarting" } else { "is down" };
                write!(f, "its service `{service}` {state}. It has {end} (lockstep compose -p {project} logs {service})")
            }
            ServiceLeftDown { project, service } => write!(
                f,
                "its last boot has left `{service}` down, which has no `restart` policy. To start it: lockstep compose \
                 -p {project} start {service}"
            ),
            CannotTakePart { reason } => f.write_str(reason),
            ArbiterIsolated => f.write_str("its arbiter is cut off from the others"),
            ArbiterOutdated => f.write_str(
                "its disk was restored from an image, so its arbiter counts for no majority until it has caught up. Start \
                 the other machines. If one is lost for good, run `lockstep cluster recover` on the host with the newest \
                 data",
            ),
            RunnerCutOff { host } => write!(f, "its host {host} has no link to its clients: check the cable"),
            Unreachable { machines } => write!(f, "it does not reach {}: check the network", machines.join(", ")),
            ClockDiffers { seconds } => write!(f, "its clock differs from this computer's by {seconds} s"),
            Leaving { member } => {
                write!(f, "it is being removed: `lockstep cluster remove {member}` goes on, or --cancel")
            }

            NoCopy { volume } => write!(f, "it has no copy (lockstep volume status {volume})"),
            ChainWaits { volume, missing } if missing.is_empty() => {
                write!(f, "it waits for its nodes to form a chain (lockstep volume status {volume})")
            }
            ChainWaits { volume, missing } => {
                write!(f, "it waits for {} (lockstep volume status {volume})", missing.join(", "))
            }
            CopyAwaited { volume } => {
                write!(f, "start it: it has the newest data of volume {volume}, and no storage node that answers does")
            }
            OldDisk(dispute) => dispute.fmt(f),
            TrialFailed(failure) => failure.fmt(f),
            NoRoom => f.write_str("writes fail, because the disks of all its copies are full"),
            FewCopies { volume, copies, wanted } => {
                write!(f, "its volume `{volume}` has {copies} of {wanted} copies (lockstep volume status {volume})")
            }

            NotRunning { advice: None } => f.write_str("it does not run"),
            NotRunning { advice: Some(advice) } => write!(f, "it does not run: {advice}"),
            RunnerSilent { host } => write!(f, "its process on {host} does not answer"),
            RunnerOnSickDisk { host } => write!(f, "it runs on {host}, whose sick disk can block it"),
            Waits { reason } => write!(f, "it is stalled: {reason}"),
            Stalled { stall } => write!(f, "it is stalled: {stall}"),
            NoQuorum { working, needed } => {
                write!(f, "too few hosts can save its state: it needs {needed} storage nodes, and has {working}")
            }
            Paused { vm } => write!(f, "it is paused (lockstep resume {vm})"),
            Unhealthy { vm } => write!(f, "it is unhealthy: its health check fails (lockstep logs {vm})"),
            FileSystemFull { volume } => write!(f, "its volume `{volume}` is full (lockstep volume resize {volume})"),
            NearlyFull(shortage) => shortage.fmt(f),
            LanAddress(fault) => fault.fmt(f),
            NoStandby { advice: None } => f.write_str("it has no standby that could take over"),
            NoStandby { advice: Some(advice) } | Advice { advice } => f.write_str(advice),
            SafeMode { cause, remedy } => write!(f, "it runs in safe mode, which is slower: {cause}. {remedy}"),
            Preemptions { bytes_per_s } => write!(
                f,
                "preemptions of generated code slow it down, and log {} MB/s. If that lasts, try the program without \
                 its JIT compiler, or boot a guest of an older release anew",
                bytes_per_s.div_ceil(1_000_000)
            ),
            StandbyUnfit { host } => write!(f, "its standby on {host} may not be able to take over"),
            SnapshotsFail { error } => write!(f, "its snapshots keep failing, so its log grows: {error}"),
            LogLacksRoom => {
                f.write_str("it is slowed: the storage nodes lack room for its next snapshot (lockstep df)")
            }
            LinkDown { network, why, unreachable } => {
                write!(f, "the link to Docker's network {network} is down: {why}")?;
                if unreachable.is_empty() {
                    write!(f, ". No container is known to need it. To remove it: lockstep network unlink {network}")
                } else {
                    write!(f, ". These containers are unreachable: {}", unreachable.join(", "))
                }
            }
            LinkImpaired { what } => write!(f, "in Docker's networks, {what}"),
            RunsInDockerToo { container } => {
                write!(f, "Docker runs a second copy of a protected service, with other data: docker stop {container}")
            }
            MissingInDocker { project, services, host } => {
                match host {
                    Some(host) => write!(f, "{host} is out of reach, with what Docker runs there of the project {project}"),
                    None => write!(f, "the project {project} was restored without what Docker ran"),
                }?;
                let services = services.join(", ");
                write!(f, ": {services}. To create that anew, run `up` in a folder from: lockstep compose -p {project} checkout DIR")
            }
            LogCatchesUp { node, machine } => {
                let place = machine.clone().unwrap_or_else(|| format!("storage node {node}"));
                write!(f, "the copy of its log on {place} counts in no quorum until it has caught up")
            }
            ScheduledBackupFailed { owner, host, error } => write!(
                f,
                "its scheduled backup has failed on {host} ({error}). To retry it now: lockstep snapshots take {owner}"
            ),
            ScheduledBackupOverdue { due, host: Some(host) } => {
                write!(f, "its backup of {due} is overdue: {host} is still taking it. Check the link to the repository")
            }
            ScheduledBackupOverdue { due, host: None } => {
                write!(f, "its backup of {due} is overdue: no agent has begun it (lockstep snapshots list)")
            }
            RepositoryDamaged { owner, checked, error } => write!(
                f,
                "its backups may be unreadable, because their repository has failed its check at {checked} ({error}). \
                 Repair it with restic, and then run: lockstep snapshots take {owner}"
            ),
            RetentionFails { error } => write!(f, "its expired backups cannot be deleted: {error}"),
            NoFailover { host, arbiter } => write!(f, "{host} cannot use the arbiter: {arbiter}"),
        }
    }
}
