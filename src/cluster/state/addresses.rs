//! The VMs' own addresses. Only the replica that runs a VM knows its lease.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use lockstep_hypervisor::output::print;
use lockstep_spec::address::OpenPorts;
use lockstep_spec::options::Options;
use tokio::time::{sleep, timeout};

use super::replica_status::REPLICA_TIMEOUT;
use super::{View, Vm};

/// How long a command waits for a lease.
const LEASE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

async fn of(vm: &Vm, timeout: Duration) -> Option<Ipv4Addr> {
    match vm.spec.as_ref()?.is.address()?.ip {
        Some(ip) => Some(ip),
        None => vm.runner()?.port().status(timeout).await.ok()?.address,
    }
}

/// The VMs' addresses on the LAN, as far as they are known.
pub async fn ask(view: &View, timeout: Duration) -> BTreeMap<String, Ipv4Addr> {
    let questions = view.vms.iter().map(async |(name, vm)| Some((name.clone(), of(vm, timeout).await?)));
    futures_util::future::join_all(Vec::from_iter(questions)).await.into_iter().flatten().collect()
}

fn open_ports(Options { program, vm, .. }: &Options) -> String {
    let whole = program
        .containers
        .iter()
        .filter(|it| it.program.opens_all_ports)
        .map(|it| format!("all ports of `{}`", it.name));
    let whole = whole.chain(program.opens_all_ports.then(|| "all ports".into()));
    let all = Vec::from_iter(whole.chain(vm.open_ports.iter().map(OpenPorts::outer)));
    if all.is_empty() { "no port".into() } else { all.join(", ") }
}

/// Tells the user the address of a VM that runs, and what is open there.
pub async fn announce(name: &str, vm: &Vm) -> std::io::Result<()> {
    let options = vm.runner().and(vm.spec.as_ref()).and_then(|spec| Some(&spec.is.guest.as_ref()?.options));
    let Some(options) = options else { return Ok(()) };
    let Some(address) = &options.vm.address else { return Ok(()) };
    let lease = async {
        loop {
            match of(vm, REPLICA_TIMEOUT).await {
                Some(ip) => return ip,
                None => sleep(POLL_INTERVAL).await,
            }
        }
    };
    let caution = if address.is_routed { "" } else { "; the hosts' firewalls do not apply there" };
    let open = format!("with {} open{caution}", open_ports(options));
    match timeout(LEASE_TIMEOUT, lease).await {
        Ok(ip) => print(&format!("{name}: at {ip}, {open}\n"))?,
        Err(_) => note!("warning: `{name}` has no lease yet, and waits up to 5 minutes for an address, {open}"),
    }
    Ok(())
}
