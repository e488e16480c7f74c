//! The guest's files for gdb, which reads programs, libraries and their debug information over its connection. No file of
//! the guest is ever written to this host, and no file of this host can be named.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use goblin::elf::Elf;
use lockstep_abi::inquiry::area;
use lockstep_image::erofs;
use lockstep_image::tree::{Data, Kind, NodeId, Tree};
use lockstep_machine::machine::root_image::{self, RootImage};
use lockstep_machine::machine::run::debug::Area;
use lockstep_machine::machine::safepoint::PAGE;
use lockstep_machine::machine::snapshot::RootImageId;

use super::session::Session;

/// The list of areas, under the number that gdb is given for every process.
const MAPS: [&[u8]; 2] = [b"/proc/1/maps", b"/proc/1/task/1/maps"];
/// The largest file that is copied out of the guest's memory, in bytes.
const MAX_COPIED_BYTES: u64 = 1 << 30;
/// The most areas that are looked at, and the most open files.
const MAX_AREAS: usize = 1 << 16;
const MAX_OPEN: usize = 4096;

enum Contents {
    InImage(Arc<RootImage>, Range<usize>),
    Copied(Vec<u8>),
}

/// A root image, and the places of its files.
struct Image {
    mapping: Arc<RootImage>,
    tree: Tree,
}

impl Image {
    fn open(id: RootImageId) -> anyhow::Result<Self> {
        let mapping = root_image::find(id)?;
        // The bytes of the files are read from the mapping.
        let tree = erofs::read(mapping.contents(), &Arc::new(File::open("/dev/null")?.into()))?;
        Ok(Image { mapping, tree })
    }

    fn resolve(&self, path: &[u8]) -> Option<NodeId> {
        self.tree.resolve(Path::new(OsStr::from_bytes(path)))
    }

    fn place_of(&self, path: &[u8]) -> Option<Range<usize>> {
        match &self.tree.node(self.resolve(path)?).kind {
            Kind::File(Data::Part { offset, length, .. }) => Some(*offset as usize..(offset + length) as usize),
            _ => None,
        }
    }
}

/// The files of the guest's images, and those that gdb has open.
pub struct Files {
    /// The attached ones, and then that of the boot.
    images: Vec<Image>,
    open: Vec<Option<Contents>>,
    /// The areas of the process, until the guest runs again.
    areas: Option<Vec<Area>>,
}

impl Files {
    /// The files of the session's guest.
    pub fn of(session: &mut Session) -> anyhow::Result<Self> {
        let image = Image::open(session.machine().boot().root.context("the guest has no root image")?)?;
        Ok(Files { images: vec![image], open: Vec::new(), areas: None })
    }

    fn follow_attachments(&mut self, session: &mut Session) -> anyhow::Result<()> {
        let mut known = std::mem::take(&mut self.images);
        let machine = session.machine();
        for id in machine.attached_images().chain(machine.boot().root) {
            let index = known.iter().position(|image| image.mapping.id() == id);
            self.images.push(index.map_or_else(|| Image::open(id), |index| Ok(known.swap_remove(index)))?);
        }
        Ok(())
    }

    /// The guest has run.
    pub fn forget_areas(&mut self) {
        self.areas = None;
    }

    /// Opens a file, and returns its descriptor. `None`: there is no such file.
    pub fn open(&mut self, session: &mut Session, path: &[u8]) -> anyhow::Result<Option<u32>> {
        self.follow_attachments(session)?;
        let areas = match &mut self.areas {
            Some(areas) => areas,
            none => none.insert(areas_of(session)?),
        };
        let is_same = |area: &&Area| {
            let is_it = |image: &Image| image.resolve(path).is_some_and(|node| image.resolve(&area.name) == Some(node));
            area.name == path || self.images.iter().any(is_it)
        };
        let new = areas.iter().filter(|area| area.flags & area::NEW_FILE != 0).find(is_same);
        let contents = match new {
            _ if MAPS.contains(&path) => Some(Contents::Copied(maps(areas))),
            Some(area) => copy(session, area)?.map(Contents::Copied),
            None => in_images(&self.images, session, path, areas.iter().find(is_same))?,
        };
        let descriptor = self.open.iter().position(Option::is_none).unwrap_or(self.open.len());
        if contents.is_none() || descriptor == MAX_OPEN {
            return Ok(None);
        }
        self.open.resize_with(self.open.len().max(descriptor + 1), || None);
        self.open[descriptor] = contents;
        Ok(Some(descriptor as u32))
    }

    /// For a statically linked program, the address of the word in which it names the function that reports libraries.
    /// If gdb finds that word set, it takes the whole program for the dynamic linker, and reverse steps skip it.
    pub fn linker_hook(&mut self, session: &mut Session, program: &[u8]) -> anyhow::Result<Option<u64>> {
        /// The offset of `r_brk` in `_r_debug`.
        const HOOK: u64 = 16;
        let Some(descriptor) = self.open(session, program)? else { return Ok(None) };
        let elf =
            self.bytes(descriptor).and_then(|bytes| Elf::parse(bytes).ok()).filter(|elf| elf.interpreter.is_none());
        let from_entry = elf.and_then(|elf| {
            let symbol = elf.syms.iter().find(|symbol| elf.strtab.get_at(symbol.st_name) == Some("_r_debug"))?;
            Some(symbol.st_value.wrapping_sub(elf.entry).wrapping_add(HOOK))
        });
        self.close(descriptor);
        Ok(session.entry().zip(from_entry).map(|(entry, distance)| entry.wrapping_add(distance)))
    }

    /// The bytes of an open file.
    pub fn bytes(&self, descriptor: u32) -> Option<&[u8]> {
        match self.open.get(descriptor as usize)?.as_ref()? {
            Contents::InImage(image, range) => image.contents().get(range.clone()),
            Contents::Copied(bytes) => Some(bytes),
        }
    }

    /// Closes a file. False: it is not open.
    pub fn close(&mut self, descriptor: u32) -> bool {
        self.open.get_mut(descriptor as usize).and_then(Option::take).is_some()
    }
}

/// The file at `path`. If several images have one, it is that whose length and first page the program has `mapped`.
fn in_images(
    images: &[Image],
    session: &mut Session,
    path: &[u8],
    mapped: Option<&Area>,
) -> anyhow::Result<Option<Contents>> {
    let mut found = Vec::from_iter(images.iter().filter_map(|image| Some((&image.mapping, image.place_of(path)?))));
    if let Some(area) = mapped.filter(|_| found.len() > 1) {
        let mut head = vec![0; area.file_bytes.min(PAGE) as usize];
        let is_read = session.read_file(area, 0, &mut head)?;
        found.sort_by_key(|(image, place)| {
            let has_head = image.contents().get(place.clone()).is_some_and(|bytes| is_read && bytes.starts_with(&head));
            (place.len() as u64 != area.file_bytes, !has_head)
        });
    }
    Ok(found.into_iter().next().map(|(image, place)| Contents::InImage(image.clone(), place)))
}

/// The areas that the program knows of.
fn areas_of(session: &mut Session) -> anyhow::Result<Vec<Area>> {
    let mut areas: Vec<Area> = Vec::new();
    while areas.len() < MAX_AREAS
        && let Some(area) = session.area_after(areas.last().map_or(0, |last| last.range.end))?
    {
        areas.push(area);
    }
    areas.retain(|area| area.flags & area::STUBS == 0);
    Ok(areas)
}

/// The areas in the format of `/proc/PID/maps`.
fn maps(areas: &[Area]) -> Vec<u8> {
    let mut text = Vec::new();
    for Area { range, flags, offset, name, .. } in areas {
        let letters = [(area::READ, "r-"), (area::WRITE, "w-"), (area::EXECUTE, "x-"), (area::SHARED, "sp")];
        let rights: String =
            letters.iter().filter_map(|(flag, it)| it.chars().nth(usize::from(flags & flag == 0))).collect();
        let _ = write!(text, "{:08x}-{:08x} {rights} {offset:08x} 00:00 0 ", range.start, range.end);
        text.extend(name.iter().map(|byte| if byte.is_ascii_control() { b'?' } else { *byte }).chain([b'\n']));
    }
    text
}

/// Copies a mapped file that the guest has written, or that lies on a volume, out of the guest's memory.
fn copy(session: &mut Session, area: &Area) -> anyhow::Result<Option<Vec<u8>>> {
    if area.file_bytes > MAX_COPIED_BYTES {
        return Ok(None);
    }
    let mut bytes = vec![0; area.file_bytes as usize];
    for (page, part) in (0..).zip(bytes.chunks_mut(PAGE as usize)) {
        if !session.read_file(area, page, part)? {
            crate::note!(
                "a recording has no volumes, and the guest has not all of {} in memory",
                area.name.escape_ascii()
            );
            return Ok(None);
        }
    }
    Ok(Some(bytes))
}
