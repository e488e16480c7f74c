//! Every command, option, JSON field, route and metric of a release (`interface.txt`) is still there.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use clap::CommandFactory;
use lockstep::cli::Cli;
use lockstep::testbed::process;

use crate::stored::{RELEASES, in_project};

/// Adds the commands and options below `command` that are accepted, also those that the help does not show.
fn add_accepted(command: &clap::Command, words: &str, items: &mut BTreeSet<String>) {
    for argument in command.get_arguments() {
        let names = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
        items.extend(names.map(|name| format!("option{words} --{name}")));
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
    let stored = RELEASES[RELEASES.len() - 1].unpack(None);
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
