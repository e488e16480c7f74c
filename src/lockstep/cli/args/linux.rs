//! Options for unmodified Linux programs.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use lockstep_cluster::spec::mounts::{Mount, Mounts};
use lockstep_cluster::spec::{Guest, Spec};
use lockstep_hypervisor::disk::spec::DiskSpec;
use lockstep_image::container::{self, Config};
use lockstep_image::program::{ProgramError, USUAL_PATH, check};
use lockstep_image::tree::Tree;
use lockstep_image::{cache, host};
use lockstep_machine::machine::root_image;
use lockstep_machine::machine::snapshot::RootImageId;
use lockstep_machine::machine::system_calls::CallNames;

use super::container::{ContainerArgs, with_host_files};

/// The environment variables that a program of this host gets. Others may contain secrets, and every log would contain
/// them.
const KEPT: [&str; 10] = ["HOME", "LANG", "LANGUAGE", "LOGNAME", "PATH", "SHELL", "TERM", "TZ", "USER", "COLORTERM"];

/// The least memory of a machine that runs a Linux program, in MiB: its kernel is loaded at 256 MiB.
const LEAST_MIB: u64 = 272;

/// Refuses a machine that is too small for a Linux program.
pub fn check_memory(mebibytes: u64) -> anyhow::Result<()> {
    ensure!(
        mebibytes >= LEAST_MIB,
        "a Linux program needs at least {LEAST_MIB} MiB of memory, not {mebibytes} (--memory)"
    );
    Ok(())
}

/// The Linux program in the guest, and its files.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct LinuxArgs {
    /// Run an unmodified Linux program (after `--`) with the files of this root image; without a program, the image's
    /// entry point
    ///
    /// `lockstep image make` creates root images. Words that begin with `-` are arguments of the entry point. What the
    /// program writes outside of a volume stays in memory. Both hosts of a pair need the same image.
    #[arg(long, value_name = "FILE", group = "root_or_image")]
    pub root: Option<PathBuf>,
    /// Without --root: also give the program this file, directory or program of this host; may be given several times
    ///
    /// Without --root, the program after `--` is one of this host, and lockstep creates an image for it. The image
    /// contains the program's packages, the files that its arguments name, and the working directory.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["root", "guest"])]
    pub add: Vec<PathBuf>,
    /// Set an environment variable of the program; with NAME alone, use its value from here. May be given several times
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    pub env: Vec<String>,
    /// Start the program in this directory
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
    /// NAME:DIR keeps the directory in a volume; /PATH:DIR shows files of this host; DIR is where the file system of
    /// --disk is. May be given several times
    ///
    /// `NAME:DIR[:ro,size=SIZE]`: a new volume gets 10G or this size, and the owner, mode and contents that the root
    /// image has at DIR. In a pair, storage nodes keep it; otherwise it is a file in ~/.local/share/lockstep/volumes.
    /// `lockstep volume resize` makes it larger while the program runs.
    ///
    /// `DIR`: by default /data. With several images, the second one is at the second DIR (by default /data2), and so on.
    #[arg(short, long, value_name = "[SOURCE:]DIR", value_parser = checked_mount)]
    pub volume: Vec<String>,
    /// Run the program as this user of the image: a name or a number, optionally followed by `:GROUP`
    #[arg(short, long, value_name = "USER[:GROUP]", requires = "root_or_image")]
    pub user: Option<String>,
    #[command(flatten)]
    #[allow(missing_docs, reason = "clap would take it for the help of the whole command")]
    pub start: ContainerArgs,
    /// Print the program's system calls on standard error; with names (`--strace=openat,read`), only these
    #[arg(long, value_name = "CALLS", num_args = 0..=1, require_equals = true, default_missing_value = "all")]
    pub strace: Option<CallNames>,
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

impl LinuxArgs {
    /// Opens the root image, if one is given.
    pub fn open(&self) -> anyhow::Result<()> {
        self.root.as_deref().map(root_image::open).transpose()?;
        Ok(())
    }

    /// The values of `-v`.
    pub fn mounts(&self) -> anyhow::Result<Mounts> {
        Mounts::of(&self.volume)
    }

    /// The options except for the program and its files, as arguments of a command line.
    pub fn options(&self) -> Vec<String> {
        let env = self.env.iter().map(|value| ("--env", value));
        let volumes = self.volume.iter().map(|value| ("--volume", value));
        let others = [("--workdir", &self.workdir), ("--user", &self.user)];
        let others = others.into_iter().filter_map(|(name, value)| Some((name, value.as_ref()?)));
        let words = env.chain(volumes).chain(others).flat_map(|(name, value)| [name.to_owned(), value.clone()]);
        let words = words.chain(self.start.options());
        words.chain(self.strace.iter().map(|calls| format!("--strace={calls}"))).collect()
    }

    /// The reverse of [`options`](Self::options).
    pub fn from_options(words: &[String]) -> anyhow::Result<Self> {
        let (mut args, mut words) = (LinuxArgs::default(), words.iter().cloned());
        while let Some(word) = words.next() {
            match (word.as_str(), word.strip_prefix("--strace=")) {
                ("--env", _) => args.env.extend(words.next()),
                ("--volume", _) => args.volume.extend(words.next()),
                ("--workdir", _) => args.workdir = words.next(),
                ("--user", _) => args.user = words.next(),
                _ if args.start.take_option(&word) => {}
                (_, Some(calls)) => args.strace = Some(calls.parse().map_err(|error| anyhow::anyhow!("{error}"))?),
                (_, None) => anyhow::bail!("this version of lockstep does not know the program's option {word}"),
            }
        }
        Ok(args)
    }

    /// Prepares the Linux program that these options and the arguments after `--` name; `None`: the guest is not a
    /// Linux program. `disk`: the number of sectors of each disk image. If the first argument is a setting (`hz=1000`),
    /// the arguments are for the built-in guest; any other first argument is a program.
    pub fn boot(&self, guest: Option<&str>, words: &[String], disk: &[u64]) -> anyhow::Result<Option<LinuxBoot>> {
        let (mut root, mut files, mut start) = match (&self.root, words.first()) {
            (Some(path), _) => self.start_in_image(path, words)?,
            (None, Some(name)) if guest.is_none() && !name.contains('=') => self.start_here(name, words)?,
            _ => {
                let is_for_linux =
                    !self.env.is_empty() || !self.add.is_empty() || self.workdir.is_some() || self.strace.is_some();
                if let Some(option) = self.start.options().first() {
                    anyhow::bail!("{option} is for Linux programs: name an image, or a program after `--`");
                }
                ensure!(
                    !is_for_linux,
                    "--add, --env, --workdir and --strace are for Linux programs: name one after `--`"
                );
                ensure!(
                    self.volume.is_empty() || !disk.is_empty() && self.mounts()?.disk == self.volume,
                    "--volume is for Linux programs: name one after `--`"
                );
                return Ok(None);
            }
        };
        for variable in &self.env {
            match (variable.contains('='), std::env::var(variable)) {
                (true, _) => set(&mut start.environment, variable.clone()),
                (false, Ok(value)) => set(&mut start.environment, format!("{variable}={value}")),
                (false, Err(_)) if self.start.container => remove(&mut start.environment, variable),
                (false, Err(_)) => {}
            }
        }
        let name = start.program.first().context("the root image has no entry point: name a program after `--`")?;
        let path = start.environment.iter().find_map(|variable| variable.strip_prefix("PATH="));
        // The disk's contents are unknown here, so paths on it are not checked.
        let mounts = self.mounts()?;
        let volumes = mount_points(&mounts, disk.len());
        let is_on_disk = |path: &Path| volumes.iter().any(|volume| path.starts_with(volume));
        ensure!(mounts.named.len() <= disk.len(), "the guest's disk lacks its volumes (--volume)");
        ensure!(
            mounts.disk.len() <= disk.len(),
            "there is no file system for --volume {}: the disk has {} of them (--disk FILE,also=FILE). For a \
             volume, write NAME:DIR",
            mounts.disk[disk.len()..].join(", "),
            disk.len()
        );
        if !mounts.host.is_empty() && !self.start.host_files_in_root {
            (root, files) = lockstep_machine::image::open(&with_host_files(files, &mounts, &volumes)?)?;
        }
        let directory = Path::new(&start.directory);
        if !is_on_disk(&directory.join(name)) {
            check(&files, name, path.unwrap_or(USUAL_PATH), &start.directory)?;
        }
        ensure!(
            self.start.container || is_on_disk(directory) || files.resolve(directory).is_some(),
            "there is no directory {} in the root image (--workdir)",
            start.directory
        );
        if self.start.container {
            self.start.warn_of_data_in_memory(&files, &mounts, &volumes)?;
        } else if self.root.is_some() {
            warn_of_data_in_memory(&files, &volumes)?;
        }
        let settings = self.start.settings(&files, &mounts, &start.directory)?;
        let settings: String = settings.iter().map(|(name, value)| format!("{name}={} ", encode(value))).collect();
        Ok(Some(LinuxBoot { root, command_line: settings + &self.command_line(&start, &mounts, disk) }))
    }

    /// Prepares a program from a root image.
    fn start_in_image(&self, path: &Path, words: &[String]) -> anyhow::Result<(RootImageId, Tree, Start)> {
        let (root, files) = lockstep_machine::image::open(path)?;
        let config = Config::of(&files)?;
        let user = self.start.user(&self.user, &config);
        let mut environment = vec![format!("PATH={USUAL_PATH}")];
        // The kernel finds the home of a user.
        environment.extend(user.is_none().then(|| "HOME=/root".into()));
        environment.extend(self.start.hostname.iter().map(|name| format!("HOSTNAME={name}")));
        if !self.start.container {
            environment.extend(std::env::var("TERM").map(|terminal| format!("TERM={terminal}")));
        } else if std::io::stdin().is_terminal() {
            // An image may not know this host's terminal.
            environment.push("TERM=xterm".into());
        }
        config.env.iter().flatten().for_each(|variable| set(&mut environment, variable.clone()));
        let program = self.start.program(&config, words);
        let own = config.working_dir.filter(|directory| !directory.is_empty());
        let directory = self.workdir.clone().or(own).unwrap_or_else(|| "/".into());
        Ok((root, files, Start { program, environment, directory, user }))
    }

    /// Prepares a program of this host, with an image of its files.
    fn start_here(&self, name: &str, words: &[String]) -> anyhow::Result<(RootImageId, Tree, Start)> {
        ensure!(self.start.entrypoint.is_none(), "--entrypoint is for an image: a program of this host follows `--`");
        let here = std::env::current_dir().context("the working directory is gone")?;
        let directory = self.workdir.as_ref().map_or(here.clone(), |directory| here.join(directory));
        let path = std::env::var_os("PATH").unwrap_or_else(|| USUAL_PATH.into());
        let program = host::find(name, &directory, &path).ok_or_else(|| ProgramError::NotOnHost(name.into()))?;
        let taken = host::gather(&program, &words[1..], &directory, &path, &self.add)?;
        let (image, is_new) = cache::image(&taken.tree)?;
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
        let (root, files) = lockstep_machine::image::open(&image)?;
        Ok((root, files, Start { program: words.to_vec(), environment, directory, user: None }))
    }

    /// The command line of the kernel that runs the program.
    fn command_line(&self, start: &Start, mounts: &Mounts, disk: &[u64]) -> String {
        let mut line = format!("tty={} {}", u8::from(std::io::stdin().is_terminal()), root_image::REMAP_AT_RESET);
        if let Some(calls) = &self.strace {
            line += &format!(" strace={calls}");
        }
        for (index, directory) in mount_points(mounts, disk.len()).iter().enumerate() {
            let access = mounts.named.get(index).map(|volume| if volume.read_only { "ro" } else { "rw" });
            line += &format!(" volume={}:{}", access.map_or(disk[index].to_string(), String::from), encode(directory));
        }
        if let Some(user) = &start.user {
            line += &format!(" user={}", encode(user));
        }
        start.environment.iter().for_each(|variable| line += &format!(" env={}", encode(variable)));
        line += &format!(" workdir={} --", encode(&start.directory));
        start.program.iter().for_each(|word| line += &format!(" {}", encode(word)));
        line
    }
}

/// The mount points of the file systems on a disk of this many images.
pub(in crate::cli) fn mount_points(mounts: &Mounts, images: usize) -> Vec<String> {
    let given = mounts.named.iter().map(|volume| &volume.directory).chain(&mounts.disk).cloned();
    let given: Vec<String> = given.collect();
    let usual = |index: usize| if index == 0 { "/data".into() } else { format!("/data{}", index + 1) };
    (0..images).map(|index| given.get(index).cloned().unwrap_or_else(|| usual(index))).collect()
}

/// Warns of each `VOLUME` of a root image that is not on the disk, if there is a disk.
fn warn_of_data_in_memory(image: &Tree, mount_points: &[String]) -> anyhow::Result<()> {
    let absolute = |path: &str| Path::new("/").join(path);
    let is_on_disk = |volume: &str| mount_points.iter().any(|point| absolute(volume).starts_with(absolute(point)));
    for volume in container::volumes(image)?.iter().filter(|volume| !mount_points.is_empty() && !is_on_disk(volume)) {
        note!(
            "warning: the image declares VOLUME {volume}, but the disk is at {}. What the program writes to {volume} \
             stays in memory, and is lost when the guest ends: use --volume {volume}",
            mount_points.join(" and ")
        );
    }
    Ok(())
}

/// The same warning for a VM that an agent will boot. This computer need not have its root image.
pub fn warn_of_data_in_memory_for(spec: &Spec) -> anyhow::Result<()> {
    let (Some(Guest { root: Some(root), options, .. }), Some(disk)) = (&spec.guest, &spec.disk) else { return Ok(()) };
    if LinuxArgs::from_options(options)?.start.container {
        return Ok(());
    }
    let named = options.windows(2).filter(|option| option[0] == "--volume").map(|option| option[1].clone());
    let named: Vec<String> = named.collect();
    let images = 1 + disk.parse::<DiskSpec>().context("--disk")?.also.len();
    let mount_points = mount_points(&Mounts::of(&named)?, images);
    match lockstep_machine::image::open(Path::new(root)) {
        Ok((_, files)) => warn_of_data_in_memory(&files, &mount_points)?,
        Err(_) if named.is_empty() => note!(
            "the disk will be at {}. {root} cannot be read here: if its program keeps data elsewhere (VOLUME), name \
             that directory with --volume",
            mount_points.join(" and ")
        ),
        Err(_) => {}
    }
    Ok(())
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
fn encode(text: &str) -> String {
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

/// Checks a value of `-v` for clap. It stays a text, which agents pass on.
pub fn checked_mount(text: &str) -> Result<String, String> {
    text.parse::<Mount>().map(|_| text.into())
}
