//! Durations and sizes, as Docker Compose writes them.

use std::time::Duration;

/// At most 292 years, as in Docker Compose, so that it can be added to a time.
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    // To `humantime`, `1M` is a month.
    let duration = humantime::parse_duration(text).ok().filter(|_| !text.contains('M'))?;
    i64::try_from(duration.as_nanos()).is_ok().then_some(duration)
}

/// `1h0m0s`, `1m30s`, `1.5s`, `100ms`.
pub(crate) fn format_duration(duration: Duration) -> String {
    let decimal = |value: u128, digits: usize| {
        let unit = 10_u128.pow(digits as u32);
        format!("{}.{:0digits$}", value / unit, value % unit).trim_end_matches('0').trim_end_matches('.').to_owned()
    };
    let (nanos, minutes) = (duration.as_nanos(), duration.as_secs() / 60);
    let seconds = decimal(nanos % 60_000_000_000, 9);
    match nanos {
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}µs", decimal(nanos, 3)),
        1_000_000..1_000_000_000 => format!("{}ms", decimal(nanos, 6)),
        _ if minutes == 0 => format!("{seconds}s"),
        _ if minutes < 60 => format!("{minutes}m{seconds}s"),
        _ => format!("{}h{}m{seconds}s", minutes / 60, minutes % 60),
    }
}

/// `1024`, `512m`, `1.5GB`, `2 GiB`. All units are powers of 1,024.
pub(crate) fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let power = match unit.trim_start().to_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 1,
        "m" | "mb" | "mib" => 2,
        "g" | "gb" | "gib" => 3,
        "t" | "tb" | "tib" => 4,
        _ => return None,
    };
    let bytes = number.parse::<f64>().ok()? * 1024_f64.powi(power);
    // Up to here, a float holds every whole number.
    (bytes <= (1_u64 << 53) as f64).then_some(bytes as u64)
}
