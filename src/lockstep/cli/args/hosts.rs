//! The arguments that name a running machine: the addresses of its hosts, or the VM's name.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::state::consoles::{self, Consoles};
use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::commands::tell;
use lockstep_hypervisor::control::local_vms;
use lockstep_hypervisor::process::runtime;
use tokio::sync::watch;

use super::own_cluster::HINT;

/// Checks that an argument is `HOST:PORT`.
pub fn address(text: &str) -> Result<String, String> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(text.to_owned()),
        _ => Err("write it as HOST:PORT, for example 127.0.0.1:7701".to_owned()),
    }
}

/// Checks that an argument is `HOST:PORT` or can be the name of a VM.
fn address_or_vm(text: &str) -> Result<String, String> {
    if text.contains(':') { address(text) } else { Ok(text.to_owned()) }
}

/// The hosts of a machine.
#[derive(Clone, Debug, clap::Args)]
pub struct Hosts {
    /// Name of the VM (of `run` on this host, or with `--arbiter` or LOCKSTEP_ARBITER); or the console port of its host, or of both hosts:
    /// HOST:PORT or HOST:PORT,HOST:PORT
    #[arg(value_name = "VM|ADDR", required = true, value_delimiter = ',', value_parser = address_or_vm)]
    machine: Vec<String>,
    /// The VM's arbiter, which knows where the VM runs: DIR, zk://HOST,… or etcd://HOST,…
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    arbiter: Option<ArbiterUri>,
}

/// For a command whose machine is a part of another argument.
#[derive(Clone, Debug, clap::Args)]
pub struct LookupArgs {
    /// The VM's arbiter, which knows where the VM runs: DIR, zk://HOST,… or etcd://HOST,…
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    arbiter: Option<ArbiterUri>,
}

impl LookupArgs {
    /// The hosts of a machine that is named as for [`Hosts`].
    pub fn hosts(&self, machine: &str) -> anyhow::Result<Hosts> {
        let parts =
            machine.split(',').map(|part| address_or_vm(part).map_err(|why| anyhow::anyhow!("`{part}`: {why}")));
        Ok(Hosts { machine: parts.collect::<anyhow::Result<_>>()?, arbiter: self.arbiter.clone() })
    }
}

impl Hosts {
    /// A machine with a single host, which has this console port.
    pub fn at(address: String) -> Self {
        Hosts { machine: vec![address], arbiter: None }
    }

    /// The VM with this name.
    pub fn of(vm: &str, arbiter: &ArbiterUri) -> Self {
        Hosts { machine: vec![vm.into()], arbiter: Some(arbiter.clone()) }
    }

    /// The VM's name and its arbiter, if the user has given a name that is not that of a VM of `run`.
    pub fn named(&self) -> anyhow::Result<Option<(&str, &ArbiterUri)>> {
        let Some(name) = self.machine.iter().find(|part| !part.contains(':')) else { return Ok(None) };
        ensure!(self.machine.len() == 1, "one VM's name, or the addresses of its hosts");
        match &self.arbiter {
            Some(arbiter) => Ok(Some((name, arbiter))),
            None if local_vms::find(name)?.is_some() => Ok(None),
            None => bail!(
                "`{name}` is not HOST:PORT, and you run no VM of that name here; to find a VM by its name, use --arbiter \
                 URI (or LOCKSTEP_ARBITER). {HINT}"
            ),
        }
    }

    /// The VM's arbiter.
    pub fn arbiter(&self) -> anyhow::Result<&ArbiterUri> {
        self.arbiter.as_ref().context("no arbiter given: use --arbiter URI or LOCKSTEP_ARBITER")
    }

    /// Console ports of the machine's hosts. The host that runs it comes first.
    pub async fn addresses(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.follow().await?.borrow().clone())
    }

    /// The same, updated when the machine moves.
    pub async fn follow(&self) -> anyhow::Result<Consoles> {
        let Some((name, uri)) = self.named()? else {
            let address = |part: &String| Ok(local_vms::find(part)?.unwrap_or_else(|| part.clone()));
            return Ok(watch::channel(self.machine.iter().map(address).collect::<anyhow::Result<_>>()?).1);
        };
        consoles::follow(name, uri).await
    }
}

/// Gives the machine a command, and prints the answer.
pub fn operate(hosts: &Hosts, command: Command, patience: Duration) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async { tell(&hosts.addresses().await?, command, patience).await })?;
    Ok(ExitCode::SUCCESS)
}
