//! Applies the options of `lockstep protect` to a VM's specification. They change exactly what they name.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::operations::volumes;
use lockstep_cluster::spec::boot::{DEFAULT_MIB, check_memory};
use lockstep_cluster::spec::kernel::needs_replay;
use lockstep_cluster::spec::mounts::Mount;
use lockstep_cluster::spec::program::{Program, Variable};
use lockstep_cluster::spec::protection::{self, LogChoice};
use lockstep_cluster::spec::{Guest, Log, Spec};
use lockstep_hypervisor::disk::spec::DiskSpec;
use lockstep_replication::{Method, ReleaseOn, Settings};

use super::ProtectArgs;
use crate::guest;

/// A setting that `--unset` removes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Setting {
    Program,
    /// The setting of a Linux program whose option has this name.
    OfProgram(&'static str),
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
}

const SETTINGS: [(&str, Setting); 12] = [
    ("program", Setting::Program),
    ("health", Setting::Health),
    ("cpu", Setting::Cpu),
    ("disk", Setting::Disk),
    ("net", Setting::Net),
    ("publish", Setting::Publish),
    ("log-quorum", Setting::LogQuorum),
    ("keep-last", Setting::KeepLast),
    ("primary", Setting::Primary),
    ("backup", Setting::Backup),
    ("avoid", Setting::Avoid),
    ("require", Setting::Require),
];

impl std::str::FromStr for Setting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(name) = text.strip_prefix("env=").filter(|name| !name.is_empty() && !name.contains('=')) {
            return Ok(Setting::Variable(name.into()));
        }
        if let Some(place) = text.strip_prefix("volume=") {
            return Ok(Setting::Place(place.trim_end_matches('/').into()));
        }
        let of_program = Program::setting_names().into_iter().map(|name| (name, Setting::OfProgram(name)));
        let all: Vec<(&str, Setting)> = SETTINGS.into_iter().chain(of_program).collect();
        let names = || all.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
        let found = all.iter().find(|(name, _)| *name == text).map(|(_, setting)| setting.clone());
        found.ok_or_else(|| format!("use env=NAME, volume=DIR, or one of {}", names()))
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

fn on_each_host(what: &str, path: &str) -> anyhow::Result<()> {
    ensure!(Path::new(path).is_absolute(), "{what}: `{path}` must be an absolute path, which each host has");
    Ok(())
}

/// Removes a setting of the VM, or of its program.
fn unset(setting: &Setting, spec: &mut Spec, program: &mut Program) {
    match setting {
        Setting::Program => spec.guest.iter_mut().for_each(|guest| guest.arguments.clear()),
        Setting::OfProgram(name) => program.unset(name),
        Setting::Health => program.health = Default::default(),
        Setting::Variable(name) => {
            if program.env.extract_if(.., |variable| variable.name == *name).count() == 0 {
                note!("the program has no variable {name} (--unset)");
            }
        }
        Setting::Place(place) => {
            if program.volumes.extract_if(.., |volume| volume.mount().place() == place).count() == 0 {
                note!("the program has no volume at {place} (--unset)");
            }
        }
        Setting::Cpu => spec.guest.iter_mut().for_each(|guest| guest.cpu = None),
        Setting::Disk => spec.disk = None,
        Setting::Net => spec.net = None,
        Setting::Publish => spec.publish.clear(),
        Setting::LogQuorum => spec.log = None,
        Setting::KeepLast => spec.keep = None,
        Setting::Primary => spec.primary = None,
        Setting::Backup => spec.backup = None,
        Setting::Avoid => spec.avoid.clear(),
        Setting::Require => spec.require.clear(),
    }
}

impl ProtectArgs {
    /// Applies the given options to `spec`.
    pub(super) fn change(&self, spec: &mut Spec) -> anyhow::Result<()> {
        let cpu = spec.guest.as_ref().and_then(|guest| guest.cpu.clone());
        self.change_image(spec)?;
        spec.guest.iter_mut().for_each(|guest| guest.cpu.clone_from(&cpu));
        let mut program = spec.guest.as_ref().map(Guest::program).transpose()?.unwrap_or_default();
        let was_container = program.is_container;
        if !program.mounts()?.named.is_empty() {
            // It follows from the volumes.
            spec.disk = None;
        }
        self.unset.iter().for_each(|setting| unset(setting, spec, &mut program));
        program.change(self.given()?)?;
        program.check_kind()?;
        // The hosts get both files anew, and one that is not named may have changed.
        ensure!(
            program.initrd.is_none() || self.image.extras.kernel.is_some() == self.image.extras.initrd.is_some(),
            "a kernel and its initrd are replaced together: give both --kernel and --initrd"
        );
        self.change_form(spec, &mut program, was_container)?;
        self.change_program(spec, &program)?;
        self.change_devices(spec, &program)?;
        self.change_protection(spec, &program)?;
        self.change_hosts(spec)
    }

    /// The given settings of the program, in a form that depends neither on the working directory nor on the environment.
    fn given(&self) -> anyhow::Result<Program> {
        let mut given = self.linux.clone();
        given.start.read_env_files(&mut given.env)?;
        for value in &mut given.volume {
            if matches!(value.parse(), Ok(Mount::Host(files)) if files.source.is_relative()) {
                let here = std::env::current_dir().context("the working directory is gone")?;
                let here = here.to_str().filter(|here| !here.contains(':'));
                *value = format!("{}/{value}", here.context("give --volume an absolute path without `:`")?);
            }
        }
        let mut given = self.image.extras.added_to(given.program()?);
        for path in given.kernel.iter_mut().chain(&mut given.initrd) {
            *path = absolute(path)?;
        }
        given.env = given.env.into_iter().filter_map(with_value).collect();
        Ok(given)
    }

    /// Chooses between Docker's form and that of `--root`, in which the arguments mean something else.
    fn change_form(&self, spec: &mut Spec, program: &mut Program, was_container: bool) -> anyhow::Result<()> {
        let is_named = self.image.image.is_some();
        if is_named || self.linux.root.is_some() {
            program.is_container = is_named || self.linux.start.container;
        }
        if program.is_container != was_container {
            spec.guest.iter_mut().for_each(|guest| guest.arguments.clear());
        }
        program.host_files_in_root = !program.mounts()?.host.is_empty();
        Ok(())
    }

    /// IMAGE, `--root`, `--kernel` and `--guest`. Arguments and options stay, unless they were for another kind of guest.
    fn change_image(&self, spec: &mut Spec) -> anyhow::Result<()> {
        let file = self.linux.root.as_ref().map(|root| root.display().to_string());
        file.iter().try_for_each(|file| on_each_host("--root", file))?;
        let kernel = self.image.extras.kernel.as_deref().map(absolute).transpose()?;
        let is_stock = kernel.is_some();
        ensure!(file.is_none() || !is_stock, "--root and --kernel exclude each other");
        if let Some(root) = kernel.or(file).or(self.image.name()?.map(|name| name.to_string())) {
            ensure!(self.guest.is_none(), "--root and --guest exclude each other");
            let was_stock = |guest: &Guest| guest.program().is_ok_and(|program| program.kernel.is_some());
            let earlier = spec.guest.take().filter(|guest| guest.root.is_some() && was_stock(guest) == is_stock);
            if earlier.is_none() && check_memory(spec.memory_mib).is_err() {
                spec.memory_mib = DEFAULT_MIB;
            }
            // It has no log, so only a new boot brings it back after the loss of all its hosts.
            spec.restart |= earlier.is_none() && is_stock;
            spec.guest = Some(Guest { root: Some(root), ..earlier.unwrap_or_default() });
        } else if let Some(name) = &self.guest {
            guest::check_not_removed(name, &self.arguments)?;
            let app = |name: &str| guest::find(name).map(|app| app.name);
            if app(name).is_none() {
                ensure!(
                    name.contains('/'),
                    "there is no guest application `{name}`: see `lockstep run --guest list`, or give the path of an \
                         ELF image"
                );
                on_each_host("--guest", name)?;
            }
            let earlier = spec.guest.take().filter(|guest| guest.root.is_none() && app(&guest.name) == app(name));
            spec.guest = Some(Guest { name: name.clone(), ..earlier.unwrap_or_default() });
        }
        Ok(())
    }

    /// The guest's arguments, and the options of a Linux program.
    fn change_program(&self, spec: &mut Spec, program: &Program) -> anyhow::Result<()> {
        ensure!(
            self.linux.add.is_empty(),
            "--add is for a program of this host: make a root image that each host gets (lockstep image make), and \
                 name it with --root"
        );
        let options = program.options();
        ensure!(
            options.is_empty() || spec.guest.as_ref().is_some_and(|guest| guest.root.is_some()),
            "{} is for a Linux program: give its root image as well (--root)",
            options[0]
        );
        let Some(guest) = &mut spec.guest else {
            ensure!(
                self.arguments.is_empty(),
                "a program needs its root image (--root), and arguments need a guest (--guest)"
            );
            return Ok(());
        };
        guest.set_program(program);
        if !self.arguments.is_empty() {
            guest.arguments.clone_from(&self.arguments);
        }
        if (self.guest.is_some() || !self.arguments.is_empty())
            && let Some(app) = guest::find(&guest.name)
        {
            app.check(&guest.arguments)?;
        }
        Ok(())
    }

    /// Processor, memory, disk and network card.
    fn change_devices(&self, spec: &mut Spec, program: &Program) -> anyhow::Result<()> {
        if let Some(cpu) = self.cpu {
            spec.guest.as_mut().context("--cpu is for a guest that the agents boot (--root, --guest)")?.cpu =
                Some(cpu.to_string());
        }
        spec.memory_mib = self.memory.unwrap_or(spec.memory_mib);
        if spec.guest.as_ref().is_some_and(|guest| guest.root.is_some()) && program.kernel.is_none() {
            check_memory(spec.memory_mib)?;
        }
        if let Some(disk) = &self.disk {
            let parsed: DiskSpec = disk.parse().context("--disk")?;
            for file in [&parsed.file].into_iter().filter(|_| parsed.remote.is_none()).chain(&parsed.also) {
                on_each_host("--disk", &file.display().to_string())?;
            }
            spec.disk = Some(disk.clone());
        }
        if let Some(disk) = volumes::replicated_disk(&program.mounts()?.named) {
            ensure!(
                spec.disk.replace(disk).is_none(),
                "--disk and --volume NAME:DIR exclude each other: remove one with --unset disk or --unset volume"
            );
        }
        ensure!(
            spec.disk.is_some() || program.mounts()?.disk.is_empty(),
            "--volume needs a disk: give one with --disk, write NAME:DIR for a replicated volume, or \
             remove the volume with --unset volume"
        );
        self.change_network(spec)
    }

    /// The backup, the log, and what happens after the guest's end.
    fn change_protection(&self, spec: &mut Spec, program: &Program) -> anyhow::Result<()> {
        spec.heartbeat_ms = self.heartbeat.unwrap_or(spec.heartbeat_ms);
        spec.timeout_ms = self.timeout.unwrap_or(spec.timeout_ms);
        if !Settings::times_are_sane(spec.heartbeat_ms, spec.timeout_ms) {
            bail!("--timeout must be at least twice --heartbeat, and both above 0");
        }
        spec.keep = self.keep.limits(spec.keep)?;
        spec.backups = self.backups.unwrap_or(spec.backups);
        spec.method = self.protect.unwrap_or(spec.method);
        if let Some(LogChoice(quorum)) = self.log_quorum {
            let release_on = spec.log.as_ref().map_or(ReleaseOn::Both, |log| log.release_on);
            spec.log = quorum.map(|quorum| Log { quorum: quorum.to_string(), release_on });
        }
        if let Some(release_on) = self.release.given() {
            spec.log.as_mut().context("--release-on is for a VM with a log (--log-quorum)")?.release_on = release_on;
        }
        if let Some(restart) = self.restart {
            (spec.restart, spec.restart_policy) = restart;
        }
        if program.kernel.is_some() {
            let options = [
                ("--protect replay", self.protect == Some(Method::Replay)),
                ("a log (--log-quorum)", spec.log.is_some()),
                ("--keep-last", spec.keep.is_some()),
            ];
            if let Some((option, _)) = options.into_iter().find(|(_, is_given)| *is_given) {
                return Err(needs_replay(option));
            }
            if spec.method == Method::Replay {
                spec.method = Method::ON_DEMAND;
            }
        }
        let disk = spec.disk.as_ref().map(|disk| disk.parse::<DiskSpec>()).transpose().context("--disk")?;
        protection::check(spec.method, spec.log.as_ref().map(|log| log.release_on), disk.as_ref())
    }

    /// Where the VM may run.
    fn change_hosts(&self, spec: &mut Spec) -> anyhow::Result<()> {
        for (part, option) in [(&mut spec.primary, &self.primary), (&mut spec.backup, &self.backup)] {
            if option.is_some() {
                part.clone_from(option);
            }
        }
        if let Some(allow) = &self.allow_other_cpu {
            spec.allow_other_cpu = allow == "yes";
        }
        if spec.primary.is_some() && spec.primary == spec.backup {
            bail!("the primary and its backup cannot be on the same host");
        }
        if !self.avoid.is_empty() {
            spec.avoid = self.avoid.iter().filter(|vm| !vm.is_empty()).cloned().collect::<BTreeSet<_>>();
            ensure!(!spec.avoid.contains(&self.vm), "a VM cannot avoid itself");
        }
        if !self.require.is_empty() {
            spec.require = self.require.iter().cloned().collect();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    const FULL: &str = "--root /v1 --memory 300 --user 7 --env A=1 --env B=2 --workdir /bin --strace=read --disk /d \
                        --volume /db --net ip=dhcp --log-quorum 2/3 --release-on quorum --primary a --backup b \
                        --avoid x --require rack=1 --restart -- sh -c true";

    /// The specification after these commands.
    fn after(commands: &[&str]) -> anyhow::Result<Spec> {
        let mut spec = Spec::default();
        for command in commands {
            let words = "protect vm --arbiter zk://h".split(' ').chain(command.split_whitespace());
            let matches = ProtectArgs::augment_args(Command::new("protect")).try_get_matches_from(words)?;
            ProtectArgs::from_arg_matches(&matches)?.change(&mut spec)?;
        }
        Ok(spec)
    }

    #[test]
    fn an_update_changes_exactly_what_it_names() {
        for (update, old, new) in [
            ("--root /v2", "/v1", "/v2"),
            ("--root /v1", "", ""),
            ("--env A=3", "A=1", "A=3"),
            ("--env C=3", "B=2", "B=2 --env C=3"),
            ("--env CARGO_PKG_NAME", "B=2", concat!("B=2 --env CARGO_PKG_NAME=", env!("CARGO_PKG_NAME"))),
            ("--env NOT_SET_HERE", "", ""),
            ("--user 8", "user 7", "user 8"),
            ("--volume /other", "/db", "/other"),
            ("--log-quorum 3/5", "2/3", "3/5"),
            ("--release-on both", "on quorum", "on both"),
            ("-- ls", "sh -c true", "ls"),
            ("--unset program", "-- sh -c true", ""),
            ("--unset env=A", "--env A=1", ""),
            ("--unset env --env C=3", "--env A=1 --env B=2", "--env C=3"),
            ("--unset user", "--user 7", ""),
            ("--unset workdir,strace", "--workdir /bin --strace=read", ""),
            ("--unset disk,volume", "--disk /d --volume /db", ""),
            ("--unset net", "--net ip=dhcp", ""),
            ("--log-quorum none", "--log-quorum 2/3 --release-on quorum", ""),
            ("--unset log-quorum", "--log-quorum 2/3 --release-on quorum", ""),
            ("--unset primary,backup,avoid,require", "--primary a --backup b --avoid x --require rack=1", ""),
        ] {
            assert_eq!(after(&[FULL, update]).unwrap(), after(&[&FULL.replace(old, new)]).unwrap(), "{update}");
        }
    }

    #[test]
    fn named_volumes_change_one_by_one_and_are_the_disk() {
        let first = "--root /v1 -v a:/a -v b:/b";
        for (update, disk) in [
            ("-v a:/a", Some("chain://a,also=chain://b,format=volumes")),
            ("-v c:/c", Some("chain://a,also=chain://b,also=chain://c,format=volumes")),
            ("-v c:/b", Some("chain://a,also=chain://c,format=volumes")),
            ("--unset volume=/a", Some("chain://b,format=volumes")),
            ("--unset volume", None),
        ] {
            assert_eq!(after(&[first, update]).unwrap().disk.as_deref(), disk, "{update}");
        }
        assert!(after(&[first, "--disk /d"]).is_err() && after(&["--root /v1 --disk /d", "-v a:/a"]).is_err());
    }

    #[test]
    fn networks_stay_until_others_are_named() {
        let first = "--root /v1 --network a --network name=b,alias=x --network-alias y";
        let card = |update: &str| after(&[first, update]).unwrap().net.unwrap();
        assert!(card("--user 7").settings.ends_with(",network=a+y,network=b+x+y"));
        assert_eq!(Vec::from_iter(card("--network c").membership().unwrap().networks.into_keys()), ["c"]);
        assert_eq!(card("--network bridge"), lockstep_cluster::spec::Card::user());
        assert!(after(&["--guest idle --network a"]).is_err());
    }

    #[test]
    fn another_kind_of_guest_gets_nothing_of_the_old_one() {
        assert_eq!(after(&["--guest ticker -- 5", "--root /v1"]).unwrap(), after(&["--root /v1"]).unwrap());
        assert_eq!(after(&["--guest ticker -- 5", "--guest idle"]).unwrap(), after(&["--guest idle"]).unwrap());
        assert_eq!(after(&["--guest /a -- 5", "--guest /b"]).unwrap(), after(&["--guest /b -- 5"]).unwrap());
        let built_in = after(&["--root /v1 --user 7 -- sh", "--guest idle"]).unwrap();
        assert_eq!(built_in, after(&["--guest idle --memory 1024"]).unwrap());
    }

    #[test]
    fn a_stock_kernel_gets_checkpoints_and_restarts_and_keeps_its_settings() {
        let first = "--kernel /k --initrd /i --cpus 2 -m 128 -- root=/dev/vda";
        let spec = after(&[first, "--kernel /../k2 --initrd /i", "--cpus 4"]).unwrap();
        let guest = spec.guest.clone().unwrap();
        assert_eq!(guest.options, ["--kernel=/k2", "--initrd=/i", "--cpus=4"]);
        assert_eq!(
            (spec.method.to_string(), spec.restart_name()),
            ("checkpoint=on-demand".into(), "on-failure".into())
        );
        assert_eq!((guest.arguments, spec.memory_mib), (vec!["root=/dev/vda".into()], 128));
        assert!(!after(&["--kernel /k --restart no", "--kernel /k2"]).unwrap().restart);
        assert_eq!(after(&[first, "--root /v1"]).unwrap().guest, after(&["--root /v1"]).unwrap().guest);
    }

    #[test]
    fn what_would_have_no_effect_is_refused() {
        for (commands, named) in [
            (&["--root /v1 --cpus 2"][..], "--kernel"),
            (&["--kernel /k", "-e A=1"], "--env"),
            (&["--kernel /k --initrd /i", "--kernel /k2"], "give both"),
            (&["--kernel /k", "--initrd /i"], "give both"),
            (&["--kernel /k -v data:/data"], "--disk"),
            (&["--kernel /k --protect replay"], "--protect replay needs replay"),
            (&["--kernel /k", "--keep-last 60"], "--keep-last needs replay"),
            (&[FULL, "--kernel /k"], "--log-quorum"),
            (&["--guest idle", "--user 7"], "--root"),
            (&["--guest idle", "--release-on both"], "--log-quorum"),
            (&[FULL, "--unset disk"], "--unset volume"),
            (&[FULL, "--unset memory"], "env=NAME"),
        ] {
            let error = after(commands).unwrap_err().to_string();
            assert!(error.contains(named), "{commands:?}: {error}");
        }
    }
}
