//! Docker's options for the health check of a Linux program.

use std::time::Duration;

use lockstep_hypervisor::units;
use lockstep_spec::health_check::{HealthCheck, Nanoseconds};

/// Options for the health check. Each replaces that setting of an IMAGE's `HEALTHCHECK`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct HealthArgs {
    /// Check the program's health with this command, which the guest's shell runs. `status` and `events` show the result
    #[arg(long, value_name = "COMMAND")]
    pub(in crate::cli) health_cmd: Option<String>,
    /// Instead of that, one word of a command that needs no shell. Agents of other releases give this for Compose.
    #[arg(long, hide = true, conflicts_with = "health_cmd")]
    pub(in crate::cli) health_word: Vec<String>,
    /// The time between two health checks [default: the image's, or 30s]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(in crate::cli) health_interval: Option<u64>,
    /// A health check that takes longer has failed [default: the image's, or 30s]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(in crate::cli) health_timeout: Option<u64>,
    /// Failed health checks do not count for this long after the boot, until one has passed [default: the image's, or 0]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(in crate::cli) health_start_period: Option<u64>,
    /// The time between two health checks in that period [default: the image's, or 5s]
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(in crate::cli) health_start_interval: Option<u64>,
    /// After so many failed health checks in a row, the program is unhealthy [default: the image's, or 3]
    #[arg(long, value_name = "COUNT")]
    pub(in crate::cli) health_retries: Option<u64>,
    /// Do not run the image's health check
    #[arg(long, conflicts_with_all = ["health_cmd", "health_interval", "health_timeout", "health_start_period"])]
    #[arg(conflicts_with_all = ["health_start_interval", "health_retries"])]
    pub(in crate::cli) no_healthcheck: bool,
}

/// A time in nanoseconds.
fn time(text: &str) -> Result<u64, String> {
    let time = units::duration(text)?;
    let is_valid = time.is_zero() || time >= Duration::from_millis(1);
    u64::try_from(time.as_nanos()).ok().filter(|_| is_valid).ok_or_else(|| "use a time from 1ms to 500 years".into())
}

impl From<&HealthArgs> for HealthCheck {
    fn from(args: &HealthArgs) -> Self {
        let mut check = HealthCheck::default();
        check.command.clone_from(&args.health_cmd);
        check.words.clone_from(&args.health_word);
        check.interval = args.health_interval.map(Nanoseconds);
        check.timeout = args.health_timeout.map(Nanoseconds);
        check.start_period = args.health_start_period.map(Nanoseconds);
        check.start_interval = args.health_start_interval.map(Nanoseconds);
        check.retries = args.health_retries;
        check.is_disabled = args.no_healthcheck;
        check
    }
}
