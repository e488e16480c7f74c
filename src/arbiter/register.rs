//! Registers as files in a directory on storage that both hosts reach.
//!
//! Each generation of a VM is a small text file, `VM.<generation>`. Its last line is a checksum over the lines before
//! it. The register's value is the file with the highest generation. To claim generation *g* + 1, a host creates the
//! file of that name. Only one host can do that, and no lock is needed; [`versioned_file`](crate::versioned_file)
//! explains how, and why old files can be deleted. A file that cannot be read is an error, never an empty register:
//! otherwise a second host could run the VM.
//!
//! | file | what it is |
//! | --- | --- |
//! | `VM.<generation>` | a generation and its winner; the newest four are kept |
//! | `VM.register` | a marker for programs of format 1. In format 1 it held the newest generation (still read) |
//! | `.VM.<generation>.<number>.new` | an interrupted claim or probe; later claims delete it |
//! | `events/VM.<number>` | the VM's newest events, for people |
//!
//! `VM.register` tells programs of format 1 that a newer format is in use here. If it exists without any generation, it
//! shows that the generations are missing.
//!
//! The directory must exist. Creating it could put it *under* a mount point whose storage is missing, and then each
//! host would have its own arbiter. On NFS, mount it with `lookupcache=none`, so that a host sees at once which files
//! the other one created.

use super::standing::{Standing, check_claim, check_vm, gone};
use super::{Arbiter, ArbiterError, Claim, Expected, SharedValue, Verdict, catalogue::ValueFile};
use crate::versioned_file::{Directory, Folder, Published, Version, VersionedFile, VersionedFileError};
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The first line of a generation, and of a register of format 1.
const MAGIC: &str = "lockstep register 1";

/// The first line of `VM.register` since format 2.
const MARKER: &str = "lockstep register 2";

/// The most bytes of a file that are read.
const MAX_BYTES: u64 = 4096;

/// The default number of generations to keep. One would be enough.
const KEPT: u64 = 4;

/// What is wrong with a damaged register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    /// It is too long.
    #[error("it is longer than {MAX_BYTES} bytes")]
    Long,
    /// It is not text.
    #[error("it is not UTF-8 text")]
    Text,
    /// The record of the removed VMs cannot be decoded.
    #[error("it is no record of removed VMs")]
    RemovedVms,
    /// The checksum is missing or wrong: the file was not fully written, or was edited by hand.
    #[error("its checksum is missing or wrong")]
    Checksum,
    /// The checksum is right, but the file has another format or version.
    #[error("it is not a `{MAGIC}`")]
    Version,
    /// A line is missing or invalid.
    #[error("its line `{0}` is missing or cannot be read")]
    Line(&'static str),
    /// It is the register of another VM.
    #[error("it belongs to another VM")]
    OtherVm,
    /// The generation in the file differs from the one in its name.
    #[error("it is of generation {0}, but its file name has another one")]
    Renamed(u64),
    /// `VM.register` says that there were generations, and their files are missing.
    #[error("the files of its generations are gone")]
    Gone,
}

/// Registers in a directory.
#[derive(Clone, Debug)]
pub struct RegisterFile<D = Folder> {
    directory: D,
    kept: u64,
}

impl RegisterFile {
    /// The registers in `directory`, which must exist.
    pub fn open(directory: &Path) -> Result<Self, ArbiterError> {
        let at = |source| ArbiterError::Storage { what: "use", path: directory.into(), source };
        if !fs::metadata(directory).map_err(at)?.is_dir() {
            return Err(at(io::ErrorKind::NotADirectory.into()));
        }
        Ok(Self::within(Folder::new(directory), KEPT))
    }
}

/// The content of `VM.register`.
enum Old {
    /// The file does not exist.
    Nothing,
    /// It is the marker of format 2.
    Marker,
    /// It is a register of format 1 with this claim.
    Holds(Claim),
}

impl<D: Directory + Clone> RegisterFile<D> {
    /// The registers in `directory`. For each, the newest `kept` generations (at least 1) stay.
    pub fn within(directory: D, kept: u64) -> Self {
        RegisterFile { directory, kept: kept.max(1) }
    }

    /// The file that now holds the register of `vm`.
    pub fn path(&self, vm: &str) -> Result<PathBuf, ArbiterError> {
        let versions = self.versions(vm)?;
        let top = versions.top()?.map(|version| versions.path(version.number));
        Ok(top.unwrap_or_else(|| self.directory.path().join(old_name(vm))))
    }

    fn versions(&self, vm: &str) -> Result<VersionedFile<D>, ArbiterError> {
        check_vm(vm)?;
        // One byte more than allowed shows that a file is too long.
        Ok(VersionedFile::new(self.directory.clone(), vm, MAX_BYTES + 1))
    }

    fn storage<'a>(&'a self, what: &'static str, name: &'a str) -> impl FnOnce(io::Error) -> ArbiterError + 'a {
        move |source| ArbiterError::Storage { what, path: self.directory.path().join(name), source }
    }

    fn old(&self, vm: &str) -> Result<Old, ArbiterError> {
        let name = old_name(vm);
        let bytes = self.directory.read(&name, MAX_BYTES + 1).map_err(self.storage("read", &name))?;
        let Some(bytes) = bytes else { return Ok(Old::Nothing) };
        let corrupt = |flaw| ArbiterError::Corrupt { path: self.directory.path().join(&name), flaw };
        let body = checked(&bytes).map_err(corrupt)?;
        match body.lines().next() {
            Some(MARKER) => Ok(Old::Marker),
            _ => Ok(Old::Holds(parse(vm, body).map_err(corrupt)?)),
        }
    }

    /// Reads the register's value, and `VM.register`.
    fn look(&self, versions: &VersionedFile<D>, vm: &str) -> Result<(Option<Claim>, Old), ArbiterError> {
        // `VM.register` first: before the marker replaces a claim of format 1, a file with a higher generation exists.
        let old = self.old(vm)?;
        let top = versions.top()?;
        let Some(Version { number, bytes }) = top else {
            return match old {
                Old::Nothing => Ok((None, old)),
                Old::Holds(ref claim) => Ok((Some(claim.clone()), old)),
                Old::Marker => {
                    let path = self.directory.path().join(old_name(vm));
                    Err(ArbiterError::Corrupt { path, flaw: Flaw::Gone })
                }
            };
        };
        let claim = checked(&bytes).and_then(|body| parse(vm, body)).and_then(|claim| match claim.generation {
            generation if generation == number => Ok(claim),
            generation => Err(Flaw::Renamed(generation)),
        });
        let claim = claim.map_err(|flaw| ArbiterError::Corrupt { path: versions.path(number), flaw })?;
        let newest = match &old {
            // A program of format 1 also uses this register.
            Old::Holds(old) if old.generation > claim.generation => old.clone(),
            Old::Nothing | Old::Marker | Old::Holds(_) => claim,
        };
        Ok((Some(newest), old))
    }

    /// Replaces `VM.register` by the marker, after a generation was won. Programs of format 1 then refuse the register.
    fn mark(&self, vm: &str) -> Result<(), ArbiterError> {
        let name = old_name(vm);
        let text = sealed(format!("{MARKER}\nvm {vm}\nin {vm}.<generation>, the highest counts\n"));
        // The temporary file is named like a claim on generation 0, which nobody makes. If it is left behind, a later
        // claim deletes it.
        let new = self.directory.make(&format!(".{vm}.0."), ".new", text.as_bytes());
        let new = new.map_err(self.storage("write a file in", ""))?;
        match self.directory.rename(&new, &name) {
            // Another winner deleted the file. It wrote the marker before that.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed.map_err(self.storage("replace", &name))?,
        }
        self.directory.sync().map_err(self.storage("sync", ""))
    }
}

impl<D: Directory + Clone> Arbiter for RegisterFile<D> {
    fn read(&self, vm: &str) -> Result<Option<Claim>, ArbiterError> {
        let versions = self.versions(vm)?;
        self.look(&versions, vm).map(|(held, _)| held)
    }

    /// Does what a claim does, under names that count for nothing. If they are left behind, a later claim deletes them.
    fn check_writable(&self, vm: &str) -> Result<(), ArbiterError> {
        check_vm(vm)?;
        let new = self.directory.make(&format!(".{vm}.0."), ".new", MARKER.as_bytes());
        let new = new.map_err(self.storage("write a file in", ""))?;
        let second = format!("{new}.new");
        let linked = self.directory.link(&new, &second);
        let removed = self.directory.remove(&new).and(self.directory.remove(&second));
        match linked {
            // Otherwise a claim has deleted the file meanwhile.
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.storage("link", &second)(error)),
            _ => removed.map_err(self.storage("remove", &new)),
        }
    }

    fn replace(&self, vm: &str, expected: Expected, claim: &Claim) -> Result<Verdict, ArbiterError> {
        check_claim(expected, claim)?;
        let versions = self.versions(vm)?;
        let version = Version { number: claim.generation, bytes: to_text(vm, claim).into_bytes() };
        let old = loop {
            let (held, old) = self.look(&versions, vm)?;
            match Standing::of(held.as_ref(), expected, claim) {
                Standing::Beaten(holder) => return Ok(Verdict::Lost(holder)),
                Standing::Gone(held) => return Err(gone(vm, self.location(), expected, held)),
                // An earlier call created the file, but may have died before it was durable. Publish it again.
                Standing::Held | Standing::Next => {}
            }
            // If another claim came first, the next round reads it.
            if versions.publish(&version)? == Published::Top {
                break old;
            }
        };
        if !matches!(old, Old::Marker) {
            self.mark(vm)?;
        }
        if let Err(error) = versions.clear_below(claim.generation.saturating_sub(self.kept - 1)) {
            tracing::debug!(error = &error as &dyn std::error::Error, "old generations stay");
        }
        Ok(Verdict::Won)
    }

    fn events(&self, vm: &str) -> Result<Arc<dyn SharedValue>, ArbiterError> {
        check_vm(vm)?;
        // An end has the guest's last lines.
        Ok(Arc::new(ValueFile::open_private(&self.directory.path(), "events", vm)?))
    }

    fn catalogue(&self) -> Result<Option<Arc<dyn SharedValue>>, ArbiterError> {
        crate::catalogue::in_directory(&self.directory.path())
    }

    fn location(&self) -> String {
        self.directory.path().display().to_string()
    }
}

impl From<VersionedFileError> for ArbiterError {
    fn from(VersionedFileError { what, path, source }: VersionedFileError) -> Self {
        ArbiterError::Storage { what, path, source }
    }
}

fn old_name(vm: &str) -> String {
    format!("{vm}.register")
}

/// The text of a generation. It is the same for all kinds of arbiter.
pub fn to_text(vm: &str, claim: &Claim) -> String {
    sealed(render(vm, claim))
}

/// Parses such a text.
pub fn from_text(vm: &str, bytes: &[u8]) -> Result<Claim, Flaw> {
    parse(vm, checked(bytes)?)
}

/// Appends the checksum.
fn sealed(mut text: String) -> String {
    let check = crc32fast::hash(text.as_bytes());
    writeln!(text, "check {check:08x}").expect("a String takes everything");
    text
}

/// Checks and removes the checksum.
fn checked(bytes: &[u8]) -> Result<&str, Flaw> {
    if bytes.len() as u64 > MAX_BYTES {
        return Err(Flaw::Long);
    }
    let text = std::str::from_utf8(bytes).map_err(|_| Flaw::Text)?;
    let (body, check) = text.split_at(text.rfind("check ").ok_or(Flaw::Checksum)?);
    let right = check == format!("check {:08x}\n", crc32fast::hash(body.as_bytes()));
    if right { Ok(body) } else { Err(Flaw::Checksum) }
}

fn render(vm: &str, claim: &Claim) -> String {
    let Claim { generation, host, host_name, shared_with, control } = claim;
    let mut text = format!("{MAGIC}\nvm {vm}\ngeneration {generation}\nhost {host:016x}\nhost-name {host_name}\n");
    if let Some(other) = shared_with {
        writeln!(text, "shared-with {other:016x}").expect("a String takes everything");
    }
    if let Some(control) = control {
        writeln!(text, "control {control}").expect("a String takes everything");
    }
    text
}

fn parse(vm: &str, body: &str) -> Result<Claim, Flaw> {
    let mut lines = body.lines();
    if lines.next() != Some(MAGIC) {
        return Err(Flaw::Version);
    }
    let mut line = |key: &'static str| {
        let rest = lines.next().and_then(|line| line.strip_prefix(key)?.strip_prefix(' '));
        rest.ok_or(Flaw::Line(key))
    };
    if line("vm")? != vm {
        return Err(Flaw::OtherVm);
    }
    let generation = line("generation")?.parse().map_err(|_| Flaw::Line("generation"))?;
    let host = u64::from_str_radix(line("host")?, 16).map_err(|_| Flaw::Line("host"))?;
    let host_name = line("host-name")?.to_string();
    let (mut shared_with, mut control) = (None, None);
    for line in lines {
        match line.split_once(' ') {
            Some(("shared-with", number)) => {
                let number = u64::from_str_radix(number, 16).map_err(|_| Flaw::Line("shared-with"))?;
                shared_with = Some(number);
            }
            Some(("control", address)) => control = Some(address.to_string()),
            _ => return Err(Flaw::Version),
        }
    }
    Ok(Claim { generation, host, host_name, shared_with, control })
}
