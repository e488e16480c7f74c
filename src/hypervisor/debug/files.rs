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
use lockstep_image::tree::{Data, Kind, Tree};
use lockstep_machine::machine::root_image::{self, RootImage};
use lockstep_machine::machine::run::debug::Area;
use lockstep_machine::machine::safepoint::PAGE;

use super::session::Session;

/// The list of areas, under the number that gdb is given for every process.
const MAPS: [&[u8]; 2] = [b"/proc/1/maps", b"/proc/1/task/1/maps"];
/// The largest file that is copied out of the guest's memory, in bytes.
const MAX_COPIED_BYTES: u64 = 1 << 30;
/// The most areas that are looked at, and the most open files.
const MAX_AREAS: usize = 1 << 16;
const MAX_OPEN: usize = 4096;

enum Contents {
    InImage(Range<usize>),
    Copied(Vec<u8>),
}

/// The files of a root image, and those that gdb has open.
pub struct Files {
    image: Arc<RootImage>,
    tree: Tree,
    open: Vec<Option<Contents>>,
    /// The areas of the process, until the guest runs again.
    areas: Option<Vec<Area>>,
}

impl Files {
    /// The files of the session's guest.
    pub fn of(session: &mut Session) -> anyhow::Result<Self> {
        let image = root_image::find(session.machine().boot().root.context("the guest has no root image")?)?;
        // Only the places of the files are needed: their bytes are read from the mapping.
        let tree = erofs::read(image.contents(), &Arc::new(File::open("/dev/null")?))?;
        Ok(Files { image, tree, open: Vec::new(), areas: None })
    }

    /// The guest has run.
    pub fn forget_areas(&mut self) {
        self.areas = None;
    }

    /// Opens a file, and returns its descriptor. `None`: there is no such file.
    pub fn open(&mut self, session: &mut Session, path: &[u8]) -> anyhow::Result<Option<u32>> {
        let areas = match &mut self.areas {
            Some(areas) => areas,
            none => none.insert(areas_of(session)?),
        };
        let resolve = |path: &[u8]| self.tree.resolve(Path::new(OsStr::from_bytes(path)));
        let node = resolve(path);
        let is_same = |area: &&Area| area.name == path || node.is_some() && resolve(&area.name) == node;
        let new = areas.iter().filter(|area| area.flags & area::NEW_FILE != 0).find(is_same);
        let contents = match (new, node.map(|node| &self.tree.node(node).kind)) {
            _ if MAPS.contains(&path) => Some(Contents::Copied(maps(areas))),
            (Some(area), _) => copy(session, area)?.map(Contents::Copied),
            (None, Some(Kind::File(Data::Part { offset, length, .. }))) => {
                Some(Contents::InImage(*offset as usize..(offset + length) as usize))
            }
            (None, _) => None,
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
            Contents::InImage(range) => self.image.contents().get(range.clone()),
            Contents::Copied(bytes) => Some(bytes),
        }
    }

    /// Closes a file. False: it is not open.
    pub fn close(&mut self, descriptor: u32) -> bool {
        self.open.get_mut(descriptor as usize).and_then(Option::take).is_some()
    }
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
