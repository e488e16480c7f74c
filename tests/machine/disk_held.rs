//! Tests when changes may reach the image.
//!
//! A change of a shared image waits until its entry is released. It also waits during a hold, without a lease, and on a
//! host that is not live. It only delays requests that overlap it. With `reads=backup`, no change overtakes a read that
//! the backup has not made yet. Changes of a separate image never wait.

use std::path::{Path, PathBuf};

use lockstep_hypervisor::execution::Disk;
use lockstep_machine::machine::blocks::{Completion, Operation, Outcome, Request};
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_replication::output_gate::{Gated, Protection};

use crate::disk::host::{self, Host};

/// A read that shows that all earlier requests were checked: it is too long for the vCPU thread, and the disk threads
/// check requests in order.
const PROBE: Operation = Operation::Read { sector: 512, bytes: 128 << 10 };

struct Disks {
    _directory: tempfile::TempDir,
    path: PathBuf,
    host: Host,
    next: u64,
}

impl Disks {
    fn new(settings: &str) -> Self {
        let directory = host::directory();
        let path = host::image(directory.path(), "a.img", 2048);
        let host = Host::open(&path, settings).unwrap();
        Disks { _directory: directory, path, host, next: 0 }
    }

    fn ask(&mut self, entry: u64, operation: Operation) -> u64 {
        let id = self.next;
        self.next += 1;
        self.host.port.submit(entry, vec![Request { id, operation }]);
        id
    }

    fn write(&mut self, entry: u64, sector: u64) -> u64 {
        self.ask(entry, Operation::Write { sector, data: vec![7; 512] })
    }

    fn done(&self) -> Vec<u64> {
        self.host.take().into_iter().map(|completion: Completion| completion.id).collect()
    }

    /// Checks that the only request to complete is a probe.
    fn nothing_but_a_probe(&mut self) {
        for _ in 0..8 {
            let probe = self.ask(0, PROBE);
            assert_eq!(self.done(), [probe], "something was done that had to wait");
        }
    }
}

fn byte(path: &Path, sector: u64) -> u8 {
    std::fs::read(path).unwrap()[sector as usize * 512]
}

#[test]
fn a_change_waits_for_its_own_entry() {
    let mut disk = Disks::new(",cache=writeback");
    disk.host.port.go_live(1, Protection::HeldFrom(0)).unwrap();
    let (first, second) = (disk.write(3, 0), disk.write(4, 1));
    let cleared = disk.ask(5, Operation::WriteZeroes { sector: 8, sectors: 8, may_unmap: true });
    disk.nothing_but_a_probe();
    assert_eq!(disk.host.port.counters().held, 3);
    disk.host.port.release(3);
    disk.nothing_but_a_probe();
    assert_eq!(byte(&disk.path, 0), 0);
    disk.host.port.release(4);
    assert_eq!(disk.done(), [first]);
    assert_eq!((byte(&disk.path, 0), byte(&disk.path, 1)), (7, 0));
    disk.nothing_but_a_probe();
    // Without a backup, changes no longer wait. With the next backup they do.
    disk.host.port.set_protection(Protection::Unprotected);
    let mut both = disk.done();
    while both.len() < 2 {
        both.extend(disk.done());
    }
    both.sort_unstable();
    assert_eq!(both, [second, cleared]);
    disk.host.port.set_protection(Protection::HeldFrom(9));
    let (before, after) = (disk.write(8, 2), disk.write(9, 3));
    assert_eq!(disk.done(), [before]);
    disk.nothing_but_a_probe();
    disk.host.port.release(10);
    assert_eq!(disk.done(), [after]);
}

#[test]
fn a_change_waits_for_the_end_of_a_hold_and_for_a_lease() {
    let mut disk = Disks::new(",cache=writeback");
    disk.host.port.go_live(1, Protection::HeldFrom(0)).unwrap();
    disk.host.port.release(10);
    disk.host.port.hold();
    let held = disk.write(5, 0);
    disk.nothing_but_a_probe();
    disk.host.port.release(10);
    assert_eq!(disk.done(), [held]);
    disk.host.port.set_lease(boot_clock_ns().saturating_sub(1));
    let late = disk.write(6, 1);
    disk.nothing_but_a_probe();
    assert_eq!(byte(&disk.path, 1), 0);
    disk.host.port.set_lease(u64::MAX);
    assert_eq!(disk.done(), [late]);
    assert_eq!(byte(&disk.path, 1), 7);
}

#[test]
fn what_waits_keeps_back_only_what_overlaps_it() {
    let mut disk = Disks::new(",cache=writeback");
    disk.host.port.go_live(1, Protection::HeldFrom(0)).unwrap();
    let write = disk.write(3, 4);
    let read = disk.ask(4, Operation::Read { sector: 0, bytes: 4096 });
    let beside = disk.ask(5, Operation::Read { sector: 5, bytes: 4096 });
    let flush = disk.ask(6, Operation::Flush);
    let mut done = disk.done();
    while done.len() < 2 {
        done.extend(disk.done());
    }
    done.sort_unstable();
    assert_eq!(done, [beside, flush], "a flush covers what the guest has seen completed, and changes nothing");
    disk.nothing_but_a_probe();
    disk.host.port.release(4);
    let mut done = disk.host.take();
    while done.len() < 2 {
        done.extend(disk.host.take());
    }
    assert_eq!([done[0].id, done[1].id], [write, read]);
    let Outcome::Read(bytes) = &done[1].outcome else { panic!("a read") };
    assert_eq!((bytes[4 * 512 - 1], bytes[4 * 512]), (0, 7));
}

#[test]
fn a_host_that_is_not_live_touches_nothing() {
    let mut disk = Disks::new(",cache=writeback");
    disk.host.port.configure(&disk.host.port.config()).unwrap();
    disk.host
        .port
        .replayed(0, &mut vec![Request { id: 0, operation: Operation::Write { sector: 0, data: vec![7; 512] } }]);
    disk.next = 1;
    disk.host.port.go_live(1, Protection::HeldFrom(0)).unwrap();
    // Entry 0 is not released.
    disk.nothing_but_a_probe();
    assert_eq!(byte(&disk.path, 0), 0);
    disk.host.port.quiesce();
    disk.host.port.release(100);
    disk.host.port.set_lease(u64::MAX);
    assert_eq!(disk.host.port.counters().writes, 0);
    assert!(disk.host.port.take().is_none());
    disk.host.port.go_live(2, Protection::Unprotected).unwrap();
    assert_eq!(disk.done(), [0]);
    disk.host.port.not_live();
    disk.host.port.submit(5, vec![Request { id: 100, operation: Operation::Write { sector: 3, data: vec![7; 512] } }]);
    disk.host.port.release(100);
    drop(disk.host);
    assert_eq!((byte(&disk.path, 0), byte(&disk.path, 3)), (7, 0));
}

#[test]
fn a_change_does_not_overtake_a_read_of_the_backups() {
    let mut disk = Disks::new(",cache=writeback,reads=backup");
    disk.host.port.go_live(1, Protection::HeldFrom(0)).unwrap();
    disk.host.port.release(u64::MAX);
    let read = disk.ask(0, Operation::Read { sector: 0, bytes: 1024 });
    let completions = disk.host.take();
    assert!(disk.host.port.backup_reads() && completions[0].id == read);
    disk.host.port.completed(7, &completions);
    let (write, beside) = (disk.write(8, 1), disk.write(9, 2));
    assert_eq!(disk.done(), [beside]);
    disk.host.port.executed(7);
    disk.nothing_but_probes_of(&[write]);
    disk.host.port.executed(8);
    assert_eq!(disk.done(), [write]);
    // The same for a write that is submitted while the read is running.
    let read = disk.ask(10, Operation::Read { sector: 4, bytes: 512 });
    let write = disk.write(11, 4);
    let completions = disk.host.take();
    assert_eq!(completions[0].id, read);
    disk.host.port.completed(12, &completions);
    disk.nothing_but_probes_of(&[write]);
    // Without a backup, there are no reads to wait for.
    disk.host.port.set_protection(Protection::Unprotected);
    assert_eq!(disk.done(), [write]);
    let read = disk.ask(20, Operation::Read { sector: 4, bytes: 512 });
    assert_eq!(disk.done(), [read]);
    assert!(!disk.host.port.backup_reads());
}

/// A host that restores the machine from its log makes all reads whose completions are not in it.
#[test]
fn a_change_does_not_overtake_a_read_whose_completion_is_not_durable() {
    let mut disk = Disks::new(",cache=writeback");
    disk.host.port.go_live(1, Protection::Unprotected).unwrap();
    disk.host.port.set_durable(5);
    // From then on, nothing but the gate delays a change.
    let first = disk.write(0, 9);
    assert_eq!(disk.done(), [first]);
    let read = disk.ask(3, Operation::Read { sector: 0, bytes: 512 });
    let completions = disk.host.take();
    assert_eq!(completions[0].id, read);
    let write = disk.write(4, 0);
    disk.nothing_but_probes_of(&[write]);
    disk.host.port.completed(5, &completions);
    disk.nothing_but_probes_of(&[write]);
    disk.host.port.set_durable(6);
    assert_eq!(disk.done(), [write]);
}

/// Until then, a new backup may get a state in which the read is in flight. After a failover it makes the read again.
#[test]
fn a_change_does_not_overtake_a_read_whose_completion_the_guest_lacks() {
    let mut disk = Disks::new(",cache=writeback");
    disk.host.port.go_live(1, Protection::Unprotected).unwrap();
    let first = disk.write(0, 9);
    assert_eq!(disk.done(), [first]);
    let read = disk.ask(1, Operation::Read { sector: 0, bytes: 512 });
    let write = disk.write(2, 0);
    let completions = disk.host.take();
    assert_eq!(completions.iter().map(|completion| completion.id).collect::<Vec<_>>(), [read]);
    disk.nothing_but_probes_of(&[write]);
    disk.host.port.completed(3, &completions);
    assert_eq!(disk.done(), [write]);
}

impl Disks {
    /// Like [`nothing_but_a_probe`](Self::nothing_but_a_probe), if the backup also has to make the probes.
    fn nothing_but_probes_of(&mut self, waiting: &[u64]) {
        for _ in 0..8 {
            let probe = self.ask(0, PROBE);
            let completions = self.host.take();
            assert_eq!(
                completions.iter().map(|completion| completion.id).collect::<Vec<_>>(),
                [probe],
                "{waiting:?} had to wait"
            );
            self.host.port.completed(0, &completions);
        }
    }
}

#[test]
fn a_separate_image_is_changed_at_once() {
    let mut disk = Disks::new(",mode=separate");
    disk.host.port.go_live(1, Protection::HeldFrom(0)).unwrap();
    disk.host.port.hold();
    let write = disk.write(3, 0);
    assert_eq!(disk.done(), [write]);
    assert_eq!(byte(&disk.path, 0), 7);
}
