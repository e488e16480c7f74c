//! Tests that a host that has lost a shared image no longer changes it, whenever it resumes: neither with released
//! writes nor by publishing its stamp (image metadata) late.
//!
//! No host changes a shared image before it has published its stamp.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use lockstep_hypervisor::disk::fence::Fences;
use lockstep_hypervisor::disk::metadata::ImageMetadata;
use lockstep_hypervisor::disk::open::Owner;
use lockstep_hypervisor::disk::port::DiskPort;
use lockstep_hypervisor::disk::spec::Mode;
use lockstep_hypervisor::execution::Disk;
use lockstep_machine::machine::blocks::{Operation, Request};
use lockstep_replication::output_gate::{Gated, Protection};
use nix::sys::signal::{Signal, kill, raise};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use crate::disk::host::{self, Host, spec};

const SHARED: &str = ",cache=writeback";

fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "waited in vain: {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// The old primary's pending changes: every kind, each on its own sectors.
fn changes() -> Vec<Operation> {
    vec![
        Operation::Write { sector: 0, data: vec![1; 4096] },
        Operation::Write { sector: 16, data: vec![1; 512] },
        Operation::Discard { sector: 32, sectors: 8 },
        Operation::WriteZeroes { sector: 48, sectors: 8, may_unmap: true },
        Operation::WriteZeroes { sector: 64, sectors: 8, may_unmap: false },
    ]
}

fn requests(from: u64, operations: Vec<Operation>) -> Vec<Request> {
    operations.into_iter().enumerate().map(|(at, operation)| Request { id: from + at as u64, operation }).collect()
}

/// The guest's writes to the same sectors after the failover.
fn over_them() -> Vec<Operation> {
    [0, 16, 32, 48, 64].map(|sector| Operation::Write { sector, data: vec![9; 4096] }).into()
}

/// The process of a primary that is stopped with released changes, right before it checks whether it may make them.
/// Without its environment variable, it is not stopped.
#[test]
fn a_primary_with_released_changes() {
    let own = host::directory();
    let image = std::env::var("SLEEPER_IMAGE").ok();
    let path = image.clone().map_or_else(|| host::image(own.path(), "a.img", 128), Into::into);
    let disk = Host::open(&path, SHARED).unwrap();
    disk.port.go_live(1, Protection::HeldFrom(0)).unwrap();
    // An earlier change was made, so the stamp is published.
    disk.port.release(1);
    disk.port.submit(0, requests(0, vec![Operation::Write { sector: 120, data: vec![1; 512] }]));
    assert_eq!(disk.wait().len(), 1);
    // Only the expired lease holds these back. When the lease is extended, the next check is that of the stamp.
    disk.port.set_lease(0);
    disk.port.submit(1, requests(1, changes()));
    disk.port.release(2);
    if image.is_some() {
        println!("stops");
        raise(Signal::SIGSTOP).unwrap();
    }
    disk.port.set_lease(u64::MAX);
    let end = eventually("it has made its changes, or lost", || {
        let made = disk.port.counters().writes + disk.port.counters().cleared;
        disk.port.lost().map(Some).or((made == 6).then_some(None))
    });
    println!("\nmade {} lost {end:?}", disk.port.counters().writes + disk.port.counters().cleared - 1);
    if image.is_none() {
        assert_eq!(end, None);
    }
}

fn sleeper(image: &Path) -> Child {
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "disk_fenced::a_primary_with_released_changes", "--nocapture", "--quiet"])
        .env("SLEEPER_IMAGE", image)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let stopped = waitpid(Pid::from_raw(child.id() as i32), Some(WaitPidFlag::WUNTRACED)).unwrap();
    assert!(matches!(stopped, WaitStatus::Stopped(_, Signal::SIGSTOP)), "{stopped:?}");
    child
}

#[test]
fn a_primary_stopped_with_released_changes_makes_none_of_them_when_its_survivor_is_live() {
    for round in 0..4 {
        let directory = host::directory();
        let path = host::image(directory.path(), "a.img", 128);
        let mut old = sleeper(&path);
        // The backup has all entries.
        let backup = Host::open(&path, SHARED).unwrap();
        backup.port.configure(&backup.port.config()).unwrap();
        backup.port.replayed(1, &mut requests(1, changes()));
        backup.port.go_live(2, Protection::Unprotected).unwrap();
        let mut done = 0;
        while done < changes().len() {
            done += backup.wait().len();
        }
        backup.port.submit(2, requests(10, over_them()));
        while done < changes().len() + over_them().len() {
            done += backup.wait().len();
        }
        let before = std::fs::read(&path).unwrap();
        assert!(before[..4096].iter().all(|byte| *byte == 9));
        kill(Pid::from_raw(old.id() as i32), Signal::SIGCONT).unwrap();
        let said: Vec<String> = BufReader::new(old.stdout.take().unwrap()).lines().map_while(Result::ok).collect();
        assert!(old.wait().unwrap().success());
        assert!(said.contains(&"made 0 lost Some(2)".into()), "round {round}: {said:?}");
        assert!(std::fs::read(&path).unwrap() == before, "round {round}: it has changed the image");
        assert_eq!(backup.port.lost(), None);
    }
}

#[test]
fn who_comes_too_late_with_his_stamp_takes_nothing_from_whoever_is_live() {
    let directory = host::directory();
    let path = host::image(directory.path(), "a.img", 128);
    let (old, successor) = (Host::open(&path, SHARED).unwrap(), Host::open(&path, SHARED).unwrap());
    old.port.go_live(1, Protection::Unprotected).unwrap();
    successor.port.configure(&successor.port.config()).unwrap();
    successor.port.replayed(0, &mut requests(0, changes()));
    // The successor has won generation 2 but is slow. The old host has won generation 3 and continues.
    old.port.quiesce();
    old.port.go_live(3, Protection::Unprotected).unwrap();
    old.port.submit(1, requests(20, over_them()));
    let mut done = 0;
    while done < over_them().len() {
        done += old.wait().len();
    }
    let before = std::fs::read(&path).unwrap();
    successor.port.go_live(2, Protection::Unprotected).unwrap();
    assert_eq!(eventually("it has lost", || successor.port.lost()), 3);
    assert!(std::fs::read(&path).unwrap() == before);
    // The old host continues normally.
    old.port.submit(2, requests(40, vec![Operation::Write { sector: 0, data: vec![7; 512] }]));
    assert_eq!(old.wait().len(), 1);
    assert_eq!((old.port.lost(), successor.port.counters().writes), (None, 0));
    // A host that lost the image can become a backup and take over again.
    successor.port.configure(&successor.port.config()).unwrap();
    successor.port.replayed(3, &mut requests(50, vec![Operation::Write { sector: 8, data: vec![8; 512] }]));
    successor.port.go_live(4, Protection::Unprotected).unwrap();
    assert_eq!(successor.wait().len(), 1);
    assert_eq!(successor.port.lost(), None);
    old.port.submit(3, requests(60, vec![Operation::Write { sector: 0, data: vec![6; 512] }]));
    assert_eq!(eventually("the other one has lost", || old.port.lost()), 4);
}

#[test]
fn changes_wait_for_a_stamp_that_cannot_be_put_and_reads_do_not() {
    let directory = host::directory();
    let path = host::image(directory.path(), "a.img", 128);
    let stamps = directory.path().join("stamps");
    std::fs::create_dir(&stamps).unwrap();
    let settings = format!("{SHARED},stamp={}", stamps.join("s").display());
    let disk = Host::open(&path, &settings).unwrap();
    let away = directory.path().join("away");
    std::fs::rename(&stamps, &away).unwrap();
    disk.port.go_live(1, Protection::Unprotected).unwrap();
    disk.port.submit(0, requests(0, vec![Operation::Write { sector: 0, data: vec![1; 512] }]));
    disk.port.submit(1, requests(1, vec![Operation::Read { sector: 512 / 8, bytes: 512 }]));
    assert_eq!(disk.wait()[0].id, 1);
    for id in 2..30 {
        // This read is too long for the vCPU thread. So a disk thread makes it, and first checks the earlier write.
        disk.port.submit(id, requests(id, vec![Operation::Read { sector: 1, bytes: 60 << 10 }]));
        assert_eq!(disk.wait()[0].id, id);
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(disk.port.counters().held, 1);
    assert!(std::fs::read(&path).unwrap().iter().all(|byte| *byte == 0));
    std::fs::rename(&away, &stamps).unwrap();
    assert_eq!(disk.wait()[0].id, 0);
    assert_eq!(Fences::of(&stamps.join("s")).newest().unwrap().unwrap().1.generation, 1);
}

#[test]
fn an_image_that_is_no_longer_shared_has_one_stamp_that_says_the_same() {
    let directory = host::directory();
    let path = host::image(directory.path(), "a.img", 128);
    let stamp = directory.path().join("a.img.lockstep");
    let fences = Fences::of(&stamp);
    for generation in [3, 4] {
        let disk = Host::open(&path, SHARED).unwrap();
        disk.port.go_live(generation, Protection::Unprotected).unwrap();
        disk.port.submit(0, requests(0, vec![Operation::Write { sector: 0, data: vec![1; 512] }]));
        assert_eq!(disk.wait().len(), 1);
        assert!(!fences.newest().unwrap().unwrap().1.clean);
        disk.port.ended().unwrap();
    }
    let (_, newest) = fences.newest().unwrap().unwrap();
    assert_eq!((newest.generation, newest.clean, newest.mode), (4, true, Mode::Shared));
    // When one host opens the image alone, the guest gets the same disk and the image is not stale.
    let before = Host::open(&path, SHARED).unwrap().port.config();
    let alone = Host::open(&path, ",mode=separate").unwrap();
    assert_eq!((alone.port.config().serial, fences.newest().unwrap()), (before.serial, None));
    assert_eq!(ImageMetadata::read(&stamp).unwrap(), Some(newest));
    alone.port.check_generation(Some(4)).unwrap();
    assert!(alone.port.check_generation(Some(5)).is_err());
    drop(alone);
    // A process that loses its lock also loses its right to change the image. This can happen if a network file
    // system's server drops the locks of a host that is cut off.
    let old = Host::open(&path, SHARED).unwrap();
    old.port.go_live(5, Protection::Unprotected).unwrap();
    old.port.submit(0, requests(0, vec![Operation::Write { sector: 0, data: vec![2; 512] }]));
    assert_eq!(old.wait().len(), 1);
    fences.clear().unwrap();
    old.port.submit(1, requests(1, vec![Operation::Write { sector: 0, data: vec![3; 512] }]));
    eventually("it has lost", || old.port.lost());
    assert_eq!(std::fs::read(&path).unwrap()[0], 2);
}

#[test]
fn a_damaged_newest_stamp_is_not_passed_over() {
    let directory = host::directory();
    let path = host::image(directory.path(), "a.img", 128);
    let disk = Host::open(&path, SHARED).unwrap();
    disk.port.go_live(1, Protection::Unprotected).unwrap();
    disk.port.submit(0, requests(0, vec![Operation::Write { sector: 0, data: vec![1; 512] }]));
    assert_eq!(disk.wait().len(), 1);
    drop(disk);
    std::fs::write(directory.path().join("a.img.lockstep.1"), "{}").unwrap();
    let open = |settings: &str| DiskPort::open(&spec(&path, settings), Owner::Pair("vm"), &|_| false);
    assert!(open(SHARED).is_err());
    drop(open(&format!("{SHARED},force")).unwrap());
    drop(open(SHARED).unwrap());
}

/// An NFS server keeps a lease on a file that a client has open, also after that client's death. The survivor could not
/// remove the file. A write lease shows whether a file is open.
#[test]
fn a_live_host_does_not_keep_its_metadata_file_open() {
    use std::os::fd::AsRawFd;

    use lockstep_hypervisor::disk::fence::{Fences, Fencing};
    use lockstep_hypervisor::disk::metadata::ImageMetadata;
    use nix::libc;

    let directory = tempfile::tempdir().unwrap();
    let fences = Fences::of(&directory.path().join("image.lockstep"));
    let take = |generation| {
        let metadata = ImageMetadata::new("vm", lockstep_hypervisor::disk::spec::Mode::Shared).unwrap();
        fences.take(&ImageMetadata { generation, ..metadata }, 0).unwrap().expect("it is the newest")
    };
    let (number, right) = take(1);
    // A process that another test is starting may have a descriptor of the new file for a moment.
    lockstep_testbed::eventually("nobody has the file open", || {
        let file = std::fs::File::open(fences.path(number)).unwrap();
        // SAFETY: the descriptor is open, and the calls take only numbers.
        let lease = |kind: i32| unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, kind) } == 0;
        (lease(libc::F_WRLCK) && lease(libc::F_UNLCK)).then_some(())
    })
    .unwrap();
    assert!(right.holds().unwrap());
    let (_, next) = take(2);
    assert!(!right.holds().unwrap() && next.holds().unwrap());
}
