//! Options for unmodified Linux programs.

use std::path::PathBuf;

use anyhow::{anyhow, bail};
use lockstep_cluster::spec::boot::{LinuxBoot, Root, Unkept};
use lockstep_cluster::spec::mounts::{Mount, Mounts};
use lockstep_cluster::spec::program::Program;
use lockstep_machine::machine::root_image;
use lockstep_machine::machine::system_calls::CallNames;

use super::container::ContainerArgs;
use super::extras::ExtraArgs;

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
    /// `/PATH:DIR:ro` may be inside a volume. At a volume's own DIR, it is what a new volume starts with.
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

    /// The settings that these options give.
    pub fn program(&self) -> anyhow::Result<Program> {
        // All fields are named, so that no option can be forgotten here.
        let LinuxArgs { root: _, add: _, env, workdir, volume, user, start, strace } = self.clone();
        let ContainerArgs {
            env_file: _,
            entrypoint,
            stop_signal,
            hostname,
            health,
            container,
            host_files_in_root,
            is_disposable: _,
        } = start;
        let mount = |text: &String| text.parse().map_err(|error| anyhow!("--volume {text}: {error}"));
        let mut program = Program::default();
        program.env = env.iter().map(|variable| variable.as_str().into()).collect();
        program.volumes = volume.iter().map(mount).collect::<anyhow::Result<_>>()?;
        program.workdir = workdir;
        program.user = user;
        program.is_container = container;
        program.host_files_in_root = host_files_in_root;
        program.entrypoint = entrypoint;
        program.stop_signal = stop_signal;
        program.hostname = hostname;
        program.health = (&health).into();
        program.strace = strace;
        Ok(program)
    }

    /// Prepares the Linux program that these options and the arguments after `--` name; `None`: the guest is not a
    /// Linux program. `disk`: the number of sectors of each disk image. If the first argument is a setting (`hz=1000`),
    /// the arguments are for the built-in guest; any other first argument is a program.
    pub fn boot(&self, guest: Option<&str>, words: &[String], disk: &[u64]) -> anyhow::Result<Option<LinuxBoot>> {
        self.boot_with(&ExtraArgs::default(), guest, words, disk)
    }

    pub(super) fn boot_with(
        &self,
        extras: &ExtraArgs,
        guest: Option<&str>,
        words: &[String],
        disk: &[u64],
    ) -> anyhow::Result<Option<LinuxBoot>> {
        let program = extras.added_to(self.program()?);
        let root = match (&self.root, words.first()) {
            (Some(path), _) => Root::Image(path),
            (None, Some(name)) if guest.is_none() && !name.contains('=') => Root::ThisHost(&self.add),
            (None, _) => return self.refuse_for_other_guest(program, !disk.is_empty()).map(|()| None),
        };
        let unkept = if self.start.is_disposable { Unkept::Accept } else { Unkept::Warn };
        program.boot(root, words, disk, unkept).map(Some)
    }

    /// Refuses the options that a guest without a Linux program would ignore.
    fn refuse_for_other_guest(&self, mut program: Program, has_disk: bool) -> anyhow::Result<()> {
        if has_disk {
            program.volumes.retain(|volume| !matches!(volume.mount(), Mount::Disk(_)));
        }
        let given = program.options().into_iter().next().or_else(|| self.add.first().map(|_| "--add".into()));
        given.map_or(Ok(()), |option| bail!("{option} is for Linux programs: name an image, or a program after `--`"))
    }
}

/// Checks a value of `-v` for clap. It stays a text, which agents pass on.
pub fn checked_mount(text: &str) -> Result<String, String> {
    text.parse::<Mount>().map(|_| text.into())
}
