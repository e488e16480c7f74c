//! Prints each test's result and a summary, and keeps the times and the output in `target/test-results`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::cargo::{Program, UNIT};
use crate::passes::Passes;
use crate::process::{Outcome, Running, Verdict};
use crate::selection::{Reason, Test};
use crate::tiers::{self, Tier};

const SLOWEST_COUNT: usize = 10;

/// Above this processor time, a test of CI needs a reason to be there.
const COSTLY: Duration = Duration::from_secs(20);

/// The summary repeats so many lines from each panic on, because often only the end of a run is kept.
const PANIC_LINES: usize = 8;

/// Of a failed test's output, only the end is printed.
const MAX_PRINTED_BYTES: u64 = 32 << 10;

pub struct Report {
    directory: PathBuf,
    /// A row for each test, also for those that are left out.
    table: File,
    started: Instant,
    /// The lines of the tests that have ended, with their processor time or, unless they are idle, elapsed time.
    ended: Vec<(Duration, String)>,
    passed: usize,
    failures: Vec<String>,
    panics: Vec<String>,
    /// The lines of the tests that are costly, although the table does not say so.
    costly: Vec<String>,
    /// The names in each suite. A program that was not built has `*`.
    left_out: BTreeMap<Reason, BTreeMap<String, Vec<String>>>,
    pub passes: Option<Passes>,
}

impl Report {
    /// Replaces the results in this directory.
    pub fn new(directory: PathBuf) -> io::Result<Self> {
        if directory.exists() {
            fs::remove_dir_all(&directory)?;
        }
        fs::create_dir_all(&directory)?;
        let mut table = File::create(directory.join("times.tsv"))?;
        writeln!(table, "suite\ttest\tresult\tstart\tseconds\tprocessor seconds")?;
        let (ended, failures, panics, costly, left_out, passes) = Default::default();
        Ok(Report {
            directory,
            table,
            started: Instant::now(),
            ended,
            passed: 0,
            failures,
            panics,
            costly,
            left_out,
            passes,
        })
    }

    pub fn log_of(&self, test: &Test) -> PathBuf {
        self.directory.join(format!("{}.{}.log", test.suite, test.name.replace("::", ".")))
    }

    pub fn leave_out(&mut self, reason: Reason, suite: &str, name: &str) {
        self.left_out.entry(reason).or_default().entry(suite.into()).or_default().push(name.into());
    }

    pub fn leave_out_program(&mut self, reason: Reason, program: &Program) {
        let name = if program.suite == UNIT { format!("{UNIT} {}", program.prefix) } else { program.suite.clone() };
        self.leave_out(reason, name.trim_end_matches(':'), "*");
    }

    pub fn fail(&mut self, what: String) {
        self.failures.push(what);
    }

    pub fn add(&mut self, running: &Running, outcome: &Outcome) -> io::Result<()> {
        let Test { suite, name, properties, .. } = &running.test;
        let [start, elapsed, processor] =
            [running.started - self.started, outcome.elapsed, outcome.processor_time].map(|it| it.as_secs_f64());
        let failure = match outcome.verdict {
            Verdict::Passed => None,
            Verdict::Failed(status) => Some(status.to_string()),
            Verdict::Terminated => Some(format!("terminated after {elapsed:.0} s")),
        };
        let result = if failure.is_none() { "ok" } else { "FAILED" };
        writeln!(self.table, "{suite}\t{name}\t{result}\t{start:.2}\t{elapsed:.2}\t{processor:.2}")?;
        let line = format!("{elapsed:7.1} s {processor:6.1} s CPU  {suite} {name}");
        if let Some(passes) = &mut self.passes {
            passes.add(suite, name, properties, result)?;
        }
        if outcome.processor_time > COSTLY && properties.tier <= Tier::Standard && !properties.is_costly {
            self.costly.push(line.clone());
        }
        let mut out = io::stdout().lock();
        writeln!(out, "{result:6}{line}")?;
        self.ended.push((if properties.is_idle { outcome.processor_time } else { outcome.elapsed }, line));
        let Some(failure) = failure else {
            self.passed += 1;
            return Ok(());
        };
        self.fail(format!("{suite} {name} ({failure})"));
        let output = tail(&running.log)?;
        let panic = output.lines().skip_while(|line| !line.contains(" panicked at ")).take(PANIC_LINES);
        self.panics.extend(panic.take_while(|line| *line != "stack backtrace:").map(String::from));
        output.lines().try_for_each(|line| writeln!(out, "  | {line}"))
    }

    /// Prints the summary. Returns whether all has passed.
    pub fn finish(mut self) -> io::Result<bool> {
        let mut out = io::stdout().lock();
        if !self.ended.is_empty() {
            self.ended.sort();
            writeln!(out, "\nthe slowest tests ({} has all times and outputs):", self.directory.display())?;
            self.ended.iter().rev().take(SLOWEST_COUNT).try_for_each(|(_, line)| writeln!(out, "{line}"))?;
        }
        if !self.costly.is_empty() {
            writeln!(out, "\nthese need the tier `release`, or `costly` and a reason, in {}:", tiers::PATH)?;
            self.costly.iter().try_for_each(|line| writeln!(out, "{line}"))?;
        }
        if self.left_out.is_empty() && !self.ended.is_empty() {
            writeln!(out, "nothing was left out")?;
        }
        let mut count = 0;
        for (reason, suites) in &self.left_out {
            let mut parts = Vec::new();
            for (suite, names) in suites {
                names.iter().try_for_each(|name| writeln!(self.table, "{suite}\t{name}\tleft out\t\t\t"))?;
                if names == &["*"] {
                    parts.push(format!("{suite} (all)"));
                    continue;
                }
                count += names.len();
                if matches!(reason, Reason::NoKvm | Reason::NoConda) {
                    parts.extend(names.iter().map(|name| format!("{suite} {name}")));
                } else {
                    parts.push(format!("{suite} ({})", names.len()));
                }
            }
            writeln!(out, "left out, because {}: {}", reason.explain(), parts.join(", "))?;
        }
        self.panics.iter().try_for_each(|line| writeln!(out, "  | {line}"))?;
        self.failures.iter().try_for_each(|failure| writeln!(out, "failed: {failure}"))?;
        let left_out = if count == 0 { String::new() } else { format!(", {count} left out") };
        writeln!(out, "{} passed, {} failed{left_out}", self.passed, self.failures.len())?;
        Ok(self.failures.is_empty())
    }
}

fn tail(path: &Path) -> io::Result<String> {
    let (mut file, mut bytes) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(MAX_PRINTED_BYTES)))?;
    file.take(MAX_PRINTED_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
