//! Reads the hosts and VMs of a cluster, and shows them as tables or JSON. The lists come from the ensemble that is the
//! arbiter, the figures from the hosts themselves.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::ensemble::PATIENCE;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::{Session, Sessions};
use lockstep_cluster::agent::advice::advice;
use lockstep_cluster::figures::Figures;
use lockstep_cluster::health::{Assessment, Observation, Subject, assess};
use lockstep_cluster::records::Side;
use lockstep_cluster::spec::Spec;
use lockstep_cluster::view::{Condition, HostView, Versioned, View, Vm};
use lockstep_cluster::{ClusterError, is_transient};
use lockstep_hypervisor::status::{LogStatus, Role, Status, duration};
use lockstep_replication::phase::Phase;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::table::Table;
use crate::process::runtime;

/// How long a host may take to answer a status request.
pub const SIDE_PATIENCE: Duration = Duration::from_millis(500);

/// The cluster to use.
#[allow(
    rustdoc::broken_intra_doc_links,
    reason = "it is the text of `--help`, where brackets mean what may be left out"
)]
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterArgs {
    /// The ensemble that is the arbiter of the cluster's VMs: zk://[USER:PASSWORD@]HOST[:2181],HOST,HOST[/PATH]
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    pub arbiter: ArbiterUri,
}

impl ClusterArgs {
    /// Starts to open sessions to the ensemble.
    pub fn open(&self) -> Result<Arc<Sessions>, ClusterError> {
        match &self.arbiter {
            ArbiterUri::ZooKeeper(ensemble) => Ok(Sessions::open(ensemble)?),
            other @ (ArbiterUri::File(_) | ArbiterUri::Etcd(_)) => {
                Err(ClusterError::NoRegistry { arbiter: other.to_string() })
            }
        }
    }
}

/// Waits for a session, for as long as an ensemble may take to answer.
pub async fn session(sessions: &Sessions) -> Result<Session, ClusterError> {
    match timeout(PATIENCE, sessions.any(None)).await {
        Ok((_, session)) => Ok(session),
        Err(_) => Err(sessions.no_answer().into()),
    }
}

/// Reads the state of the cluster, with the same time limit.
pub async fn read(sessions: &Sessions, session: &Session) -> Result<View, ClusterError> {
    match timeout(PATIENCE, View::read(sessions, session)).await {
        Ok(view) => view,
        Err(_) => Err(sessions.no_answer().into()),
    }
}

/// Asks a server, and another one if that fails meanwhile.
async fn through_any<T, F: Future<Output = Result<T, ClusterError>>>(
    sessions: &Sessions,
    ask: impl Fn(Session) -> F,
) -> Result<T, ClusterError> {
    let until = Instant::now() + PATIENCE;
    loop {
        match ask(session(sessions).await?).await {
            Err(ClusterError::Read { source, .. }) if is_transient(&source) && Instant::now() < until => {
                sleep(Duration::from_millis(20)).await
            }
            answer => return answer,
        }
    }
}

/// Reads the state of the cluster from any server.
pub(in crate::cli) async fn read_any(sessions: &Sessions) -> Result<View, ClusterError> {
    through_any(sessions, |session| async move { read(sessions, &session).await }).await
}

/// Reads the state of the cluster once, and reports nodes that cannot be decoded.
pub(in crate::cli) async fn look(args: &ClusterArgs) -> anyhow::Result<View> {
    let sessions = args.open()?;
    look_through(&sessions).await
}

/// The same, over existing sessions.
pub async fn look_through(sessions: &Sessions) -> anyhow::Result<View> {
    let view = through_any(sessions, |session| async move {
        match timeout(PATIENCE, View::renew(sessions, &session)).await {
            Ok(renewed) => renewed?,
            Err(_) => return Err(sessions.no_answer().into()),
        }
        read(sessions, &session).await
    });
    let view = view.await?;
    for (path, why) in &view.unreadable {
        note!("{path}: {why}");
    }
    Ok(view)
}

/// Asks all processes of the cluster with these records.
pub(in crate::cli) async fn observe(sessions: &Arc<Sessions>, view: Result<Arc<View>, String>) -> Observation {
    #[cfg(all(feature = "arbiter", feature = "store", feature = "tls"))]
    let ask_daemons = crate::cli::membership::ask_daemons;
    #[cfg(not(all(feature = "arbiter", feature = "store", feature = "tls")))]
    let ask_daemons = |_| async { Default::default() };
    Observation::of_cluster(sessions, view, ask_daemons).await
}

/// Reads the records once, asks all processes, and judges the result.
pub(in crate::cli) async fn look_and_assess(args: &ClusterArgs) -> anyhow::Result<(Observation, Assessment)> {
    let sessions = args.open()?;
    let seen = observe(&sessions, Ok(Arc::new(look_through(&sessions).await?))).await;
    let health = assess(&seen);
    Ok((seen, health))
}

/// Prints the tables of `lockstep top`.
pub fn print_once(args: &ClusterArgs) -> anyhow::Result<ExitCode> {
    let (Observation { view, figures, .. }, health) = runtime()?.block_on(look_and_assess(args))?;
    let (hosts, usage) = (hosts_table(&view), super::usage::table(&view, &figures));
    let vms = assessed_vms_table(&view, &figures, &health);
    crate::cli::print(&format!("{hosts}\n{vms}\n{usage}{}", findings(&health)))?;
    Ok(ExitCode::SUCCESS)
}

fn or_dash(text: String) -> String {
    if text.is_empty() { "-".into() } else { text }
}

/// The status of a replica, if its host has answered.
pub fn status_of<'a>(figures: &'a Figures, side: &Side) -> Option<&'a Status> {
    figures.get(&side.control)?.as_deref().ok()
}

fn unreachable(figures: &Figures, side: &Side) -> bool {
    figures.get(&side.control).is_some_and(Result::is_err)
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
fn host_of(figures: &Figures, side: &Side, state: bool, room: Room) -> String {
    match (state, unreachable(figures, side), room) {
        (false, false, _) => side.host.clone(),
        (true, false, _) => format!("{} ({})", side.host, side.state),
        (_, true, Room::Wide) => format!("{} (unreachable)", side.host),
        (_, true, Room::Narrow) => format!("{} !", side.host),
    }
}

/// The host that runs a VM, as text.
pub fn runs_on(vm: &Vm, figures: &Figures, room: Room) -> String {
    let waits = || -> Vec<String> {
        let waiting = vm.sides.iter().filter(|side| side.role == Role::Waiting);
        waiting.map(|side| format!("({})", host_of(figures, side, false, room))).collect()
    };
    match (vm.runner(), &vm.register) {
        (Some(side), _) => host_of(figures, side, false, room),
        (None, Some(claim)) if vm.condition() == Condition::Down => format!("- (last {})", claim.host_name),
        (None, _) => or_dash(waits().join(", ")),
    }
}

/// The hosts of its backups, as text.
pub fn backups(vm: &Vm, figures: &Figures, room: Room) -> String {
    let shown = |side: &Side| host_of(figures, side, side.state != Phase::Following, room);
    or_dash(vm.backups().map(shown).collect::<Vec<_>>().join(", "))
}

/// How far its backup is behind, in nanoseconds.
pub fn lag(vm: &Vm, figures: &Figures) -> Option<u64> {
    status_of(figures, vm.runner()?)?.execution_lag_ns
}

/// Judges by the records and the replicas' answers alone.
fn assess_figures(view: &View, figures: &Figures) -> Assessment {
    let mut seen = Observation::default();
    (seen.view, seen.figures) = (Arc::new(view.clone()), figures.clone());
    assess(&seen)
}

/// The table of VMs, as far as the records and the replicas tell.
pub fn vms_table(view: &View, figures: &Figures) -> Table<10> {
    assessed_vms_table(view, figures, &assess_figures(view, figures))
}

/// The table of VMs. `health` is the assessment of this view.
pub(in crate::cli) fn assessed_vms_table(view: &View, figures: &Figures, health: &Assessment) -> Table<10> {
    let mut table = Table::new([
        "VM",
        "STATE",
        "GENERATION",
        "RUNS ON",
        "BACKUP",
        "LAG",
        "OUTPUTS HELD",
        "LOG B/S",
        "LOG NODES",
        "WANTED",
    ]);
    for (name, vm) in &view.vms {
        let status = vm.runner().and_then(|side| status_of(figures, side));
        let figure = |figure: &dyn Fn(&Status) -> String| status.map_or_else(|| "-".into(), figure);
        table.row([
            name.clone(),
            health.vms[name].state.to_string(),
            vm.generation().to_string(),
            runs_on(vm, figures, Room::Wide),
            backups(vm, figures, Room::Wide),
            lag(vm, figures).map_or_else(|| "-".into(), duration),
            figure(&|status| status.outputs_held.to_string()),
            figure(&|status| status.log_bytes_per_s.to_string()),
            figure(&|status| status.machine_log.as_ref().map_or_else(|| "-".into(), LogStatus::reachable)),
            wanted(vm),
        ]);
    }
    table
}

/// The hosts where the agents want a VM that they manage.
fn wanted(vm: &Vm) -> String {
    let (Some(spec), Some(placement)) = (&vm.spec, &vm.placement) else {
        return if vm.spec.is_some() { "?" } else { "-" }.into();
    };
    let pair = |primary: Option<&String>, backup: Option<&String>| {
        let name = |host: Option<&String>| host.map_or("?", String::as_str).to_owned();
        if spec.is.backups == 0 { name(primary) } else { format!("{}, {}", name(primary), name(backup)) }
    };
    let placement = &placement.is;
    match (&placement.ended, &placement.wish) {
        (Some(_), _) if placement.has_crashed() => "ended (crashed)".into(),
        (Some(_), _) => "ended".into(),
        (None, Some(wish)) => format!("{} (moving)", pair(Some(&wish.primary), wish.backup.as_ref())),
        (None, None) => pair(placement.primary.as_ref(), placement.backup.as_ref()),
    }
}

/// What is wrong, and what to do: a line for each finding.
pub(in crate::cli) fn findings(health: &Assessment) -> String {
    let lines = health.findings.iter().map(|finding| match &finding.subject {
        Subject::Vm(name) => format!("{name}: {}\n", finding.problem),
        Subject::Machine(_) => format!("host {finding}\n"),
        _ => format!("{finding}\n"),
    });
    lines.collect()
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
    let mut table = Table::new(["HOST", "AGENT", "RUNS", "PROTECTS", "GUEST MEMORY", "CPU", "LABELS"]);
    for (name, host) in &view.hosts {
        let record = host.record.as_ref();
        let labels = record.map(|record| record.labels.iter().map(|(key, value)| format!("{key}={value}")).collect());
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

/// A host, for programs.
pub fn host_json(name: &str, host: &HostView) -> Value {
    json!({
        "name": name,
        "agent": host.record,
        "runs": host.runs,
        "protects": host.protects,
        "guests_mib": host.guests_mib,
        "cpu": host.cpu,
    })
}

/// A VM with its assessment, for programs.
pub(in crate::cli) fn assessed_vm_json(seen: &Observation, health: &Assessment, name: &str) -> Value {
    let (mut json, vm) = (vm_json(&seen.view, name, &seen.view.vms[name], &seen.figures), &health.vms[name]);
    json["state"] = json!(vm.state);
    json["stopped"] = json!(vm.is_stopped);
    json["if_lost"] = json!(vm.if_lost);
    json["findings"] = json!(health.about(Subject::Vm(name.into())).collect::<Vec<_>>());
    json
}

/// A VM's records and figures, for programs.
pub fn vm_json(view: &View, name: &str, vm: &Vm, figures: &Figures) -> Value {
    let side = |side: &Side| {
        json!({
            "record": side,
            "over": vm.is_over(side),
            "status": status_of(figures, side),
            "unreachable": figures.get(&side.control).and_then(|answer| answer.as_ref().err()),
        })
    };
    let register = vm.register.as_ref().map(|claim| {
        json!({
            "generation": claim.generation,
            "process": format!("{:016x}", claim.host),
            "host": claim.host_name,
            "shared_with": claim.shared_with.map(|process| format!("{process:016x}")),
        })
    });
    let running = |spec: &Versioned<Spec>| Spec { next_boot: None, ..spec.is.clone() };
    json!({
        "name": name,
        "condition": vm.condition(),
        "degraded": vm.degraded_volume().is_some(),
        "volume": vm.runner().and_then(|side| side.volume.as_ref()),
        "generation": vm.generation(),
        "runs_on": vm.runner().map(|side| &side.host),
        "backups": vm.backups().map(|side| &side.host).collect::<Vec<_>>(),
        "lag_ns": lag(vm, figures),
        "machine_log": vm.runner().and_then(|side| status_of(figures, side)?.machine_log.as_ref()),
        "register": register,
        "spec": vm.spec.as_ref().map(|spec| spec.is.at_next_boot().without_secrets()),
        "running_spec": vm.spec.as_ref().filter(|spec| spec.is.next_boot.is_some()).map(running).map(Spec::without_secrets),
        "previous_spec": vm.spec.as_ref().and_then(|spec| spec.is.rolled_back()).map(Spec::without_secrets),
        "placement": vm.placement.as_ref().map(|placement| &placement.is),
        "advice": advice(view, name),
        "sides": vm.sides.iter().map(side).collect::<Vec<_>>(),
    })
}
