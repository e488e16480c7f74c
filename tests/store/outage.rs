//! Tests that a guest outlives every cache below its disk: no completed write is lost, and no request fails, when all
//! storage nodes restart or all its hosts are lost.

use std::path::{Path, PathBuf};
use std::process::Command;

use lockstep::testbed::pair::words;
use lockstep::testbed::process::{program, run};
use lockstep::testbed::store::Store;
use lockstep_store::catalogue::Known;
use lockstep_store::chain::clients::MAX_CLIENTS;
use lockstep_store::client::ChainVolume;
use nix::sys::signal::Signal;

use crate::common::console::reports;
use crate::common::pair::Setup;
use crate::common::seed;
use crate::logged::Logged;
use crate::nodes;
use crate::successive_hosts::{Chain, Disks};

/// A little more than the eighth of its memory that a guest keeps dirty.
const FILE_MIB: usize = 36;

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

/// Lets a program write to `disk` without a flush, calls `lose_all`, and lets the restored program flush. Returns when
/// the VM has ended.
fn flushes_after_a_restore(store: &mut Store, disk: &str, lose_all: impl Fn(&mut Store, &mut Logged)) {
    let script = format!(
        "b=/bin/busybox; $b yes | $b head -c 1048576 >/tmp/part
        for i in $($b seq {FILE_MIB}); do $b cat /tmp/part; done >/data/file; echo written; read line; $b sync"
    );
    let files = store.files.path().display().to_string();
    run(&format!("install -D /bin/busybox {files}/root/bin/busybox")).unwrap();
    run(&format!("{} image make {files}/root.img {files}/root", program().display())).unwrap();
    let program =
        Setup::program(format!("{files}/root.img"), ["/bin/busybox", "sh", "-c", &script].map(String::from).into());
    let mut vm =
        Logged::start(store, Setup { memory_mib: 272, options: words(&format!("--disk {disk}")), ..program }, "");
    let console = vm.console();
    console.shows("written");
    lose_all(store, &mut vm);
    console.type_bytes(b"\n");
    vm.hosts.pop_front().expect("the restored VM").1.succeeds().unwrap();
}

/// An image with an empty file system.
fn file_system(store: &Store) -> PathBuf {
    let file = store.files.path().join("disk.img");
    run(&format!("/usr/sbin/mke2fs -q -t ext4 {} 64M", file.display())).unwrap();
    file
}

/// Checks the file that the program has flushed.
fn has_the_file(image: &Path) {
    let found = Command::new("/usr/sbin/debugfs").args(["-R", "cat /file"]).arg(image).output().unwrap().stdout;
    assert!(found == b"y\n".repeat(FILE_MIB << 19), "its {} bytes are not those that were written", found.len());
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
    let (_turn, mut store) = nodes::start(None, "64M");
    let (file, nbd) = (file_system(&store), store.nbd(0));
    run(&format!("qemu-img convert -n --target-is-zero -f raw -O raw {} {nbd}", file.display())).unwrap();
    flushes_after_a_restore(&mut store, "chain://v", |store, vm| {
        vm.hosts.iter().for_each(|(_, host)| host.signal(Signal::SIGKILL));
        kill_nodes(store);
        restart_nodes(store);
        vm.loses_all(0);
    });
    run(&format!("qemu-img convert -f raw -O raw {nbd} {}", file.display())).unwrap();
    has_the_file(&file);
}

#[test]
fn a_vm_that_is_lost_together_with_the_cache_of_its_image_finds_what_it_wrote() {
    let (_turn, mut store) = nodes::start(None, "16M");
    let file = file_system(&store);
    let disk = format!("{},cache=writeback,faults=seed:1+volatile", file.display());
    flushes_after_a_restore(&mut store, &disk, |_, vm| vm.loses_all(0));
    has_the_file(&file);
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
