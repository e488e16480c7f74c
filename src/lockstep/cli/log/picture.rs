//! `--html`: draws a run as a page for a web browser, to zoom into. The page is one file and loads nothing.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;

use anyhow::Context;
use lockstep_hypervisor::files::replace;
use lockstep_hypervisor::host::replay::open;
use lockstep_hypervisor::migration::snapshot;
use lockstep_machine::log::describe::details;
use lockstep_machine::log::entry::Entry;
use lockstep_machine::log::file::{Ending, LogReader};
use serde_json::{Value, json};

use super::entries::Clock;
use super::{LogArgs, incomplete};

/// The page, with `LOG` in place of the data.
const PAGE: &str = include_str!("picture.html");

/// The most bars that a page has, which makes it a few megabytes large.
const MOST_MARKS: usize = 20_000;

/// The name of the lane with snapshots, which are not entries.
const SNAPSHOT: &str = "snapshot";

/// A bar: entries of one kind that follow each other.
struct Mark {
    kind: &'static str,
    /// Numbers of the first and the last entry.
    numbers: (u64, u64),
    /// The guest's clock at these two, in nanoseconds.
    times_ns: (u64, u64),
    entries: u64,
    bytes: u64,
    /// Describes a single entry.
    text: String,
}

/// The bars so far.
#[derive(Default)]
struct Marks {
    marks: Vec<Mark>,
    /// Bars of a kind become one if they lie in the same period of this length, in nanoseconds. 0: every entry has its
    /// own.
    period_ns: u64,
}

impl Marks {
    fn add(&mut self, mark: Mark) {
        self.marks.push(mark);
        while self.marks.len() > MOST_MARKS {
            self.period_ns = (2 * self.period_ns).max(1_000_000);
            self.join();
        }
    }

    fn join(&mut self) {
        let mut last: BTreeMap<&str, usize> = BTreeMap::new();
        let mut joined: Vec<Mark> = Vec::new();
        for mark in std::mem::take(&mut self.marks) {
            let before = last.get(mark.kind).map(|&index| &mut joined[index]);
            match before.filter(|before| before.times_ns.0 / self.period_ns == mark.times_ns.1 / self.period_ns) {
                Some(before) => {
                    (before.numbers.1, before.times_ns.1) = (mark.numbers.1, mark.times_ns.1);
                    (before.entries, before.bytes) = (before.entries + mark.entries, before.bytes + mark.bytes);
                    before.text.clear();
                }
                None => {
                    last.insert(mark.kind, joined.len());
                    joined.push(mark);
                }
            }
        }
        self.marks = joined;
    }
}

/// Another log of the same run.
struct Other(LogReader<File>);

impl Other {
    fn open(path: &Path) -> anyhow::Result<Self> {
        let mut log = open(path, None)?;
        snapshot::skip(&mut log)?;
        Ok(Other(log))
    }

    /// How the entry with this number differs from the one here; `None` if it does not, or if this log does not have
    /// it.
    fn difference(&mut self, number: u64, here: &Entry) -> anyhow::Result<Option<String>> {
        while self.0.entries() < number && self.0.next_entry()?.is_some() {}
        if self.0.entries() != number {
            return Ok(None);
        }
        Ok(self.0.next_entry()?.filter(|there| there != here).map(|there| {
            let [here, there] = [here, &there].map(|entry| format!("{} at {}", entry.body, entry.at));
            format!("First difference: entry {number}. Here: {here}. There: {there}.")
        }))
    }
}

/// Draws the log in `args` to the file `out`.
pub fn draw(args: &LogArgs, out: &Path) -> anyhow::Result<()> {
    let mut log = open(&args.file, None)?;
    let state = snapshot::skip(&mut log)?;
    let other = args.compare.as_deref().map(Other::open).transpose()?;
    let clock_ns = state.map_or(0, |state| state.position.clock_ns());
    let data = read(args, &mut log, clock_ns, other).with_context(|| args.file.display().to_string())?;
    // The data must not end its element.
    let page = PAGE.replacen("LOG", &data.to_string().replace('<', "\\u003c"), 1);
    replace(out, |mut file| Ok(file.write_all(page.as_bytes())?))
}

/// Reads the log, and returns what the page shows.
fn read<R: Read>(
    args: &LogArgs,
    log: &mut LogReader<R>,
    clock_ns: u64,
    mut other: Option<Other>,
) -> anyhow::Result<Value> {
    let (first, count) = (args.choice.from.max(log.start()), args.choice.count.unwrap_or(u64::MAX));
    let mut clock = Clock::new(log.boot(), clock_ns);
    let mut marks = Marks::default();
    let mut kinds: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    let (mut entries, mut span_ns, mut difference) = (0, None, Value::Null);
    // Other entries may lie between the parts of a snapshot, which counts when it is complete.
    let mut snapshot_bytes = log.snapshot_bytes();
    while entries < count {
        let (number, bytes, snapshots) = (log.entries(), log.entry_bytes(), log.snapshots());
        let Some(entry) = log.next_entry()? else { break };
        clock.pass(&entry);
        if number < first {
            continue;
        }
        let now_ns = clock.now_ns;
        let start_ns = span_ns.map_or(now_ns, |(start_ns, _)| start_ns);
        (entries, span_ns) = (entries + 1, Some((start_ns, now_ns)));
        let mut add = |kind, bytes, text| {
            let total = kinds.entry(kind).or_default();
            (total.0, total.1) = (total.0 + 1, total.1 + bytes);
            let (numbers, times_ns) = ((number, number), (now_ns, now_ns));
            marks.add(Mark { kind, numbers, times_ns, entries: 1, bytes, text });
        };
        if log.snapshots() > snapshots {
            add(SNAPSHOT, log.snapshot_bytes() - snapshot_bytes, String::new());
            snapshot_bytes = log.snapshot_bytes();
        }
        add(entry.body.kind().name(), log.entry_bytes() - bytes, details(&entry.body));
        if difference.is_null()
            && let Some(text) = other.as_mut().map(|other| other.difference(number, &entry)).transpose()?.flatten()
        {
            difference = json!({ "entry": number, "ns": now_ns, "text": text });
        }
    }
    let marks = marks.marks.iter().map(|Mark { kind, numbers, times_ns, entries, bytes, text }| {
        json!([kind, numbers.0, numbers.1, times_ns.0, times_ns.1, entries, bytes, text])
    });
    let ending = match log.ending() {
        Some(Ending::Incomplete { cut_bytes }) => format!("incomplete: {}", incomplete(log.entries(), cut_bytes)),
        Some(Ending::Closed) => "complete".into(),
        None => "a part of the log".into(),
    };
    let (from_ns, to_ns) = span_ns.unwrap_or_default();
    let kinds = kinds.into_iter().map(|(kind, (entries, bytes))| (kind, json!({ "entries": entries, "bytes": bytes })));
    Ok(json!({
        "name": log.boot().name,
        "command_line": log.boot().command_line,
        "entries": entries,
        "first": first,
        "last": (first + entries).saturating_sub(1),
        "from_ns": from_ns,
        "to_ns": to_ns,
        "ending": ending,
        "kinds": kinds.collect::<BTreeMap<_, _>>(),
        "marks": marks.collect::<Vec<_>>(),
        "difference": difference,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_logs_get_fewer_bars_and_lose_no_entry() {
        let mut marks = Marks::default();
        let all = 3 * MOST_MARKS as u64;
        for number in 0..all {
            let kind = if number % 1000 == 0 { "digest" } else { "tick" };
            let ns = number * 10_000_000;
            let (numbers, times_ns) = ((number, number), (ns, ns));
            marks.add(Mark { kind, numbers, times_ns, entries: 1, bytes: 4, text: "text".into() });
            assert!(marks.marks.len() <= MOST_MARKS);
        }
        let sum = |value: fn(&Mark) -> u64| marks.marks.iter().map(value).sum::<u64>();
        assert_eq!((sum(|mark| mark.entries), sum(|mark| mark.bytes)), (all, 4 * all));
        let rare = marks.marks.iter().filter(|mark| mark.kind == "digest");
        assert_eq!(rare.count() as u64, all / 1000, "rare entries keep a bar of their own");
    }
}
