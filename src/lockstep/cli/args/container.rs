//! Docker's options for how the program of an image is started.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use lockstep_cluster::spec::boot::{MAX_HOST_NAME, check_host_name, is_in_host_name, signal_number};
use lockstep_hypervisor::files;

use super::health::HealthArgs;

/// The largest file with variables, bytes. The kernel's command line has no room for more.
const LARGEST_ENV_FILE: u64 = 1 << 20;

/// Options for the program of an image.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ContainerArgs {
    /// Read variables from this file, one NAME=VALUE or NAME in each line; may be given several times. --env takes
    /// precedence
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Run this program in place of the image's entry point and command. With `--entrypoint ""`, the first argument is
    /// the program
    #[arg(long, value_name = "PROGRAM")]
    pub entrypoint: Option<String>,
    /// The signal that asks the program to end; by default the image's, or TERM
    #[arg(long, value_name = "SIGNAL", value_parser = |text: &str| signal_number(text).map(|_| text.to_owned()))]
    pub stop_signal: Option<String>,
    /// The guest's host name; by default the VM's name for an IMAGE, and otherwise that in /etc/hostname
    #[arg(long, value_name = "NAME", value_parser = |text: &str| check_host_name(text).map(|()| text.to_owned()))]
    pub hostname: Option<String>,
    #[command(flatten)]
    #[allow(missing_docs, reason = "clap would take it for the help of the whole command")]
    pub health: HealthArgs,
    /// Start the program of --root as that of an IMAGE: as the image's user, with the arguments after its entry point
    #[arg(long, requires = "root")]
    pub container: bool,
    /// --root has the host's files of --volume already. This is how agents start a VM.
    #[arg(long, hide = true)]
    pub host_files_in_root: bool,
    /// Whether the user has said that what is in no volume may be lost.
    #[arg(skip)]
    pub is_disposable: bool,
}

/// The variables in a file of `--env-file`. As in Docker, a value is the rest of its line, with any quotes.
fn variables(text: &str) -> anyhow::Result<Vec<String>> {
    let text = text.trim_start_matches('\u{feff}');
    // If line feeds separate the lines, a carriage return inside one belongs to its value.
    let end = if text.trim_end().contains('\n') { '\n' } else { '\r' };
    let lines = text.split(['\n', end]).map(|line| line.strip_suffix('\r').unwrap_or(line).trim_start());
    let lines = (1..).zip(lines);
    let variable = |(number, line): (u32, &str)| {
        let name = line.split('=').next().unwrap_or_default();
        // The line is not shown, because it may have a secret.
        let is_valid = !name.is_empty() && !name.contains(char::is_whitespace) && !line.contains('\0');
        ensure!(is_valid, "line {number} is neither NAME=VALUE nor NAME");
        Ok(line.to_owned())
    };
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).map(variable).collect()
}

impl ContainerArgs {
    /// Reads the files of `--env-file`, and puts their variables before those in `env`.
    pub fn read_env_files(&mut self, env: &mut Vec<String>) -> anyhow::Result<()> {
        for file in std::mem::take(&mut self.env_file).iter().rev() {
            let text = String::from_utf8(files::read(file, LARGEST_ENV_FILE).context("--env-file")?);
            let found = text.context("it is not UTF-8").and_then(|text| variables(&text));
            env.splice(..0, found.with_context(|| format!("--env-file {}", file.display()))?);
        }
        Ok(())
    }

    /// Gives a container the name of its VM, unless it has one.
    pub fn name_after(&mut self, vm: &str) {
        if self.container && self.hostname.is_none() {
            let letters =
                vm.chars().take(MAX_HOST_NAME).map(|letter| if is_in_host_name(letter) { letter } else { '-' });
            self.hostname = Some(letters.collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_variables_is_read_as_docker_does() {
        let read = variables("\u{feff}# note\n  A=\"1\" # kept \r\n\nB\nC=\n").unwrap();
        assert_eq!(read, ["A=\"1\" # kept ", "B", "C="]);
        for text in ["A=1\r# note\rB=2", "A=1\rB=2\r", "A=1\r\rB=2\n", "A=1\r\nB=2\r\n"] {
            assert_eq!(variables(text).unwrap(), ["A=1", "B=2"], "{text:?}");
        }
        assert_eq!(variables("A=1\r2\nB=3").unwrap(), ["A=1\r2", "B=3"]);
        assert_eq!(variables("A=1\nexport B=2").unwrap_err().to_string(), "line 2 is neither NAME=VALUE nor NAME");
    }
}
