//! `lockstep network`: creates, lists and removes the networks between VMs, and links them to Docker's.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use lockstep_admin::lookup::Scope;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_hypervisor::process::runtime;
use lockstep_operations::networks;
use lockstep_operations::networks::local::Local;
use lockstep_operations::networks::{ListedLink, Network, linking};
use lockstep_operations::orders::Managed;

use super::tables::Table;

/// Manage networks, in which VMs reach each other by name (--network NAME).
///
/// On a member of a cluster, these are the networks of `lockstep protect`. Elsewhere they are those of `lockstep run`
/// and of Compose, whose VMs do not reach each other.
#[derive(Clone, Debug, clap::Args)]
pub struct NetworkArgs {
    /// The ensemble that is the arbiter of the cluster's VMs
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true, global = true)]
    arbiter: Option<ArbiterUri>,
    /// The networks of `lockstep run` on this host, even if it is in a cluster
    #[arg(long, global = true)]
    local: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// Create a network
    Create {
        /// Its name
        name: String,
    },
    /// List the networks and their VMs
    #[command(visible_alias = "ls")]
    List {
        /// Print one JSON object for each network
        #[arg(long)]
        json: bool,
    },
    /// Remove networks that no VM is in
    #[command(visible_alias = "rm")]
    Remove {
        /// Their names
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Link a network of Docker to the one of the same name here, which is created if need be
    ///
    /// Its containers and its VMs then reach each other by name, and proxies find both by their labels. It needs a host
    /// of a cluster, or root on a machine that is in none.
    Link {
        /// Its name
        name: String,
        /// The host whose Docker Engine has it; by default this one
        #[arg(long, value_name = "HOST")]
        host: Option<String>,
    },
    /// End such a link, and remove all that Docker has of it
    Unlink {
        /// The network's name
        name: String,
        /// End only the link of this host
        #[arg(long, value_name = "HOST")]
        host: Option<String>,
    },
}

fn table(all: &[Network]) -> Table<4> {
    let mut table = Table::new(["NETWORK", "VM", "ADDRESS", "ALIASES"]);
    let joined = |aliases: &BTreeSet<String>| Vec::from_iter(aliases.iter().cloned()).join(",");
    for Network { name, members, links, .. } in all {
        if members.is_empty() && links.is_empty() {
            table.row([name.clone(), "-".into(), String::new(), String::new()]);
        }
        for member in members {
            table.row([name.clone(), member.vm.clone(), member.address.to_string(), joined(&member.aliases)]);
        }
        for ListedLink { host, problem, containers } in links {
            problem.iter().for_each(|why| note!("warning: the link of `{name}` on {host} is down: {why}"));
            if containers.is_empty() {
                table.row([name.clone(), format!("(Docker on {host})"), String::new(), String::new()]);
            }
            for it in containers {
                let shown = format!("{} (Docker on {host})", it.name);
                table.row([name.clone(), shown, it.address.to_string(), joined(&it.aliases)]);
            }
        }
    }
    table
}

/// Runs `lockstep network`.
pub fn run(NetworkArgs { arbiter, local, command }: NetworkArgs) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async {
        let scope = Scope { cluster: arbiter.filter(|_| !local) };
        let has_files = scope.cluster.is_none();
        // On a lone machine, Compose has networks too. It takes a new one when a project names it.
        let is_link = matches!(command, Command::Link { .. } | Command::Unlink { .. });
        ensure!(!(is_link && local), "--local: the networks of `lockstep run` cannot be linked");
        #[cfg(feature = "cluster")]
        if let (Command::Link { name, host }, true) = (&command, has_files) {
            ensure!(nix::unistd::geteuid().is_root(), "on a machine that is in no cluster, a link needs root");
            let link = async |managed: &Managed| linking::link(managed, name, host.as_deref()).await;
            return lockstep_operations::lone::within(link).await.map(|()| ExitCode::SUCCESS);
        }
        let only_files = local || has_files && matches!(command, Command::Create { .. });
        let arbiter = if only_files { None } else { scope.storage().await? };
        let cluster = match arbiter {
            Some(arbiter) => Some(Managed::open(&arbiter).await?),
            None => None,
        };
        match command {
            Command::Create { name } => {
                let is_new = match &cluster {
                    Some(managed) => networks::create(managed, &name).await?,
                    None => Local::open()?.create(&name)?,
                };
                ensure!(is_new, "there is a network `{name}` already");
                super::print(&format!("{name}: created\n"))?;
            }
            Command::List { json } => {
                let mut all = if has_files { Local::open()?.list()? } else { Vec::new() };
                if let Some(managed) = &cluster {
                    for network in networks::list(managed).await? {
                        match all.iter_mut().find(|other| other.name == network.name) {
                            Some(other) => {
                                other.members.extend(network.members);
                                other.links = network.links;
                            }
                            None => all.push(network),
                        }
                    }
                }
                let lines = || all.iter().map(|network| serde_json::to_string(network).map(|line| line + "\n"));
                super::print(&if json { lines().collect::<Result<_, _>>()? } else { table(&all).to_string() })?;
            }
            Command::Link { name, host } => {
                linking::link(&cluster.context("a link needs a cluster")?, &name, host.as_deref()).await?;
            }
            Command::Unlink { name, host } => {
                let was_linked = match &cluster {
                    Some(managed) => linking::unlink(managed, &name, host.as_deref()).await?,
                    None => false,
                };
                ensure!(was_linked, "the network {name:?} has no such link (lockstep network list)");
            }
            Command::Remove { names } => {
                for name in names {
                    let mut has_existed = false;
                    if let Some(managed) = &cluster {
                        has_existed = networks::remove(managed, &name).await?;
                    }
                    has_existed |= has_files && Local::open()?.remove(&name)?;
                    ensure!(has_existed, "there is no network {name:?} (lockstep network list)");
                    super::print(&format!("{name}: removed\n"))?;
                }
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}
