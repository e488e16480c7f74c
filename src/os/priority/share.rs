//! Bounds the share of the processors that the real-time threads of a process take.
//!
//! The work of an arbiter, a storage node or an agent grows with the number of VMs. At real-time priority, a backlog of
//! it would starve the guests and the disks' threads, whose progress is what ends the backlog. So a *governor* thread makes
//! those threads ordinary ones whenever they have used their share. They still get what other threads leave, and have
//! their priority back within a few periods, so heartbeats stay in time.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, io, thread};

use nix::libc;
use nix::time::{ClockId, ClockNanosleepFlags, clock_gettime, clock_nanosleep};

/// The real-time threads of a process may use one in so many processors.
const SHARE_DIVISOR: u32 = 4;
/// The period over which the share holds.
const PERIOD: Duration = Duration::from_millis(50);
/// The governor's priority, above that of all threads that it governs.
const GOVERNOR_PRIORITY: i32 = 3;

/// Starts the governor of this process. Without the permission for real-time priorities, there is nothing to govern.
pub fn limit_realtime_share() -> io::Result<()> {
    let processors = thread::available_parallelism().map_or(1, usize::from) as u32;
    let budget = PERIOD * processors / SHARE_DIVISOR;
    let governor = move || {
        // A resource limit may allow only the priority of the others. They then take turns with the governor.
        if (1..=GOVERNOR_PRIORITY).rev().any(super::set_round_robin) {
            let Err(error) = govern(budget);
            tracing::warn!(%error, "the share of the real-time threads is not limited any more");
        }
    };
    thread::Builder::new().name("governor".into()).spawn(governor).map(drop)
}

/// Lets the real-time threads use `budget` in each [`PERIOD`].
fn govern(budget: Duration) -> io::Result<std::convert::Infallible> {
    let mut before = realtime_threads()?;
    loop {
        let began = Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC)?);
        // The clock of the process's CPU time stands still while it is idle, so this costs an idle host no wake-ups.
        sleep_on(ClockId::CLOCK_PROCESS_CPUTIME_ID, budget)?;
        let mut threads = realtime_threads()?;
        let used_since = |(id, thread): (&libc::pid_t, &RealtimeThread)| {
            before.get(id).map(|earlier| thread.cpu_time.saturating_sub(earlier.cpu_time))
        };
        let used: Duration = threads.iter().filter_map(used_since).sum();
        let earned_at = began + PERIOD.mul_f64(used.div_duration_f64(budget));
        if let Some(excess) = earned_at.checked_sub(clock_gettime(ClockId::CLOCK_MONOTONIC)?.into()) {
            for (id, thread) in &threads {
                // A thread without privileges must not lose this flag.
                set_scheduler(*id, libc::SCHED_OTHER | (thread.policy & libc::SCHED_RESET_ON_FORK), 0);
            }
            let slept = sleep_on(ClockId::CLOCK_MONOTONIC, excess);
            threads.iter().for_each(|(id, thread)| set_scheduler(*id, thread.policy, thread.priority));
            slept?;
            threads = realtime_threads()?;
        }
        before = threads;
    }
}

/// Sleeps for `duration` of this clock, or until a signal.
fn sleep_on(clock: ClockId, duration: Duration) -> io::Result<()> {
    match clock_nanosleep(clock, ClockNanosleepFlags::empty(), &duration.into()) {
        Ok(_) | Err(nix::Error::EINTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

struct RealtimeThread {
    policy: i32,
    priority: i32,
    cpu_time: Duration,
}

/// The real-time threads of this process by their IDs, without the calling one.
fn realtime_threads() -> io::Result<BTreeMap<libc::pid_t, RealtimeThread>> {
    let own = nix::unistd::gettid().as_raw();
    let ids = fs::read_dir("/proc/self/task")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Ok(ids.filter(|id| *id != own).filter_map(|id| Some((id, realtime_thread(id)?))).collect())
}

/// `None`: the thread is an ordinary one, or has ended.
fn realtime_thread(id: libc::pid_t) -> Option<RealtimeThread> {
    /// The low bits of the ID of a thread's CPU clock. `pthread_getcpuclockid` makes the same, but needs a `pthread_t`.
    const THREAD_CLOCK: libc::clockid_t = 6;
    // SAFETY: the call takes no pointer.
    let policy = unsafe { libc::sched_getscheduler(id) };
    let mut parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the call writes one `sched_param`, which outlives it.
    let has_ended = unsafe { libc::sched_getparam(id, &mut parameters) } != 0;
    if has_ended || policy & !libc::SCHED_RESET_ON_FORK != libc::SCHED_RR {
        return None;
    }
    let cpu_time = clock_gettime(ClockId::from_raw((!id << 3) | THREAD_CLOCK)).ok()?.into();
    Some(RealtimeThread { policy, priority: parameters.sched_priority, cpu_time })
}

fn set_scheduler(id: libc::pid_t, policy: i32, sched_priority: i32) {
    // SAFETY: the call reads one `sched_param`, which outlives it. It fails only if the thread has ended.
    unsafe { libc::sched_setscheduler(id, policy, &libc::sched_param { sched_priority }) };
}
