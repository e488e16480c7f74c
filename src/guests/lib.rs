//! The built-in guest: one ELF image with a PVH entry point. The first word of its command line selects the
//! application.

use std::fmt;
use std::path::Path;

use lockstep_image::cache;
use lockstep_image::tree::{Node, Tree};

/// The image (`guest/apps`, built by the build script).
pub static IMAGE: &[u8] = include_bytes!(env!("LOCKSTEP_GUEST_ELF"));

/// The kernel for unmodified Linux programs (`guest/linux`).
pub static LINUX: &[u8] = include_bytes!(env!("LOCKSTEP_LINUX_ELF"));

/// The example of the guide to writing a guest, which a test boots.
pub static HELLO: &[u8] = include_bytes!(env!("LOCKSTEP_HELLO_ELF"));

/// Whether this build has the kernel for Linux programs. That of `scripts/demo` does not.
pub fn has_linux() -> bool {
    !LINUX.is_empty()
}

/// Writes a root image whose `/stress` is a Linux program that is hard to replay (`guest/stress`).
pub fn write_stress_image(path: &Path) -> anyhow::Result<()> {
    let mut tree = Tree::default();
    let program = Node::file(include_bytes!(env!("LOCKSTEP_STRESS_ELF")).to_vec());
    tree.insert(Path::new("stress"), Node { permissions: 0o755, ..program });
    cache::write(&tree, path, false)
}

/// An application of the built-in guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct App {
    /// The name, which is the first word of the command line.
    pub name: &'static str,
    /// The arguments that may follow it; `None`: there are none.
    pub words: Option<&'static str>,
    /// Its settings, in addition to the common ones.
    pub settings: &'static [Setting],
    /// A one-line description.
    pub about: &'static str,
}

/// A setting, `name=value` on the guest's command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setting {
    /// Its name.
    pub name: &'static str,
    /// The type of its value.
    pub value: Value,
}

/// The type of a setting's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value {
    /// A whole number, not negative.
    Number,
    /// 0 or 1.
    Switch,
    /// An address. Only the guest checks it.
    Address,
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = match self.value {
            Value::Number => "N",
            Value::Switch => "0|1",
            Value::Address => "ADDRESS",
        };
        write!(f, "{}={value}", self.name)
    }
}

const fn number(name: &'static str) -> Setting {
    Setting { name, value: Value::Number }
}

const fn switch(name: &'static str) -> Setting {
    Setting { name, value: Value::Switch }
}

const PORT: &[Setting] = &[number("port")];

/// The settings of all applications: `hz`, the timer's ticks per second (19 to 1,000; default 100; 0: no timer), and
/// the addresses for applications with a network, which otherwise use DHCP.
pub(crate) const COMMON: [Setting; 3] =
    [number("hz"), Setting { name: "ip", value: Value::Address }, Setting { name: "gw", value: Value::Address }];

const fn app(
    name: &'static str,
    words: Option<&'static str>,
    settings: &'static [Setting],
    about: &'static str,
) -> App {
    App { name, words, settings, about }
}

/// The applications of [`IMAGE`].
pub const APPS: &[App] = &[
    app("shell", None, &[], "interactive commands"),
    app("mix", Some("[seed] [rounds]"), &[], "stress test of the replay: hashes every event"),
    app("compute", Some("[rounds] [sha256|sort|matrix]…"), &[number("seed")], "pure computation with safepoints"),
    app("idle", None, &[], "sleeps for ever"),
    app("transcript", Some("[tick]"), &[], "counts and hashes its input lines"),
    app("ticker", Some("[ticks] [busy]"), &[], "prints a line every so many ticks, for measurements"),
    app("echo", None, PORT, "sends back what comes by TCP and UDP"),
    app("stream", None, &[number("port"), number("bytes")], "takes bulk data at the port, sends it at the one above"),
    app("kv", None, PORT, "a small server: PING, GET, SET and INCR of the Redis protocol"),
    app(
        "disk",
        Some("[verify | bench read|write]"),
        &[
            number("seed"),
            number("operations"),
            number("size"),
            number("depth"),
            number("report"),
            switch("faults"),
            switch("overlap"),
            number("seconds"),
            number("span"),
            switch("sequential"),
        ],
        "stress test of the disk, compared with a model in memory; a check after a restart; a benchmark",
    ),
    app("probe-crash", Some("triple|hlt|ud|loop|null|io|stack|panic"), &[], "ends badly"),
    app("probe-irqoff", Some("[times]"), &[], "keeps interrupts off across many exits"),
    app("probe-unclaimed", None, &[], "accesses ports and addresses without a device"),
    app("probe-pv", None, &[], "makes invalid accesses to the paravirtual page"),
    app("probe-backwards", None, &[], "sets the safepoint count back"),
    app("probe-flags", Some("[times]"), &[], "enters ring 0 with the flags a safepoint left"),
    app("probe-spin", None, &[], "endless loop at ring 3 without safepoints"),
    app("probe-spin0", None, &[], "endless loop at ring 0 with interrupts off"),
    app("probe-runtime", None, &[], "compares the runtime's functions with simple models"),
    app("probe-time", None, &[], "prints the wall clock at every tick"),
];

/// Finds the application with this name.
pub fn find(name: &str) -> Option<&'static App> {
    APPS.iter().find(|app| app.name == name)
}

/// An application that an earlier release had, with what replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Removed {
    /// The web server.
    #[error(
        "the guest `http` is gone: run a real web server instead (`lockstep run --net … -- nginx …`), or the earlier \
         release's image with `--guest FILE -- http`"
    )]
    Http,
    /// The append-only file of the key-value server.
    #[error(
        "the guest `kv` keeps no data on a disk any more: run Redis instead (`lockstep run --disk … -- redis-server \
         --appendonly yes`), or the earlier release's image with `--guest FILE -- kv persist=1`"
    )]
    KvPersist,
}

/// Refuses an application, or a setting of one, that an earlier release had.
pub fn check_not_removed(name: &str, arguments: &[String]) -> Result<(), Removed> {
    let mut settings =
        arguments.iter().flat_map(|words| words.split_whitespace()).filter_map(|word| word.split_once('='));
    match name {
        "http" => Err(Removed::Http),
        "kv" if settings.any(|(setting, _)| ["persist", "fsync", "format"].contains(&setting)) => {
            Err(Removed::KvPersist)
        }
        _ => Ok(()),
    }
}

/// An argument that an application does not accept.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArgumentError {
    /// There is no such setting, or the application accepts no words.
    #[error("the guest `{app}` has no argument `{argument}`{}", meant(.similar))]
    Unknown {
        /// The application.
        app: &'static str,
        /// The word, or the name of the setting.
        argument: String,
        /// A setting with a similar name, which may have been meant.
        similar: Option<Setting>,
    },
    /// A value that is not valid for the setting.
    #[error("invalid value `{value}` for the guest's setting {setting}")]
    Value {
        /// The setting.
        setting: Setting,
        /// The value.
        value: String,
    },
}

fn meant(similar: &Option<Setting>) -> String {
    match similar {
        Some(setting) => format!(": did you mean {setting}?"),
        None => " (see `lockstep run --guest list`)".into(),
    }
}

impl App {
    /// The arguments that may follow the name on the command line.
    pub fn arguments(&self) -> String {
        let settings = self.settings.iter().map(|setting| format!("[{setting}]"));
        self.words.map(str::to_owned).into_iter().chain(settings).collect::<Vec<_>>().join(" ")
    }

    /// Checks that the application accepts these arguments. The guest itself would ignore a misspelt setting.
    pub fn check(&self, arguments: &[String]) -> Result<(), ArgumentError> {
        for argument in arguments.iter().flat_map(|argument| argument.split_whitespace()) {
            let (name, value) = argument.split_once('=').unzip();
            if value.is_none() && self.words.is_some() {
                continue;
            }
            let name = name.unwrap_or(argument);
            let settings = || self.settings.iter().chain(&COMMON);
            match (settings().find(|setting| setting.name == name), value) {
                (Some(setting), Some(value)) if setting.value.can_be(value) => {}
                (Some(&setting), Some(value)) => return Err(ArgumentError::Value { setting, value: value.into() }),
                _ => {
                    let likeness = |setting: &Setting| strsim::jaro_winkler(setting.name, name);
                    let similar = settings().copied().max_by(|a, b| likeness(a).total_cmp(&likeness(b)));
                    let similar = similar.filter(|setting| likeness(setting) > SIMILAR);
                    return Err(ArgumentError::Unknown { app: self.name, argument: name.into(), similar });
                }
            }
        }
        Ok(())
    }
}

/// If the similarity of two names is higher than this, one may have been typed for the other. clap uses the same limit
/// for options.
const SIMILAR: f64 = 0.7;

impl Value {
    fn can_be(self, text: &str) -> bool {
        match self {
            Value::Number => text.parse::<u64>().is_ok(),
            Value::Switch => text == "0" || text == "1",
            Value::Address => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_application_does_not_take_is_refused_with_what_may_have_been_meant() {
        let check = |app: &str, argument: &str| {
            let checked = find(app).expect("an application").check(&[argument.into()]);
            checked.map_err(|error| error.to_string())
        };
        let refused = |app, argument, says: &str| assert_eq!(check(app, argument).expect_err(argument), says);
        refused("disk", "fualts=1", "the guest `disk` has no argument `fualts`: did you mean faults=0|1?");
        refused("kv", "port", "the guest `kv` has no argument `port`: did you mean port=N?");
        refused(
            "kv",
            "port=6379 colour=red",
            "the guest `kv` has no argument `colour` (see `lockstep run --guest list`)",
        );
        refused("disk", "faults=yes", "invalid value `yes` for the guest's setting faults=0|1");
        refused("mix", "hz=fast", "invalid value `fast` for the guest's setting hz=N");
        for (app, argument) in [("kv", "port=7000 ip=dhcp"), ("mix", "7 100"), ("disk", "bench read size=512")] {
            assert_eq!(check(app, argument), Ok(()), "{app} {argument}");
        }
    }
}
