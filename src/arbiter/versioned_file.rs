//! Versioned files on storage that several hosts share: `NAME.1`, `NAME.2`, … Each version is created once, complete,
//! by one host, and the highest version is the current one. There is no lock, so a host that stops in the middle of an
//! operation does not block the others.
//!
//! | step of publishing version *n* | result if the host stops after it |
//! | --- | --- |
//! | 1. write a file under a unique name, sync it | a file that is ignored |
//! | 2. link it to `NAME.n`, which fails if that exists | version *n*, current unless there is a higher one |
//! | 3. remove the unique name | the same |
//! | 4. list the directory: is there a higher version? | the same |
//! | 5. sync the directory | version *n*, durable |
//! | 6. remove lower versions | |
//!
//! If step 4 finds no higher version, then there was none when the link was made either. The reason: a version is only
//! removed when there is a higher one (step 6), so the highest version never disappears. If there was a version above
//! *n*, step 4 finds it or a still higher one. So removing old versions is safe, too: a host that was stopped for a
//! long time may create a removed version again, but then finds that it is not the highest. For that it has to list the
//! directory *after* it has linked.
//!
//! A listing must contain every file that exists from its beginning to its end. Linux's own file systems list a
//! directory of up to some hundred files in one system call, with the directory locked. On NFS a listing takes several
//! calls. There it can miss the highest version only if as many versions are published during the listing as
//! [`VersionedFile::clear_below`] leaves.
//!
//! Links are atomic on NFS as well. But if an answer is lost, the client repeats the call, and then its own first call
//! has already created the name. So a host that finds the version taken checks whether the content is its own.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, OFlag, fcntl};

/// How often a version may disappear between the listing and the read. Each time a higher version has been published.
const LOOKS: usize = 64;

/// The operations on a directory that [`VersionedFile`] uses. Tests replace them, to stop between two calls.
pub trait Directory: Send + Sync {
    /// The names of all files, including unrelated ones.
    fn list(&self) -> io::Result<Vec<String>>;

    /// The first `limit` bytes of a file. `None`: there is no such file.
    fn read(&self, name: &str, limit: u64) -> io::Result<Option<Vec<u8>>>;

    /// Creates a file with these bytes durably, under a unique name with this beginning and end. Returns the name.
    fn make(&self, begin: &str, end: &str, bytes: &[u8]) -> io::Result<String>;

    /// Gives the file a second name. `false`: that name is taken.
    fn link(&self, name: &str, to: &str) -> io::Result<bool>;

    /// Renames the file, and replaces the file `to`.
    fn rename(&self, name: &str, to: &str) -> io::Result<()>;

    /// Removes a name, if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes changes of names durable.
    fn sync(&self) -> io::Result<()>;

    /// The directory's path, for messages.
    fn path(&self) -> PathBuf;
}

/// A directory of a file system.
#[derive(Clone, Debug)]
pub struct Folder {
    path: PathBuf,
    /// The mode of new files, before the umask.
    mode: u32,
}

impl Folder {
    /// The directory at `path`; an empty path is the current one.
    pub fn new(path: &Path) -> Self {
        Folder { path: if path.as_os_str().is_empty() { PathBuf::from(".") } else { path.into() }, mode: 0o666 }
    }

    /// The same directory, whose new files are only for their owner and their group.
    pub(crate) fn private(self) -> Self {
        Folder { mode: 0o660, ..self }
    }
}

/// A number for a unique name. Process numbers are not unique on a directory that several hosts share.
#[allow(clippy::disallowed_methods, reason = "names of files: nothing of the machine depends on them")]
fn unique() -> io::Result<u64> {
    getrandom::u64().map_err(io::Error::other)
}

/// Opens a file without an NFS delegation. If the host that has one dies, nobody can remove the file until the server
/// revokes it, some 90 s later. Linux asks for none (from NFS 4.1 on) if a file is opened for direct I/O. `None`: the
/// file system has no direct I/O, so it is not NFS.
fn open_undelegated(options: &mut OpenOptions, path: &Path) -> Option<io::Result<File>> {
    match options.custom_flags(OFlag::O_DIRECT.bits()).open(path) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => None,
        // Direct I/O itself would need aligned buffers.
        opened => Some(opened.and_then(|file| Ok(fcntl(&file, FcntlArg::F_SETFL(OFlag::empty())).map(|_| file)?))),
    }
}

impl Directory for Folder {
    fn list(&self) -> io::Result<Vec<String>> {
        // Skip names that are not UTF-8: lockstep does not create such names.
        let name = |entry: io::Result<fs::DirEntry>| entry.map(|entry| entry.file_name().into_string().ok());
        fs::read_dir(&self.path)?.filter_map(|entry| name(entry).transpose()).collect()
    }

    fn read(&self, name: &str, limit: u64) -> io::Result<Option<Vec<u8>>> {
        let path = self.path.join(name);
        let file = match open_undelegated(File::options().read(true), &path).unwrap_or_else(|| File::open(&path)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let mut bytes = Vec::new();
        file.take(limit).read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }

    fn make(&self, begin: &str, end: &str, bytes: &[u8]) -> io::Result<String> {
        let name = format!("{begin}{:016x}{end}", unique()?);
        let path = self.path.join(&name);
        // An attempt that is refused for its direct I/O has already created the file.
        let created = open_undelegated(File::options().write(true).create_new(true).mode(self.mode), &path);
        let plain = || File::options().write(true).create(true).truncate(true).mode(self.mode).open(&path);
        let mut file = created.unwrap_or_else(plain)?;
        let written = file.write_all(bytes).and_then(|()| file.sync_all());
        if let Err(error) = written {
            // Remove the partial file, because the disk may be full.
            let _ = fs::remove_file(&path);
            return Err(error);
        }
        Ok(name)
    }

    fn link(&self, name: &str, to: &str) -> io::Result<bool> {
        match fs::hard_link(self.path.join(name), self.path.join(to)) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn rename(&self, name: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(name), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.path.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn sync(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }

    fn path(&self) -> PathBuf {
        self.path.clone()
    }
}

/// A call that failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {what} {}", path.display())]
pub struct VersionedFileError {
    /// The operation.
    pub what: &'static str,
    /// The file or directory.
    pub path: PathBuf,
    /// The cause.
    #[source]
    pub source: io::Error,
}

/// A version of a file.
#[derive(Clone, PartialEq, Eq)]
pub struct Version {
    /// The version number.
    pub number: u64,
    /// The content, up to the size limit.
    pub bytes: Vec<u8>,
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {:?}", self.number, String::from_utf8_lossy(&self.bytes))
    }
}

/// The result of publishing a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Published {
    /// This is the highest version, durably: there was no higher one when it was created.
    Top,
    /// Another host has published this version or a higher one.
    Passed,
}

/// The files `NAME.1`, `NAME.2`, … in a directory.
#[derive(Clone, Debug)]
pub struct VersionedFile<D> {
    directory: D,
    name: String,
    limit: u64,
}

impl<D: Directory> VersionedFile<D> {
    /// The versions of the file `name`, each of at most `limit` bytes.
    pub fn new(directory: D, name: &str, limit: u64) -> Self {
        VersionedFile { directory, name: name.into(), limit }
    }

    fn file(&self, number: u64) -> String {
        format!("{}.{number}", self.name)
    }

    /// The path of a version.
    pub fn path(&self, number: u64) -> PathBuf {
        self.directory.path().join(self.file(number))
    }

    fn failed<'a>(&'a self, what: &'static str, name: &'a str) -> impl FnOnce(io::Error) -> VersionedFileError + 'a {
        move |source| VersionedFileError { what, path: self.directory.path().join(name), source }
    }

    /// The highest version number; 0: there is no version.
    fn highest(&self) -> Result<u64, VersionedFileError> {
        let names = self.directory.list().map_err(self.failed("list", ""))?;
        Ok(names.iter().filter_map(|name| self.version_number(name)).max().unwrap_or(0))
    }

    /// The version number in this file name.
    fn version_number(&self, name: &str) -> Option<u64> {
        number(name.strip_prefix(&self.name)?.strip_prefix('.')?).filter(|number| *number > 0)
    }

    /// The version number in this unique name of step 1.
    fn new_file(&self, name: &str) -> Option<u64> {
        let rest = name.strip_prefix('.')?.strip_prefix(&self.name)?.strip_prefix('.')?.strip_suffix(NEW)?;
        number(rest.split_once('.')?.0)
    }

    /// The highest version. `None`: there is none.
    pub fn top(&self) -> Result<Option<Version>, VersionedFileError> {
        for _ in 0..LOOKS {
            let number = self.highest()?;
            if number == 0 {
                return Ok(None);
            }
            let name = self.file(number);
            // If it is gone, a higher version has been published.
            if let Some(bytes) = self.directory.read(&name, self.limit).map_err(self.failed("read", &name))? {
                return Ok(Some(Version { number, bytes }));
            }
        }
        Err(self.failed("keep up with", &self.name)(io::ErrorKind::WouldBlock.into()))
    }

    /// Publishes this version with these bytes. Hosts that publish the same version with the same bytes all succeed.
    pub fn publish(&self, version: &Version) -> Result<Published, VersionedFileError> {
        let (begin, name) = (format!(".{}.{}.", self.name, version.number), self.file(version.number));
        let new = self.directory.make(&begin, NEW, &version.bytes).map_err(self.failed("write a file in", ""))?;
        let linked = self.directory.link(&new, &name);
        // Not needed any more: either the link exists, or the version must not exist.
        let _ = self.directory.remove(&new);
        let own = match linked {
            Ok(true) => true,
            // The version may come from an earlier call, or from this one, if it was repeated by an NFS client.
            Ok(false) => {
                let there = self.directory.read(&name, self.limit).map_err(self.failed("read", &name))?;
                there.is_some_and(|there| there == version.bytes)
            }
            // A host with a higher version has removed the new file.
            Err(error) if error.kind() == io::ErrorKind::NotFound && self.highest()? > version.number => false,
            Err(error) => return Err(self.failed("link", &name)(error)),
        };
        // List only after linking: see above.
        if !own || self.highest()? != version.number {
            return Ok(Published::Passed);
        }
        self.directory.sync().map_err(self.failed("sync", ""))?;
        Ok(Published::Top)
    }

    /// Removes versions below this number, and unfinished files for them. The caller must have seen this version or a
    /// higher one.
    pub fn clear_below(&self, number: u64) -> Result<(), VersionedFileError> {
        let mut names = self.directory.list().map_err(self.failed("list", ""))?;
        names.retain(|name| {
            self.version_number(name).or_else(|| self.new_file(name)).is_some_and(|below| below < number)
        });
        for name in names {
            self.directory.remove(&name).map_err(self.failed("remove", &name))?;
        }
        Ok(())
    }

    /// The directory.
    pub fn directory(&self) -> &D {
        &self.directory
    }
}

/// The end of unique names.
const NEW: &str = ".new";

/// Parses a number in canonical form. Versions are counted from 1; unique names that belong to no version have 0.
fn number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|number: &u64| number.to_string() == text)
}
