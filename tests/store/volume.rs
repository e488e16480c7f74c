//! Tests that a volume keeps what was written to it: NBD clients read it back from any node, and nothing acknowledged
//! is lost when nodes are killed under load.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use lockstep_arbiter::catalogue;
use lockstep_store::catalogue::Known;
use lockstep_store::client::ChainVolume;
use lockstep_store::volume::Volume;
use lockstep_testbed::process::run;
use lockstep_testbed::store::Node;
use nix::sys::signal::Signal;
use support::{Random, count_from, eventually, seed};

use crate::nodes::start;

const BLOCK: u64 = 4096;

/// Writes a file of random bytes, with a hole in its middle.
fn random_file(path: &Path, size: u64) {
    let mut random = Random::new(seed());
    let mut file = std::fs::File::create(path).expect("a file");
    for at in (0..size).step_by(1 << 20) {
        let letter = random.below(256) as u8;
        let is_hole = (size / 4..size / 2).contains(&at);
        let bytes: Vec<u8> =
            (0..1 << 20_u32).map(|index: u32| if is_hole { 0 } else { letter ^ (index >> 7) as u8 }).collect();
        file.write_all(&bytes).expect("space");
    }
}

/// Runs a command of `qemu-io`. `None`: it fails.
fn qemu_io(command: &str, uri: &str) -> Option<()> {
    let output = Command::new("qemu-io").args(["-f", "raw", "-c", command, uri]).output().expect("there is `qemu-io`");
    (output.status.success() && !String::from_utf8_lossy(&output.stdout).contains("failed")).then_some(())
}

#[test]
fn what_qemu_img_writes_to_one_node_it_finds_on_the_others() {
    let mib = count_from("LOCKSTEP_VOLUME_MIB", 32);
    let mut store = start(None, &format!("{mib}M"));
    let file = store.files.path().join("image");
    random_file(&file, mib << 20);
    let file = file.display();
    run(&format!("qemu-img convert -n -f raw -O raw {file} {}", store.nbd(0))).unwrap();
    store.has_copies(3).unwrap();
    run(&format!("qemu-img compare -f raw -F raw {file} {}", store.nbd(1))).unwrap();
    store.nodes[0].process.kill();
    run(&format!("qemu-img compare -f raw -F raw {file} {}", store.nbd(2))).unwrap();
    assert!(store.volume("list").unwrap().contains("1,2,3"));
    // The volume grows while a node is away. That node gets what was written behind the old end.
    store.volume(&format!("resize v --size {}M", 2 * mib)).unwrap();
    eventually("the volume is larger", || qemu_io(&format!("write -P 7 {mib}M 4k"), &store.nbd(1)));
    store.nodes[0].process.restart().unwrap();
    store.has_copies(3).unwrap();
    [1, 2].iter().for_each(|node| store.nodes[*node].process.kill());
    store.has_copies(1).unwrap();
    qemu_io(&format!("read -P 7 {mib}M 4k"), &store.nbd(0)).expect("what was written");
    store.volume("delete v").unwrap();
    assert!(!store.volume("list --json").unwrap().contains("\"v\""));
}

#[test]
fn of_two_processes_with_the_same_number_only_the_newer_one_stays() {
    let mut store = start(None, "1M");
    store.has_copies(3).unwrap();
    let newer = Node::start(1, store.files.path().join("newer"), &store.arbiter).unwrap();
    assert!(!store.nodes[0].process.ends().unwrap().success());
    store.nodes[0].process.hears("why", |line| line.contains("another process").then_some(())).unwrap();
    store.nodes[0] = newer;
    store.nodes[1].process.kill();
    store.has_copies(2).unwrap();
}

/// Writes numbers to blocks until it is stopped. Returns the last number that was acknowledged for each block, and the
/// last one that was written.
async fn write_numbers(volume: Arc<ChainVolume>, stopped: Arc<AtomicBool>) -> BTreeMap<u64, (u64, u64)> {
    let mut numbers = BTreeMap::new();
    let mut random = Random::new(seed());
    let mut number = 0;
    while !stopped.load(SeqCst) {
        number += 1;
        let block = random.below(volume.size() / BLOCK);
        let entry: &mut (u64, u64) = numbers.entry(block).or_default();
        entry.1 = number;
        let data = number.to_le_bytes().repeat(BLOCK as usize / 8);
        if volume.write(block * BLOCK, data.into(), number.is_multiple_of(50)).await.is_ok() {
            entry.0 = number;
        }
    }
    numbers
}

#[test]
fn nothing_acknowledged_is_lost_when_nodes_are_killed_and_wiped_under_load() {
    let rounds = count_from("LOCKSTEP_NODE_KILLS", 3);
    let mut store = start(None, "16M");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let register = catalogue::open(&store.arbiter.parse().expect("a URI")).expect("the arbiter");
    let known = runtime.block_on(Known::read(register)).expect("the catalogue");
    runtime.spawn(known.clone().follow(Duration::from_millis(200)));
    let number = known.newest().catalogue.volume("v").expect("the volume").number;
    let open = || runtime.block_on(ChainVolume::open(known.clone(), number, None)).expect("the volume");
    let (volume, stopped) = (Arc::new(open()), Arc::new(AtomicBool::new(false)));
    store.has_copies(3).unwrap();
    let writing = runtime.spawn(write_numbers(volume, stopped.clone()));
    for round in 0..rounds as usize {
        let (first, second) = (round % 3, (round + 1) % 3);
        match round % 3 {
            // One node loses its disk too.
            0 => {
                store.nodes[first].process.kill();
                store.has_copies(2).unwrap();
                std::fs::remove_dir_all(&store.nodes[first].data).expect("the data of a dead node");
                store.nodes[first].process.restart().unwrap();
            }
            // Two at once.
            1 => {
                [first, second].iter().for_each(|node| store.nodes[*node].process.kill());
                store.has_copies(1).unwrap();
                [first, second].iter().for_each(|node| store.nodes[*node].process.restart().unwrap());
            }
            // One is stopped until the others have gone on without it.
            _ => {
                store.nodes[first].process.signal(Signal::SIGSTOP);
                store.has_copies(2).unwrap();
                store.nodes[first].process.signal(Signal::SIGCONT);
            }
        }
        store.has_copies(3).unwrap();
    }
    stopped.store(true, SeqCst);
    let numbers = runtime.block_on(writing).expect("the writer");
    assert!(numbers.values().filter(|(acknowledged, _)| *acknowledged > 0).count() > 10, "too few writes");
    // The whole chain has to know all of it, and so does the last node that was rebuilt.
    for survivors in [2, 1] {
        let volume = open();
        for (block, (acknowledged, last)) in &numbers {
            let data = runtime.block_on(volume.read(block * BLOCK, BLOCK as u32)).expect("the block");
            let found = u64::from_le_bytes(data[..8].try_into().expect("eight bytes"));
            assert!((*acknowledged..=*last).contains(&found), "block {block}: {found}, not {acknowledged}");
            assert!(data.chunks(8).all(|chunk| chunk == &data[..8]), "block {block} is torn");
        }
        if survivors > 1 {
            let others = (0..3).filter(|node| *node != (rounds as usize - 1) % 3);
            for (killed, victim) in others.enumerate() {
                store.nodes[victim].process.kill();
                store.has_copies(2 - killed).unwrap();
            }
        }
    }
}

/// A node that is killed during a flush keeps its ports and its directory until the flush returns.
#[test]
fn a_node_waits_until_its_predecessor_has_ended() {
    let mut store = start(None, "1M");
    store.has_copies(3).unwrap();
    store.nodes.iter_mut().for_each(|node| node.process.kill());
    let port = std::net::TcpListener::bind(format!("{}:7720", store.nodes[0].address)).unwrap();
    let lock = std::fs::File::open(store.nodes[1].data.join("blocks")).unwrap();
    lock.lock().unwrap();
    store.nodes.iter_mut().for_each(|node| node.process.restart().unwrap());
    for node in &store.nodes[..2] {
        node.process
            .hears("that it waits", |line| line.contains("waiting for the process that has").then_some(()))
            .unwrap();
    }
    drop((port, lock));
    for node in 0..3 {
        eventually("the node serves the volume", || run(&format!("qemu-img info -f raw {}", store.nbd(node))).ok());
    }
}
