//! Tests volumes on three nodes with real disks and connections: they survive the loss of nodes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lockstep_store::catalogue::{Catalogue, Known, Owner};
use lockstep_store::chain::clients::MAX_CLIENTS;
use lockstep_store::chain::message::{Refusal, Reply, Request, Wish};
use lockstep_store::chain::storage::Change;
use lockstep_store::client::{ChainVolume, LocalNode};
use lockstep_store::daemon::export;
use lockstep_store::volume::Volume;
use lockstep_store::wire::{self, Answer, Answered, Caller, FORMAT, Hello, MAX_DATA};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::store::{Store, until};

/// How many nodes have the whole volume.
pub fn complete(catalogue: &Catalogue) -> usize {
    catalogue.volumes["v"].chain.members.iter().filter(|member| member.complete).count()
}

fn block(number: u64) -> Bytes {
    number.to_le_bytes().repeat(512).into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_volume_survives_the_loss_of_any_node_and_a_wiped_one_gets_a_new_copy() {
    let mut store = tokio::task::spawn_blocking(Store::start).await.unwrap();
    let known = store.known().await;
    until(&known, "three nodes", |catalogue| catalogue.nodes.len() == 3).await;
    // No copy would end if it compared each block.
    known.change(|new| new.catalogue.create("v", 1 << 40, &[1, 2, 3])).await.unwrap();
    let number = known.newest().catalogue.volumes["v"].number;
    let volume = Arc::new(ChainVolume::open(known.clone(), number, None).await.unwrap());
    volume.write(0, block(1), true).await.unwrap();
    until(&known, "a whole chain", |catalogue| complete(catalogue) == 3).await;
    for (round, victim) in [0, 1, 2].into_iter().enumerate() {
        let at = 4096 * (round as u64 + 1);
        volume.write(at, block(at), false).await.unwrap();
        let mut node = store.nodes.remove(victim);
        let (id, arbiter) = (node.id, store.arbiter.clone());
        let node = tokio::task::spawn_blocking(move || {
            node.kill();
            node
        });
        let mut node = node.await.unwrap();
        // Written while the node is missed, and after that.
        volume.write(at + (64 << 10), block(at + 1), false).await.unwrap();
        volume.flush().await.unwrap();
        assert_eq!(volume.read(at, 4096).await.unwrap(), block(at));
        let is_gone = |catalogue: &Catalogue| catalogue.volumes["v"].chain.member(id.into()).is_none();
        until(&known, "the node is removed", is_gone).await;
        if round == 1 {
            node.data = TempDir::new().unwrap();
        }
        node.start(arbiter);
        store.nodes.insert(victim, node);
        until(&known, "the node is back", |catalogue| complete(catalogue) == 3).await;
        for written in (1..=round as u64 + 1).map(|round| 4096 * round) {
            assert_eq!(volume.read(written, 4096).await.unwrap(), block(written));
            assert_eq!(volume.read(written + (64 << 10), 4096).await.unwrap(), block(written + 1));
        }
    }
    // A newer generation takes the volume away from the old one.
    let newer = ChainVolume::open(known.clone(), number, Some(2)).await.unwrap();
    let error = volume.write(0, block(9), false).await.unwrap_err();
    assert!(error.to_string().contains("generation 2"), "{error}");
    assert_eq!(newer.read(0, 4096).await.unwrap(), block(1));
    known.change(|new| new.catalogue.delete("v")).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    tokio::task::spawn_blocking(move || drop(store)).await.unwrap();
}

fn read_block(file: &File, at: u64) -> Vec<u8> {
    let mut content = vec![0; 4096];
    file.read_exact_at(&mut content, at).unwrap();
    content
}

/// The file in which a node keeps this block, and the position there.
fn find(data: &Path, content: &[u8]) -> (File, u64) {
    let file = File::options().read(true).write(true).open(data.join("blocks")).unwrap();
    let at = (0..).step_by(4096).find(|at| read_block(&file, *at) == content).unwrap();
    (file, at)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_flipped_bit_on_one_disk_is_repaired_from_another_node() {
    let store = tokio::task::spawn_blocking(Store::start).await.unwrap();
    let known = store.known().await;
    until(&known, "three nodes", |catalogue| catalogue.nodes.len() == 3).await;
    known.change(|new| new.catalogue.create("v", 1 << 20, &[1, 2, 3])).await.unwrap();
    let number = known.newest().catalogue.volumes["v"].number;
    let volume = ChainVolume::open(known.clone(), number, None).await.unwrap();
    until(&known, "a whole chain", |catalogue| complete(catalogue) == 3).await;
    for number in 1..=3 {
        volume.write(4096 * number, block(number), true).await.unwrap();
    }
    // Each disk loses another block.
    for (node, number) in store.nodes.iter().zip(1..) {
        let (file, at) = find(node.data.path(), &block(number));
        file.write_all_at(&[block(number)[1234] ^ 8], at + 1234).unwrap();
        let repaired = async {
            while read_block(&file, at) != block(number) {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(Duration::from_secs(60), repaired).await.expect("the block gets repaired");
    }
    for number in 1..=3 {
        assert_eq!(volume.read(4096 * number, 4096).await.unwrap(), block(number));
    }
    // A client that waits for nodes without end must not wait for a block that all of them have lost.
    let guest = ChainVolume::open_without_timeout(known.clone(), number, None).await.unwrap();
    let (files, slots): (Vec<_>, Vec<_>) = store.nodes.iter().map(|node| find(node.data.path(), &block(1))).unzip();
    files.iter().zip(slots).for_each(|(file, at)| file.write_all_at(&block(9), at).unwrap());
    let error = timeout(Duration::from_secs(60), guest.read(4096, 4096)).await.expect("an answer").unwrap_err();
    assert!(error.to_string().contains("block 1 "), "{error}");
    assert_eq!(guest.read(8192, 4096).await.unwrap(), block(2));
    tokio::task::spawn_blocking(move || drop(store)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_nbd_client_cannot_write_to_the_disk_of_a_machine_that_its_node_does_not_know() {
    let store = tokio::task::spawn_blocking(Store::start).await.unwrap();
    let known = store.known().await;
    until(&known, "three nodes", |catalogue| catalogue.nodes.len() == 3).await;
    known.change(|new| new.catalogue.create("v", 1 << 20, &[1, 2, 3])).await.unwrap();
    let number = known.newest().catalogue.volumes["v"].number;
    // As a node has it that cannot reach the arbiter.
    let old = Known::read(store.arbiter.clone()).await.unwrap();
    let exports = watch::Sender::default();
    // It has no part of the volume itself.
    let local = LocalNode { node: 4, ask: Arc::new(|_, _, _| ()) };
    export::renew(&exports, &local, &old, &old.newest());
    let export = exports.borrow()["v"].clone();
    export.write(0, block(1), false).await.unwrap();
    assert_eq!(export.read(0, 4096).await.unwrap(), block(1));
    let take = known.change(|new| {
        let owner = Owner { number: 1, is_live: true, metadata: serde_json::Value::Null };
        new.catalogue.volume_mut("v")?.owner = Some(owner);
        Ok(())
    });
    take.await.unwrap();
    let machine = ChainVolume::open(known.clone(), number, Some(1)).await.unwrap();
    machine.write(0, block(2), false).await.unwrap();
    assert_eq!(export.read(0, 4096).await.unwrap(), block(2), "the client for reads has the generation before");
    for _ in 0..3 {
        assert!(!export.read_only());
        let error = export.write(0, block(3), false).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{error}");
        assert_eq!(export.read(0, 4096).await.unwrap(), block(2));
    }
    old.renew().await.unwrap();
    assert!(export.read_only());
    known.change(|new| new.catalogue.release("v")).await.unwrap();
    old.renew().await.unwrap();
    export.write(0, block(4), false).await.unwrap();
    let error = machine.write(0, block(5), false).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{error}");
    tokio::task::spawn_blocking(move || drop(store)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_first_write_and_flush_by_nbd_succeed_after_others_have_had_the_volume() {
    let store = tokio::task::spawn_blocking(Store::start).await.unwrap();
    let known = store.known().await;
    until(&known, "three nodes", |catalogue| catalogue.nodes.len() == 3).await;
    known.change(|new| new.catalogue.create("v", 1 << 20, &[1, 2, 3])).await.unwrap();
    let number = known.newest().catalogue.volumes["v"].number;
    let exports = watch::Sender::default();
    export::renew(&exports, &LocalNode { node: 4, ask: Arc::new(|_, _, _| ()) }, &known, &known.newest());
    let export = exports.borrow()["v"].clone();
    let machine_comes_and_goes = async |generation| {
        let enter = known.change(move |new| {
            let owner = Owner { number: generation, is_live: false, metadata: serde_json::Value::Null };
            new.catalogue.volume_mut("v")?.owner = Some(owner);
            Ok(())
        });
        enter.await.unwrap();
        ChainVolume::open(known.clone(), number, Some(generation)).await.unwrap();
    };
    export.write(0, block(1), false).await.unwrap();
    machine_comes_and_goes(1).await;
    export.write(0, block(2), false).await.unwrap();
    machine_comes_and_goes(2).await;
    export.flush().await.unwrap();
    assert_eq!(export.read(0, 4096).await.unwrap(), block(2));
    export.write(0, block(3), true).await.unwrap();
    // So many other clients claim the volume that the chain forgets those of the export.
    until(&known, "a whole chain", |catalogue| complete(catalogue) == 3).await;
    let mut claimed = 0;
    while claimed < MAX_CLIENTS {
        let newest = known.newest();
        let chain = &newest.catalogue.volumes["v"].chain;
        let mut stream = TcpStream::connect(&newest.catalogue.nodes[&chain.head().unwrap()].address).await.unwrap();
        let mut frames = Vec::new();
        wire::put(&mut frames, &Hello { format: FORMAT, caller: Caller::Client { volume: number } });
        for client in 0..MAX_CLIENTS as u64 {
            let wish = Wish::Change { change: Change::Claim, stable: false };
            wire::put(&mut frames, &Request { client, epoch: chain.epoch, generation: 2, id: 1, answered: 0, wish });
        }
        stream.write_all(&frames).await.unwrap();
        // The head refuses them while it does not know this chain yet.
        claimed = 0;
        for _ in 0..MAX_CLIENTS {
            if wire::read::<Answer>(&mut stream).await.unwrap().0.result == Answered::Reply(Reply::Done) {
                claimed += 1;
            }
        }
    }
    export.write(0, block(4), false).await.unwrap();
    assert_eq!(export.read(0, 4096).await.unwrap(), block(4));
    tokio::task::spawn_blocking(move || drop(store)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_write_that_is_too_long_for_the_chain_is_refused() {
    let store = tokio::task::spawn_blocking(Store::start).await.unwrap();
    let known = store.known().await;
    until(&known, "a node", |catalogue| catalogue.nodes.contains_key(&1)).await;
    let mut stream = TcpStream::connect(&known.newest().catalogue.nodes[&1].address).await.unwrap();
    let mut frames = Vec::new();
    wire::put(&mut frames, &Hello { format: FORMAT, caller: Caller::Client { volume: 1 } });
    let change = Change::Write { at: 0, data: vec![1; MAX_DATA as usize + 1].into() };
    let wish = Wish::Change { change, stable: false };
    wire::put(&mut frames, &Request { client: 1, epoch: 1, generation: 0, id: 1, answered: 0, wish });
    stream.write_all(&frames).await.unwrap();
    let (answer, _) = wire::read::<Answer>(&mut stream).await.unwrap();
    assert_eq!(answer, Answer { id: 1, result: Answered::Reply(Reply::Refused(Refusal::TooLong)) });
    tokio::task::spawn_blocking(move || drop(store)).await.unwrap();
}
