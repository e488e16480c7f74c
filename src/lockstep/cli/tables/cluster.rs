//! The tables of hosts and VMs.

use std::process::ExitCode;

use lockstep_agent::ingress::TRIED_LABEL;
use lockstep_cluster::records::Replica;
use lockstep_cluster::state::replica_status::{Figures, lag, status_of};
use lockstep_cluster::state::{Condition, HostView, View, Vm};
use lockstep_health::{Assessment, Observation, Problem, Subject, brief, observe_and_assess};
use lockstep_hypervisor::process::runtime;
use lockstep_hypervisor::status::{LogStatus, Role, Status, duration};
use lockstep_replication::phase::Phase;

use super::Table;
use crate::cli::args::cluster::ClusterArgs;

/// Prints the tables of `lockstep top`.
pub fn print_once(args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let (Observation { view, figures, .. }, health) = runtime()?.block_on(observe_and_assess(&args.arbiter))?;
    let (hosts, usage) = (hosts_table(&view), super::usage::table(&view, &figures));
    let vms = vms_table(&view, &figures, &health);
    crate::cli::print(&format!("{hosts}\n{vms}\n{usage}{}", findings(&health)))?;
    Ok(ExitCode::SUCCESS)
}

fn or_dash(text: String) -> String {
    if text.is_empty() { "-".into() } else { text }
}

fn unreachable(figures: &Figures, replica: &Replica) -> bool {
    figures.get(&replica.control).is_some_and(Result::is_err)
}

/// How much space there is for an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    /// Enough for text.
    Wide,
    /// Enough for symbols: `!` marks a host that cannot be reached.
    Narrow,
}

/// The host of a replica, and its problem if there is one.
fn host_of(figures: &Figures, replica: &Replica, state: bool, room: Room) -> String {
    match (state, unreachable(figures, replica), room) {
        (false, false, _) => replica.host.clone(),
        (true, false, _) => format!("{} ({})", replica.host, replica.state),
        (_, true, Room::Wide) => format!("{} (unreachable)", replica.host),
        (_, true, Room::Narrow) => format!("{} !", replica.host),
    }
}

/// The host that runs a VM, as text.
pub fn runs_on(vm: &Vm, figures: &Figures, room: Room) -> String {
    let waits = || -> Vec<String> {
        let waiting = vm.replicas.iter().filter(|replica| replica.role == Role::Waiting);
        waiting.map(|replica| format!("({})", host_of(figures, replica, false, room))).collect()
    };
    match (vm.runner(), vm.last_winner()) {
        (Some(replica), _) => host_of(figures, replica, false, room),
        (None, Some(claim)) if vm.condition() == Condition::Down => format!("- (last {})", claim.host_name),
        (None, _) => or_dash(waits().join(", ")),
    }
}

/// The hosts of its standbys, as text.
pub fn standbys(vm: &Vm, figures: &Figures, room: Room) -> String {
    let shown = |replica: &Replica| host_of(figures, replica, replica.state != Phase::Following, room);
    or_dash(vm.standbys().map(shown).collect::<Vec<_>>().join(", "))
}

/// The table of VMs. `health` is the assessment of this view.
pub fn vms_table(view: &View, figures: &Figures, health: &Assessment) -> Table<10> {
    let mut table = Table::new([
        "VM",
        "STATE",
        "GENERATION",
        "RUNS ON",
        "STANDBY",
        "LAG",
        "OUTPUTS HELD",
        "LOG B/S",
        "LOG NODES",
        "WANTED",
    ])
    .dispensing_with(&["LOG B/S", "OUTPUTS HELD", "LAG", "GENERATION", "LOG NODES", "WANTED"]);
    for (name, vm) in &view.vms {
        let status = vm.runner().and_then(|replica| status_of(figures, replica));
        let figure = |figure: &dyn Fn(&Status) -> String| status.map_or_else(|| "-".into(), figure);
        table.row([
            name.clone(),
            health.vms[name].state.to_string(),
            vm.generation().to_string(),
            runs_on(vm, figures, Room::Wide),
            standbys(vm, figures, Room::Wide),
            lag(vm, figures).map_or_else(|| "-".into(), duration),
            figure(&|status| status.outputs_held.to_string()),
            figure(&|status| status.log_bytes_per_s.to_string()),
            figure(&|status| {
                status.machine_log.as_ref().map_or_else(|| "-".into(), |log| log_nodes(name, log, health))
            }),
            wanted(vm),
        ]);
    }
    table
}

/// How many nodes of a VM's log answer and have caught up, of how many.
fn log_nodes(vm: &str, log: &LogStatus, health: &Assessment) -> String {
    let catches_up = |number| {
        let mut findings = health.about(Subject::Vm(vm.into()));
        findings.any(|finding| matches!(finding.problem, Problem::LogCatchesUp { node, .. } if node == number))
    };
    let working = log.nodes.iter().filter(|node| node.is_reachable && !node.node.is_some_and(catches_up));
    format!("{} of {}", working.count(), log.nodes.len())
}

/// The hosts where the agents want a VM that they manage.
fn wanted(vm: &Vm) -> String {
    let (Some(spec), Some(placement)) = (&vm.spec, &vm.placement) else {
        return if vm.spec.is_some() { "?" } else { "-" }.into();
    };
    let pair = |primary: Option<&String>, standby: Option<&String>| {
        let name = |host: Option<&String>| host.map_or("?", String::as_str).to_owned();
        if spec.is.standbys == 0 { name(primary) } else { format!("{}, {}", name(primary), name(standby)) }
    };
    let placement = &placement.is;
    match (&placement.ended, &placement.wish) {
        (Some(_), _) if placement.has_crashed() => "ended (crashed)".into(),
        (Some(_), _) => "ended".into(),
        (None, Some(wish)) => format!("{} (moving)", pair(Some(&wish.primary), wish.standby.as_ref())),
        (None, None) => pair(placement.primary.as_ref(), placement.standby.as_ref()),
    }
}

/// What is wrong, and what to do: a line for each finding, and then what the next loss would stop.
pub fn findings(health: &Assessment) -> String {
    let present = health.findings.iter().filter(|finding| !matches!(finding.problem, Problem::LossNotSurvived { .. }));
    let lines = present.map(|finding| match &finding.subject {
        Subject::Vm(name) => format!("{name}: {}\n", finding.problem),
        Subject::Machine(_) => format!("host {finding}\n"),
        _ => format!("{finding}\n"),
    });
    lines.chain(brief::losses(&health.findings).into_iter().map(|line| line + "\n")).collect()
}

/// The used and the total memory of a host, as text.
pub fn memory(host: &HostView) -> String {
    match &host.record {
        Some(record) => format!("{} of {} MiB", record.used_mib, record.capacity_mib),
        None => format!("{} MiB", host.guests_mib),
    }
}

/// The table of hosts.
pub fn hosts_table(view: &View) -> Table<7> {
    let mut table =
        Table::new(["HOST", "AGENT", "RUNS", "PROTECTS", "GUEST MEMORY", "CPU", "LABELS"]).dispensing_with(&["CPU"]);
    for (name, host) in &view.hosts {
        let record = host.record.as_ref();
        let labels = record.map(|record| record.labels.iter().filter(|(key, _)| *key != TRIED_LABEL));
        let labels = labels.map(|labels| labels.map(|(key, value)| format!("{key}={value}")).collect());
        table.row([
            name.clone(),
            or_dash(record.map(|record| record.program.clone()).unwrap_or_default()),
            host.runs.len().to_string(),
            host.protects.len().to_string(),
            memory(host),
            or_dash(host.cpu.clone().unwrap_or_default()),
            or_dash(labels.map(|labels: Vec<String>| labels.join(",")).unwrap_or_default()),
        ]);
    }
    table
}
