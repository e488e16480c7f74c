//! A running test: a process group with a time-out, whose output goes to a file.

use std::fs::File;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::{SigSet, Signal, killpg};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;

use crate::selection::Test;

/// The time between SIGTERM and SIGKILL, in which scripts end their emulators.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

pub struct Running {
    pub test: Test,
    pub log: PathBuf,
    pub started: Instant,
    pid: Pid,
    terminated: Option<Instant>,
}

pub enum Verdict {
    Passed,
    Failed(ExitStatus),
    Terminated,
}

pub struct Outcome {
    pub verdict: Verdict,
    pub elapsed: Duration,
    /// Of the test, and of the processes that were waited for.
    pub processor_time: Duration,
}

impl Running {
    pub fn start(mut test: Test, log: PathBuf) -> anyhow::Result<Self> {
        let file = File::options().append(true).create_new(true).open(&log).with_context(|| format!("{log:?}"))?;
        let is_idle = test.properties.is_idle;
        let prepare = move || {
            if is_idle {
                let parameters = libc::sched_param { sched_priority: 0 };
                // SAFETY: the parameters outlive the call.
                Errno::result(unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &parameters) })?;
            }
            Ok(SigSet::empty().thread_set_mask()?)
        };
        // SAFETY: `prepare` only makes system calls.
        unsafe { test.command.pre_exec(prepare) };
        test.command.process_group(0).stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let pid = test.command.spawn().with_context(|| format!("cannot start {}", test.name))?.id();
        Ok(Running { test, log, started: Instant::now(), pid: Pid::from_raw(pid as i32), terminated: None })
    }

    /// Asks the test to end. A call after the grace period kills it.
    pub fn terminate(&mut self) {
        match self.terminated {
            None => {
                self.terminated = Some(Instant::now());
                self.signal(Signal::SIGTERM);
            }
            Some(since) if since.elapsed() > GRACE_PERIOD => self.signal(Signal::SIGKILL),
            Some(_) => {}
        }
    }

    fn signal(&self, signal: Signal) {
        // It fails only if no process is left.
        let _ = killpg(self.pid, signal);
    }

    /// If the test has ended, kills the processes that it has left.
    pub fn try_wait(&self) -> Option<Outcome> {
        // Until it is reaped, no other group can get its number.
        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        if waitid(Id::Pid(self.pid), flags) == Ok(WaitStatus::StillAlive) {
            return None;
        }
        self.signal(Signal::SIGKILL);
        let mut status = 0;
        // SAFETY: zeros are a valid `rusage`, and both pointers outlive the call.
        let usage = unsafe {
            let mut usage = std::mem::zeroed();
            assert_eq!(libc::wait4(self.pid.as_raw(), &mut status, 0, &mut usage), self.pid.as_raw());
            usage
        };
        let verdict = match status {
            _ if self.terminated.is_some() => Verdict::Terminated,
            0 => Verdict::Passed,
            _ => Verdict::Failed(ExitStatus::from_raw(status)),
        };
        let times =
            [usage.ru_utime, usage.ru_stime].map(|it| Duration::new(it.tv_sec as u64, it.tv_usec as u32 * 1000));
        Some(Outcome { verdict, elapsed: self.started.elapsed(), processor_time: times.iter().sum() })
    }
}
