//! Reads command lines as people who know Docker write them.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};

use super::pull::IMAGE;

/// Options of `docker run` that lockstep lacks, or has only in other commands, and what to do instead.
const LACKING: [(&str, &str); 16] = [
    (
        "--privileged --cap-add --cap-drop --security-opt --userns --group-add",
        "the program has a machine of its own, in which root may do everything (see --user)",
    ),
    (
        "--device --gpus --pid --ipc --uts --cgroupns --cgroup-parent --runtime",
        "a guest shares neither devices nor namespaces with its host",
    ),
    ("--cpu-shares -c --cpuset-cpus --cpu-quota --cpu-period", "a container has one processor"),
    ("--memory-swap --memory-reservation", "all files outside of volumes are in the guest's memory (--memory)"),
    ("--mount --volumes-from --volume-driver", "use -v NAME:DIR, or -v /PATH:DIR:ro"),
    ("--init", "the program is the guest's first process: name an init of the image with --entrypoint"),
    ("--pids-limit --oom-kill-disable", "set limits in the entry script"),
    ("--dns --ip --mac-address", "these are settings of --net or --address"),
    ("--add-host --link", "put both VMs into a network (--network), or give the guest -v /PATH:/etc/hosts:ro"),
    ("-P --publish-all --expose", "name each port with -p"),
    ("-l --label --log-driver --log-opt --cidfile -a --attach", "it has nothing like it"),
    ("--stop-timeout", "use `lockstep stop -t`"),
    ("--restart", "agents restart the VMs of `lockstep protect --restart`"),
    ("--name", "the VM's name is the first argument"),
    ("-d --detach", "the VM runs on without this command anyway"),
    ("--rm -i --interactive -t --tty", "it is for `lockstep run` and `lockstep record`"),
];

/// Commands of Docker that have another name here.
const COMMANDS: [(&str, &str); 5] = [
    ("ls container port", "`lockstep ps` lists the VMs with their ports"),
    ("attach", "use `lockstep console VM`"),
    ("unpause", "use `lockstep resume VM`"),
    ("rmi", "use `lockstep image remove`"),
    ("login", "registries get the logins that Docker has stored; for a cluster, use `lockstep cluster login`"),
];

/// The subcommand and the position of its name, if it takes an IMAGE.
fn with_image<'a>(program: &'a Command, arguments: &[OsString]) -> Option<(&'a Command, usize)> {
    let at = next_positional(&[program], arguments, 1)?;
    let command = program.find_subcommand(&arguments[at])?;
    command.get_positionals().any(|argument| argument.get_id() == IMAGE).then_some((command, at))
}

/// Puts `--` after the IMAGE, so that what follows belongs to its program even if it looks like an option.
pub fn end_options_at_image(program: &Command, mut arguments: Vec<OsString>) -> Vec<OsString> {
    let find = || {
        let (command, mut at) = with_image(program, &arguments)?;
        for _ in 0..=command.get_positionals().position(|argument| argument.get_id() == IMAGE)? {
            at = next_positional(&[command, program], &arguments, at + 1)?;
        }
        Some(at + 1)
    };
    if let Some(after) = find().filter(|&after| arguments.get(after).is_some_and(|word| word != "--")) {
        arguments.insert(after, "--".into());
    }
    arguments
}

/// The first word from `at` on that is neither an option of these commands nor the value of one. `None`: `--`, an
/// unknown option or the end comes first.
fn next_positional(commands: &[&Command], arguments: &[OsString], mut at: usize) -> Option<usize> {
    let options = || commands.iter().flat_map(|command| command.get_arguments());
    let takes_value = |option: &Arg| option.get_action().takes_values() && !option.is_require_equals_set();
    loop {
        let word = arguments.get(at)?.to_string_lossy();
        let value_follows = if let Some(long) = word.strip_prefix("--") {
            let (name, value) = long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
            let is_named = |option: &&Arg| {
                option
                    .get_long()
                    .into_iter()
                    .chain(option.get_all_aliases().unwrap_or_default())
                    .any(|long| long == name)
            };
            takes_value(options().find(is_named)?) && value.is_none()
        } else if let Some(letters) = word.strip_prefix('-') {
            // The first option that takes a value has the rest of the word, or else the next word.
            let has_value = |letter| options().any(|option| option.get_short() == Some(letter) && takes_value(option));
            letters.char_indices().find(|(_, letter)| has_value(*letter)).is_some_and(|(at, _)| at + 1 == letters.len())
        } else {
            return Some(at);
        };
        let is_value = |word: &OsString| !word.as_encoded_bytes().starts_with(b"-");
        at += 1 + usize::from(value_follows && arguments.get(at + 1).is_some_and(is_value));
    }
}

/// The message for an option that Docker has and this command does not. `None`: the error is another one.
pub fn refusal(program: &Command, arguments: &[OsString], error: &clap::Error) -> Option<String> {
    let (command, _) = with_image(program, arguments).filter(|_| error.kind() == ErrorKind::UnknownArgument)?;
    let ContextValue::String(option) = error.get(ContextKind::InvalidArg)? else { return None };
    let (_, instead) = LACKING.iter().find(|(options, _)| options.split(' ').any(|known| known == option))?;
    Some(format!("`lockstep {}` does not take Docker's {option}: {instead}", command.get_name()))
}

/// The same for a command that Docker has.
pub fn other_command(program: &Command, arguments: &[OsString], error: &clap::Error) -> Option<String> {
    let at = next_positional(&[program], arguments, 1).filter(|_| error.kind() == ErrorKind::InvalidSubcommand)?;
    let name = arguments[at].to_str()?;
    let renamed = COMMANDS.iter().find(|(names, _)| names.split(' ').any(|known| known == name));
    let of_compose = || {
        program.find_subcommand("compose")?.find_subcommand(name).filter(|it| !it.is_hide_set())?;
        program.find_subcommand(name).is_none().then(|| format!("use `lockstep compose {name}`"))
    };
    let instead = renamed.map(|(_, instead)| (*instead).to_owned()).or_else(of_compose)?;
    Some(format!("there is no command `{name}`: {instead}"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn a_command_of_docker_leads_to_ours() {
        for (theirs, ours) in [("attach", "console"), ("up", "compose up"), ("down", "compose down")] {
            let arguments = ["lockstep", theirs, "db"].map(OsString::from);
            let error = Cli::command().try_get_matches_from(&arguments).unwrap_err();
            assert!(other_command(&Cli::command(), &arguments, &error).unwrap().contains(&format!("lockstep {ours}")));
        }
    }

    #[test]
    fn options_end_at_the_image() {
        for line in [
            "run redis | --port 1",
            "--keys k run -it -e A=1 -eB=2 --rm -itu app --name=x --memory 1g redis | -e x",
            "record --log l --strace redis | sh -- x",
            "protect db --keys k --allow-other-cpu --backups 0 redis | --backups 1",
            "protect db --backups 0",
            "run redis",
            "run redis -- sh",
            "run --root a.img -- sh x",
            "run --unknown a b",
            "image pull a b",
        ] {
            let words = |line: &str| format!("lockstep {line}").split(' ').map(OsString::from).collect::<Vec<_>>();
            assert_eq!(
                end_options_at_image(&Cli::command(), words(&line.replace("| ", ""))),
                words(&line.replace('|', "--"))
            );
        }
    }
}
