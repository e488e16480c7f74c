//! [`Options`] as the words of a command line. Records and `--json` have that form, and programs of other releases take it.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use anyhow::Context;
use lockstep_hypervisor::settings::{Setting, Table};

use crate::options::Options;
use crate::program::{Container, Variable};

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
pub fn take_variables(words: &mut Vec<String>) -> Vec<Variable> {
    let variables = split(words).filter_map(as_variable).collect();
    *words = split(words).filter(|option| as_variable(option).is_none()).flatten().cloned().collect();
    variables
}

fn name_and_value(option: &[String]) -> anyhow::Result<(&str, Option<&str>)> {
    let (word, value) = match option[0].split_once('=') {
        Some((word, value)) => (word, Some(value)),
        None => (option[0].as_str(), option.get(1).map(String::as_str)),
    };
    Ok((word.strip_prefix("--").with_context(|| format!("{word} is no option of a program"))?, value))
}

/// What is shown in place of a value that may be a secret.
pub(super) const MASK: &str = "***";

/// The names of the settings whose values anybody may see.
fn shown_names(settings: &[Setting]) -> BTreeSet<&'static str> {
    settings.iter().filter(|setting| setting.is_shown).map(|setting| setting.name).collect()
}

/// Masks an option's value, unless its row says that it is shown. Those of a later release have no row.
fn mask(option: &[String]) -> Vec<String> {
    static OF_VM: LazyLock<BTreeSet<&str>> = LazyLock::new(|| shown_names(&Options::default().settings()));
    static OF_CONTAINER: LazyLock<BTreeSet<&str>> = LazyLock::new(|| shown_names(&Container::default().settings()));
    let (name, value) = match name_and_value(option) {
        Ok((_, None | Some(""))) => return option.to_vec(),
        Ok((name, Some(value))) => (name, value),
        Err(_) => return vec![MASK.into()],
    };
    let is_shown_in_pod = |key: &str| key.split_once(':').is_some_and(|(_, name)| OF_CONTAINER.contains(name));
    let value = match (name, value.split_once('=')) {
        ("pod", Some((key, inner))) if is_shown_in_pod(key) || inner.is_empty() => return option.to_vec(),
        ("env" | "pod", Some((key, _))) => format!("{key}={MASK}"),
        ("env" | "pod", None) => return option.to_vec(),
        _ if OF_VM.contains(name) => return option.to_vec(),
        _ => MASK.into(),
    };
    if option.len() > 1 { vec![option[0].clone(), value] } else { vec![format!("--{name}={value}")] }
}

/// The words with only the values that anybody may see.
pub(crate) fn masked(words: &[String]) -> Vec<String> {
    split(words).flat_map(mask).collect()
}

/// The words with masks in place of the variables' values.
pub(super) fn with_masked_variables(words: &[String]) -> Vec<String> {
    let hidden = |option: &[String]| match as_variable(option) {
        Some(Variable { name, value: Some(_) }) => vec![option[0].clone(), format!("{name}={MASK}")],
        Some(_) | None => option.to_vec(),
    };
    split(words).flat_map(hidden).collect()
}

/// The words without `--address`, which an agent completes on its host.
pub(crate) fn without_address(words: &[String]) -> Vec<String> {
    split(words).filter(|option| !option[0].starts_with("--address=")).flatten().cloned().collect()
}

/// Reads the options that this release knows, and returns the error of the first other one.
pub(super) fn parse_known(words: &[String]) -> (Options, anyhow::Result<()>) {
    let (mut options, mut result) = (Options::default(), Ok(()));
    for option in split(words) {
        result = result.and(name_and_value(option).and_then(|(name, value)| options.add(name, value)));
    }
    (options, result)
}

impl Options {
    /// The words of a command line.
    pub fn words(&self) -> Vec<String> {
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

    /// Reads such words. Fails if a later release has written an option that this one does not know.
    pub fn parse(words: &[String]) -> anyhow::Result<Self> {
        let (options, result) = parse_known(words);
        result.map(|()| options)
    }
}

#[cfg(test)]
mod tests {
    use lockstep_hypervisor::host::pair_settings::PairSettings;

    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(String::from).collect()
    }

    fn shown(text: &str) -> String {
        masked(&words(text)).join(" ")
    }

    #[test]
    fn the_options_of_release_0_3_are_read_and_written_unchanged() {
        let stored = words(
            "--env A=b=c --env B= --volume db:/var//db/ --volume /x:/y:ro --workdir --env --user 7:8 --container \
             --host-files-in-root --entrypoint= --stop-signal=int --hostname=db --health-cmd=a=b \
             --health-interval=1ns --health-timeout=2ns --health-start-period=0ns --health-start-interval=4ns \
             --health-retries=5 --strace=read",
        );
        let options = Options::parse(&stored).unwrap();
        assert_eq!(options.words(), stored);
        let program = options.program;
        assert_eq!((program.variable("A"), program.workdir.as_deref()), (Some("b=c"), Some("--env")));
        assert_eq!(program.mounts().unwrap().named[0].directory, "/var/db");
    }

    #[test]
    fn an_option_of_a_later_release_is_named_and_passed_on_and_uncovers_no_secret() {
        let later = "--env A=secret --later=1 --env B=secret";
        assert!(Options::parse(&words(later)).unwrap_err().to_string().ends_with("option --later"));
        let mut rest = words(later);
        assert_eq!(take_variables(&mut rest), ["A=secret".into(), "B=secret".into()]);
        assert_eq!(rest, ["--later=1"]);
        assert_eq!(shown(later), "--env A=*** --later=*** --env B=***");
        assert_eq!(shown("--later secret --pod=a:later=secret"), "--later *** --pod=a:later=***");
    }

    #[test]
    fn a_value_is_shown_only_if_its_row_says_so() {
        let of_vm = Vec::from_iter(Options::default().settings().iter().map(|it| (it.name, it.is_shown)));
        let of_container = Vec::from_iter(Container::default().settings().iter().map(|it| (it.name, it.is_shown)));
        for (start, rows) in [("--", of_vm), ("--pod=a:", of_container)] {
            for (name, is_shown) in rows {
                let shown = masked(&words(&format!("{start}{name}=b=secret"))).concat();
                assert!(shown.starts_with(&format!("{start}{name}=")), "{shown}");
                assert_eq!(shown.contains("secret"), is_shown, "{shown}");
            }
        }
        let kept = "--env A --user 7 --entrypoint= --read-only --pod=a:container --pod=a:argument=";
        assert_eq!(shown(kept), kept);
    }

    #[test]
    fn a_health_check_and_its_absence_replace_each_other() {
        let after = |old, new| {
            let mut options = Options::parse(&words(old)).unwrap();
            options.change(Options::parse(&words(new)).unwrap());
            options.words().join(" ")
        };
        assert_eq!(after("--user 7 --health-cmd=a", "--no-healthcheck"), "--user 7 --no-healthcheck");
        assert_eq!(after("--no-healthcheck", "--health-retries=2"), "--health-retries=2");
        assert_eq!(after("--health-cmd=a", "--health-retries=2"), "--health-cmd=a --health-retries=2");
        assert_eq!(after("--no-healthcheck", "--user 7"), "--user 7 --no-healthcheck");
    }

    const OF_0_6: &str = "--user 7 --search-domain=lan --forward-dns=10.0.0.1 --internal --pod=a:search-domain=lan \
                          --pod=a:all-ports --pod-started=a --address=dhcp --open-port=tcp:80:80:1 --all-ports \
                          --host-gateway=host --docker-socket=/s --verify-outputs";

    #[test]
    fn the_options_of_release_0_6_keep_their_order() {
        let options = Options::parse(&words(OF_0_6)).unwrap();
        assert!(options.vm.is_internal && options.vm.address.is_some() && options.pair != PairSettings::default());
        assert_eq!(options.words().join(" "), OF_0_6);
    }

    #[test]
    fn no_two_settings_have_one_name() {
        let names = Vec::from_iter(Options::default().settings().iter().map(|setting| setting.name));
        assert_eq!(BTreeSet::from_iter(&names).len(), names.len());
    }
}
