//! `lockstep register`: restores a VM's register that the arbiter has lost.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use lockstep_admin::lookup::Access;
use lockstep_arbiter::ensemble::despite_election;
use lockstep_arbiter::{Arbiter, ArbiterError, Claim, Verdict};
use lockstep_hypervisor::console_port::Port;
use lockstep_hypervisor::control::commands::Ports;
use lockstep_hypervisor::process::runtime;
use lockstep_hypervisor::status::{RegisterStatus, Status};
use tokio::time::{Instant, sleep};

use super::args::hosts::Hosts;

/// How long a host may take to answer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Each host checks the register again within this time.
const SEEN_WITHIN: Duration = Duration::from_secs(10);

/// Restore a VM's register that the arbiter has lost.
///
/// That happens if the arbiter's directory is emptied or goes back to an older copy, or its ensemble is created anew.
/// Without its register a VM continues to run, but neither host can take over from the other; `lockstep status` reports
/// this. If the storage is only not mounted, or its newest state can be restored, do that instead: the VM notices it by
/// itself.
///
/// Name every host that may have the VM. A host that is left out and comes back later could run the VM a second time.
#[derive(Clone, Debug, clap::Args)]
pub struct RegisterArgs {
    #[command(flatten)]
    hosts: Hosts,
}

/// What a host reports about the VM's register.
fn register_of(status: &Status) -> RegisterStatus {
    status.arbiter.as_ref().map(|arbiter| arbiter.register.clone()).unwrap_or_default()
}

/// Gives a register that is empty or has gone back this claim. A claim advances it by only one generation.
fn restore(arbiter: &dyn Arbiter, vm: &str, claim: &Claim) -> Result<Verdict, ArbiterError> {
    let mut held = arbiter.read(vm)?.map(|held| held.generation).filter(|held| *held < claim.generation);
    loop {
        let generation = held.map_or(claim.generation, |held| held + 1);
        match arbiter.compare_and_set(vm, held, &Claim { generation, ..claim.clone() })? {
            Verdict::Won if generation < claim.generation => held = Some(generation),
            verdict => return Ok(verdict),
        }
    }
}

/// Runs `lockstep register`.
pub fn run(args: RegisterArgs) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async {
        let uri = args.hosts.arbiter()?;
        let target = args.hosts.find(Access::Control).await?;
        let ports = Ports { addresses: &target.addresses().await?, vm: target.registered_name() };
        let mut lost: Option<(String, Claim)> = None;
        for port @ Port { address, .. } in ports.iter() {
            let status = port.status(TIMEOUT).await?;
            let RegisterStatus::Gone { expected: generation, .. } = register_of(&status) else {
                bail!("{address}: {}: the register is not lost", register_of(&status));
            };
            let host = u64::from_str_radix(&status.process, 16).context("cannot identify its process")?;
            let control = Some(address.into());
            let claim = Claim { generation, host, host_name: status.host, shared_with: None, control };
            let (vm, first) = lost.get_or_insert_with(|| (status.vm.clone(), claim));
            if (&*vm, first.generation) != (&status.vm, generation) {
                bail!(
                    "{address} has `{}` in generation {generation}, another host `{vm}` in generation {}: these hosts \
                         are not a pair",
                    status.vm,
                    first.generation
                );
            }
        }
        let (vm, claim) = lost.context("no host is named")?;
        let (arbiter, _) = lockstep_arbiter::open(uri).with_context(|| format!("{uri} cannot be used"))?;
        if let Verdict::Lost(holder) = despite_election(|| restore(&*arbiter, &vm, &claim))? {
            if holder.is_placeholder() {
                bail!("`{vm}` was removed from {uri}, and its register was not lost: end its processes");
            }
            bail!(
                "{uri} already has a register of `{vm}`: host {} holds generation {}",
                holder.host_name,
                holder.generation
            );
        }
        let until = Instant::now() + SEEN_WITHIN;
        for port @ Port { address, .. } in ports.iter() {
            // If a host has lost its partner, it now continues, or ends if the partner has won the VM.
            while let Ok(status) = port.status(TIMEOUT).await {
                match register_of(&status) {
                    RegisterStatus::Held | RegisterStatus::Taken { .. } => break,
                    RegisterStatus::Gone { .. } | RegisterStatus::Unknown if Instant::now() < until => {}
                    _ => bail!(
                        "{address} still does not see the register: its arbiter is not the {uri} that this host sees. \
                             Until this is fixed, no failover is possible"
                    ),
                }
                sleep(TIMEOUT / 10).await;
            }
        }
        super::print(&format!("restored the register of `{vm}` in {uri}, with generation {}\n", claim.generation))?;
        Ok(ExitCode::SUCCESS)
    })
}
