//! Metrics for Prometheus. A daemon makes them anew for each scrape, from what it knows at that moment.

use std::collections::BTreeMap;
use std::fmt;

use lockstep_cluster::local_system::report::DiskFault;
use lockstep_cluster::state::Vm;
use lockstep_hypervisor::status::space::GuestMemory;
use lockstep_hypervisor::status::{Role, Status};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use crate::{Assessment, Harm, MachineState, Problem, Severity, Subject, VmState};

/// The type of the text that [`Metrics::text`] returns.
pub(crate) const CONTENT_TYPE: &str = prometheus_text::CONTENT_TYPE;

type Labels = Vec<(&'static str, String)>;

/// A metric and its values.
#[derive(Clone, Debug)]
struct Metric {
    help: &'static str,
    kind: MetricType,
    values: Vec<(Labels, f64)>,
}

/// Metrics by name.
#[derive(Clone, Debug, Default)]
pub struct Metrics(BTreeMap<&'static str, Metric>);

impl Metrics {
    /// Adds a value that can rise and fall. The unit is the end of the name.
    pub fn gauge(&mut self, name: &'static str, help: &'static str, labels: &[(&'static str, &str)], value: f64) {
        self.add(MetricType::Gauge, name, help, labels, value);
    }

    /// Adds a value that only grows. `_total` follows its name.
    pub fn counter(&mut self, name: &'static str, help: &'static str, labels: &[(&'static str, &str)], value: u64) {
        self.add(MetricType::Counter, name, help, labels, value as f64);
    }

    fn add(
        &mut self,
        kind: MetricType,
        name: &'static str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        value: f64,
    ) {
        let labels = labels.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        self.0.entry(name).or_insert(Metric { help, kind, values: Vec::new() }).values.push((labels, value));
    }

    /// Sets a VM's values of a metric to 0.
    fn clear(&mut self, name: &str, vm: &str) {
        let values = self.0.get_mut(name).into_iter().flat_map(|metric| &mut metric.values);
        let is_of_vm = |labels: &Labels| labels.iter().any(|(label, value)| *label == "vm" && value == vm);
        values.filter(|(labels, _)| is_of_vm(labels)).for_each(|(_, value)| *value = 0.0);
    }

    /// The metrics in Prometheus' text format.
    pub fn text(self) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry).expect("a String takes everything");
        text
    }
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for (name, Metric { help, kind, values }) in &self.0 {
            let mut metric = encoder.encode_descriptor(name, help, None, *kind)?;
            for (labels, value) in values {
                let mut value_of = metric.encode_family(labels)?;
                match kind {
                    MetricType::Counter => value_of.encode_counter::<NoLabelSet, _, f64>(value, None)?,
                    _ => value_of.encode_gauge(value)?,
                }
            }
        }
        Ok(())
    }
}

fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}

fn flag(is: bool) -> f64 {
    f64::from(u8::from(is))
}

/// Adds the assessment of the VMs, and corrects what their replicas believe: those see only themselves.
pub(crate) fn of_assessed_vms(metrics: &mut Metrics, health: &Assessment) {
    for (name, vm) in &health.vms {
        let state = vm.state.to_string();
        let help = "1 for the VM's state, as `lockstep vms` shows it";
        metrics.gauge("lockstep_vm_state", help, &[("vm", name), ("state", &state)], 1.0);
        vm.memory.iter().for_each(|memory| of_memory(metrics, name, memory));
        for (volume, inodes) in &vm.inodes {
            let labels = [("vm", name.as_str()), ("volume", volume)];
            metrics.gauge("lockstep_vm_volume_inodes", "The inodes of a named volume", &labels, inodes.total as f64);
            metrics.gauge(
                "lockstep_vm_volume_free_inodes",
                "How many more files it takes",
                &labels,
                inodes.free as f64,
            );
        }
        for (service, is_up) in &vm.services {
            let help = "1 while a service of Compose runs and passes its health check";
            metrics.gauge("lockstep_service_up", help, &[("vm", name), ("service", service)], f64::from(*is_up));
        }
        for finding in health.about(Subject::Vm(name.clone())) {
            if let Problem::SafeMode { cause, remedy } = &finding.problem {
                let labels = [("vm", name.as_str()), ("cause", cause), ("remedy", remedy)];
                metrics.gauge("lockstep_vm_safe_mode", "1 while the VM runs in the slower safe mode", &labels, 1.0);
            }
        }
        if !vm.if_lost.is_empty() || vm.state == VmState::Stalled {
            metrics.clear("lockstep_vm_protected", name);
        }
        if vm.if_lost.contains(&Harm::NoMajority) {
            metrics.clear("lockstep_vm_failover_possible", name);
        }
    }
}

fn of_memory(metrics: &mut Metrics, vm: &str, memory: &GuestMemory) {
    for (name, help, bytes) in [
        ("lockstep_vm_memory_total_bytes", "MemTotal in the guest", memory.total_bytes),
        ("lockstep_vm_memory_available_bytes", "MemAvailable in the guest", memory.available_bytes),
        ("lockstep_vm_memory_files_bytes", "What files outside of volumes take of its memory", memory.files_bytes),
    ] {
        metrics.gauge(name, help, &[("vm", vm)], bytes as f64);
    }
    // Each path is a new series, so temporary files get none while there is room.
    if memory.available_bytes < memory.total_bytes / 2 {
        // Two files may be shown with one path, but a series must be unique.
        let files = BTreeMap::from_iter(memory.largest_files.iter().rev().map(|file| (&file.path, file.bytes)));
        for (path, bytes) in files {
            let help = "The largest files in its memory, while more than half of that is used";
            metrics.gauge("lockstep_vm_memory_largest_file_bytes", help, &[("vm", vm), ("path", path)], bytes as f64);
        }
    }
}

/// Adds the assessment of a cluster and of its machines. `has_majority`: its records could be read.
pub(crate) fn of_cluster(metrics: &mut Metrics, health: &Assessment, has_majority: bool) {
    metrics.gauge("lockstep_cluster_majority", "Whether a majority of the arbiters answers", &[], flag(has_majority));
    let help = "How many machines may be lost at once, whichever they are";
    metrics.gauge("lockstep_cluster_losses_survived", help, &[], health.survives as f64);
    for (severity, name) in [(Severity::Risk, "risk"), (Severity::Outage, "outage")] {
        let count = health.findings.iter().filter(|finding| finding.severity() == severity).count();
        metrics.gauge("lockstep_cluster_findings", "Problems of this severity", &[("severity", name)], count as f64);
    }
    for (name, machine) in &health.machines {
        let host = ("host", name.as_str());
        let is_up = machine.state != MachineState::Down;
        metrics.gauge("lockstep_host_up", "Whether a process of the machine answers", &[host], flag(is_up));
        let help = "Whether everything would work if the machine were lost now";
        metrics.gauge("lockstep_host_loss_survived", help, &[host], flag(machine.if_lost.is_empty()));
        for disk in &machine.disks {
            let path = ("path", disk.path.as_str());
            let state = match disk.fault {
                None => "ok",
                Some(DiskFault::Full) => "full",
                Some(DiskFault::Hung { .. }) => "hung",
                Some(_) => "failing",
            };
            let help = "1 for the state of a data directory's disk: ok, full, hung or failing";
            metrics.gauge("lockstep_host_disk_state", help, &[host, path, ("state", state)], 1.0);
            for (name, help, bytes) in [
                ("lockstep_host_disk_size_bytes", "The size of its file system", disk.size_bytes),
                ("lockstep_host_disk_available_bytes", "What is left of it", disk.available_bytes),
            ] {
                if let Some(bytes) = bytes {
                    metrics.gauge(name, help, &[host, path], bytes as f64);
                }
            }
        }
    }
}

/// Adds what the cluster's records say about a VM. These metrics stay when no host runs it.
pub fn of_vm(metrics: &mut Metrics, name: &str, vm: &Vm) {
    let placement = vm.placement.as_ref().map(|placement| &placement.is);
    let is_stopped = placement.is_some_and(|placement| placement.ended.is_some() && !placement.has_crashed());
    let crashes = placement.map_or(0, |placement| placement.crashes);
    for (metric, help, value) in [
        ("lockstep_vm_up", "Whether a host runs the VM", u32::from(vm.runner().is_some())),
        ("lockstep_vm_stopped", "Whether its guest was stopped, or has ended successfully", u32::from(is_stopped)),
        ("lockstep_vm_crashes", "How many of its guests in a row have crashed, or were lost and booted again", crashes),
    ] {
        metrics.gauge(metric, help, &[("vm", name)], value.into());
    }
    let restarts = placement.map_or(0, |placement| placement.restarts);
    metrics.counter(
        "lockstep_vm_restarts",
        "How often the agents have booted it again",
        &[("vm", name)],
        restarts.into(),
    );
}

/// Adds what a replica of a VM reports.
pub(crate) fn of_replica(metrics: &mut Metrics, status: &Status) {
    let of = [("vm", status.vm.as_str()), ("host", status.host.as_str())];
    let with = |name: &'static str, value| [of[0], of[1], (name, value)];
    let role = status.role.as_str();
    metrics.gauge(
        "lockstep_vm_role",
        "1 for the role of this host: primary, backup (the standby), unprotected, waiting or retired",
        &with("role", role),
        1.0,
    );
    for (name, help, value) in [
        ("lockstep_vm_protected", "Whether the VM would survive the loss of this host", {
            (status.role != Role::Backup).then(|| flag(status.role == Role::Primary && status.blocked_by().is_none()))
        }),
        (
            "lockstep_vm_memory_bytes",
            "The guest's memory",
            status.memory_mib.map(|mib| mib as f64 * f64::from(1 << 20)),
        ),
        ("lockstep_vm_memory_resident_bytes", "Memory that its process has on this host", {
            status.usage.map(|usage| usage.resident_bytes as f64)
        }),
        ("lockstep_vm_generation", "How many times a host has taken over the VM", Some(status.generation as f64)),
        ("lockstep_vm_uptime_seconds", "Time since this process has the VM", Some(status.uptime_ms as f64 / 1e3)),
        ("lockstep_vm_execution_lag_seconds", "How far the standby is behind", status.execution_lag_ns.map(seconds)),
        (
            "lockstep_vm_execution_lag_entries",
            "Log entries that the standby has not carried out yet",
            status.execution_lag_entries.map(|entries| entries as f64),
        ),
        ("lockstep_vm_outputs_held", "Outputs that wait for the standby", Some(status.outputs_held as f64)),
        ("lockstep_vm_slowdown_ratio", "How much the VM is slowed down for its standby; 1: it stands still", {
            Some(f64::from(status.slowdown_per_mille) / 1e3)
        }),
        (
            "lockstep_vm_peer_silence_seconds",
            "Time since the last message of the other host",
            status.last_heard_ms.map(|ms| ms as f64 / 1e3),
        ),
        (
            "lockstep_vm_failover_possible",
            "Whether the arbiter would decide a failover after the loss of the VM's host",
            status.arbiter.as_ref().map(|arbiter| flag(!arbiter.forbids_failover())),
        ),
    ] {
        if let Some(value) = value {
            metrics.gauge(name, help, &of, value);
        }
    }
    if let Some(usage) = status.usage {
        let help = "Processor time of its process on this host";
        metrics.add(MetricType::Counter, "lockstep_vm_cpu_seconds", help, &of, seconds(usage.cpu_ns));
    }
    if let Some(state) = status.health.map(|health| health.to_string()) {
        let help = "1 for the result of its health check: starting, healthy or unhealthy";
        metrics.gauge("lockstep_vm_health", help, &[of[0], of[1], ("state", &state)], 1.0);
    }
    let delay = &status.console.output_delay_ns;
    for (quantile, ns) in [("0.5", delay.p50), ("0.99", delay.p99), ("1", delay.max)] {
        metrics.gauge(
            "lockstep_vm_output_delay_seconds",
            "How long console outputs waited for the standby, since this host runs the VM",
            &with("quantile", quantile),
            seconds(ns),
        );
    }
    for logged in &status.log_kinds {
        let of = with("kind", &logged.kind);
        metrics.counter("lockstep_vm_log_entries", "Log entries of this host, by kind", &of, logged.entries);
        metrics.counter("lockstep_vm_log_bytes", "Bytes of these entries", &of, logged.bytes);
    }
    for (direction, bytes) in [("sent", status.channel_sent_bytes), ("received", status.channel_received_bytes)] {
        let of = with("direction", direction);
        metrics.counter("lockstep_vm_channel_bytes", "Bytes on the channel between the two hosts", &of, bytes);
    }
    if let Some(net) = &status.net {
        for (direction, packets, bytes, dropped) in [
            ("received", net.rx_packets, net.rx_bytes, net.rx_dropped),
            ("sent", net.tx_packets, net.tx_bytes, net.tx_dropped),
        ] {
            let of = with("direction", direction);
            metrics.counter("lockstep_vm_network_packets", "Packets of the VM's network card", &of, packets);
            metrics.counter("lockstep_vm_network_bytes", "Bytes of these packets", &of, bytes);
            metrics.counter("lockstep_vm_network_dropped_packets", "Packets that were dropped", &of, dropped);
        }
    }
    if let Some(disk) = &status.disk {
        for (operation, requests, bytes) in
            [("read", disk.reads, disk.read_bytes), ("write", disk.writes, disk.written_bytes)]
        {
            let of = with("operation", operation);
            metrics.counter("lockstep_vm_disk_requests", "Requests of the VM to its disk", &of, requests);
            metrics.counter("lockstep_vm_disk_bytes", "Bytes of these requests", &of, bytes);
        }
        metrics.counter("lockstep_vm_disk_errors", "Disk requests that failed", &of, disk.errors);
        // A standby has the figures of the time when it last ran the VM.
        for volume in disk.volumes.iter().filter(|_| status.role != Role::Backup) {
            for (name, help, bytes) in [
                ("lockstep_vm_volume_size_bytes", "The size of a named volume", Some(volume.size_bytes)),
                ("lockstep_vm_volume_used_bytes", "What its file system uses", volume.used_bytes),
                ("lockstep_vm_volume_available_bytes", "What is left for files", volume.available_bytes),
            ] {
                if let Some(bytes) = bytes {
                    metrics.gauge(name, help, &with("volume", &volume.name), bytes as f64);
                }
            }
        }
        if let Some(volume) = &disk.volume {
            let of = with("volume", &volume.name);
            let (copies, wanted) = (volume.copies as f64, volume.wanted as f64);
            metrics.gauge("lockstep_vm_disk_copies", "Storage nodes that have the whole disk", &of, copies);
            metrics.gauge("lockstep_vm_disk_copies_wanted", "Storage nodes that shall have it", &of, wanted);
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_hypervisor::status::LogKindStatus;

    use super::*;

    #[test]
    fn metrics_are_as_prometheus_reads_them() {
        let tick = LogKindStatus { kind: "tick".into(), entries: 7, bytes: 21, ..LogKindStatus::default() };
        let status = Status {
            vm: "a\"b".into(),
            host: "alpha".into(),
            role: Role::Primary,
            execution_lag_ns: Some(1_500_000),
            log_kinds: vec![tick],
            ..Status::default()
        };
        let mut metrics = Metrics::default();
        of_replica(&mut metrics, &status);
        of_replica(&mut metrics, &Status { vm: "other".into(), role: Role::Backup, ..Status::default() });
        let text = metrics.text();
        for line in [
            "# TYPE lockstep_vm_execution_lag_seconds gauge",
            r#"lockstep_vm_execution_lag_seconds{vm="a\"b",host="alpha"} 0.0015"#,
            "# TYPE lockstep_vm_log_entries_total counter",
            r#"lockstep_vm_log_entries_total{vm="a\"b",host="alpha",kind="tick"} 7.0"#,
            r#"lockstep_vm_protected{vm="a\"b",host="alpha"} 1.0"#,
            r#"lockstep_vm_role{vm="other",host="",role="backup"} 1.0"#,
        ] {
            assert!(text.lines().any(|found| found == line), "`{line}` is missing in\n{text}");
        }
        assert_eq!(text.matches("# TYPE lockstep_vm_role gauge").count(), 1);
    }
}
