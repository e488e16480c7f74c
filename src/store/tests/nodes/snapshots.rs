//! Tests that a snapshot is the volume of one moment, whichever node serves it. `qemu-img` reads it.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lockstep_store::catalogue::{Catalogue, Known};
use lockstep_store::chain::config::NodeId;
use lockstep_store::client::ChainVolume;
use lockstep_store::link;
use lockstep_store::volume::Volume;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::time::sleep;

use super::store::{Store, until};
use super::volumes::complete;

const BLOCK: usize = 4096;
const BLOCKS: u64 = 256;

/// The block to which a number is written.
fn block_of(number: u64) -> u64 {
    (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % BLOCKS
}

/// Writes one number after the other until nobody wants to know the last one that was acknowledged.
async fn write_numbers(volume: ChainVolume, acknowledged: watch::Sender<u64>) {
    for number in 1_u64.. {
        let data = number.to_le_bytes().repeat(BLOCK / 8);
        volume.write(block_of(number) * BLOCK as u64, data.into(), false).await.unwrap();
        if acknowledged.send(number).is_err() {
            return;
        }
    }
}

/// Checks that a copy has all numbers up to some one, which is not below `least`, and none after it.
#[track_caller]
fn check(copy: &Path, least: u64) {
    let number = |block: &[u8]| {
        assert!(block.chunks(8).all(|word| word == &block[..8]), "a block is torn");
        u64::from_le_bytes(*block.first_chunk().unwrap())
    };
    let found: Vec<u64> = std::fs::read(copy).unwrap().chunks(BLOCK).map(number).collect();
    let newest = found.iter().copied().max().unwrap();
    assert!(newest >= least, "{newest} is the newest number, and {least} was acknowledged before");
    let mut expected = vec![0; BLOCKS as usize];
    (1..=newest).for_each(|number| expected[block_of(number) as usize] = number);
    assert_eq!(found, expected, "not the volume of one moment");
}

#[track_caller]
fn qemu_img(arguments: &[&str]) {
    let output = Command::new("qemu-img").args(arguments).output().expect("there is `qemu-img`");
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {said}");
}

/// Makes a snapshot, and waits until this node serves it. Returns its address.
pub async fn snapshot(known: &Known, name: &str, node: NodeId) -> String {
    let number = known.newest().catalogue.volumes["v"].number;
    ChainVolume::open(known.clone(), number, None).await.unwrap().snapshot(name).await.unwrap();
    until(known, name, |catalogue| catalogue.volumes["v"].snapshots.0.contains_key(name)).await;
    let address = Some(known.newest().catalogue.nodes[&node].address.clone());
    while link::state(address.clone()).await.unwrap().catalogue < known.newest().number {
        sleep(Duration::from_millis(50)).await;
    }
    uri(known, name, node)
}

fn uri(known: &Known, name: &str, node: NodeId) -> String {
    format!("nbd://{}/v@{name}", known.newest().catalogue.nodes[&node].nbd)
}

#[test]
fn a_snapshot_is_the_volume_of_one_moment_also_on_a_node_that_joins_later() {
    let runtime = Runtime::new().unwrap();
    let mut store = Store::start();
    let known = runtime.block_on(store.known());
    let wait = |what: &str, is_so: fn(&Catalogue) -> bool| runtime.block_on(until(&known, what, is_so));
    wait("three nodes", |catalogue| catalogue.nodes.len() == 3);
    runtime.block_on(known.change(|new| new.catalogue.create("v", BLOCKS * BLOCK as u64, &[1, 2, 3]))).unwrap();
    wait("a whole chain", |catalogue| complete(catalogue) == 3);
    let number = known.newest().catalogue.volumes["v"].number;
    let volume = runtime.block_on(ChainVolume::open(known.clone(), number, None)).unwrap();
    let (written, mut acknowledged) = watch::channel(0);
    let writing = runtime.spawn(write_numbers(volume, written));
    runtime.block_on(acknowledged.wait_for(|number| *number > 100)).unwrap();

    let files = TempDir::new().unwrap();
    let [monday, tuesday] = ["monday", "tuesday"].map(|name| files.path().join(name));
    let [monday, tuesday] = [&monday, &tuesday].map(|path| path.to_str().unwrap());
    let head = known.newest().catalogue.volumes["v"].chain.head().unwrap();
    let others = [head % 3 + 1, (head + 1) % 3 + 1];
    let least = *acknowledged.borrow();
    let served = runtime.block_on(snapshot(&known, "monday", others[0]));
    qemu_img(&["convert", "-f", "raw", "-O", "raw", &served, monday]);
    check(Path::new(monday), least);

    // The head dies, and gets a new disk. The next snapshot is made while it joins again.
    let lost = &mut store.nodes[head as usize - 1];
    lost.kill();
    qemu_img(&["compare", "-f", "raw", "-F", "raw", monday, &uri(&known, "monday", others[1])]);
    wait("the head is removed", |catalogue| catalogue.volumes["v"].chain.members.len() == 2);
    lost.data = TempDir::new().unwrap();
    lost.start(store.arbiter.clone());
    let least = *acknowledged.borrow();
    let served = runtime.block_on(snapshot(&known, "tuesday", others[1]));
    qemu_img(&["convert", "-f", "raw", "-O", "raw", &served, tuesday]);
    check(Path::new(tuesday), least);
    wait("the node is back", |catalogue| complete(catalogue) == 3);
    drop(acknowledged);
    runtime.block_on(writing).unwrap();

    // Only the node with the new disk is left.
    others.iter().for_each(|node| store.nodes[*node as usize - 1].kill());
    wait("one node is left", |catalogue| catalogue.volumes["v"].chain.members.len() == 1);
    for (name, copy) in [("monday", monday), ("tuesday", tuesday)] {
        qemu_img(&["compare", "-f", "raw", "-F", "raw", copy, &uri(&known, name, head)]);
    }
}
