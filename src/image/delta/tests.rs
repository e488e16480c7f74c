use std::fs;
use std::io::Read;
use std::path::PathBuf;

use tempfile::TempDir;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::*;
use crate::blocks::{Assembly, Hashes, Selected};
use crate::file::Part;
use crate::roots::{RootId, Roots};

/// Enough for two bases.
const BLOCKS: u64 = 3 * LEAST_LENT_BYTES / BLOCK;

/// The blocks with these numbers, which all differ.
fn blocks(numbers: impl IntoIterator<Item = u64>) -> Vec<u8> {
    Vec::from_iter(numbers.into_iter().map(|number| (number + 1).to_le_bytes().repeat(BLOCK as usize / 8))).concat()
}

/// The first version, with new blocks at these places.
fn version(number: u64, places: &[u64]) -> Vec<u8> {
    blocks((0..BLOCKS).map(|at| if places.contains(&at) { number * BLOCKS + at } else { at }))
}

struct Host {
    roots: Roots,
    directory: TempDir,
}

impl Host {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Host { roots: Roots::at(directory.path().join("images")), directory }
    }

    fn copy_of(&self, image: &[u8]) -> PathBuf {
        let path = self.directory.path().join("copy");
        fs::write(&path, image).unwrap();
        path
    }

    /// Takes an image as an agent does.
    fn receive(&self, image: &[u8]) -> RootId {
        let id = RootId { bytes: image.len() as u64, digest: xxh3_128(image) };
        let source = DeltaFile::open(&self.copy_of(image)).unwrap();
        let assembly = Assembly::plan(self.roots.clone(), id, Hashes::of(&source, id.bytes).unwrap());
        let file = self.roots.begin().unwrap();
        let [mut from, mut to] =
            [source, file.reopen().unwrap().into()].map(|file| Selected::new(file, id.bytes, assembly.missing()));
        io::copy(&mut from, &mut to).unwrap();
        assert!(assembly.finish(file).unwrap());
        assert!(self.read(id) == image);
        id
    }

    fn read(&self, id: RootId) -> Vec<u8> {
        let (file, mut bytes) = (self.roots.open(id).unwrap(), Vec::new());
        Part::new(&file, 0, id.bytes + 1).read_to_end(&mut bytes).unwrap();
        bytes
    }

    /// The blocks that an image's own file takes.
    fn own_blocks(&self, id: RootId) -> u64 {
        links::allocated(&self.roots.path(id).metadata().unwrap()) / BLOCK
    }

    fn delete(&self, id: RootId) {
        fs::remove_file(self.roots.path(id)).unwrap();
        self.roots.delete_remains();
    }

    fn links(&self) -> Vec<PathBuf> {
        let entries = |path: PathBuf| path.read_dir().unwrap().map(|entry| entry.unwrap().path());
        entries(self.roots.directory().join(".bases")).flat_map(entries).collect()
    }
}

fn flip(path: &Path, at: u64) {
    let (file, mut byte) = (File::options().read(true).write(true).open(path).unwrap(), [0]);
    file.read_exact_at(&mut byte, at).and_then(|()| file.write_all_at(&[!byte[0]], at)).unwrap();
}

#[test]
fn a_version_stores_only_its_new_blocks_and_outlives_the_others() {
    let host = Host::new();
    let images = [version(0, &[]), version(1, &[0, 77]), blocks([7 * BLOCKS].into_iter().chain(0..BLOCKS))];
    let [first, second, shifted] = images.each_ref().map(|image| host.receive(image));
    assert!(host.own_blocks(second) < 10 && host.own_blocks(shifted) < 10);
    let paths = [first, second, shifted].map(|id| host.roots.path(id));
    assert_eq!(links::freed_by(&paths[..1]), 0);
    assert!(links::freed_by(&paths[..2]) < 10 * BLOCK && links::freed_by(&paths) > first.bytes);

    [first, second].into_iter().for_each(|id| host.delete(id));
    assert!(host.read(shifted) == images[2] && host.roots.is_intact(shifted));
    assert_eq!(host.links().len(), 1);
    assert!(links::share(&paths[2]) >= first.bytes, "it alone keeps the base");
    host.delete(shifted);
    assert_eq!(host.links(), [] as [PathBuf; 0]);
}

#[test]
fn a_delta_lends_its_own_blocks_too_but_keeps_no_base_that_it_hardly_uses() {
    let (host, third) = (Host::new(), BLOCKS / 3);
    host.receive(&version(0, &[]));
    let changed = |end: u64, first: u64| blocks([first].into_iter().chain(BLOCKS + 1..BLOCKS + end).chain(end..BLOCKS));
    assert!(host.own_blocks(host.receive(&changed(third + 1, 0))) < third + 10);
    let of_two = host.receive(&changed(third + 1, 9 * BLOCKS));
    assert!(host.own_blocks(of_two) < 10);
    assert_eq!(host.roots.open(of_two).unwrap().bases.len(), 2);
    let mostly_new = blocks((5 * BLOCKS..5 * BLOCKS + 2 * third).chain(2 * third..BLOCKS));
    assert!(host.roots.open(host.receive(&mostly_new)).unwrap().is_whole());
}

#[test]
fn scattered_changes_stay_within_the_limit_of_extents() {
    let host = Host::new();
    host.receive(&version(0, &[]));
    let places = Vec::from_iter((0..600_u64).map(|seed| xxh3_64(&seed.to_le_bytes()) % (BLOCKS / 4)));
    let id = host.receive(&version(1, &places));
    assert_eq!(host.roots.open(id).unwrap().extents.len(), trailer::MOST_EXTENTS);
}

#[test]
fn each_kind_of_damage_is_found_and_repaired() {
    let (host, image) = (Host::new(), version(1, &[5]));
    let (base, id) = (host.receive(&version(0, &[])), host.receive(&image));
    let (path, copy) = (host.roots.path(id), host.copy_of(&image));
    let is_repaired = || {
        assert!(!host.roots.is_intact(id));
        host.roots.repair(id, &copy).unwrap();
        host.roots.is_intact(id) && host.roots.is_intact(base)
    };
    flip(&path, 5 * BLOCK);
    assert!(is_repaired());
    flip(&host.roots.path(base), 9 * BLOCK);
    assert!(is_repaired() && host.own_blocks(id) < 10, "the base is mended for all its users");
    File::options().write(true).open(host.roots.path(base)).unwrap().set_len(99 * BLOCK).unwrap();
    assert!(is_repaired());
    for at in id.bytes..path.metadata().unwrap().len() {
        flip(&path, at);
        assert!(!DeltaFile::open(&path).is_ok_and(|file| file.length().unwrap() == id.bytes), "{at}");
        flip(&path, at);
    }
    let elsewhere = host.directory.path().join("elsewhere.img");
    fs::copy(&path, &elsewhere).unwrap();
    assert!(DeltaFile::open(&elsewhere).unwrap_err().to_string().contains("lacks a base"));
    fs::remove_file(&host.links()[0]).unwrap();
    assert!(is_repaired() && host.roots.open(id).unwrap().is_whole());
}

#[test]
fn a_base_that_cannot_be_linked_is_copied_and_an_unnamed_delta_keeps_its_links() {
    let (host, image) = (Host::new(), version(0, &[]));
    let id = host.receive(&image);
    let base = host.roots.open(id).unwrap();
    let seal = || {
        let mut draft = Draft::new(host.roots.begin().unwrap()).unwrap();
        draft.append(&base, BLOCK..id.bytes).and_then(|()| draft.seal_here()).unwrap()
    };
    let unnamed = seal();
    host.delete(id);
    assert_eq!(host.links().len(), 1);
    drop(unnamed);
    let copied = seal();
    assert!(copied.content().is_whole() && host.links().is_empty());
    assert!(fs::read(copied.path()).unwrap() == image[BLOCK as usize..]);
}
