//! Repeats a measurement with the program of an earlier release.

use std::path::PathBuf;

use lockstep_testbed::process::{Process, lockstep_at, with_program};

use super::report::{Row, Target};

/// The variable with the path of that program.
const VARIABLE: &str = "LOCKSTEP_RELEASED";

/// An earlier release.
pub(crate) struct Released {
    pub program: PathBuf,
    /// Such as `lockstep 0.7.0`.
    pub version: String,
}

impl Released {
    /// The one that the environment names.
    pub fn named() -> anyhow::Result<Option<Self>> {
        let Some(program) = std::env::var_os(VARIABLE).map(PathBuf::from) else { return Ok(None) };
        let version = Process::start(VARIABLE, lockstep_at(&program, ["--version"]), None)?.succeeds()?;
        Ok(Some(Released { program, version: version.trim().into() }))
    }
}

/// The results of this program, and of the earlier release if there is one.
pub struct Both<T> {
    pub own: T,
    earlier: Option<(String, T)>,
}

impl<T> Both<T> {
    pub fn measure(measure: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<Self> {
        let (released, own) = (Released::named()?, measure()?);
        let of = |Released { program, version }| with_program(&program, &measure).map(|result| (version, result));
        Ok(Both { own, earlier: released.map(of).transpose()? })
    }

    /// The row that `row` makes of this program's result, and then its ratio to the earlier one, which has a `target`.
    pub fn rows(&self, target: Option<Target>, row: impl Fn(&T) -> Row) -> Vec<Row> {
        let own = row(&self.own);
        let ratio = self.earlier.as_ref().map(|(version, earlier)| {
            let Row { measurement, value, unit, .. } = row(earlier);
            let ratio = Row::new(measurement, format!("  the same / {version}"), own.value / value, "");
            target.into_iter().fold(ratio, Row::target).note(format!("{value:.1} {unit}").trim_end())
        });
        [own].into_iter().chain(ratio).collect()
    }
}
