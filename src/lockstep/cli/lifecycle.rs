//! `lockstep start`, `restart`, `kill` and `rm`: Docker's commands for the life of a VM.

use std::process::ExitCode;
use std::time::Duration;

use lockstep_admin::lookup::{Access, Target};
use lockstep_backup::safeguard::orders;
use lockstep_hypervisor::process::GRACE;
use lockstep_hypervisor::units;
use lockstep_operations::orders::Managed;

use super::args::hosts::LookupArgs;
use super::several::for_each;

/// The VMs of a command.
#[derive(Clone, Debug, clap::Args)]
struct Vms {
    /// Names of the VMs
    #[arg(value_name = "VM", required = true)]
    names: Vec<String>,
    #[command(flatten)]
    lookup: LookupArgs,
}

/// Boot VMs again that have ended or were stopped, and wait until they are protected.
#[derive(Clone, Debug, clap::Args)]
pub struct StartArgs {
    #[command(flatten)]
    vms: Vms,
}

/// Stop VMs, and boot them again.
///
/// Volumes keep their data, and clients lose their connections. Changes that wait for the next boot take effect.
#[derive(Clone, Debug, clap::Args)]
pub struct RestartArgs {
    #[command(flatten)]
    vms: Vms,
    /// Seconds until a program that does not end by itself is stopped; 0: at once
    #[arg(long, short = 't', aliases = ["time", "timeout"], value_name = "SECONDS", value_parser = units::duration)]
    #[arg(default_value = &*GRACE.as_secs().to_string().leak())]
    grace: Duration,
}

/// Stop VMs at once, without asking their programs to end.
#[derive(Clone, Debug, clap::Args)]
pub struct KillArgs {
    /// Names of the VMs, or the console ports of their hosts
    #[arg(value_name = "VM|ADDR", required = true)]
    machines: Vec<String>,
    /// As in Docker, but only KILL
    #[arg(long, short, value_name = "SIGNAL", value_parser = only_kill)]
    signal: Option<()>,
    #[command(flatten)]
    arbiter: LookupArgs,
}

/// Remove VMs with their records and their machine logs. Their volumes stay.
#[derive(Clone, Debug, clap::Args)]
pub struct RmArgs {
    #[command(flatten)]
    vms: Vms,
    /// First stop a VM that has not ended, at once
    #[arg(long, short)]
    force: bool,
}

fn only_kill(text: &str) -> Result<(), String> {
    match lockstep_spec::boot::signal_number(text)? {
        nix::libc::SIGKILL => Ok(()),
        number => Err(format!("send other signals with `lockstep exec VM kill -{number} 1`")),
    }
}

impl Vms {
    /// Connects to the agents of a VM.
    async fn agents_of(&self, name: &str) -> anyhow::Result<Managed> {
        Managed::open(&self.lookup.scope().arbiter_of(name, Access::Manage).await?).await
    }
}

/// Runs `lockstep start`.
pub fn start(StartArgs { vms }: StartArgs) -> anyhow::Result<ExitCode> {
    for_each(&vms.names, async |name| orders::start(&vms.agents_of(name).await?, name).await)
}

/// Runs `lockstep restart`.
pub fn restart(RestartArgs { vms, grace }: RestartArgs) -> anyhow::Result<ExitCode> {
    for_each(&vms.names, async |name| orders::restart(&mut vms.agents_of(name).await?, name, grace).await)
}

/// Runs `lockstep kill`.
pub fn kill(args: KillArgs) -> anyhow::Result<ExitCode> {
    for_each(&args.machines, async |name| {
        let results = args.arbiter.scope().stop(&[name.into()], Duration::ZERO).await;
        results.into_iter().try_fold(ExitCode::SUCCESS, |_, result| result)
    })
}

/// Runs `lockstep rm`.
pub fn rm(RmArgs { vms, force }: RmArgs) -> anyhow::Result<ExitCode> {
    for_each(&vms.names, async |name| {
        let grace = force.then_some(Duration::ZERO);
        let scope = vms.lookup.scope();
        match scope.require(scope.find(name, Access::Manage).await)? {
            Target::Run(run) => run.remove(force).await?,
            Target::Registered { arbiter, .. } => {
                orders::remove(&mut Managed::open(&arbiter).await?, name, grace).await?
            }
            // A name may have a colon.
            Target::Ports(_) => orders::remove(&mut vms.agents_of(name).await?, name, grace).await?,
        }
        super::print(&format!("{name}: removed\n"))?;
        Ok(ExitCode::SUCCESS)
    })
}
