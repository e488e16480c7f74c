//! Repeats requests that fail for a passing reason.

use std::time::Duration;

use super::{Progress, Report};

/// The pause after the first failure. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// The most failures in a row that are followed by another attempt.
const RETRIES: u32 = 5;
/// A registry that asks for a longer pause has a quota, which waiting here does not renew.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// Why an attempt failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// Another attempt may work, after the pause that the registry asks for, if it does.
    Transient(anyhow::Error, Option<Duration>),
    /// The same, and this attempt has brought a download further.
    Interrupted(anyhow::Error),
    Permanent(anyhow::Error),
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Failure::Permanent(error)
    }
}

#[allow(clippy::disallowed_methods, reason = "no machine runs here")]
pub(super) fn retrying<T>(report: Report, mut attempt: impl FnMut() -> Result<T, Failure>) -> anyhow::Result<T> {
    let mut failures = 0;
    loop {
        let (error, asked) = match attempt() {
            Ok(result) => return Ok(result),
            Err(Failure::Permanent(error)) => return Err(error),
            Err(Failure::Transient(error, asked)) => (error, asked),
            Err(Failure::Interrupted(error)) => {
                failures = 0;
                (error, None)
            }
        };
        let pause = asked.unwrap_or_default().max(FIRST_PAUSE * (1 << failures));
        if failures == RETRIES || pause > LONGEST_PAUSE {
            return Err(error);
        }
        failures += 1;
        report(Progress::Retrying(&error, pause));
        std::thread::sleep(pause);
    }
}
