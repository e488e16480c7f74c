//! Tests that an unmodified PostgreSQL survives its hosts. Sessions transfer money between accounts while the primary
//! is killed. No session breaks, each committed transaction exists exactly once, and the balances match the
//! transactions. After a power failure of both hosts, the disk's file system is clean and has all committed data.

use std::process::Command;
use std::time::{Duration, Instant};

use lockstep_testbed::process::{Process, run};
use lockstep_testbed::site::{Site, net_option};
use nix::sys::signal::Signal;
use support::net::print_pauses;
use support::net::tellers::{TELLERS, Tellers, audit, database, server};
use support::pair::{Pair, Setup};
use support::{Random, count_from, seed};

/// A pair that serves the database on this disk.
fn setup(disk: String) -> Setup {
    Setup { options: vec!["--disk".into(), disk], ..server() }
}

#[test]
fn sessions_and_committed_transactions_survive_the_primary() {
    let seed = seed();
    let mut random = Random::new(seed);
    let (rounds, mut pauses, mut transactions) = (count_from("LOCKSTEP_KILLS", 1), Vec::new(), 0);
    for round in 0..rounds {
        println!("seed {seed} round {round}");
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
        let setup = setup(database(directory.path()));
        let site = Site::new(2, 0).unwrap();
        let mut pair = Pair::on(&site, &setup);
        let tellers = Tellers::begin(&site, &mut random);
        tellers.go_on(5);
        std::thread::sleep(Duration::from_micros(random.below(500_000)));
        let killed = Instant::now();
        pair.kill(0);
        tellers.go_on(10);
        pair.waits_for(1, "unprotected");
        let ended = tellers.finish();
        let committed: Vec<u64> = ended.iter().map(|ended| ended.len() as u64).collect();
        assert_eq!(audit(&site), committed, "what is there, and what was committed");
        transactions += committed.iter().sum::<u64>();
        pauses.extend(ended.iter().flat_map(|ended| ended.iter().find(|&&at| at > killed)).map(|&at| at - killed));
        pair.runs(1);
    }
    println!(
        "{rounds} kills of the primary, {TELLERS} sessions, {transactions} transactions: none lost, no session broken"
    );
    print_pauses("SIGKILL to each session's next commit", &mut pauses);
}

#[test]
fn committed_transactions_survive_a_power_failure_of_both_hosts() {
    let seed = seed();
    let mut random = Random::new(seed);
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
    let disk = database(directory.path());
    let site = Site::new(2, 0).unwrap();
    // Data that was not flushed is lost.
    let mut setup = setup(format!("{disk},cache=writeback,faults=seed:{}+volatile", random.below(1 << 30)));
    // Write the database's log with O_DSYNC instead of a separate fdatasync after each write.
    setup.guest.extend(["-c", "wal_sync_method=open_datasync"].map(str::to_owned));
    let mut pair = Pair::on(&site, &setup);
    let tellers = Tellers::begin(&site, &mut random);
    tellers.go_on(5);
    std::thread::sleep(Duration::from_micros(random.below(500_000)));
    // Both at once.
    pair.signal(0, Signal::SIGKILL);
    pair.kill(1);
    pair.kill(0);
    let committed = tellers.give_up();

    let checked = directory.path().join("checked.img");
    std::fs::copy(&disk, &checked).expect("a copy of the disk");
    // Replay the journal first, as a mount would do. e2fsck may report that as a repair. After it, the file system must
    // have no errors.
    let journal = Command::new("/usr/sbin/e2fsck").args(["-y", "-E", "journal_only"]).arg(&checked).output();
    journal.expect("e2fsck can be started");
    run(&format!("/usr/sbin/e2fsck -f -n {}", checked.display())).unwrap();

    let net = net_option();
    let words = ["run", "--detached", "--name", "vm", "--user", "postgres", "--disk", &disk, "--net", &net];
    let words = [&words.map(str::to_owned)[..], &setup.boots()].concat();
    let _guest = Process::lockstep("guest", Some(&site.host(0)), &words).unwrap();
    let found = audit(&site);
    // One more transaction may be committed, whose confirmation was lost.
    let right = found.iter().zip(&committed).all(|(found, told)| (*told..=told + 1).contains(found));
    assert!(right, "{committed:?} were committed, {found:?} are there");
    println!("{committed:?} transactions were committed, {found:?} are there");
}
