//! Generates the options of a VM and of a pair from the declarations of their settings.

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};
use lockstep_hypervisor::settings::{Setting, Table};

/// An option for each setting of `T`.
#[derive(Clone, Debug)]
pub(in crate::cli) struct SettingArgs<T>(pub T);

/// `check` takes the option's name and a value.
fn option(setting: &Setting, check: fn(&str, &str) -> anyhow::Result<()>) -> Arg {
    let Setting { name, help, value_name, is_dependent, .. } = *setting;
    let paragraphs = Vec::from_iter(help.split(|line| line.is_empty()).map(|lines| lines.concat().trim().to_owned()));
    let mut option = Arg::new(name).long(name).hide(is_dependent).help(&paragraphs[0]);
    if paragraphs.len() > 1 {
        option = option.long_help(paragraphs.join("\n\n"));
    }
    let Some(value_name) = value_name else { return option.action(ArgAction::SetTrue) };
    option
        .action(if setting.field.is_list() { ArgAction::Append } else { ArgAction::Set })
        .value_name(value_name)
        .value_parser(move |text: &str| check(name, text).map(|()| text.to_owned()))
}

fn fill(settings: Vec<Setting>, matches: &ArgMatches) -> anyhow::Result<()> {
    for Setting { name, field, value_name, .. } in settings {
        if value_name.is_some() {
            matches.get_many::<String>(name).unwrap_or_default().try_for_each(|text| field.add(Some(text)))?;
        } else if matches.get_flag(name) {
            field.add(None)?;
        }
    }
    Ok(())
}

impl<T: Table + Default> Args for SettingArgs<T> {
    fn augment_args(command: Command) -> Command {
        let check = |name: &str, text: &str| T::default().field(name).expect("it is in this table").add(Some(text));
        T::default().settings().iter().fold(command, |command, setting| command.arg(option(setting, check)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<T: Table + Default> FromArgMatches for SettingArgs<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let mut args = SettingArgs(T::default());
        args.update_from_arg_matches(matches).map(|()| args)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        fill(self.0.settings(), matches).map_err(|error| Error::raw(ErrorKind::ValueValidation, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    lockstep_hypervisor::settings! {
        pub struct Example {
            /// One
            /// paragraph
            ///
            /// Another.
            is_on: bool => hidden "on",
            /// A value
            count: Option<u8> => shown "count" "N",
            /// A list
            ports: Vec<u16> => dependent "port" "PORT",
        }
    }

    #[test]
    fn a_declaration_gives_an_option_and_its_help() {
        let command = SettingArgs::<Example>::augment_args(Command::new("x"));
        let parse = |line: &str| {
            let matches = command.clone().try_get_matches_from(line.split(' ')).map_err(|error| error.kind())?;
            Ok(SettingArgs::<Example>::from_arg_matches(&matches).unwrap().0)
        };
        assert_eq!(parse("x"), Ok(Example::default()));
        let all = Example { is_on: true, count: Some(3), ports: vec![1, 2] };
        assert_eq!(parse("x --on --count 3 --port=1 --port 2"), Ok(all));
        assert_eq!(parse("x --count many"), Err(ErrorKind::ValueValidation));
        assert_eq!(parse("x --count 1 --count 2"), Err(ErrorKind::ArgumentConflict));

        let flag = command.get_arguments().next().unwrap();
        assert_eq!(flag.get_help().unwrap().to_string(), "One paragraph");
        assert_eq!(flag.get_long_help().unwrap().to_string(), "One paragraph\n\nAnother.");
        assert!(command.get_arguments().map(Arg::is_hide_set).eq([false, false, true]));
    }
}
