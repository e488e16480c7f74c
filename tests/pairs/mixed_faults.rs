//! Tests that a VM with a disk and a log on storage nodes loses no acknowledged byte and no connection, whichever
//! faults of hosts, arbiters, storage nodes and links overlap, and that the cluster heals without an operator.
//!
//! `scripts/campaign faults-by-hand` runs the long version. `LOCKSTEP_FAULTS` sets the number of faults.

use std::time::{Instant, SystemTime};

use lockstep_testbed::process::{program, run};
use lockstep_testbed::site::NAMES;
use support::linux::redis_image;
use support::{Random, count_from, eventually};

use crate::matrix::cluster::{Cluster, VM, protect};
use crate::matrix::schedule::{Step, round};
use crate::matrix::storage::STORED;
use crate::matrix::writers::{PROGRAM, Pace, Writers};

/// The fewest and the most faults of a round.
const ROUND: (u64, u64) = (3, 8);

/// The seed of the short version. Its six faults wipe a host and an arbiter, kill everything, stop a host and a storage
/// node, and cut a link between two hosts.
const SEED: u64 = 73;

/// Prints a line with the time, as the logs of the processes have it.
fn report(what: std::fmt::Arguments) {
    println!("{} {what}", humantime::format_rfc3339_millis(SystemTime::now()));
}

#[test]
fn no_acknowledged_byte_is_lost_and_the_cluster_heals() {
    let (seed, faults) = (count_from("LOCKSTEP_SEED", SEED), count_from("LOCKSTEP_FAULTS", 6));
    println!("LOCKSTEP_SEED={seed}");
    let mut random = Random::new(seed);
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
    let image = files.path().join("disk.img");
    // A node that returns compares the whole volume, so a larger one would only make the rounds longer.
    run(&format!("/usr/sbin/mke2fs -q -t ext4 -b 4096 {} {}M", image.display(), 32 + faults / 3)).unwrap();
    let mut cluster = Cluster::without_vm(&program(), true);
    cluster.create_volume(&program(), &image);
    let timeout_ms = count_from("LOCKSTEP_TIMEOUT_MS", 1000);
    cluster.does(&protect(&redis_image(), timeout_ms, &format!("{STORED} -- {PROGRAM}")));
    let mut writers = Writers::begin(&cluster.site);
    writers.go_on();
    cluster.heals();

    let (mut injected, mut healing) = (0, Vec::new());
    while injected < faults {
        let count = (ROUND.0 + random.below(ROUND.1 - ROUND.0 + 1)).min(faults - injected);
        writers.set_pace(Pace::Fast);
        for step in round(&mut random, count) {
            match step {
                Step::Inject(fault) => {
                    injected += 1;
                    report(format_args!("fault {injected}: {fault}"));
                    fault.inject(&mut cluster);
                }
                Step::Repair(fault) => {
                    report(format_args!("  repaired: {fault}"));
                    fault.repair(&mut cluster);
                }
                Step::Wait(time) => std::thread::sleep(time),
                Step::Serve => {
                    cluster.runs_the_guest();
                    writers.go_on();
                }
            }
        }
        let repaired = Instant::now();
        writers.set_pace(Pace::Slow);
        cluster.runs_the_guest();
        writers.go_on();
        let [primary, backup, _] = cluster.heals().hosts.map(|host| NAMES[host]);
        cluster.nothing_is_wrong();
        let (took, written) = (repaired.elapsed(), writers.written());
        report(format_args!("healed in {took:.1?}: primary on {primary}, backup on {backup}, {written:?}"));
        healing.push(took);
    }
    let written = writers.finish();

    // No process is left over, and each of them tells its version.
    let kinds = [["arbiter"; 3], ["agent"; 3], ["store"; 3]].concat().into_iter().chain(["backup", "primary"]);
    let version = cluster.agents.does("--version").unwrap();
    let version = version.trim().trim_start_matches("lockstep ");
    let all: Vec<(String, String)> = kinds.map(|kind| (kind.into(), version.into())).collect();
    eventually("all processes are listed", || (cluster.versions() == all).then_some(()));

    // The guest has answered from its memory so far. These two checks read the disk.
    cluster.stop_vm();
    cluster.read_volume(&image);
    let bytes = written.are_in(&image);
    cluster.does(&format!("protect {VM} --boot-anew"));
    written.are_served(&cluster.site);
    cluster.nothing_is_wrong();

    healing.sort();
    println!(
        "{faults} faults in {} rounds: {bytes} acknowledged bytes are on all nodes, no connection broke; healed {:.1?} \
         after the last repair (median), {:.1?} at most",
        healing.len(),
        healing[healing.len() / 2],
        healing[healing.len() - 1]
    );
}
