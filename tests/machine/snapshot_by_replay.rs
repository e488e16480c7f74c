//! Tests that a replay takes snapshots that equal the recorded machine at their places in the log: a replay from each of
//! them matches all later outputs and digests, and comes to the same later snapshots.

use std::fs::File;
use std::io::{Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use lockstep_hypervisor::execution::captures::{Moment, When};
use lockstep_hypervisor::host::replay::{Replayed, open};
use lockstep_hypervisor::host::snapshot_maker;
use lockstep_hypervisor::migration::state::GuestState;
use lockstep_machine::log::entry::Body;
use lockstep_machine::log::file::LogReader;
use lockstep_machine::log::frame;
use lockstep_machine::log::frame::FrameKind;
use lockstep_machine::machine::snapshot::Boot;
use support::recording::disk::{CONFIG, Manner, SlowDisk};
use support::recording::machine::{Recording, boot, digests, read_log, record, record_with, write_log};
use support::recording::moving::differences;

use crate::log_pcap::record_echo;

/// A snapshot in a file.
struct Taken {
    moment: Moment,
    state: GuestState,
    file: PathBuf,
}

impl Taken {
    /// The place in the log, apart from where the replay has started.
    fn place(&self) -> Moment {
        Moment { log_bytes: 0, ..self.moment }
    }
}

/// Replays a log, and takes a snapshot into `directory` every `entries` entries.
fn snapshots<R: Read + Send + 'static>(
    log: LogReader<R>,
    entries: u64,
    directory: &Path,
) -> (anyhow::Result<Replayed>, Vec<Taken>) {
    let taken = Arc::new(Mutex::new(Vec::new()));
    let (list, directory) = (taken.clone(), directory.to_owned());
    let when = When::Every { entries, bytes: u64::MAX, clock_ns: u64::MAX };
    let replayed = snapshot_maker::make(
        log,
        when,
        None,
        &Arc::default(),
        |_| (),
        move |snapshot| {
            let file = directory.join(format!("before-{}", snapshot.moment.entry));
            snapshot.write(File::create(&file)?)?;
            let (moment, state) = (snapshot.moment, snapshot.state);
            list.lock().expect("not poisoned").push(Taken { moment, state, file });
            Ok(())
        },
    );
    let taken = std::mem::take(&mut *taken.lock().expect("not poisoned"));
    (replayed, taken)
}

/// The frames of the log in `file` from the one with entry number `entry` on.
fn frames_from(file: &Path, entry: u64) -> Vec<u8> {
    let mut bytes = std::fs::read(file).expect("the log");
    let mut at = 0;
    while let Some((frame, length)) = frame::parse(&bytes[at..]).expect("a valid log") {
        let has_it = frame.kind == FrameKind::Entries && frame.number + u64::from(frame.count) > entry;
        if has_it || frame.kind == FrameKind::Close {
            break;
        }
        at += length;
    }
    bytes.split_off(at)
}

/// Takes about `count` snapshots of the log in `file`, and replays the rest of the log from each. Returns them.
fn check(file: &Path, count: u64) -> Vec<Taken> {
    let directory = tempfile::tempdir().expect("a directory");
    let (_, entries) = read_log(file);
    let every = entries.len() as u64 / (count + 1);
    let (replayed, taken) = snapshots(open(file, None).expect("a log"), every, directory.path());
    let replayed = replayed.expect("an equivalent replay");
    assert!(replayed.complete && replayed.tally.digests == digests(&entries), "{replayed:?}");
    assert!(taken.len() as u64 >= count / 2, "{} of {count} snapshots", taken.len());
    for (index, from) in taken.iter().enumerate() {
        let Moment { entry, skip_bytes, .. } = from.moment;
        let rest = Cursor::new(frames_from(file, entry));
        let log = LogReader::after_snapshot(&from.file, rest, skip_bytes).expect("a snapshot and its log");
        let (again, later) = snapshots(log, every, directory.path());
        let again = again.unwrap_or_else(|error| panic!("from {:?}: {error:#}", from.moment));
        assert_eq!((again.from, again.complete, &again.end), (entry, true, &replayed.end));
        assert_eq!(again.tally.digests, digests(&entries[entry as usize..]), "from {:?}", from.moment);
        assert_eq!(later.len(), taken.len() - index - 1);
        for (one, other) in taken[index + 1..].iter().zip(&later) {
            assert_eq!(one.place(), other.place());
            assert_eq!(differences(&one.state.machine, &other.state.machine), [""; 0], "at {:?}", one.moment);
            assert_eq!((&one.state.position, &one.state.console), (&other.state.position, &other.state.console));
        }
    }
    println!("{}: {} entries, {:?}", file.display(), entries.len(), taken.iter().map(|t| t.moment).collect::<Vec<_>>());
    taken
}

#[test]
fn a_snapshot_by_replay_equals_the_recorded_machine() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("guest.log");
    let how = Recording { digest_every: Duration::from_millis(3), typist: Some(5), ..Recording::default() };
    let waits = Recording { deadline: Duration::from_secs(2), ..how };
    let mut inside_a_frame = 0;
    for (command_line, how) in [("mix 7 2 hz=1000", how), ("compute 2 seed=3 hz=1000", how), ("shell hz=1000", waits)] {
        record(&boot(command_line), &file, how);
        inside_a_frame += check(&file, 5).iter().filter(|taken| taken.moment.skip_bytes > 0).count();
    }
    assert!(inside_a_frame > 0, "some snapshots were taken between two entries of a frame");
}

#[test]
fn a_snapshot_by_replay_has_disk_requests_in_flight() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("disk.log");
    let boot = Boot { disk: Some(CONFIG), ..boot("disk seed=9 operations=300 size=4000000 depth=12 overlap=1 hz=250") };
    let manner = Manner { seed: 9, slow_us: 500, fails: 0, backup_reads: false };
    let disk = OnceLock::new();
    let how = Recording { digest_every: Duration::from_millis(3), ..Recording::default() };
    let recorded =
        record_with(&boot, &file, how, |world| disk.get_or_init(|| Arc::new(SlowDisk::start(world, manner))).clone());
    assert!(recorded.screen.contains("the end, ok"), "{recorded:?}");
    check(&file, 8);
}

#[test]
fn a_snapshot_by_replay_has_the_network_card() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("echo.log");
    record_echo(directory.path(), &file);
    check(&file, 5);
}

#[test]
fn a_log_that_does_not_follow_its_snapshot_is_refused_by_name() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("guest.log");
    let how = Recording { digest_every: Duration::from_millis(3), ..Recording::default() };
    record(&boot("mix 7 6 hz=1000"), &file, how);
    let (_, taken) = snapshots(open(&file, None).expect("a log"), 31, directory.path());
    let from = taken.iter().find(|taken| taken.moment.skip_bytes > 0).expect("a snapshot inside a frame");
    let Moment { entry, skip_bytes, .. } = from.moment;
    let fails = |from_entry, skip_bytes, why: &str| {
        let rest = Cursor::new(frames_from(&file, from_entry));
        let log = LogReader::after_snapshot(&from.file, rest, skip_bytes).expect("a snapshot");
        let error = snapshots(log, u64::MAX, directory.path()).0.expect_err("another log");
        assert!(format!("{error:#}").contains(why), "{error:#}");
    };
    fails(entry, u32::MAX, &format!("entry {entry} is damaged"));
    fails(entry, 0, "a frame starts at entry");
    let later = taken.last().expect("many snapshots").moment.entry;
    fails(later, skip_bytes, "a frame starts at entry");
    // A snapshot that is not complete.
    let bytes = std::fs::read(&from.file).expect("the snapshot");
    std::fs::write(&from.file, &bytes[..bytes.len() - 1]).expect("a file");
    let cut = LogReader::after_snapshot(&from.file, std::io::empty(), 0).expect_err("half a frame");
    assert!(cut.to_string().contains("ends inside the snapshot"), "{cut}");
}

#[test]
fn there_is_no_snapshot_after_a_divergence() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("guest.log");
    let how = Recording { digest_every: Duration::from_millis(3), ..Recording::default() };
    record(&boot("mix 7 2 hz=1000"), &file, how);
    let (boot, mut entries) = read_log(&file);
    let middle = entries.len() / 2;
    let wrong = middle + entries[middle..].iter().position(|entry| matches!(entry.body, Body::Output { .. })).unwrap();
    entries[wrong].tamper();
    write_log(&file, &boot, &entries);
    // A faster processor logs fewer ticks.
    let (replayed, taken) = snapshots(open(&file, None).expect("a log"), wrong as u64 / 8, directory.path());
    let error = replayed.expect_err("an output that the log does not have");
    assert!(format!("{error:#}").contains(&wrong.to_string()), "{error:#}");
    let places = Vec::from_iter(taken.iter().map(|taken| taken.moment.entry));
    assert!(places.len() > 3 && places.iter().all(|entry| *entry <= wrong as u64), "{places:?} before {wrong}");
}
