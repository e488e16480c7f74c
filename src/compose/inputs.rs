//! What a project takes from its computer. With copies of that, another computer reads the same project.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use crate::source::Source;

/// The files, paths and variables that the reading of a project has used.
#[derive(Clone, Default)]
pub struct Inputs {
    /// What the command has asked for.
    pub source: Source,
    /// The Compose files and the files of variables, as they were read.
    pub texts: BTreeMap<PathBuf, Vec<u8>>,
    /// All paths that were read, or whose types have mattered. They need not exist.
    pub examined: BTreeSet<PathBuf>,
    /// The paths that move with the project's directory, because they are written relative to it.
    pub relative: BTreeSet<PathBuf>,
    /// The names of the variables that were looked up.
    pub variables: BTreeSet<String>,
}

impl Inputs {
    /// The path that the project's files name, for one that [`Source::locate`] has returned.
    pub fn original<'a>(&'a self, located: &'a Path) -> &'a Path {
        let mut copies = self.source.stored.iter().flat_map(|stored| &stored.copies);
        copies.find(|(_, copy)| *copy == located).map_or(located, |(original, _)| original)
    }
}

/// Two projects are equal however they were written.
impl PartialEq for Inputs {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// The texts and the environment have secrets.
impl fmt::Debug for Inputs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inputs").finish_non_exhaustive()
    }
}
