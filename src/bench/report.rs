//! The results of `lockstep bench`: figures with their targets, and the machine on which they were measured. They can
//! be printed as a table, as Markdown or as JSON.

use std::fmt;

use lockstep_machine::machine::Backend;
use serde::Serialize;

/// The target of a figure.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// This or more.
    AtLeast(f64),
    /// This or less.
    AtMost(f64),
}

impl Target {
    /// Whether `value` meets it.
    pub(crate) fn met(self, value: f64) -> bool {
        match self {
            Target::AtLeast(least) => value >= least,
            Target::AtMost(most) => value <= most,
        }
    }
}

/// One figure.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// The measurement it comes from.
    pub measurement: &'static str,
    /// What was measured.
    pub what: String,
    /// The figure.
    pub value: f64,
    /// The row's unit; empty for ratios.
    pub unit: &'static str,
    /// The row's target; `None`: reported for comparison only.
    pub target: Option<Target>,
    /// Whether the target is met.
    pub met: Option<bool>,
    /// Details, such as the number of samples and other quantiles.
    pub note: String,
}

impl Row {
    /// A figure without a target; see [`target`](Self::target) and [`note`](Self::note).
    pub fn new(measurement: &'static str, what: impl Into<String>, value: f64, unit: &'static str) -> Self {
        Row { measurement, what: what.into(), value, unit, target: None, met: None, note: String::new() }
    }

    /// Sets the target.
    pub fn target(mut self, target: Target) -> Self {
        self.target = Some(target);
        self.met = Some(target.met(self.value));
        self
    }

    /// Sets the note.
    pub fn note(mut self, note: impl Into<String>) -> Self {
        self.note = note.into();
        self
    }
}

/// Where and when the figures were measured.
#[derive(Clone, Debug, Serialize)]
pub struct Setting {
    /// The processor's name.
    pub cpu: String,
    /// Processors that this process may use.
    pub cores: usize,
    /// The kernel's release.
    pub kernel: String,
    /// The loaded KVM module, or the back end that runs instead.
    pub kvm: String,
    /// Seconds since 1970, UTC.
    pub measured_at_s: u64,
    /// The time of the measurement, as text.
    pub date: String,
    /// The load average of the minute before. Above 0, other processes may have disturbed the measurements.
    pub load: String,
    /// Version of lockstep.
    pub version: &'static str,
    /// A short run: fewer samples.
    pub quick: bool,
    /// Built without optimisation, so the figures are useless.
    pub debug_build: bool,
}

/// The full report.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Where and when the figures were measured.
    pub setting: Setting,
    /// The figures.
    pub rows: Vec<Row>,
    /// Measurements that failed, and why.
    pub failed: Vec<(String, String)>,
}

fn first_line(path: &str) -> Option<String> {
    Some(std::fs::read_to_string(path).ok()?.lines().next()?.trim().to_owned())
}

impl Setting {
    /// Describes this machine at this time.
    pub fn here(quick: bool) -> Self {
        let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
        let modules = std::fs::read_to_string("/proc/modules").unwrap_or_default();
        let kvm = ["kvm_intel", "kvm_amd", "kvm_pvm"].into_iter().filter(|name| {
            modules.lines().any(|line| line.split(' ').next() == Some(name))
                || std::path::Path::new("/sys/module").join(name).exists()
        });
        let kvm: Vec<_> = kvm.collect();
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |d| d.as_secs());
        Setting {
            cpu: model.map_or_else(|| "unknown".into(), |(_, name)| name.to_owned()),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            kernel: first_line("/proc/sys/kernel/osrelease").unwrap_or_else(|| "unknown".into()),
            kvm: match Backend::current() {
                Backend::Kvm if kvm.is_empty() => "unknown".into(),
                Backend::Kvm => kvm.join(", "),
                other => format!("none (back end `{other}`)"),
            },
            measured_at_s: now,
            date: date(now),
            load: first_line("/proc/loadavg").and_then(|l| Some(l.split(' ').next()?.to_owned())).unwrap_or_default(),
            version: env!("CARGO_PKG_VERSION"),
            quick,
            debug_build: env!("LOCKSTEP_OPT_LEVEL") == "0",
        }
    }
}

/// The UTC day and minute of a time (Howard Hinnant's `civil_from_days`).
fn date(unix_s: u64) -> String {
    let days = unix_s / 86_400 + 719_468;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let shifted = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * shifted + 2) / 5 + 1;
    let month = if shifted < 10 { shifted + 3 } else { shifted - 9 };
    let year = year_of_era + era * 400 + u64::from(month <= 2);
    let minutes = unix_s % 86_400 / 60;
    format!("{year}-{month:02}-{day:02} {:02}:{:02} UTC", minutes / 60, minutes % 60)
}

/// Three significant digits, without an exponent.
fn figure(value: f64) -> String {
    match value.abs() {
        0.0 => "0".into(),
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        size if size >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

fn with_unit(value: f64, unit: &str) -> String {
    format!("{} {unit}", figure(value)).trim_end().to_owned()
}

impl Row {
    /// The cells of its table row: what, target, figure, met.
    fn cells(&self) -> [String; 4] {
        let target = match self.target {
            Some(Target::AtLeast(least)) => format!("≥ {}", with_unit(least, self.unit)),
            Some(Target::AtMost(most)) => format!("≤ {}", with_unit(most, self.unit)),
            None => "–".into(),
        };
        let met = self.met.map_or("", |met| if met { "yes" } else { "NO" });
        [self.what.clone(), target, with_unit(self.value, self.unit), met.into()]
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "lockstep {} on {}, {} cores, Linux {}, KVM: {}",
            self.version, self.cpu, self.cores, self.kernel, self.kvm
        )?;
        let quick = if self.quick { "; quick run, few samples" } else { "" };
        writeln!(f, "{}; load before: {}{quick}", self.date, self.load)?;
        if self.debug_build {
            writeln!(f, "BUILT WITHOUT OPTIMISATION: these figures mean nothing; use cargo run --release")?;
        }
        Ok(())
    }
}

impl Report {
    /// The command that takes these measurements again.
    fn command(&self) -> String {
        let mut words = vec!["lockstep", "bench", "--markdown"];
        words.extend(self.setting.quick.then_some("--quick"));
        let failed = self.failed.iter().map(|(name, _)| name.as_str());
        for name in self.rows.iter().map(|row| row.measurement).chain(failed) {
            if !words.contains(&name) {
                words.push(name);
            }
        }
        words.join(" ")
    }

    /// The table of `docs/reference/benchmarks.md`, below a line with the command and the machine. A figure that misses
    /// its target is bold.
    pub fn markdown(&self) -> String {
        let Setting { cpu, cores, kernel, kvm, load, .. } = &self.setting;
        let mut text =
            format!("`{}` on {cpu}, {cores} cores, Linux {kernel}, KVM: {kvm}; load before: {load}.\n", self.command());
        if self.setting.debug_build {
            text += "**Built without optimisation: these figures mean nothing.**\n";
        }
        text += "\n| name | figure | target | measured | details |\n| --- | --- | --- | --- | --- |\n";
        let mut line = |cells: [&str; 5]| {
            let cells = cells.map(|cell| cell.replace('|', "\\|").replace('\n', " "));
            text += &format!("| {} |\n", cells.join(" | "));
        };
        let mut previous = "";
        for row in &self.rows {
            let [what, target, measured, _] = row.cells();
            let name = if row.measurement == previous { String::new() } else { format!("`{}`", row.measurement) };
            // An indented figure belongs to the one above it.
            let what = if what.starts_with(' ') { format!("↳ {}", what.trim_start()) } else { what };
            let measured = if row.met == Some(false) { format!("**{measured}**") } else { measured };
            line([&name, &what, &target, &measured, &row.note]);
            previous = row.measurement;
        }
        for (name, why) in &self.failed {
            line([&format!("`{name}`"), "", "", "**not measured**", why]);
        }
        text
    }
}

/// A line of the table. Its columns have fixed widths, because it is printed before the later rows are known.
fn line([what, target, measured, met]: [&str; 4], note: &str) -> String {
    format!("{what:<76}  {target:>12}  {measured:>14}  {met:<3}  {note}").trim_end().to_owned() + "\n"
}

impl Row {
    /// The row's line of the table.
    pub fn line(&self) -> String {
        line(self.cells().each_ref().map(String::as_str), &self.note)
    }
}

/// The line of the table for a measurement that has failed.
pub fn failure_line(name: &str, why: &str) -> String {
    format!("{name}: not measured: {why}\n")
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n{}", self.setting, line(["what", "target", "measured", "met"], ""))?;
        self.rows.iter().try_for_each(|row| f.write_str(&row.line()))?;
        self.failed.iter().try_for_each(|(name, why)| f.write_str(&failure_line(name, why)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates() {
        assert_eq!(date(0), "1970-01-01 00:00 UTC");
        assert_eq!(date(951_827_696), "2000-02-29 12:34 UTC");
        assert_eq!(date(1_795_382_122), "2026-11-22 21:15 UTC");
    }

    #[test]
    fn markdown_has_the_command_the_machine_and_all_figures() {
        let [cpu, kernel, kvm, load] = ["EPYC", "6.18", "kvm_pvm", "0.02"].map(String::from);
        let setting = Setting { cpu, cores: 2, kernel, kvm, load, debug_build: false, ..Setting::here(true) };
        let rows = vec![
            Row::new("compute", "guest / native", 0.949, "").target(Target::AtLeast(0.95)),
            Row::new("compute", "  with safepoints", 0.964, "").note("a | b"),
            Row::new("kill", "median", 4.3, "ms").target(Target::AtMost(20.0)),
        ];
        let mut report = Report { setting, rows, failed: vec![("net".into(), "needs\nroot".into())] };
        let expected = "\
            `lockstep bench --markdown --quick compute kill net` on EPYC, 2 cores, Linux 6.18, KVM: kvm_pvm; load before: \
            0.02.\n\n\
            | name | figure | target | measured | details |\n\
            | --- | --- | --- | --- | --- |\n\
            | `compute` | guest / native | ≥ 0.950 | **0.949** |  |\n\
            |  | ↳ with safepoints | – | 0.964 | a \\| b |\n\
            | `kill` | median | ≤ 20.0 ms | 4.30 ms |  |\n\
            | `net` |  |  | **not measured** | needs root |\n";
        assert_eq!(report.markdown(), expected);
        report.setting.debug_build = true;
        assert!(report.markdown().contains("without optimisation"));
    }

    #[test]
    fn a_target_is_met_or_not() {
        assert!(Target::AtLeast(0.95).met(0.95) && !Target::AtLeast(0.95).met(0.949));
        assert!(Target::AtMost(2.0).met(2.0) && !Target::AtMost(2.0).met(2.1));
    }
}
