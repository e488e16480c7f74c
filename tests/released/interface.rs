//! Every command, option, JSON field, route and metric of a release (`interface.txt`) is still there.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use clap::CommandFactory;
use lockstep::cli::Cli;
use lockstep_testbed::process;

use crate::stored::{NEWEST, in_project};

/// The words that the help of an option quotes and that it accepts. The help lists values only if there are no others.
fn quoted_values(argument: &clap::Arg) -> Vec<String> {
    let help = argument.get_long_help().map(ToString::to_string).unwrap_or_default();
    let alone = clap::Command::new("alone").arg(clap::Arg::new("it").value_parser(argument.get_value_parser().clone()));
    let quoted = help.split('`').skip(1).step_by(2);
    quoted.filter(|word| alone.clone().try_get_matches_from(["alone", word]).is_ok()).map(str::to_owned).collect()
}

/// Adds the commands, options and values below `command` that are accepted, also those that the help does not list.
fn add_accepted(command: &clap::Command, words: &str, items: &mut BTreeSet<String>) {
    for argument in command.get_arguments() {
        let names = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
        for name in names {
            items.insert(format!("option{words} --{name}"));
            items.extend(quoted_values(argument).iter().map(|value| format!("value{words} --{name} {value}")));
        }
    }
    for inner in command.get_subcommands() {
        for name in inner.get_all_aliases().chain([inner.get_name()]) {
            items.insert(format!("command{words} {name}"));
            add_accepted(inner, &format!("{words} {name}"), items);
        }
    }
}

#[test]
fn nothing_that_was_released_has_disappeared() {
    let stored = NEWEST.unpack(None);
    let mut survey = Command::new(in_project("tests/released/interface.py"));
    let released = in_project("tests/released/interface.txt");
    let output = survey.args([&process::program(), &stored.path(""), &released]).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    let mut items: BTreeSet<String> = String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect();
    add_accepted(&Cli::command(), "", &mut items);
    // `guests.rs` tests what takes its place.
    items.insert("guest http".into());

    let released = fs::read_to_string(released).unwrap();
    let gone: Vec<&str> = released.lines().filter(|item| !items.contains(*item)).collect();
    assert!(gone.is_empty(), "a release had these, and programs may depend on them: {gone:#?}\n{said}");
}
