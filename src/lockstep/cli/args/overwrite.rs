//! `--overwrite`: existing files are not replaced by mistake.

use std::path::Path;

use anyhow::ensure;

/// Whether an existing file may be replaced.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct Overwrite {
    /// Replace an existing file
    #[arg(long)]
    overwrite: bool,
}

impl Overwrite {
    /// Fails if writing to `path` would destroy a file's contents. Pipes, devices and empty files are accepted.
    pub fn check(self, path: &Path) -> anyhow::Result<()> {
        let would_be_lost = std::fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() > 0);
        ensure!(
            self.overwrite || !would_be_lost,
            "{} exists already: choose another name, or replace it with --overwrite",
            path.display()
        );
        Ok(())
    }
}
