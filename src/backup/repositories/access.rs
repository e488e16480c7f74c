//! Creates a repository, and tries its credentials. All of it blocks.

use std::path::Path;

use anyhow::{Context, ensure};

use super::messages::Cause;
use super::restic::{self, Timeout};
use crate::schedules::Repository;

/// Creates the repository if it is known not to exist, and says whether it has. The `init` of restic 0.14 takes any
/// error for that, and then replaces the `config` without which no backup can be read.
pub(super) fn create_if_missing(repository: &Repository) -> anyhow::Result<bool> {
    let path = Path::new(&repository.location);
    ensure!(path.is_relative() || path.is_dir(), "there is no directory {}: all hosts must share it", path.display());
    match restic::run(repository, &["cat", "config", "--no-lock"], Timeout::Normal) {
        Err(error) if Cause::of(&error) == Cause::NoRepository => {}
        opened => return opened.map(|_| false),
    }
    let has_keys = path.is_absolute() && path.join("keys").read_dir().is_ok_and(|mut keys| keys.next().is_some());
    ensure!(!has_keys, "the repository in {} has lost its file `config`", path.display());
    restic::run(repository, &["init"], Timeout::Normal).context("cannot create the repository")?;
    Ok(true)
}

/// Fails unless the credentials can read the repository, and write a lock into it.
pub(super) fn try_credentials(repository: &Repository) -> anyhow::Result<()> {
    match restic::run(repository, &["cat", "config"], Timeout::Short) {
        // They have decrypted that lock.
        Err(error) if Cause::of(&error) == Cause::Locked => Ok(()),
        opened => opened.map(drop),
    }
}
