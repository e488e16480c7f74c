//! The health check, with Docker's rules. The kernel runs it by its own timers, so a replay runs it too.

use alloc::vec::Vec;

use linux_raw_sys::general::{O_RDWR, SIGKILL};
use lockstep_abi::streams::Health;
use lockstep_runtime::single::Single;

use super::launch::{self, Command};
use crate::process::incident::{self, Kind};
use crate::process::thread::{self, Thread};
use crate::sched::{self, WaitQueue};
use crate::syscall::open::open_dentry;
use crate::tty::line;
use crate::{clock, paths, signal};

struct Check {
    command: Command,
    /// From the end of one check to the start of the next.
    interval_ns: u64,
    timeout_ns: u64,
    /// Until the first success, failures within this time after the boot do not count.
    start_period_ns: u64,
    /// The interval meanwhile.
    start_interval_ns: u64,
    /// So many failures in a row make the program unhealthy.
    retries: u64,
}

static CHECK: Single<Option<Check>> = Single::new(None);

/// Begins to run this command, if there is one. `times` has the numbers of a [`Check`], separated by commas.
pub fn init(arguments: Vec<Vec<u8>>, times: Option<&str>) {
    let numbers: Vec<u64> = times.unwrap_or_default().split(',').map_while(|number| number.parse().ok()).collect();
    let &[interval_ns, timeout_ns, start_period_ns, start_interval_ns, retries] = &numbers[..] else { return };
    let command = Command { arguments, ..Command::default() };
    *CHECK.borrow_mut() = Some(Check { command, interval_ns, timeout_ns, start_period_ns, start_interval_ns, retries });
    line::show_health(Health::Starting);
    Thread::kernel(launch::context(), watch);
}

extern "C" fn watch() -> ! {
    let check = CHECK.borrow_mut().take().expect("`init` has put it there");
    let (started_ns, never) = (clock::now_ns().saturating_add(check.start_period_ns), WaitQueue::new());
    let (mut health, mut failures) = (Health::Starting, 0);
    loop {
        let is_starting = || health == Health::Starting && clock::now_ns() < started_ns;
        let pause_ns = if is_starting() { check.start_interval_ns } else { check.interval_ns };
        sched::sleep(&never, Some(clock::now_ns().saturating_add(pause_ns)));
        let counts = !is_starting();
        let passes = check.passes();
        failures = if passes { 0 } else { failures + u64::from(counts) };
        let new = match passes {
            true => Health::Healthy,
            false if failures >= check.retries => Health::Unhealthy,
            false => health,
        };
        if core::mem::replace(&mut health, new) != new {
            line::show_health(new);
            incident::tell(if passes { Kind::Healthy } else { Kind::Unhealthy }, &thread::current(), 0);
        }
    }
}

impl Check {
    /// Runs the command once. Its output is dropped: it may have secrets, and everybody may read the health.
    fn passes(&self) -> bool {
        let command = self.command.clone();
        let streams = || {
            let null = open_dentry(paths::find(&paths::root(), b"/dev/null", true)?, O_RDWR)?;
            Ok([null.clone(), null.clone(), null])
        };
        let Ok(process) = launch::spawn(move || command.load(streams).map_err(|failure| failure.status)) else {
            return false;
        };
        let deadline_ns = clock::now_ns().saturating_add(self.timeout_ns);
        let status = sched::wait(&[&process.signalled], Some(deadline_ns), || process.status.get());
        if process.status.get().is_none() {
            signal::send_to_group(process.id, SIGKILL);
        }
        status == Ok(Some(0))
    }
}
