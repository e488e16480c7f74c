//! What earlier releases need: a label for agents of 0.4, which compare no features, and the methods by which a
//! [`Program`] stands for all [`Options`].

use super::boot::{LinuxBoot, Root, Unkept};
use super::options::Options;
use super::program::Program;
use super::{Guest, Spec};

/// The label of agents whose gateway carries out `internal` and `dns`, with its value.
pub(crate) const GATEWAY_LABEL: (&str, &str) = ("lockstep-gateway", "0.5");

impl Spec {
    /// Keeps a VM with `internal` or `dns` from an agent of release 0.4 that comes back later. Its replicas would take
    /// the guest over, and ignore both. That agent may choose the hosts itself, and only a required label binds it.
    pub(crate) fn with_gateway_label(mut self) -> Spec {
        let needs_it =
            |guest: &Guest| guest.parsed_options().is_ok_and(|it| it.vm.is_internal || !it.vm.name_servers.is_empty());
        let (key, value) = GATEWAY_LABEL;
        if self.guest.iter().chain(&self.at_next_boot().guest).any(needs_it) {
            self.require.insert(key.into(), value.into());
        } else {
            self.require.remove(key);
        }
        self
    }
}

#[doc(hidden)]
impl From<Program> for Options {
    fn from(mut program: Program) -> Self {
        let (vm, pair) = std::mem::take(&mut program.released);
        Options { program, vm, pair }
    }
}

impl Program {
    fn carrying(Options { program, vm, pair }: Options) -> Self {
        Program { released: (vm, pair), ..program }
    }

    /// Its settings as words of a command line.
    pub fn options(&self) -> Vec<String> {
        Options::from(self.clone()).words()
    }

    /// The reverse of [`options`](Self::options).
    pub fn from_options(words: &[String]) -> anyhow::Result<Self> {
        Options::parse(words).map(Program::carrying)
    }

    /// Takes over what `given` sets, and keeps the rest. Variables and volumes are replaced one by one.
    pub fn change(&mut self, given: Program) -> anyhow::Result<()> {
        let mut options = Options::from(std::mem::take(self));
        options.change(given.into());
        *self = Program::carrying(options);
        Ok(())
    }

    /// The names that [`unset`](Self::unset) takes.
    pub fn setting_names() -> Vec<&'static str> {
        Options::independent_names()
    }

    /// Removes the setting whose option has this name.
    pub fn unset(&mut self, name: &str) {
        let mut options = Options::from(std::mem::take(self));
        options.unset(name);
        *self = Program::carrying(options);
    }

    /// Refuses the settings of one kind of guest for the other kind.
    pub fn check_kind(&self) -> anyhow::Result<()> {
        Options::from(self.clone()).check_kind()
    }

    /// Prepares its boot. `words`: the program and its arguments, or those of the image's entry point. `disk`: the
    /// number of sectors of each disk image.
    pub fn boot(&self, root: Root, words: &[String], disk: &[u64], unkept: Unkept) -> anyhow::Result<LinuxBoot> {
        Options::from(self.clone()).boot(root, words, disk, unkept)
    }
}

impl Guest {
    /// Replaces its [settings](Self::program).
    pub fn set_program(&mut self, program: &Program) {
        self.options = program.options();
    }
}
