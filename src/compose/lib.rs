//! Reads Compose files into a typed and validated [`Project`]. It runs nothing and prints nothing.
#![allow(dead_code)]

mod model;
mod source;

pub use model::*;
pub use source::Source;

/// Why a project is refused.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Error;

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Compose files cannot be read yet")
    }
}

impl std::error::Error for Error {}

/// Reads a project.
pub fn load(_: &Source) -> Result<Project, Error> {
    Err(Error)
}

/// The name of a project.
pub fn project_name(_: &Source) -> Result<String, Error> {
    Err(Error)
}

impl Project {
    /// The services, each after its dependencies.
    pub fn start_order(&self, _named: &[String], _with_dependencies: bool) -> Result<Vec<&Service>, Error> {
        Err(Error)
    }

    /// The canonical form, as YAML.
    pub fn to_yaml(&self) -> String {
        String::new()
    }

    /// The canonical form, as JSON.
    pub fn to_json(&self) -> String {
        String::new()
    }
}
