//! Writes files of this host as a tree.

use std::fs::{self, File, Metadata};
use std::io::Write;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use anyhow::{Context, ensure};
use lockstep_abi::exec::tree::{DEPTH_MAX, Head};

use super::stream::{self, Entry};

/// Writes the tree at `path`, whose first file is called `name`.
pub fn tree(path: &Path, name: Vec<u8>, follows: bool, keeps_owners: bool, to: &mut impl Write) -> anyhow::Result<()> {
    // Through its link, a guest would get any file of this host.
    let is_the_link = !follows && path.is_symlink();
    super::links::check(path.parent().filter(|_| is_the_link).unwrap_or(path))?;
    let found = if follows { fs::metadata(path) } else { fs::symlink_metadata(path) };
    let found = found.with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(is_copied(&found), "{} is a device or a socket", path.display());
    pack(path, name, &found, keeps_owners, 0, to)
}

fn is_copied(found: &Metadata) -> bool {
    found.is_file() || found.is_dir() || found.is_symlink() || found.file_type().is_fifo()
}

fn pack(
    path: &Path,
    name: Vec<u8>,
    found: &Metadata,
    keeps_owners: bool,
    depth: usize,
    to: &mut impl Write,
) -> anyhow::Result<()> {
    let cannot = || format!("cannot read {}", path.display());
    ensure!(depth <= DEPTH_MAX, "directories are nested more than {DEPTH_MAX} deep at {}", path.display());
    let (user, group) = if keeps_owners { (found.uid(), found.gid()) } else { (0, 0) };
    let modified_ns =
        (found.mtime().max(0) as u64).saturating_mul(1_000_000_000).saturating_add(found.mtime_nsec() as u64);
    let head = Head { mode: found.mode(), user, group, modified_ns, ..Head::default() };
    let target = found.is_symlink().then(|| fs::read_link(path)).transpose().with_context(cannot)?;
    Entry { head, name, target: target.unwrap_or_default().into_os_string().into_vec() }.write(to)?;
    if found.is_file() {
        File::open(path).and_then(|file| stream::write_contents(file, to)).with_context(cannot)?;
    } else if found.is_dir() {
        let files: Vec<_> = fs::read_dir(path).and_then(Iterator::collect).with_context(cannot)?;
        for file in files {
            let (path, name) = (file.path(), file.file_name().into_vec());
            match file.metadata().with_context(|| format!("cannot read {}", path.display()))? {
                found if is_copied(&found) => pack(&path, name, &found, keeps_owners, depth + 1, to)?,
                _ => stream::leave_out(path.as_os_str().as_bytes()),
            }
        }
        stream::write_end(to)?;
    }
    Ok(())
}
