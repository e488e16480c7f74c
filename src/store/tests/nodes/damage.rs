//! Tests that a node with a damaged file is rebuilt from the others, but only if they have its volumes.

use std::fs::{self, File};
use std::path::Path;

use lockstep_store::catalogue::Known;
use lockstep_store::client::ChainVolume;
use lockstep_store::volume::Volume;
use tokio::runtime::Runtime;

use super::store::{Store, run_node, until};
use super::volumes::complete;

const DATA: [u8; 4096] = [7; _];

async fn open(known: &Known) -> ChainVolume {
    ChainVolume::open(known.clone(), known.newest().catalogue.volumes["v"].number, None).await.unwrap()
}

/// Three nodes, of which these have the volume `v` with [`DATA`].
pub fn with_volume(runtime: &Runtime, nodes: &'static [u64]) -> (Store, Known) {
    let store = Store::start();
    let known = runtime.block_on(store.known());
    runtime.block_on(async {
        until(&known, "three nodes", |catalogue| catalogue.nodes.len() == 3).await;
        known.change(|new| new.catalogue.create("v", 1 << 20, nodes)).await.unwrap();
        until(&known, "a whole chain", |catalogue| complete(catalogue) == nodes.len()).await;
        open(&known).await.write(0, DATA.to_vec().into(), true).await.unwrap();
    });
    (store, known)
}

fn truncate(path: &Path, length: u64) {
    File::options().write(true).open(path).unwrap().set_len(length).unwrap();
}

#[test]
fn each_node_in_turn_loses_another_file_and_the_volume_keeps_its_data() {
    let runtime = Runtime::new().unwrap();
    let (mut store, known) = with_volume(&runtime, &[1, 2, 3]);
    for (node, (file, length)) in
        store.nodes.iter_mut().zip([("index.redb", 5000), ("blocks", 8192), ("logs/identity", 3)])
    {
        let (id, before) = (node.id.into(), known.newest());
        node.kill();
        truncate(&node.data.path().join(file), length);
        node.start_at(before.catalogue.nodes[&id].address.clone(), store.arbiter.clone());
        runtime.block_on(until(&known, file, |catalogue| {
            let member = catalogue.volumes["v"].chain.member(id);
            complete(catalogue) == 3 && member != before.catalogue.volumes["v"].chain.member(id)
        }));
        assert!(node.data.path().join("damaged/index.redb").exists());
    }
    assert_eq!(runtime.block_on(async { open(&known).await.read(0, 4096).await }).unwrap(), DATA[..]);
}

#[test]
fn the_last_copy_stays_as_it_is_and_the_error_names_the_file_and_a_remedy_that_works() {
    let runtime = Runtime::new().unwrap();
    let (mut store, known) = with_volume(&runtime, &[1]);
    let (node, process) = (&mut store.nodes[0], known.newest().catalogue.nodes[&1].process);
    node.kill();
    let [index, blocks] = ["index.redb", "blocks"].map(|name| node.data.path().join(name));
    truncate(&index, 5000);
    let before = fs::read(&blocks).unwrap();
    let ended = runtime.block_on(run_node(1, node.data.path().into(), "127.0.0.1:0", store.arbiter.clone()));
    let error = format!("{:#}", anyhow::Error::from(ended.unwrap_err()));
    assert!(error.contains(&format!("{} is damaged", index.display())), "{error}");
    assert!(error.contains("`lockstep volume delete --force v`"), "{error}");
    assert!(fs::read(&blocks).unwrap() == before);
    runtime.block_on(known.change(|new| new.catalogue.delete("v"))).unwrap();
    node.start(store.arbiter.clone());
    runtime.block_on(until(&known, "the node starts", |catalogue| catalogue.nodes[&1].process != process));
}
