//! The volumes of `run`: files of this user.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use lockstep_hypervisor::disk::spec::DiskSpec;
use lockstep_hypervisor::files;
use lockstep_spec::mounts::{NamedVolume, check_name};
use lockstep_store::chain::storage::BLOCK_BYTES;
use lockstep_store::growth::INITIAL_BYTES;

/// The directory in which this user keeps `what`: in `$XDG_DATA_HOME/lockstep`, or `~/.local/share/lockstep`.
pub fn data_directory(what: &str) -> anyhow::Result<PathBuf> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let data = absolute("XDG_DATA_HOME").or_else(|| Some(absolute("HOME")?.join(".local/share")));
    let data = data.with_context(|| format!("nowhere to keep {what}: neither XDG_DATA_HOME nor HOME is set"))?;
    Ok(data.join("lockstep").join(what))
}

/// The volumes of this user on this host: a sparse file for each.
pub struct Local(PathBuf);

impl Local {
    /// The volumes in `$XDG_DATA_HOME/lockstep/volumes`, or `~/.local/share/lockstep/volumes`.
    pub fn open() -> anyhow::Result<Self> {
        data_directory("volumes").map(Local)
    }

    /// The volumes' directory, which may not exist yet.
    pub fn directory(&self) -> &Path {
        &self.0
    }

    /// The file of a volume.
    pub fn path(&self, name: &str) -> anyhow::Result<PathBuf> {
        check_name(name).map_err(anyhow::Error::msg)?;
        Ok(self.0.join(format!("{name}.img")))
    }

    /// Opens the file of a volume for changes.
    pub fn file(&self, name: &str) -> anyhow::Result<File> {
        let path = self.path(name)?;
        match File::options().read(true).write(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                anyhow::bail!("there is no volume `{name}` in {}", self.0.display())
            }
            opened => opened.with_context(|| format!("cannot open {}", path.display())),
        }
    }

    /// Creates a volume. `false`: there is one of this name.
    pub fn create(&self, name: &str, size: u64) -> anyhow::Result<bool> {
        ensure!(
            size > 0 && size.is_multiple_of(BLOCK_BYTES),
            "the size must be a multiple of {BLOCK_BYTES}, and not 0"
        );
        let path = self.path(name)?;
        if path.exists() {
            return Ok(false);
        }
        let create = || {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
            // It gets its name only with its size, and never replaces a volume that another command has just made.
            let file = tempfile::NamedTempFile::new_in(&self.0)?;
            file.as_file().set_len(size)?;
            file.as_file().sync_all()?;
            file.persist_noclobber(&path)?;
            File::open(&self.0)?.sync_all()
        };
        match create() {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.exists() => Ok(false),
            created => created.map(|()| true).with_context(|| format!("cannot create {}", path.display())),
        }
    }

    /// Makes a volume at least this large, and returns the size that it had.
    pub fn enlarge(&self, name: &str, size: u64) -> anyhow::Result<u64> {
        ensure!(size.is_multiple_of(BLOCK_BYTES), "the size must be a multiple of {BLOCK_BYTES}");
        let file = self.file(name)?;
        let enlarge = || {
            let old = file.metadata()?.len();
            if size > old {
                files::extend(&file, size)?;
            }
            io::Result::Ok(old)
        };
        enlarge().with_context(|| format!("cannot enlarge the volume `{name}`"))
    }

    /// The file that exists if a volume was given its size. Every release deletes it with the volume's metadata.
    fn mark_of_size(&self, name: &str) -> anyhow::Result<PathBuf> {
        Ok(self.path(name)?.with_added_extension("lockstep.sized"))
    }

    /// Keeps a volume from growing by itself.
    pub fn keep_size(&self, name: &str) -> anyhow::Result<()> {
        let mark = self.mark_of_size(name)?;
        if !mark.exists() {
            let create = || File::create(&mark).and_then(|_| File::open(&self.0)?.sync_all());
            create().with_context(|| format!("cannot create {}", mark.display()))?;
        }
        Ok(())
    }

    /// The name of the volume with this file, if it grows by itself.
    pub(super) fn growing_at(&self, file: &Path) -> Option<String> {
        let name = file.file_stem()?.to_str()?;
        (self.path(name).ok()? == file && !self.mark_of_size(name).ok()?.exists()).then(|| name.into())
    }

    /// The disk of these volumes, which are created or enlarged as needed. `None`: there are none.
    pub fn provide(volumes: &[NamedVolume]) -> anyhow::Result<Option<DiskSpec>> {
        let Some((first, others)) = volumes.split_first() else { return Ok(None) };
        let local = Local::open()?;
        let provide = |NamedVolume { name, size, .. }: &NamedVolume| {
            if local.create(name, size.unwrap_or(INITIAL_BYTES))? {
                note!("created the volume `{name}` in {}", local.0.display());
            }
            size.map(|size| local.keep_size(name).and_then(|()| local.enlarge(name, size))).transpose()?;
            local.path(name)
        };
        Ok(Some(DiskSpec::of_volumes(provide(first)?, others.iter().map(provide).collect::<anyhow::Result<_>>()?)))
    }
}
