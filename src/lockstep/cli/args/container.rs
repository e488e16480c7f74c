//! How the program of a root image is started: the options that Docker has for it, and the image's own settings.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use lockstep_cluster::spec::mounts::{HostFiles, Mounts};
use lockstep_hypervisor::files;
use lockstep_image::container::{self, Config};
use lockstep_image::tree::Tree;
use lockstep_image::{bind, cache};
use nix::sys::signal::Signal;

use super::health::HealthArgs;

/// The largest file with variables, bytes. The kernel's command line has no room for more.
const LARGEST_ENV_FILE: u64 = 1 << 20;
/// The longest host name on Linux, bytes.
const MAX_HOST_NAME: usize = 64;

/// Options for the program of an image.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ContainerArgs {
    /// Read variables from this file, one NAME=VALUE or NAME in each line; may be given several times. --env takes
    /// precedence
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Run this program in place of the image's entry point and command. With `--entrypoint ""`, the first argument is
    /// the program
    #[arg(long, value_name = "PROGRAM")]
    pub entrypoint: Option<String>,
    /// The signal that asks the program to end; by default the image's, or TERM
    #[arg(long, value_name = "SIGNAL", value_parser = |text: &str| signal_number(text).map(|_| text.to_owned()))]
    pub stop_signal: Option<String>,
    /// The guest's host name; by default the VM's name for an IMAGE, and otherwise that in /etc/hostname
    #[arg(long, value_name = "NAME", value_parser = host_name)]
    pub hostname: Option<String>,
    #[command(flatten)]
    #[allow(missing_docs, reason = "clap would take it for the help of the whole command")]
    pub health: HealthArgs,
    /// Start the program of --root as that of an IMAGE: as the image's user, with the arguments after its entry point
    #[arg(long, requires = "root")]
    pub container: bool,
    /// --root has the host's files of --volume already. This is how agents start a VM.
    #[arg(long, hide = true)]
    pub host_files_in_root: bool,
    /// Whether the user has said that what is in no volume may be lost.
    #[arg(skip)]
    pub is_disposable: bool,
}

/// The number of `SIGINT`, `int`, `2` or `SIGRTMIN+3`.
fn signal_number(text: &str) -> Result<i32, String> {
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

fn is_in_host_name(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || "-._".contains(letter)
}

fn host_name(text: &str) -> Result<String, String> {
    let is_valid = (1..=MAX_HOST_NAME).contains(&text.len()) && text.chars().all(is_in_host_name);
    is_valid.then(|| text.into()).ok_or_else(|| format!("use up to {MAX_HOST_NAME} letters, digits, `-`, `.` and `_`"))
}

/// The variables in a file of `--env-file`. As in Docker, a value is the rest of its line, with any quotes.
fn variables(text: &str) -> anyhow::Result<Vec<String>> {
    let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim_start));
    let variable = |(number, line): (u32, &str)| {
        let name = line.split('=').next().unwrap_or_default();
        // The line is not shown, because it may have a secret.
        let is_valid = !name.is_empty() && !name.contains(char::is_whitespace) && !line.contains('\0');
        ensure!(is_valid, "line {number} is neither NAME=VALUE nor NAME");
        Ok(line.to_owned())
    };
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).map(variable).collect()
}

impl ContainerArgs {
    /// Reads the files of `--env-file`, and puts their variables before those in `env`.
    pub fn read_env_files(&mut self, env: &mut Vec<String>) -> anyhow::Result<()> {
        for file in std::mem::take(&mut self.env_file).iter().rev() {
            let text = String::from_utf8(files::read(file, LARGEST_ENV_FILE).context("--env-file")?);
            let found = text.context("it is not UTF-8").and_then(|text| variables(&text));
            env.splice(..0, found.with_context(|| format!("--env-file {}", file.display()))?);
        }
        Ok(())
    }

    /// Gives a container the name of its VM, unless it has one.
    pub fn name_after(&mut self, vm: &str) {
        if self.container && self.hostname.is_none() {
            let letters =
                vm.chars().take(MAX_HOST_NAME).map(|letter| if is_in_host_name(letter) { letter } else { '-' });
            self.hostname = Some(letters.collect());
        }
    }

    /// The options as arguments of a command line.
    pub fn options(&self) -> Vec<String> {
        let values =
            [("entrypoint", &self.entrypoint), ("stop-signal", &self.stop_signal), ("hostname", &self.hostname)];
        let values = values.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?)));
        let flags = [("--container", self.container), ("--host-files-in-root", self.host_files_in_root)];
        flags
            .into_iter()
            .filter(|(_, is_set)| *is_set)
            .map(|(flag, _)| flag.to_owned())
            .chain(values)
            .chain(self.health.options())
            .collect()
    }

    /// Takes one word of [`options`](Self::options). Returns whether it is one.
    pub fn take_option(&mut self, word: &str) -> bool {
        match word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value.to_owned()))) {
            ("--container", None) => self.container = true,
            ("--host-files-in-root", None) => self.host_files_in_root = true,
            ("--entrypoint", value) => self.entrypoint = value,
            ("--stop-signal", value) => self.stop_signal = value,
            ("--hostname", value) => self.hostname = value,
            _ => return self.health.take_option(word),
        }
        true
    }

    /// The program and its arguments, for the `words` after the image.
    pub fn program(&self, config: &Config, words: &[String]) -> Vec<String> {
        match (&self.entrypoint, words.first()) {
            (Some(own), _) => [own].into_iter().filter(|own| !own.is_empty()).chain(words).cloned().collect(),
            (None, None) => config.program(),
            (None, Some(first)) if self.container || first.starts_with('-') => [config.entry_point(), words].concat(),
            (None, Some(_)) => words.to_vec(),
        }
    }

    /// The user of the program. `None`: root, whatever the image's files say about it.
    pub fn user(&self, given: &Option<String>, config: &Config) -> Option<String> {
        let named = |user: &Option<String>| user.clone().filter(|user| !user.is_empty());
        named(given).or_else(|| self.container.then(|| named(&config.user).unwrap_or_else(|| "0".into())))
    }

    /// The settings for the kernel's `container` module and its health check. `directory`: the program's working directory.
    pub fn settings(
        &self,
        image: &Tree,
        mounts: &Mounts,
        directory: &str,
    ) -> anyhow::Result<Vec<(&'static str, String)>> {
        let mut settings = Vec::from_iter(self.hostname.iter().map(|name| ("hostname", name.clone())));
        if let Some(signal) =
            self.stop_signal.clone().or(Config::of(image)?.stop_signal.filter(|name| !name.is_empty()))
        {
            let number = signal_number(&signal).map_err(|error| anyhow::anyhow!("the image's STOPSIGNAL: {error}"))?;
            settings.push(("stop", number.to_string()));
        }
        settings.extend(self.health.settings(&Config::of(image)?, self.container)?);
        settings.extend(mounts.host.iter().map(|files| ("readonly", files.target.clone())));
        if self.container {
            settings
                .extend(container::volumes(image)?.into_iter().chain([directory.into()]).map(|path| ("mkdir", path)));
        }
        Ok(settings)
    }

    /// Warns of each `VOLUME` of an image that is in the guest's memory. Docker would keep its data on the disk.
    /// `disks`: the mount points of `--disk`.
    pub fn warn_of_data_in_memory(&self, image: &Tree, mounts: &Mounts, disks: &[String]) -> anyhow::Result<()> {
        let absolute = |path: &str| Path::new("/").join(path);
        let named = mounts.named.iter().map(|volume| &volume.directory);
        let places: Vec<_> = named.chain(mounts.host.iter().map(|files| &files.target)).chain(disks).collect();
        let is_lost = |volume: &&String| !places.iter().any(|place| absolute(volume).starts_with(absolute(place)));
        for volume in container::volumes(image)?.iter().filter(is_lost).filter(|_| !self.is_disposable) {
            let volume = volume.escape_debug();
            note!(
                "warning: the image's VOLUME {volume} is in memory, and lost when the guest ends: use -v NAME:{volume}"
            );
        }
        Ok(())
    }
}

/// Makes a root image of `image` and the host's files of `-v`. `disks`: the mount points of `--disk`.
pub fn with_host_files(mut image: Tree, mounts: &Mounts, disks: &[String]) -> anyhow::Result<PathBuf> {
    let mut all: Vec<&HostFiles> = mounts.host.iter().collect();
    // A directory comes before what is put into it.
    all.sort_by_key(|files| &files.target);
    for HostFiles { source, target, read_only } in all {
        let option = format!("--volume {}:{target}", source.display());
        ensure!(
            read_only,
            "{option}: a guest cannot write to the host's files. Add `:ro` to give it a copy, or use -v NAME:{target} \
             to keep what it writes"
        );
        let mut volumes = mounts.named.iter().map(|volume| &volume.directory).chain(disks);
        if let Some(volume) = volumes.find(|volume| Path::new(target).starts_with(volume)) {
            anyhow::bail!("{option}: the volume at {volume} would hide it");
        }
        bind::add(&mut image, source, Path::new(target)).context(option)?;
    }
    // The files may be secrets, and the index of used images creates the cache with the usual permissions.
    if let Some(cache) = cache::directory().filter(|cache| cache.exists()) {
        fs::set_permissions(&cache, fs::Permissions::from_mode(0o700)).with_context(|| cache.display().to_string())?;
    }
    Ok(cache::image(&image)?.0)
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

    #[test]
    fn a_file_of_variables_is_read_as_docker_does() {
        let read = variables("\u{feff}# note\n  A=\"1\" # kept \r\n\nB\nC=\n").unwrap();
        assert_eq!(read, ["A=\"1\" # kept ", "B", "C="]);
        assert_eq!(variables("A=1\nexport B=2").unwrap_err().to_string(), "line 2 is neither NAME=VALUE nor NAME");
    }
}
