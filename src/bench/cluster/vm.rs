//! Looks at the VMs of the cluster, as its operator would.

use anyhow::Context;
use lockstep_testbed::cluster::{Cluster, HOSTS, OPERATOR};
use lockstep_testbed::eventually;
use lockstep_testbed::site::NAMES;
use nix::unistd::Pid;
use serde_json::Value;

/// A line of `lockstep history`.
#[derive(Clone, Copy, PartialEq, serde::Deserialize)]
pub struct Snapshot {
    pub entry: u64,
    pub bytes: u64,
}

/// A VM's newest snapshot, apart from its boot.
pub(crate) fn newest_snapshot(cluster: &Cluster, vm: &str) -> anyhow::Result<Option<Snapshot>> {
    let history = cluster.lockstep(OPERATOR, ["history", vm, "--json"])?.succeeds()?;
    let snapshots = history.lines().map(serde_json::from_str).collect::<Result<Vec<Snapshot>, _>>()?;
    Ok(snapshots.into_iter().filter(|snapshot| snapshot.entry > 0).max_by_key(|snapshot| snapshot.entry))
}

/// The records of all VMs, if all are protected.
fn all_protected(cluster: &Cluster) -> Option<Vec<Value>> {
    let listed = cluster.lockstep(OPERATOR, ["vms", "--json"]).ok()?.succeeds().ok()?;
    let vms: Vec<Value> = listed.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    vms.iter().all(|vm| vm["condition"] == "protected").then_some(vms)
}

/// Waits until all VMs are protected, and returns the record of one.
pub fn protected(cluster: &Cluster, name: &str) -> anyhow::Result<Value> {
    eventually("all VMs are protected", || all_protected(cluster)?.into_iter().find(|vm| vm["name"] == name))
}

/// Waits until all VMs are protected, and none has a replica on this host.
pub(crate) fn protected_without(cluster: &Cluster, host: &str) -> anyhow::Result<()> {
    let uses_host =
        |vm: &Value| vm["runs_on"] == host || vm["backups"].as_array().into_iter().flatten().any(|it| it == host);
    let poll = || all_protected(cluster).filter(|vms| !vms.iter().any(uses_host)).map(drop);
    eventually(&format!("all VMs are protected without {host}"), poll)
}

/// The host that runs a protected VM, and the bytes that it has logged.
pub fn primary(cluster: &Cluster, vm: &str) -> anyhow::Result<(usize, u64)> {
    let statuses = cluster.lockstep(OPERATOR, ["status", vm, "--json"])?.succeeds()?;
    let of_primary = |line| {
        let status = serde_json::from_str::<Value>(line).ok().filter(|status| status["role"] == "primary")?;
        NAMES.into_iter().position(|name| status["host"] == name).zip(status["log_bytes"].as_u64())
    };
    statuses.lines().find_map(of_primary).with_context(|| format!("{vm} is not protected: {statuses}"))
}

/// The process of a VM's replica on the `host` that its record names.
pub fn replica(cluster: &Cluster, vm: &str, host: &Value) -> anyhow::Result<Pid> {
    let host = host.as_str().context("`vms` names no host")?;
    let is_it = |pid: &Pid| {
        let words = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        words.contains(&format!("\0--name\0{vm}\0")) && words.contains(&format!("\0--host\0{host}\0"))
    };
    HOSTS
        .into_iter()
        .flat_map(|host| cluster.network(host).processes())
        .find(is_it)
        .context("the replica has no process")
}
