//! Tests that pause, resume, reset and the attachment of an image are part of a machine's execution: they are in the log, and a replay repeats them
//! with equal digests.
//!
//! While a machine is paused, its state does not change and its clock does not advance.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lockstep_abi::root_image::{MAGIC, SUPERBLOCK};
use lockstep_hypervisor::execution::Backends;
use lockstep_hypervisor::execution::file_log::FileLog;
use lockstep_hypervisor::execution::recorder::Recorder;
use lockstep_hypervisor::host::vcpu_thread::VcpuThread;
use lockstep_hypervisor::migration::snapshot;
use lockstep_machine::log::entry::{Body, Entry};
use lockstep_machine::log::file::{LogReader, LogWriter};
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{Control, EndReason, Event};
use lockstep_machine::machine::safepoint::Safepoints;
use lockstep_machine::machine::snapshot::RootImageId;
use lockstep_machine::machine::{Machine, Tracking, root_image};
use lockstep_machine::os::host_events::HostEvents;
use support::eventually;
use support::recording::machine::{Terminal, boot, digests, read_log, replay};
use support::recording::moving::replay_moving;
use support::recording::script::Script;

/// A running, recorded guest and its output.
struct Guest {
    world: Arc<HostEvents>,
    terminal: Arc<Terminal>,
    safepoints: Safepoints,
    thread: Option<VcpuThread<EndReason>>,
    file: std::path::PathBuf,
    _directory: tempfile::TempDir,
}

impl Guest {
    fn start(command_line: &str) -> Guest {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("guest.log");
        let boot = boot(command_line);
        let mut machine = Machine::new(&boot, Tracking::On).expect("a machine");
        let safepoints = machine.safepoints();
        let world = HostEvents::new(safepoints.clone(), 0, 0);
        let terminal = Arc::new(Terminal::default());
        let log = FileLog::new(LogWriter::create(&file, &boot).expect("a log file"));
        // After a digest the guest faults on each page again. With more digests it would do little else.
        let mut door = Recorder::new(world.clone(), Backends::console(terminal.clone()), log, 20_000_000);
        let thread = VcpuThread::spawn(move || {
            let end = machine.run(&mut door).expect("it ends by itself");
            door.into_log().close().expect("the log closes");
            end
        });
        Guest { world, terminal, safepoints, thread: Some(thread.expect("a thread")), file, _directory: directory }
    }

    /// Waits until the guest has printed `text` this many times.
    fn says(&self, text: &str, times: usize) {
        let what = format!("{times} times {text:?}");
        eventually(&what, || (self.terminal.screen().matches(text).count() >= times).then_some(()));
    }

    fn instant(&self) -> (u64, u64) {
        (self.safepoints.exits(), self.safepoints.count())
    }

    fn pause(&self) {
        self.world.control(Control::Pause);
        eventually("the pause", || self.world.paused().then_some(()));
    }

    fn resume(&self) {
        self.world.control(Control::Resume);
        eventually("the resumption", || (!self.world.paused()).then_some(()));
    }

    /// Stops the guest and returns its log entries.
    fn stop(&mut self) -> Vec<Entry> {
        self.world.stop();
        let thread = self.thread.take().expect("stopped once");
        eventually("the guest to stop", || thread.finished().then_some(()));
        assert_eq!(thread.join().expect("the vCPU thread does not panic"), EndReason::Stopped);
        self.world.end();
        read_log(&self.file).1
    }

    /// Replays the log in one machine, and again in a sequence of machines.
    fn replays(&self, entries: &[Entry]) {
        let replayed = replay(&self.file);
        assert_eq!(replayed.end.as_ref().ok(), Some(&EndReason::Stopped), "{replayed:?}");
        assert_eq!(replayed.tally.digests, digests(entries));
        assert_eq!(replayed.screen, self.terminal.screen());
        assert!(replayed.complete);
        // Each move copies the memory, so the number of moves does not grow with the length of the log.
        // The machine may move at each exit and before each entry. A busy host logs many entries between two exits.
        let one_in = ((entries.last().map_or(0, |entry| entry.at.exits) + entries.len() as u64) / 60).max(1);
        let (end, moves, tally, screen) = replay_moving(&self.file, 77, one_in);
        assert!(matches!(end, Ok(EndReason::Stopped)), "{end:?} {moves:?}");
        assert_eq!((tally.digests, &screen), (digests(entries), &self.terminal.screen()));
        println!("{} entries, {} digests, {moves:?}", entries.len(), tally.digests);
    }
}

fn controls(entries: &[Entry]) -> Vec<Control> {
    let control = |entry: &Entry| if let Body::Control(control) = entry.body { Some(control) } else { None };
    entries.iter().filter_map(control).collect()
}

/// Writes an image that begins with `word`, under its digest.
fn write_image(directory: &Path, word: u64) -> RootImageId {
    let mut bytes = vec![0; 8192];
    bytes[..8].copy_from_slice(&word.to_le_bytes());
    bytes[SUPERBLOCK..][..4].copy_from_slice(&MAGIC);
    let digest = xxhash_rust::xxh3::xxh3_128(&bytes);
    fs::write(directory.join(format!("{digest:032x}")), &bytes).unwrap();
    RootImageId { bytes: bytes.len() as u64, digest }
}

/// Whether any process has this image open or mapped. The back end `process` has some of its own.
fn is_in_use(directory: &Path, image: RootImageId) -> bool {
    let file = directory.join(format!("{:032x}", image.digest));
    fs::read_dir("/proc").unwrap().flatten().any(|process| {
        let mut open = fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        open.any(|descriptor| descriptor.path().read_link().is_ok_and(|target| target == file))
            || fs::read_to_string(process.path().join("maps")).is_ok_and(|maps| maps.contains(file.to_str().unwrap()))
    })
}

#[test]
fn attached_images_replay_and_are_closed_when_the_guest_detaches_them() {
    let directory = tempfile::tempdir().unwrap();
    let (images, path) = ([1, 2, 3, 4].map(|word| write_image(directory.path(), word)), directory.path().to_owned());
    root_image::fetch_with(|| Box::new(move |id| Ok(path.join(format!("{:032x}", id.digest)))));
    let in_use = || images.map(|image| is_in_use(directory.path(), image));
    let mut guest = Guest::start("probe-pv images hz=200");
    guest.says("the empty window has 0xffffffffffffffff", 1);
    // The third one gets the slot and the address of the first.
    for (word, (image, slot)) in (1..).zip(images.into_iter().zip([0, 1, 0])) {
        guest.world.control(Control::Attach(image));
        guest.world.control(Control::Attach(image));
        guest.says(&format!("slot {slot} has {word:#x} of 8192 bytes, {:032x}", image.digest), 1);
        guest.says("has left 0xffffffffffffffff", word - 1);
        guest.says(&format!("reading {word:#x}"), 5);
        assert_eq!(in_use(), [1, 2, 3, 4].map(|other| other == word));
    }
    guest.world.control(Control::Attach(RootImageId { bytes: 1 << 40, digest: 5 }));
    guest.world.control(Control::Reset);
    guest.says("the empty window has 0xffffffffffffffff", 2);
    assert_eq!(in_use(), [false; 4]);
    guest.world.control(Control::Attach(images[3]));
    guest.says("reading 0x4", 5);
    let entries = guest.stop();
    assert_eq!(guest.terminal.screen().matches(" bytes, ").count(), 4, "{}", guest.terminal.screen());
    guest.replays(&entries);
    let named = snapshot::images(&mut LogReader::open(&guest.file).unwrap());
    assert!(named.len() == 5 && images.iter().all(|image| named.contains(image)), "{named:?}");
}

#[test]
fn a_reset_machine_boots_again_and_replays() {
    for command_line in ["mix 5 1000 hz=1000", "compute 1000 seed=3 hz=1000", "ticker hz=100"] {
        let mut guest = Guest::start(command_line);
        let began = command_line.split(' ').next().expect("a word");
        // Reset it once early, at any point, and then several times in the middle of its work.
        guest.world.control(Control::Reset);
        for resets in 1..=4 {
            guest.says(if began == "ticker" { "tick" } else { "\n" }, resets);
            guest.world.control(Control::Reset);
        }
        guest.says("\n", 5);
        // Operations are carried out in their order, so the last reset is over when the machine pauses.
        guest.pause();
        let entries = guest.stop();
        assert_eq!(controls(&entries), [[Control::Reset; 5].as_slice(), &[Control::Pause]].concat());
        guest.replays(&entries);
    }
}

/// A reset removes all earlier state: two machines with different histories are equal after their resets.
#[test]
fn a_reset_machine_is_as_at_its_boot() {
    let boot = boot("mix 9 1");
    let life = |exits: usize| {
        let mut machine = Machine::new(&boot, Tracking::On).expect("a machine");
        let past = (0..exits).map(|i| (i % 3 == 2).then_some(Event::Digest));
        let reset = [Some(Event::Control(Control::Reset)), Some(Event::Digest), None, None, None, Some(Event::Digest)];
        let mut door = Script::new(past.chain(reset).chain([Some(Event::Stop)]));
        assert_eq!(machine.run(&mut door).expect("it ends"), EndReason::Stopped);
        let n = door.digests.len();
        door.digests.drain(n - 2..).map(|(at, digest)| (at.polls, digest)).collect::<Vec<_>>()
    };
    let (fresh, worn) = (life(0), life(90));
    for ((polls, one), (other_polls, other)) in fresh.iter().zip(&worn) {
        assert_eq!(polls, other_polls);
        assert!(one.same_state(other), "{one:?}\n{other:?}");
    }
    // Their state equals that of a machine after its boot.
    let mut machine = Machine::new(&boot, Tracking::On).expect("a machine");
    let mut door = Script::new([Some(Event::Digest), Some(Event::Stop)]);
    machine.run(&mut door).expect("it ends");
    assert!(door.digests[0].1.same_state(&fresh[0].1), "{:?}\n{:?}", door.digests[0].1, fresh[0].1);
    assert_eq!(machine.at(), ExecutionPoint::BOOT);
}

#[test]
fn a_paused_machine_stands_still_and_its_clock_with_it() {
    let mut guest = Guest::start("mix 6 1000 hz=1000");
    for round in 1..=5 {
        guest.says("mix", round);
        guest.pause();
        let (at, clock) = (guest.instant(), guest.world.guest_ns());
        // Host events during the pause have no effect.
        guest.world.input_waits();
        guest.world.packets_wait();
        guest.world.disk_done();
        std::thread::sleep(Duration::from_millis(50));
        assert_eq!((guest.instant(), guest.world.guest_ns()), (at, clock));
        guest.resume();
        eventually("the guest to go on", || (guest.instant() > at && guest.world.guest_ns() > clock).then_some(()));
    }
    // A paused machine can be reset and stopped.
    guest.pause();
    let at = guest.instant();
    guest.world.control(Control::Reset);
    eventually("the reset", || (guest.safepoints.exits() > at.0).then_some(()));
    let at = guest.instant();
    std::thread::sleep(Duration::from_millis(20));
    assert_eq!(guest.instant(), at, "it does not boot before it is resumed");
    let entries = guest.stop();
    let mut expected = [Control::Pause, Control::Resume].repeat(5);
    expected.extend([Control::Pause, Control::Reset]);
    assert_eq!(controls(&entries), expected);
    // The log has no entries between a pause and its end.
    for (i, entry) in entries.iter().enumerate() {
        if entry.body == Body::Control(Control::Pause) {
            assert!(matches!(entries[i + 1].body, Body::Control(_)), "{:?}", &entries[i..i + 3]);
        }
    }
    guest.replays(&entries);
}

/// Nanoseconds since 1970 UTC.
fn wall_clock_ns() -> u64 {
    lockstep_machine::os::clock::wall_clock_ns()
}

/// The guest's wall clock equals the host's after a pause and after a reset.
#[test]
fn the_wall_clock_is_right_after_a_pause_and_a_reset() {
    /// The allowed difference, in nanoseconds.
    const TOLERANCE: u64 = 2_000_000;
    let mut guest = Guest::start("probe-time hz=1000");
    let is_right = || {
        let (lines, before) = (guest.terminal.screen().lines().count(), wall_clock_ns());
        // Skip one line, because it may have been printed in part before.
        let told = eventually("another line", || {
            let screen = guest.terminal.screen();
            let mut whole = screen.split_inclusive('\n').skip(lines + 1).filter_map(|line| line.strip_suffix('\n'));
            whole.find_map(|line| line.trim().strip_prefix("wall ")?.parse::<u64>().ok())
        });
        let after = wall_clock_ns();
        assert!((before - TOLERANCE..=after + TOLERANCE).contains(&told), "{before} to {after}: {told}");
    };
    is_right();
    guest.pause();
    std::thread::sleep(Duration::from_millis(50));
    guest.resume();
    is_right();
    guest.world.control(Control::Reset);
    is_right();
    let entries = guest.stop();
    assert!(entries.iter().filter(|entry| matches!(entry.body, Body::WallClock(_))).count() >= 2);
    guest.replays(&entries);
}
