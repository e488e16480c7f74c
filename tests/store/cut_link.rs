//! Tests that a volume keeps all copies but one when the link between two of its nodes is cut.

use lockstep_testbed::process::run;
use lockstep_testbed::site::Site;
use lockstep_testbed::store::Store;
use support::eventually;

use crate::nodes::start;

/// The lines of all nodes about the chain.
fn changes(store: &Store) -> Vec<String> {
    store.nodes.iter().flat_map(|node| node.process.said()).filter(|line| line.contains("in the chain")).collect()
}

#[test]
fn one_cut_link_costs_one_copy_and_the_nodes_say_why() {
    let site = Site::new(0, 3).unwrap();
    let store = start(Some(&site), "1M");
    store.has_copies(3).unwrap();
    let before = changes(&store);
    // Isolated ports reach only the others.
    let isolate = |how: &str| {
        for node in [1, 2] {
            run(&format!("ip -n {} link set manage-{node} type bridge_slave isolated {how}", site.switch())).unwrap();
        }
    };
    isolate("on");
    store.has_copies(2).unwrap();
    // By then the node outside has missed a member for longer than any manager waits.
    std::thread::sleep(std::time::Duration::from_secs(5));
    isolate("off");
    store.has_copies(3).unwrap();
    let mut told = Vec::new();
    eventually("the nodes have told it", || {
        told = changes(&store).into_iter().filter(|line| !before.contains(line)).collect();
        let says = |parts: [&str; 2]| told.iter().any(|line| parts.iter().all(|part| line.contains(part)));
        (says(["WARN", "gets no answer from node"]) && says(["3 of 3 copies", "has the whole volume"])).then_some(())
    });
    assert!(!told.iter().any(|line| line.contains("1 of 3 copies")), "{told:#?}");
}
