//! Converts between trees and tar archives, for `-`.

use std::ffi::OsStr;
use std::io::{self, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use lockstep_abi::exec::tree::{self, DEPTH_MAX, HARD_LINK, Head};
use lockstep_image::extended::Extended;
use nix::sys::stat::SFlag;
use tar::{Archive, Builder, EntryType, Header};

use super::dropped::{Dropped, Property};
use super::stream::{self, Entry, Keeps};

const NANOSECONDS: u64 = 1_000_000_000;
/// How the keys of PAX begin for extended attributes, and for access control lists.
const ATTRIBUTE_KEY: &str = "SCHILY.xattr.";
const ACL_KEY: &str = "SCHILY.acl.";

/// The kinds of files that are copied.
const KINDS: [(EntryType, SFlag); 4] = [
    (EntryType::Regular, SFlag::S_IFREG),
    (EntryType::Directory, SFlag::S_IFDIR),
    (EntryType::Symlink, SFlag::S_IFLNK),
    (EntryType::Fifo, SFlag::S_IFIFO),
];

/// Writes a tree, whose first file is called `name`, as an archive.
pub fn from_tree(from: &mut impl Read, name: Vec<u8>, to: impl Write) -> anyhow::Result<()> {
    let first = Entry::read_first(from, name)?;
    let mut archive = Builder::new(to);
    append(from, Path::new("."), &first, 0, (&mut archive, &mut Dropped::default()))?;
    Ok(archive.into_inner()?.flush()?)
}

fn append(
    from: &mut impl Read,
    parent: &Path,
    entry: &Entry,
    depth: usize,
    (archive, dropped): (&mut Builder<impl Write>, &mut Dropped),
) -> anyhow::Result<()> {
    let path = parent.join(OsStr::from_bytes(&entry.name));
    let kind = KINDS.into_iter().find(|(_, kind)| *kind == entry.kind()).map(|(kind, _)| kind);
    let Some(kind) = kind.or(entry.is_hard_link().then_some(EntryType::Link)) else {
        stream::leave_out(path.as_os_str().as_bytes());
        return Ok(());
    };
    let (seconds, fraction) = (entry.head.modified_ns / NANOSECONDS, entry.head.modified_ns % NANOSECONDS);
    let time = format!("{seconds}.{fraction:09}");
    let mut records = Vec::from_iter((fraction > 0).then(|| ("mtime".to_owned(), time.as_bytes())));
    for (name, value) in &entry.extended {
        match str::from_utf8(name).ok().filter(|name| !name.contains(['=', '\0'])) {
            Some(name) => records.push((format!("{ATTRIBUTE_KEY}{name}"), value)),
            None => dropped.add(Property::Attribute, &path),
        }
    }
    archive.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), *value)))?;
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(entry.head.mode & 0o7777);
    header.set_uid(entry.head.user.into());
    header.set_gid(entry.head.group.into());
    header.set_mtime(seconds);
    header.set_size(0);
    match kind {
        EntryType::Symlink => archive.append_link(&mut header, &path, OsStr::from_bytes(&entry.target))?,
        EntryType::Link => {
            let top = path.ancestors().nth(depth).unwrap_or(parent);
            let target = top.strip_prefix(".").unwrap_or(top).join(OsStr::from_bytes(&entry.target));
            archive.append_link(&mut header, &path, target)?;
        }
        EntryType::Regular => {
            // An archive has a file's size before its contents, and the file may grow while the guest reads it.
            let mut contents = tempfile::spooled_tempfile(1 << 20);
            stream::read_contents(from, &mut contents)?;
            header.set_size(contents.stream_position()?);
            contents.rewind()?;
            archive.append_data(&mut header, &path, contents)?;
        }
        _ => archive.append_data(&mut header, &path, io::empty())?,
    }
    while entry.is_directory()
        && let Some(inner) = Entry::read_next(from, depth)?
    {
        append(from, &path, &inner, depth + 1, (&mut *archive, &mut *dropped))?;
    }
    Ok(())
}

/// Writes the files of an archive as the contents of a tree's first directory.
pub fn to_tree(archive: impl Read, keeps: Keeps, to: &mut impl Write) -> anyhow::Result<()> {
    const INVALID: &str = "standard input is no valid tar archive";
    let implied = |name: &[u8]| {
        let modified_ns = lockstep_machine::os::clock::wall_clock_ns();
        let head = Head { mode: SFlag::S_IFDIR.bits() | 0o755, is_implied: true, modified_ns, ..Head::default() };
        Entry { head, name: name.to_vec(), ..Entry::default() }
    };
    implied(b"").write(to)?;
    // The directories that the tree has entered.
    let (mut open, mut dropped) = (Vec::<Vec<u8>>::new(), Dropped::default());
    for file in Archive::new(archive).entries().context(INVALID)? {
        let mut file = file.context(INVALID)?;
        let path = file.path_bytes().into_owned();
        let shown = path.escape_ascii();
        let mut names = names_in(&path)?;
        let (extended, exact_ns) = read_records(&mut file, keeps, Path::new(OsStr::from_bytes(&path)), &mut dropped);
        let (header, Some(name)) = (file.header(), names.pop()) else { continue };
        let kind = match header.entry_type() {
            EntryType::Link if !keeps.extended => {
                bail!("{shown} in the archive is a hard link: make it with `tar --hard-dereference`")
            }
            EntryType::XGlobalHeader => continue,
            EntryType::Continuous | EntryType::GNUSparse => EntryType::Regular,
            kind => kind,
        };
        let flag = KINDS.into_iter().find(|(known, _)| *known == kind).map(|(_, flag)| flag);
        let Some(flag) = flag.or((kind == EntryType::Link).then_some(SFlag::S_IFREG)) else {
            stream::leave_out(&path);
            continue;
        };
        let shared = open.iter().zip(&names).take_while(|(open, name)| open == *name).count();
        open.drain(shared..).try_for_each(|_| stream::write_end(to))?;
        for name in &names[shared..] {
            implied(name).write(to)?;
            open.push(name.to_vec());
        }
        let target = file.link_name_bytes().unwrap_or_default().into_owned();
        if kind == EntryType::Link {
            let target = names_in(&target)?.join(&b'/');
            ensure!(!target.is_empty(), "the hard link {shown} has no target");
            Entry::plain(HARD_LINK, name.to_vec(), target).write(to)?;
            continue;
        }
        let id = |id: io::Result<u64>| if keeps.owners { id.ok().and_then(|id| id.try_into().ok()) } else { Some(0) };
        let head = Head {
            mode: flag.bits() | header.mode().context(INVALID)? & 0o7777,
            user: id(header.uid()).context(INVALID)?,
            group: id(header.gid()).context(INVALID)?,
            modified_ns: exact_ns.unwrap_or(header.mtime().context(INVALID)?.saturating_mul(NANOSECONDS)),
            ..Head::default()
        };
        Entry { head, name: name.to_vec(), target, extended }.write(to)?;
        match kind {
            EntryType::Regular => {
                stream::write_contents(Whole { left: file.size(), file: &mut file }, to).context(INVALID)?
            }
            EntryType::Directory => open.push(name.to_vec()),
            _ => {}
        }
    }
    (0..=open.len()).try_for_each(|_| stream::write_end(to))
}

/// The parts of a path, which must stay in the destination.
fn names_in(path: &[u8]) -> anyhow::Result<Vec<&[u8]>> {
    let names = Vec::from_iter(path.split(|&byte| byte == b'/').filter(|name| !matches!(*name, b"" | b".")));
    let is_valid = names.iter().all(|name| tree::is_name(name)) && names.len() <= DEPTH_MAX;
    ensure!(is_valid, "the archive has the path {}", path.escape_ascii());
    Ok(names)
}

/// The extended attributes and the exact time of modification in a file's PAX records.
fn read_records(
    file: &mut tar::Entry<impl Read>,
    keeps: Keeps,
    path: &Path,
    dropped: &mut Dropped,
) -> (Extended, Option<u64>) {
    let (mut extended, mut modified_ns) = (Extended::new(), None);
    let parse_ns =
        |text: &str| text.split_once('.').and_then(|(seconds, rest)| format!("{seconds}{rest:0<9.9}").parse().ok());
    for record in file.pax_extensions().ok().flatten().into_iter().flatten() {
        match record.as_ref().map(|record| (record.key_bytes(), record.value_bytes())) {
            Ok((b"mtime", time)) => modified_ns = str::from_utf8(time).ok().and_then(parse_ns),
            Ok((key, _)) if key.starts_with(ACL_KEY.as_bytes()) => dropped.add(Property::Acl, path),
            Ok((key, value)) => {
                extended.extend(key.strip_prefix(ATTRIBUTE_KEY.as_bytes()).map(|name| (name.into(), value.into())))
            }
            Err(_) => dropped.add(Property::Attribute, path),
        }
    }
    (keeps.attributes(extended, path, dropped), modified_ns)
}

/// A file of an archive. If the archive is cut short, that is an error and not the file's end.
struct Whole<R> {
    file: R,
    left: u64,
}

impl<R: Read> Read for Whole<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read(to)?;
        self.left = self.left.saturating_sub(length as u64);
        if length == 0 && self.left > 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(length) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::damage::{cases, damaged};

    /// An archive with each kind of file, and a long name.
    fn archive() -> Vec<u8> {
        let (mut archive, long) = (Builder::new(Vec::new()), "long/".repeat(30));
        for (kind, path, contents) in [
            (EntryType::Directory, "a", ""),
            (EntryType::Regular, "a/b/c", "text"),
            (EntryType::Symlink, "a/link", ""),
            (EntryType::XHeader, "pax", "14 path=other\n"),
            (EntryType::Fifo, "pipe", ""),
            (EntryType::Regular, &(long + "name"), ""),
        ] {
            let mut header = Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(contents.len() as u64);
            header.set_mode(0o755);
            header.set_uid(1);
            header.set_gid(2);
            if kind == EntryType::Symlink {
                header.set_link_name("b/c").unwrap();
            }
            archive.append_data(&mut header, path, contents.as_bytes()).unwrap();
        }
        archive.into_inner().unwrap()
    }

    /// Converts an archive. The tree must be whole, and have only names that stay in its destination.
    fn is_accepted(archive: &[u8]) -> bool {
        // A sparse file may have any size.
        let mut tree = io::Cursor::new(vec![0; 1 << 16].into_boxed_slice());
        if to_tree(archive, Keeps { owners: true, extended: true }, &mut tree).is_err() {
            return false;
        }
        let mut tree = &tree.get_ref()[..tree.position() as usize];
        let (first, mut depth) = (Entry::read_first(&mut tree, Vec::new()).unwrap(), 1);
        assert!(first.is_directory());
        while depth > 0 {
            match Entry::read_next(&mut tree, depth - 1).unwrap() {
                None => depth -= 1,
                Some(entry) if entry.is_directory() => depth += 1,
                Some(entry) if entry.kind() == SFlag::S_IFREG => stream::read_contents(&mut tree, io::sink()).unwrap(),
                Some(_) => {}
            }
        }
        assert!(tree.is_empty());
        true
    }

    #[test]
    fn an_archive_with_each_kind_of_file_is_accepted() {
        assert!(is_accepted(&archive()));
    }

    proptest! {
        #![proptest_config(cases(2000))]

        #[test]
        fn a_damaged_archive_is_refused_or_becomes_a_valid_tree(mut bytes in damaged(archive())) {
            // Otherwise the checksums would catch nearly all damage.
            for block in bytes.as_chunks_mut::<512>().0.iter_mut().filter(|block| block[257..].starts_with(b"ustar")) {
                let mut header = Header::from_byte_slice(block).clone();
                header.set_cksum();
                *block = *header.as_bytes();
            }
            is_accepted(&bytes);
        }
    }
}
