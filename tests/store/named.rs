//! Tests that the named volumes of a pair grow while its program runs, before and after a failover, and are valid after
//! all processes have died. The space of deleted files returns to the nodes, and leaves the exports.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use lockstep_testbed::process::Process;
use lockstep_testbed::store::Store;
use serde_json::Value;
use support::console::{Console, reports};
use support::eventually;
use support::linux::busybox_image;
use support::tmpfs::Tmpfs;

use crate::nodes::start;

/// Takes 100 MiB in each volume in turn, as soon as it has room.
const SCRIPT: &str = "for volume in /one /two; do
    until busybox fallocate -l 100M $volume/large 2>/dev/null; do busybox rm $volume/large; busybox sleep 0.5; done
    echo $volume >$volume/note; busybox sync
done
busybox sleep 1000";

fn host(store: &Store, root: &str, name: &str, words: &str) -> Process {
    let common = format!("--name vm --host {name} --arbiter {} --root {root} --control 127.0.0.1:0", store.arbiter);
    let (command, words) = words.split_once(' ').unwrap();
    let words = format!("{command} {common} --channel 127.0.0.1:0 {words}");
    Process::lockstep(name, None, words.split(' ')).unwrap()
}

#[test]
fn named_volumes_grow_across_a_failover() {
    let mut store = start(None, "16M");
    let files = tempfile::tempdir().unwrap();
    let root = busybox_image(files.path(), "root", &[("run", SCRIPT)]);
    let host = |name: &str, words: &str| host(&store, &root, name, words);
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

/// Takes 12 GiB for each line, and says whether the volume with a size has refused them.
const TAKES: &str = "echo ready; while read name; do
    busybox fallocate -l 12G /one/$name && ! busybox fallocate -l 12G /two/$name && busybox sync && echo took $name
done";

#[test]
fn a_volume_without_a_size_grows_by_itself_before_and_after_a_failover() {
    let place = tempfile::tempdir().unwrap();
    let _disk = Tmpfs::at(place.path(), "100g");
    let store = Store::start(None, tempfile::tempdir_in(&place).unwrap(), "10G").unwrap();
    let root = busybox_image(store.files.path(), "root", &[("run", TAKES)]);
    // `v` was created with its size.
    let mut primary = host(&store, &root, "a", "primary --memory 300 --timeout 5000 -v w:/one -v v:/two -- sh /run");
    let channel = primary.address("logging channel").unwrap();
    let disk = "--disk chain://w,also=chain://v,format=volumes";
    let backup = host(&store, &root, "b", &format!("backup --primary {channel} {disk}"));
    let console = Console::attach(&[&primary, &backup].map(|host| host.address("console").unwrap()), None);
    console.shows("ready");
    console.type_bytes(b"first\n");
    console.shows("took first");
    console.type_bytes(b"second\n");
    primary.kill();
    console.type_bytes(b"third\n");
    console.shows("took second");
    console.shows("took third");

    let copy = store.files.path().join("w.img");
    store.volume(&format!("export w {}", copy.display())).unwrap();
    let check =
        "e2fsck -y -E journal_only $0; e2fsck -f -n $0 && debugfs -R 'stat third' $0 | grep 'Size: 12884901888'";
    let checked = Command::new("sh").args(["-c", check]).arg(copy).env("PATH", "/usr/sbin:/usr/bin").output().unwrap();
    assert!(checked.status.success(), "{checked:?}");
}

/// Deletes 24 MiB when it gets a line, and then keeps committing. The file is still open when it loses its name.
const DELETES: &str = "cd /data; busybox cp /bin/busybox kept
busybox yes | busybox dd of=large bs=1M count=24 iflag=fullblock conv=fsync; echo written; read line
{ busybox rm large; busybox sync; } <large
while echo $((++number)) | busybox dd of=note conv=fsync 2>/dev/null; do busybox usleep 100000; done";

#[test]
fn a_deleted_file_leaves_the_nodes_and_the_exports_while_its_program_commits() {
    let store = start(None, "64M");
    let root = busybox_image(store.files.path(), "root", &[("run", DELETES)]);
    let mut primary = host(&store, &root, "a", "primary --memory 300 --timeout 5000 -v v:/data -- sh /run");
    let channel = primary.address("logging channel").unwrap();
    let backup = host(&store, &root, "b", &format!("backup --primary {channel} --disk chain://v,format=volumes"));
    let console = Console::attach(&[&primary, &backup].map(|host| host.address("console").unwrap()), None);
    console.shows("written");
    let mib = |path: &Path| path.metadata().unwrap().blocks() >> 11;
    let before = Vec::from_iter(store.nodes.iter().map(|node| mib(&node.data.join("blocks"))));
    console.type_bytes(b"\n");
    for (node, before) in store.nodes.iter().zip(before) {
        eventually("the node has given the space back", || {
            (mib(&node.data.join("blocks")) + 20 <= before).then_some(())
        });
    }
    primary.kill();
    reports(&backup, "its own writes", |status| (status.disk.as_ref()?.writes > 0).then_some(()));

    let copy = store.files.path().join("v.img");
    store.volume(&format!("export v {}", copy.display())).unwrap();
    assert!(mib(&copy) < 12, "{} MiB", mib(&copy));
    let check = "e2fsck -y -E journal_only $0; e2fsck -f -n $0 && debugfs -R 'cat kept' $0 | cmp - /bin/busybox";
    let checked = Command::new("sh").args(["-c", check]).arg(copy).env("PATH", "/usr/sbin:/usr/bin").output().unwrap();
    assert!(checked.status.success(), "{checked:?}");
}
