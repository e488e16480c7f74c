//! Checks a repository's structure, and reads a share of its data. It blocks.

use std::io::BufRead;

use super::locks;
use super::messages::Cause;
use super::restic::{self, Timeout};
use crate::schedules::Repository;
use crate::schedules::calendar::now;
use crate::schedules::checks::Check;

/// Makes the check that follows the `last`. An error is no verdict about the repository.
pub(super) fn run(repository: &Repository, last: Option<&Check>) -> anyhow::Result<Check> {
    let packs = restic::run(repository, &["list", "packs", "--no-lock"], Timeout::Normal)?.lines().count();
    let check = Check::after(last, packs, now());
    let share = format!("--read-data-subset={}/{}", check.share() + 1, check.shares);
    let attempt = || locks::despite_dead(repository, || restic::run(repository, &["check", &share], Timeout::Long));
    // restic also calls it damage if the server goes away meanwhile. A second check then passes, or cannot begin.
    match attempt().or_else(|error| if Cause::of(&error) == Cause::Damaged { attempt() } else { Err(error) }) {
        Ok(_) => Ok(check),
        Err(error) if Cause::of(&error) == Cause::Damaged => Ok(Check { damage: Some(format!("{error:#}")), ..check }),
        Err(error) => Err(error),
    }
}
