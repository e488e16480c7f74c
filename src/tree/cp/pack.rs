//! Writes files of this host as a tree.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::Write;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use lockstep_abi::exec::tree::{DEPTH_MAX, HARD_LINK, Head};
use lockstep_image::extended;

use super::dropped::{Dropped, Property};
use super::stream::{self, Entry, Keeps};

/// Writes the tree at `path`, whose first file is called `name`.
pub fn tree(path: &Path, name: Vec<u8>, follows: bool, keeps: Keeps, to: &mut impl Write) -> anyhow::Result<()> {
    // Through its link, a guest would get any file of this host.
    let is_the_link = !follows && path.is_symlink();
    super::links::check(path.parent().filter(|_| is_the_link).unwrap_or(path))?;
    let found = if follows { fs::metadata(path) } else { fs::symlink_metadata(path) };
    let found = found.with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(is_copied(&found), "{} is a device or a socket", path.display());
    let top = &if follows { path.canonicalize()? } else { path.into() };
    Packing { top, keeps, to, linked: BTreeMap::new(), dropped: Dropped::default() }.pack(top, name, &found, 0)
}

fn is_copied(found: &Metadata) -> bool {
    found.is_file() || found.is_dir() || found.is_symlink() || found.file_type().is_fifo()
}

struct Packing<'a, W> {
    top: &'a Path,
    keeps: Keeps,
    to: &'a mut W,
    /// The first path of each file with several names, by its device and inode.
    linked: BTreeMap<(u64, u64), PathBuf>,
    dropped: Dropped,
}

impl<W: Write> Packing<'_, W> {
    fn pack(&mut self, path: &Path, name: Vec<u8>, found: &Metadata, depth: usize) -> anyhow::Result<()> {
        let cannot = || format!("cannot read {}", path.display());
        ensure!(depth <= DEPTH_MAX, "directories are nested more than {DEPTH_MAX} deep at {}", path.display());
        if found.is_file() && found.nlink() > 1 {
            match self.linked.entry((found.dev(), found.ino())).or_insert_with(|| path.into()) {
                first if first == path => {}
                first if self.keeps.extended => {
                    let target = first.strip_prefix(self.top)?.as_os_str().as_bytes().into();
                    return Entry::plain(HARD_LINK, name, target).write(self.to);
                }
                _ => self.dropped.add(Property::HardLink, path),
            }
        }
        if extended::has_acl(path) {
            self.dropped.add(Property::Acl, path);
        }
        let extended = self.keeps.attributes(extended::of_host(path).with_context(cannot)?, path, &mut self.dropped);
        let (user, group) = if self.keeps.owners { (found.uid(), found.gid()) } else { (0, 0) };
        let modified_ns =
            (found.mtime().max(0) as u64).saturating_mul(1_000_000_000).saturating_add(found.mtime_nsec() as u64);
        let head = Head { mode: found.mode(), user, group, modified_ns, ..Head::default() };
        let target = found.is_symlink().then(|| fs::read_link(path)).transpose().with_context(cannot)?;
        Entry { head, name, target: target.unwrap_or_default().into_os_string().into_vec(), extended }
            .write(self.to)?;
        if found.is_file() {
            File::open(path).and_then(|file| stream::write_contents(file, self.to)).with_context(cannot)?;
        } else if found.is_dir() {
            let files: Vec<_> = fs::read_dir(path).and_then(Iterator::collect).with_context(cannot)?;
            for file in files {
                let (path, name) = (file.path(), file.file_name().into_vec());
                match file.metadata().with_context(|| format!("cannot read {}", path.display()))? {
                    found if is_copied(&found) => self.pack(&path, name, &found, depth + 1)?,
                    _ => stream::leave_out(path.as_os_str().as_bytes()),
                }
            }
            stream::write_end(self.to)?;
        }
        Ok(())
    }
}
