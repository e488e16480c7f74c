//! The settings of a program, its VM and its pair, by the names of their options.

use anyhow::Context;
use lockstep_hypervisor::host::pair_settings::PairSettings;
use lockstep_hypervisor::settings::{Setting, Table};

use crate::program::{Container, Program};
use crate::vm::VmSettings;

/// All settings that have an option of their own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The settings of a Linux program, a pod or a stock kernel.
    pub program: Program,
    /// The settings of the whole VM.
    pub vm: VmSettings,
    /// The settings of the VM's pair.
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
    /// Takes a value of the option with this name.
    pub fn add(&mut self, name: &str, value: Option<&str>) -> anyhow::Result<()> {
        // Each view decodes every record, so this does not order the rows.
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
