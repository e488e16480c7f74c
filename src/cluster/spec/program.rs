//! The settings of a Linux program. The command line fills them, `update` compares them, and a host [boots](super::boot)
//! from them.
//!
//! A new setting needs a field and a row in `Program::settings`, an option in `src/lockstep/cli/args/program.rs`, and
//! its use in `boot.rs`. Records, the way to a replica, `update` and `--unset` follow from the row.

use std::convert::Infallible;
use std::fmt;
use std::str::FromStr;

use anyhow::Context;
use lockstep_machine::machine::system_calls::CallNames;

use super::health_check::HealthCheck;
use super::mounts::{self, Directory, FileAccess, Mounts, WrittenMount};
use super::setting::Setting;

/// How a Linux program is started. What is not set comes from its image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Program {
    /// Its environment. Of two variables with one name, the later one counts.
    pub env: Vec<Variable>,
    /// Its volumes, and files of the host.
    pub volumes: Vec<WrittenMount>,
    /// Directories that start empty, in memory.
    pub tmpfs: Vec<Directory>,
    /// Other owners and modes for files of the host.
    pub file_access: Vec<FileAccess>,
    /// Its working directory.
    pub workdir: Option<String>,
    /// `USER[:GROUP]`, by name or number.
    pub user: Option<String>,
    /// Whether it starts as in Docker: as the image's user, with the arguments after the entry point.
    pub is_container: bool,
    /// Whether the root image has the host's files of [`volumes`](Self::volumes) already.
    pub host_files_in_root: bool,
    /// The program that replaces the image's entry point and command. Empty: the first argument is the program.
    pub entrypoint: Option<String>,
    /// The signal that asks it to end, by name or number.
    pub stop_signal: Option<String>,
    /// The guest's host name.
    pub hostname: Option<String>,
    /// Whether it sees the clients of its published TCP ports by their own addresses.
    pub sees_clients: bool,
    /// Its health check.
    pub health: HealthCheck,
    /// The system calls that are printed.
    pub strace: Option<CallNames>,
    /// The Compose service that it is: `PROJECT/SERVICE`.
    pub service: Option<String>,
    /// The path of a [stock kernel](super::kernel). The program is then a whole system, which has none of the settings
    /// above, and its arguments are the kernel's command line.
    pub kernel: Option<String>,
    /// The path of that kernel's initrd.
    pub initrd: Option<String>,
    /// The number of its processors.
    pub cpus: Option<u8>,
}

impl Program {
    /// Each field with the name of its option, in the order in which records have them.
    pub(crate) fn settings(&mut self) -> Vec<Setting<'_>> {
        let Program {
            env,
            volumes,
            tmpfs,
            file_access,
            workdir,
            user,
            is_container,
            host_files_in_root,
            entrypoint,
            stop_signal,
            hostname,
            sees_clients,
            health:
                HealthCheck { command, words, interval, timeout, start_period, start_interval, retries, is_disabled },
            strace,
            service,
            kernel,
            initrd,
            cpus,
        } = self;
        vec![
            Setting::hidden("env", env),
            Setting::shown("volume", volumes),
            Setting::shown("tmpfs", tmpfs),
            Setting::dependent("file-access", file_access),
            Setting::shown("workdir", workdir),
            Setting::shown("user", user),
            Setting::dependent("container", is_container),
            Setting::dependent("host-files-in-root", host_files_in_root),
            Setting::hidden("entrypoint", entrypoint),
            Setting::shown("stop-signal", stop_signal),
            Setting::shown("hostname", hostname),
            Setting::hidden("client-addresses", sees_clients),
            Setting::dependent("health-cmd", command),
            Setting::dependent("health-word", words),
            Setting::dependent("health-interval", interval),
            Setting::dependent("health-timeout", timeout),
            Setting::dependent("health-start-period", start_period),
            Setting::dependent("health-start-interval", start_interval),
            Setting::dependent("health-retries", retries),
            Setting::dependent("no-healthcheck", is_disabled),
            Setting::hidden("strace", strace),
            Setting::dependent("compose-service", service),
            Setting { is_dependent: true, ..Setting::shown("kernel", kernel) },
            Setting::shown("initrd", initrd),
            Setting::shown("cpus", cpus),
        ]
    }

    /// Takes a value of the option with this name.
    pub(crate) fn add(&mut self, name: &str, value: Option<&str>) -> anyhow::Result<()> {
        let setting = self.settings().into_iter().find(|setting| setting.name == name);
        let unknown = || format!("this version of lockstep does not know the program's option --{name}");
        setting.with_context(unknown)?.field.add(value).with_context(|| format!("--{name}"))
    }

    /// The name of the first option that it has.
    pub(crate) fn first_option(&self) -> Option<&'static str> {
        self.clone().settings().iter().find(|setting| !setting.field.values().is_empty()).map(|setting| setting.name)
    }

    /// Its volumes, by kind. Fails if they contradict each other.
    pub fn mounts(&self) -> anyhow::Result<Mounts> {
        let mounts = Mounts::sorted(self.volumes.iter().map(|volume| volume.mount().clone()))?;
        mounts.check_tmpfs(&self.tmpfs).map(|()| mounts)
    }

    /// The directories at which a file system covers the root image. `images`: how many its disk has.
    pub(crate) fn covered(&self, images: usize) -> anyhow::Result<Vec<String>> {
        let tmpfs = self.tmpfs.iter().map(ToString::to_string);
        Ok(self.mounts()?.mount_points(images).into_iter().chain(tmpfs).collect())
    }

    /// Whether an agent of release 0.3 could not start it. `images`: how many its disk has.
    pub(crate) fn is_new_in_0_4(&self, images: usize) -> anyhow::Result<bool> {
        let (mounts, covered) = (self.mounts()?, self.covered(images)?);
        let has_files_in_volumes = mounts.host.iter().any(|files| files.is_below(&covered) || mounts.is_seed(files));
        let has_new_setting = self.sees_clients || self.service.is_some() || self.kernel.is_some();
        Ok(has_files_in_volumes || !self.tmpfs.is_empty() || has_new_setting)
    }

    /// The value that it gives a variable.
    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        self.env.iter().rfind(|variable| variable.name == name)?.value.as_deref()
    }

    /// Takes over what `given` sets, and keeps the rest. Variables and volumes are replaced one by one.
    pub fn change(&mut self, mut given: Program) -> anyhow::Result<()> {
        for variable in std::mem::take(&mut given.env) {
            match self.env.iter_mut().rfind(|known| known.name == variable.name) {
                Some(known) => *known = variable,
                None => self.env.push(variable),
            }
        }
        mounts::merge(&mut self.volumes, &std::mem::take(&mut given.volumes));
        self.tmpfs.retain(|directory| !given.tmpfs.contains(directory));
        self.health.make_way_for(&given.health);
        for (own, given) in self.settings().into_iter().zip(given.settings()) {
            own.field.take_from(given.field);
        }
        self.tmpfs.sort();
        Ok(())
    }

    /// The names that [`unset`](Self::unset) takes.
    pub fn setting_names() -> Vec<&'static str> {
        Program::default()
            .settings()
            .iter()
            .filter(|setting| !setting.is_dependent)
            .map(|setting| setting.name)
            .collect()
    }

    /// Removes the setting whose option has this name.
    pub fn unset(&mut self, name: &str) {
        self.settings().into_iter().filter(|setting| setting.name == name).for_each(|setting| setting.field.clear());
    }
}

/// `NAME=VALUE`, or `NAME` alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Variable {
    /// Its name.
    pub name: String,
    /// `None`: it is that in the environment of the process that boots the guest.
    pub value: Option<String>,
}

impl From<&str> for Variable {
    fn from(text: &str) -> Self {
        let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value.into())));
        Variable { name: name.into(), value }
    }
}

impl FromStr for Variable {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(text.into())
    }
}

impl fmt::Display for Variable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        self.value.iter().try_for_each(|value| write!(f, "={value}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_in_any_kind_of_volume_need_agents_of_release_0_4() {
        for (volumes, images, is_new) in [
            ("db:/db /x:/etc/x:ro", 1, false),
            ("db:/db /x:/db/x:ro", 1, true),
            ("db:/db /x:/db:ro", 1, true),
            ("/x:/data/x:ro", 0, false),
            ("/x:/data/x:ro", 1, true),
        ] {
            let program =
                Program { volumes: volumes.split(' ').map(|it| it.parse().unwrap()).collect(), ..Program::default() };
            assert_eq!(program.is_new_in_0_4(images).unwrap(), is_new, "{volumes}");
        }
    }
}
