//! Records guests into a log file and replays them in this process, with the same recorder, replayer and log code as
//! `lockstep record` and `lockstep replay`.

use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use lockstep_hypervisor::execution::file_log::{FileLog, FileSource, Watch};
use lockstep_hypervisor::execution::recorder::Recorder;
use lockstep_hypervisor::execution::replayer::{Replayer, Tally};
use lockstep_hypervisor::execution::{Backends, Console, Disk, NoDisk};
use lockstep_hypervisor::host::vcpu_thread::VcpuThread;
use lockstep_machine::log::entry::{Body, Entry};
use lockstep_machine::log::file::{LogReader, LogWriter};
use lockstep_machine::machine::divergence::Divergence;
use lockstep_machine::machine::interface::{ConsoleInput, EndReason, Halt};
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::machine::{Machine, Tracking, cpuid, execution_point, vcpu};
use lockstep_machine::os::host_events::HostEvents;

use crate::Random;

/// The time limit for a guest that should end by itself.
pub const DEADLINE: Duration = Duration::from_secs(120);

/// A boot record for the built-in image, with this command line and this host's processor.
pub fn boot(command_line: &str) -> Boot {
    boot_image(lockstep_guests::IMAGE.to_vec(), command_line)
}

/// A boot record for any image, with this command line and this host's processor.
pub fn boot_image(image: Vec<u8>, command_line: &str) -> Boot {
    let host = vcpu::host_cpuid().unwrap_or_else(|error| panic!("this test runs a guest: {error}"));
    Boot {
        name: "test".into(),
        memory_bytes: 32 << 20,
        command_line: command_line.into(),
        boot_time_ns: 1_700_000_000_000_000_000,
        net: None,
        disk: None,
        root: None,
        cpuid: cpuid::template(&host),
        image,
    }
}

/// The console of a guest under test: records output and supplies input.
#[derive(Default)]
pub struct Terminal(Mutex<Typed>);

#[derive(Default)]
struct Typed {
    screen: Vec<u8>,
    waiting: Vec<u8>,
    taken: u64,
}

impl Terminal {
    fn state(&self) -> MutexGuard<'_, Typed> {
        self.0.lock().expect("no thread panics while it holds this lock")
    }

    /// The guest's output.
    pub fn screen(&self) -> String {
        String::from_utf8_lossy(&self.state().screen).into_owned()
    }

    /// The number of input bytes that the guest has not read.
    fn waiting(&self) -> usize {
        self.state().waiting.len()
    }
}

impl Console for Terminal {
    fn output(&self, _: u64, bytes: &[u8]) {
        self.state().screen.extend(bytes);
    }

    fn take(&self, room: usize) -> Option<ConsoleInput> {
        let mut state = self.state();
        let length = state.waiting.len().min(room).min(ConsoleInput::MAX);
        let bytes: Vec<u8> = state.waiting.drain(..length).collect();
        let offset = state.taken;
        state.taken += bytes.len() as u64;
        (!bytes.is_empty()).then_some(ConsoleInput { session: 1, offset, bytes })
    }

    fn logged(&self, _: &ConsoleInput, _: u64) {}

    fn ended(&self, _: u64, _: &EndReason) {}

    fn replayed_output(&self, _: u64, bytes: &[u8]) {
        self.state().screen.extend(bytes);
    }

    fn replayed_input(&self, _: &ConsoleInput, _: u64) {}
}

/// The settings of a recording.
#[derive(Clone, Copy, Debug)]
pub struct Recording {
    /// The time between two digests.
    pub digest_every: Duration,
    /// The seed of continuous random input. `None`: no input.
    pub typist: Option<u64>,
    /// The limit of the input, in bytes. Each byte costs the guest two exits, so unlimited input would keep it from
    /// other work.
    pub typed_bytes: u64,
    /// The time after which the guest is asked to stop, and then given up.
    pub deadline: Duration,
    /// Whether the machine runs in safe mode.
    pub is_safe: bool,
    /// What the guest's clock shows at the boot.
    pub uptime_ns: u64,
}

impl Default for Recording {
    fn default() -> Self {
        Recording {
            digest_every: Duration::from_millis(10),
            typist: None,
            typed_bytes: 600,
            deadline: DEADLINE,
            is_safe: false,
            uptime_ns: 0,
        }
    }
}

/// The result of a recording or a replay.
#[derive(Debug)]
pub struct Ran {
    /// How it ended.
    pub end: Result<EndReason, Halt>,
    /// The execution point of its end.
    pub at: execution_point::ExecutionPoint,
    /// The guest's output.
    pub screen: String,
    /// Replay: counts of entries.
    pub tally: Tally,
    /// Replay: whether the log was closed by its writer.
    pub complete: bool,
    /// The duration.
    pub took: Duration,
}

impl Ran {
    /// The divergence that ended the replay.
    pub fn divergence(&self) -> &Divergence {
        match &self.end {
            Err(Halt::Diverged(divergence)) => divergence,
            end => panic!("no divergence: {end:?}"),
        }
    }
}

/// Records a guest into `file`.
pub fn record(boot: &Boot, file: &Path, how: Recording) -> Ran {
    record_with(boot, file, how, |_| Arc::new(NoDisk))
}

/// Records a guest into `file`. `disk` creates its disk.
pub fn record_with(
    boot: &Boot,
    file: &Path,
    how: Recording,
    disk: impl FnOnce(&Arc<HostEvents>) -> Arc<dyn Disk>,
) -> Ran {
    let mut machine = Machine::new(boot, Tracking::On).expect("a machine");
    let world = HostEvents::new(machine.safepoints(), how.uptime_ns, 0);
    if how.is_safe {
        machine.safe_mode().force();
    }
    let disk = disk(&world);
    let terminal = Arc::new(Terminal::default());
    let log = FileLog::new(LogWriter::create(file, boot).expect("a log file"));
    let mut random = Random::new(how.typist.unwrap_or(1));
    let mut typed = 0;
    let mut types = |random: &mut Random| {
        if how.typist.is_some() && typed < how.typed_bytes && terminal.waiting() < 64 {
            let length = 1 + random.below(80);
            typed += length;
            let bytes = (0..length).map(|_| random.next_u64() as u8);
            terminal.state().waiting.extend(bytes);
            world.input_waits();
        }
    };
    // Send the first input before the boot, so that each recording has some, however busy the host is.
    types(&mut random);
    let (say, done) = channel();
    let thread = {
        let (world, terminal) = (world.clone(), terminal.clone());
        VcpuThread::spawn(move || {
            let every = how.digest_every.as_nanos() as u64;
            let backends = Backends { disk, ..Backends::console(terminal) };
            let mut door = Recorder::new(world, backends, log, every);
            let began = Instant::now();
            let end = machine.run(&mut door);
            let took = began.elapsed();
            door.into_log().close().expect("the log closes");
            // The receiver exists until the thread has ended.
            let _ = say.send(());
            (end, machine.at(), took)
        })
        .expect("a thread")
    };
    let began = Instant::now();
    loop {
        let pause = match how.typist {
            Some(_) => Duration::from_micros(random.below(4000)),
            None => how.deadline.saturating_sub(began.elapsed()),
        };
        match done.recv_timeout(pause) {
            Ok(()) | Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {}
        }
        if began.elapsed() >= how.deadline {
            give_up(&world, &thread);
            break;
        }
        types(&mut random);
    }
    let (end, at, took) = thread.join().expect("the vCPU thread does not panic");
    world.end();
    Ran { end, at, screen: terminal.screen(), tally: Tally::default(), complete: true, took }
}

/// Asks the guest to stop. If that takes too long, gives it up without waiting for an execution point.
fn give_up<T: Send + 'static>(world: &HostEvents, thread: &VcpuThread<T>) {
    world.stop();
    let began = Instant::now();
    while !thread.finished() {
        if began.elapsed() > Duration::from_secs(1) {
            world.abandon();
            thread.kick();
        }
        assert!(began.elapsed() < Duration::from_secs(60), "the vCPU thread does not leave the guest");
        thread::sleep(Duration::from_millis(5));
    }
}

/// Replays the log in `file`.
pub fn replay(file: &Path) -> Ran {
    replay_with(file, Arc::new(NoDisk))
}

/// Replays the log in `file`. The replay may ask `disk` for the data of reads.
pub fn replay_with(file: &Path, disk: Arc<dyn Disk>) -> Ran {
    let reader = LogReader::open(file).expect("a log");
    let mut machine = Machine::new(&reader.boot().clone(), Tracking::On).expect("a machine");
    let watch = Arc::new(Watch::default());
    let terminal = Arc::new(Terminal::default());
    let (say, done) = channel();
    let thread = {
        let (watch, terminal) = (watch.clone(), terminal.clone());
        VcpuThread::spawn(move || {
            let backends = Backends { disk, ..Backends::console(terminal) };
            let mut door = Replayer::new(FileSource::new(reader, watch), backends);
            let began = Instant::now();
            let end = machine.run(&mut door);
            let took = began.elapsed();
            let finished = matches!(end, Ok(_) | Err(Halt::EndOfLog(_)));
            let complete = finished && door.source_mut().finish().expect("the log ends as it should");
            // The receiver exists until the thread has ended.
            let _ = say.send(());
            (end, machine.at(), door.tally(), complete, took)
        })
        .expect("a thread")
    };
    if done.recv_timeout(DEADLINE) == Err(RecvTimeoutError::Timeout) {
        watch.abandon.store(true, std::sync::atomic::Ordering::SeqCst);
        while !thread.finished() {
            thread.kick();
            thread::sleep(Duration::from_millis(5));
        }
    }
    let (end, at, tally, complete, took) = thread.join().expect("the vCPU thread does not panic");
    Ran { end, at, screen: terminal.screen(), tally, complete, took }
}

/// The boot record and the entries of a log.
pub fn read_log(file: &Path) -> (Boot, Vec<Entry>) {
    let mut reader = LogReader::open(file).expect("a log");
    let boot = reader.boot().clone();
    lockstep_hypervisor::migration::snapshot::skip(&mut reader).expect("a state");
    (boot, reader.map(|entry| entry.expect("a readable entry")).collect())
}

/// Writes a complete log.
pub fn write_log(file: &Path, boot: &Boot, entries: &[Entry]) {
    let mut writer = LogWriter::create(file, boot).expect("a log file");
    for entry in entries {
        writer.append(entry).expect("an entry that can follow");
    }
    writer.close().expect("the log closes");
}

/// The number of digests in a log.
pub fn digests(entries: &[Entry]) -> u64 {
    entries.iter().filter(|entry| matches!(entry.body, Body::Digest(_))).count() as u64
}
