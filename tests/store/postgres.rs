//! Tests that PostgreSQL on a volume loses no committed transaction while its hosts and storage nodes die together.

use std::time::Instant;

use lockstep_testbed::process::{Process, lockstep};
use lockstep_testbed::site::Site;
use lockstep_testbed::store::Store;
use nix::sys::signal::Signal;
use support::disk_pair::{DiskPair, Disks, moment};
use support::linux::{postgres_image, postgres_program};
use support::net::print_pauses;
use support::net::tellers::{TELLERS, Tellers, audit, database, server};
use support::pair::Setup;
use support::{Random, count_from, seed};

use crate::nodes::{fill, start};

/// A node is removed from its chain after 3 s. A host that dies this long before or after it can do so at any moment of
/// that.
const BETWEEN_MS: u64 = 4000;

#[test]
fn committed_transactions_survive_hosts_and_storage_nodes_that_die_together() {
    let mut random = Random::new(seed());
    let rounds = count_from("LOCKSTEP_KILLS", 1);
    let site = Site::new(2, 3).unwrap();
    let mut store = start(Some(&site), "512M");
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
    let (image, host) = (database(files.path()), site.host(0));
    fill(&store, &host, &image);
    let guest = Setup { arbiter: Some(store.arbiter.clone()), ..server() };
    let mut pair = DiskPair::start_on("chain://v".into(), files, Some(site), Disks::Shared, &guest, "");
    pair.joins(None, "");
    let tellers = Tellers::begin(pair.site(), &mut random);
    let mut kills = Vec::new();
    for round in 0..rounds {
        tellers.go_on(5);
        moment(&mut random, 500);
        let (node, node_is_first) = (random.below(3) as usize, random.below(2) == 0);
        println!(
            "round {round}: node {}, {}",
            node + 1,
            if node_is_first { "then the host" } else { "after the host" }
        );
        let kills_node = |store: &mut Store| {
            // On a busy machine, a node may have been taken for dead. While it copies, the others must live.
            store.has_copies(3).unwrap();
            store.nodes[node].process.kill();
        };
        kills.push(Instant::now());
        if node_is_first {
            kills_node(&mut store);
            moment(&mut random, BETWEEN_MS);
        } else {
            pair.live().signal(Signal::SIGKILL);
            moment(&mut random, BETWEEN_MS);
            kills_node(&mut store);
        }
        pair.kills_live();
        tellers.go_on(5);
        store.nodes[node].process.restart().unwrap();
        pair.joins(None, "");
        store.has_copies(3).unwrap();
    }
    let ended = tellers.finish();
    let committed: Vec<u64> = ended.iter().map(|ended| ended.len() as u64).collect();
    assert_eq!(audit(pair.site()), committed, "what is there, and what was committed");
    pair.stops();

    // Every page of the database, as the nodes have it.
    let check = ["run", "--user", "postgres", "--disk", "chain://v", "--root", &postgres_image(), "--"];
    let mut check =
        lockstep(check.into_iter().chain([&*postgres_program("pg_checksums"), "--check", "-D", "/data/pg"]));
    check.env("LOCKSTEP_ARBITER", &store.arbiter);
    let mut check = Process::start("pg_checksums", check, Some(&host)).unwrap();
    // It reads a thousand small files, one after the other. That takes minutes while other processes leave the nodes
    // hardly any processor time. So it gets five times the usual time limit.
    (0..5).find_map(|_| check.ends().ok()).expect("pg_checksums ends");
    let said = check.succeeds().unwrap();
    assert!(said.contains("Bad checksums:  0"), "{said}");

    let transactions = committed.iter().sum::<u64>();
    println!("{rounds} kills of a host and a node, {TELLERS} sessions, {transactions} transactions: none lost");
    let next = |killed: &Instant| {
        let next = ended.iter().filter_map(|ended| ended.iter().find(|at| *at > killed));
        next.map(|at| *at - *killed).collect::<Vec<_>>()
    };
    print_pauses("the first kill to each session's next commit", &mut kills.iter().flat_map(next).collect::<Vec<_>>());
}
