//! Groups the commands by task, in `lockstep --help` and in the reference.

use std::fmt::Write;

use clap::Command;

/// The commands that the help lists first, and not again in their groups.
const EVERY_DAY: [&str; 12] =
    ["compose", "run", "protect", "vms", "logs", "exec", "start", "stop", "restart", "update", "cluster", "doctor"];

/// The heading of each group, and its commands.
pub const GROUPS: [(&str, &[&str]); 7] = [
    ("Commands to run a guest on one host", &["run", "image", "pull", "images", "snapshot"]),
    ("Commands to record, replay and debug", &["record", "replay", "debug", "save", "log"]),
    (
        "Commands to protect a VM in a cluster",
        &["protect", "compose", "update", "snapshots", "start", "restart", "place", "unprotect", "forget", "rm"],
    ),
    ("Commands to protect a VM by hand", &["primary", "backup", "restore", "history"]),
    (
        "Commands to operate a VM",
        &[
            "console", "logs", "exec", "cp", "forward", "status", "inspect", "stats", "events", "switch", "pause",
            "resume", "reset", "stop", "kill", "register",
        ],
    ),
    (
        "Commands to run a cluster",
        &["cluster", "keys", "arbiter", "agent", "store", "volume", "network", "hosts", "vms", "top", "df", "versions"],
    ),
    ("Commands to try and install lockstep", &["doctor", "demo", "bench", "completions", "man"]),
];

/// The first sentence of a command's description, without its full stop.
pub fn summary(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let about = about.split_whitespace().collect::<Vec<_>>().join(" ");
    about.split(". ").next().unwrap_or_default().trim_end_matches('.').to_owned()
}

/// Has the help of `program` list its commands in groups, which clap cannot do by itself.
pub(super) fn grouped(program: Command) -> Command {
    let header = *program.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    let rest = GROUPS.map(|(heading, names)| {
        (heading, Vec::from_iter(names.iter().copied().filter(|name| !EVERY_DAY.contains(name))))
    });
    for (heading, names) in [("Commands for every day", EVERY_DAY.into())].into_iter().chain(rest) {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        // A build may lack some commands.
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let _ = writeln!(template, "  {:<12} {}", command.get_name(), summary(command));
        }
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}\n\nFor more: lockstep help COMMAND");
    program.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn the_commands_of_every_day_come_first_and_none_comes_twice() {
        let help = grouped(Cli::command()).render_help().to_string();
        let lines = help.lines().take_while(|line| *line != "Options:");
        let listed = Vec::from_iter(lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next()));
        let listed = Vec::from_iter(listed.into_iter().filter(|name| !name.is_empty()));
        assert_eq!(listed[..EVERY_DAY.len()], EVERY_DAY);
        assert_eq!(listed.len(), Cli::command().get_subcommands().count());
    }

    #[test]
    fn every_command_is_in_one_group_with_a_summary_of_one_line() {
        for command in Cli::command().get_subcommands() {
            let name = command.get_name();
            assert_eq!(GROUPS.iter().filter(|(_, names)| names.contains(&name)).count(), 1, "{name}");
            assert!((10..=95).contains(&summary(command).chars().count()), "{name}: {}", summary(command));
        }
    }
}
