//! Lists a file system as lines of JSON, and builds it again from those and the files' contents. `restic dump` alone would
//! lose hard links, special files and nanoseconds, and `restic restore` needs root.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::fs::FileExt;

use anyhow::{Context, ensure};
use lockstep_ext4::{self as ext4, Device, FileSystem, FileType, ROOT};
use lockstep_image::archive::for_each_file;
use serde::{Deserialize, Serialize};

use crate::builder::{Builder, MADE_AT, UUID_AT};
use crate::bytes::Bytes;
use crate::image::Image;
use crate::node::{Entries, Kind, Node, damaged_directory, resolve};

/// restic opens files by their whole paths, which Linux limits to 4096 bytes.
const MAX_PATH_BYTES: usize = 3500;
const BOOT_BLOCK_BYTES: usize = 1024;

/// The first line. By these, Compose knows from which directory a volume was copied.
#[derive(Serialize, Deserialize)]
struct Head {
    boot_block: Bytes,
    uuid: [u8; 16],
    made_s: u32,
}

/// Each further line. A directory comes before its files.
#[derive(Serialize, Deserialize)]
struct Line {
    /// Empty for the root. The others begin with `/`.
    path: Bytes,
    kind: Kind,
    permissions: u16,
    uid: u32,
    gid: u32,
    modified_ns: i64,
    /// A number that is the same for all names of a file that has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    inode: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    attributes: Vec<(Bytes, Bytes)>,
}

impl Line {
    fn new(path: Vec<u8>, node: Node) -> Self {
        let Node { kind, link, permissions, uid, gid, modified_ns, extended, .. } = node;
        let attributes = extended.into_iter().map(|(name, value)| (Bytes(name), Bytes(value))).collect();
        Line { path: Bytes(path), kind, permissions, uid, gid, modified_ns, inode: link, attributes }
    }

    /// The path of the file's directory, and the file. The root has no name.
    fn into_node(self) -> (Vec<u8>, Node) {
        let Line { path: Bytes(mut path), kind, permissions, uid, gid, modified_ns, inode, attributes } = self;
        let name = path.split_off(path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1));
        let extended = attributes.into_iter().map(|(Bytes(name), Bytes(value))| (name, value)).collect();
        (path, Node { name, kind, link: inode, permissions, uid, gid, accessed_ns: modified_ns, modified_ns, extended })
    }
}

fn write_line(to: &mut impl Write, line: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *to, line)?;
    to.write_all(b"\n")
}

/// Writes the list. It fails with an [`ext4::Error`] for a file system that restic could not walk.
pub fn list(system: &mut FileSystem<impl Device>, to: &File) -> anyhow::Result<()> {
    let (mut to, mut start) = (BufWriter::new(to), [0; 4096]);
    system.device().read(0, &mut start)?;
    let head = Head {
        boot_block: Bytes(start[..BOOT_BLOCK_BYTES].to_vec()),
        uuid: start[UUID_AT..][..16].try_into()?,
        made_s: u32::from_le_bytes(start[MADE_AT..][..4].try_into()?),
    };
    write_line(&mut to, &head)?;
    write_line(&mut to, &Line::new(Vec::new(), Node::read(system, ROOT, Vec::new())?))?;
    let (mut pending, mut visited) = (vec![(Entries::of(ROOT), Vec::new())], BTreeSet::from([ROOT]));
    while let Some((entries, above)) = pending.last_mut() {
        let Some(entry) = entries.next(system)? else {
            pending.pop();
            continue;
        };
        let path = [&above[..], b"/", &entry.name[..]].concat();
        ensure!(path.len() <= MAX_PATH_BYTES, ext4::Error::NameTooLong);
        let node = Node::read(system, entry.inode, entry.name)?;
        if let Kind::Directory = node.kind {
            ensure!(visited.insert(entry.inode), damaged_directory(entries.directory));
            pending.push((Entries::of(entry.inode), path.clone()));
        }
        write_line(&mut to, &Line::new(path, node))?;
    }
    Ok(to.flush()?)
}

fn read_list(mut list: &File) -> anyhow::Result<(Head, impl Iterator<Item = serde_json::Result<Line>>)> {
    list.rewind()?;
    let mut reader = serde_json::Deserializer::from_reader(BufReader::new(list));
    Ok((Head::deserialize(&mut reader)?, reader.into_iter::<Line>()))
}

/// Makes the file system of a `list` in an empty `image`. The tar archive has the files below the absolute path `root`.
pub fn build(list: &File, archive: &mut dyn Read, root: &str, image: &File) -> anyhow::Result<()> {
    let (head, _) = read_list(list)?;
    Image::with(image, |device| {
        let mut builder = Builder::format(device, &head.uuid, i64::from(head.made_s) * 1_000_000_000)?;
        builder.system.set_time(lockstep_machine::os::clock::wall_clock_ns() as i64);
        let (expected, mut filled) = (create_all(&mut builder, list)?, 0);
        for_each_file(archive, |path, size, contents| {
            let differs = || format!("{} differs from the backup's list", String::from_utf8_lossy(path));
            let inode = resolve(&mut builder.system, path.strip_prefix(&root.as_bytes()[1..]).with_context(differs)?);
            let inode = inode.with_context(differs)?;
            let listed = builder.system.attributes(inode)?;
            // restic dumps some special files as empty regular ones.
            if listed.file_type != FileType::Regular {
                return Ok(());
            }
            ensure!(listed.size == size, "{}", differs());
            filled += 1;
            builder.write(inode, contents, &drop)
        })?;
        ensure!(filled == expected, "the backup has {filled} of its {expected} files");
        for line in read_list(list)?.1 {
            let (above, node) = line?.into_node();
            let inode = resolve(&mut builder.system, &[&above[..], &node.name].concat())?;
            builder.set_attributes(inode, &node)?;
        }
        builder.finish()
    })?;
    Ok(image.write_all_at(head.boot_block.0.get(..BOOT_BLOCK_BYTES).context("the list is damaged")?, 0)?)
}

/// Creates all names, and counts those of regular files.
fn create_all(builder: &mut Builder<impl Device>, list: &File) -> anyhow::Result<u64> {
    let mut files = 0;
    for line in read_list(list)?.1 {
        let (above, node) = line?.into_node();
        if above.is_empty() {
            continue;
        }
        let directory = resolve(&mut builder.system, &above)?;
        if !builder.link(node.link, directory, &node.name)? {
            let inode = builder.create(directory, &node)?;
            if let Kind::File { size, .. } = node.kind {
                builder.system.truncate(inode, size)?;
            }
        }
        files += u64::from(matches!(node.kind, Kind::File { .. }));
    }
    Ok(files)
}
