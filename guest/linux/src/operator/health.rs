//! The health check, with Docker's rules. The kernel runs it by its own timers, so a replay runs it too.

use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::RefCell;

use linux_raw_sys::general::SIGKILL;
use lockstep_abi::streams::Health;
use lockstep_runtime::single::Single;

use super::launch::{self, Command, Failure};
use super::machine;
use crate::container::Container;
use crate::container::settings::parse;
use crate::fs::Context;
use crate::fs::files::Open;
use crate::ipc::pipe;
use crate::memory::user;
use crate::process::incident::{self, Kind};
use crate::process::thread::{self, Thread};
use crate::process::{self, Process};
use crate::sched::Watcher;
use crate::tty::console;
use crate::tty::line::{self, Stream};
use crate::{clock, errno, sched, signal};

/// As in Docker, so many bytes of a check's output are kept.
const OUTPUT_BYTES: usize = 4096;

/// The beginning of what a check prints.
struct Output {
    reader: Rc<Open>,
    bytes: RefCell<Vec<u8>>,
}

impl Watcher for Output {
    fn notify(self: Rc<Self>) {
        // Reading wakes the pipe's queue, which calls this again.
        let Ok(mut bytes) = self.bytes.try_borrow_mut() else { return };
        let mut buffer = [0; 1 << 10];
        while let Ok(length @ 1..) = self.reader.file.read(0, &mut buffer) {
            let room = OUTPUT_BYTES.saturating_sub(bytes.len());
            bytes.extend(&buffer[..length.min(room)]);
        }
    }
}

/// A container's check.
pub(super) struct Check {
    container: Rc<Container>,
    command: Command,
    /// From the end of one check to the start of the next.
    interval_ns: u64,
    timeout_ns: u64,
    /// Until the first success, failures within this time after the start do not count.
    start_period_ns: u64,
    /// The interval meanwhile.
    start_interval_ns: u64,
    /// So many failures in a row make the program unhealthy.
    retries: u64,
}

/// Begins to run the check of the machine's first program, if it has one.
pub fn init() {
    extern "C" fn watch() -> ! {
        if let Some((check, first)) = Check::of(&machine()).zip(process::find(process::FIRST).ok()) {
            let end = if console::terminal().is_some() { "\r\n" } else { "\n" };
            let say = |text: &str| line::write(Stream::Error, format!("lockstep: {text}{end}").as_bytes());
            check.watch(&first, |health| show(Some(health)), &say);
        }
        sched::end_thread()
    }
    if Check::of(&machine()).is_some() {
        show(Some(Health::Starting));
        Thread::kernel(Context::at(&machine().root), watch);
    }
}

/// Shows the host the health of the machine, and tells it of a change.
pub(super) fn show(health: Option<Health>) {
    static SHOWN: Single<Option<Health>> = Single::new(None);
    line::show_health(health);
    let before = core::mem::replace(&mut *SHOWN.borrow_mut(), health);
    match health.filter(|_| health != before) {
        Some(Health::Healthy) => incident::tell(Kind::Healthy, &thread::current(), 0),
        Some(Health::Unhealthy) => incident::tell(Kind::Unhealthy, &thread::current(), 0),
        Some(Health::Starting) | None => {}
    }
}

impl Check {
    /// From `health=`, the words of the command, and `health_times=`, the numbers separated by commas.
    pub fn of(container: &Rc<Container>) -> Option<Self> {
        let times = container.settings.first("health_times")?;
        let numbers: Vec<u64> = times.split(|&byte| byte == b',').map_while(parse).collect();
        let &[interval_ns, timeout_ns, start_period_ns, start_interval_ns, retries] = &numbers[..] else { return None };
        let command = Command { arguments: container.settings.all("health").collect(), ..Command::default() };
        let container = container.clone();
        Some(Check { container, command, interval_ns, timeout_ns, start_period_ns, start_interval_ns, retries })
    }

    /// Runs it again and again until the container's `first` process has ended, and reports each change.
    /// `say` writes a line into the container's output. Only operators read that, and a check may print secrets.
    pub fn watch(&self, first: &Process, mut report: impl FnMut(Health), say: &dyn Fn(&str)) {
        let started_ns = clock::now_ns().saturating_add(self.start_period_ns);
        let (mut health, mut failures) = (Health::Starting, 0);
        loop {
            let is_starting = || health == Health::Starting && clock::now_ns() < started_ns;
            let pause_ns = if is_starting() { self.start_interval_ns } else { self.interval_ns };
            let _ =
                sched::wait(&[&first.signalled], Some(clock::now_ns().saturating_add(pause_ns)), || first.status.get());
            let counts = !is_starting();
            let failure = if first.is_ending() { None } else { self.run().err() };
            let passes = failure.is_none();
            if first.is_ending() {
                return;
            }
            failures = if passes { 0 } else { failures + u64::from(counts) };
            let new = match passes {
                true => Health::Healthy,
                false if failures >= self.retries => Health::Unhealthy,
                false => health,
            };
            if core::mem::replace(&mut health, new) != new {
                failure.iter().flat_map(|text| text.lines()).for_each(|line| say(&format!("health check: {line}")));
                report(new);
            }
        }
    }

    /// Runs the command once. An error says how it has failed, and what it has printed.
    fn run(&self) -> Result<(), String> {
        let (reader, writer) = pipe::new(0);
        let output = Rc::new(Output { reader, bytes: RefCell::default() });
        output.reader.file.queue().expect("a pipe has one").add_watch(&output);
        let (command, container, own) = (self.command.clone(), self.container.clone(), output.clone());
        let streams = move || Ok([launch::null()?, writer.clone(), writer]);
        let fail = move |Failure { status, error, text }| {
            let cause = error.map(|error| format!(": {}", errno::name(error))).unwrap_or_default();
            own.bytes.replace((text + &cause).into_bytes());
            status
        };
        let process = launch::spawn(&self.container, move || command.load(&container, streams).map_err(fail));
        let process = process.map_err(|error| format!("cannot start: {}", errno::name(error)))?;
        let deadline_ns = clock::now_ns().saturating_add(self.timeout_ns);
        let status = sched::wait(&[&process.signalled], Some(deadline_ns), || process.status.get());
        if process.status.get().is_none() {
            signal::send_to_group(process.id, SIGKILL);
        }
        let how = match status {
            Ok(Some(0)) => return Ok(()),
            Ok(Some(status)) => format!("failed with status {}", launch::exit_status(status)),
            Ok(None) | Err(_) => format!("timed out after {} ms", self.timeout_ns / 1_000_000),
        };
        Err(format!("{how}\n{}", user::text(&output.bytes.borrow())))
    }
}
