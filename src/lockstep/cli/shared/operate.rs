//! `lockstep stop`, `pause`, `resume`, `reset` and `switch`: control a running machine.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;

use super::cluster::ClusterArgs;
use super::managed::{Managed, Until};
use super::remote::Hosts;
use crate::process::GRACE;
use crate::process::runtime;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::placement::Placement;
use lockstep_cluster::write::{Placing, Written};
use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::GuestState;

/// Stop a machine, on both hosts of a pair.
///
/// A Linux program first gets SIGTERM, and some time to end by itself.
#[derive(Clone, Debug, clap::Args)]
pub struct StopArgs {
    #[command(flatten)]
    hosts: Hosts,
    /// Seconds until a program that does not end by itself is stopped; 0: at once
    #[arg(long, value_name = "SECONDS", default_value_t = GRACE.as_secs())]
    grace: u64,
}

/// Pause a guest, on both hosts of a pair at the same execution point. Its clock stops as well.
#[derive(Clone, Debug, clap::Args)]
pub struct PauseArgs {
    #[command(flatten)]
    hosts: Hosts,
}

/// Resume a paused guest.
#[derive(Clone, Debug, clap::Args)]
pub struct ResumeArgs {
    #[command(flatten)]
    hosts: Hosts,
}

/// Reboot a machine, on both hosts of a pair at the same execution point.
#[derive(Clone, Debug, clap::Args)]
pub struct ResetArgs {
    #[command(flatten)]
    hosts: Hosts,
}

/// Swap the roles of a pair: the backup runs the machine from now on, and the host that ran it becomes the backup.
///
/// The guest's connections stay open, and clients see a pause of some milliseconds. Before maintenance of a host,
/// switch, and then stop the backup there.
#[derive(Clone, Debug, clap::Args)]
pub struct SwitchArgs {
    #[command(flatten)]
    hosts: Hosts,
}

/// How long a host may take to answer.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a host may take to hand the machine over to the other one.
const SWITCH_PATIENCE: Duration = Duration::from_secs(15);

/// `lockstep stop`.
pub fn stop(args: StopArgs) -> anyhow::Result<ExitCode> {
    if let Some((name, arbiter @ ArbiterUri::ZooKeeper(_))) = args.hosts.named()? {
        let cluster = ClusterArgs { arbiter: arbiter.clone() };
        return runtime()?.block_on(stop_by_name(name, cluster, &args));
    }
    runtime()?.block_on(async { stop_at(&args.hosts.addresses().await?, args.grace).await })?;
    Ok(ExitCode::SUCCESS)
}

/// Ends a machine: by itself, or by force after `grace_s` seconds.
async fn stop_at(addresses: &[String], grace_s: u64) -> anyhow::Result<()> {
    if grace_s == 0 {
        return tell(addresses, Command::Stop, PATIENCE).await;
    }
    let (asked, answer) = ask(addresses, Command::PowerButton, PATIENCE).await?;
    super::print(&format!("{asked}: {answer}\n"))?;
    if ends_within(addresses, asked, Duration::from_secs(grace_s)).await {
        return Ok(());
    }
    match tell(addresses, Command::Stop, PATIENCE).await {
        // It has ended by itself at the last moment.
        Err(_) if !may_run(addresses, asked).await => Ok(()),
        stopped => stopped,
    }
}

/// Waits until the guest that the host `asked` is to end has ended, at most for `grace`. Returns whether it has.
async fn ends_within(addresses: &[String], asked: &str, grace: Duration) -> bool {
    /// Time between two status requests.
    const LOOK_EVERY: Duration = Duration::from_millis(50);
    let deadline = Instant::now() + grace;
    while may_run(addresses, asked).await {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    true
}

/// Asks a machine to end by itself, and returns the answer. Later, a task stops it if it has not.
#[cfg(feature = "http")]
pub async fn begin_stop(addresses: Vec<String>) -> anyhow::Result<String> {
    let (asked, answer) = ask(&addresses, Command::PowerButton, PATIENCE).await?;
    let asked = asked.to_owned();
    lockstep_machine::os::task::spawn(async move {
        if !ends_within(&addresses, &asked, GRACE).await {
            // It may have ended at this moment.
            let _ = ask(&addresses, Command::Stop, PATIENCE).await;
        }
    });
    Ok(answer)
}

/// Exchanges the roles of a pair, and returns the answer.
#[cfg(feature = "http")]
pub async fn exchange_roles(addresses: &[String]) -> anyhow::Result<String> {
    Ok(ask(addresses, Command::Switch, SWITCH_PATIENCE).await?.1)
}

/// Whether the guest may still be running: a host reports it, or the host that was `asked` to end it does not answer
/// although its port is not closed.
async fn may_run(addresses: &[String], asked: &str) -> bool {
    for address in addresses {
        let runs = match request::status(address, PATIENCE).await {
            Ok(status) => !matches!(status.guest, GuestState::Ended(_)),
            Err(error) => address == asked && !error.is_refused(),
        };
        if runs {
            return true;
        }
    }
    false
}

/// Stops a VM that agents may manage. The agents are informed, so that they do not start it again.
async fn stop_by_name(name: &str, cluster: ClusterArgs, args: &StopArgs) -> anyhow::Result<ExitCode> {
    let managed = Managed::open(&cluster).await?;
    loop {
        let Ok((spec, Some(placement))) = managed.specified(name) else {
            stop_at(&args.hosts.addresses().await?, args.grace).await?;
            return Ok(ExitCode::SUCCESS);
        };
        let before = managed.view()?.vms.get(name).cloned().unwrap_or_default();
        let runs = before.runner().map(|runner| runner.generation);
        if runs.is_some() {
            // The agents record how it ended.
            stop_at(&args.hosts.addresses().await?, args.grace).await?;
        } else {
            let ended = Some("stopped by an operator".to_owned());
            let number = placement.is.number + 1;
            let stopped = Placement { ended, crashes: 0, number, wish: None, asked: false, ..placement.is };
            let placing = Placing {
                vm: name,
                instead_of: Some(placement.version),
                spec_version: spec.version,
                placement: &stopped,
                added: BTreeMap::new(),
            };
            if managed.writer.place(&placing).await? == Written::Overtaken {
                managed.renewed().await?;
                continue;
            }
        }
        let status = managed.wait(name, &before, Until::Stopped(runs.unwrap_or(0))).await?;
        // A guest may have booted meanwhile. Or the one that ran has crashed just before it was asked to end, and would
        // be booted again.
        let has_booted = managed.view()?.vms.get(name).is_some_and(|vm| vm.runner().is_some());
        if status != ExitCode::SUCCESS || !(has_booted || (runs.is_some() && spec.is.restart)) {
            return Ok(status);
        }
    }
}

/// `lockstep pause`.
pub fn pause(args: PauseArgs) -> anyhow::Result<ExitCode> {
    operate(&args.hosts, Command::Pause, PATIENCE)
}

/// `lockstep resume`.
pub fn resume(args: ResumeArgs) -> anyhow::Result<ExitCode> {
    operate(&args.hosts, Command::Resume, PATIENCE)
}

/// `lockstep reset`.
pub fn reset(args: ResetArgs) -> anyhow::Result<ExitCode> {
    operate(&args.hosts, Command::Reset, PATIENCE)
}

/// `lockstep switch`.
pub fn switch(args: SwitchArgs) -> anyhow::Result<ExitCode> {
    operate(&args.hosts, Command::Switch, SWITCH_PATIENCE)
}

fn operate(hosts: &Hosts, command: Command, patience: Duration) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async { tell(&hosts.addresses().await?, command, patience).await })?;
    Ok(ExitCode::SUCCESS)
}

/// Gives the machine a command, and prints the answer.
async fn tell(addresses: &[String], command: Command, patience: Duration) -> anyhow::Result<()> {
    let (address, answer) = ask(addresses, command, patience).await?;
    Ok(super::print(&format!("{address}: {answer}\n"))?)
}

/// Asks the hosts in turn until one accepts the command. Returns that host's address, and its answer.
async fn ask(addresses: &[String], command: Command, patience: Duration) -> anyhow::Result<(&str, String)> {
    let mut refusals = Vec::new();
    for address in addresses {
        match request::command(address, command, patience).await {
            Ok(answer) if answer.accepted => return Ok((address, answer.text)),
            Ok(answer) => refusals.push(format!("{address}: {}", answer.text)),
            Err(error) => refusals.push(error.to_string()),
        }
    }
    bail!("{}", refusals.join("; "))
}
