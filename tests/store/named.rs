//! Tests that the named volumes of a pair grow while its program runs, before and after a failover, and are valid after
//! all processes have died.

use std::process::Command;

use lockstep::testbed::process::Process;
use serde_json::Value;
use support::console::reports;
use support::eventually;
use support::linux::busybox_image;

use crate::nodes::start;

/// Takes 100 MiB in each volume in turn, as soon as it has room.
const SCRIPT: &str = "for volume in /one /two; do
    until busybox fallocate -l 100M $volume/large 2>/dev/null; do busybox rm $volume/large; busybox sleep 0.5; done
    echo $volume >$volume/note; busybox sync
done
busybox sleep 1000";

#[test]
fn named_volumes_grow_across_a_failover() {
    let mut store = start(None, "16M");
    let files = tempfile::tempdir().unwrap();
    let root = busybox_image(files.path(), "root", &[("run", SCRIPT)]);
    let host = |name: &str, words: &str| {
        let common = format!("--name vm --host {name} --arbiter {} --root {root} --control 127.0.0.1:0", store.arbiter);
        let (command, words) = words.split_once(' ').unwrap();
        let words = format!("{command} {common} --channel 127.0.0.1:0 {words}");
        Process::lockstep(name, None, words.split(' ')).unwrap()
    };
    // `v` exists, and has no file system yet.
    let mut primary = host("a", "primary --memory 300 --timeout 5000 -v v:/one -v w:/two:size=16M -- sh /run");
    let channel = primary.address("logging channel").unwrap();
    let mut backup = host("b", &format!("backup --primary {channel} --disk chain://v,also=chain://w,format=volumes"));
    let uses = |host: &Process, volume: usize, mib: u64| {
        let console = host.address("console").unwrap();
        eventually(&format!("volume {volume} has {mib} MiB in use"), || {
            let status: Value = serde_json::from_str(&store.command(&format!("status {console} --json")).ok()?).ok()?;
            status["disk"]["volumes"][volume]["used_bytes"].as_u64().filter(|used| *used >= mib << 20)
        });
    };
    uses(&primary, 1, 1);
    store.volume("resize v --size 150M").unwrap();
    uses(&primary, 0, 100);
    // The backup has not heard of this size when it takes over.
    store.volume("resize w --size 9G").unwrap();
    primary.kill();
    uses(&backup, 0, 100);
    uses(&backup, 1, 100);
    // The guest's `sync` completes early, and the report of its use does not wait for it.
    reports(&backup, "an idle disk", |status| (status.disk.as_ref()?.in_flight == 0).then_some(()));
    backup.kill();
    for node in &mut store.nodes {
        node.process.kill();
    }
    for node in &mut store.nodes {
        node.process.restart().unwrap();
    }

    store.volume("release v").unwrap();
    let copy = files.path().join("v.img");
    let run = |words: &str| Command::new("sh").args(["-c", &format!("{words} {}", copy.display())]).output().unwrap();
    assert!(run(&format!("qemu-img convert -f raw -O raw {}", store.nbd(0))).status.success());
    run("/usr/sbin/e2fsck -y -E journal_only");
    let checked = run("/usr/sbin/e2fsck -f -n");
    assert!(
        checked.status.success() && String::from_utf8_lossy(&checked.stdout).contains("/38400 blocks"),
        "{checked:?}"
    );
    assert_eq!(run("/usr/sbin/debugfs -R 'cat /note'").stdout, b"/one\n");
}
