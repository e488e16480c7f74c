//! Tests that `lockstep protect` changes a managed VM: the running guest stays protected, its next boot has exactly the
//! changes, and a specification that cannot boot is reported and can be corrected.

use lockstep_cluster::state::View;
use lockstep_testbed::process::program;
use nix::sys::signal::Signal;
use serde_json::Value;
use support::eventually;
use support::linux::busybox_image;

use crate::agent_cluster::Cluster;

#[test]
fn changes_wait_for_the_next_boot() {
    let (cluster, files) = (Cluster::of(&["alpha", "beta"], 400), tempfile::tempdir().unwrap());
    let image = |name: &str, end: &str| {
        let script = format!("echo {name} $(busybox id -u) A=$A B=$B C=$C $(pwd); {end}");
        busybox_image(files.path(), name, &[("run", &script)])
    };
    let (old, new) = (image("old", "busybox sleep 1000"), image("new", "exit 3"));
    let options = "--memory 300 --timeout 1000 --user 1000 --env A=1 --env B=2 --env C=3 --workdir /bin";
    cluster.does(&format!("protect vm --root {old} {options} -- sh /run"));
    let [_, protector] = cluster.protected("vm", None);
    cluster.does(&format!("protect vm --root {new}"));
    cluster.does("protect vm --env A=4 --unset env=B");
    // No host has room for this, and none has this disk.
    let said = cluster.does("protect vm --memory 500 --disk /nowhere/disk.img");
    assert!(said.contains("its next boot changes the root image, program's options, memory, disk"), "{said}");
    let vm: Value = serde_json::from_str(&cluster.does("vms --json")).unwrap();
    assert_eq!([&vm["running_spec"]["guest"]["root"], &vm["spec"]["guest"]["root"]], [&old, &new]);

    let before = cluster.sees("a generation", |view| Some(view.vms["vm"].generation()));
    cluster.agents.signal_replicas(protector, Signal::SIGKILL);
    cluster.sees("another standby", |view| {
        cluster.agents.hosts_of(&view.vms["vm"]).filter(|_| view.vms["vm"].generation() > before)
    });

    cluster.does("stop vm --grace 0");
    cluster.does("protect vm --memory 300 --unset disk --boot-anew --no-wait");
    assert_eq!(cluster.last_event("vm", "crashed")["output"][0], "new 1000 A=4 B= C=3 /bin");
}

#[test]
fn a_specification_that_cannot_boot_is_corrected() {
    let cluster = Cluster::of(&["alpha"], 64);
    for (vm, correction) in [("one", "--guest idle"), ("two", "--guest idle --boot-anew")] {
        let said = cluster.refuses(&format!("protect {vm} --memory 32 --backups 0 --guest /nowhere/guest.elf"));
        assert!(said.contains("does not boot") && said.contains("/nowhere/guest.elf"), "{said}");
        cluster.does(&format!("protect {vm} {correction}"));
    }
}

/// Its primary waits for a backup, and would boot the old guest.
#[test]
fn a_vm_that_waits_to_boot_boots_with_its_changes() {
    let mut cluster = Cluster::of(&["alpha"], 64);
    cluster.does("protect vm --memory 32 --timeout 1000 --guest idle --no-wait");
    let memory = |view: &View| view.vms.get("vm")?.replicas.first()?.memory_mib;
    assert_eq!(cluster.sees("its primary", memory), 32);
    cluster.does("protect vm --memory 40 --no-wait");
    cluster.sees("another primary", |view| memory(view).filter(|mib| *mib == 40));
    cluster.agents.boot("beta", None, "--capacity 64").unwrap();
    cluster.protected("vm", None);
}

/// With checkpoints, a primary waits for its backup by pausing the guest.
#[test]
fn only_a_new_vm_waits_for_a_backup_that_no_host_can_be() {
    let cluster = Cluster::of(&["alpha"], 64);
    for vm in ["replay", "checkpoint"] {
        let status = || cluster.agents.does(&format!("status {vm} --json")).ok();
        let is = |states: &[&str]| {
            states.contains(&serde_json::from_str::<Value>(&status()?).ok()?["guest"].as_str()?).then_some(())
        };
        let new = format!("protect {vm} --memory 32 --guest idle --protect {vm}");
        let waiting = cluster.agents.begin(&program(), &new).unwrap();
        cluster.sees("its primary", |view| view.vms.get(vm)?.replicas.first().map(drop));
        if vm == "checkpoint" {
            eventually("its pause", || is(&["paused"]));
        }
        cluster.does(&format!("protect {vm} --backups 0"));
        eventually("its start", || is(&["running", "idle"]));
        let output = waiting.output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        for remedy in ["cluster token", &format!("protect {vm} --backups 0")] {
            assert_eq!(said.matches(remedy).count(), 1, "{said}");
        }

        cluster.does(&format!("protect {vm} --backups 1 --no-wait"));
        for command in ["restart", "update --memory 30"] {
            let said = cluster.does(&format!("{command} {vm} --grace 0"));
            assert!(said.contains("runs on alpha, unprotected: no host can be its standby"), "{said}");
            eventually("its start", || is(&["running", "idle"]));
        }
    }
}
