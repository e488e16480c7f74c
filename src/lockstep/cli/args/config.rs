//! `--config FILE`: reads options from a file, for command lines that are long or contain a password.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use clap::parser::ValueSource;
use lockstep_hypervisor::files;
use toml::{Table, Value};

/// The largest accepted size of such a file.
const MAX_BYTES: u64 = 1 << 20;

/// Adds the options of the file that `--config` names, if it is given. Options on the command line or in the
/// environment take precedence.
pub fn expand(command: &clap::Command, mut arguments: Vec<OsString>) -> anyhow::Result<Vec<OsString>> {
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
            let takes_value = option.get_action().takes_values();
            more.extend(words(&key, takes_value, value).with_context(named)?);
        }
    }
    // Arguments after `--` belong to the guest.
    let end = arguments.iter().position(|argument| argument == "--").unwrap_or(arguments.len());
    arguments.splice(end..end, more);
    Ok(arguments)
}

fn read(file: &Path) -> anyhow::Result<Table> {
    let text = String::from_utf8(files::read(file, MAX_BYTES)?).context("it is no text");
    // The library's message has several lines, and quotes the file, which may hold a password.
    let table = text.and_then(|text| {
        text.parse::<Table>().map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            anyhow!("it is no TOML: line {}: {}", 1 + before.matches('\n').count(), error.message())
        })
    });
    table.with_context(|| file.display().to_string())
}

/// Converts an option to arguments of a command line.
fn words(key: &str, takes_value: bool, value: Value) -> anyhow::Result<Vec<OsString>> {
    let value = match value {
        Value::Boolean(on) => {
            ensure!(!takes_value, "`{key}` needs a value, not {on}");
            return Ok(on.then(|| format!("--{key}").into()).into_iter().collect());
        }
        Value::Array(values) => {
            let words = values.into_iter().map(|value| words(key, takes_value, value));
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
