//! `x-lockstep.snapshots`: when a project's snapshots are taken, which of them are kept, and where they go.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::field::Field;

const MIN_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(366 * 86_400);

/// A schedule as its user has written it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScheduleSettings {
    /// When.
    pub timing: Option<Timing>,
    /// The IANA name of the zone for times of day and for the periods of `keep`.
    pub timezone: Option<String>,
    /// Which snapshots are kept.
    pub keep: Option<Keep>,
    /// The restic repository.
    pub to: Option<String>,
    /// A file with restic's variables.
    pub env_file: Option<PathBuf>,
}

/// A time of day, in minutes since midnight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TimeOfDay(u16);

impl TimeOfDay {
    /// The hour and the minute.
    pub fn parts(self) -> (i8, i8) {
        ((self.0 / 60 % 24) as i8, (self.0 % 60) as i8)
    }

    fn parse(text: &str) -> Option<Self> {
        let (hour, minute) = text.trim().split_once(':').filter(|(_, minute)| minute.len() == 2)?;
        let (hour, minute): (u16, u16) = (hour.parse().ok()?, minute.parse().ok()?);
        (hour < 24 && minute < 60).then(|| TimeOfDay(hour * 60 + minute))
    }
}

impl fmt::Display for TimeOfDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (hour, minute) = self.parts();
        write!(f, "{hour:02}:{minute:02}")
    }
}

/// When snapshots are taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Timing {
    /// Each day at these times.
    At(BTreeSet<TimeOfDay>),
    /// At once, and then at intervals of so many seconds.
    Every(u64),
}

impl Timing {
    fn at(text: &str) -> Option<Self> {
        text.split(',').map(TimeOfDay::parse).collect::<Option<_>>().map(Timing::At)
    }

    fn every(text: &str) -> Option<Self> {
        let interval = humantime::parse_duration(text.trim()).ok()?;
        (MIN_INTERVAL..=MAX_INTERVAL).contains(&interval).then_some(Timing::Every(interval.as_secs()))
    }

    /// Its key in a file, and that key's value.
    pub fn to_key(&self) -> (&'static str, String) {
        match self {
            Timing::At(times) => ("at", Vec::from_iter(times.iter().map(TimeOfDay::to_string)).join(",")),
            Timing::Every(seconds) => ("every", humantime::format_duration(Duration::from_secs(*seconds)).to_string()),
        }
    }
}

const TIMES: &str = "times of day, such as `03:00` or `03:00,15:00`";
const INTERVAL: &str = "an interval from 10 seconds to a year, such as `6h`";

impl FromStr for Timing {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Timing::at(text).or_else(|| Timing::every(text)).ok_or_else(|| format!("use {TIMES}, or {INTERVAL}"))
    }
}

/// A rule of retention, as in `restic forget`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "the variants are named after restic's options")]
pub enum Period {
    Last,
    Hourly,
    Daily,
    Weekly,
    Monthly,
    Yearly,
}

const PERIODS: [(&str, Period); 6] = [
    ("last", Period::Last),
    ("hourly", Period::Hourly),
    ("daily", Period::Daily),
    ("weekly", Period::Weekly),
    ("monthly", Period::Monthly),
    ("yearly", Period::Yearly),
];

/// For each kind of period, of how many the newest snapshot is kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keep(pub BTreeMap<Period, u16>);

impl Keep {
    fn of<'a>(rules: impl Iterator<Item = (&'a str, &'a str)>) -> Result<Self, String> {
        let mut counts = BTreeMap::new();
        for (name, count) in rules {
            let period = PERIODS.iter().find(|(known, _)| *known == name.trim());
            let unknown = || format!("`{name}` is none of `{}`", PERIODS.map(|(name, _)| name).join("`, `"));
            let (_, period) = period.ok_or_else(unknown)?;
            let count: u16 = count.trim().parse().map_err(|_| format!("`{name}` needs a number up to {}", u16::MAX))?;
            counts.extend((count > 0).then_some((*period, count)));
        }
        if counts.is_empty() { Err("this would keep no snapshot".into()) } else { Ok(Keep(counts)) }
    }
}

impl Default for Keep {
    fn default() -> Self {
        Keep([(Period::Last, 3), (Period::Daily, 7), (Period::Weekly, 4)].into())
    }
}

/// `daily=7,weekly=4`
impl FromStr for Keep {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Keep::of(text.split(',').map(|rule| rule.split_once('=').unwrap_or((rule, ""))))
    }
}

impl fmt::Display for Keep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rules = PERIODS.iter().filter_map(|(name, period)| Some(format!("{name}={}", self.0.get(period)?)));
        f.write_str(&Vec::from_iter(rules).join(","))
    }
}

/// Whether an address has `USER:PASSWORD@`. People do not escape a `/` in the password.
fn has_password(location: &str) -> bool {
    let url = location.split_once("://").map(|(_, rest)| rest);
    let address = url.or_else(|| ["sftp:", "s3:", "rest:"].into_iter().find_map(|kind| location.strip_prefix(kind)));
    let parts = address.and_then(|address| address.split_once(':')?.1.rsplit_once('@'));
    // `sftp:nas:/pool/@backups` has only a path.
    let has_path = url.is_none() && location.starts_with("sftp:");
    parts.is_some_and(|(before, after)| !has_path || !before.starts_with('/') || after.contains(':'))
}

/// Refuses a repository that hosts would not find, or that has a password. The error does not quote it.
pub fn check_repository(location: &str) -> Result<(), &'static str> {
    const KINDS: [&str; 8] = ["sftp", "s3", "rest", "b2", "azure", "gs", "swift", "rclone"];
    let is_remote = location.split_once(':').is_some_and(|(kind, rest)| KINDS.contains(&kind) && !rest.is_empty());
    if has_password(location) {
        Err("listings would show a password in the repository's address: put it into restic's variables")
    } else if (is_remote || location.starts_with('/')) && !location.contains(char::is_control) {
        Ok(())
    } else {
        Err("expected a restic repository: `sftp:HOST:/PATH`, `s3:URL/BUCKET`, or an absolute path")
    }
}

pub(crate) fn read(root: &Field<'_>) -> Option<ScheduleSettings> {
    let field = root.get("x-lockstep")?.section("snapshots")?;
    let timing = match (field.get("at"), field.get("every")) {
        (Some(at), None) => at.parse(TIMES, Timing::at),
        (None, Some(every)) => every.parse(INTERVAL, Timing::every),
        (Some(_), Some(_)) | (None, None) => field.invalid("expected either `at` or `every`"),
    };
    let keep = field.section("keep").and_then(|keep| {
        let rules = keep.entries().map(|(name, count)| (name, count.node.text().unwrap_or_default()));
        Keep::of(rules).map_err(|why| keep.refuse(why)).ok()
    });
    // An empty one is refused: a variable that is not set must not end the backups.
    let to = field.get("to").and_then(|to| {
        let location = to.text()?.trim();
        check_repository(location).map_or_else(|why| to.invalid(why), |()| Some(location.to_owned()))
    });
    let env_file = field.get("env_file").and_then(|file| match field.get("to") {
        Some(_) => file.host_path().map(|path| {
            // That makes it one of the project's inputs. Whoever needs the credentials reports what is wrong with it.
            let _ = crate::paths::read_variables(&path, file.report);
            file.report.locate(&path)
        }),
        None => file.invalid("it needs `to`"),
    });
    Some(ScheduleSettings { timing, timezone: field.string("timezone"), keep, to, env_file })
}
