//! What the command line says about a project.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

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
    /// Copies that stand for this computer's files. `None`: the project has its folder here.
    pub stored: Option<Stored>,
}

/// The files of a project whose folder is elsewhere. The project keeps its paths, on which its volumes' names depend.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Stored {
    /// The number of their version in the cluster.
    pub revision: u64,
    /// The user and the group that have stored them.
    pub owner: (u32, u32),
    /// Where this computer has a copy of each path. No other path exists.
    pub copies: BTreeMap<PathBuf, PathBuf>,
}

impl Source {
    /// A command without options.
    pub fn new(working_directory: impl Into<PathBuf>, environment: BTreeMap<String, String>) -> Self {
        Source { working_directory: working_directory.into(), environment, ..Source::default() }
    }

    /// Where this computer has what the project's files call `path`. An empty path if nowhere.
    pub fn locate(&self, path: &Path) -> PathBuf {
        match &self.stored {
            Some(stored) if path != Path::new("/dev/null") => stored.copies.get(path).cloned().unwrap_or_default(),
            Some(_) | None => path.into(),
        }
    }
}
