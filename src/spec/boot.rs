//! Turns a [`Program`] into what a machine boots: a root image, and the kernel's command line.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use lockstep_hypervisor::net::user::HOST;
use lockstep_image::container::{self, Config};
use lockstep_image::program::{ProgramError, USUAL_PATH, check};
use lockstep_image::tree::Tree;
use lockstep_image::{cache, host};
use lockstep_machine::machine::root_image;
use lockstep_machine::machine::snapshot::RootImageId;
use nix::sys::signal::Signal;

use super::mounts::{FileAccess, HostFiles, Mounts, NamedVolume, Share};
use super::options::Options;
use super::program::{Program, Variable};
use super::root_files::{open_with_host_files, stashed, warn_of_data_in_memory, warn_of_data_off_the_disk};
use super::vm::VmSettings;

/// The environment variables that a program of this host gets. Others may contain secrets, and every log would contain
/// them.
const KEPT: [&str; 10] = ["HOME", "LANG", "LANGUAGE", "LOGNAME", "PATH", "SHELL", "TERM", "TZ", "USER", "COLORTERM"];

/// The least memory of a machine that runs a Linux program, in MiB: its kernel is loaded at 256 MiB.
pub const LEAST_MIB: u64 = 272;
/// The longest host name on Linux, in bytes.
pub(crate) const MAX_HOST_NAME: usize = 64;
/// The default memory of a Linux program, in MiB.
pub const DEFAULT_MIB: u64 = 1024;

/// Refuses a machine that is too small for a Linux program.
pub(crate) fn check_memory(mebibytes: u64) -> anyhow::Result<()> {
    ensure!(
        mebibytes >= LEAST_MIB,
        "a Linux program needs at least {LEAST_MIB} MiB of memory, not {mebibytes} (--memory)"
    );
    Ok(())
}

/// Whether a host name can have this letter.
pub(crate) fn is_in_host_name(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || "-._".contains(letter)
}

/// Checks a guest's host name.
pub fn check_host_name(text: &str) -> Result<(), String> {
    let is_valid = (1..=MAX_HOST_NAME).contains(&text.len()) && text.chars().all(is_in_host_name);
    is_valid.then_some(()).ok_or_else(|| format!("use up to {MAX_HOST_NAME} letters, digits, `-`, `.` and `_`"))
}

/// A Linux program that is ready to start, and its files.
pub struct LinuxBoot {
    /// The root image.
    pub root: RootImageId,
    /// The command line of the kernel that runs it.
    pub command_line: String,
}

/// A program with its environment and working directory.
struct Start {
    program: Vec<String>,
    environment: Vec<String>,
    directory: String,
    user: Option<String>,
}

/// Where a program's files come from.
#[derive(Clone, Copy, Debug)]
pub enum Root<'a> {
    /// This root image.
    Image(&'a Path),
    /// This host: the files that the program needs, and these.
    ThisHost(&'a [PathBuf]),
}

/// What to do about a container's `VOLUME` that is in no volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unkept {
    /// Warn that its data will be lost.
    Warn,
    /// Nothing: the user knows.
    Accept,
}

impl Options {
    /// Prepares the boot of a Linux program or a pod. `words`: the program and its arguments, or those of the image's
    /// entry point. `disk`: the number of sectors of each disk image.
    pub fn boot(&self, root: Root, words: &[String], disk: &[u64], unkept: Unkept) -> anyhow::Result<LinuxBoot> {
        match (self.program.containers.is_empty(), &self.program.instance) {
            (true, None) => self.program.boot_alone(&self.vm, root, words, disk, unkept),
            (true, Some(_)) => self.program.as_pod(words)?.boot_pod(&self.vm, root, disk, true),
            (false, _) => self.program.boot_pod(&self.vm, root, disk, false),
        }
    }
}

impl Program {
    fn boot_alone(
        &self,
        vm: &VmSettings,
        root: Root,
        words: &[String],
        disk: &[u64],
        unkept: Unkept,
    ) -> anyhow::Result<LinuxBoot> {
        let is_image = matches!(root, Root::Image(_));
        let (mut root, mut files, mut start) = match root {
            Root::Image(path) => self.start_in_image(path, words)?,
            Root::ThisHost(more) => self.start_here(words, more)?,
        };
        self.set_variables(&mut start);
        let mounts = self.mounts()?;
        let (volumes, covered) = (mounts.mount_points(disk.len()), self.covered(disk.len())?);
        ensure!(mounts.named.len() <= disk.len(), "the guest's disk lacks its volumes (--volume)");
        ensure!(
            mounts.disk.len() <= disk.len(),
            "there is no file system for --volume {}: the disk has {} of them (--disk FILE,also=FILE). For a \
             volume, write NAME:DIR",
            mounts.disk[disk.len()..].join(", "),
            disk.len()
        );
        for tmpfs in self.tmpfs.iter().filter(|_| mounts.named.is_empty()) {
            let hidden = volumes.iter().find(|volume| Path::new(volume).starts_with(tmpfs.to_string()));
            ensure!(hidden.is_none(), "--tmpfs {tmpfs} would hide the file system of --disk");
        }
        if !mounts.host.is_empty() && !self.host_files_in_root {
            (root, files) = open_with_host_files(files, &mounts, &covered)?;
        }
        self.check_start(&start, &files, &volumes, &covered)?;
        match (self.is_container, unkept) {
            (true, Unkept::Warn) => warn_of_data_in_memory(&files, &mounts, &covered)?,
            (false, _) if is_image => warn_of_data_off_the_disk(&files, &volumes)?,
            (true, Unkept::Accept) | (false, _) => {}
        }
        let mut settings = self.settings_below(&files, &mounts, &start.directory, &covered)?;
        settings.extend(self.kept_file_settings(&mounts.named, &covered)?);
        let settings: String = settings.iter().map(|(name, value)| format!("{name}={} ", encode(value))).collect();
        Ok(LinuxBoot { root, command_line: settings + &self.command_line(vm, &start, &mounts, disk) })
    }

    /// The kernel's settings for one of several containers. Its `files` have the host's already. `volumes`: the
    /// directories of its volumes.
    pub(super) fn container_settings(
        &self,
        files: &Tree,
        words: &[String],
        volumes: &[String],
    ) -> anyhow::Result<Vec<(&'static str, String)>> {
        let (mut start, covered) = (self.start_in(files, words)?, [volumes, &self.covered(0)?].concat());
        self.set_variables(&mut start);
        self.check_start(&start, files, volumes, &covered)?;
        let mut settings = self.settings_below(files, &self.mounts()?, &start.directory, &covered)?;
        settings.extend(start.user.map(|user| ("user", user)).into_iter().chain([("workdir", start.directory)]));
        settings.extend(start.environment.into_iter().map(|variable| ("env", variable)));
        settings.extend(start.program.into_iter().map(|word| ("arg", word)));
        Ok(settings)
    }

    fn set_variables(&self, start: &mut Start) {
        for Variable { name, value } in &self.env {
            match value.clone().or_else(|| std::env::var(name).ok()) {
                Some(value) => set(&mut start.environment, format!("{name}={value}")),
                None if self.is_container => remove(&mut start.environment, name),
                None => {}
            }
        }
    }

    /// Checks that the program and its directory exist.
    fn check_start(&self, start: &Start, files: &Tree, volumes: &[String], covered: &[String]) -> anyhow::Result<()> {
        let name = start.program.first().context("the root image has no entry point: name a program after `--`")?;
        let path = start.environment.iter().find_map(|variable| variable.strip_prefix("PATH="));
        // The disk's contents are unknown here, so paths on it are not checked.
        let (mounts, directory) = (self.mounts()?, Path::new(&start.directory));
        let is_on_disk = |path: &Path| {
            let is_given = |files: &HostFiles| path.starts_with(&files.target) && files.is_below(covered);
            volumes.iter().any(|volume| path.starts_with(volume)) || mounts.host.iter().any(is_given)
        };
        if !is_on_disk(&directory.join(name)) {
            check(files, name, path.unwrap_or(USUAL_PATH), &start.directory)?;
        }
        ensure!(
            self.is_container || is_on_disk(directory) || files.resolve(directory).is_some(),
            "there is no directory {} in the root image (--workdir)",
            start.directory
        );
        Ok(())
    }

    /// Prepares a program from a root image.
    fn start_in_image(&self, path: &Path, words: &[String]) -> anyhow::Result<(RootImageId, Tree, Start)> {
        let (root, files) = lockstep_machine::image::open(path)?;
        self.start_in(&files, words).map(|start| (root, files, start))
    }

    fn start_in(&self, files: &Tree, words: &[String]) -> anyhow::Result<Start> {
        let config = Config::of(files)?;
        let user = self.user_in(&config);
        let mut environment = vec![format!("PATH={USUAL_PATH}")];
        // The kernel finds the home of a user.
        environment.extend(user.is_none().then(|| "HOME=/root".into()));
        environment.extend(self.hostname.iter().map(|name| format!("HOSTNAME={name}")));
        if !self.is_container {
            environment.extend(std::env::var("TERM").map(|terminal| format!("TERM={terminal}")));
        } else if self.instance.is_none() && std::io::stdin().is_terminal() {
            // An image may not know this host's terminal.
            environment.push("TERM=xterm".into());
        }
        config.env.iter().flatten().for_each(|variable| set(&mut environment, variable.clone()));
        let program = self.command(&config, words);
        let own = config.working_dir.filter(|directory| !directory.is_empty());
        let directory = self.workdir.clone().or(own).unwrap_or_else(|| "/".into());
        Ok(Start { program, environment, directory, user })
    }

    /// Prepares a program of this host, with an image of its files and of those in `more`.
    fn start_here(&self, words: &[String], more: &[PathBuf]) -> anyhow::Result<(RootImageId, Tree, Start)> {
        ensure!(self.entrypoint.is_none(), "--entrypoint is for an image: a program of this host follows `--`");
        let name = words.first().context("name a program after `--`")?;
        let here = std::env::current_dir().context("the working directory is gone")?;
        let directory = self.workdir.as_ref().map_or(here.clone(), |directory| here.join(directory));
        let path = std::env::var_os("PATH").unwrap_or_else(|| USUAL_PATH.into());
        let program = host::find(name, &directory, &path).ok_or_else(|| ProgramError::NotOnHost(name.into()))?;
        let taken = host::gather(&program, &words[1..], &directory, &path, more)?;
        let (image, is_new, (root, files)) = cache::open(&taken.tree, lockstep_machine::image::open)?;
        if is_new {
            let bytes = std::fs::metadata(&image)?.len();
            note!("made {} of this host's files ({} MiB)", image.display(), bytes >> 20);
            for directory in taken.left_out {
                note!("{} is too large to copy: name the files that the program needs with --add", directory.display());
            }
        }
        let is_kept = |name: &OsStr| name.to_str().is_some_and(|name| KEPT.contains(&name) || name.starts_with("LC_"));
        let variables = std::env::vars_os().filter(|(name, _)| is_kept(name));
        let environment = variables.filter_map(|(name, value)| Some(format!("{}={}", name.to_str()?, value.to_str()?)));
        let mut environment: Vec<String> = environment.collect();
        environment.sort();
        let directory = directory.to_str().context("the working directory's name is not UTF-8")?.to_owned();
        Ok((root, files, Start { program: words.to_vec(), environment, directory, user: None }))
    }

    /// The part of the kernel's command line that is about the whole machine.
    pub(super) fn machine_line(&self, vm: &VmSettings, mounts: &Mounts, disk: &[u64]) -> String {
        let mut line = format!("tty={} {}", u8::from(std::io::stdin().is_terminal()), root_image::REMAP_AT_RESET);
        if let Some(calls) = &self.strace {
            line += &format!(" strace={calls}");
        }
        // The gateway reads these two.
        line.extend(vm.is_internal.then_some(" internal=1"));
        line.extend(vm.name_servers.iter().map(|server| format!(" forward_dns={server}")));
        for (index, directory) in mounts.mount_points(disk.len()).iter().enumerate() {
            let access = mounts.named.get(index).map(|volume| if volume.read_only { "ro" } else { "rw" });
            line += &format!(" volume={}:{}", access.map_or(disk[index].to_string(), String::from), encode(directory));
        }
        line
    }

    /// The command line of the kernel that runs the program.
    fn command_line(&self, vm: &VmSettings, start: &Start, mounts: &Mounts, disk: &[u64]) -> String {
        let mut line = self.machine_line(vm, mounts, disk);
        if let Some(user) = &start.user {
            line += &format!(" user={}", encode(user));
        }
        start.environment.iter().for_each(|variable| line += &format!(" env={}", encode(variable)));
        line += &format!(" workdir={} --", encode(&start.directory));
        start.program.iter().for_each(|word| line += &format!(" {}", encode(word)));
        line
    }

    /// The program and its arguments, for the `words` after the image.
    pub fn command(&self, config: &Config, words: &[String]) -> Vec<String> {
        match (&self.entrypoint, words.first()) {
            (Some(own), _) => [own].into_iter().filter(|own| !own.is_empty()).chain(words).cloned().collect(),
            (None, None) => config.program(),
            (None, Some(first)) if self.is_container || first.starts_with('-') => {
                [config.entry_point(), words].concat()
            }
            (None, Some(_)) => words.to_vec(),
        }
    }

    /// The user of the program. `None`: root, whatever the image's files say about it.
    pub(crate) fn user_in(&self, config: &Config) -> Option<String> {
        let named = |user: &Option<String>| user.clone().filter(|user| !user.is_empty());
        named(&self.user).or_else(|| self.is_container.then(|| named(&config.user).unwrap_or_else(|| "0".into())))
    }

    /// The settings for the kernel's `container` module and its health check. `directory`: the program's working directory.
    pub fn kernel_settings(
        &self,
        image: &Tree,
        mounts: &Mounts,
        directory: &str,
    ) -> anyhow::Result<Vec<(&'static str, String)>> {
        self.settings_below(image, mounts, directory, &self.covered(mounts.named.len().max(mounts.disk.len()))?)
    }

    /// The kernel's settings for its kept files. `named`: the volumes of its VM. `covered`: the directories of its own
    /// volumes and tmpfs.
    pub(super) fn kept_file_settings(
        &self,
        named: &[NamedVolume],
        covered: &[String],
    ) -> anyhow::Result<Vec<(&'static str, String)>> {
        let mounts = self.mounts()?;
        let setting = |Share { volume, directory: target, read_only, .. }: &Share| {
            let slot = named.iter().position(|known| known.name == *volume);
            let slot = slot.with_context(|| format!("the VM lacks the volume `{volume}`, which keeps {target}"))?;
            let files = mounts.host.iter().find(|files| files.target == *target);
            let files = files.with_context(|| format!("`{volume}` keeps {target}, but no file is mounted there"))?;
            let source = stashed(files, &mounts, covered).unwrap_or_else(|| target.clone());
            Ok(("keep", format!("{slot}:{}:{source}:{target}", if *read_only { "ro" } else { "rw" })))
        };
        self.kept_files.iter().map(setting).collect()
    }

    /// The kernel's settings for a guest whose volumes and tmpfs are at the directories `covered`.
    fn settings_below(
        &self,
        image: &Tree,
        mounts: &Mounts,
        directory: &str,
        covered: &[String],
    ) -> anyhow::Result<Vec<(&'static str, String)>> {
        let mut settings = Vec::from_iter(self.hostname.iter().map(|name| ("hostname", name.clone())));
        if let Some(signal) =
            self.stop_signal.clone().or(Config::of(image)?.stop_signal.filter(|name| !name.is_empty()))
        {
            let number = signal_number(&signal).map_err(|error| anyhow::anyhow!("the image's STOPSIGNAL: {error}"))?;
            settings.push(("stop", number.to_string()));
        }
        settings.extend(self.health.kernel_settings(&Config::of(image)?, self.is_container)?);
        for files in &mounts.host {
            // An image of release 0.3 has no stash.
            let stashed = stashed(files, mounts, covered).filter(|place| image.resolve(Path::new(place)).is_some());
            let is_kept = self.kept_files.iter().any(|kept| kept.directory == files.target);
            settings.extend(stashed.iter().filter(|_| !is_kept).map(|_| ("bind", files.target.clone())));
            let (is_stashed, place) = (stashed.is_some(), stashed.unwrap_or_else(|| files.target.clone()));
            let access = self.file_access.iter().filter(|access| access.target == files.target);
            settings.extend(access.map(|it| ("access", FileAccess { target: place.clone(), ..*it }.to_string())));
            match self.writable_files.contains(&files.target) {
                _ if is_kept => {}
                true => settings.extend((!is_stashed).then_some(("writable", place))),
                false => settings.push(("readonly", place)),
            }
        }
        settings.extend(self.has_no_input.then(|| ("stdin", "null".into())));
        settings.extend(self.extra_hosts.iter().map(|host| ("host", host.clone())));
        settings.extend(self.host_aliases.iter().map(|name| ("host", format!("{name}={HOST}"))));
        settings.extend(self.opens_all_ports.then(|| ("all_ports", "1".into())));
        settings.extend(self.docker_sockets.iter().map(|path| ("docker_socket", path.clone())));
        settings.extend(self.search_domains.iter().map(|domain| ("domain", domain.clone())));
        settings.extend(self.is_read_only.then(|| ("read_only", "1".into())));
        let is_replaced = covered.iter().any(|directory| directory == "/dev/shm");
        settings
            .extend(self.shm_bytes.filter(|bytes| *bytes > 0 && !is_replaced).map(|bytes| ("shm", bytes.to_string())));
        settings
            .extend(self.ulimits.iter().map(|limit| ("ulimit", limit.numbers().map(|it| it.to_string()).join(":"))));
        for sysctl in self.sysctls.iter().filter(|sysctl| !sysctl.is_constant()) {
            settings.push(("sysctl", format!("{}:{}", sysctl.name().replace('.', "/"), sysctl.value())));
        }
        settings.extend(self.sees_clients.then(|| ("clients", "1".into())));
        settings.extend(self.tmpfs.iter().map(|directory| ("tmpfs", directory.to_string())));
        if self.is_container {
            settings
                .extend(container::volumes(image)?.into_iter().chain([directory.into()]).map(|path| ("mkdir", path)));
        }
        Ok(settings)
    }
}

/// The number of `SIGINT`, `int`, `2` or `SIGRTMIN+3`.
pub fn signal_number(text: &str) -> Result<i32, String> {
    // The C library keeps the two real-time signals below these.
    const REAL_TIME: (i32, i32) = (34, 64);
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let offset = |text: &str| if text.is_empty() { Some(0) } else { text.parse::<i8>().ok().map(i32::from) };
    let number = match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
        (Some(rest), _) => offset(rest).map(|offset| REAL_TIME.0 + offset),
        (_, Some(rest)) => offset(rest).map(|offset| REAL_TIME.1 + offset),
        _ => text.parse().ok().or_else(|| format!("SIG{name}").parse::<Signal>().ok().map(|signal| signal as i32)),
    };
    number.filter(|number| (1..=REAL_TIME.1).contains(number)).ok_or_else(|| format!("there is no signal {text:?}"))
}

/// Sets a variable, `NAME=VALUE`, and removes an earlier one with the same name.
fn set(environment: &mut Vec<String>, variable: String) {
    remove(environment, &variable);
    environment.push(variable);
}

/// Removes the variable `NAME` or `NAME=VALUE`, whatever its value.
fn remove(environment: &mut Vec<String>, variable: &str) {
    environment.retain(|known| known.split('=').next() != variable.split('=').next());
}

/// Encodes one word of a kernel command line. Characters that would end the word, or make it look like a setting,
/// become `%` and two hexadecimal digits.
pub(super) fn encode(text: &str) -> String {
    let mut word = String::new();
    for byte in text.bytes() {
        match byte {
            b'%' | b'=' | 0..=b' ' | 127.. => {
                let _ = write!(word, "%{byte:02x}");
            }
            _ => word.push(byte.into()),
        }
    }
    // An empty word must not disappear.
    if word.is_empty() { "%".into() } else { word }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_the_names_of_dockerfiles() {
        let numbers = ["SIGINT", "quit", "28", "SIGRTMIN+3", "RTMAX"].map(|name| signal_number(name).unwrap());
        assert_eq!(numbers, [2, 3, 28, 37, 64]);
        assert!(["0", "65", "SIGRTMAX+1", "STOPP", ""].iter().all(|name| signal_number(name).is_err()));
    }
}
