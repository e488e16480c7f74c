//! Decides which tests run, and builds only their programs.

use std::ops::RangeInclusive;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;

use crate::cargo::{self, Package, Program, UNIT, Workspace};
use crate::changes::Changes;
use crate::passes::Passes;
use crate::report::Report;
use crate::tiers::{self, Need, Properties, Row, SCRIPTS, Table, Tier};

const ROOT: &str = "lockstep";

/// What the options of `scripts/test` select.
pub enum Mode {
    Tiers(RangeInclusive<Tier>),
    Quick,
    Promises,
    Long,
    /// The quick tests of the package with this name, with or without `lockstep-`.
    Crate(String),
}

/// Why a test is left out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    Unaffected,
    NotNamed,
    Passed,
    Tier(Tier),
    Ignored,
    NoKvm,
    NoConda,
    NoXz,
}

impl Reason {
    pub fn explain(self) -> &'static str {
        match self {
            Reason::Unaffected => "the change cannot affect them",
            Reason::NotNamed => "others were named",
            Reason::Passed => "they have passed on these sources",
            Reason::Tier(Tier::Basic) => "`scripts/test` runs them",
            Reason::Tier(Tier::Standard) => "they need root, packages or more time (`scripts/test --standard`)",
            Reason::Tier(Tier::Release) => "they are too long for every commit (`scripts/release-check`)",
            Reason::Tier(Tier::Long) => "they are the long tests (`scripts/test --long`)",
            Reason::Ignored => "they are campaigns (`scripts/campaign`)",
            Reason::NoKvm => "they need KVM",
            Reason::NoXz => "there is no xz",
            Reason::NoConda => "there is no micromamba to install MinIO, ntfy, Docker Compose and a recent restic",
        }
    }

    /// What this machine lacks for a test.
    fn lack(properties: &Properties) -> Option<Self> {
        match properties.need? {
            Need::Kvm => std::env::var("LOCKSTEP_BACKEND").is_ok_and(|it| it == "process").then_some(Reason::NoKvm),
            Need::Conda => (!is_installed("micromamba")).then_some(Reason::NoConda),
            Need::Xz => (!is_installed("xz")).then_some(Reason::NoXz),
        }
    }
}

pub struct Test {
    pub suite: String,
    pub name: String,
    pub properties: Properties,
    pub command: Command,
}

pub struct Selection {
    pub mode: Mode,
    pub changes: Changes,
    pub table: Table,
    /// Leave out the tests that have passed, and those that have none of these beginnings, if there are any.
    pub resume: Option<Vec<String>>,
}

/// A test, and why it is left out.
type Candidate = (Test, Option<Reason>);

impl Selection {
    fn exclusion(&self, properties: &Properties, is_affected: bool) -> Option<Reason> {
        let is_selected = match &self.mode {
            Mode::Tiers(tiers) => tiers.contains(&properties.tier),
            Mode::Quick => properties.is_quick,
            Mode::Promises => properties.is_promise,
            Mode::Long => properties.is_promise || properties.tier == Tier::Long,
            Mode::Crate(_) => properties.is_quick && !properties.is_costly && properties.tier <= Tier::Standard,
        };
        match (is_affected, is_selected) {
            (false, _) => Some(Reason::Unaffected),
            (true, false) => Some(Reason::Tier(properties.tier)),
            (true, true) => Reason::lack(properties),
        }
    }

    /// Why all tests of a program are left out, whatever their names are.
    fn exclusion_of_program(&self, package: &Package, program: &Program) -> Option<Reason> {
        // The suites of the root package test all crates together.
        let is_of_all = package.name == ROOT && program.suite != UNIT;
        if matches!(&self.mode, Mode::Crate(name) if !is_called(package, name) || is_of_all) {
            return Some(Reason::NotNamed);
        }
        let possible = self.table.possible_properties(&program.suite, &program.prefix);
        let reasons = possible.iter().map(|it| self.exclusion(it, self.changes.affect_test(package, program, it)));
        let reasons: Vec<Reason> = reasons.collect::<Option<_>>()?;
        Some(reasons.into_iter().filter(|it| *it != Reason::Unaffected).min().unwrap_or(Reason::Unaffected))
    }

    /// Builds the selected tests, and tells the report of the others.
    pub fn build(&self, packages: &[Package], report: &mut Report) -> anyhow::Result<Vec<Test>> {
        let mut candidates = self.scripts();
        let (mut needed, mut unbuilt) = (Vec::new(), Vec::new());
        for (package, program) in packages.iter().flat_map(|of| of.programs.iter().map(move |it| (of, it))) {
            match self.exclusion_of_program(package, program) {
                None => needed.push((package, program)),
                Some(reason) => unbuilt.push((program, reason)),
            }
        }
        if let Mode::Crate(name) = &self.mode {
            ensure!(!needed.is_empty(), "there is no crate `{name}` with quick tests");
        }
        unbuilt.iter().for_each(|(program, reason)| report.leave_out_program(*reason, program));
        for workspace in Workspace::ALL {
            let programs = Vec::from_iter(needed.iter().copied().filter(|(of, _)| of.workspace == workspace));
            let executables = cargo::build(workspace, &programs)?;
            for (package, program) in programs {
                candidates.extend(self.list(package, program, &executables[&program.source])?);
            }
        }

        for row in &self.table.rows {
            let is_used = candidates.iter().any(|(test, _)| row.matches(&test.suite, &test.name));
            if !is_used && !unbuilt.iter().any(|(program, _)| may_match(row, program)) {
                report.fail(format!("{}: no test matches `{} {}`", tiers::PATH, row.suite, row.prefix));
            }
        }
        if let (Some(beginnings), Some(passes)) = (&self.resume, &mut report.passes) {
            resume(&mut candidates, beginnings, passes)?;
            for (program, lack) in unbuilt.iter().filter(|(_, reason)| !matches!(reason, Reason::Tier(_))) {
                passes.require(&program.suite, "*", &Properties::default(), lack.explain());
            }
            passes.write_required()?;
        }

        let mut tests = Vec::new();
        for (test, reason) in candidates {
            match reason {
                Some(reason) => report.leave_out(reason, &test.suite, &test.name),
                None => tests.push(test),
            }
        }
        if tests.iter().any(|test| test.properties.uses_release_build()) {
            let program = cargo::build_release()?;
            for test in tests.iter_mut().filter(|test| test.properties.uses_release_build()) {
                test.command.env("LOCKSTEP", &program);
            }
        }
        Ok(tests)
    }

    fn list(&self, package: &Package, program: &Program, executable: &Path) -> anyhow::Result<Vec<Candidate>> {
        let candidate = |(own_name, is_ignored): (String, bool)| {
            let (suite, name) = (program.suite.clone(), format!("{}{own_name}", program.prefix));
            let properties = self.table.properties(&suite, &name);
            let is_affected = self.changes.affect_test(package, program, &properties);
            let reason = is_ignored.then_some(Reason::Ignored).or(self.exclusion(&properties, is_affected));
            (Test { suite, name, properties, command: command(executable, &own_name, package) }, reason)
        };
        Ok(cargo::list(executable)?.into_iter().map(candidate).collect())
    }

    fn scripts(&self) -> Vec<Candidate> {
        let candidate = |row: &Row| {
            let properties = self.table.properties(SCRIPTS, &row.prefix);
            let reason = match self.mode {
                Mode::Crate(_) => Some(Reason::NotNamed),
                _ => self.exclusion(&properties, self.changes.affect_script(&properties)),
            };
            let mut command = Command::new("bash");
            command.arg("-ec").args(&row.command);
            (Test { suite: SCRIPTS.into(), name: row.prefix.clone(), properties, command }, reason)
        };
        self.table.rows.iter().filter(|row| row.suite == SCRIPTS).map(candidate).collect()
    }
}

fn is_called(package: &Package, name: &str) -> bool {
    package.name == name || package.name.strip_prefix("lockstep-") == Some(name)
}

/// Records which tests the release check requires, and leaves out those that it need not run now.
fn resume(candidates: &mut [Candidate], beginnings: &[String], passes: &mut Passes) -> anyhow::Result<()> {
    let begins_with = |test: &Test, beginning: &str| format!("{} {}", test.suite, test.name).starts_with(beginning);
    for beginning in beginnings {
        let is_known = candidates.iter().any(|(test, reason)| reason.is_none() && begins_with(test, beginning));
        ensure!(is_known, "no test of the release check that can run here begins with `{beginning}`");
    }
    for (test, reason) in candidates {
        match reason {
            Some(Reason::Tier(_) | Reason::Ignored) => {}
            Some(lack) => passes.require(&test.suite, &test.name, &test.properties, lack.explain()),
            None => {
                passes.require(&test.suite, &test.name, &test.properties, "");
                if passes.has_passed(&test.suite, &test.name, &test.properties) {
                    *reason = Some(Reason::Passed);
                } else if !beginnings.is_empty() && !beginnings.iter().any(|it| begins_with(test, it)) {
                    *reason = Some(Reason::NotNamed);
                }
            }
        }
    }
    Ok(())
}

fn may_match(row: &Row, program: &Program) -> bool {
    row.suite == program.suite && (row.prefix.is_empty() || row.prefix.starts_with(&program.prefix))
}

/// Runs one test as cargo would. Its output is not captured, so a test that is killed has some.
fn command(executable: &Path, test: &str, package: &Package) -> Command {
    let mut command = Command::new(executable);
    command.args(["--exact", "--nocapture", test]).current_dir(&package.directory);
    command.env("CARGO_PKG_NAME", &package.name).env("RUST_TEST_THREADS", "1");
    // Each new home directory would repeat the host's trial of replay. `guests trial::` tests that.
    command.env("LOCKSTEP_NO_TRIAL", "1");
    command
}

fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).exists())
}
