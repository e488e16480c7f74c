//! Compares what a command prints with what a page shows below it. With `LOCKSTEP_WRITE_DOCS=1`, the page gets the output
//! instead.

use std::fs;

use crate::manual::{Page, Step, root};

/// They follow a number, and change with it.
const UNITS: [&str; 20] = [
    "ns", "µs", "ms", "s", "min", "h", "second", "seconds", "minute", "minutes", "B", "kB", "MB", "GB", "KiB", "MiB",
    "GiB", "TiB", "byte", "bytes",
];
/// Lines with one of these report progress. Whether a run prints them depends on its timing, and on where VMs are.
const PASSING: [&str; 12] = [
    " Container ",
    ": starts on ",
    ": waits ",
    "a host has opened ",
    "away from ",
    ": stopping",
    "is being ",
    "no host runs it",
    "on its way to ",
    "sending the image",
    ", unprotected;",
    "waiting for ",
];
/// A line has these endings only if a guest or Docker has answered in time.
const ENDINGS: [&str; 2] = [" (last output: ", ", and uses "];

pub fn is_writing() -> bool {
    std::env::var_os("LOCKSTEP_WRITE_DOCS").is_some()
}

/// Whether a line has the words of `shown`, in which `…` stands for any text.
pub fn matches(shown: &str, line: &str) -> bool {
    let [shown, line] =
        [shown, line].map(|text| format!(" {} ", text.split_whitespace().collect::<Vec<_>>().join(" ")));
    let mut parts = shown.split('…');
    let rest = line.strip_prefix(parts.next().unwrap_or_default().trim_end());
    // The space after one part may be the one before the next.
    let rest = rest.and_then(|rest| {
        parts.try_fold(rest, |rest, part| rest.find(part).map(|at| &rest[at + part.trim_end().len()..]))
    });
    rest.is_some_and(|rest| rest.trim().is_empty() || shown.ends_with("… "))
}

/// A line without what varies between runs: its ending, which host it names, and words with digits, such as times, sizes
/// and IDs.
pub fn masked(line: &str) -> String {
    // A service may crash just before or just after `up` has seen it start.
    let line = line.replace(" no longer runs:", " does not run:");
    let end = ENDINGS.iter().find_map(|ending| line.find(ending)).unwrap_or(line.len());
    let mut words: Vec<String> = Vec::new();
    for word in line[..end].split_whitespace() {
        let follows_number = words.last().is_some_and(|last| last == "#");
        // A random ID may happen to have no digit.
        let is_id = word.contains(".old") || (word.len() >= 8 && word.chars().all(|letter| letter.is_ascii_hexdigit()));
        if is_id || word.contains(|letter: char| letter.is_ascii_digit()) || word == "-" {
            words.extend((!follows_number).then(|| "#".into()));
        } else if !(follows_number && UNITS.contains(&word.trim_end_matches([',', ')', '.', ';', ':']))) {
            words.push(
                ["host-b", "host-c", "host-d"]
                    .iter()
                    .fold(word.into(), |word: String, host| word.replace(host, "host-a")),
            );
        }
    }
    words.join(" ")
}

impl Step {
    /// The first of its shown lines that this output lacks.
    pub fn missing_from(&self, output: &str) -> Option<&String> {
        let mask = if self.origin.is_some() { masked } else { str::to_owned };
        let is_stable = |shown: &&String| match self.command.as_str() {
            // Its other lines describe the machine.
            "lockstep doctor" => matches("ok failover …", shown),
            // How far a service gets before it crashes is a race.
            up if self.fails && up.starts_with("lockstep compose up") => shown.contains(" does not run:"),
            _ => !shown.is_empty() && !PASSING.iter().any(|text| shown.contains(text)),
        };
        let mut stable = self.shown.iter().filter(is_stable);
        stable.find(|shown| !output.lines().any(|line| matches(&mask(shown), &mask(line))))
    }

    /// Checks that the page shows this output, or makes it so.
    #[track_caller]
    pub fn has_printed(&self, output: &str) {
        println!("{output}");
        if let Some(origin) = self.origin.as_ref().filter(|_| is_writing()) {
            // The output of earlier steps has moved this one.
            let place = Page::read(&origin.page).steps().swap_remove(origin.index).origin.expect("it is on a page");
            let path = root().join(&origin.page);
            let text = fs::read_to_string(&path).expect("a page");
            let mut lines = Vec::from_iter(text.lines());
            lines.splice(place.output, output.trim_end().lines().map(str::trim_end));
            fs::write(path, lines.join("\n") + "\n").expect("room");
        } else if let Some(missing) = self.missing_from(output) {
            panic!("`{}` does not print `{missing}`:\n{output}", self.command);
        }
    }
}

#[test]
fn a_shown_line_matches_by_its_words() {
    assert!(matches("db  protected  …  b  c  …", "db protected 3 b c 20 µs"));
    assert!(matches("… protected …", "state protected") && !matches("… protected …", "state unprotected"));
    assert!(matches("agent 0.4.0+…", "agent 0.4.0+5c1e") && !matches("agent 0.4.0+…", "agent 0.4.0"));
    assert!(!matches("PONG", "PONG PONG") && !matches("db … b c …", "db protected c b"));
}

#[test]
fn runs_differ_only_in_figures_and_hosts() {
    assert_eq!(masked("db protected host-a host-b 900 µs (1.5 kB)"), masked("db protected host-c host-a 2 ms (80 B)"));
    assert_eq!(masked("`db` no longer runs: it ended"), masked("`db` does not run: it ended"));
    assert_ne!(masked("db protected host-a"), masked("db degraded host-a"));
    assert_ne!(masked("runs on host-a, protected by host-b"), masked("runs on host-a"));
}
