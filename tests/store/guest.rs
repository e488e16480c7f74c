//! Tests that a protected guest whose disk is a volume survives the death of its hosts and of storage nodes.

use std::process::Command;

use support::disk_pair::{DiskPair, Disks};
use support::pair::Setup;
use support::{eventually, seed};

use crate::nodes::start;

#[test]
fn a_guest_on_a_volume_survives_its_hosts_and_storage_nodes() {
    let mut store = start(None, "16M");
    let stress = format!("disk operations=0 report=200 size=8388608 overlap=1 depth=32 seed={}", seed());
    let guest = Setup { relay: false, arbiter: Some(store.arbiter.clone()), ..Setup::of(&stress) };
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
    let mut pair = DiskPair::start_on("chain://v".into(), files, None, Disks::Shared, &guest, "");
    pair.joins(None, "");
    pair.goes_on(400);
    // The head.
    store.has_copies(3).unwrap();
    store.nodes[0].process.kill();
    pair.goes_on(400);
    pair.kills_live();
    pair.goes_on(400);
    store.nodes[0].process.restart().unwrap();
    store.has_copies(3).unwrap();
    pair.joins(None, "");
    // The old host wakes after its successor has gone on. The nodes refuse what it still wanted to write.
    pair.stops_live_for_a_while();
    store.nodes[1].process.kill();
    pair.goes_on(400);
    pair.joins(None, "");
    // Nobody else can write to the disk while the guest has it.
    let write = format!("qemu-io -f raw -c 'write 12M 4k' {}", store.nbd(2));
    let writes = || Command::new("sh").args(["-c", &write]).output().expect("a shell").status.success();
    assert!(!writes());
    pair.stops();
    eventually("the disk is free", || writes().then_some(()));
}
