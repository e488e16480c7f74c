//! Runs `lockstep` commands whose output is checked.

use std::path::Path;
use std::process::{Command, Output};

use lockstep_testbed::process;
use lockstep_testbed::process::Process;

/// Starts `lockstep` with these arguments.
#[track_caller]
pub fn start(arguments: &[&str]) -> Process {
    spawn(process::lockstep(arguments))
}

/// Starts a command that may run `lockstep`. Variables that change what it prints are removed from its environment.
#[track_caller]
pub fn spawn(mut command: Command) -> Process {
    command.env_remove("LOCKSTEP_LOG").env_remove("RUST_BACKTRACE").env("LOCKSTEP_NO_TRIAL", "1");
    Process::start("process", command, None).unwrap()
}

/// Runs `lockstep` with these arguments until it ends.
#[track_caller]
pub fn lockstep(arguments: &[&str]) -> Output {
    start(arguments).output().unwrap()
}

/// The exit status and the output of a process, for error messages.
pub fn text(output: &Output) -> String {
    format!(
        "{}\nstdout: {}\nstderr: {}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// A path as an argument.
pub fn path(path: &Path) -> &str {
    path.to_str().expect("test paths are UTF-8")
}
