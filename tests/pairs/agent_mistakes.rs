//! Tests that an operator's mistake costs no service: an `update` to a version that does not start, and a second VM for a
//! volume.

use lockstep_cluster::files::{Directory, image_name};
use lockstep_testbed::store::address;
use serde_json::Value;
use support::eventually;
use support::linux::busybox_image;

use crate::agent_cluster::Cluster;

#[test]
fn an_update_that_does_not_start_leaves_the_old_version_running() {
    let (cluster, files) = (Cluster::of(&["alpha"], 400), tempfile::tempdir().unwrap());
    let image = |name: &str| {
        let serve = format!("echo {name} $A >/tmp/version; trap exit TERM; while :; do busybox sleep 0.2; done");
        busybox_image(files.path(), name, &[("serve", &serve)])
    };
    let runs = |version: &str| {
        let shown = || cluster.agents.lockstep("exec vm busybox cat /tmp/version").unwrap().stdout;
        eventually(version, || (shown() == format!("{version}\n").as_bytes()).then_some(()));
    };
    let record = || serde_json::from_str::<Value>(&cluster.does("vms --json")).unwrap();
    let (one, two) = (image("one"), image("two"));
    // With a file of this host in it, the image is one that the agent keeps.
    let options = format!("--memory 300 --backups 0 --env A=s3cret -v {one}:/extra:ro");
    cluster.does(&format!("protect vm --root {one} {options} --restart -- sh /serve"));
    let first = record();
    for (options, why) in [
        (format!("--root {two} -- nosuchprogram"), "nosuchprogram"),
        ("-- nosuchprogram".into(), "nosuchprogram"),
        ("--workdir /nowhere".into(), "no directory /nowhere"),
        ("--unset volume --root /nowhere/root.img".into(), "no host has /nowhere/root.img"),
        ("--env A=2 --backups 1".into(), "only with a standby"),
        ("--memory 500".into(), "500 are needed"),
        ("--rollback".into(), "no previous settings"),
    ] {
        let (said, now) = (cluster.refuses(&format!("update vm {options}")), record());
        assert!(said.contains(why), "{options}: {said}");
        assert_eq!([&now["generation"], &now["spec"]], [&first["generation"], &first["spec"]], "{options}");
    }

    // The guest's kernel finds the first of these mistakes, and the host the second.
    for (options, why) in [("--user nobody", "no user or group nobody"), ("--disk /nowhere/disk", "does not boot")] {
        let said = cluster.refuses(&format!("update vm --root {two} --restart always {options}"));
        assert!(said.contains(why) && said.contains("runs its old version again"), "{said}");
        assert_eq!(record()["spec"], first["spec"]);
        runs("one s3cret");
    }

    cluster.does(&format!("update vm --root {two} --env A=2"));
    runs("two 2");
    let second = record();
    assert_eq!(second["previous_spec"], first["spec"]);
    assert!(!second.to_string().contains("s3cret"));
    let digest = u128::from_str_radix(first["spec"]["guest"]["image"]["digest"].as_str().unwrap(), 16).unwrap();
    assert!(Directory::Images.path(&cluster.agents.data("alpha")).join(image_name(digest)).exists());
    std::fs::remove_file(&one).unwrap();
    cluster.does("update vm --rollback");
    runs("one s3cret");
    assert_eq!(record()["previous_spec"], second["spec"]);
}

#[test]
fn a_volume_that_a_vm_has_is_refused_to_others() {
    let (mut cluster, files) = (Cluster::of(&[], 0), tempfile::tempdir().unwrap());
    let store = format!("--store {} --address {}", files.path().join("store").display(), address());
    cluster.agents.boot("alpha", None, &format!("{store} --capacity 400")).unwrap();
    let has_a_node = || cluster.agents.lockstep("volume create v --size 1M --chain 1").unwrap().status.success();
    eventually("there is a storage node", || has_a_node().then_some(()));
    cluster.lists("alpha");
    let guest = "--guest idle --memory 32 --backups 0";
    cluster.does(&format!("protect owner {guest} --disk chain://v"));
    cluster.does(&format!("protect other {guest}"));
    let records = || {
        let view = cluster.agents.view().unwrap();
        view.vms.iter().map(|(name, vm)| (name.clone(), vm.spec.clone(), vm.generation())).collect::<Vec<_>>()
    };
    let before = records();
    for command in [&format!("protect new {guest}"), "protect other", "update other"] {
        let said = cluster.refuses(&format!("{command} --disk chain://v"));
        assert!(said.contains("`owner` has the volume `v`"), "{command}: {said}");
    }
    assert!(cluster.refuses("update other --disk chain://missing").contains("no volume `missing`"));
    assert_eq!(records(), before);

    // A VM that was stopped hands its volume over.
    cluster.does("stop owner --grace 0");
    cluster.does("update other --disk chain://v --grace 0");
    assert!(cluster.refuses("protect owner --boot-anew").contains("`other` has the volume `v`"));

    // A VM that waits for its first backup has not taken its volume yet.
    cluster.does("volume create w --size 1M --chain 1");
    cluster.does("protect waiting --guest idle --memory 32 --disk chain://w --no-wait");
    cluster.sees("its primary", |view| view.vms.get("waiting")?.replicas.first().map(drop));
    assert!(cluster.refuses("volume delete w").contains("`waiting` has the volume `w`, or boots with it"));
    cluster.does("stop waiting");
    cluster.does("volume delete w");

    // A VM that was killed may be booted again, as long as it is in the records.
    let replica = cluster.sees("its replica", |view| Some(view.vms["other"].runner()?.process.pid));
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(replica as i32), nix::sys::signal::SIGKILL).unwrap();
    cluster.last_event("other", "lost");
    cluster.does("forget owner");
    assert!(cluster.refuses("volume delete v").contains("`other` has the volume"));
    cluster.does("forget other");
    cluster.does("volume delete v");
}
