//! Generates the commands and options in `docs/reference/commands.md` from the command line.

use std::fmt::Write;
use std::fs;

use clap::{Arg, Command, CommandFactory};
use lockstep::cli::Cli;
use lockstep::cli::help::{GROUPS, summary};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/commands.md");
const BEGIN: &str = "<!-- Generated: LOCKSTEP_UPDATE=1 cargo test --test commands reference:: -->\n";
const END: &str = "<!-- End of the generated part -->\n";

/// All names of an option, the short ones first.
fn spellings(argument: &Arg) -> Vec<String> {
    let shorts = argument.get_short().into_iter().chain(argument.get_all_short_aliases().unwrap_or_default());
    let longs = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
    shorts.map(|short| format!("-{short}")).chain(longs.map(|long| format!("--{long}"))).collect()
}

/// A row of a table: the argument, the first sentence of its help, and its default.
fn row(argument: &Arg) -> String {
    let value = argument.get_value_names().map_or(argument.get_id().as_str().to_uppercase(), |names| names.join(" "));
    let mut usage = match spellings(argument).join(", ") {
        _ if argument.is_last_set() => format!("-- {value}"),
        _ if argument.is_positional() => value,
        names if argument.get_action().takes_values() => format!("{names} {value}"),
        names => names,
    };
    let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut help = help.split(". ").next().unwrap_or_default().to_owned();
    if let Some(rest) = help.strip_suffix("; may be given several times") {
        (help, usage) = (rest.into(), usage + "…");
    }
    if let ([default], true) = (argument.get_default_values(), argument.get_action().takes_values()) {
        let _ = write!(help, " (default `{}`)", default.display());
    }
    format!("| `{}` | {} |\n", usage.replace('|', "\\|"), help.replace('|', "\\|"))
}

/// Adds a command and its subcommands. An argument that an earlier command has in the same form is only named.
fn describe(page: &mut String, parent: &str, command: &Command, known: &mut Vec<(String, String)>) {
    let name = format!("{parent} {}", command.get_name()).trim().to_owned();
    let _ = write!(page, "\n### {name}\n\n{}.", summary(command));
    for alias in command.get_all_aliases() {
        let _ = write!(page, " Alias: `{}`.", format!("{parent} {alias}").trim());
    }
    let (mut rows, mut shared) = (String::new(), Vec::<(String, Vec<String>)>::new());
    for argument in command.get_arguments().filter(|argument| !argument.is_hide_set()) {
        let row = row(argument);
        let usage = || row.split('`').nth(1).unwrap_or_default().replace("\\|", "|");
        let shown = format!("`{}`", argument.get_long().map_or_else(usage, |long| format!("--{long}")));
        // Beside other positional arguments, one needs its row to show their order.
        let may_share = !argument.is_positional() || command.get_positionals().count() == 1;
        match known.iter().find(|(known, _)| may_share && *known == row) {
            Some((_, first)) => match shared.iter_mut().find(|(other, _)| other == first) {
                Some((_, options)) => options.push(shown),
                None => shared.push((first.clone(), vec![shown])),
            },
            None => {
                rows += &row;
                known.push((row, name.clone()));
            }
        }
    }
    let shared =
        Vec::from_iter(shared.iter().map(|(first, options)| {
            format!("{} as for [`{first}`](#{})", options.join(", "), first.replace(' ', "-"))
        }));
    if !shared.is_empty() {
        let _ = write!(page, " It takes {}.", shared.join("; "));
    }
    page.push('\n');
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

#[test]
fn the_reference_has_aliases_and_short_options() {
    let page = generated();
    for spelling in ["Alias: `ps`", "Alias: `volume inspect`", "`-d, --detach`", "`-t, --grace, --time, --timeout "] {
        assert!(page.contains(spelling), "{spelling}");
    }
}
