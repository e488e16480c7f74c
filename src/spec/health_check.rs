//! The health check of a Linux program. Each of its settings replaces that of the image's `HEALTHCHECK`.

use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use anyhow::{bail, ensure};
use lockstep_image::container::Config;

const SECOND_NS: u64 = 1_000_000_000;
/// Docker's values for the times and the retries, in the kernel's order. As there, 0 stands for the image's value, and then for these.
const DEFAULTS: [u64; 5] = [30 * SECOND_NS, 30 * SECOND_NS, 0, 5 * SECOND_NS, 3];

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthCheck {
    /// The command, which the guest's shell runs.
    pub command: Option<String>,
    /// Instead of that, a program and its arguments.
    pub words: Vec<String>,
    /// The time between two checks.
    pub interval: Option<Nanoseconds>,
    /// A check that takes longer has failed.
    pub timeout: Option<Nanoseconds>,
    /// Failures do not count for this long after the boot, until a check has passed.
    pub start_period: Option<Nanoseconds>,
    /// The time between two checks in that period.
    pub start_interval: Option<Nanoseconds>,
    /// After so many failures in a row, the program is unhealthy.
    pub retries: Option<u64>,
    /// Whether the image's check is left out. No other field is set then.
    pub is_disabled: bool,
}

/// A time, written as `5000ns`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nanoseconds(pub u64);

impl FromStr for Nanoseconds {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        text.trim_end_matches("ns").parse().map(Nanoseconds)
    }
}

impl fmt::Display for Nanoseconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ns", self.0)
    }
}

impl HealthCheck {
    /// Removes what contradicts the settings that are `given`.
    pub(super) fn make_way_for(&mut self, given: &HealthCheck) {
        if given.is_disabled || (self.is_disabled && *given != HealthCheck::default()) {
            *self = HealthCheck::default();
        }
        if given.command.is_some() || !given.words.is_empty() {
            (self.command, self.words) = Default::default();
        }
    }

    /// The settings for the kernel's health check. `uses_image`: whether the image's own check counts.
    pub fn kernel_settings(&self, config: &Config, uses_image: bool) -> anyhow::Result<Vec<(&'static str, String)>> {
        let own = config.healthcheck.clone().filter(|_| uses_image && !self.is_disabled).unwrap_or_default();
        let shell = config.shell.clone().filter(|shell| !shell.is_empty());
        let shell = shell.unwrap_or_else(|| vec!["/bin/sh".into(), "-c".into()]);
        let times = [self.interval, self.timeout, self.start_period, self.start_interval].map(|time| Some(time?.0));
        let given = [times[0], times[1], times[2], times[3], self.retries];
        let words = match (self.command.clone().filter(|command| !command.is_empty()), own.test.split_first()) {
            _ if !self.words.is_empty() => self.words.clone(),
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
    use crate::options::Options;

    fn settings(options: &[&str], image: &str) -> anyhow::Result<Vec<String>> {
        let options: Vec<String> = options.iter().map(|word| (*word).into()).collect();
        let settings = Options::parse(&options)?.program.health.kernel_settings(&serde_json::from_str(image)?, true)?;
        Ok(settings.into_iter().map(|(_, value)| value).collect())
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
