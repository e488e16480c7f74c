//! Tests nodes with real disks of which one is restored from an earlier image.

use std::time::Duration;

use lockstep_store::catalogue::Known;
use lockstep_store::chain::lineage::{Choice, Doubt, Lineage, LogMark};
use lockstep_store::chain::storage::Version;
use lockstep_store::client::ChainVolume;
use lockstep_store::link;
use lockstep_store::volume::Volume;
use lockstep_store::wire::CopyState;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use super::damage::with_volume;
use super::store::{Store, node_mark, until};
use super::volumes::complete;

const PAUSE: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(60);

fn number(known: &Known) -> u64 {
    known.newest().catalogue.volumes["v"].number
}

async fn write(known: &Known, fill: u8) {
    let volume = ChainVolume::open(known.clone(), number(known), None).await.unwrap();
    volume.write(0, vec![fill; 4096].into(), true).await.unwrap();
}

async fn read(known: &Known) -> u8 {
    ChainVolume::open(known.clone(), number(known), None).await.unwrap().read(0, 1).await.unwrap()[0]
}

/// Waits until the copy on a node is as wanted.
async fn copy_on(known: &Known, node: u64, is_so: impl Fn(&CopyState) -> bool) -> CopyState {
    let found = async {
        loop {
            let copies = link::copies(&known.newest().catalogue.nodes[&node]).await;
            match copies.and_then(|(_, mut copies)| copies.remove(&number(known))).filter(&is_so) {
                Some(copy) => return copy,
                None => sleep(PAUSE).await,
            }
        }
    };
    timeout(PATIENCE, found).await.unwrap()
}

/// Takes an image of node 2, and waits until it is in the chain again.
fn take_image(runtime: &Runtime, store: &mut Store, known: &Known) -> TempDir {
    let before = known.newest().catalogue.volumes["v"].chain.member(2);
    store.nodes[1].kill();
    let image = store.nodes[1].image();
    store.nodes[1].start(store.arbiter.clone());
    runtime.block_on(until(known, "node 2 is back", |catalogue| {
        complete(catalogue) == 2 && catalogue.volumes["v"].chain.member(2) != before
    }));
    image
}

/// Both nodes die, and node 2 starts with the image. The arbiter may have lost its marks too.
fn restore(store: &mut Store, image: TempDir, keeps_marks: bool) {
    store.nodes[..2].iter_mut().for_each(|node| node.kill());
    if !keeps_marks {
        store.arbiter.forget_marks();
    }
    store.nodes[1].data = image;
    store.nodes[1].start(store.arbiter.clone());
}

#[test]
fn a_volume_does_not_start_from_a_copy_that_is_older_than_its_mark() {
    let runtime = Runtime::new().unwrap();
    let (mut store, known) = with_volume(&runtime, &[1, 2]);
    let image = take_image(&runtime, &mut store, &known);
    runtime.block_on(async {
        let epoch = known.newest().catalogue.volumes["v"].chain.epoch;
        while known.mark(number(&known)).await.unwrap() < (Version { epoch, number: 0 }) {
            write(&known, 8).await;
            sleep(PAUSE).await;
        }
    });
    restore(&mut store, image, true);
    runtime.block_on(copy_on(&known, 2, |copy| matches!(copy.doubt, Some(Doubt::Outdated(1..)))));
    store.nodes[0].start(store.arbiter.clone());
    assert_eq!(runtime.block_on(read(&known)), 8);
}

#[test]
fn a_volume_does_not_start_from_a_disk_that_has_gone_back_although_it_reaches_the_mark() {
    let runtime = Runtime::new().unwrap();
    let (mut store, known) = with_volume(&runtime, &[1, 2]);
    let image = take_image(&runtime, &mut store, &known);
    runtime.block_on(async {
        while node_mark(&known, 2).await.number < 2 {
            sleep(PAUSE).await;
        }
        write(&known, 8).await;
    });
    restore(&mut store, image, true);
    let waits = || runtime.block_on(copy_on(&known, 2, |copy| matches!(copy.doubt, Some(Doubt::Outdated(_)))));
    waits();
    // Its new mark hides the image from the next start.
    store.nodes[1].kill();
    store.nodes[1].start(store.arbiter.clone());
    waits();
    store.nodes[0].start(store.arbiter.clone());
    assert_eq!(runtime.block_on(read(&known)), 8);
    runtime.block_on(until(&known, "node 2 has caught up", |catalogue| complete(catalogue) == 2));
}

#[test]
fn each_copy_of_a_volume_keeps_the_mark_of_the_log_on_which_it_depends() {
    let runtime = Runtime::new().unwrap();
    let (mut store, known) = with_volume(&runtime, &[1, 2]);
    let open = || ChainVolume::open(known.clone(), number(&known), None);
    runtime.block_on(async {
        let volume = open().await.unwrap();
        assert_eq!(volume.log_mark().await.unwrap(), None);
        for (log, entries) in [(5, 900), (6, 30), (6, 40)] {
            volume.set_log_mark(LogMark::new(log, entries));
            volume.write(0, vec![8; 4096].into(), true).await.unwrap();
        }
    });
    store.nodes[..2].iter_mut().for_each(|node| node.kill());
    store.nodes[1].start(store.arbiter.clone());
    let mark = runtime.block_on(async { open().await.unwrap().log_mark().await }).unwrap().unwrap();
    assert_eq!([5, 6].map(|log| mark.entries_of(log)), [0, 40]);
}

#[test]
fn a_copy_with_flushed_writes_that_the_chain_lacks_is_kept_and_can_be_chosen() {
    let runtime = Runtime::new().unwrap();
    let (mut store, known) = with_volume(&runtime, &[1, 2]);
    let image = take_image(&runtime, &mut store, &known);
    runtime.block_on(async {
        write(&known, 8).await;
        // The note of that flush is written within two seconds.
        sleep(Duration::from_secs(3)).await;
    });
    restore(&mut store, image, false);
    assert_eq!(runtime.block_on(read(&known)), 7);
    runtime.block_on(write(&known, 9));

    store.nodes[0].start(store.arbiter.clone());
    runtime.block_on(async {
        let kept = copy_on(&known, 1, |copy| matches!(copy.doubt, Some(Doubt::Diverged { .. }))).await;
        let Lineage { is_whole, blocks, .. } = kept.lineage.unwrap();
        assert!(is_whole);
        let choice = Choice { epoch: known.newest().catalogue.volumes["v"].chain.epoch + 1, overruled: [2].into() };
        known.change(move |new| new.catalogue.choose_copy("v", (1, blocks, 0), choice.clone())).await.unwrap();
        until(&known, "node 2 has the chosen copy", |catalogue| complete(catalogue) == 2).await;
    });
    store.nodes[0].kill();
    assert_eq!(runtime.block_on(read(&known)), 8);
}
