//! Tests that a guest outlives every cache below its disk: no completed write is lost, and no request fails, when all
//! storage nodes restart or all its hosts are lost.

use std::path::Path;

use lockstep_store::catalogue::Known;
use lockstep_store::chain::clients::MAX_CLIENTS;
use lockstep_store::client::ChainVolume;
use lockstep_testbed::pair::words;
use lockstep_testbed::process::run;
use lockstep_testbed::store::Store;
use nix::sys::signal::Signal;
use support::console::reports;
use support::disk_pair::{DiskPair, Disks, image};
use support::pair::Setup;
use support::seed;

use crate::logged::Logged;
use crate::nodes;

/// The least writes before and after a restore.
const WRITES: u64 = 50;

/// A guest that compares all that it reads with what it has written, and ends at the first I/O error.
fn stress() -> Setup {
    Setup::of(&format!("disk operations=0 report=100 size=2097152 overlap=1 depth=32 seed={}", seed()))
}

/// Starts that guest on the volume `v`, with a backup.
fn pair_on(store: &Store) -> DiskPair {
    let guest = Setup { relay: false, arbiter: Some(store.arbiter.clone()), ..stress() };
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
    let mut pair = DiskPair::start_on("chain://v".into(), files, None, Disks::Shared, &guest, "");
    pair.joins(None, "");
    pair.goes_on(200);
    pair
}

fn kill_nodes(store: &mut Store) {
    store.nodes.iter().for_each(|node| node.process.signal(Signal::SIGKILL));
    store.nodes.iter_mut().for_each(|node| node.process.kill());
}

fn restart_nodes(store: &mut Store) {
    store.nodes.iter_mut().for_each(|node| node.process.restart().unwrap());
}

/// Lets a guest number the sectors of `disk` without a flush, calls `lose_all` meanwhile, and stops the restored guest.
fn writes_through_a_restore(store: &mut Store, disk: &str, lose_all: impl Fn(&mut Store, &mut Logged)) {
    let guest = Setup::of("disk bench write size=512 sequential=1 seconds=600");
    let mut vm = Logged::start(store, Setup { options: words(&format!("--disk {disk}")), ..guest }, "");
    let writes = |vm: &Logged| {
        reports(&vm.hosts[0].1, "some writes", |status| (status.disk.as_ref()?.writes > WRITES).then_some(()));
    };
    writes(&vm);
    lose_all(store, &mut vm);
    writes(&vm);
    let (_, restored) = vm.hosts.pop_front().expect("the restored VM");
    restored.signal(Signal::SIGTERM);
    restored.output().unwrap();
}

/// Checks that no sector is missing before the last one that this guest has numbered.
fn has_no_gap(image: &Path) {
    let bytes = std::fs::read(image).unwrap();
    let sectors = bytes.len() as u64 / 512;
    let mut numbers: Vec<u64> =
        bytes.chunks(512).map(|sector| u64::from_le_bytes(*sector.first_chunk().unwrap()) % sectors).collect();
    numbers.truncate(numbers.iter().rposition(|number| *number != 0).map_or(0, |last| last + 1));
    assert!(numbers.len() as u64 > WRITES);
    assert_eq!((0..).zip(numbers).find(|(sector, number)| sector != number), None, "a write is lost");
}

#[test]
fn a_guest_waits_for_its_nodes_and_can_be_switched_and_stopped_meanwhile() {
    let mut store = nodes::start(None, "16M");
    let mut pair = pair_on(&store);
    kill_nodes(&mut store);
    restart_nodes(&mut store);
    pair.goes_on(400);

    kill_nodes(&mut store);
    let trouble = reports(pair.live(), "what its disk waits for", |status| status.disk.as_ref()?.trouble.clone());
    assert!(trouble.contains("waiting for chain://v"), "{trouble}");
    pair.switches();
    pair.kills_live();
    restart_nodes(&mut store);
    pair.goes_on(400);

    kill_nodes(&mut store);
    pair.stops_on_failing_storage();
}

#[test]
fn a_vm_that_is_lost_together_with_all_nodes_finds_what_it_wrote() {
    let mut store = nodes::start(None, "16M");
    // The guest is always ahead of its volume, so a snapshot has writes that are not stable.
    writes_through_a_restore(&mut store, "chain://v --snapshot-after 20ms", |store, vm| {
        vm.has_snapshot();
        vm.hosts.iter().for_each(|(_, host)| host.signal(Signal::SIGKILL));
        kill_nodes(store);
        restart_nodes(store);
        vm.loses_all(0);
    });
    let file = store.files.path().join("disk.img");
    run(&format!("qemu-img convert -f raw -O raw {} {}", store.nbd(0), file.display())).unwrap();
    has_no_gap(&file);
}

#[test]
fn a_vm_that_is_lost_together_with_the_cache_of_its_image_finds_what_it_wrote() {
    let mut store = nodes::start(None, "16M");
    let file = store.files.path().join("disk.img");
    image(&file);
    let disk = format!("{},cache=writeback,faults=seed:1+volatile", file.display());
    writes_through_a_restore(&mut store, &disk, |_, vm| vm.loses_all(0));
    has_no_gap(&file);
}

#[test]
fn a_guest_that_the_nodes_have_forgotten_keeps_its_disk() {
    let store = nodes::start(None, "16M");
    let mut pair = pair_on(&store);
    pair.operates(&["pause"]);
    let register = lockstep_arbiter::catalogue::open(&store.arbiter.parse().unwrap()).unwrap();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let known = Known::read(register).await.unwrap();
        let number = known.newest().catalogue.volumes["v"].number;
        let generation = ChainVolume::open(known.clone(), number, None).await.unwrap().generation();
        // As many as a year of `lockstep volume snapshot` beside an idle guest.
        for _ in 0..=MAX_CLIENTS / 16 {
            let clients = (0..16).map(|_| ChainVolume::open(known.clone(), number, Some(generation)));
            let opened = clients.collect::<tokio::task::JoinSet<_>>().join_all().await;
            opened.into_iter().for_each(|client| drop(client.unwrap()));
        }
    });
    pair.operates(&["resume"]);
    pair.goes_on(400);
}
