//! Prints the entries of a log: one line each for people, or one JSON object each for programs.

use std::io::{self, Write};

use lockstep_machine::log::describe::{Kind, describe};
use lockstep_machine::log::entry::{Body, Entry};
use lockstep_machine::log::summary::ASSUMED_TICK_HZ;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::snapshot::Boot;
use serde_json::Value;

use super::Choice;
use super::json::entry_json;

/// Prints entries as they are read.
pub struct Printer<W: Write> {
    out: W,
    choice: Choice,
    /// How many more entries may be shown.
    left: u64,
    clock: Clock,
    ticks: Option<Ticks>,
}

/// Consecutive ticks, which are printed as one line.
struct Ticks {
    first: String,
    count: u64,
    last: (u64, ExecutionPoint),
}

/// The guest's clock, as far as the log shows it: the last value that the guest read, plus the ticks since then.
pub struct Clock {
    /// Nanoseconds since boot.
    pub now_ns: u64,
    tick_ns: u64,
}

impl Clock {
    /// The clock of a guest with this boot data, when it shows `now_ns`.
    pub fn new(boot: &Boot, now_ns: u64) -> Self {
        let asked = boot.command_line.split_ascii_whitespace().find_map(|word| word.strip_prefix("hz=")?.parse().ok());
        Clock { now_ns, tick_ns: 1_000_000_000 / asked.filter(|hz| *hz > 0).unwrap_or(ASSUMED_TICK_HZ) }
    }

    /// Moves the clock to the next entry of the log.
    pub fn pass(&mut self, entry: &Entry) {
        match entry.body {
            Body::Clock(ns) => self.now_ns = ns,
            Body::Tick => self.now_ns += self.tick_ns,
            _ => {}
        }
    }
}

impl<W: Write> Printer<W> {
    /// Prints the chosen entries of a log to `out`. `boot`: the log's boot data.
    pub fn new(out: W, choice: Choice, boot: &Boot) -> Self {
        let left = choice.count.unwrap_or(u64::MAX);
        Printer { out, choice, left, clock: Clock::new(boot, 0), ticks: None }
    }

    /// Sets the guest's clock at the start of the log.
    pub fn starting_at(mut self, now_ns: u64) -> Self {
        self.clock.now_ns = now_ns;
        self
    }

    /// Whether all requested entries have been shown.
    pub fn is_done(&self) -> bool {
        self.left == 0
    }

    /// Handles the next entry. `output`: the output that belongs to it, if it is known.
    pub fn entry(&mut self, number: u64, entry: &Entry, output: Option<&[u8]>) -> io::Result<()> {
        self.clock.pass(entry);
        let kind = entry.body.kind();
        let only = &self.choice.only;
        if self.is_done() || number < self.choice.from || !(only.is_empty() || only.contains(&kind)) {
            return Ok(());
        }
        self.left -= 1;
        if self.choice.json {
            let mut object = entry_json(number, entry);
            if let (Value::Object(object), Some(output)) = (&mut object, output) {
                object.insert("text".into(), String::from_utf8_lossy(output).into());
            }
            return writeln!(self.out, "{object}");
        }
        let now_ns = self.clock.now_ns;
        let time = format!("{}.{:03}", now_ns / 1_000_000_000, now_ns / 1_000_000 % 1000);
        let line = format!("{number:>8} {time:>9} {:>20}  {}", entry.at.to_string(), describe(&entry.body));
        // Ticks that were requested explicitly are printed one by one.
        if kind == Kind::Tick && only.is_empty() {
            let ticks = self.ticks.get_or_insert(Ticks { first: line, count: 0, last: (0, entry.at) });
            (ticks.count, ticks.last) = (ticks.count + 1, (number, entry.at));
            return Ok(());
        }
        self.end_ticks()?;
        match output {
            Some(output) => writeln!(self.out, "{line} \"{}\"", output.escape_ascii()),
            None => writeln!(self.out, "{line}"),
        }
    }

    fn end_ticks(&mut self) -> io::Result<()> {
        match self.ticks.take() {
            None => Ok(()),
            Some(Ticks { first, count: 1, .. }) => writeln!(self.out, "{first}"),
            Some(Ticks { first, count, last: (number, at) }) => {
                writeln!(self.out, "{first}, the first of {count} up to entry {number} at {at}")
            }
        }
    }

    /// Prints the ticks that were not printed yet.
    pub fn finish(&mut self) -> io::Result<()> {
        self.end_ticks()?;
        self.out.flush()
    }
}
