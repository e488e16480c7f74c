//! Tests that a guest outlives every cache below its disk: no completed write is lost, and no request fails, when all
//! storage nodes restart or all its hosts are lost.

use lockstep::testbed::pair::words;
use lockstep::testbed::store::Store;
use lockstep_store::catalogue::Known;
use lockstep_store::chain::clients::MAX_CLIENTS;
use lockstep_store::client::ChainVolume;
use nix::sys::signal::Signal;

use crate::common::console::reports;
use crate::common::load::kills;
use crate::common::pair::Setup;
use crate::common::seed;
use crate::logged::Logged;
use crate::nodes;
use crate::successive_hosts::{Chain, Disks, image, operations};

/// A guest that compares all that it reads with what it has written, and ends at the first I/O error.
fn stress() -> Setup {
    Setup::of(&format!("disk operations=0 report=100 size=2097152 overlap=1 depth=32 seed={}", seed()))
}

/// Starts that guest on the volume `v`, with a backup.
fn pair_on(store: &Store) -> Chain {
    let guest = Setup { relay: false, arbiter: Some(store.arbiter.clone()), ..stress() };
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
    let mut chain = Chain::start_on("chain://v".into(), files, None, Disks::Shared, &guest, "");
    chain.joins(None, "");
    chain.goes_on(200);
    chain
}

fn kill_nodes(store: &mut Store) {
    store.nodes.iter().for_each(|node| node.process.signal(Signal::SIGKILL));
    store.nodes.iter_mut().for_each(|node| node.process.kill());
}

fn restart_nodes(store: &mut Store) {
    store.nodes.iter_mut().for_each(|node| node.process.restart().unwrap());
}

/// Calls `lose_all` again and again, and lets the guest with this disk work in between.
fn restores(store: &mut Store, disk: &str, lose_all: impl Fn(&mut Store, &mut Logged)) {
    let mut vm = Logged::start(store, Setup { options: words(&format!("--disk {disk}")), ..stress() }, "");
    let console = vm.console();
    let mut goal = 200;
    for left in (0..=kills(2)).rev() {
        console.sees("the stress test goes on", |seen| {
            let text = seen.text();
            assert!(!text.contains("WRONG") && seen.ended.is_none(), "{text}");
            text.lines().filter_map(operations).max().filter(|done| *done >= goal).map(|done| goal = done + 400)
        });
        if left > 0 {
            lose_all(store, &mut vm);
        }
    }
}

#[test]
fn a_guest_waits_for_its_nodes_and_can_be_switched_and_stopped_meanwhile() {
    let (_turn, mut store) = nodes::start(None, "16M");
    let mut chain = pair_on(&store);
    kill_nodes(&mut store);
    restart_nodes(&mut store);
    chain.goes_on(400);

    kill_nodes(&mut store);
    let trouble = reports(&chain.live.side, "what its disk waits for", |status| status.disk.as_ref()?.trouble.clone());
    assert!(trouble.contains("waiting for chain://v"), "{trouble}");
    chain.switches();
    chain.kills_live();
    restart_nodes(&mut store);
    chain.goes_on(400);

    kill_nodes(&mut store);
    chain.stops();
}

#[test]
fn a_vm_that_is_lost_together_with_all_nodes_finds_what_it_wrote() {
    let (_turn, mut store) = nodes::start(None, "16M");
    restores(&mut store, "chain://v", |store, vm| {
        vm.hosts.iter().for_each(|(_, host)| host.signal(Signal::SIGKILL));
        kill_nodes(store);
        restart_nodes(store);
        vm.loses_all(0);
    });
}

#[test]
fn a_vm_that_is_lost_together_with_the_cache_of_its_image_finds_what_it_wrote() {
    let (_turn, mut store) = nodes::start(None, "16M");
    let file = store.files.path().join("disk.img");
    image(&file);
    let disk = format!("{},cache=writeback,faults=seed:1+volatile", file.display());
    restores(&mut store, &disk, |_, vm| vm.loses_all(0));
}

#[test]
fn a_guest_that_the_nodes_have_forgotten_keeps_its_disk() {
    let (_turn, store) = nodes::start(None, "16M");
    let mut chain = pair_on(&store);
    chain.live.operates(&["pause"]);
    let register = lockstep::arbiter::catalogue::open(&store.arbiter.parse().unwrap()).unwrap();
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
    chain.live.operates(&["resume"]);
    chain.goes_on(400);
}
