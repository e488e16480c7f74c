//! The seeds of the simulators' schedules, and the command that repeats a schedule that fails.
//!
//! | Variable | Effect |
//! |---|---|
//! | none | the seeds count from 0 |
//! | `LOCKSTEP_COMMIT=hash` | the last quarter comes from the hash, so each commit tries new schedules |
//! | `LOCKSTEP_SEEDS=n` | sets the number of schedules; some tests read `LOCKSTEP_ROUNDS` instead |
//! | `LOCKSTEP_SEED=n` | runs only this seed; with a number of schedules, so many from this seed on |

use std::iter::Chain;
use std::ops::Range;
use std::path::Path;

/// The [`Seeds`] of a test that usually runs so many schedules. A second argument replaces `"LOCKSTEP_SEEDS"`.
///
/// Call it in the test's own thread, which has the test's name.
#[macro_export]
macro_rules! seeds {
    ($usual:expr) => {
        $crate::seeds!($usual, "LOCKSTEP_SEEDS")
    };
    ($usual:expr, $variable:expr) => {
        $crate::Seeds::new($usual, $variable, $crate::program!())
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! program {
    () => {
        $crate::Program {
            package: env!("CARGO_PKG_NAME"),
            directory: env!("CARGO_MANIFEST_DIR"),
            // Cargo gives this directory only to integration tests.
            suite: option_env!("CARGO_TARGET_TMPDIR").and(option_env!("CARGO_CRATE_NAME")),
        }
    };
}

/// A new seed differs by a multiple of this from the one that it replaces. All numbers up to 16 divide it, so a test
/// that selects its cases by `seed % n` still has them all.
const STRIDE: u64 = 720_720;

/// The program that a test is in.
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct Program {
    pub package: &'static str,
    pub directory: &'static str,
    /// `None` for the library's own tests.
    pub suite: Option<&'static str>,
}

impl Program {
    /// The command that runs the current test from the repository's root.
    fn command(&self) -> String {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is ROOT/tests/seeds");
        let is_guest = Path::new(self.directory).starts_with(root.join("guest"));
        let workspace = if is_guest { "--manifest-path guest/Cargo.toml " } else { "" };
        let target = self.suite.map_or("--lib".into(), |suite| format!("--test {suite}"));
        let thread = std::thread::current();
        let test = thread.name().expect("the thread of a test");
        format!("cargo test {workspace}-p {} {target} -- --exact {test} --nocapture", self.package)
    }
}

/// The seeds of one test. A panic in a loop over them prints the command that repeats the schedule.
#[derive(Clone, Copy)]
pub struct Seeds {
    program: Program,
    /// The seeds are `0..fixed`, and then `fixed + offset..count + offset`.
    fixed: u64,
    offset: u64,
    count: u64,
    usual: u64,
}

impl Seeds {
    #[doc(hidden)]
    pub fn new(usual: u64, variable: &str, program: Program) -> Self {
        let (first, count) = (number("LOCKSTEP_SEED"), number(variable));
        let commit = std::env::var("LOCKSTEP_COMMIT").ok().filter(|hash| !hash.is_empty() && first.is_none());
        if let Some(hash) = &commit {
            // A test that hangs or aborts cannot name its seed afterwards.
            let count = count.map(|count| format!("{variable}={count} ")).unwrap_or_default();
            eprintln!("to repeat all schedules: LOCKSTEP_COMMIT={hash} {count}{}", program.command());
        }
        Self::choose(program, usual, first, count, commit.as_deref())
    }

    fn choose(program: Program, usual: u64, first: Option<u64>, count: Option<u64>, commit: Option<&str>) -> Self {
        let count = count.unwrap_or(if first.is_some() { 1 } else { usual });
        let (fixed, offset, count) = match (first, commit) {
            (Some(first), _) => (0, first, count),
            // A single schedule gets a second one beside it, because statistics need a fixed one.
            (None, Some(hash)) if count == 1 => (1, offset(hash), 2),
            (None, Some(hash)) if count > 1 => (count - (count / 4).max(1), offset(hash), count),
            (None, _) => (count, 0, count),
        };
        Seeds { program, fixed, offset, count, usual }
    }

    /// The number of schedules.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Whether every commit runs this seed. Only such seeds may enter statistics that a test asserts.
    pub fn is_fixed(&self, seed: u64) -> bool {
        seed < self.fixed
    }

    /// Whether the run has all the usual fixed seeds, so that a test can assert its statistics.
    pub fn has_statistics(&self) -> bool {
        self.fixed > 0 && self.count >= self.usual
    }
}

impl IntoIterator for Seeds {
    type Item = u64;
    type IntoIter = Schedules;

    fn into_iter(self) -> Schedules {
        let left = (0..self.fixed).chain(self.fixed + self.offset..self.count + self.offset);
        Schedules { program: self.program, left, current: None }
    }
}

/// A loop over [`Seeds`]. It must be alive while a schedule runs, so do not collect it.
pub struct Schedules {
    program: Program,
    left: Chain<Range<u64>, Range<u64>>,
    current: Option<u64>,
}

impl Iterator for Schedules {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        self.current = self.left.next();
        self.current
    }
}

impl Drop for Schedules {
    fn drop(&mut self) {
        if let Some(seed) = self.current.filter(|_| std::thread::panicking()) {
            eprintln!("to repeat the schedule that failed:\nLOCKSTEP_SEED={seed} {}", self.program.command());
        }
    }
}

/// Whether one schedule is repeated. A simulator then prints its steps.
pub fn is_repetition() -> bool {
    number("LOCKSTEP_SEED").is_some() && number("LOCKSTEP_SEEDS").is_none_or(|count| count == 1)
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text:?}")))
}

fn offset(hash: &str) -> u64 {
    let start = hash.get(..7).filter(|_| hash.bytes().all(|digit| digit.is_ascii_hexdigit()));
    let start = start.and_then(|digits| u64::from_str_radix(digits, 16).ok());
    (1 + start.unwrap_or_else(|| panic!("LOCKSTEP_COMMIT must have at least 7 hex digits, not {hash:?}"))) * STRIDE
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const HASH: &str = "9c59887c0123456789abcdef0123456789abcdef";

    fn choose(usual: u64, first: Option<u64>, count: Option<u64>, commit: Option<&str>) -> (Seeds, Vec<u64>) {
        let seeds = Seeds::choose(program!(), usual, first, count, commit);
        (seeds, Vec::from_iter(seeds))
    }

    #[test]
    fn without_a_commit_the_seeds_count_from_zero() {
        assert_eq!(choose(3, None, None, None).1, [0, 1, 2]);
        assert_eq!(choose(3, None, Some(2), None).1, [0, 1]);
    }

    #[test]
    fn a_commit_replaces_a_quarter_and_keeps_the_cases() {
        for (usual, fixed, count) in [(0, 0, 0), (1, 1, 2), (2, 1, 2), (3, 2, 3), (12, 9, 12), (3000, 2250, 3000)] {
            let (seeds, all) = choose(usual, None, None, Some(HASH));
            let others = choose(usual, None, None, Some("9c59886")).1;
            assert_eq!((seeds.count(), all.len() as u64), (count, count));
            for (index, seed) in (0..).zip(all) {
                assert_eq!([seed == index, seeds.is_fixed(seed), others.contains(&seed)], [index < fixed; 3]);
                assert!((1..=16).chain([20, 24]).all(|cases| seed % cases == index % cases));
            }
        }
    }

    #[test]
    fn a_given_seed_overrides_the_commit() {
        assert_eq!(choose(8, Some(5), None, Some(HASH)).1, [5]);
        assert_eq!(choose(8, Some(5), Some(3), Some(HASH)).1, [5, 6, 7]);
    }

    #[test]
    fn statistics_need_the_usual_seeds() {
        for commit in [None, Some(HASH)] {
            let has_statistics = |usual, first, count| choose(usual, first, count, commit).0.has_statistics();
            assert!(has_statistics(1, None, None) && has_statistics(8, None, None) && has_statistics(8, None, Some(9)));
            assert!(!has_statistics(1, Some(0), None) && !has_statistics(8, None, Some(7)));
        }
    }

    #[test]
    #[should_panic(expected = "LOCKSTEP_COMMIT must have at least 7 hex digits")]
    fn a_commit_that_is_no_hash_is_refused() {
        offset("9c59887c-dirty");
    }

    #[test]
    fn a_guests_suite_names_its_workspace() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
        let directory = format!("{}/guest/inet", root.display()).leak();
        assert_eq!(
            Program { package: "lockstep-inet", directory, suite: Some("inet") }.command(),
            "cargo test --manifest-path guest/Cargo.toml -p lockstep-inet --test inet \
             -- --exact tests::a_guests_suite_names_its_workspace --nocapture"
        );
    }

    #[test]
    fn a_panic_prints_the_command_that_repeats_its_schedule() {
        const NAME: &str = "tests::a_panic_prints_the_command_that_repeats_its_schedule";
        if let Some(failing) = number("LOCKSTEP_FAILING_SEED") {
            return seeds!(4).into_iter().for_each(|seed| assert_ne!(seed, failing));
        }
        let run = |variable: &str, value: &str, failing: u64| {
            let mut test = Command::new(std::env::current_exe().unwrap());
            test.args(["--exact", NAME, "--nocapture"]).env("LOCKSTEP_FAILING_SEED", failing.to_string());
            let output = test.env_remove("LOCKSTEP_SEED").env_remove("LOCKSTEP_SEEDS").env(variable, value).output();
            let errors = String::from_utf8(output.unwrap().stderr).unwrap();
            errors.lines().find(|line| line.starts_with("LOCKSTEP_SEED=")).map(String::from)
        };
        let seed = offset(HASH) + 3;
        let command =
            format!("LOCKSTEP_SEED={seed} cargo test -p lockstep-test-seeds --lib -- --exact {NAME} --nocapture");
        assert_eq!(run("LOCKSTEP_COMMIT", HASH, seed).as_ref(), Some(&command));
        assert_eq!(run("LOCKSTEP_SEED", &seed.to_string(), seed), Some(command));
        assert_eq!(run("LOCKSTEP_COMMIT", HASH, 3), None);
    }
}
