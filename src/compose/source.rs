//! What the command line says about a project.

use std::collections::BTreeMap;
use std::path::PathBuf;

/// Where a project comes from. Relative paths start at [`Self::working_directory`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Source {
    /// `--file`. If empty, the files are searched for.
    pub files: Vec<PathBuf>,
    /// `--project-name`.
    pub project_name: Option<String>,
    /// `--project-directory`.
    pub project_directory: Option<PathBuf>,
    /// `--env-file`: read instead of `.env`.
    pub env_files: Vec<PathBuf>,
    /// `--profile`.
    pub profiles: Vec<String>,
    /// The services that the command names. They enable their own profiles.
    pub services: Vec<String>,
    /// The command's working directory, as an absolute path.
    pub working_directory: PathBuf,
    /// The command's environment.
    pub environment: BTreeMap<String, String>,
    /// Whether mounted paths, files of variables and secrets may be missing, because the command creates no service.
    pub tolerates_absence: bool,
}

impl Source {
    /// A command without options.
    pub fn new(working_directory: impl Into<PathBuf>, environment: BTreeMap<String, String>) -> Self {
        Source { working_directory: working_directory.into(), environment, ..Source::default() }
    }
}
