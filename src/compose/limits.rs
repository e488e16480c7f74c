//! What a service asks of its kernel: `ulimits`, `sysctls` and `oom_score_adj`.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use crate::field::Field;

/// In the order of their numbers on Linux.
const RESOURCES: [&str; 16] = [
    "cpu",
    "fsize",
    "data",
    "stack",
    "core",
    "rss",
    "nproc",
    "nofile",
    "memlock",
    "as",
    "locks",
    "sigpending",
    "msgqueue",
    "nice",
    "rtprio",
    "rttime",
];

/// Release 0.6 has accepted any value, so an invalid one is no error.
pub(crate) fn oom_score_adj(field: &Field<'_>) -> Option<i16> {
    let value = field.node.text().and_then(|text| text.parse().ok()).filter(|value| (-1000..=1000).contains(value));
    if value.is_none() {
        field.warn("ignored: it must be a whole number from -1000 to 1000");
    }
    value.filter(|value| *value != 0)
}

/// A resource limit: `NAME=SOFT[:HARD]`, where -1 is none.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ulimit {
    resource: usize,
    soft: i64,
    hard: i64,
}

impl Ulimit {
    /// The name of its resource, such as `nofile`.
    pub fn name(&self) -> &'static str {
        RESOURCES[self.resource]
    }

    /// The resource, the soft limit and the hard one, as `setrlimit` takes them.
    pub fn numbers(&self) -> [u64; 3] {
        [self.resource as u64, self.soft as u64, self.hard as u64]
    }
}

impl FromStr for Ulimit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, limits) = text.split_once('=').ok_or("write NAME=SOFT[:HARD]")?;
        let resource = RESOURCES.iter().position(|known| *known == name);
        let resource = resource.ok_or_else(|| format!("`{name}` is none of `{}`", RESOURCES.join("`, `")))?;
        let number = |text: &str| {
            let number = text.parse().ok().filter(|number: &i64| *number >= -1);
            number.ok_or_else(|| format!("expected a whole number, or -1 for no limit, not `{text}`"))
        };
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        let (soft, hard) = (number(soft)?, number(hard)?);
        if soft as u64 > hard as u64 {
            return Err("the soft limit is above the hard one".into());
        }
        Ok(Ulimit { resource, soft, hard })
    }
}

impl fmt::Display for Ulimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}:{}", self.name(), self.soft, self.hard)
    }
}

const INT: u64 = i32::MAX as u64;

/// The settings that the guest's kernel can change, each with the ranges of its numbers.
const SETTINGS: [(&str, &[RangeInclusive<u64>]); 14] = [
    ("fs.mqueue.msg_max", &[1..=1 << 16]),
    ("fs.mqueue.msgsize_max", &[128..=16 << 20]),
    ("fs.mqueue.queues_max", &[0..=INT]),
    ("kernel.msgmax", &[0..=INT]),
    ("kernel.msgmnb", &[0..=INT]),
    ("kernel.msgmni", &[0..=1 << 15]),
    ("kernel.sem", &[0..=1 << 16, 0..=INT, 0..=1 << 12, 0..=1 << 15]),
    ("kernel.shmall", &[0..=u64::MAX]),
    ("kernel.shmmax", &[0..=u64::MAX]),
    ("kernel.shmmni", &[0..=1 << 15]),
    ("net.core.rmem_max", &[2304..=INT]),
    ("net.core.somaxconn", &[0..=65535]),
    ("net.core.wmem_max", &[4608..=INT]),
    ("net.ipv4.ip_unprivileged_port_start", &[0..=32768]),
];

/// Those that have one value there.
const CONSTANTS: [(&str, &str); 7] = [
    ("net.ipv4.ip_forward", "0"),
    ("net.ipv4.ping_group_range", "0 2147483647"),
    ("net.ipv4.tcp_syncookies", "1"),
    ("net.ipv6.bindv6only", "0"),
    ("net.ipv6.conf.all.disable_ipv6", "0"),
    ("net.ipv6.conf.default.disable_ipv6", "0"),
    ("net.ipv6.conf.lo.disable_ipv6", "0"),
];

/// A setting that the guest's kernel has: `NAME=VALUE`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sysctl {
    name: &'static str,
    value: String,
}

impl Sysctl {
    /// Its name, such as `net.core.somaxconn`.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Its numbers, with spaces between them.
    pub fn value(&self) -> &str {
        &self.value
    }

    /// Whether the guest has this value anyway, and no other.
    pub fn is_constant(&self) -> bool {
        CONSTANTS.iter().any(|(name, _)| *name == self.name)
    }
}

impl FromStr for Sysctl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once('=').ok_or("write NAME=VALUE")?;
        let words = Vec::from_iter(value.split_whitespace());
        let (name, value) = (name.trim(), words.join(" "));
        if let Some(&(name, only)) = CONSTANTS.iter().find(|(known, _)| *known == name) {
            return (value == only)
                .then_some(Sysctl { name, value })
                .ok_or(format!("a guest always has `{name}={only}`"));
        }
        let Some(&(name, ranges)) = SETTINGS.iter().find(|(known, _)| *known == name) else {
            return Err(format!("a guest cannot set `{name}`, only `{}`", SETTINGS.map(|(name, _)| name).join("`, `")));
        };
        let fits = |(word, range): (&&str, &RangeInclusive<u64>)| word.parse().is_ok_and(|it| range.contains(&it));
        if words.len() != ranges.len() || !words.iter().zip(ranges).all(fits) {
            let ranges = Vec::from_iter(ranges.iter().map(|range| format!("{} to {}", range.start(), range.end())));
            return Err(format!("`{name}` takes {}, not `{value}`", ranges.join(", then ")));
        }
        Ok(Sysctl { name, value })
    }
}

impl fmt::Display for Sysctl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.value)
    }
}

pub(crate) fn ulimits(service: &Field<'_>) -> Vec<Ulimit> {
    let read = |(name, field): (&str, Field<'_>)| {
        let [soft, hard]: [Option<i64>; 2] = match field.is_map() {
            true => ["soft", "hard"].map(|key| field.require(key)?.number()),
            false => [field.number(); 2],
        };
        format!("{name}={}:{}", soft?, hard?).parse().map_err(|why: String| field.refuse(why)).ok()
    };
    service.map("ulimits").filter_map(read).collect()
}

pub(crate) fn sysctls(service: &Field<'_>) -> Vec<Sysctl> {
    let read = |(name, field): (&str, Field<'_>)| {
        format!("{name}={}", field.text()?).parse().map_err(|why: String| field.refuse(why)).ok()
    };
    service.map("sysctls").filter_map(read).collect()
}
