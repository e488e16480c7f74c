//! Tests that a disk survives its host. Sequences of failures, new backups and planned switches run under random load,
//! with shared and with separate images, and are compared with a model.
//!
//! The requests in flight at a takeover are carried out, and the guest sees each one once. Changes that the dead host
//! was not allowed to make have no effect. The next backup starts with the same disk contents.

use lockstep_hypervisor::disk::DiskError;
use lockstep_hypervisor::execution::{Disk, DiskReplayError};
use lockstep_machine::machine::blocks::{Completion, Operation, Outcome, Request};
use lockstep_replication::output_gate::Protection;
use support::{count_from, seed};

use crate::disk::host::{self, Host};
use crate::disk::pair::Pair;

fn chain(settings: &str) {
    let (first, count) = (seed(), count_from("LOCKSTEP_ROUNDS", 4));
    for seed in first..first + count {
        let mut pair = Pair::new(settings, seed);
        for round in 0..6 {
            (0..60).for_each(|_| pair.step());
            pair.take_backup();
            (0..150).for_each(|_| pair.step());
            // Keep the load up, also with slow storage.
            let enough = pair.completed() + 30;
            while pair.completed() < enough {
                pair.step();
            }
            if round % 3 == 2 {
                pair.switch();
                (0..100).for_each(|_| pair.step());
            }
            if round < 5 || seed % 2 == 0 {
                pair.fail_over();
            }
        }
        pair.finish();
    }
}

#[test]
fn a_shared_image() {
    chain(",cache=writeback");
}

#[test]
fn a_shared_image_past_the_hosts_memory() {
    chain(",cache=none,faults=seed:1+delay:0.2@200+short:0.2");
}

#[test]
fn a_shared_image_that_the_backup_reads_by_itself() {
    chain(",cache=writeback,reads=backup");
}

#[test]
fn separate_images() {
    chain(",mode=separate");
}

#[test]
fn separate_images_with_reads_of_their_own() {
    chain(",mode=separate,reads=backup,faults=seed:3+delay:0.1@200+short:0.2");
}

fn write(id: u64, sector: u64, byte: u8) -> Request {
    Request { id, operation: Operation::Write { sector, data: vec![byte; 512] } }
}

#[test]
fn what_the_log_says_is_done_is_not_done_again_and_the_rest_is_done_once() {
    let directory = host::directory();
    let path = host::image(directory.path(), "a.img", 64);
    let backup = Host::open(&path, ",cache=writeback").unwrap();
    backup.port.configure(&backup.port.config()).unwrap();
    backup.port.replayed(0, &mut vec![write(0, 0, 1), write(1, 1, 2)]);
    backup.port.replayed_completed(1, &mut vec![Completion { id: 0, outcome: Outcome::Done }]).unwrap();
    backup.port.go_live(2, Protection::Unprotected).unwrap();
    assert_eq!(backup.wait(), [Completion { id: 1, outcome: Outcome::Done }]);
    assert!(backup.port.take().is_none());
    let found = std::fs::read(&path).unwrap();
    assert_eq!((found[0], found[512]), (0, 2), "the first was the dead host's to do");
    assert_eq!(backup.port.counters().writes, 1);
}

#[test]
fn a_log_that_speaks_of_what_was_not_asked_for_is_refused() {
    let directory = host::directory();
    let path = host::image(directory.path(), "a.img", 64);
    let backup = Host::open(&path, ",cache=writeback,reads=backup").unwrap();
    backup.port.configure(&backup.port.config()).unwrap();
    backup.port.replayed(
        0,
        &mut vec![Request { id: 0, operation: Operation::Read { sector: 0, bytes: 512 } }, write(1, 4, 1)],
    );
    let mut other = vec![Completion { id: 2, outcome: Outcome::Done }];
    assert!(matches!(backup.port.replayed_completed(1, &mut other), Err(DiskReplayError::NoSuchRequest(2))));
    let mut wrong = vec![Completion { id: 0, outcome: Outcome::ReadElsewhere { bytes: 512, check: 7 } }];
    assert!(matches!(backup.port.replayed_completed(1, &mut wrong), Err(DiskReplayError::OtherBytes(0))));
    // The backup cannot have made a read that overlaps a change without a completion in the log.
    backup.port.replayed(1, &mut vec![Request { id: 2, operation: Operation::Read { sector: 4, bytes: 512 } }]);
    let mut early = vec![Completion { id: 2, outcome: Outcome::ReadElsewhere { bytes: 512, check: 7 } }];
    assert!(matches!(backup.port.replayed_completed(2, &mut early), Err(DiskReplayError::OtherBytes(2))));
}

#[test]
fn a_backup_whose_image_fails_where_the_primarys_did_not_may_not_go_live() {
    let directory = host::directory();
    let primary = Host::open(&host::image(directory.path(), "a.img", 64), ",mode=separate").unwrap();
    let path = host::image(directory.path(), "b.img", 64);
    let backup = Host::open(&path, ",mode=separate,faults=full:1").unwrap();
    backup.port.configure(&primary.port.config()).unwrap();
    backup.port.begin_receiving().unwrap();
    backup.port.copied(1).unwrap();
    backup.port.replayed(0, &mut vec![write(0, 0, 1)]);
    backup.port.replayed_completed(1, &mut vec![Completion { id: 0, outcome: Outcome::Done }]).unwrap();
    assert!(matches!(backup.port.go_live(2, Protection::Unprotected), Err(DiskError::Broken { .. })));
    assert!(matches!(backup.port.broken(), Some(DiskError::Broken { .. })));
    drop(backup);
    let again = Host::open(&path, ",mode=separate").unwrap();
    assert!(again.port.check_generation(Some(1)).is_err());
    assert!(matches!(again.port.go_live(2, Protection::Unprotected), Err(DiskError::Following { .. })));
}

/// The backup opens its own image read-only too, so it could not write a copy.
#[test]
fn an_image_that_nobody_may_change_is_not_copied() {
    let directory = host::directory();
    let path = host::image(directory.path(), "a.img", 128);
    std::fs::write(&path, [1; 128 * 512]).unwrap();
    for (settings, bytes) in [(",mode=separate", 128 * 512), (",mode=separate,ro", 0)] {
        let primary = Host::open(&path, settings).unwrap();
        assert_eq!(primary.port.begin_copy().left_bytes(), bytes, "{settings}");
    }
}
