//! Tests that a guest with a disk can continue in another machine from any execution point, also with requests in
//! flight. The new machine makes exactly those requests again, with the same data, and the rest of the log gives the
//! logged digests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_hypervisor::execution::{Disk, DiskReplayError};
use lockstep_machine::machine::blocks::{Completions, Operation, Request, Requests};
use lockstep_machine::machine::interface::EndReason;
use lockstep_machine::machine::snapshot::Boot;
use support::recording::disk::{CONFIG, Manner, SlowDisk};
use support::recording::machine::{Recording, boot, digests, read_log, record_with};
use support::recording::moving::replay_moving_with;

/// Records the requests that are in flight.
#[derive(Default)]
struct Ledger(Mutex<BTreeMap<u64, Request>>);

impl Ledger {
    fn open(&self) -> Requests {
        self.0.lock().expect("no thread panics while it holds this lock").values().cloned().collect()
    }
}

impl Disk for Ledger {
    fn submit(&self, _: u64, _: Requests) {
        unreachable!("this disk is a replay's")
    }

    fn take(&self) -> Option<Completions> {
        None
    }

    fn replayed(&self, _: u64, requests: &mut Requests) {
        let mut open = self.0.lock().expect("no thread panics while it holds this lock");
        open.extend(requests.iter().map(|request| (request.id, request.clone())));
    }

    fn replayed_completed(&self, _: u64, completions: &mut Completions) -> Result<(), DiskReplayError> {
        let mut open = self.0.lock().expect("no thread panics while it holds this lock");
        completions.iter().for_each(|completion| {
            open.remove(&completion.id);
        });
        Ok(())
    }
}

#[test]
fn requests_in_flight_move_with_their_machine() {
    let seed = support::seed();
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("log");
    let line = format!("disk seed={} operations=500 depth=24 overlap=1 faults=1 size=4000000 hz=1000", seed % 10_000);
    let boot = Boot { disk: Some(CONFIG), ..boot(&line) };
    let manner = Manner { seed, slow_us: 2000, fails: 30, backup_reads: false };
    let how = Recording { digest_every: Duration::from_millis(2), ..Recording::default() };
    let recorded = record_with(&boot, &file, how, |world| Arc::new(SlowDisk::start(world, manner)));
    assert_eq!(recorded.end.as_ref().ok(), Some(&EndReason::Exit(0)), "{recorded:?}");

    let ledger = Arc::new(Ledger::default());
    let (mut in_flight, mut writes, mut most) = (0, 0, 0);
    let (end, moves, tally, screen) = replay_moving_with(&file, seed, 20, ledger.clone(), |machine| {
        let open = ledger.open();
        let again = machine.disk_in_flight();
        let ids = |requests: &Requests| requests.iter().map(|request| request.id).collect::<Vec<_>>();
        assert!(again == open, "LOCKSTEP_SEED={seed}: {:?}, in flight are {:?}", ids(&again), ids(&open));
        in_flight += open.len();
        most = most.max(open.len());
        writes += open.iter().filter(|request| matches!(request.operation, Operation::Write { .. })).count();
    });
    println!("{moves:?}: {in_flight} requests in flight, {writes} of them writes, at most {most} at once");
    assert_eq!((end.as_ref().ok(), &screen), (recorded.end.as_ref().ok(), &recorded.screen), "{end:?}");
    assert_eq!(tally.digests, digests(&read_log(&file).1));
    assert!(moves.moves >= 10 && in_flight > 20 && writes > 5 && most > 1, "{moves:?} {in_flight} {writes} {most}");
    assert_eq!(ledger.open(), []);
}
