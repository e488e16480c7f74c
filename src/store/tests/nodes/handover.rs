//! Tests that a chain moves its head to the host of its writer.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_store::client::ChainVolume;
use lockstep_store::volume::Volume;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::store::{Store, until};
use super::volumes::complete;

const PIECE_BYTES: u64 = 256 << 10;
const STREAMS: u64 = 4;
const PIECES: u64 = 160;

fn piece(number: u64) -> Bytes {
    (number + 1).to_le_bytes().repeat(PIECE_BYTES as usize / 8).into()
}

#[test]
fn a_chain_comes_to_begin_at_its_writer_and_keeps_every_copy() {
    // Every client has the first address of loopback.
    let store = Store::start_on(["127.0.0.2", "127.0.0.1", "127.0.0.3"]);
    Runtime::new().unwrap().block_on(async {
        let known = store.known().await;
        until(&known, "three nodes", |catalogue| catalogue.nodes.len() == 3).await;
        known.change(|new| new.catalogue.create("v", 1 << 30, &[1])).await.unwrap();
        until(&known, "a head", |catalogue| complete(catalogue) == 1).await;
        known.change(|new| new.catalogue.volume_mut("v").map(|volume| volume.nodes = vec![1, 2, 3])).await.unwrap();
        until(&known, "a whole chain", |catalogue| complete(catalogue) == 3).await;
        let before = known.newest().catalogue.volumes["v"].clone();
        let volume = Arc::new(ChainVolume::open(known.clone(), before.number, None).await.unwrap());

        let write = async move |volume: Arc<ChainVolume>, first| {
            for number in (first..PIECES).step_by(STREAMS as usize) {
                volume.write(number * PIECE_BYTES, piece(number), number % 7 == 0).await.unwrap();
            }
        };
        JoinSet::from_iter((0..STREAMS).map(|first| write(volume.clone(), first))).join_all().await;
        until(&known, "node 2 is the head", |catalogue| catalogue.volumes["v"].chain.head() == Some(2)).await;
        volume.flush().await.unwrap();
        for number in 0..PIECES {
            assert!(volume.read(number * PIECE_BYTES, PIECE_BYTES as u32).await.unwrap() == piece(number), "{number}");
        }
        known.renew().await.unwrap();
        let after = known.newest().catalogue.volumes["v"].chain.clone();
        assert!(
            before.chain.members.iter().all(|member| after.members.contains(member)),
            "{} to {after}",
            before.chain
        );
    });
}
