//! When the next snapshot is due, and which ones are kept. Times are seconds since 1970.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};
use lockstep_compose::schedule::{Keep, Period, Timing};
use serde::{Deserialize, Serialize};

/// The time, in seconds since 1970.
pub fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn timestamp(time: u64) -> Timestamp {
    Timestamp::from_second(time.try_into().unwrap_or(i64::MAX)).unwrap_or(Timestamp::MAX)
}

/// As in RFC 3339, in UTC.
pub fn shown(time: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(timestamp(time).as_second().unsigned_abs());
    humantime::format_rfc3339_seconds(time).to_string()
}

/// A schedule's time zone. The hosts' own zones may differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Zone {
    /// Such as `Europe/Berlin`.
    pub name: String,
    /// For a host whose database lacks the name.
    offset_s: i32,
}

impl Zone {
    /// The one with this name, or this computer's.
    pub fn find(name: Option<&str>) -> anyhow::Result<Self> {
        let rules = match name {
            Some("UTC") => TimeZone::UTC,
            Some(name) => TimeZone::get(name)
                .ok()
                .with_context(|| format!("there is no time zone `{name}`: use a name such as Europe/Paris"))?,
            None => TimeZone::try_system().unwrap_or(TimeZone::UTC),
        };
        let offset = rules.to_offset(timestamp(now()));
        let name = rules.iana_name().map_or_else(|| format!("UTC{offset}"), String::from);
        Ok(Zone { name, offset_s: offset.seconds() })
    }

    fn rules(&self) -> TimeZone {
        let fixed = || TimeZone::fixed(Offset::from_seconds(self.offset_s).unwrap_or(Offset::UTC));
        TimeZone::get(&self.name).unwrap_or_else(|_| fixed())
    }

    /// The first time of a schedule that comes `after` this one. Intervals count from `origin`. A time of day that the
    /// clocks skip comes so much later, and one that they repeat counts once.
    pub fn next(&self, timing: &Timing, origin: u64, after: u64) -> u64 {
        let times = match timing {
            Timing::At(times) => times,
            Timing::Every(seconds) => return after + seconds - after.saturating_sub(origin) % (*seconds).max(1),
        };
        let rules = self.rules();
        let days = std::iter::successors(Some(rules.to_datetime(timestamp(after)).date()), |day| day.tomorrow().ok());
        let civil = days.take(3).flat_map(|day| times.iter().map(move |it| day.at(it.parts().0, it.parts().1, 0, 0)));
        let exact = civil.filter_map(|time| u64::try_from(rules.to_timestamp(time).ok()?.as_second()).ok());
        exact.filter(|time| *time > after).min().unwrap_or(after + 86_400)
    }

    /// The indices of those `times` that no rule keeps, as in `restic forget` since 0.16: a rule that has room left
    /// also keeps the oldest. They are sorted, the oldest first.
    pub(crate) fn expired(&self, keep: &Keep, times: &[u64]) -> BTreeSet<usize> {
        let (rules, mut expired) = (self.rules(), BTreeSet::from_iter(0..times.len().saturating_sub(1)));
        for (&period, &count) in &keep.0 {
            let mut newest = Vec::from_iter((0..times.len()).rev());
            if period != Period::Last {
                newest.dedup_by_key(|index| period_of(period, rules.to_datetime(timestamp(times[*index]))));
            }
            newest.into_iter().chain([0]).take(count.into()).for_each(|index| _ = expired.remove(&index));
        }
        expired
    }
}

/// What all times of one period have in common.
fn period_of(period: Period, time: DateTime) -> (i16, i16, i8) {
    match period {
        Period::Last | Period::Hourly => (time.year(), time.day_of_year(), time.hour()),
        Period::Daily => (time.year(), time.day_of_year(), 0),
        Period::Weekly => (time.iso_week_date().year(), 0, time.iso_week_date().week()),
        Period::Monthly => (time.year(), 0, time.month()),
        Period::Yearly => (time.year(), 0, 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> u64 {
        humantime::parse_rfc3339_weak(&format!("{text}:00")).unwrap().duration_since(UNIX_EPOCH).unwrap().as_secs()
    }

    #[test]
    fn a_day_on_which_the_clocks_change_has_one_snapshot() {
        let (zone, timing) = (Zone::find(Some("Europe/Paris")).unwrap(), "2:30".parse().unwrap());
        for days in [
            ["2025-03-29 01:30", "2025-03-30 01:30", "2025-03-31 00:30"],
            ["2025-10-25 00:30", "2025-10-26 00:30", "2025-10-27 01:30"],
        ] {
            days.windows(2).for_each(|day| assert_eq!(zone.next(&timing, 0, at(day[0])), at(day[1]), "{day:?}"));
        }
    }

    #[test]
    fn an_interval_does_not_drift_and_an_unknown_zone_keeps_its_offset() {
        let zone = Zone { name: "Nowhere/Town".into(), offset_s: 7200 };
        assert_eq!([1000, 1059, 1250].map(|now| zone.next(&Timing::Every(60), 1000, now)), [1060, 1060, 1300]);
        assert_eq!(zone.next(&"03:00, 15:00".parse().unwrap(), 0, at("2025-01-01 01:00")), at("2025-01-01 13:00"));
    }

    #[test]
    fn retention_counts_the_periods_that_have_a_snapshot() {
        let times = ["2024-12-22", "2024-12-28", "2024-12-29", "2024-12-30", "2025-01-02", "2025-01-02"];
        let times = times.map(|day| at(&format!("{day} 03:00")));
        let expired =
            |keep: &str| Vec::from_iter(Zone::find(Some("UTC")).unwrap().expired(&keep.parse().unwrap(), &times));
        assert_eq!(expired("last=2"), [0, 1, 2, 3]);
        assert_eq!(expired("daily=3"), [0, 1, 4]);
        assert_eq!(expired("weekly=3"), [1, 3, 4]);
        assert_eq!(expired("weekly=2,yearly=2"), [0, 1, 4]);
        assert_eq!(expired("weekly=2,yearly=3"), [1, 4]);
    }
}
