//! Tests the commands for a pair that has formed, but whose guest waits for the storage nodes to begin its log.

use lockstep_testbed::agents::Agents;
use lockstep_testbed::process::program;
use lockstep_testbed::store::address;
use nix::sys::signal::Signal;
use support::eventually;

/// A service that keeps crashing spends much of its time in this state.
#[test]
fn a_stop_waits_for_the_guest_instead_of_being_refused_by_both_hosts() {
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut agents = Agents::start(1, &["a", "b"], 256).unwrap();
    let nodes = ["s1", "s2", "s3"];
    for host in nodes {
        let options = format!("--capacity 1 --address {} --store {}", address(), files.path().join(host).display());
        agents.boot(host, None, &options).unwrap();
    }
    eventually("the nodes run", || agents.does("volume create v --size 16M").ok());
    nodes.iter().for_each(|host| agents.signal_replicas(host, Signal::SIGSTOP));
    agents.does("protect vm --memory 64 --timeout 60000 --log-quorum 2/3 --no-wait --guest idle").unwrap();
    agents.sees("the pair has formed", |view| agents.hosts_of(view.vms.get("vm")?)).unwrap();

    let stop = agents.begin(&program(), "stop vm -t 0").unwrap();
    stop.hears("that it waits", |line| line.contains("the guest of `vm` to start").then_some(())).unwrap();
    nodes.iter().for_each(|host| agents.signal_replicas(host, Signal::SIGCONT));
    stop.succeeds().unwrap();
    agents.sees("it has ended", |view| view.vms["vm"].replicas.is_empty().then_some(())).unwrap();
}
