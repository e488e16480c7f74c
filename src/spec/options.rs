//! The settings of a program, its VM and its pair, and their form as words of a command line. Records and `--json` have
//! that form ([`Guest::options`]), and so do the programs of other releases. No other module looks into these words.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use anyhow::Context;
use lockstep_hypervisor::host::pair_settings::PairSettings;
use lockstep_hypervisor::settings::{Setting, Table};

use super::Guest;
use super::address::Address;
use super::program::{Container, Program, Variable};
use super::vm::VmSettings;

/// [`Guest::options`], typed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Those of a Linux program, a pod or a stock kernel.
    pub program: Program,
    /// Those of the whole VM.
    pub vm: VmSettings,
    /// Those of its pair.
    pub pair: PairSettings,
}

/// Records end with these options, in the order of release 0.6, because a VM boots anew when its words change. New
/// settings need no entry.
const LAST: [&str; 10] = [
    "forward-dns",
    "internal",
    "pod",
    "pod-started",
    "address",
    "open-port",
    "all-ports",
    "host-gateway",
    "docker-socket",
    "verify-outputs",
];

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

fn as_address(option: &[String]) -> Option<Address> {
    option[0].strip_prefix("--address=")?.parse().ok()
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
fn shown(settings: &[Setting]) -> BTreeSet<&'static str> {
    settings.iter().filter(|setting| setting.is_shown).map(|setting| setting.name).collect()
}

/// Masks an option's value, unless its row says that it is shown. Those of a later release have no row.
fn masked(option: &[String]) -> Vec<String> {
    static OF_VM: LazyLock<BTreeSet<&str>> = LazyLock::new(|| shown(&Options::default().settings()));
    static OF_CONTAINER: LazyLock<BTreeSet<&str>> = LazyLock::new(|| shown(&Container::default().settings()));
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

impl Table for Options {
    fn settings(&mut self) -> Vec<Setting<'_>> {
        let mut all = self.program.settings();
        all.extend(self.vm.settings());
        all.extend(self.pair.settings());
        for name in LAST {
            let at = all.iter().position(|setting| setting.name == name).expect("a released setting stays");
            all[at..].rotate_left(1);
        }
        all
    }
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
        let mut options = Options::default();
        for option in split(words) {
            let (name, value) = name_and_value(option)?;
            options.add(name, value)?;
        }
        Ok(options)
    }

    /// Takes a value of the option with this name.
    pub fn add(&mut self, name: &str, value: Option<&str>) -> anyhow::Result<()> {
        // Agents parse every record often, so this does not order the rows.
        let field = self.program.field(name).or_else(|| self.vm.field(name)).or_else(|| self.pair.field(name));
        let unknown = || format!("this version of lockstep does not know the program's option --{name}");
        field.with_context(unknown)?.add(value).with_context(|| format!("--{name}"))
    }

    /// The names of those that are set, and then those of a pod's containers.
    pub fn used(mut self) -> Vec<&'static str> {
        let mut containers = self.program.containers.clone();
        let all = self.settings().into_iter().chain(containers.iter_mut().flat_map(Container::settings));
        all.filter(|setting| !setting.field.values().is_empty()).map(|setting| setting.name).collect()
    }

    /// The name of the first one that is set.
    pub fn first_option(self) -> Option<&'static str> {
        self.used().first().copied()
    }

    /// Takes over what `given` sets, and keeps the rest.
    pub fn change(&mut self, given: Options) {
        self.program.amend(given.program);
        self.vm.merge(given.vm);
        self.pair.merge(given.pair);
    }

    /// The names that `--unset` takes.
    pub fn independent_names() -> Vec<&'static str> {
        Options::default().settings().iter().filter(|it| !it.is_dependent).map(|it| it.name).collect()
    }

    /// Removes the one with this name.
    pub(crate) fn unset(&mut self, name: &str) {
        if let Some(field) = self.field(name) {
            field.clear();
        }
    }
}

impl Guest {
    /// Its `--address`. A replica needs that even if a later release has written other settings, so they are not read.
    pub fn address(&self) -> Option<Address> {
        split(&self.options).find_map(as_address)
    }

    /// The words of its other options.
    pub(crate) fn options_without_address(&self) -> Vec<String> {
        split(&self.options).filter(|option| as_address(option).is_none()).flatten().cloned().collect()
    }

    /// The words of its pair's options.
    pub fn pair_options(&self) -> impl Iterator<Item = &String> {
        let is_of_pair = |(name, _)| PairSettings::default().field(name).is_some();
        split(&self.options).filter(move |option| name_and_value(option).is_ok_and(is_of_pair)).flatten()
    }

    /// See [`Options::parse`].
    pub fn parsed_options(&self) -> anyhow::Result<Options> {
        Options::parse(&self.options)
    }

    /// The settings of its Linux program. Fails if a later release has written one that this one does not know.
    pub fn program(&self) -> anyhow::Result<Program> {
        Ok(self.parsed_options()?.program)
    }

    /// Whether it is a stock kernel.
    pub fn is_stock(&self) -> bool {
        self.program().is_ok_and(|program| program.kernel.is_some())
    }

    /// Its options, with only the values that anybody may see.
    pub(super) fn shown_options(&self) -> Vec<String> {
        split(&self.options).flat_map(masked).collect()
    }

    /// Masks only the values of its variables.
    pub(super) fn mask_variables(&mut self) {
        let hidden = |option: &[String]| match as_variable(option) {
            Some(Variable { name, value: Some(_) }) => vec![option[0].clone(), format!("{name}={MASK}")],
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
        assert_eq!(stored.parsed_options().unwrap().words(), stored.options);
        assert_eq!((program.variable("A"), program.workdir.as_deref()), (Some("b=c"), Some("--env")));
        assert_eq!(program.mounts().unwrap().named[0].directory, "/var/db");
    }

    #[test]
    fn an_option_of_a_later_release_is_named_and_passed_on_and_uncovers_no_secret() {
        let later = guest("--env A=secret --later=1 --env B=secret");
        assert!(later.program().unwrap_err().to_string().ends_with("option --later"));
        let mut words = later.options.clone();
        assert_eq!(take_variables(&mut words), ["A=secret".into(), "B=secret".into()]);
        assert_eq!(words, ["--later=1"]);
        assert_eq!(later.shown_options().join(" "), "--env A=*** --later=*** --env B=***");
        let unknown = guest("--later secret --pod=a:later=secret");
        assert_eq!(unknown.shown_options().join(" "), "--later *** --pod=a:later=***");
    }

    #[test]
    fn a_value_is_shown_only_if_its_row_says_so() {
        let of_vm = Vec::from_iter(Options::default().settings().iter().map(|it| (it.name, it.is_shown)));
        let of_container = Vec::from_iter(Container::default().settings().iter().map(|it| (it.name, it.is_shown)));
        for (start, rows) in [("--", of_vm), ("--pod=a:", of_container)] {
            for (name, is_shown) in rows {
                let shown = guest(&format!("{start}{name}=b=secret")).shown_options().concat();
                assert!(shown.starts_with(&format!("{start}{name}=")), "{shown}");
                assert_eq!(shown.contains("secret"), is_shown, "{shown}");
            }
        }
        let kept = "--env A --user 7 --entrypoint= --read-only --pod=a:container --pod=a:argument=";
        assert_eq!(guest(kept).shown_options().join(" "), kept);
    }

    #[test]
    fn a_health_check_and_its_absence_replace_each_other() {
        let after = |old, new| {
            let mut options = guest(old).parsed_options().unwrap();
            options.change(guest(new).parsed_options().unwrap());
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
        let options = guest(OF_0_6).parsed_options().unwrap();
        assert!(options.vm.is_internal && options.vm.address.is_some() && options.pair != PairSettings::default());
        assert_eq!(options.words().join(" "), OF_0_6);
    }

    #[test]
    fn a_restore_gets_the_options_of_its_pair_despite_those_of_a_later_release() {
        let stored = guest("--workdir --verify-outputs --later=1 --internal --verify-outputs");
        assert_eq!(Vec::from_iter(stored.pair_options()), ["--verify-outputs"]);
    }

    #[test]
    fn no_two_settings_have_one_name() {
        let names = Vec::from_iter(Options::default().settings().iter().map(|setting| setting.name));
        assert_eq!(BTreeSet::from_iter(&names).len(), names.len());
    }
}
