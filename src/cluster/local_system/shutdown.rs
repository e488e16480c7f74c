//! Tells a shutdown of this host from the end of one process, and keeps the storage node until the VMs have ended.
//!
//! At the end of a shutdown, all processes get SIGTERM at once. A replica that must save its guest's data then holds a
//! lock, for which the storage node waits.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use lockstep_hypervisor::process::expect_shutdown;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// The variable with the path of the lock.
pub const LOCK_VARIABLE: &str = "LOCKSTEP_SHUTDOWN_LOCK";
/// How long a replica may need to take the lock after its signal.
const REACTION_TIME: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(10);

/// The test of `sd_booted(3)`.
pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

async fn systemctl(command: &str) -> Option<String> {
    let asked = Command::new("systemctl").arg(command).stdin(Stdio::null()).kill_on_drop(true).output();
    String::from_utf8(timeout(SYSTEMCTL_TIMEOUT, asked).await.ok()?.ok()?.stdout).ok()
}

/// Whether systemd is shutting this host down. If so, this process gets the time for that.
pub async fn has_begun() -> bool {
    if !has_systemd() {
        return false;
    }
    let is_stopping = systemctl("is-system-running").await.is_some_and(|state| state == "stopping\n");
    if is_stopping {
        expect_shutdown();
    }
    is_stopping
}

/// Whether this host stays off after the shutdown that has begun.
pub async fn is_power_off() -> bool {
    let is_reboot = |unit: &str| matches!(unit, "reboot.target" | "soft-reboot.target" | "kexec.target");
    systemctl("list-jobs").await.is_some_and(|jobs| !jobs.is_empty() && !jobs.split_whitespace().any(is_reboot))
}

/// The lock of the agent with this directory.
pub fn lock_path(agent: &Path) -> PathBuf {
    agent.join("shutdown.lock")
}

/// Waits until no replica holds this lock.
pub async fn await_lock(path: &Path) {
    sleep(REACTION_TIME).await;
    while File::open(path).is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock))) {
        expect_shutdown();
        sleep(POLL_INTERVAL).await;
    }
}

/// For a storage node that has got a signal: waits for the replicas of its agent that have got it too.
pub async fn await_replicas() {
    if let Some(path) = std::env::var_os(LOCK_VARIABLE) {
        await_lock(path.as_ref()).await;
    }
}
