//! The process that a record belongs to. When a process is killed, its records remain until its session expires, some
//! seconds later. A new process on the same host can see that the old one is gone, and need not wait.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::OnceLock;

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

/// A process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Process {
    /// A random number, 16 hexadecimal digits. It is unique among all processes.
    pub number: String,
    /// The process ID.
    pub pid: u32,
    /// When it started, in ticks since the host's boot, as the kernel counts them.
    pub started: u64,
    /// The host's boot ID and PID namespace; empty if they are unknown. `pid` and `started` can be compared only if
    /// this is equal.
    pub place: String,
}

impl Process {
    /// This process, with its random number.
    pub fn this(number: u64) -> Self {
        let pid = std::process::id();
        Process { number: format!("{number:016x}"), pid, started: started(pid).unwrap_or(0), place: place().into() }
    }

    /// The process with this process ID on this host. Its random number stays empty.
    pub fn of(pid: u32) -> Self {
        Process { number: String::new(), pid, started: started(pid).unwrap_or(0), place: place().into() }
    }

    /// Whether the process has certainly ended: it ran on this host, and does not now.
    pub fn is_gone(&self) -> bool {
        !self.place.is_empty() && self.place == place() && started(self.pid) != Some(self.started)
    }

    /// How it has ended, as long as it is a zombie. It stays one until its last thread has freed its memory.
    pub fn zombie_status(&self) -> Option<ExitStatus> {
        // Without the right to trace it, the field is 0.
        stat_field(self.pid, 52, true).filter(|status| *status != 0).map(ExitStatus::from_raw)
    }

    /// Sends it SIGTERM, if it still runs here.
    pub fn terminate(&self) {
        self.signal(Signal::SIGTERM);
    }

    /// Whether the process has a handler for a signal.
    pub fn catches(&self, signal: Signal) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap_or_default();
        let caught = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigCgt:")?.trim(), 16).ok());
        caught.is_some_and(|mask| (mask >> (signal as i32 - 1)) & 1 == 1)
    }

    /// Sends it a signal, if it still runs here.
    pub fn signal(&self, signal: Signal) {
        if self.runs_here() {
            // It may have ended at this moment.
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(self.pid as i32), signal);
        }
    }

    /// Whether the process runs on this host, in this PID namespace. It does not if the host has booted since.
    pub fn runs_here(&self) -> bool {
        self.place == place() && started(self.pid) == Some(self.started)
    }
}

fn place() -> &'static str {
    // It never changes, and agents ask several times a second for each replica. A failure may pass.
    static PLACE: OnceLock<String> = OnceLock::new();
    let read = || {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let namespace = std::fs::read_link("/proc/self/ns/pid").ok()?;
        Some(PLACE.get_or_init(|| format!("{} {}", boot.trim(), namespace.display())))
    };
    PLACE.get().or_else(read).map_or("", String::as_str)
}

/// A field of `/proc/PID/stat`, by its number in proc(5). `is_dead`: only that of a zombie, or else of a live process.
fn stat_field<T: std::str::FromStr>(pid: u32, number: usize, is_dead: bool) -> Option<T> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the command in parentheses, which may contain parentheses itself.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    (matches!(*fields.first()?, "Z" | "X") == is_dead).then(|| fields.get(number - 3)?.parse().ok())?
}

/// The start time of a process; `None` if it does not exist or is a zombie.
fn started(pid: u32) -> Option<u64> {
    stat_field(pid, 22, false)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_process_is_gone_when_it_is_dead_and_not_before() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let process = Process { pid: child.id(), started: started(child.id()).unwrap(), ..Process::this(1) };
        assert!(!process.is_gone() && process.runs_here());
        assert!(Process::this(1).catches(Signal::SIGSEGV) && !process.catches(Signal::SIGUSR2));
        let before_a_boot = Process { place: "another boot".into(), ..process.clone() };
        assert!(!before_a_boot.is_gone() && !before_a_boot.runs_here());
        child.kill().unwrap();
        while started(child.id()).is_some() {
            std::thread::yield_now();
        }
        assert!(process.is_gone(), "a process that has ended, and that nobody has waited for");
        child.wait().unwrap();
        assert!(process.is_gone());
    }

    #[test]
    fn of_another_host_or_boot_nothing_is_certain() {
        let here = Process::this(7);
        assert_eq!(here.number, "0000000000000007");
        assert!(!here.is_gone());
        assert!(Process { started: here.started + 1, ..here.clone() }.is_gone(), "another process with its number");
        for place in ["", "another boot pid:[4026531836]"] {
            assert!(!Process { started: 0, place: place.into(), ..here.clone() }.is_gone());
        }
    }
}
