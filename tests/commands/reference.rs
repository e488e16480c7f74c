//! Generates the commands and options in `docs/reference/commands.md` from the command line.

use std::fmt::Write;
use std::fs;

use clap::{Arg, Command, CommandFactory};
use lockstep::cli::Cli;
use lockstep::cli::help::{GROUPS, summary};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/commands.md");
const BEGIN: &str = "<!-- Generated: LOCKSTEP_UPDATE=1 cargo test --test commands reference:: -->\n";
const END: &str = "<!-- End of the generated part -->\n";

/// A row of a table: the argument, the first sentence of its help, and its default.
fn row(argument: &Arg) -> String {
    let value = argument.get_value_names().map_or(argument.get_id().as_str().to_uppercase(), |names| names.join(" "));
    let usage = match argument.get_long() {
        Some(long) if argument.get_action().takes_values() => format!("--{long} {value}"),
        Some(long) => format!("--{long}"),
        None if argument.is_last_set() => format!("-- {value}"),
        None => value,
    };
    let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut help = help.split(". ").next().unwrap_or_default().to_owned();
    if let ([default], true) = (argument.get_default_values(), argument.get_action().takes_values()) {
        let _ = write!(help, " (default `{}`)", default.display());
    }
    format!("| `{}` | {} |\n", usage.replace('|', "\\|"), help.replace('|', "\\|"))
}

/// Adds a command and its subcommands. An option that an earlier command has in the same form is only named.
fn describe(page: &mut String, parent: &str, command: &Command, known: &mut Vec<(String, String)>) {
    let name = format!("{parent} {}", command.get_name()).trim().to_owned();
    let _ = write!(page, "\n### {name}\n\n{}.\n", summary(command));
    let (mut rows, mut shared) = (String::new(), Vec::<(String, Vec<String>)>::new());
    for argument in command.get_arguments().filter(|argument| !argument.is_hide_set()) {
        let row = row(argument);
        match (known.iter().find(|(known, _)| *known == row), argument.get_long()) {
            (Some((_, first)), Some(long)) => match shared.iter_mut().find(|(other, _)| other == first) {
                Some((_, options)) => options.push(format!("`--{long}`")),
                None => shared.push((first.clone(), vec![format!("`--{long}`")])),
            },
            _ => {
                rows += &row;
                known.push((row, name.clone()));
            }
        }
    }
    for (first, options) in shared {
        let _ = writeln!(rows, "| {} | as for [`{first}`](#{}) |", options.join(", "), first.replace(' ', "-"));
    }
    if !rows.is_empty() {
        let _ = write!(page, "\n| argument | meaning |\n| --- | --- |\n{rows}");
    }
    for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set()) {
        describe(page, &name, inner, known);
    }
}

fn generated() -> String {
    let program = Cli::command();
    let rows: String = program.get_arguments().map(row).collect();
    let mut page = format!("\n## Options of all commands\n\n| option | meaning |\n| --- | --- |\n{rows}");
    let mut known = Vec::new();
    for (heading, names) in GROUPS {
        let _ = writeln!(page, "\n## {heading}");
        for name in names {
            describe(&mut page, "", program.find_subcommand(name).expect("a command"), &mut known);
        }
    }
    page + "\n"
}

#[test]
fn the_reference_has_the_commands_of_the_program() {
    let page = fs::read_to_string(PAGE).unwrap();
    let (before, rest) = page.split_once(BEGIN).unwrap();
    let wanted = [before, BEGIN, &generated(), END, rest.split_once(END).unwrap().1].concat();
    if std::env::var_os("LOCKSTEP_UPDATE").is_some() {
        fs::write(PAGE, &wanted).unwrap();
    }
    assert!(fs::read_to_string(PAGE).unwrap() == wanted, "the page is out of date. {BEGIN}");
}
