//! The changes of `lockstep protect` and `lockstep update`. They change exactly what they name.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, bail, ensure};
use lockstep_hypervisor::keeper::Limits;
use lockstep_machine::machine::cpu::Cpu;
use lockstep_replication::{Method, ReleaseOn};

use super::{BootedBy, GuestKind, Launch, Network, Processor, Protection, Root};
use crate::boot::check_memory;
use crate::disk::Disk;
use crate::mounts::Mount;
use crate::options::Options;
use crate::program::Variable;
use crate::protection::{LogChoice, MachineLog};
use crate::{RestartPolicy, VmSpec};

/// Changes of a VM. What is `None` or empty stays as it is.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs, reason = "the fields are those of `Launch` and `VmSpec`")]
pub struct Amendment {
    /// The settings to remove, which happens first.
    pub unset: Vec<Unset>,
    pub guest: Option<GuestKind>,
    pub options: Options,
    pub arguments: Vec<String>,
    pub cpu: Option<Cpu>,
    pub memory_mib: Option<u64>,
    pub disk: Option<Disk>,
    pub network: Network,
    pub heartbeat_ms: Option<u64>,
    pub timeout_ms: Option<u64>,
    pub method: Option<Method>,
    pub log: Option<LogChoice>,
    pub release_on: Option<ReleaseOn>,
    pub keep: KeepChange,
    pub standbys: Option<u32>,
    /// [`VmSpec::restart`] and [`VmSpec::restart_policy`].
    pub restart: Option<(bool, Option<RestartPolicy>)>,
    pub allow_other_cpu: Option<bool>,
    pub primary: Option<String>,
    pub standby: Option<String>,
    pub avoid: Option<BTreeSet<String>>,
    pub require: BTreeMap<String, String>,
}

/// Changes of how much a VM keeps of its run.
#[derive(Clone, Copy, Debug, Default)]
#[allow(missing_docs, reason = "the fields are those of `Limits`")]
pub struct KeepChange {
    pub seconds: Option<u64>,
    pub log_bytes: Option<u64>,
    pub recordings: Option<u32>,
}

impl KeepChange {
    /// The limits after it has changed those that held `before`.
    pub fn applied_to(self, before: Option<Limits>) -> anyhow::Result<Option<Limits>> {
        let Some(limits) = before.or(self.seconds.map(|_| Limits::default())) else {
            ensure!(self.log_bytes.is_none(), "--keep-log needs --keep-last");
            ensure!(self.recordings.is_none(), "--keep-recordings needs --keep-last");
            return Ok(None);
        };
        Ok(Some(Limits {
            seconds: self.seconds.unwrap_or(limits.seconds),
            log_bytes: self.log_bytes.unwrap_or(limits.log_bytes),
            recordings: self.recordings.unwrap_or(limits.recordings),
        }))
    }
}

/// A setting that `--unset` removes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are named after their options")]
pub enum Unset {
    Program,
    /// The setting of a program, a VM or a pair whose option has this name.
    Named(&'static str),
    Health,
    Variable(String),
    /// What `-v` has put at this directory.
    Place(String),
    Cpu,
    Disk,
    Net,
    Publish,
    LogQuorum,
    KeepLast,
    Primary,
    Backup,
    Avoid,
    Require,
    /// The schedule, which is not in the specification.
    Snapshots,
}

const UNSET: [(&str, Unset); 13] = [
    ("program", Unset::Program),
    ("health", Unset::Health),
    ("cpu", Unset::Cpu),
    ("disk", Unset::Disk),
    ("net", Unset::Net),
    ("publish", Unset::Publish),
    ("log-quorum", Unset::LogQuorum),
    ("keep-last", Unset::KeepLast),
    ("primary", Unset::Primary),
    ("backup", Unset::Backup),
    ("avoid", Unset::Avoid),
    ("require", Unset::Require),
    ("snapshots", Unset::Snapshots),
];

impl std::str::FromStr for Unset {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(name) = text.strip_prefix("env=").filter(|name| !name.is_empty() && !name.contains('=')) {
            return Ok(Unset::Variable(name.into()));
        }
        if let Some(place) = text.strip_prefix("volume=") {
            return Ok(Unset::Place(place.trim_end_matches('/').into()));
        }
        let named = Options::independent_names().into_iter().map(|name| (name, Unset::Named(name)));
        let all: Vec<(&str, Unset)> = UNSET.into_iter().chain(named).collect();
        let names = || all.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
        let found = all.iter().find(|(name, _)| *name == text).map(|(_, setting)| setting.clone());
        found.ok_or_else(|| format!("use env=NAME, volume=DIR, or one of {}", names()))
    }
}

impl Unset {
    fn apply(&self, launch: &mut Launch, spec: &mut VmSpec) {
        let program = &mut launch.options.program;
        match self {
            Unset::Program => launch.arguments.clear(),
            Unset::Named(name) => launch.options.unset(name),
            Unset::Health => program.health = Default::default(),
            Unset::Variable(name) => {
                if program.env.extract_if(.., |variable| variable.name == *name).count() == 0 {
                    note!("the program has no variable {name} (--unset)");
                }
            }
            Unset::Place(place) => {
                if program.volumes.extract_if(.., |volume| volume.mount().place() == place).count() == 0 {
                    note!("the program has no volume at {place} (--unset)");
                }
            }
            Unset::Snapshots => {}
            Unset::Cpu => launch.processor = Processor::Offered,
            Unset::Disk => launch.disk = None,
            Unset::Net => launch.card = None,
            Unset::Publish => (launch.ports, spec.unknown_ports, launch.options.vm.open_ports) = Default::default(),
            Unset::LogQuorum => launch.protection.get_or_insert_default().log = None,
            Unset::KeepLast => spec.keep = None,
            Unset::Primary => spec.primary = None,
            Unset::Backup => spec.standby = None,
            Unset::Avoid => spec.avoid.clear(),
            Unset::Require => spec.require.clear(),
        }
    }
}

/// A name alone gets its value here, because the host that boots the guest has the agent's environment.
fn with_value(Variable { name, value }: Variable) -> Option<Variable> {
    let here = || std::env::var(&name).inspect_err(|error| note!("--env {name} sets nothing: {error}")).ok();
    Some(Variable { value: Some(value.or_else(here)?), name })
}

/// The absolute path of a file of this computer, without `..`. A link keeps its name, since it may get a new target.
fn absolute(path: &str) -> anyhow::Result<String> {
    let absolute = std::path::absolute(path)
        .ok()
        .and_then(|path| Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?).to_str()?.to_owned()));
    absolute.with_context(|| format!("there is no file {path}"))
}

fn on_each_host(what: &str, path: &Path) -> anyhow::Result<()> {
    ensure!(path.is_absolute(), "{what}: `{}` must be an absolute path, which each host has", path.display());
    Ok(())
}

impl Amendment {
    /// This amendment in a form that depends neither on this process's working directory nor on its environment.
    pub fn for_any_host(mut self) -> anyhow::Result<Self> {
        let program = &mut self.options.program;
        program.env = program.env.drain(..).filter_map(with_value).collect();
        for volume in &mut program.volumes {
            if matches!(volume.mount(), Mount::Host(files) if files.source.is_relative()) {
                let here = std::env::current_dir().context("the working directory is gone")?;
                let here = here.to_str().filter(|here| !here.contains(':'));
                *volume = volume.below(here.context("give --volume an absolute path without `:`")?);
            }
        }
        for path in program.kernel.iter_mut().chain(&mut program.initrd) {
            *path = absolute(path)?;
        }
        match &mut self.guest {
            Some(GuestKind::Elf(path)) => on_each_host("--guest", path)?,
            Some(GuestKind::Linux { root: Root::File(path), .. }) => on_each_host("--root", path)?,
            Some(GuestKind::Linux { root: Root::ThisHost(_), .. }) => bail!(
                "--add is for a program of this host: make a root image that each host gets (lockstep image make), and \
                 name it with --root"
            ),
            // The image that the hosts get is named after its kernel.
            Some(GuestKind::Stock { root }) => *root = program.kernel.clone().map(Into::into),
            Some(
                GuestKind::Linux { root: Root::Container(_), .. }
                | GuestKind::Application(_)
                | GuestKind::Booted { .. },
            )
            | None => {}
        }
        if let Some(disk) = self.disk.as_ref().map(Disk::spec) {
            let mut files = [&disk.file].into_iter().filter(|_| disk.remote.is_none()).chain(&disk.also);
            files.try_for_each(|file| on_each_host("--disk", file))?;
        }
        Ok(self)
    }

    /// The method of protection that it names or implies.
    pub fn implied_method(&self) -> Option<Method> {
        self.method.or(self.guest.as_ref().filter(|guest| guest.is_stock()).map(|_| Protection::STOCK_METHOD))
    }

    /// Changes the record of the VM `vm`, and returns its new launch.
    pub fn apply(&self, vm: &str, spec: &mut VmSpec) -> anyhow::Result<Launch> {
        let mut launch = Launch::of(spec)?;
        if !launch.options.program.mounts()?.named.is_empty() {
            // It follows from the volumes.
            launch.disk = None;
        }
        self.change_guest(&mut launch, spec);
        self.unset.iter().for_each(|setting| setting.apply(&mut launch, spec));
        self.change_program(&mut launch)?;
        self.change_devices(&mut launch)?;
        launch.connect(vm, self.network.clone())?;
        self.change_protection(&mut launch)?;
        launch.check(BootedBy::Agents)?;
        spec.keep = self.keep.applied_to(spec.keep)?;
        launch.refuse_for_stock("--keep-last", spec.keep.is_some())?;
        self.change_hosts(vm, spec)?;
        launch.store(spec).map(|()| launch)
    }

    /// The arguments and the program's settings stay, unless they were for another kind of guest.
    fn change_guest(&self, launch: &mut Launch, spec: &mut VmSpec) {
        let Some(guest) = self.guest.clone() else { return };
        let is_same_kind = match (&launch.guest, &guest) {
            (GuestKind::Application(old), GuestKind::Application(new)) => old == new,
            (old, new) => std::mem::discriminant(old) == std::mem::discriminant(new),
        };
        if !is_same_kind {
            (launch.options, launch.arguments, spec.guest) = Default::default();
            if guest.is_linux() && check_memory(launch.memory_mib).is_err() {
                launch.memory_mib = guest.default_mib();
            }
            // It has no log, so only a new boot brings it back after the loss of all its hosts.
            spec.restart |= guest.is_stock();
        }
        launch.guest = guest;
    }

    fn change_program(&self, launch: &mut Launch) -> anyhow::Result<()> {
        let (program, given) = (&mut launch.options.program, &self.options.program);
        let was_container = program.is_container;
        program.opens_all_ports &= self.options.vm.address.is_none() || program.service.is_some();
        launch.options.change(self.options.clone());
        let program = &mut launch.options.program;
        // The hosts get both files anew, and one that is not named may have changed.
        ensure!(
            program.kernel.is_none() || program.initrd.is_none() || given.kernel.is_some() == given.initrd.is_some(),
            "a kernel and its initrd are replaced together: give both --kernel and --initrd"
        );
        if let Some(GuestKind::Linux { root, .. }) = &self.guest {
            program.is_container = given.is_container || matches!(root, Root::Container(_));
        }
        program.host_files_in_root = !program.mounts()?.host.is_empty();
        // In Docker's form, the arguments mean something else than in that of `--root`.
        if !self.arguments.is_empty() || program.is_container != was_container {
            launch.arguments.clone_from(&self.arguments);
        }
        Ok(())
    }

    fn change_devices(&self, launch: &mut Launch) -> anyhow::Result<()> {
        launch.processor = self.cpu.map_or(launch.processor, Processor::Given);
        launch.memory_mib = self.memory_mib.unwrap_or(launch.memory_mib);
        launch.disk = self.disk.clone().or(launch.disk.take());
        // Other guests have no volumes, which the check says.
        let has_volumes = matches!(launch.guest, GuestKind::Linux { .. });
        if let Some(disk) = Disk::replicated(&launch.options.program.mounts()?.named).filter(|_| has_volumes) {
            ensure!(
                launch.disk.replace(disk).is_none(),
                "--disk and --volume NAME:DIR exclude each other: remove one with --unset disk or --unset volume"
            );
        }
        Ok(())
    }

    fn change_protection(&self, launch: &mut Launch) -> anyhow::Result<()> {
        let pair = launch.protection.get_or_insert_default();
        pair.heartbeat_ms = self.heartbeat_ms.unwrap_or(pair.heartbeat_ms);
        pair.timeout_ms = self.timeout_ms.unwrap_or(pair.timeout_ms);
        if launch.guest.is_stock() && pair.method == Method::Replay {
            pair.method = Protection::STOCK_METHOD;
        }
        pair.method = self.method.unwrap_or(pair.method);
        if let Some(LogChoice(quorum)) = self.log {
            pair.log =
                quorum.map(|quorum| pair.log.map_or(MachineLog::new(quorum), |log| MachineLog { quorum, ..log }));
        }
        if let Some(release_on) = self.release_on {
            pair.log.as_mut().context("--release-on is for a VM with a log (--log-quorum)")?.release_on = release_on;
        }
        Ok(())
    }

    /// Where the VM may run, and what happens after its guest's end.
    fn change_hosts(&self, vm: &str, spec: &mut VmSpec) -> anyhow::Result<()> {
        spec.standbys = self.standbys.unwrap_or(spec.standbys);
        (spec.restart, spec.restart_policy) = self.restart.unwrap_or((spec.restart, spec.restart_policy));
        spec.allow_other_cpu = self.allow_other_cpu.unwrap_or(spec.allow_other_cpu);
        spec.primary = self.primary.clone().or(spec.primary.take());
        spec.standby = self.standby.clone().or(spec.standby.take());
        ensure!(
            spec.primary.is_none() || spec.primary != spec.standby,
            "the primary and its standby cannot be on the same host"
        );
        if let Some(avoid) = &self.avoid {
            ensure!(!avoid.contains(vm), "a VM cannot avoid itself");
            spec.avoid.clone_from(avoid);
        }
        if !self.require.is_empty() {
            spec.require.clone_from(&self.require);
        }
        Ok(())
    }
}
