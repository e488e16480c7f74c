//! Decides which tests run, and builds only their programs.

use std::path::Path;
use std::process::Command;

use crate::cargo::{self, Package, Program, Workspace};
use crate::changes::Changes;
use crate::report::Report;
use crate::tiers::{self, Need, Properties, Row, SCRIPTS, Table, Tier};

/// The options of `scripts/test` with these names.
#[derive(Clone, Copy)]
pub enum Mode {
    Basic,
    Quick,
    All,
    AllButBasic,
    Ci,
    Long,
}

/// Why a test is left out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    Unaffected,
    Tier(Tier),
    Ignored,
    NoKvm,
    NoConda,
    NoXz,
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
}

impl Selection {
    fn exclusion(&self, properties: &Properties, is_affected: bool) -> Option<Reason> {
        let tier = properties.tier;
        let is_selected = match self.mode {
            Mode::Basic => tier == Tier::Basic,
            Mode::Quick => properties.is_quick,
            Mode::All => tier != Tier::Long,
            Mode::AllButBasic => matches!(tier, Tier::Full | Tier::Ci),
            Mode::Ci => tier == Tier::Ci,
            Mode::Long => matches!(tier, Tier::Ci | Tier::Long),
        };
        match properties.need {
            _ if !is_affected => Some(Reason::Unaffected),
            _ if !is_selected => Some(Reason::Tier(tier)),
            Some(Need::Kvm) if std::env::var("LOCKSTEP_BACKEND").is_ok_and(|it| it == "process") => Some(Reason::NoKvm),
            Some(Need::Conda) if !is_installed("micromamba") => Some(Reason::NoConda),
            Some(Need::Xz) if !is_installed("xz") => Some(Reason::NoXz),
            Some(Need::Kvm | Need::Conda | Need::Xz) | None => None,
        }
    }

    /// Why all tests of a program are left out, whatever their names are.
    fn exclusion_of_program(&self, package: &Package, program: &Program) -> Option<Reason> {
        let possible = self.table.possible_properties(&program.suite, &program.prefix);
        let reasons = possible.iter().map(|it| self.exclusion(it, self.changes.affect_test(package, program, it)));
        let reasons: Vec<Reason> = reasons.collect::<Option<_>>()?;
        Some(reasons.into_iter().filter(|it| *it != Reason::Unaffected).min().unwrap_or(Reason::Unaffected))
    }

    /// Builds the selected tests, and tells the report of the others.
    pub fn build(&self, packages: &[Package], report: &mut Report) -> anyhow::Result<Vec<Test>> {
        let mut tests = self.scripts(report);
        let mut unused_rows = Vec::from_iter(self.table.rows.iter().filter(|row| row.suite != SCRIPTS));
        for workspace in Workspace::ALL {
            let mut needed = Vec::new();
            for package in packages.iter().filter(|package| package.workspace == workspace) {
                for program in &package.programs {
                    match self.exclusion_of_program(package, program) {
                        None => needed.push((package, program)),
                        Some(reason) => {
                            report.leave_out_program(reason, program);
                            unused_rows.retain(|row| !may_match(row, program));
                        }
                    }
                }
            }
            if needed.is_empty() {
                continue;
            }
            let executables =
                cargo::build(workspace, packages, &Vec::from_iter(needed.iter().map(|(_, program)| *program)))?;
            for (package, program) in needed {
                let executable = &executables[&program.source];
                for (own_name, is_ignored) in cargo::list(executable)? {
                    let (suite, name) = (program.suite.clone(), format!("{}{own_name}", program.prefix));
                    unused_rows.retain(|row| !row.matches(&suite, &name));
                    let properties = self.table.properties(&suite, &name);
                    let is_affected = self.changes.affect_test(package, program, &properties);
                    match is_ignored.then_some(Reason::Ignored).or(self.exclusion(&properties, is_affected)) {
                        Some(reason) => report.leave_out(reason, &suite, &name),
                        None => {
                            let command = command(executable, &own_name, package);
                            tests.push(Test { suite, name, properties, command });
                        }
                    }
                }
            }
        }
        for row in unused_rows {
            report.fail(format!("{}: no test matches `{} {}`", tiers::PATH, row.suite, row.prefix));
        }
        Ok(tests)
    }

    fn scripts(&self, report: &mut Report) -> Vec<Test> {
        let mut tests = Vec::new();
        for Row { prefix: name, command: script, .. } in self.table.rows.iter().filter(|row| row.suite == SCRIPTS) {
            let properties = self.table.properties(SCRIPTS, name);
            if let Some(reason) = self.exclusion(&properties, self.changes.affect_script(&properties)) {
                report.leave_out(reason, SCRIPTS, name);
                continue;
            }
            let mut command = Command::new("bash");
            command.arg("-ec").args(script);
            tests.push(Test { suite: SCRIPTS.into(), name: name.clone(), properties, command });
        }
        tests
    }
}

fn may_match(row: &Row, program: &Program) -> bool {
    row.suite == program.suite && (row.prefix.is_empty() || row.prefix.starts_with(&program.prefix))
}

/// Runs one test as cargo would. Its output is not captured, so a test that is killed has some.
fn command(executable: &Path, test: &str, package: &Package) -> Command {
    let mut command = Command::new(executable);
    command.args(["--exact", "--nocapture", test]).current_dir(&package.directory);
    command.env("CARGO_PKG_NAME", &package.name).env("RUST_TEST_THREADS", "1");
    command
}

fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).exists())
}
