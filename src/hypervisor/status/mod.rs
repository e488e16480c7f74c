//! The status of a host and its machine: the answer to `lockstep status`.

use lockstep_abi::streams;
use lockstep_machine::log::describe::Kind;
use lockstep_replication::Method;
use lockstep_replication::phase::Phase;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::Ipv4Addr;

pub mod address;
mod arbiter;
mod backends;
mod guest;
pub mod histogram;
pub mod kernel;
mod log;
pub mod services;
pub mod space;
mod usage;

pub use arbiter::{ArbiterStatus, RegisterStatus};
pub use backends::{ConsoleStatus, DiskStatus, LogKindStatus, NetStatus, VolumeStatus, VolumeUsage};
pub use guest::{AttachedImages, Description, PairStatus, SafeModeCause, SnapshotStatus, StoringStatus};
pub use log::{LogNodePart, LogNodeStatus, LogStatus};
pub(crate) use usage::Meter;
pub use usage::Usage;

use address::AddressFault;
use kernel::Kernel;
use services::ServiceStatus;
use space::{GuestMemory, VolumeInodes};

/// The role of a host for its machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, bincode::Encode, bincode::Decode)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Runs the machine, protected by a backup.
    Primary,
    /// Replays the machine, shortly behind its primary.
    Backup,
    /// Runs the machine without a backup.
    #[default]
    Unprotected,
    /// Has lost its peer and waits for the arbiter's decision. Releases no output.
    Waiting,
    /// Lost the machine to the other host, or gave it up. Never runs it again.
    Retired,
}

impl Role {
    /// Its name in JSON and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Primary => "primary",
            Role::Backup => "backup",
            Role::Unprotected => "unprotected",
            Role::Waiting => "waiting",
            Role::Retired => "retired",
        }
    }
}

/// For people, a backup is saved data.
impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(if *self == Role::Backup { "standby" } else { self.as_str() })
    }
}

/// What the guest is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GuestState {
    /// Not started yet.
    #[default]
    Starting,
    /// Executing.
    Running,
    /// Waiting in `hlt` for an event.
    Idle,
    /// Paused by its operator.
    Paused,
    /// Stalled by its host: the log buffer is full or, on a backup, there is no log to replay.
    Stalled,
    /// Ended, with the reason.
    Ended(String),
}

impl fmt::Display for GuestState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            GuestState::Starting => f.write_str("starting"),
            GuestState::Running => f.write_str("running"),
            GuestState::Idle => f.write_str("idle"),
            GuestState::Paused => f.write_str("paused"),
            GuestState::Stalled => f.write_str("stalled"),
            GuestState::Ended(why) => write!(f, "ended: {why}"),
        }
    }
}

/// The result of the guest's health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// It has neither passed nor failed often enough yet.
    Starting,
    /// It has passed, and has not failed often enough since.
    Healthy,
    /// It has failed often enough in a row.
    Unhealthy,
}

impl From<streams::Health> for Health {
    fn from(health: streams::Health) -> Self {
        match health {
            streams::Health::Starting => Health::Starting,
            streams::Health::Healthy => Health::Healthy,
            streams::Health::Unhealthy => Health::Unhealthy,
        }
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Health::Starting => "starting",
            Health::Healthy => "healthy",
            Health::Unhealthy => "unhealthy",
        })
    }
}

/// Progress of a state transfer from a running guest to a new backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TransferStatus {
    /// Bytes of memory and disk to copy. Pages that the guest writes during the transfer count again.
    pub total_bytes: u64,
    /// Bytes copied.
    pub copied_bytes: u64,
    /// Bytes sent for them.
    pub sent_bytes: u64,
    /// Rounds begun.
    pub rounds: u64,
    /// How long the guest was stopped for the last part of its state, in nanoseconds; 0 before that.
    pub stop_ns: u64,
    /// Time since the transfer began, in milliseconds.
    pub elapsed_ms: u64,
}

impl fmt::Display for TransferStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        let (copied, total, sent) = (mib(self.copied_bytes), mib(self.total_bytes), mib(self.sent_bytes));
        write!(f, "{copied:.1} of {total:.1} MiB copied ({sent:.1} MiB sent), round {}", self.rounds)?;
        if self.stop_ns > 0 {
            write!(f, ", done; the guest stood still for {}", duration(self.stop_ns))
        } else {
            Ok(())
        }
    }
}

/// What a host keeps of its guest's run (`--keep-last`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StretchStatus {
    /// The guest's clock at its start, in nanoseconds.
    pub since_ns: u64,
    /// Its length, in milliseconds of that clock.
    pub length_ms: u64,
    /// Bytes of its log.
    pub log_bytes: u64,
}

/// The full status of a host and its machine. Fields that do not apply to the host's role are `None`.
///
/// It serializes as the JSON that users see. The fields that this leaves out cross the console port too: `to_wire` adds
/// them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The VM's name.
    pub vm: String,
    /// This host's name.
    pub host: String,
    /// The random number that identifies this process to the arbiter, 16 hexadecimal digits; empty where there is no
    /// pair.
    pub process: String,
    /// The version of the program.
    pub program: String,
    /// The role of this host for the machine.
    pub role: Role,
    /// The phase of the protocol.
    pub state: Phase,
    /// What this host waits for, and what would help; `None`: it waits for nothing.
    pub waits_for: Option<String>,
    /// How the backup gets the state of the guest.
    pub method: Method,
    /// The generation: how many times a host has taken over the machine, counted by the arbiter.
    pub generation: u64,
    /// The name of the other host.
    pub peer: Option<String>,
    /// The address of the other host's console port.
    pub peer_control: Option<String>,
    /// Memory of the guest, in MiB; `None` until this host knows it.
    pub memory_mib: Option<u64>,
    /// What this process takes of its host.
    pub usage: Option<Usage>,
    /// How far the backup's execution is behind the primary's, in nanoseconds.
    pub execution_lag_ns: Option<u64>,
    /// How far the backup's execution is behind the primary's, in log entries.
    pub execution_lag_entries: Option<u64>,
    /// Log bytes written or received in the last second.
    pub log_bytes_per_s: u64,
    /// Log bytes written or received so far.
    pub log_bytes: u64,
    /// What this host has logged since it runs the machine, by kind of entry; empty on a backup.
    pub log_kinds: Vec<LogKindStatus>,
    /// Why the log copy was given up; `None`: it was not, or there is none.
    pub log_copy_given_up: Option<String>,
    /// Bytes sent on the logging channel so far, including frame headers and heartbeats.
    pub channel_sent_bytes: u64,
    /// Bytes received on it.
    pub channel_received_bytes: u64,
    /// Log entries so far.
    pub entries: u64,
    /// Log entries the backup has acknowledged.
    pub entries_acknowledged: Option<u64>,
    /// Outputs held back by the output rule.
    pub outputs_held: u64,
    /// Heartbeats sent to the peer.
    pub heartbeats_sent: u64,
    /// Heartbeats received from the peer.
    pub heartbeats_received: u64,
    /// Messages from the peer that were refused because of their generation: the peer has lost the machine and does not
    /// know it yet.
    pub messages_fenced: u64,
    /// Milliseconds since the last message from the peer.
    pub last_heard_ms: Option<u64>,
    /// Milliseconds since this process began to run or replay the machine.
    pub uptime_ms: u64,
    /// Exits caused by the guest so far (first half of the execution point).
    pub instant_exits: u64,
    /// Safepoints passed so far (second half of the execution point).
    pub instant_polls: u64,
    /// What the guest is doing.
    pub guest: GuestState,
    /// The result of its health check; `None` without one.
    pub health: Option<Health>,
    /// How much the vCPU is slowed down to bound the execution lag; 0 is full speed, 1000 is stopped.
    pub slowdown_per_mille: u32,
    /// The current transfer of the guest's state to a new backup, or the last one.
    pub transfer: Option<TransferStatus>,
    /// The network card; `None` without one.
    pub net: Option<NetStatus>,
    /// The disk; `None` without one.
    pub disk: Option<DiskStatus>,
    /// The arbiter; `None` where there is no pair.
    pub arbiter: Option<ArbiterStatus>,
    /// The log on storage nodes; `None`: there is none, or this host does not write it.
    pub machine_log: Option<LogStatus>,
    /// What this host keeps of the run; `None`: nothing.
    pub stretch: Option<StretchStatus>,
    /// The console.
    pub console: ConsoleStatus,
    /// What runs the guest on this host: `kvm` or `process`.
    #[serde(skip_serializing)]
    pub backend: Option<String>,
    /// The guest's kernel. `None`: this host has no machine yet.
    #[serde(skip_serializing)]
    pub kernel: Option<Kernel>,
    /// Why the guest runs in safe mode. `None`: it does not.
    #[serde(rename = "safe_mode", skip_serializing)]
    pub safe_mode_cause: Option<SafeModeCause>,
    /// How this host stores the guest's output. `None`: it is not meant to.
    #[serde(skip_serializing)]
    pub storing: Option<StoringStatus>,
    /// The snapshots of the machine log. `None`: this host makes none.
    #[serde(skip_serializing)]
    pub snapshots: Option<SnapshotStatus>,
    /// Whether the guest has ended here without all of its writes.
    #[serde(skip_serializing)]
    pub has_lost_writes: bool,
    /// The services that share the VM, if this host runs it.
    #[serde(skip_serializing)]
    pub services: Vec<ServiceStatus>,
    /// The guest's `--address` or its lease, if this host runs it.
    #[serde(skip_serializing)]
    pub address: Option<Ipv4Addr>,
    /// What is wrong with that address.
    #[serde(skip_serializing)]
    pub address_fault: Option<AddressFault>,
    /// The guest's memory, if this host runs it and its kernel says.
    #[serde(skip_serializing)]
    pub guest_memory: Option<GuestMemory>,
    /// The inodes of its named volumes, likewise.
    #[serde(skip_serializing)]
    pub volume_inodes: VolumeInodes,
    /// How the guest gets along with other processors.
    #[serde(flatten, skip_serializing)]
    pub pair: PairStatus,
    /// What lists show of the guest.
    #[serde(skip_serializing)]
    pub description: Description,
}

/// The kind that preemptions have in [`Status::log_kinds`] while the guest runs in safe mode.
pub(crate) const SAFE_MODE: &str = "safe-mode";
/// The end of [`Status::waits_for`] while the guest serves, and only a new backup has to wait. Release 0.8
/// compares this text.
pub(crate) const ONLY_JOIN_WAITS: &str = " (only a new backup waits)";

impl Status {
    /// The JSON for the console port, which has all fields.
    pub(crate) fn to_wire(&self) -> serde_json::Result<Vec<u8>> {
        #[derive(Serialize)]
        struct Wire<'a> {
            #[serde(flatten)]
            public: &'a Status,
            backend: &'a Option<String>,
            kernel: &'a Option<Kernel>,
            safe_mode: &'a Option<SafeModeCause>,
            storing: Option<StoringStatus>,
            snapshots: &'a Option<SnapshotStatus>,
            #[serde(skip_serializing_if = "std::ops::Not::not")]
            has_lost_writes: bool,
            #[serde(skip_serializing_if = "<[_]>::is_empty")]
            services: &'a [ServiceStatus],
            #[serde(skip_serializing_if = "Option::is_none")]
            address: Option<Ipv4Addr>,
            #[serde(skip_serializing_if = "Option::is_none")]
            address_fault: Option<&'a AddressFault>,
            #[serde(skip_serializing_if = "Option::is_none")]
            guest_memory: Option<&'a GuestMemory>,
            #[serde(skip_serializing_if = "VolumeInodes::is_empty")]
            volume_inodes: &'a VolumeInodes,
            #[serde(flatten)]
            pair: &'a PairStatus,
            description: &'a Description,
        }
        serde_json::to_vec(&Wire {
            public: self,
            backend: &self.backend,
            kernel: &self.kernel,
            safe_mode: &self.safe_mode_cause,
            storing: self.storing,
            snapshots: &self.snapshots,
            has_lost_writes: self.has_lost_writes,
            services: &self.services,
            address: self.address,
            address_fault: self.address_fault.as_ref(),
            guest_memory: self.guest_memory.as_ref(),
            volume_inodes: &self.volume_inodes,
            pair: &self.pair,
            description: &self.description,
        })
    }

    /// What this host waits for, if that keeps it from doing its work.
    pub fn blocked_by(&self) -> Option<&str> {
        self.waits_for.as_deref().filter(|it| !it.ends_with(ONLY_JOIN_WAITS))
    }

    /// What the [safe mode](lockstep_machine::machine::safe_mode) logs, if the guest runs in it on this host.
    pub fn safe_mode(&self) -> Option<&LogKindStatus> {
        self.log_kinds.iter().find(|kind| kind.kind == SAFE_MODE)
    }

    /// What preemptions have logged, if they dominated the guest in the last second.
    pub fn dominant_preemptions(&self) -> Option<&LogKindStatus> {
        const MIN_BYTES_PER_S: u64 = 10_000_000;
        /// Pages that compress well still take time. An entry has up to 48.
        const MIN_ENTRIES_PER_S: u64 = 300;
        let preemptions = self.log_kinds.iter().find(|kind| kind.kind == Kind::Preemption.name());
        preemptions.filter(|kind| kind.bytes_per_s >= MIN_BYTES_PER_S || kind.entries_per_s >= MIN_ENTRIES_PER_S)
    }

    /// The phase, if it says more than the role.
    fn phase(&self) -> Option<Phase> {
        Some(self.state).filter(|phase| *phase != Phase::Unknown && phase.as_str() != self.role.to_string())
    }

    /// A one-line summary, for the status key of the console.
    pub fn line(&self) -> String {
        let lag = match self.execution_lag_ns {
            Some(ns) => format!(", lag {}", duration(ns)),
            None => String::new(),
        };
        let arbiter = match &self.arbiter {
            Some(ArbiterStatus { reachable: Some(false), .. }) => ", no arbiter: no failover possible now",
            Some(ArbiterStatus { register: RegisterStatus::Gone { .. }, .. }) => {
                ", register gone: no failover possible now"
            }
            Some(ArbiterStatus { register: RegisterStatus::Taken { .. }, .. }) => {
                ", name taken: no failover possible now"
            }
            _ => "",
        };
        format!(
            "{} on {}, {}{}, generation {}{lag}, {} entries, {} outputs held{arbiter}",
            self.vm,
            self.host,
            self.role,
            self.phase().map(|phase| format!(" ({phase})")).unwrap_or_default(),
            self.generation,
            self.entries,
            self.outputs_held,
        )
    }
}

/// The table that `lockstep status` prints.
impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn or_none<T: fmt::Display>(value: Option<T>) -> String {
            value.map_or_else(|| "-".into(), |value| value.to_string())
        }
        let acknowledged = self.entries_acknowledged.map(|n| format!(" ({n} acknowledged)")).unwrap_or_default();
        let lag = match (self.execution_lag_ns, self.execution_lag_entries) {
            (None, None) => "-".into(),
            (ns, entries) => format!("{}, {} entries", or_none(ns.map(duration)), or_none(entries)),
        };
        let fenced = match self.messages_fenced {
            0 => String::new(),
            messages => format!("; {messages} messages of another generation refused"),
        };
        let mut rows = vec![
            ("machine", format!("{} on {}", self.vm, self.host)),
            ("role", self.phase().map_or_else(|| self.role.to_string(), |phase| format!("{}, {phase}", self.role))),
            ("generation", self.generation.to_string()),
            ("peer", or_none(self.peer.as_ref())),
            ("last heard", or_none(self.last_heard_ms.map(|ms| format!("{ms} ms ago")))),
            ("heartbeats", format!("{} sent, {} received{fenced}", self.heartbeats_sent, self.heartbeats_received)),
            ("execution lag", lag),
            ("log", format!("{} entries{acknowledged}, {} B/s", self.entries, self.log_bytes_per_s)),
            ("outputs held", format!("{} ({} bytes)", self.outputs_held, self.console.held_bytes)),
            ("slow-down", format!("{:.1} %", f64::from(self.slowdown_per_mille) / 10.0)),
            ("guest", format!("{} at {}:{}", self.guest, self.instant_exits, self.instant_polls)),
            (
                "console",
                format!(
                    "{} clients, {} of {} bytes out",
                    self.console.clients, self.console.released_bytes, self.console.produced_bytes
                ),
            ),
            ("uptime", duration(self.uptime_ms.saturating_mul(1_000_000))),
        ];
        if !self.program.is_empty() {
            rows.insert(rows.len() - 1, ("version", self.program.clone()));
        }
        if let Some(arbiter) = &self.arbiter {
            rows.insert(4, ("arbiter", arbiter.to_string()));
            let safe = |log: &LogKindStatus| {
                format!("safe mode, which logs {} states/s in {} B/s", log.entries_per_s, log.bytes_per_s)
            };
            rows.insert(2, ("protection", self.safe_mode().map_or_else(|| self.method.to_string(), safe)));
        }
        if let Some(waits_for) = &self.waits_for {
            rows.insert(3, ("waits for", waits_for.replace(ONLY_JOIN_WAITS, " (only a new standby waits)")));
        }
        if let Some(kind) = self.log_kinds.iter().find(|kind| kind.kind == Kind::Preemption.name()) {
            let LogKindStatus { entries, bytes, entries_per_s, bytes_per_s, .. } = kind;
            let text = format!("{entries_per_s} entries/s, {bytes_per_s} B/s; {entries} entries, {bytes} bytes so far");
            let verdict = self.dominant_preemptions().map_or("", |_| "; they slow the guest down");
            rows.insert(rows.len() - 1, ("preemptions", text + verdict));
        }
        if let Some(health) = self.health {
            rows.insert(rows.len() - 1, ("health", health.to_string()));
        }
        if let Some(why) = &self.log_copy_given_up {
            rows.insert(rows.len() - 1, ("copy of log", format!("given up: {why}")));
        }
        if let Some(StretchStatus { length_ms, log_bytes, .. }) = self.stretch {
            let length = duration(length_ms.saturating_mul(1_000_000));
            rows.insert(rows.len() - 1, ("keeps", format!("the last {length}, with {log_bytes} bytes of log")));
        }
        if let Some(transfer) = &self.transfer {
            rows.insert(rows.len() - 1, ("transfer", transfer.to_string()));
        }
        if let Some(net) = &self.net {
            rows.insert(rows.len() - 1, ("network", net.to_string()));
        }
        if let Some(disk) = &self.disk {
            rows.insert(rows.len() - 1, ("disk", disk.to_string()));
        }
        let log_nodes = self.machine_log.iter().flat_map(|log| &log.nodes);
        let log_nodes: Vec<(String, String)> = log_nodes.map(|node| (node.name(), node.to_string())).collect();
        if let Some(log) = &self.machine_log {
            let at = rows.len() - 1;
            let nodes = log_nodes.iter().map(|(name, state)| (name.as_str(), state.clone()));
            rows.splice(at..at, [("machine log", log.to_string())].into_iter().chain(nodes));
        }
        for (index, (name, value)) in rows.iter().enumerate() {
            if index > 0 {
                writeln!(f)?;
            }
            write!(f, "{name:<14} {value}")?;
        }
        Ok(())
    }
}

/// A duration in nanoseconds with three or four significant digits.
pub fn duration(ns: u64) -> String {
    match ns {
        0..1_000 => format!("{ns} ns"),
        1_000..1_000_000 => format!("{:.1} µs", ns as f64 / 1e3),
        1_000_000..1_000_000_000 => format!("{:.1} ms", ns as f64 / 1e6),
        1_000_000_000..120_000_000_000 => format!("{:.1} s", ns as f64 / 1e9),
        _ => format!("{} min {} s", ns / 60_000_000_000, ns / 1_000_000_000 % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn internal_fields_cross_the_wire_and_stay_out_of_the_public_json() {
        let status = Status {
            backend: Some("kvm".into()),
            kernel: Some(Kernel::default()),
            safe_mode_cause: Some(SafeModeCause::default()),
            storing: Some(StoringStatus::default()),
            snapshots: Some(SnapshotStatus::default()),
            has_lost_writes: true,
            services: vec![ServiceStatus::default()],
            address: Some(Ipv4Addr::LOCALHOST),
            address_fault: Some(AddressFault::NoLease),
            guest_memory: Some(GuestMemory::default()),
            volume_inodes: VolumeInodes::from([Default::default()]),
            pair: PairStatus { any_cpu: true, ..PairStatus::default() },
            description: Description { boot_time_ns: Some(1), ..Description::default() },
            ..Status::default()
        };
        assert_eq!(serde_json::from_slice::<Status>(&status.to_wire().unwrap()).unwrap(), status);
        assert_eq!(serde_json::to_string(&status).unwrap(), serde_json::to_string(&Status::default()).unwrap());
    }

    #[test]
    fn survives_json_and_tolerates_a_status_with_fewer_fields() {
        let status = Status { vm: "v".into(), role: Role::Backup, execution_lag_ns: Some(5), ..Status::default() };
        let json = serde_json::to_vec(&status).unwrap();
        assert_eq!(serde_json::from_slice::<Status>(&json).unwrap(), status);
        let sparse: Status = serde_json::from_str(r#"{"vm":"v","role":"primary","new_field":1}"#).unwrap();
        assert_eq!((sparse.vm.as_str(), sparse.role, sparse.peer), ("v", Role::Primary, None));
    }

    #[test]
    fn a_phase_does_not_repeat_the_role() {
        let status = Status { role: Role::Unprotected, state: Phase::Unprotected, ..Status::default() };
        assert!([status.to_string(), status.line()].iter().all(|text| text.matches("unprotected").count() == 1));
        let status = Status { role: Role::Primary, state: Phase::Protected, ..status };
        assert!(status.to_string().contains("primary, protected") && status.line().contains("primary (protected)"));
    }

    #[test]
    fn a_network_has_a_line_where_there_is_one() {
        assert!(!Status::default().to_string().contains("network"));
        let net = NetStatus {
            rx_packets: 2,
            rx_bytes: 120,
            tx_packets: 1,
            tx_bytes: 60,
            tx_dropped: 3,
            ..NetStatus::default()
        };
        let shown = Status { net: Some(net), ..Status::default() }.to_string();
        assert!(
            shown.contains("network        2 packets in (120 bytes), 1 out (60 bytes, 3 dropped), 0 held\n"),
            "{shown}"
        );
    }

    #[test]
    fn a_disk_has_a_line_where_there_is_one() {
        assert!(!Status::default().to_string().contains("disk"));
        let disk = DiskStatus {
            reads: 2,
            read_bytes: 1024,
            writes: 1,
            written_bytes: 512,
            held: 1,
            in_flight: 3,
            ..DiskStatus::default()
        };
        let shown = Status { disk: Some(disk), ..Status::default() }.to_string();
        let line = "disk           2 reads (1024 bytes), 1 writes (512 bytes), 0 flushes, 3 in flight (1 held)\n";
        assert!(shown.contains(line), "{shown}");
    }

    #[test]
    fn a_machine_log_has_a_line_for_each_node() {
        let node = |node, is_reachable, part| {
            let address = Some(format!("10.0.0.{node}:7720"));
            LogNodeStatus { node: Some(node), address, is_reachable, entries: Some(7), is_full: false, part }
        };
        let lost = LogNodeStatus { part: LogNodePart::Leaves, ..LogNodeStatus::default() };
        let nodes = vec![node(1, true, LogNodePart::Keeps), lost, node(4, true, LogNodePart::Joins)];
        let log = LogStatus { entries: 9, durable_entries: 7, write_quorum: 2, nodes };
        let shown = Status { machine_log: Some(log), ..Status::default() }.to_string();
        let lines = "machine log    9 entries, 7 durable (2 nodes needed, 2 of 3 answer)\n\
                     \x20 node 1       10.0.0.1:7720, 7 entries\n\
                     \x20 lost node    -, - entries, UNREACHABLE, leaves\n\
                     \x20 node 4       10.0.0.4:7720, 7 entries, joins\n";
        assert!(shown.contains(lines), "{shown}");
    }

    #[test]
    fn an_arbiter_that_cannot_be_asked_is_told_in_so_many_words() {
        assert!(!Status::default().to_string().contains("arbiter"));
        let mut arbiter = ArbiterStatus { location: "/shared".into(), ..ArbiterStatus::default() };
        assert_eq!(arbiter.to_string(), "/shared, not asked yet");
        (arbiter.reachable, arbiter.answer_ns, arbiter.answered_ms) = (Some(true), Some(1_200_000), Some(3_000));
        assert_eq!(arbiter.to_string(), "/shared, answered in 1.2 ms, 3.0 s ago");
        (arbiter.reachable, arbiter.unreachable_ms, arbiter.trouble) = (Some(false), Some(12_000), Some("why".into()));
        let status = Status { arbiter: Some(arbiter), ..Status::default() };
        let row = "arbiter        /shared, NOT REACHABLE for 12.0 s: no failover is possible now (why)\n";
        assert!(status.to_string().contains(row), "{status}");
        assert!(status.line().ends_with("no arbiter: no failover possible now"), "{}", status.line());
    }

    #[test]
    fn durations_read_well() {
        assert_eq!(duration(999), "999 ns");
        assert_eq!(duration(1_500), "1.5 µs");
        assert_eq!(duration(2_000_000), "2.0 ms");
        assert_eq!(duration(125_000_000_000), "2 min 5 s");
    }
}
