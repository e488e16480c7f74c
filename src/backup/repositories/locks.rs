//! Holds restic's locks, and removes those of dead processes.

use std::io::BufRead;
use std::os::unix::process::CommandExt;

use anyhow::Context;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use nix::unistd::sethostname;
use serde::Deserialize;

use super::messages::Cause;
use super::restic::{self, Restic, Timeout};
use crate::schedules::{Repository, calendar};

/// restic's own limit. A live process renews its lock every five minutes.
const MAX_AGE_S: u64 = 30 * 60;

#[derive(Deserialize)]
struct Lock {
    time: String,
}

fn list(repository: &Repository) -> anyhow::Result<Vec<String>> {
    Ok(restic::run(repository, &["list", "locks", "--no-lock"], Timeout::Short)?.lines().collect::<Result<_, _>>()?)
}

fn are_all_dead(repository: &Repository) -> anyhow::Result<bool> {
    for id in list(repository)? {
        let lock = match restic::run(repository, &["cat", "lock", "--no-lock", &id], Timeout::Short) {
            Ok(lock) => lock,
            // An interrupted upload leaves an empty file for ever. restic ignores it, and `unlock` leaves it alone.
            Err(_) if list(repository)?.contains(&id) => continue,
            // A live process has just renewed its lock, which changes the ID.
            Err(_) => return Ok(false),
        };
        let lock: Lock = serde_json::from_reader(lock).context("restic's lock")?;
        let time = u64::try_from(lock.time.parse::<jiff::Timestamp>()?.as_second())?;
        if calendar::now().saturating_sub(time) <= MAX_AGE_S {
            return Ok(false);
        }
    }
    Ok(true)
}

/// `restic unlock` also removes a young lock that has this computer's name and no process here, although another
/// computer may have the same name. So it runs only if all locks are old. As root, it also runs under another name, for
/// a lock that has appeared since.
pub(super) fn unlock(repository: &Repository) -> anyhow::Result<()> {
    let name = format!("lockstep-{:08x}", getrandom::u32()?);
    let rename = move || match unshare(CloneFlags::CLONE_NEWUTS) {
        Ok(()) => Ok(sethostname(&name)?),
        Err(_) => Ok(()),
    };
    // SAFETY: between fork and exec, the closure only makes system calls.
    let restic = Restic::start(repository, &["unlock"], Signal::SIGINT, |it| unsafe { it.pre_exec(rename) })?;
    restic.wait_with(Timeout::Normal)
}

/// Runs a command that takes a lock, and once more if only dead processes were in its way.
pub(super) fn despite_dead<T>(repository: &Repository, command: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    match command() {
        Err(error) if Cause::of(&error) == Cause::Locked && are_all_dead(repository).unwrap_or(false) => {
            unlock(repository)?;
            command()
        }
        result => result,
    }
}

/// Calls `meanwhile` under a shared lock, which keeps every restic from deleting anything. restic has no command that
/// only locks, so this begins to read a snapshot. One that fits into a page has no data to lose.
pub(super) fn while_shared(repository: &Repository, snapshot: &str, meanwhile: impl Fn()) -> anyhow::Result<()> {
    despite_dead(repository, || restic::while_blocked(repository, &["dump", snapshot, "/"], &meanwhile))
}
