//! Makes whatever uses the test bed fail soon, so that it cleans up as after any other error.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The time that a wait or a new child gets after an [`interrupt`]. That is enough for those that clean up.
const LAST_TIMEOUT: Duration = Duration::from_millis(300);

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Ends all waits, and kills the children of this process. It goes on with later children, because the caller may have
/// been between two of them, and then has seen no failure.
pub fn interrupt() -> ! {
    IS_INTERRUPTED.store(true, SeqCst);
    let mut earlier = children();
    loop {
        let present = children();
        // One may have ended meanwhile.
        present.intersection(&earlier).for_each(|&child| _ = kill(child, Signal::SIGKILL));
        earlier = present;
        std::thread::sleep(LAST_TIMEOUT);
    }
}

/// Whether a wait that has `begun` then must fail now.
pub(super) fn ends_wait(begun: Instant) -> bool {
    IS_INTERRUPTED.load(SeqCst) && begun.elapsed() >= LAST_TIMEOUT
}

fn children() -> BTreeSet<Pid> {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let lists: Vec<_> = threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("children"))).collect();
    lists.iter().flat_map(|list| list.split_whitespace()).flat_map(str::parse).map(Pid::from_raw).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;
    use crate::process::Process;

    #[test]
    fn children_that_start_after_an_interruption_are_killed_too() {
        // The other tests' children must live, so this test runs again in a process of its own.
        const IS_ALONE: &str = "LOCKSTEP_TEST_IS_ALONE";
        if std::env::var_os(IS_ALONE).is_none() {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.arg("children_that_start_after_an_interruption").env(IS_ALONE, "");
            let report = Process::start("test", command, None).unwrap().succeeds().unwrap();
            return assert!(report.contains(" 1 passed"), "{report}");
        }
        std::thread::spawn(|| interrupt());
        for _ in 0..2 {
            assert_eq!(Command::new("sleep").arg("60").status().unwrap().signal(), Some(Signal::SIGKILL as i32));
        }
    }
}
