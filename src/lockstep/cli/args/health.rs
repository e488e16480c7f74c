//! The health check of a Linux program: Docker's options for it, and the image's own settings.

use std::time::Duration;

use anyhow::{bail, ensure};
use lockstep_hypervisor::units;
use lockstep_image::container::Config;

/// Options for the health check. Each replaces that setting of an IMAGE's `HEALTHCHECK`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct HealthArgs {
    /// Check the program's health with this command, which the guest's shell runs. `status` and `events` show the result
    #[arg(long, value_name = "COMMAND")]
    health_cmd: Option<String>,
    /// The time between two health checks [default: the image's, or 30s]
    #[arg(long, value_name = "TIME", value_parser = time)]
    health_interval: Option<u64>,
    /// A health check that takes longer has failed [default: the image's, or 30s]
    #[arg(long, value_name = "TIME", value_parser = time)]
    health_timeout: Option<u64>,
    /// Failed health checks do not count for this long after the boot, until one has passed [default: the image's, or 0]
    #[arg(long, value_name = "TIME", value_parser = time)]
    health_start_period: Option<u64>,
    /// The time between two health checks in that period [default: the image's, or 5s]
    #[arg(long, value_name = "TIME", value_parser = time)]
    health_start_interval: Option<u64>,
    /// After so many failed health checks in a row, the program is unhealthy [default: the image's, or 3]
    #[arg(long, value_name = "COUNT")]
    health_retries: Option<u64>,
    /// Do not run the image's health check
    #[arg(long, conflicts_with_all = ["health_cmd", "health_interval", "health_timeout", "health_start_period"])]
    #[arg(conflicts_with_all = ["health_start_interval", "health_retries"])]
    no_healthcheck: bool,
}

/// The options with numbers, in the kernel's order.
const NUMBERS: [&str; 5] = ["interval", "timeout", "start-period", "start-interval", "retries"];
const SECOND_NS: u64 = 1_000_000_000;
/// Docker's values for them. As there, 0 stands for the image's value, and then for these.
const DEFAULTS: [u64; 5] = [30 * SECOND_NS, 30 * SECOND_NS, 0, 5 * SECOND_NS, 3];

/// A time in nanoseconds.
fn time(text: &str) -> Result<u64, String> {
    let time = units::duration(text)?;
    let is_valid = time.is_zero() || time >= Duration::from_millis(1);
    u64::try_from(time.as_nanos()).ok().filter(|_| is_valid).ok_or_else(|| "use a time from 1ms to 500 years".into())
}

impl HealthArgs {
    fn numbers(&mut self) -> [&mut Option<u64>; 5] {
        let HealthArgs { health_interval, health_timeout, health_start_period, health_start_interval, .. } = self;
        [health_interval, health_timeout, health_start_period, health_start_interval, &mut self.health_retries]
    }

    /// The options as arguments of a command line.
    pub fn options(&self) -> Vec<String> {
        let numbers = NUMBERS.into_iter().zip(self.clone().numbers().map(|number| *number));
        let numbers = numbers.filter_map(|(name, number)| {
            Some(format!("--health-{name}={}{}", number?, if name == "retries" { "" } else { "ns" }))
        });
        let command = self.health_cmd.iter().map(|command| format!("--health-cmd={command}"));
        command.chain(numbers).chain(self.no_healthcheck.then(|| "--no-healthcheck".into())).collect()
    }

    /// Takes one word of [`options`](Self::options), which overrides earlier ones. Returns whether it is one.
    pub fn take_option(&mut self, word: &str) -> bool {
        if word == "--no-healthcheck" {
            *self = HealthArgs { no_healthcheck: true, ..HealthArgs::default() };
            return true;
        }
        let Some((name, value)) = word.strip_prefix("--health-").and_then(|rest| rest.split_once('=')) else {
            return false;
        };
        match (NUMBERS.iter().position(|known| *known == name), value.trim_end_matches("ns").parse()) {
            _ if name == "cmd" => self.health_cmd = Some(value.into()),
            (Some(index), Ok(number)) => *self.numbers()[index] = Some(number),
            _ => return false,
        }
        self.no_healthcheck = false;
        true
    }

    /// The settings for the kernel's health check. `uses_image`: whether the image's own check counts.
    pub fn settings(&self, config: &Config, uses_image: bool) -> anyhow::Result<Vec<(&'static str, String)>> {
        let own = config.healthcheck.clone().filter(|_| uses_image && !self.no_healthcheck).unwrap_or_default();
        let shell = config.shell.clone().filter(|shell| !shell.is_empty());
        let shell = shell.unwrap_or_else(|| vec!["/bin/sh".into(), "-c".into()]);
        let given = self.clone().numbers().map(|number| *number);
        let words = match (self.health_cmd.clone().filter(|command| !command.is_empty()), own.test.split_first()) {
            (Some(command), _) => [shell, vec![command]].concat(),
            (None, Some((form, words))) if form == "CMD" && !words.is_empty() => words.to_vec(),
            (None, Some((form, words))) if form == "CMD-SHELL" && !words.is_empty() => [&shell, words].concat(),
            (None, Some((form, _))) if form != "NONE" => {
                bail!("the image's HEALTHCHECK {:?} is not valid: use --health-cmd or --no-healthcheck", own.test)
            }
            (None, _) => {
                ensure!(given == [None; 5], "there is no health check for the options --health-…: add --health-cmd");
                return Ok(Vec::new());
            }
        };
        let own = [own.interval, own.timeout, own.start_period, own.start_interval, own.retries.into()];
        let number = |index: usize| [given[index].unwrap_or(0), own[index]].into_iter().find(|&number| number > 0);
        let numbers = [0, 1, 2, 3, 4].map(|index| number(index).unwrap_or(DEFAULTS[index]).to_string());
        Ok(words.into_iter().map(|word| ("health", word)).chain([("health_times", numbers.join(","))]).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(options: &[&str], image: &str) -> anyhow::Result<Vec<String>> {
        let mut args = HealthArgs::default();
        assert!(options.iter().all(|word| args.take_option(word)));
        assert_eq!(args.options(), options);
        Ok(args.settings(&serde_json::from_str(image)?, true)?.into_iter().map(|(_, value)| value).collect())
    }

    #[test]
    fn options_replace_the_images_settings_one_by_one() {
        let image = r#"{"Healthcheck":{"Test":["CMD-SHELL","a b"],"Interval":1,"Timeout":2},"Shell":["ash","-c"]}"#;
        assert_eq!(settings(&["--health-timeout=7ns"], image).unwrap(), ["ash", "-c", "a b", "1,7,0,5000000000,3"]);
        assert_eq!(
            settings(&["--health-cmd=c=d", "--health-retries=9"], image).unwrap()[2..],
            ["c=d", "1,2,0,5000000000,9"]
        );
        assert!(settings(&["--no-healthcheck"], image).unwrap().is_empty());
        let test = |words: &str| format!(r#"{{"Healthcheck":{{"Test":[{words}]}}}}"#);
        assert_eq!(settings(&[], &test(r#""CMD","a","b""#)).unwrap()[..2], ["a", "b"]);
        assert!(settings(&[], &test(r#""NONE""#)).unwrap().is_empty() && settings(&[], &test(r#""RUN","a""#)).is_err());
        assert!(settings(&["--health-retries=1"], "{}").is_err());
    }
}
