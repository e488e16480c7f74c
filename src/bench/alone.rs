//! Runs a guest without a pair, in this process: the baseline of other measurements, and the source of recordings.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use lockstep_hypervisor::execution::recorder::{Log, Recorder};
use lockstep_hypervisor::execution::{Backends, Console};
use lockstep_hypervisor::host::vcpu_thread::VcpuThread;
use lockstep_machine::machine::interface::{ConsoleInput, EndReason};
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::machine::{Machine, Tracking, cpuid, vcpu};
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_machine::os::host_events::HostEvents;

/// What a guest printed.
#[derive(Default)]
struct Printed(Mutex<Vec<u8>>);

impl Console for Printed {
    fn output(&self, _: u64, bytes: &[u8]) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(bytes);
    }

    fn take(&self, _: usize) -> Option<ConsoleInput> {
        None
    }

    fn logged(&self, _: &ConsoleInput, _: u64) {}

    fn ended(&self, _: u64, _: &EndReason) {}

    fn replayed_output(&self, _: u64, _: &[u8]) {}

    fn replayed_input(&self, _: &ConsoleInput, _: u64) {}
}

/// The result of a finished run.
pub struct Ran<L> {
    /// What the guest printed.
    pub printed: String,
    /// How long it ran, from its first instruction to its last.
    pub took: Duration,
    /// Processor time that its vCPU thread used in this time.
    pub processor: Duration,
    /// The run's log.
    pub log: L,
}

/// The boot data for an application of the built-in guest.
pub fn boot(application: &str, arguments: &str) -> anyhow::Result<Boot> {
    Ok(Boot {
        name: "bench".into(),
        memory_bytes: 64 << 20,
        command_line: format!("{application} {arguments}"),
        boot_time_ns: wall_clock_ns(),
        net: None,
        disk: None,
        root: None,
        cpuid: cpuid::template(&vcpu::host_cpuid()?),
        image: lockstep_guests::IMAGE.to_vec(),
    })
}

/// Runs the guest until it ends, or stops it after `limit`. `watch` is called every 20 ms; if it returns an error, the
/// run is given up.
pub fn run<L: Log + Send + 'static>(
    boot: &Boot,
    log: L,
    limit: Option<Duration>,
    mut watch: impl FnMut(Duration) -> anyhow::Result<()>,
) -> anyhow::Result<Ran<L>> {
    let tracking = if L::DIGESTS { Tracking::On } else { Tracking::Off };
    let mut machine = Machine::new(boot, tracking)?;
    let world = HostEvents::new(machine.safepoints(), 0, 0);
    let printed = Arc::new(Printed::default());
    let began = Instant::now();
    let thread = {
        let (world, printed) = (world.clone(), printed.clone());
        VcpuThread::spawn(move || {
            let mut door = Recorder::new(world, Backends::console(printed), log, DIGEST_EVERY_NS);
            let (began, used) = (Instant::now(), processor_time());
            let result = machine.run(&mut door);
            (result, began.elapsed(), processor_time().saturating_sub(used), door.into_log())
        })?
    };
    let give_up = AtomicBool::new(false);
    let mut trouble = None;
    while !thread.finished() {
        std::thread::sleep(Duration::from_millis(20));
        let elapsed = began.elapsed();
        if let Err(error) = watch(elapsed) {
            trouble.get_or_insert(error);
            give_up.store(true, SeqCst);
        }
        if give_up.load(SeqCst) {
            world.abandon();
            thread.kick();
        } else if limit.is_some_and(|limit| elapsed >= limit) {
            world.stop();
        }
    }
    world.end();
    let (result, took, processor, log) = thread.join().map_err(|_| anyhow::anyhow!("the vCPU thread panicked"))?;
    if let Some(trouble) = trouble {
        return Err(trouble);
    }
    result?;
    let bytes = std::mem::take(&mut *printed.0.lock().unwrap_or_else(PoisonError::into_inner));
    Ok(Ran { printed: String::from_utf8_lossy(&bytes).into_owned(), took, processor, log })
}

/// Processor time that the calling thread and its guest's processes have used; zero if the system does not report it.
pub(crate) fn processor_time() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
        + Duration::from_nanos(lockstep_machine::machine::process::used_ns(Some(nix::unistd::gettid())))
}

/// The interval between two digests, as in `lockstep record`.
const DIGEST_EVERY_NS: u64 = 1_000_000_000;

/// The time that `compute` measured itself, from its line `compute done: N rounds in X us`.
pub(crate) fn compute_seconds(printed: &str) -> anyhow::Result<f64> {
    let line = printed.lines().find(|line| line.starts_with("compute done:")).context("`compute` did not finish")?;
    let us = line.split(' ').rev().nth(1).and_then(|word| word.parse::<f64>().ok());
    Ok(us.with_context(|| format!("not what `compute` ends with: {line}"))? / 1e6)
}
