//! Replaces the processes that outlive a restart of the hosts' units: storage nodes, standbys and primaries.
//!
//! A process is outdated if its host's agent has another version. One is replaced at a time, and only in a healthy
//! cluster. Each step follows from the cluster's state, so the command can be interrupted and repeated.
//!
//! A program that had failed before the upgrade does not stop it. One that fails meanwhile does: a step may be the cause.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_agent::membership::OwnCluster;
use lockstep_agent::membership::tasks::{Server, Task};
use lockstep_arbiter::uri::OWN_CLUSTER;
use lockstep_cluster::records::Replica;
use lockstep_cluster::scheduling::filter::{Fitting, Wanted};
use lockstep_cluster::scheduling::times::{Times, boots};
use lockstep_cluster::state::reader::read_current_over;
use lockstep_cluster::state::{Condition, View};
use lockstep_health::{Finding, Observation, Problem, Severity, Subject, assess, kernels, observe, versions};
use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::commands::{Ports, SWITCH_PATIENCE};
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::output::wait::Wait;
use lockstep_hypervisor::process::runtime;
use lockstep_operations::orders::Managed;
use lockstep_spec::VmSpec;
use lockstep_transport::program_version;
use lockstep_transport::roster::{Kind, Roster};
use tokio::time::{Instant, sleep, timeout};

/// How long the cluster may take to be healthy at the start: a unit may just have been restarted.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the cluster may take to be healthy after a step, and while data are being copied.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const COPY_TIMEOUT: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A VM needs three steps. More mean that its new replicas are outdated too.
const MAX_STEPS: usize = 6;

/// A version without its build.
fn number(version: &str) -> &str {
    version.split_once('+').map_or(version, |(number, _)| number)
}

fn agent_version<'a>(view: &'a View, host: &str) -> Option<&'a String> {
    Some(&view.hosts.get(host)?.record.as_ref()?.program)
}

fn is_outdated(view: &View, replica: &Replica) -> bool {
    agent_version(view, &replica.host) != Some(&replica.program)
}

/// The versions of the servers of one kind, by the addresses of their machines.
async fn server_versions(seen: &Observation, kind: versions::Kind) -> BTreeMap<IpAddr, String> {
    let arbiters = seen.roster.as_deref().map(Roster::arbiters).unwrap_or_default();
    let all = versions::of_servers(arbiters, &seen.catalogue).await.into_iter().filter(|it| it.kind == kind);
    all.filter_map(|it| Some((it.host.parse::<SocketAddr>().ok()?.ip(), it.version?))).collect()
}

/// Whether a finding is only about a guest's programs, or about a VM without a guest that a step could harm.
fn is_of_workload(view: &View, finding: &Finding) -> bool {
    let Subject::Vm(name) = &finding.subject else { return false };
    let has_no_guest = view.vms.get(name).is_some_and(|vm| vm.has_ended() || vm.is_to_boot() || vm.is_lost_for_good());
    matches!(finding.problem, Problem::ServiceDown { .. } | Problem::Unhealthy { .. } | Problem::FileSystemFull { .. })
        || (matches!(finding.problem, Problem::NotRunning { .. }) && has_no_guest)
}

/// What forbids the next step. `failed` has the VMs whose workloads had failed at the start; `None`: this is the start.
fn dangers(seen: &Observation, failed: Option<&[Subject]>) -> Vec<Finding> {
    let is_old = |it: &Finding| failed.is_none_or(|failed| failed.contains(&it.subject));
    let mut findings = assess(seen).findings;
    // No step depends on them, and the new release may be what they need.
    findings.retain(|it| !matches!(it.problem, Problem::NotificationsFail { .. }));
    findings.retain(|it| it.severity() > Severity::Notice && !(is_of_workload(&seen.view, it) && is_old(it)));
    findings
}

struct Upgrade {
    cluster: OwnCluster,
    managed: Managed,
    /// The cluster when it was last found healthy.
    seen: Observation,
    /// See [`dangers`].
    failed: Option<Vec<Subject>>,
}

impl Upgrade {
    /// Waits until the cluster is healthy, and the last step `has_effect`.
    async fn settle(&mut self, limit: Duration, has_effect: impl AsyncFn(&Observation) -> bool) -> anyhow::Result<()> {
        let (began, mut wait, sessions) = (Instant::now(), Wait::default(), &self.cluster.sessions);
        // The observation in which the effect appears may be partly from before it.
        let mut had_effect = false;
        loop {
            let view = read_current_over(sessions).await.map(Arc::new).map_err(|error| format!("{error:#}"));
            let seen = observe(sessions, view).await;
            let trouble = dangers(&seen, self.failed.as_deref());
            if had_effect && trouble.is_empty() {
                self.seen = seen;
                return Ok(());
            }
            had_effect = had_effect || has_effect(&seen).await;
            let chains = seen.catalogue.volumes.values().flat_map(|volume| &volume.chain.members);
            let copies = chains.into_iter().any(|member| !member.complete)
                || seen.view.vms.values().any(|vm| vm.condition() == Condition::Joining);
            let why = trouble.first().map_or("the last step has no effect yet".into(), ToString::to_string);
            ensure!(
                began.elapsed() < if copies { COPY_TIMEOUT } else { limit },
                "the upgrade stops, because the cluster is not healthy: {why}. When that is mended, run this command \
                 again"
            );
            wait.set(trouble.first().map(|_| format!("a healthy cluster: {why}")));
            if let Ok(notice) = timeout(POLL_INTERVAL, wait.notice()).await {
                note!("{notice}");
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Refuses unless all arbiters and agents have this command's version, and no process is older than release 0.8.
    async fn check_units(&self, roster: &Roster) -> anyhow::Result<()> {
        let nodes = versions::of_servers(Vec::new(), &self.seen.catalogue).await;
        versions::of_records(&self.seen.view).iter().chain(&nodes).try_for_each(|process| process.check_release())?;
        let (own, arbiters) = (number(program_version()), server_versions(&self.seen, versions::Kind::Arbiter).await);
        let others = roster.machines().filter_map(|(name, _, address)| {
            let mut running = arbiters.get(&address).into_iter().chain(agent_version(&self.seen.view, name));
            running.find(|version| number(version) != own).map(|version| format!("{name} runs {}", number(version)))
        });
        let others = Vec::from_iter(others).join(", ");
        ensure!(
            others.is_empty(),
            "this command is of {own}, but {others}. First install the same release everywhere, and run `systemctl \
             restart lockstep-cluster` on one machine after the other"
        );
        Ok(())
    }

    async fn replace_node(&mut self, host: &str, address: IpAddr) -> anyhow::Result<()> {
        let is_current = async |seen: &Observation| {
            let version = server_versions(seen, versions::Kind::Store).await.remove(&address);
            version.is_some() && version.as_ref() == agent_version(&seen.view, host)
        };
        if is_current(&self.seen).await {
            return Ok(());
        }
        print(&format!("{host}: restarting its storage node\n"))?;
        self.cluster.request(address, Task::Restart(Server::Store)).await.with_context(|| host.to_owned())?;
        self.settle(STEP_TIMEOUT, is_current).await
    }

    async fn set_standbys(&mut self, name: &str, standbys: u32) -> anyhow::Result<()> {
        let write = async |managed: &Managed| {
            let spec = managed.specified(name)?.0;
            Ok(managed.writer.specify(name, (&VmSpec { standbys, ..spec.is }, Some(spec.version)), None).await?)
        };
        self.managed.write(write).await?;
        let wanted = if standbys > 0 { Condition::Protected } else { Condition::Unprotected };
        let is_done = async |seen: &Observation| {
            seen.view
                .vms
                .get(name)
                .is_none_or(|vm| vm.condition() == wanted && vm.replicas.len() == 1 + standbys as usize)
        };
        self.settle(STEP_TIMEOUT, is_done).await
    }

    /// Replaces the replicas of a protected VM. `keeps_standby`: the old primary is not about to be removed anyway.
    async fn replace_pair(&mut self, name: &str, keeps_standby: bool) -> anyhow::Result<()> {
        for _ in 0..MAX_STEPS {
            let view = self.seen.view.clone();
            let Some((vm, primary)) = view.vms.get(name).and_then(|vm| Some((vm, vm.runner()?))) else { return Ok(()) };
            let standby = vm.standbys().next().with_context(|| format!("`{name}` has no standby"))?;
            let (asked, command, what) = match (is_outdated(&view, primary), is_outdated(&view, standby)) {
                (_, true) if keeps_standby => (standby, Command::Leave, "replacing its standby on"),
                (true, _) => (primary, Command::Switch, "switching to"),
                (false, _) => return Ok(()),
            };
            print(&format!("{name}: {what} {}\n", standby.host))?;
            Ports::of(&asked.vm, std::slice::from_ref(&asked.control))
                .ask(command, SWITCH_PATIENCE)
                .await
                .with_context(|| format!("`{name}`"))?;
            let is_done = async |seen: &Observation| {
                let now = seen.view.vms.get(name);
                now.is_none_or(|now| now.generation() > vm.generation() && now.condition() == Condition::Protected)
            };
            self.settle(STEP_TIMEOUT, is_done).await?;
        }
        bail!("the new replicas of `{name}` differ from their agents: restart the hosts' units (lockstep versions)")
    }

    /// Returns what the operator must do, if the VM cannot be upgraded while it runs.
    async fn replace_vm(&mut self, name: &str) -> anyhow::Result<Option<String>> {
        let view = self.seen.view.clone();
        let outdated = view.vms.get(name).filter(|vm| vm.replicas.iter().any(|replica| is_outdated(&view, replica)));
        if outdated.is_some_and(boots) {
            return Ok(Some(format!("`{name}` waits to boot in an old process (lockstep restart {name})")));
        }
        let Some((vm, runner)) = outdated.and_then(|vm| Some((vm, vm.runner()?))) else { return Ok(None) };
        let Some(spec) = vm.spec.as_ref().map(|spec| &spec.is) else {
            return Ok(Some(format!("`{name}` was started by hand (see docs/guide/upgrading.md)")));
        };
        if spec.standbys > 0 {
            return self.replace_pair(name, true).await.map(|()| None);
        }
        let wanted = Wanted { vm: name, spec, other: Some(&runner.host) };
        if (Fitting { view: &view, times: &Times::default() }).choose(&wanted, None).is_err() {
            return Ok(Some(format!("no other host can take `{name}` (lockstep restart {name})")));
        }
        print(&format!("{name}: adding a standby for a while. If this is interrupted: lockstep unprotect {name}\n"))?;
        self.set_standbys(name, 1).await?;
        self.replace_pair(name, false).await?;
        self.set_standbys(name, 0).await.map(|()| None)
    }

    async fn run(&mut self, restarts_ports: bool) -> anyhow::Result<()> {
        self.settle(START_TIMEOUT, async |_| true).await?;
        let mut failed = assess(&self.seen).findings;
        failed.retain(|finding| is_of_workload(&self.seen.view, finding));
        failed.iter().for_each(|finding| note!("warning: {finding}"));
        self.failed = Some(failed.into_iter().map(|finding| finding.subject).collect());
        let roster = self.seen.roster.clone().context("there is no roster")?;
        self.check_units(&roster).await?;
        let hosts = || roster.machines().filter(|(_, member, _)| member.kind == Kind::Host);
        for (host, _, address) in hosts() {
            self.replace_node(host, address).await?;
        }
        let mut left = Vec::new();
        for name in self.seen.view.clone().vms.keys() {
            left.extend(self.replace_vm(name).await?);
        }
        for (host, _, address) in hosts() {
            let request = async |task| self.cluster.request(address, task).await.with_context(|| host.clone());
            match (request(Task::IsOutdated(Server::Ingress)).await?, restarts_ports) {
                (false, _) => {}
                (true, false) => note!("{host}: the old program still serves its published ports (--published-ports)"),
                (true, true) => {
                    print(&format!("{host}: restarting its published ports\n"))?;
                    request(Task::Restart(Server::Ingress)).await?;
                }
            }
        }
        ensure!(left.is_empty(), "all else is upgraded, but {}", left.join("; "));
        print(&format!("all arbiters, agents, storage nodes and replicas run {}\n", number(program_version())))?;
        let (view, guests) = (&self.seen.view, kernels::ask(&self.seen.view).await);
        let advice =
            guests.iter().filter_map(|(vm, booted_by)| kernels::advice(view, vm, booted_by, program_version()));
        Ok(print(&String::from_iter(advice.map(|line| line + "\n")))?)
    }
}

/// Upgrades this computer's cluster. `restarts_ports`: also the processes that serve the published ports.
pub fn run(restarts_ports: bool) -> anyhow::Result<()> {
    let cluster = OwnCluster::open()?;
    runtime()?.block_on(async {
        let managed = Managed::open(&OWN_CLUSTER.parse()?).await?;
        Upgrade { cluster, managed, seen: Observation::default(), failed: None }.run(restarts_ports).await
    })
}

#[cfg(test)]
mod tests {
    use lockstep_cluster::records::placement::Placement;
    use lockstep_cluster::state::{Versioned, Vm};

    use super::*;

    #[test]
    fn a_job_that_had_failed_before_is_no_danger_unlike_a_new_failure_or_a_restore() {
        let count = |is: &Placement, failed| {
            let placement = Some(Versioned { is: is.clone(), version: 0 });
            let vm = Vm { spec: Some(Versioned::default()), placement, ..Vm::default() };
            let mut seen = Observation::default();
            Arc::make_mut(&mut seen.view).vms.insert("job".into(), vm);
            dangers(&seen, failed).len()
        };
        let crashed = Placement { ended: Some("status 1".into()), crashes: 1, ..Placement::default() };
        let job = [Subject::Vm("job".into())];
        assert_eq!([None, Some(&job[..]), Some(&[])].map(|failed| count(&crashed, failed)), [0, 0, 1]);
        assert_eq!(count(&Placement { restore: Some(0), ..Placement::default() }, None), 1);
    }
}
