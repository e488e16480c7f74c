//! The arguments that name a running machine: the addresses of its hosts, or the VM's name.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_admin::lookup::{Access, Scope, Target};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::commands::Ports;
use lockstep_hypervisor::process::runtime;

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

/// Checks that an argument is `HOST:PORT[,HOST:PORT]` or can be the name of a VM.
pub fn machine(text: &str) -> Result<String, String> {
    text.split(',').try_for_each(|part| address_or_vm(part).map(drop)).map(|()| text.into())
}

/// The hosts of a machine.
#[derive(Clone, Debug, clap::Args)]
pub struct Hosts {
    /// Name of the VM, or the console ports of its hosts
    ///
    /// Those are HOST:PORT, or HOST:PORT,HOST:PORT.
    #[arg(value_name = "VM|ADDR", required = true, value_delimiter = ',', value_parser = address_or_vm)]
    machine: Vec<String>,
    #[command(flatten)]
    lookup: LookupArgs,
}

/// Where a command looks for VMs.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct LookupArgs {
    /// The arbiter that knows the VMs: zk://HOST,…, or for a pair by hand also DIR or etcd://HOST,…
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    arbiter: Option<ArbiterUri>,
    /// The VMs of `run` and Compose on this machine, even if it is in a cluster
    #[arg(long)]
    local: bool,
}

impl LookupArgs {
    fn cluster(&self) -> Option<&ArbiterUri> {
        self.arbiter.as_ref().filter(|_| !self.local)
    }

    pub(in crate::cli) fn scope(&self) -> Scope {
        Scope { cluster: self.cluster().cloned() }
    }

    /// The hosts of a machine that is named as for [`Hosts`].
    pub fn hosts(&self, machine: &str) -> anyhow::Result<Hosts> {
        let parts =
            machine.split(',').map(|part| address_or_vm(part).map_err(|why| anyhow::anyhow!("`{part}`: {why}")));
        Ok(Hosts { machine: parts.collect::<anyhow::Result<_>>()?, lookup: self.clone() })
    }
}

impl Hosts {
    /// A machine with a single host, which has this console port.
    pub fn at(address: String) -> Self {
        Hosts { machine: vec![address], lookup: LookupArgs::default() }
    }

    /// The VM with this name.
    pub fn of(vm: &str, arbiter: &ArbiterUri) -> Self {
        Hosts { machine: vec![vm.into()], lookup: LookupArgs { arbiter: Some(arbiter.clone()), local: false } }
    }

    /// The VM's arbiter.
    pub fn arbiter(&self) -> anyhow::Result<&ArbiterUri> {
        ensure!(!self.lookup.local, "--local: this needs an arbiter");
        self.lookup.cluster().context("no arbiter given: use --arbiter URI or LOCKSTEP_ARBITER")
    }

    /// The console ports as given, for a command that waits there: the next VM may open the port of an ended run.
    pub(in crate::cli) fn ports(&self) -> Option<Target> {
        self.machine.iter().all(|part| part.contains(':')).then(|| Target::Ports(self.machine.clone()))
    }

    /// What the user has named.
    pub(in crate::cli) async fn find(&self, access: Access) -> anyhow::Result<Target> {
        if let Some(ports) = self.ports().filter(|_| access == Access::Control) {
            return Ok(ports);
        }
        ensure!(self.machine.len() == 1 || self.ports().is_some(), "one VM's name, or the addresses of its hosts");
        self.lookup.scope().find(&self.machine.join(","), access).await
    }
}

/// Gives the machine a command, and prints the answer.
pub fn operate(hosts: &Hosts, command: Command, timeout: Duration) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async {
        let target = hosts.find(Access::Control).await?;
        Ports { addresses: &target.addresses().await?, vm: target.registered_name() }.tell(command, timeout).await
    })?;
    Ok(ExitCode::SUCCESS)
}
