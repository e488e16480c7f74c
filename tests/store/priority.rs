//! Which threads of a storage node run before guests.

use lockstep_os::priority::set_realtime_priority;
use lockstep_testbed::store::{Node, Store};
use support::eventually;

/// The name and the real-time priority in a thread's `stat`.
fn priority(stat: &str) -> (String, u32) {
    let (name, fields) = stat.split_once('(').unwrap().1.rsplit_once(") ").unwrap();
    (name.into(), fields.split(' ').nth(37).unwrap().parse().unwrap())
}

#[test]
fn a_node_takes_half_of_the_processors_in_real_time_and_yields_to_heartbeats() {
    let of_heartbeats = || {
        set_realtime_priority();
        priority(&std::fs::read_to_string("/proc/thread-self/stat").unwrap()).1
    };
    let of_heartbeats = std::thread::spawn(of_heartbeats).join().unwrap();
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let arbiter = files.path().display().to_string();
    let store = Store { nodes: vec![Node::start(1, files.path().join("node"), &arbiter).unwrap()], arbiter, files };
    eventually("the volume is created", || store.volume("create v --size 1M --chain 1").ok());
    let workers = if of_heartbeats == 0 { 0 } else { std::thread::available_parallelism().unwrap().get() / 2 };
    let priorities = eventually("only the workers run in real time", || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", store.nodes[0].process.pid())).unwrap();
        let stats = threads.flatten().filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
        let all: Vec<_> = stats.map(|stat| priority(&stat)).collect();
        let has_volume = all.iter().any(|(name, _)| name == "volume");
        let realtime: Vec<_> = all
            .into_iter()
            .filter(|(name, priority)| *priority > 0 && !["arbiter-io", "governor"].contains(&name.as_str()))
            .collect();
        (has_volume && realtime.len() == workers).then_some(realtime)
    });
    assert!(priorities.iter().all(|(name, priority)| name == "store" && *priority < of_heartbeats), "{priorities:?}");
}
