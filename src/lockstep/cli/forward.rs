//! `lockstep forward`: opens ports on this machine that lead to a guest, wherever it runs.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use caps::Capability;
use lockstep_admin::lookup::Access;
use lockstep_agent::ingress;
use lockstep_hypervisor::net::user::entry::{self, Entry};
use lockstep_hypervisor::net::user::publish::{Ports, Scope};
use lockstep_hypervisor::process::{Signals, raise_descriptor_limit, runtime};
use lockstep_os::confinement::{self, ThreadKind};

use super::args::cluster::ClusterArgs;
use super::args::hosts::Hosts;

/// How long the first host may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Open ports on this machine that lead to a guest, wherever it runs. Example: `lockstep forward db 5432`
///
/// Connections through them survive the loss of any host, as long as this command runs. It needs only to reach the
/// console ports of the VM's hosts, so routers and NAT may be in between. The VM needs a network card, but need not
/// publish the ports.
#[allow(
    rustdoc::broken_intra_doc_links,
    reason = "it is the text of `--help`, where brackets mean what may be left out"
)]
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("machine", |machine| {
    machine.index(1).num_args(1).action(clap::ArgAction::Set).required(false).required_unless_present("published")
}))]
pub struct ForwardArgs {
    #[command(flatten)]
    hosts: Hosts,
    /// [[IP:]LOCAL_PORT:]PORT[/udp]. By default the local port has the guest's number, and is open only on loopback.
    /// 0 stands for a free one
    #[arg(index = 2, value_name = "PORTS", required_unless_present = "published")]
    ports: Vec<Ports>,
    /// Instead, open the published ports of all VMs of the cluster (`lockstep protect --publish`), as agents do
    #[arg(long, conflicts_with_all = ["machine", "ports"])]
    published: bool,
    /// Write the ports that cannot be opened to this file, and end when no VM publishes any
    #[arg(long, value_name = "FILE", requires = "published", hide = true)]
    report: Option<PathBuf>,
}

/// Runs `lockstep forward`.
pub fn run(args: ForwardArgs) -> anyhow::Result<ExitCode> {
    raise_descriptor_limit();
    if args.published {
        return published(&args);
    }
    let mut listeners = Vec::new();
    for ports in args.ports {
        listeners.extend(ports.or_same_numbers().open(Scope::Loopback)?);
    }
    runtime()?.block_on(async {
        let target = args.hosts.find(Access::Control).await?;
        let vm = target.registered_name().map(String::from);
        let entry = Entry::start(entry::Hosts::Consoles { addresses: target.follow().await?, vm })?;
        entry.reach(TIMEOUT).await.map_err(|reasons| anyhow!("cannot forward: {reasons}"))?;
        let mut signals = Signals::catch()?;
        lockstep_hypervisor::output::messages::write_in_background();
        listeners.iter().for_each(|listener| note!("{listener}"));
        let open = listeners.into_iter().map(|listener| entry.serve(listener)).collect::<Result<Vec<_>, _>>()?;
        let tell = |host: Option<&str>| match host {
            Some(host) => note!("the guest runs at {host}"),
            None => note!("waiting for a host that runs the guest"),
        };
        tokio::select! {
            _ = signals.next() => {}
            () = entry.watch(tell) => {}
        }
        drop(open);
        entry.finish().await;
        Ok(ExitCode::SUCCESS)
    })
}

fn published(args: &ForwardArgs) -> anyhow::Result<ExitCode> {
    let sessions = ClusterArgs { arbiter: args.hosts.arbiter()?.clone() }.open()?;
    runtime()?.block_on(async {
        let mut signals = Signals::catch()?;
        // This thread reads the packets of strangers and guests.
        confinement::confine(ThreadKind::General, &[Capability::CAP_NET_BIND_SERVICE])?;
        lockstep_hypervisor::output::messages::write_in_background();
        ingress::run(sessions, args.report.as_deref(), async { _ = signals.next().await }).await;
        Ok(ExitCode::SUCCESS)
    })
}
