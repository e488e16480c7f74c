//! Builds the small C programs that are measured.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use lockstep_testbed::process::Process;

/// Compiles `code` into a static program in `directory`, and returns its path.
pub fn compile(directory: &Path, name: &str, code: &str) -> anyhow::Result<PathBuf> {
    let program = directory.join(name);
    let source = program.with_extension("c");
    std::fs::write(&source, code)?;
    let mut gcc = Command::new("gcc");
    gcc.args(["-O2", "-static", "-o"]).args([&program, &source]).arg("-lm");
    Process::start("gcc", gcc, None)
        .and_then(Process::succeeds)
        .context("cannot compile the measured program, which needs gcc")?;
    Ok(program)
}
