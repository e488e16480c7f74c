//! Tests that a node with an empty disk replaces the lost one by itself, and never counts as a copy. Meanwhile a VM
//! tells that its disk is degraded.

use std::path::Path;

use lockstep_testbed::agents::Agents;
use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, run};
use lockstep_testbed::store::{Store, address};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use support::eventually;
use support::web::{browse, get, site};

use crate::nodes::start;

#[test]
fn a_wiped_node_of_an_agent_gets_its_volumes_and_logs_back() {
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut agents = Agents::start(1, &[], 0).unwrap();
    for host in ["a", "b"] {
        agents.boot(host, None, "--capacity 256 --http 0").unwrap();
    }
    for host in ["s1", "s2", "s3"] {
        let options = format!("--capacity 1 --address {} --store {}", address(), files.path().join(host).display());
        agents.boot(host, None, &options).unwrap();
    }
    eventually("the volume is created", || agents.does("volume create v --size 16M").ok());
    agents
        .does("protect vm --memory 64 --timeout 5000 --disk chain://v --log-quorum 2/3 --guest transcript -- tick")
        .unwrap();
    let [runner, _] = agents.sees("it is protected", |view| agents.hosts_of(view.vms.get("vm")?)).unwrap();
    let page = site(agents.agent(runner));
    let has_copies = |agents: &Agents, copies: usize| {
        eventually(&format!("the volume and the log have {copies} copies"), || {
            let vm: Value = serde_json::from_str(&agents.does("vms --json").ok()?).ok()?;
            let (log, nodes) = (&vm["machine_log"], vm["machine_log"]["nodes"].as_array()?);
            let has_log = |node: &&Value| {
                node["is_reachable"] == true && node["entries"].as_u64() >= log["durable_entries"].as_u64()
            };
            let volume = json!({ "name": "v", "copies": copies, "wanted": 3 });
            let is_so = vm["volume"] == volume && nodes.len() == 3 && nodes.iter().filter(has_log).count() == copies;
            is_so.then(|| assert_eq!(vm["degraded"], copies < 3))
        });
        let metric = format!(r#"lockstep_vm_disk_copies{{vm="vm",host="{runner}",volume="v"}} {copies}.0"#);
        eventually(&metric, || get(&page, "/metrics").contains(&metric).then_some(()));
    };
    let tells = |agents: &Agents, event: &str| {
        eventually(event, || agents.does("events vm").ok()?.trim_end().ends_with(event).then_some(()));
    };
    has_copies(&agents, 3);

    agents.kill("s3");
    has_copies(&agents, 2);
    let listed = agents.does("vms").unwrap();
    assert!(listed.contains(" degraded ") && listed.contains("vm: its volume `v` has 2 of 3 copies"), "{listed}");
    tells(&agents, "has a degraded disk: volume `v` has 2 of 3 copies");
    let shown = browse(&page, "--dump-dom");
    for part in [r#"<span class="degraded">degraded</span>"#, "Its volume v has 2 of 3 copies", "<b>Disk degraded</b>"]
    {
        assert!(shown.contains(part), "`{part}` is missing in {shown}");
    }

    std::fs::remove_dir_all(files.path().join("s3")).unwrap();
    agents.agent("s3").restart().unwrap();
    has_copies(&agents, 3);
    tells(&agents, "has a protected disk again: volume `v` has 3 of 3 copies");
    assert!(agents.does("vms").unwrap().contains(" protected "));
}

/// Starts a node without a number, as an agent does, at the address of node `index` of the store.
fn unnumbered(store: &Store, index: usize, data: &Path) -> Process {
    let (address, arbiter, data) = (&store.nodes[index].address, &store.arbiter, data.display());
    let options = words(&format!("store --listen {address}:7720 --arbiter {arbiter} --data {data}"));
    Process::lockstep("storage node", None, options).unwrap()
}

#[track_caller]
fn says(process: &Process, text: &str) {
    process.hears(text, |line| line.contains(text).then_some(())).unwrap();
}

/// Writes an image to the volume, and returns a check that a node serves it.
fn fill(store: &Store) -> impl Fn(&str) + use<> {
    let image = store.files.path().join("image");
    std::fs::write(&image, [7; 4096]).unwrap();
    run(&format!("qemu-img convert -n -f raw -O raw {} {}", image.display(), store.nbd(0))).unwrap();
    move |uri| run(&format!("qemu-img compare -f raw -F raw {} {uri}", image.display())).unwrap()
}

#[test]
fn an_empty_disk_replaces_a_node_only_when_another_one_has_its_data() {
    let mut store = start(None, "1M");
    let is_served_at = fill(&store);
    store.has_copies(3).unwrap();
    store.nodes.iter().for_each(|node| node.process.signal(Signal::SIGSTOP));
    store.nodes.iter_mut().for_each(|node| node.process.kill());
    // After a power failure, the disks might only not be mounted.
    let empty = [1, 2].map(|index| store.files.path().join(format!("empty-{index}")));
    let (mut second, mut third) = (unnumbered(&store, 1, &empty[0]), unnumbered(&store, 2, &empty[1]));
    says(&second, "waits to replace the disk of storage node 2: no other node answers that has the volume `v`");
    says(&third, "lockstep store --remove 3");
    second.signal(Signal::SIGTERM);
    assert!(second.ends().unwrap().success());
    // Node 1 does not come back, and node 2 gets its disk.
    store.nodes[1].process.restart().unwrap();
    says(&third, "it replaces the disk of storage node 3");
    assert!(store.volume("status v").unwrap().contains("lockstep store --remove 1"));
    store.command("store --remove 1").unwrap();
    says(&third, "has 2 of 3 copies, in the chain `2@");
    store.has_copies(2).unwrap();
    is_served_at(&store.nbd(2));
    // The replaced disk is old now.
    third.kill();
    says(&unnumbered(&store, 2, &store.nodes[2].data), "storage node 3 has another disk now");
}

#[test]
fn a_volume_does_not_start_empty_when_its_last_disk_is_missing() {
    let mut store = start(None, "1M");
    store.has_copies(3).unwrap();
    let is_served_at = fill(&store);
    [1, 2].into_iter().for_each(|index| store.nodes[index].process.kill());
    store.has_copies(1).unwrap();
    store.nodes[0].process.kill();
    let (data, aside) = (store.nodes[0].data.clone(), store.files.path().join("aside"));
    std::fs::rename(&data, &aside).unwrap();
    store.nodes[0].process.restart().unwrap();
    says(&store.nodes[0].process, "volume `v` has no copy left");
    store.has_copies(0).unwrap();
    // The disk is found, and the operator follows the advice.
    assert!(store.volume("status v").unwrap().contains("lockstep store --remove 1"));
    store.nodes[0].process.kill();
    store.command("store --remove 1").unwrap();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&aside, &data).unwrap();
    store.nodes[0].process.restart().unwrap();
    store.has_copies(1).unwrap();
    is_served_at(&store.nbd(0));
}
