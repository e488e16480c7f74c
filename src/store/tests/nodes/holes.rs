//! Tests that libnbd's and QEMU's tools find the holes of a volume and of its snapshots, on any node.

use std::ops::Range;
use std::process::Command;

use lockstep_store::client::ChainVolume;
use lockstep_store::volume::Volume;
use serde_json::Value;
use tokio::runtime::Runtime;

use super::snapshots::snapshot;
use super::store::{Store, until};
use super::volumes::complete;

const BLOCK: u64 = 4096;
const SIZE: u64 = 10 << 30;

/// The ranges that a tool lists as data. All others must be listed as zeros.
fn data(program: &str, arguments: &[&str]) -> Vec<Range<u64>> {
    let output = Command::new(program).args(arguments).output().expect("the tool is installed");
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    let (mut ranges, mut at) = (Vec::<Range<u64>>::new(), 0);
    for extent in serde_json::from_slice::<Vec<Value>>(&output.stdout).unwrap() {
        let end = at + extent["length"].as_u64().unwrap();
        match ranges.last_mut() {
            _ if extent["description"] == "hole,zero" || (extent["zero"] == true && extent["data"] == false) => {}
            Some(last) if last.end == at => last.end = end,
            Some(_) | None => ranges.push(at..end),
        }
        at = end;
    }
    assert_eq!(at, SIZE);
    ranges
}

#[track_caller]
fn has_data(uri: &str, expected: &[Range<u64>]) {
    assert_eq!(data("nbdinfo", &["--map", "--json", uri]), expected);
    assert_eq!(data("qemu-img", &["map", "--output=json", "-f", "raw", uri]), expected);
}

#[test]
fn what_was_never_written_or_is_cleared_is_a_hole() {
    let (runtime, store) = (Runtime::new().unwrap(), Store::start());
    let known = runtime.block_on(store.known());
    // More extents than one answer has, and one that crosses rows of the map.
    let scattered = (0..300).map(|number| (2 * number + 1) * BLOCK..(2 * number + 2) * BLOCK);
    let (long, last) = ((5 << 30) - BLOCK..(5 << 30) + 130 * BLOCK, SIZE - BLOCK..SIZE);
    let written: Vec<Range<u64>> = scattered.chain([long.clone(), last]).collect();
    let (volume, before) = runtime.block_on(async {
        until(&known, "three nodes", |catalogue| catalogue.nodes.len() == 3).await;
        known.change(|new| new.catalogue.create("v", SIZE, &[1, 2])).await.unwrap();
        until(&known, "a whole chain", |catalogue| complete(catalogue) == 2).await;
        let number = known.newest().catalogue.volumes["v"].number;
        let volume = ChainVolume::open(known.clone(), number, None).await.unwrap();
        for range in &written {
            volume.write(range.start, vec![1; (range.end - range.start) as usize].into(), false).await.unwrap();
        }
        // Node 3 has no copy.
        (volume, snapshot(&known, "before", 3).await)
    });
    runtime.block_on(volume.clear(0, long.start + BLOCK + 1, true, false)).unwrap();
    runtime.block_on(volume.write(SIZE - BLOCK - 1, vec![2].into(), false)).unwrap();
    has_data(&before, &written);
    for node in known.newest().catalogue.nodes.values() {
        has_data(&format!("nbd://{}/v", node.nbd), &[long.start + BLOCK..long.end, SIZE - 2 * BLOCK..SIZE]);
    }
    assert!(runtime.block_on(volume.read(1, 0)).unwrap().is_empty());
}
