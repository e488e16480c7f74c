//! Sizes and times as people write them: `512M`, `2GiB`, `1.5g`, `500ms`, `2s`, `1h30m`.
//!
//! A bare number has the unit of its option. All prefixes of sizes are powers of 1024, as in Docker's `--memory`.

use std::ops::RangeBounds;
use std::time::Duration;

/// Parses a size in bytes. A bare number counts bytes.
pub fn bytes(text: &str) -> Result<u64, String> {
    size(text, 1).ok_or_else(|| "write it as a number of bytes, or like 512M, 10G or 2T".into())
}

/// Parses a size in MiB, rounded up. A bare number counts MiB.
pub fn mebibytes(text: &str) -> Result<u64, String> {
    let bytes = size(text, 1 << 20).ok_or("write it as a number of MiB, or like 512M or 2GiB")?;
    Ok(bytes.div_ceil(1 << 20))
}

/// Parses a rate in MiB per second, like a size with an optional `/s`.
pub fn mebibytes_per_second(text: &str) -> Result<u64, String> {
    mebibytes(text.strip_suffix("/s").unwrap_or(text))
}

/// Parses a time. A bare number counts seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    time(text, "s").ok_or_else(|| "write it as a number of seconds, or like 500ms, 2s or 1h30m".into())
}

/// Parses a time of whole milliseconds. A bare number counts them.
pub fn milliseconds(text: &str) -> Result<u64, String> {
    if let Ok(number) = text.parse() {
        return Ok(number);
    }
    let time = time(text, "ms").ok_or("write it as a number of milliseconds, or like 500ms or 2s")?;
    let whole = u64::try_from(time.as_millis()).ok().filter(|&whole| Duration::from_millis(whole) == time);
    whole.ok_or_else(|| "it must be a whole number of milliseconds".into())
}

/// Parses a time of whole seconds. A bare number counts them.
pub fn seconds(text: &str) -> Result<u64, String> {
    let time = time(text, "s").ok_or("write it as a number of seconds, or like 30s or 5m")?;
    if time.subsec_nanos() == 0 { Ok(time.as_secs()) } else { Err("it must be a whole number of seconds".into()) }
}

/// A parser like `parse` that accepts only the values in `range`, which count `unit`.
pub fn within(
    parse: fn(&str) -> Result<u64, String>,
    range: impl RangeBounds<u64> + Clone + Send + Sync + 'static,
    unit: &'static str,
) -> impl Fn(&str) -> Result<u64, String> + Clone + Send + Sync + 'static {
    use std::ops::Bound::Included;
    move |text| match (parse(text)?, range.start_bound(), range.end_bound()) {
        (value, ..) if range.contains(&value) => Ok(value),
        (_, Included(least), Included(most)) => Err(format!("it must be {least} to {most} {unit}")),
        (_, Included(least), _) => Err(format!("it must be at least {least} {unit}")),
        _ => Err("it is out of range".into()),
    }
}

/// The bytes of a size, rounded up. `bare`: the bytes that a number without a unit counts.
fn size(text: &str, bare: u64) -> Option<u64> {
    let text = text.trim().trim_start_matches('+').to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let unit = unit.trim_start();
    let factor = match (unit.split_at_checked(1), unit) {
        (_, "") => bare,
        (_, "b") => 1,
        (Some((prefix, "" | "b" | "i" | "ib")), _) => 1024 << (10 * "kmgt".find(prefix)?),
        _ => return None,
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    digits.checked_mul(factor.into())?.div_ceil(scale).try_into().ok()
}

/// The time in a text. `bare`: the unit of a number without one.
fn time(text: &str, bare: &str) -> Option<Duration> {
    // To humantime, `M` is a month.
    let text = text.trim().trim_start_matches('+').to_ascii_lowercase();
    let unit = if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') { bare } else { "" };
    humantime::parse_duration(&format!("{text}{unit}")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_people_write_them() {
        let forms = [("512", 512), ("512M", 512), ("512mb", 512), ("2GiB", 2048), ("1g", 1024), ("1.5 G", 1536)];
        for (text, expected) in forms.into_iter().chain([("2Gi", 2048), ("1k", 1), ("1048576b", 1), ("0", 0)]) {
            assert_eq!(mebibytes(text), Ok(expected), "{text}");
        }
        assert_eq!((bytes("512"), bytes("0.5K"), mebibytes_per_second("1G/s")), (Ok(512), Ok(512), Ok(1024)));
        for text in ["", ".", "M", "-1", "1,5G", "1.2.3", "5x", "5ib", "1 2", "5é", "5s", "16777216T", &"9".repeat(50)]
        {
            assert!(bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn times_are_read_as_people_write_them() {
        let forms = [("500", 500), ("500ms", 500), ("2s", 2000), ("1.5s", 1500), ("1M", 60_000), ("1m 30s", 90_000)];
        for (text, expected) in forms.into_iter().chain([("0", 0), (&u64::MAX.to_string(), u64::MAX)]) {
            assert_eq!(milliseconds(text), Ok(expected), "{text}");
        }
        assert_eq!(
            (seconds("90"), seconds("2min"), duration("0.5")),
            (Ok(90), Ok(120), Ok(Duration::from_millis(500)))
        );
        for text in ["", "s", "-1", "1,5s", "500us", "2GiB", &"9".repeat(50)] {
            assert!(milliseconds(text).is_err(), "{text}");
        }
        assert_eq!(seconds("500ms").unwrap_err(), "it must be a whole number of seconds");
        assert_eq!(within(milliseconds, 50..=100, "ms")("1s").unwrap_err(), "it must be 50 to 100 ms");
    }
}
