//! Collects the files that a program of this host needs: the program, files named in its arguments, and its libraries.
//! On Debian it adds the packages that these belong to, with their dependencies.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use super::dpkg;
use super::file::naming;
use super::program::{self, Program, ProgramError};
use super::tree::{Data, Kind, Node, Tree};

/// The first bytes of a lockstep log.
pub const LOG_MAGIC: [u8; 4] = *b"lkst";

/// A directory that was not named with `--add` is only included if it has at most this many bytes,
const MOST_BYTES: u64 = 64 << 20;
/// and this many files.
const MOST_FILES: u64 = 10_000;
/// Files in `/etc` that many programs read, from any package.
const SETTINGS: [&str; 15] = [
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/ld.so.cache",
    "/etc/ld.so.conf",
    "/etc/ld.so.conf.d",
    "/etc/localtime",
    "/etc/nsswitch.conf",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/profile",
    "/etc/protocols",
    "/etc/resolv.conf",
    "/etc/services",
    "/etc/ssl/certs",
];
/// Documentation of packages.
const DOCUMENTATION: [&str; 6] = [
    "/usr/share/doc",
    "/usr/share/man",
    "/usr/share/info",
    "/usr/share/locale",
    "/usr/share/lintian",
    "/usr/share/bug",
];
/// Directories without regular files on a disk.
const UNREAL: [&str; 4] = ["/proc", "/sys", "/dev", "/run"];

/// A program of this host with the files that it needs.
pub struct HostProgram {
    /// The files.
    pub tree: Tree,
    /// Directories that were left out because they are too large.
    pub left_out: Vec<PathBuf>,
}

/// Finds a program as a shell does: by path, or by name in the directories of `path`.
pub fn find(name: &str, directory: &Path, path: &OsStr) -> Option<PathBuf> {
    let is_program = |path: &PathBuf| path.metadata().is_ok_and(|found| found.is_file() && found.mode() & 0o111 != 0);
    if name.contains('/') {
        let path = directory.join(name);
        return path.exists().then_some(path);
    }
    std::env::split_paths(path).map(|place| directory.join(place).join(name)).find(is_program)
}

/// Collects the files for `program`, started in `directory` with these arguments, and adds the files in `more`.
pub fn gather(
    program: &Path,
    arguments: &[String],
    directory: &Path,
    path: &OsStr,
    more: &[PathBuf],
) -> anyhow::Result<HostProgram> {
    let mut host =
        Host { directory, path, tree: Tree::default(), programs: BTreeSet::new(), search: system_libraries() };
    let mut left_out = Vec::new();
    host.add_program(program)?;
    // Each is a file's path, or the name of another program.
    let named = |file: &PathBuf| {
        let here = directory.join(file);
        if here.exists() { here } else { file.to_str().and_then(|name| find(name, directory, path)).unwrap_or(here) }
    };
    let more: Vec<PathBuf> = more.iter().map(named).collect();
    more.iter().filter(|file| file.is_file()).for_each(|file| drop(host.add_program(file)));
    host.add_packages();
    for file in SETTINGS {
        host.add_below(Path::new(file));
    }
    for file in &more {
        fs::symlink_metadata(file).map_err(|error| naming(file, error))?;
        host.add_below(file);
    }
    // An option's value may also name a file.
    let named = arguments.iter().map(|argument| argument.split_once('=').map_or(argument.as_str(), |(_, value)| value));
    let named = named.filter(|name| !name.is_empty()).map(|name| directory.join(name)).filter(|path| path.exists());
    // A home directory may be large, and may contain private files.
    let home = std::env::var_os("HOME").is_some_and(|home| Path::new(&home) == directory);
    let own = (!home).then(|| directory.to_owned());
    for path in named.chain(own) {
        let real = fs::canonicalize(&path).map_err(|error| naming(&path, error))?;
        if real == Path::new("/") || UNREAL.iter().any(|unreal| real.starts_with(unreal)) {
            continue;
        }
        if real.is_dir() && !is_small(&real, &mut (MOST_BYTES, MOST_FILES)) {
            left_out.push(path);
            continue;
        }
        host.add_below(&path);
    }
    host.add(directory).map_err(|error| naming(directory, error))?;
    host.add_alternatives();
    Ok(HostProgram { tree: host.tree, left_out })
}

/// Collects files of this host.
struct Host<'a> {
    directory: &'a Path,
    path: &'a OsStr,
    tree: Tree,
    /// Programs and libraries that were already added.
    programs: BTreeSet<PathBuf>,
    /// The directories to search for libraries.
    search: Vec<PathBuf>,
}

impl Host<'_> {
    /// Adds the file or directory at `path`, with the symbolic links on the way. The contents of a directory are not
    /// added.
    fn add(&mut self, path: &Path) -> io::Result<()> {
        /// The same limit as in Linux.
        const MOST_LINKS: usize = 40;
        let names = |path: &Path| {
            let parts = path.components().rev().filter(|part| *part != Component::CurDir);
            parts.map(|part| part.as_os_str().to_owned()).collect::<Vec<_>>()
        };
        let mut left: Vec<OsString> = names(path);
        let mut at = PathBuf::from("/");
        let mut links = 0;
        while let Some(name) = left.pop() {
            // `..` goes to the parent directory, `/` to the root.
            if name == ".." {
                at.pop();
                continue;
            }
            let next = at.join(name);
            let target = match self.tree.find(&next).map(|id| &self.tree.node(id).kind) {
                Some(Kind::Link(target)) => Some(PathBuf::from(OsStr::from_bytes(target))),
                Some(_) => None,
                None => {
                    let found = fs::symlink_metadata(&next)?;
                    if found.is_file() && !is_readable(&next) {
                        return Err(io::ErrorKind::PermissionDenied.into());
                    }
                    let node = Node::of_host(&next, &found)?;
                    let target = match &node.kind {
                        Kind::Link(target) => Some(PathBuf::from(OsStr::from_bytes(target))),
                        _ => None,
                    };
                    self.tree.insert(&next, node);
                    target
                }
            };
            match target {
                Some(target) => {
                    links += 1;
                    if links > MOST_LINKS {
                        return Err(io::Error::other("too many links"));
                    }
                    left.extend(names(&target));
                }
                None => at = next,
            }
        }
        Ok(())
    }

    /// Adds everything at and below `path`. Skips what does not exist or cannot be read.
    fn add_below(&mut self, path: &Path) {
        if let Err(error) = self.add(path) {
            tracing::debug!("not in the image: {}: {error}", path.display());
            return;
        }
        if let Ok(entries) = fs::read_dir(path) {
            entries.flatten().for_each(|entry| match entry.file_type() {
                Ok(kind) if kind.is_dir() => self.add_below(&entry.path()),
                Ok(kind) if kind.is_file() && is_log(&entry.path()) => {}
                // Skip sockets and pipes: the guest has no process at the other end.
                Ok(kind) if kind.is_file() || kind.is_symlink() => drop(self.add(&entry.path())),
                _ => {}
            });
        }
    }

    /// Adds a program with everything that it needs to start.
    fn add_program(&mut self, path: &Path) -> Result<(), ProgramError> {
        let cannot = |source| ProgramError::Read { path: path.into(), source };
        let real = fs::canonicalize(path).map_err(cannot)?;
        if !real.is_file() || !is_readable(&real) {
            return Err(ProgramError::NotExecutable(path.into()));
        }
        if self.programs.contains(&real) {
            return self.add(path).map_err(cannot);
        }
        let bytes = program::program_bytes(&Data::File(real.clone())).map_err(cannot)?;
        let program = Program::read(&bytes).map_err(|why| ProgramError::Unfit { path: path.into(), why })?;
        self.add(path).map_err(cannot)?;
        self.programs.insert(real.clone());
        match program {
            Program::Script(words) => {
                self.add_program(&self.directory.join(&words[0]))?;
                // `#!/usr/bin/env python3`
                let named = words.iter().skip(1).find(|word| !word.starts_with('-') && !word.contains('='));
                if let Some(name) = named.filter(|_| words[0].ends_with("/env")) {
                    let found = find(name, self.directory, self.path);
                    self.add_program(&found.ok_or_else(|| ProgramError::NotOnHost(name.clone()))?)?;
                }
            }
            Program::Elf { interpreter, libraries, search } => {
                if let Some(interpreter) = interpreter {
                    self.add_program(&interpreter)?;
                }
                let origin = real.parent().unwrap_or(Path::new("/")).to_string_lossy().into_owned();
                let own = search.iter().map(|place| place.replace("$ORIGIN", &origin).replace("${ORIGIN}", &origin));
                // The directories of a program also apply to the libraries that its libraries need.
                self.search.splice(..0, own.map(PathBuf::from).filter(|place| place.is_dir()));
                for library in libraries {
                    let places: Vec<PathBuf> = self.search.iter().map(|place| place.join(&library)).collect();
                    // Skip libraries for other processors. If a library is missing, `ld.so` reports it in the guest.
                    let _ = places.iter().filter(|path| path.is_file()).find(|path| self.add_program(path).is_ok());
                }
            }
        }
        Ok(())
    }

    /// Adds the files of the packages that the collected programs and libraries need.
    fn add_packages(&mut self) {
        let listed = dpkg::files_for(&self.programs);
        for path in listed.lines().filter(|line| line.starts_with('/') && *line != "/.").map(Path::new) {
            if DOCUMENTATION.iter().any(|documentation| path.starts_with(documentation)) {
                continue;
            }
            // Ignore errors: the administrator may have removed files of the package.
            let _ = self.add(path);
            // Python's compiled files are made during installation. Without them, Python would compile its library at
            // every start.
            if path.extension().is_none() && path.join("__pycache__").is_dir() {
                self.add_below(&path.join("__pycache__"));
            }
        }
    }

    /// Adds the names of Debian alternatives, for example `awk` or `libblas.so.3`, if the file that they link to was
    /// added.
    fn add_alternatives(&mut self) {
        let Ok(alternatives) = fs::read_dir("/etc/alternatives") else { return };
        for alternative in alternatives.flatten() {
            let target = fs::canonicalize(alternative.path());
            if !target.is_ok_and(|target| self.tree.find(&target).is_some()) {
                continue;
            }
            // The alternative for a library ends with the name of its directory: `libblas.so.3-x86_64-linux-gnu`.
            let name = alternative.file_name().to_string_lossy().into_owned();
            let library =
                |place: &PathBuf| Some(place.join(name.strip_suffix(place.file_name()?.to_str()?)?.strip_suffix('-')?));
            let links: Vec<PathBuf> =
                self.search.iter().filter_map(library).chain([Path::new("/usr/bin").join(&name)]).collect();
            for link in links.iter().filter(|link| link.exists()) {
                let _ = self.add(link);
            }
        }
    }
}

/// `access` would ask for the real user, and that of a VM's process is not the one with which it opens files.
fn is_readable(file: &Path) -> bool {
    File::open(file).is_ok()
}

/// Whether a file is a lockstep log. Such files are skipped: otherwise each recording would change the image, which
/// would contain the previous log.
fn is_log(path: &Path) -> bool {
    let mut start = [0; LOG_MAGIC.len()];
    File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == LOG_MAGIC
}

/// Whether a directory has at most `left` bytes and files.
fn is_small(directory: &Path, left: &mut (u64, u64)) -> bool {
    let Ok(entries) = fs::read_dir(directory) else { return true };
    entries.flatten().all(|entry| {
        let Ok(found) = entry.metadata() else { return true };
        let bytes = if found.is_file() { found.len() } else { 0 };
        match (left.0.checked_sub(bytes), left.1.checked_sub(1)) {
            (Some(bytes), Some(files)) => *left = (bytes, files),
            _ => return false,
        }
        !found.is_dir() || is_small(&entry.path(), left)
    })
}

/// The directories in which `ld.so` searches for libraries, in its order.
fn system_libraries() -> Vec<PathBuf> {
    let more = fs::read_dir("/etc/ld.so.conf.d").into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<PathBuf> = more.chain([PathBuf::from("/etc/ld.so.conf")]).collect();
    files.sort();
    let lines: Vec<String> = files.iter().filter_map(|file| fs::read_to_string(file).ok()).collect();
    let named = lines.iter().flat_map(|text| text.lines()).map(str::trim).filter(|line| line.starts_with('/'));
    named
        .chain(["/lib64", "/usr/lib64", "/lib", "/usr/lib"])
        .map(PathBuf::from)
        .filter(|place| place.is_dir())
        .collect()
}
