//! Reads the files of `--env-file`.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use lockstep_hypervisor::files;
use lockstep_spec::program::Variable;

/// The largest file with variables, bytes. The kernel's command line has no room for more.
const LARGEST_ENV_FILE: u64 = 1 << 20;

/// The variables in a file of `--env-file`. As in Docker, a value is the rest of its line, with any quotes.
fn variables(text: &str) -> anyhow::Result<Vec<&str>> {
    let text = text.trim_start_matches('\u{feff}');
    // If line feeds separate the lines, a carriage return inside one belongs to its value.
    let end = if text.trim_end().contains('\n') { '\n' } else { '\r' };
    let lines = text.split(['\n', end]).map(|line| line.strip_suffix('\r').unwrap_or(line).trim_start());
    let lines = (1..).zip(lines);
    let check = |number: u32, line: &str| {
        let name = line.split('=').next().unwrap_or_default();
        // The line is not shown, because it may have a secret.
        let is_valid = !name.is_empty() && !name.contains(char::is_whitespace) && !line.contains('\0');
        ensure!(is_valid, "line {number} is neither NAME=VALUE nor NAME");
        Ok(())
    };
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    lines.map(|(number, line)| check(number, line).map(|()| line)).collect()
}

/// The variables in these files.
pub(in crate::cli) fn read(paths: &[PathBuf]) -> anyhow::Result<Vec<Variable>> {
    let mut all = Vec::new();
    for path in paths {
        let text = String::from_utf8(files::read(path, LARGEST_ENV_FILE).context("--env-file")?);
        let found = text.context("it is not UTF-8").and_then(|text| {
            all.extend(variables(&text)?.into_iter().map(Variable::from));
            Ok(())
        });
        found.with_context(|| format!("--env-file {}", path.display()))?;
    }
    Ok(all)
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
