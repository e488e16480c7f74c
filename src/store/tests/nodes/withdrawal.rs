//! Tests what a host that shuts down asks of its node.

use lockstep_store::catalogue::Owner;
use tokio::runtime::Runtime;

use super::damage::with_volume;
use super::store::until;
use super::volumes::complete;

#[test]
fn a_node_withdraws_from_one_volume_until_it_restarts_and_keeps_serving_others() {
    let runtime = Runtime::new().unwrap();
    let (mut store, known) = with_volume(&runtime, &[1, 2]);
    runtime.block_on(async {
        let withdrawn = known.change(|new| {
            let volume = new.catalogue.volume_mut("v")?;
            volume.owner = Some(Owner { number: 1, is_live: true, metadata: serde_json::json!({}) });
            let number = volume.number;
            new.catalogue.withdraw(1, number);
            new.catalogue.create("other", 1 << 20, &[1, 2])
        });
        withdrawn.await.unwrap();
        until(&known, "node 1 is in one chain", |catalogue| {
            catalogue.volumes["v"].chain.member(1).is_none() && catalogue.volumes["other"].chain.copies() == 2
        })
        .await;
    });
    store.nodes[0].kill();
    store.nodes[0].start(store.arbiter.clone());
    runtime.block_on(until(&known, "its next process joins", |catalogue| complete(catalogue) == 2));
}
