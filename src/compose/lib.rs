//! Reads Compose files into a typed and validated [`Project`]. It runs nothing and prints nothing.
//!
//! `discover` finds the files, `assemble` makes one tree of them, and `project` reads that tree. `table` says what
//! happens to each key. `canonical` writes a project.

mod address;
mod assemble;
mod blame;
mod canonical;
mod develop;
mod directories;
mod discover;
mod dotenv;
pub mod engines;
mod error;
mod field;
mod groups;
mod host_keys;
mod inputs;
mod interpolate;
mod kept_files;
mod keys;
mod lan;
mod limits;
mod merge;
mod model;
mod mounts;
mod names;
pub mod needs;
mod node;
mod order;
mod paths;
mod ports;
mod project;
mod protection;
mod relations;
mod resources;
pub mod schedule;
mod service;
pub mod shares;
mod source;
mod table;
#[cfg(test)]
mod unit_tests;
mod units;
mod words;
mod yaml;

pub use address::Address;
pub use develop::{Develop, Trigger, WatchAction};
pub use discover::has_files;
pub use error::Error;
use error::Report;
pub use inputs::Inputs;
pub use kept_files::KeptFile;
pub use limits::{Sysctl, Ulimit};
pub use model::*;
pub use source::{Source, Stored};

/// Reads a project.
///
/// # Errors
/// With all that is refused, each with its file and line. A file that cannot be read or parsed ends the reading.
pub fn load(source: &Source) -> Result<Project, Error> {
    let report = Report::new(source);
    let project = project::read(source, &report).map(|(project, _)| project);
    let notices = report.notices();
    let (project, warnings) = report.finish(project)?;
    Ok(Project { warnings, notices, ..project })
}

/// Reads as much of a project as it can, to judge it and never to run it. Each service's refusals are in its
/// [`needs`](Project::needs), and those of the whole project are returned. Its `warnings` have no notices.
///
/// # Errors
/// If the files cannot be read or parsed, or have no services.
pub fn survey(source: &Source) -> Result<(Project, Vec<String>), Error> {
    let report = Report::new(source);
    match project::read(source, &report) {
        Ok((project, refusals)) => Ok((Project { warnings: report.without_notices(), ..project }, refusals)),
        fatal => report.finish(fatal).map(|(read, _)| read),
    }
}

/// The name of a project, even of one that [`load`] refuses. If an option or variable gives it, no file is needed.
///
/// # Errors
/// If the name is invalid, or depends on a file that cannot be found or parsed.
pub fn project_name(source: &Source) -> Result<String, Error> {
    let report = Report::default();
    let name = discover::name(source, &report);
    Ok(report.finish(name)?.0)
}
