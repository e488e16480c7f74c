//! `--config FILE`: reads options from a file, for command lines that are long or contain a password.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::parser::ValueSource;
use lockstep_cluster::local_system::options_file;
use lockstep_hypervisor::files;
use toml::{Table, Value};

/// The largest accepted size of such a file.
const MAX_BYTES: u64 = 1 << 20;

/// Adds the options of the file that `--config` names, if it is given. Options on the command line or in the
/// environment take precedence.
pub fn expand(command: &clap::Command, mut arguments: Vec<OsString>) -> anyhow::Result<Vec<OsString>> {
    if !arguments.iter().any(|argument| argument.as_encoded_bytes().starts_with(b"--config")) {
        return Ok(arguments);
    }
    // Invalid arguments are reported later, when they are parsed again.
    let Ok(matches) = command.clone().ignore_errors(true).try_get_matches_from(&arguments) else {
        return Ok(arguments);
    };
    let Some((name, given)) = matches.subcommand() else { return Ok(arguments) };
    let everywhere = || command.get_arguments().filter(|argument| argument.is_global_set());
    let (Some(file), Some(command)) = (given.get_one::<PathBuf>("config"), command.find_subcommand(name)) else {
        return Ok(arguments);
    };
    let named = || file.display().to_string();
    let mut more = Vec::new();
    for (key, value) in read(file)? {
        let mut options = command.get_arguments().chain(everywhere());
        let option = options.find(|argument| argument.get_long() == Some(&key));
        let option = option.with_context(|| format!("`lockstep {name}` has no option --{key}")).with_context(named)?;
        let source = given.value_source(option.get_id().as_str());
        if !matches!(source, Some(ValueSource::CommandLine | ValueSource::EnvVariable)) {
            more.extend(words(&key, option, value).with_context(named)?);
        }
    }
    // Arguments after `--` belong to the guest.
    let end = arguments.iter().position(|argument| argument == "--").unwrap_or(arguments.len());
    arguments.splice(end..end, more);
    Ok(arguments)
}

fn read(file: &Path) -> anyhow::Result<Table> {
    let text = String::from_utf8(files::read(file, MAX_BYTES)?).context("it is no text");
    let table = text.and_then(|text| options_file::parse(&text).context("it is no TOML"));
    table.with_context(|| file.display().to_string())
}

/// Converts an option to arguments of a command line.
fn words(key: &str, option: &clap::Arg, value: Value) -> anyhow::Result<Vec<OsString>> {
    let takes_value = option.get_action().takes_values();
    let needs_value = takes_value && option.get_num_args().is_none_or(|count| count.min_values() > 0);
    let value = match value {
        // To leave the option out would not turn a stored setting off. One that has no such value refuses this.
        Value::Boolean(false) if takes_value && !needs_value => "no".into(),
        Value::Boolean(on) => {
            ensure!(!needs_value, "`{key}` needs a value, not {on}");
            return Ok(on.then(|| format!("--{key}").into()).into_iter().collect());
        }
        Value::Array(values) => {
            let words = values.into_iter().map(|value| words(key, option, value));
            return Ok(words.collect::<anyhow::Result<Vec<_>>>()?.concat());
        }
        Value::String(text) => text,
        Value::Integer(number) => number.to_string(),
        Value::Float(_) | Value::Datetime(_) | Value::Table(_) => {
            bail!("`{key}` must be a text, a number, true or false")
        }
    };
    ensure!(takes_value, "`{key}` is true or false");
    Ok(vec![format!("--{key}={value}").into()])
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    /// What `lockstep protect` gets for an option from a file with this text.
    fn given(text: &str, option: &str) -> anyhow::Result<Option<OsString>> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, text)?;
        let words = ["lockstep", "protect", "vm", "--arbiter", "zk://h", "--config"].map(OsString::from);
        let words = expand(&Cli::command(), [&words[..], &[file.path().into()]].concat())?;
        let matches = Cli::command().try_get_matches_from(words)?;
        let (_, given) = matches.subcommand().expect("a command");
        Ok(given.get_raw(option).and_then(|mut values| values.next()).map(OsString::from))
    }

    #[test]
    fn an_option_whose_value_is_optional_may_be_true_or_false() {
        for (text, option, value) in [
            ("restart = true", "restart", "yes"),
            ("restart = false", "restart", "no"),
            ("restart = 'always'", "restart", "always"),
            ("allow-other-cpu = true\nmemory = 300", "allow_other_cpu", "yes"),
            ("allow-other-cpu = false", "allow_other_cpu", "no"),
            ("strace = true", "strace", "all"),
        ] {
            assert_eq!(given(text, option).unwrap(), Some(value.into()), "{text}");
        }
        assert!(given("strace = false", "strace").is_err());
    }

    #[test]
    fn a_syntax_error_is_one_line_without_the_files_text() {
        let error = format!("{:#}", given("memory = 300\narbiter = zk://me:secret@h", "memory").unwrap_err());
        assert!(error.contains("line 2") && !error.contains('\n') && !error.contains("secret"), "{error}");
    }
}
