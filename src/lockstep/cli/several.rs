//! Commands that take several names. As in Docker, one that fails does not keep the others from being carried out.

use std::process::ExitCode;

use lockstep_admin::lookup::NeedsArbiter;
use lockstep_hypervisor::output;
use lockstep_hypervisor::process::runtime;

/// Reports an error, and returns the exit status for it.
pub(super) fn report(error: anyhow::Error) -> ExitCode {
    if output::is_closed(&error) {
        return ExitCode::SUCCESS;
    }
    note!("{error:#}");
    ExitCode::from(if error.is::<NeedsArbiter>() { super::USAGE } else { super::FAILED })
}

/// The first of two exit statuses that is a failure.
pub(super) fn worse(first: ExitCode, second: ExitCode) -> ExitCode {
    if first == ExitCode::SUCCESS { second } else { first }
}

/// Gives an order for each name in turn, until one is interrupted.
pub(super) fn for_each(
    names: &[String],
    mut order: impl AsyncFnMut(&str) -> anyhow::Result<ExitCode>,
) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async {
        let mut status = ExitCode::SUCCESS;
        for name in names {
            match order(name).await {
                Ok(ExitCode::SUCCESS) => {}
                Ok(interrupted) => return Ok(interrupted),
                Err(error) => status = worse(status, report(error)),
            }
        }
        Ok(status)
    })
}
