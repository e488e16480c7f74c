//! Creates the files of a guest's tree on this host.
//!
//! Nothing lands outside the destination: each file is created by one name in a directory that is open, and no symbolic
//! link is followed. The destination itself is never reached through a link of an earlier copy. The guest
//! gets no devices here, no programs that lend rights, and hard links only to files of the same copy.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use lockstep_abi::exec::tree::{self, Existing, Head, Place};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, openat, renameat};
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, fchmod, fstat, fstatat, mkdirat, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{UnlinkatFlags, fchownat, linkat, mkfifoat, symlinkat, unlinkat};
use rustix::fs::{XattrFlags, fsetxattr};

use super::dropped::{Dropped, Property};
use super::links;
use super::stream::{self, Entry};

/// Places a tree, whose first file is called `name`, at `destination`.
pub fn tree(from: &mut impl Read, name: Vec<u8>, destination: &Path, keeps_owners: bool) -> anyhow::Result<()> {
    let mut first = Entry::read_first(from, name)?;
    let cannot = || format!("cannot write {}", destination.display());
    let parent = |path: &'_ Path| path.parent().filter(|it| *it != Path::new("")).unwrap_or(Path::new(".")).to_owned();
    // A guest's link is replaced like any file that it has sent.
    let is_guests_link = links::is_guests(destination);
    links::check(&if is_guests_link { parent(destination) } else { destination.into() })?;
    let existing = match destination.metadata() {
        _ if is_guests_link => Existing::File,
        Ok(found) if found.is_dir() => Existing::Directory,
        Ok(found) if found.is_file() => Existing::File,
        Ok(_) => Existing::Special,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Existing::Nothing,
        Err(error) => return Err(error).with_context(cannot),
    };
    let place = tree::place(first.is_directory(), destination.as_os_str().as_bytes(), existing);
    let place = place.map_err(|why| anyhow!("{} {why}", destination.display()))?;
    if !is_copied(&first) {
        bail!("the source is a device or a socket");
    }
    // The user's own link at the destination is followed.
    let resolved = destination.canonicalize().ok().filter(|_| !is_guests_link).unwrap_or_else(|| destination.into());
    let path = &match place {
        Place::Inside => resolved,
        Place::At => {
            first.name = resolved.file_name().with_context(cannot)?.as_bytes().to_vec();
            parent(&resolved)
        }
    };
    let directory = openat(AT_FDCWD, path, OFlag::O_PATH | OFlag::O_DIRECTORY, Mode::empty()).with_context(cannot)?;
    let mut extraction =
        Extraction { from, keeps_owners, top: None, created: BTreeSet::new(), dropped: Dropped::default() };
    match first.name.is_empty() {
        true => extraction.fill(directory.as_fd(), path, 0),
        false => extraction.create(directory.as_fd(), path, &first, 0),
    }?;
    make_stable(path, &first).with_context(cannot)
}

/// For a copy in `directory`. One flush of the file system is faster than one for each file of a tree.
fn make_stable(directory: &Path, first: &Entry) -> io::Result<()> {
    let file = (first.kind() == SFlag::S_IFREG).then(|| File::open(directory.join(OsStr::from_bytes(&first.name))));
    match (File::open(directory), file) {
        (Ok(directory), Some(Ok(file))) => {
            file.sync_all()?;
            // Some file systems cannot flush a directory.
            directory.sync_all().or_else(|_| rustix::fs::syncfs(directory))?;
        }
        (Ok(directory), _) => rustix::fs::syncfs(directory)?,
        (Err(_), _) => rustix::fs::sync(),
    }
    Ok(())
}

fn is_copied(entry: &Entry) -> bool {
    entry.is_hard_link() || [SFlag::S_IFDIR, SFlag::S_IFREG, SFlag::S_IFLNK, SFlag::S_IFIFO].contains(&entry.kind())
}

fn permissions(head: Head) -> Mode {
    Mode::from_bits_truncate(head.mode & 0o1777)
}

struct Extraction<'a, R> {
    from: &'a mut R,
    keeps_owners: bool,
    /// The tree's first directory.
    top: Option<OwnedFd>,
    /// The devices and inodes of its regular files.
    created: BTreeSet<(u64, u64)>,
    dropped: Dropped,
}

impl<R: Read> Extraction<'_, R> {
    /// Creates the files of a directory. Its path is only for messages.
    fn fill(&mut self, directory: BorrowedFd<'_>, path: &Path, depth: usize) -> anyhow::Result<()> {
        if depth == 0 {
            self.top = Some(directory.try_clone_to_owned()?);
        }
        while let Some(entry) = Entry::read_next(self.from, depth)? {
            self.create(directory, path, &entry, depth + 1)?;
        }
        Ok(())
    }

    fn create(&mut self, parent: BorrowedFd<'_>, path: &Path, entry: &Entry, depth: usize) -> anyhow::Result<()> {
        let name = OsStr::from_bytes(&entry.name);
        let path = path.join(name);
        let cannot = || format!("cannot write {}", path.to_string_lossy().escape_debug());
        if !is_copied(entry) {
            stream::leave_out(path.as_os_str().as_bytes());
            return Ok(());
        }
        if entry.head.mode & 0o6000 != 0 {
            self.dropped.add(Property::SetId, &path);
        }
        if !entry.is_directory() {
            return self.replace(parent, name, entry, &path).with_context(cannot);
        }
        let made = mkdirat(parent, name, Mode::S_IRWXU)
            .or_else(|error| if error == Errno::EEXIST { Ok(()) } else { Err(error) });
        let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW;
        let directory = made.and_then(|()| openat(parent, name, flags, Mode::empty())).with_context(cannot)?;
        self.fill(directory.as_fd(), &path, depth)?;
        self.set_extended(Some(directory.as_fd()), entry, &path);
        let finished = self.set_owner_and_time(parent, name, entry);
        finished.and_then(|()| fchmod(&directory, permissions(entry.head))).with_context(cannot)
    }

    /// Creates a file that is no directory. One that has its name is replaced when the new one is complete, and is never
    /// written to: it may be a link to anywhere.
    fn replace(&mut self, parent: BorrowedFd<'_>, name: &OsStr, entry: &Entry, path: &Path) -> io::Result<()> {
        let temporary = format!(".lockstep-cp.{:016x}", getrandom::u64()?);
        let temporary = OsStr::new(&temporary);
        let mut create = || -> io::Result<()> {
            if entry.is_hard_link() {
                self.link(parent, temporary, entry, path)?;
                return Ok(renameat(parent, temporary, parent, name)?);
            }
            if entry.kind() != SFlag::S_IFREG {
                self.set_extended(None, entry, path);
            }
            match entry.kind() {
                SFlag::S_IFLNK => symlinkat(OsStr::from_bytes(&entry.target), parent, temporary)?,
                SFlag::S_IFIFO => mkfifoat(parent, temporary, permissions(entry.head))?,
                _ => {
                    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL;
                    let file = File::from(openat(parent, temporary, flags, Mode::S_IRUSR | Mode::S_IWUSR)?);
                    stream::read_contents(self.from, &file)?;
                    self.created.insert(fstat(&file).map(|found| (found.st_dev, found.st_ino))?);
                    self.set_extended(Some(file.as_fd()), entry, path);
                    fchmod(&file, permissions(entry.head))?;
                }
            }
            self.set_owner_and_time(parent, temporary, entry)?;
            if entry.kind() == SFlag::S_IFLNK
                && fstatat(parent, temporary, AtFlags::AT_SYMLINK_NOFOLLOW)?.st_mtime_nsec != i64::from(links::MARK_NS)
            {
                let name = name.as_bytes().escape_ascii();
                note!(
                    "left out the symbolic link {name}: this file system's times are too coarse to mark it as a guest's"
                );
                return Ok(unlinkat(parent, temporary, UnlinkatFlags::NoRemoveDir)?);
            }
            Ok(renameat(parent, temporary, parent, name)?)
        };
        // If the removal fails, the file was never created.
        create().inspect_err(|_| _ = unlinkat(parent, temporary, UnlinkatFlags::NoRemoveDir))
    }

    /// Makes a hard link, or a copy where the file system has none.
    fn link(&mut self, parent: BorrowedFd<'_>, name: &OsStr, entry: &Entry, path: &Path) -> io::Result<()> {
        let unknown = || io::Error::other("it is a hard link to a file that was not copied");
        let mut names = entry.target.split(|&byte| byte == b'/');
        let (target, mut directory) =
            (names.next_back().ok_or_else(unknown)?, self.top.as_ref().ok_or_else(unknown)?.try_clone()?);
        for step in names {
            directory =
                openat(&directory, step, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW, Mode::empty())?;
        }
        let found = fstatat(&directory, target, AtFlags::AT_SYMLINK_NOFOLLOW)?;
        if !self.created.contains(&(found.st_dev, found.st_ino)) {
            return Err(unknown());
        }
        match linkat(&directory, target, parent, name.as_bytes(), AtFlags::empty()) {
            Err(Errno::EPERM | Errno::EXDEV | Errno::EMLINK | Errno::EOPNOTSUPP) => {}
            linked => return Ok(linked?),
        }
        self.dropped.add(Property::HardLink, path);
        let mut from = File::from(openat(&directory, target, OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK, Mode::empty())?);
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL;
        let mut to = File::from(openat(parent, name, flags, Mode::from_bits_truncate(found.st_mode))?);
        io::copy(&mut from, &mut to)?;
        if self.keeps_owners {
            std::os::unix::fs::fchown(&to, Some(found.st_uid), Some(found.st_gid))?;
        }
        to.set_modified(from.metadata()?.modified()?)
    }

    /// Sets the extended attributes that mean nothing to this host's kernel. Only files and directories can have those.
    fn set_extended(&mut self, file: Option<BorrowedFd<'_>>, entry: &Entry, path: &Path) {
        for (name, value) in &entry.extended {
            let file = file.filter(|_| name.starts_with(b"user.") && lockstep_image::extended::is_kept(name));
            if file.is_none_or(|file| fsetxattr(file, &name[..], value, XattrFlags::empty()).is_err()) {
                self.dropped.add(Property::Attribute, path);
            }
        }
    }

    fn set_owner_and_time(&self, parent: BorrowedFd<'_>, name: &OsStr, entry: &Entry) -> nix::Result<()> {
        let head = entry.head;
        if self.keeps_owners {
            fchownat(parent, name, Some(head.user.into()), Some(head.group.into()), AtFlags::AT_SYMLINK_NOFOLLOW)?;
        }
        let modified = Duration::from_nanos(head.modified_ns);
        let modified = TimeSpec::from(if entry.kind() == SFlag::S_IFLNK { links::marked(modified) } else { modified });
        utimensat(parent, name, &TimeSpec::UTIME_OMIT, &modified, UtimensatFlags::NoFollowSymlink)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// A tree of a directory with these files: name, mode, and target or contents. A directory stays open.
    fn sent(files: &[(&str, u32, &str)]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for &(name, mode, text) in [("../top", 0o040755, "")].iter().chain(files) {
            let target = if matches!(mode, 0o120777 | tree::HARD_LINK) { text.into() } else { Vec::new() };
            Entry::plain(mode, name.into(), target).write(&mut bytes).unwrap();
            if mode & 0o170000 == 0o100000 {
                stream::write_contents(text.as_bytes(), &mut bytes).unwrap();
            }
        }
        (0..=files.len()).for_each(|_| stream::write_end(&mut bytes).unwrap());
        bytes
    }

    #[test]
    fn a_damaged_tree_does_no_harm() {
        let whole = sent(&[("a", 0o100644, "text"), ("b", 0o120777, "a"), ("c", 0o040755, ""), ("d", 0o010644, "")]);
        let directory = tempfile::tempdir().unwrap();
        for at in 0..whole.len() {
            let (mut changed, inside) = (whole.clone(), tempfile::tempdir_in(directory.path()).unwrap());
            changed[at] ^= 0x81;
            let _ = tree(&mut &changed[..], b"top".into(), inside.path(), false);
            let _ = super::super::archive::from_tree(&mut &changed[..], b"top".into(), io::sink());
            assert_eq!(directory.path().read_dir().unwrap().count(), 1);
            // Only root can remove what a read-only directory holds.
            let chmod = std::process::Command::new("chmod").args(["-R", "u+rwx"]).arg(inside.path()).status();
            assert!(chmod.unwrap().success());
        }
    }

    /// Copies one file or link, which is called `kept`.
    fn copy(mode: u32, text: &str, destination: &Path) -> anyhow::Result<()> {
        let (mut bytes, target) = (Vec::new(), if mode == 0o120777 { text.into() } else { Vec::new() });
        Entry::plain(mode, Vec::new(), target).write(&mut bytes).unwrap();
        stream::write_contents(text.as_bytes(), &mut bytes).unwrap();
        tree(&mut &bytes[..], b"kept".into(), destination, false)
    }

    #[test]
    fn only_the_users_own_links_are_followed() {
        let around = tempfile::tempdir().unwrap();
        let (at, link, file) = (|path: &str| around.path().join(path), 0o120777, 0o100644);
        let read = |path: &str| std::fs::read_to_string(at(path)).unwrap();
        std::fs::create_dir(at("outside")).and_then(|()| std::fs::write(at("outside/kept"), "kept")).unwrap();
        for target in ["outside/kept", "outside", "outside/new"] {
            copy(link, target, &at("report")).and_then(|()| copy(file, target, &at("report"))).unwrap();
            assert_eq!((read("report"), at("report").is_symlink()), (target.into(), false));
        }
        copy(link, "outside", &at("report")).unwrap();
        std::os::unix::fs::symlink("report", at("latest")).unwrap();
        for path in ["report/", "report/.", "report/kept", "report/../outside", "latest", "latest/kept"] {
            let refused = copy(file, "changed", &at(path)).unwrap_err().to_string();
            assert!(refused.contains("copied out of a VM"), "{path}: {refused}");
        }
        assert!(tree(&mut &sent(&[("kept", file, "changed")])[..], Vec::new(), &at("report"), false).is_err());
        for source in ["report/kept", "report/."] {
            assert!(
                super::super::pack::tree(&at(source), Vec::new(), false, Default::default(), &mut io::sink()).is_err()
            );
        }
        std::fs::hard_link(at("outside/kept"), at("hard")).unwrap();
        copy(file, "changed", &at("hard")).unwrap();
        assert_eq!((read("outside/kept"), at("outside").read_dir().unwrap().count()), ("kept".into(), 1));

        for (own, target) in [("directory", "outside"), ("file", "outside/kept")] {
            std::os::unix::fs::symlink(target, at(own)).unwrap();
            copy(file, own, &at(own)).unwrap();
            assert_eq!(read("outside/kept"), own);
        }
    }

    #[test]
    fn nothing_that_a_guest_sends_lands_outside_the_destination() {
        let around = tempfile::tempdir().unwrap();
        let (outside, file) = (around.path().join("outside"), 0o100644);
        std::fs::write(&outside, "kept").unwrap();
        let (outside_text, around_text) = (outside.to_str().unwrap(), around.path().to_str().unwrap());
        let deep = [("d", 0o040755, ""); 300];
        let trees: [(&[_], bool); 10] = [
            (&[("twin", tree::HARD_LINK, "../outside")], false),
            (&[("link", 0o120777, around_text), ("twin", tree::HARD_LINK, "link/outside")], false),
            (&[("own", file, "text"), ("twin", tree::HARD_LINK, "own")], true),
            (&[("../outside", file, "changed")], false),
            (&[(outside_text, file, "changed")], false),
            (&[("..", 0o040755, ""), ("outside", file, "changed")], false),
            (&[("link", 0o120777, around_text), ("link", 0o040755, ""), ("outside", file, "changed")], false),
            (&deep, false),
            (&[("link", 0o120777, outside_text), ("link", file, "changed")], true),
            (&[("disk", 0o060666, ""), ("shell", 0o106755, "")], true),
        ];
        for (files, succeeds) in trees {
            let inside = tempfile::tempdir_in(around.path()).unwrap();
            let result = tree(&mut &sent(files)[..], Vec::new(), inside.path(), false);
            assert_eq!(result.is_ok(), succeeds, "{files:?}: {result:?}");
            assert_eq!(
                (std::fs::read(&outside).unwrap(), around.path().read_dir().unwrap().count()),
                (b"kept".into(), 2)
            );
            for made in inside.path().read_dir().unwrap().map(|file| file.unwrap().metadata().unwrap()) {
                assert!(
                    made.permissions().mode() & 0o6000 == 0 && (made.is_file() || made.is_dir() || made.is_symlink())
                );
            }
        }
    }
}
