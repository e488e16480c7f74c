//! `network link` and `unlink`.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use lockstep_docker::links::tables::Fault;
use lockstep_docker::links::{orders, tables};
use lockstep_hypervisor::output::print;

use crate::orders::Managed;

/// Asks a host to link these networks, which lockstep gets if it lacks them. Waits until that works, and takes the new
/// links back if it does not.
pub async fn link_all(managed: &Managed, host: &str, networks: &BTreeSet<String>) -> anyhow::Result<Vec<String>> {
    let sessions = &managed.writer.sessions;
    let new = orders::link(sessions, host, networks).await?;
    let linked = orders::await_report(sessions, host, |report| {
        let view = managed.view()?;
        for network in networks {
            let why = |fault: Fault| format!("cannot link the network `{network}` on {host}: {fault}");
            match tables::current(&view, host, report).and_then(|report| report.check(network)) {
                Ok(()) => {}
                Err(fault @ (Fault::Driver(_) | Fault::NoAgent)) => anyhow::bail!(why(fault)),
                // The agent has looked since the request.
                Err(fault @ (Fault::NoNetwork | Fault::Engine(_))) if new.contains(network) => {
                    anyhow::bail!(why(fault))
                }
                Err(fault @ (Fault::NotBegun | Fault::NoNetwork | Fault::Engine(_))) => return Ok(Some(why(fault))),
            }
        }
        Ok(None)
    });
    if let Err(error) = linked.await {
        for network in &new {
            orders::unlink(sessions, Some(host), network).await?;
        }
        return Err(error);
    }
    for network in networks {
        if super::create(managed, network).await? {
            print(&format!("network {network}: created\n"))?;
        }
    }
    print(&String::from_iter(new.iter().map(|name| format!("network {name}: linked to Docker's on {host}\n"))))?;
    Ok(new)
}

/// Waits until containers on this host reach the VMs that run in its linked networks.
pub async fn await_stand_ins(managed: &Managed, host: &str) -> anyhow::Result<()> {
    #[cfg(feature = "full")]
    orders::await_stand_ins(&managed.writer.sessions, host, || managed.view(), |_| true).await?;
    #[cfg(not(feature = "full"))]
    let _ = (managed, host);
    Ok(())
}

/// Links Docker's network of this name on `host`, or on this computer.
pub async fn link(managed: &Managed, name: &str, host: Option<&str>) -> anyhow::Result<()> {
    lockstep_hypervisor::net::user::membership::check_network(name).map_err(anyhow::Error::msg)?;
    let view = managed.view()?;
    let host = host.or_else(|| orders::this_host(&view).map(String::as_str));
    let host = host.context("this computer is no host of the cluster: name one with --host")?;
    ensure!(view.agent(host).is_some(), "no agent of a host {host:?} answers (lockstep hosts)");
    if link_all(managed, host, &[name.into()].into()).await?.is_empty() {
        print(&format!("network {name}: linked to Docker's on {host} already\n"))?;
    }
    await_stand_ins(managed, host).await
}

/// Unlinks it on `host`, or on all. `false`: it was not linked.
pub async fn unlink(managed: &Managed, name: &str, host: Option<&str>) -> anyhow::Result<bool> {
    let sessions = &managed.writer.sessions;
    let hosts = orders::unlink(sessions, host, name).await?;
    for host in &hosts {
        if let Err(error) = orders::await_unlinked(sessions, &*managed.view()?, host, name).await {
            note!("warning: {error:#}. They go as soon as that is possible");
            orders::forget_containers(sessions, host, name).await?;
        }
        print(&format!("network {name}: unlinked from Docker's on {host}\n"))?;
    }
    Ok(!hosts.is_empty())
}
