//! Tests that no managed VM ends in silence: every end is an event and shows in the metrics, and `--restart` boots a
//! guest again if it has crashed, but not if it was stopped.

use lockstep_cluster::state::View;
use nix::sys::signal::Signal;
use support::eventually;
use support::linux::busybox_image;
use support::web::{get, site};

use crate::agent_cluster::Cluster;

#[test]
fn a_crash_is_told_and_a_stop_is_none() {
    let (mut cluster, files) = (Cluster::of(&["alpha"], 400), tempfile::tempdir().unwrap());
    cluster.agents.boot("beta", None, "--capacity 400 --http 0").unwrap();
    cluster.lists("beta");
    let site = site(cluster.agents.agent("beta"));
    let has_metrics = |[up, stopped, crashes]: [u32; 3]| {
        let values = [("up", up), ("stopped", stopped), ("crashes", crashes)];
        let lines = values.map(|(name, value)| format!("lockstep_vm_{name}{{vm=\"vm\"}} {value}.0"));
        eventually(&lines.join(", "), || {
            let metrics = get(&site, "/metrics");
            lines.iter().all(|line| metrics.contains(line)).then_some(())
        });
    };
    let scripts = [
        ("crash", "echo last words; busybox kill -SEGV $$"),
        ("serve", "trap 'exit 143' TERM; while :; do busybox sleep 0.1; done"),
    ];
    let root = busybox_image(files.path(), "root", &scripts);

    let said = cluster.refuses(&format!("protect vm --root {root} --memory 300 --timeout 1000 --user nobody -- sh"));
    assert!(said.contains("no user or group nobody"), "{said}");
    assert!(cluster.does("vms").contains("no user or group nobody"));
    has_metrics([0, 0, 1]);

    cluster.does("protect vm --unset user --restart --no-wait -- sh /crash");
    let crashes = |view: &View| Some(view.vms["vm"].placement.as_ref()?.is.crashes);
    cluster.sees("it has crashed again after a restart", |view| crashes(view).filter(|crashes| *crashes >= 2));
    let event = cluster.last_event("vm", "crashed");
    assert_eq!([&event["reason"], &event["output"][0]], ["the guest ended with code 139", "last words"]);

    // The page's button and older command lines only press the power button, and tell no agent.
    cluster.does("protect vm -- sh /serve");
    has_metrics([1, 0, 0]);
    // A kernel that is still booting does not watch the button, which then switches the machine off.
    cluster.does("exec vm busybox true");
    let console = cluster.sees("its console", |view| Some(view.vms["vm"].runner()?.control.clone()));
    cluster.does(&format!("stop {console} --grace 100"));
    has_metrics([0, 1, 0]);
    let event = cluster.last_event("vm", "ended");
    assert_eq!(event["reason"], "the guest ended with code 143, after it was asked to stop");
}

#[test]
fn a_vm_that_is_lost_with_its_process_has_an_event() {
    let cluster = Cluster::of(&["alpha"], 64);
    cluster.does("protect vm --memory 32 --backups 0 --guest idle");
    cluster.agents.signal_replicas("alpha", Signal::SIGKILL);
    assert_eq!(cluster.last_event("vm", "lost")["text"], "lost: the process was killed");

    // With --restart it runs again, and `stop` ends it for good.
    cluster.does("protect vm --restart");
    cluster.does("stop vm");
    let placement = cluster.sees("its end", |view| view.vms["vm"].placement.clone().filter(|it| it.is.ended.is_some()));
    assert!(!placement.is.has_crashed());
}

#[test]
fn a_host_that_shuts_down_does_not_end_its_vm() {
    let mut cluster = Cluster::of(&["alpha", "beta"], 64);
    cluster.does("protect vm --memory 32 --timeout 2000 --primary alpha --guest idle");
    // As systemd does: first the units, and at last all other processes.
    cluster.agents.agent("alpha").signal(Signal::SIGTERM);
    cluster.agents.agent("alpha").ends().unwrap();
    cluster.agents.signal_replicas("alpha", Signal::SIGTERM);
    let has_ended = cluster.sees("a takeover or an end", |view| {
        let vm = &view.vms["vm"];
        let has_ended = vm.placement.as_ref()?.is.ended.is_some();
        (has_ended || vm.runner()?.host == "beta").then_some(has_ended)
    });
    assert!(!has_ended);
}
