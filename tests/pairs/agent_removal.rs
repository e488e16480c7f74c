//! Tests that a VM stays removed when a host returns that was away during the removal.

use lockstep_arbiter::{Claim, Verdict};
use nix::sys::signal::Signal;
use support::eventually;

use crate::agent_cluster::{Cluster, HOSTS};

/// Resumes a host, and waits until the replicas that it had have ended.
fn resume(cluster: &Cluster, host: &str) {
    let old = cluster.agents.replicas(host);
    assert!(!old.is_empty());
    cluster.agents.signal(host, Signal::SIGCONT);
    let have_ended = || cluster.agents.replicas(host).iter().all(|process| !old.contains(process));
    eventually("the replicas of the removed VM have ended", || have_ended().then_some(()));
}

#[test]
fn the_primary_of_a_removed_vm_loses_to_a_new_vm_of_the_same_name() {
    const PROTECT: &str = "protect vm --guest idle --timeout 2000";
    let cluster = Cluster::of(&HOSTS, 400);
    cluster.does(PROTECT);
    let [away, _] = cluster.protected("vm", None);
    cluster.agents.signal(away, Signal::SIGSTOP);
    cluster.protected("vm", Some(away));
    let register = || cluster.sees("the register", |view| view.vms.get("vm")?.register.clone());
    let old = register();
    cluster.does("rm --force vm");
    cluster.sees("the removal", |view| view.vms.is_empty().then_some(()));
    cluster.does(PROTECT);
    let (hosts, new) = (cluster.protected("vm", Some(away)), register());

    resume(&cluster, away);
    cluster.lists(away);
    assert_eq!((cluster.protected("vm", None), register()), (hosts, new.clone()));
    assert!(new.generation > old.generation + 1, "replicas of release 0.8 compare only this: {old:?}, {new:?}");
}

#[test]
fn a_removed_vm_without_a_backup_is_ended_when_its_host_returns() {
    let cluster = Cluster::of(&HOSTS[..2], 400);
    cluster.does("protect vm --guest idle --backups 0 --primary alpha");
    cluster.agents.signal("alpha", Signal::SIGSTOP);
    let old = cluster.sees("its loss", |view| view.vms.get("vm").filter(|vm| vm.replicas.is_empty())?.register.clone());
    cluster.does("forget vm");
    resume(&cluster, "alpha");
    cluster.sees("no VM", |view| (view.vms.is_empty() && view.orphans.is_empty()).then_some(()));

    // A primary that is started by hand, or for a command of release 0.8, finds an empty register.
    let arbiter = lockstep_arbiter::open(&cluster.agents.arbiter().parse().unwrap()).unwrap().0;
    let start = old.generation + 1;
    assert_eq!(arbiter.compare_and_set("vm", None, &old).unwrap(), Verdict::Lost(Claim::placeholder(start)));
    let words = "primary --name vm --guest idle --start-alone --host gamma --control 127.0.0.1:0 --channel 127.0.0.1:0";
    let _primary = cluster.agents.begin(&lockstep_testbed::process::program(), words).unwrap();
    let new = cluster.sees("the new VM", |view| view.vms.get("vm")?.register.clone());
    assert!(new.generation > start, "{new:?}");
}
