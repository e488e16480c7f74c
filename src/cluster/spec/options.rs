//! Converts a [`Program`] to the words of a command line, and back. Records and `--json` have it in that form
//! ([`Guest::options`]), and so do the programs of other releases. No other module looks into these words.

use anyhow::Context;

use super::Guest;
use super::address::Address;
use super::program::{Program, Variable};
use super::setting::Setting;

/// The options whose value is a word of its own. All others are `--NAME=VALUE`.
const SEPARATE: [&str; 4] = ["env", "volume", "workdir", "user"];

/// The options in these words, each as its words. Those of a later release are among them.
fn split(mut words: &[String]) -> impl Iterator<Item = &[String]> {
    std::iter::from_fn(move || {
        let is_separate = words.first()?.strip_prefix("--").is_some_and(|name| SEPARATE.contains(&name));
        words.split_off(..(1 + usize::from(is_separate)).min(words.len()))
    })
}

fn as_variable(option: &[String]) -> Option<Variable> {
    match option {
        [name, variable] if name == "--env" => Some(variable.as_str().into()),
        _ => None,
    }
}

/// Takes the variables out of a command line. The other words stay as they are, because the installed program may know
/// more options than an agent that has not been restarted yet.
pub(crate) fn take_variables(words: &mut Vec<String>) -> Vec<Variable> {
    let variables = split(words).filter_map(as_variable).collect();
    *words = split(words).filter(|option| as_variable(option).is_none()).flatten().cloned().collect();
    variables
}

fn as_address(option: &[String]) -> Option<Address> {
    option[0].strip_prefix("--address=")?.parse().ok()
}

impl Program {
    /// Its settings as words of a command line.
    pub fn options(&self) -> Vec<String> {
        let mut words = Vec::new();
        for Setting { name, field, .. } in self.clone().settings() {
            for value in field.values() {
                match value {
                    None => words.push(format!("--{name}")),
                    Some(value) if SEPARATE.contains(&name) => words.extend([format!("--{name}"), value]),
                    Some(value) => words.push(format!("--{name}={value}")),
                }
            }
        }
        words
    }

    /// The reverse of [`options`](Self::options).
    pub fn from_options(words: &[String]) -> anyhow::Result<Self> {
        let mut program = Program::default();
        for option in split(words) {
            let (word, value) = match option[0].split_once('=') {
                Some((word, value)) => (word, Some(value)),
                None => (option[0].as_str(), option.get(1).map(String::as_str)),
            };
            program
                .add(word.strip_prefix("--").with_context(|| format!("{word} is no option of a program"))?, value)?;
        }
        Ok(program)
    }
}

impl Guest {
    /// Its `--address`. A replica needs that even if a later release has written other settings, so they are not read.
    pub(crate) fn address(&self) -> Option<Address> {
        split(&self.options).find_map(as_address)
    }

    /// The words of its other options.
    pub(crate) fn options_without_address(&self) -> Vec<String> {
        split(&self.options).filter(|option| as_address(option).is_none()).flatten().cloned().collect()
    }

    /// The settings of its Linux program. Fails if a later release has written one that this one does not know.
    pub fn program(&self) -> anyhow::Result<Program> {
        Program::from_options(&self.options)
    }

    /// Whether it is a stock kernel.
    pub(crate) fn is_stock(&self) -> bool {
        self.program().is_ok_and(|program| program.kernel.is_some())
    }

    /// Replaces them.
    pub fn set_program(&mut self, program: &Program) {
        self.options = program.options();
    }

    /// Replaces the values of its variables, which may be secrets.
    pub(super) fn hide_values(&mut self) {
        let hidden = |option: &[String]| match as_variable(option) {
            Some(Variable { name, value: Some(_) }) => vec![option[0].clone(), format!("{name}=***")],
            Some(_) | None => option.to_vec(),
        };
        self.options = split(&self.options).flat_map(hidden).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest(options: &str) -> Guest {
        Guest { options: options.split(' ').map(String::from).collect(), ..Guest::default() }
    }

    #[test]
    fn the_options_of_release_0_3_are_read_and_written_unchanged() {
        let stored = guest(
            "--env A=b=c --env B= --volume db:/var//db/ --volume /x:/y:ro --workdir --env --user 7:8 --container \
             --host-files-in-root --entrypoint= --stop-signal=int --hostname=db --health-cmd=a=b \
             --health-interval=1ns --health-timeout=2ns --health-start-period=0ns --health-start-interval=4ns \
             --health-retries=5 --strace=read",
        );
        let program = stored.program().unwrap();
        assert_eq!(program.options(), stored.options);
        assert_eq!((program.variable("A"), program.workdir.as_deref()), (Some("b=c"), Some("--env")));
        assert_eq!(program.mounts().unwrap().named[0].directory, "/var/db");
    }

    #[test]
    fn an_option_of_a_later_release_is_named_and_passed_on_and_uncovers_no_secret() {
        let mut later = guest("--env A=secret --later=1 --env B=secret");
        assert!(later.program().unwrap_err().to_string().ends_with("option --later"));
        let mut words = later.options.clone();
        assert_eq!(take_variables(&mut words), ["A=secret".into(), "B=secret".into()]);
        assert_eq!(words, ["--later=1"]);
        later.hide_values();
        assert_eq!(later, guest("--env A=*** --later=1 --env B=***"));
    }

    #[test]
    fn a_health_check_and_its_absence_replace_each_other() {
        let after = |old, new| {
            let mut program = guest(old).program().unwrap();
            program.change(guest(new).program().unwrap()).unwrap();
            program.options().join(" ")
        };
        assert_eq!(after("--user 7 --health-cmd=a", "--no-healthcheck"), "--user 7 --no-healthcheck");
        assert_eq!(after("--no-healthcheck", "--health-retries=2"), "--health-retries=2");
        assert_eq!(after("--health-cmd=a", "--health-retries=2"), "--health-cmd=a --health-retries=2");
        assert_eq!(after("--no-healthcheck", "--user 7"), "--user 7 --no-healthcheck");
    }
}
