//! Remembers the layers that were unpacked, so that the next image with one of them need not unpack it again.
//!
//! A layer's *listing* has its entries. The contents of its files are not stored twice: the listing says where a root
//! image of the store has them. A listing is only a shortcut, and is ignored unless both it and that image are intact.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use bincode::{Decode, Encode};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::archive::{self, Budget, Entry};
use super::delta::{DeltaFile, Draft, Sealed};
use super::file::create_private;
use super::oci::Digest;
use super::roots::{RootId, Roots};
use super::tree::{Data, Extended, Kind, Node, Tree};
use super::{erofs, scratch};

/// The largest listing that is stored, in bytes.
const MOST_BYTES: usize = 256 << 20;

#[derive(Encode, Decode)]
struct Listing {
    /// The size and the digest of the image that has the contents.
    root: (u64, u128),
    /// What the layer takes of an image's limits.
    cost: Budget,
    entries: Vec<(Vec<u8>, Listed)>,
}

#[derive(Encode, Decode)]
enum Listed {
    Node { kind: ListedKind, permissions: u32, user: u32, group: u32, modified: u64, extended: Extended },
    HardLink(Vec<u8>),
}

#[derive(Encode, Decode)]
enum ListedKind {
    Directory,
    /// Its offset in the image, and its length. A file that a higher layer hides has the offset [`HIDDEN`].
    File(u64, u64),
    Link(Vec<u8>),
    Special(u32, u32),
}

/// No file begins in an image's first block.
const HIDDEN: u64 = 0;

impl Listed {
    fn of(entry: Entry, places: &erofs::Places) -> Self {
        match entry {
            Entry::HardLink(to) => Listed::HardLink(to.into_os_string().into_vec()),
            Entry::Node(Node { kind, permissions, user, group, modified }, extended) => {
                let kind = match kind {
                    Kind::Directory(_) => ListedKind::Directory,
                    Kind::File(data @ Data::Part { length, .. }) => {
                        ListedKind::File(places.of(&data).unwrap_or(HIDDEN), length)
                    }
                    Kind::File(Data::Bytes(_) | Data::File(_)) => unreachable!("a layer's files are parts of a file"),
                    Kind::Link(target) => ListedKind::Link(target),
                    Kind::Special(kind, device) => ListedKind::Special(kind, device),
                };
                Listed::Node { kind, permissions, user, group, modified, extended }
            }
        }
    }

    fn into_entry(self, image: &Arc<DeltaFile>) -> Entry {
        match self {
            Listed::HardLink(to) => Entry::HardLink(OsString::from_vec(to).into()),
            Listed::Node { kind, permissions, user, group, modified, extended } => {
                let kind = match kind {
                    ListedKind::Directory => Kind::Directory(BTreeMap::new()),
                    ListedKind::File(offset, length) => Kind::File(Data::Part { file: image.clone(), offset, length }),
                    ListedKind::Link(target) => Kind::Link(target),
                    ListedKind::Special(kind, device) => Kind::Special(kind, device),
                };
                Entry::Node(Node { kind, permissions, user, group, modified }, extended)
            }
        }
    }
}

impl Listing {
    /// Another release may unpack differently, so its listings count as damaged.
    fn checksum(bytes: &[u8]) -> [u8; 8] {
        xxh3_64_with_seed(bytes, xxh3_64(env!("CARGO_PKG_VERSION").as_bytes())).to_le_bytes()
    }

    fn read(path: &Path) -> Option<Self> {
        let bytes = Data::File(path.into()).read(MOST_BYTES as u64).ok()?;
        let (bytes, _) = bytes.split_last_chunk().filter(|(bytes, sum)| **sum == Self::checksum(bytes))?;
        Some(bincode::decode_from_slice(bytes, bincode::config::standard()).ok()?.0)
    }

    fn write(&self, directory: &Path, layer: &Digest) -> anyhow::Result<()> {
        let mut bytes = bincode::encode_to_vec(self, bincode::config::standard())?;
        bytes.extend(Self::checksum(&bytes));
        anyhow::ensure!(bytes.len() <= MOST_BYTES, "it has {} bytes", bytes.len());
        create_private(directory)?;
        let mut file = scratch::create(directory, ".new-")?;
        file.write_all(&bytes)?;
        file.persist(path_of(directory, layer))?;
        Ok(())
    }

    fn root(&self) -> RootId {
        RootId { bytes: self.root.0, digest: self.root.1 }
    }
}

fn path_of(directory: &Path, layer: &Digest) -> PathBuf {
    let (function, hash) = layer.parts();
    directory.join(format!("{function}-{hash}"))
}

/// Deletes the listings that no image of `roots` has the contents for. Nobody may write one meanwhile.
pub(crate) fn forget_deleted(directory: &Path, roots: &Roots) {
    for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if !Listing::read(&path).is_some_and(|listing| roots.path(listing.root()).exists()) {
            let _ = fs::remove_file(path);
        }
    }
}

/// A layer of the image that is being made.
struct Layer {
    digest: Digest,
    cost: Budget,
    entries: Vec<(PathBuf, Entry)>,
    /// The earlier image that has its files, if it was not unpacked.
    image: Option<Arc<DeltaFile>>,
}

/// Stacks the layers of one image for a [store](super::store::Store::unpacker), and unpacks only the new ones.
pub struct Unpacker {
    directory: PathBuf,
    roots: Roots,
    /// Whether the earlier images that were read are intact.
    checked: BTreeMap<RootId, bool>,
    layers: Vec<Layer>,
}

impl Unpacker {
    pub(crate) fn new(directory: PathBuf, roots: Roots) -> Self {
        Unpacker { directory, roots, checked: BTreeMap::new(), layers: Vec::new() }
    }

    fn scratch(&self) -> &Path {
        self.roots.directory()
    }

    fn listing(&mut self, layer: &Digest) -> Option<Listing> {
        let listing = Listing::read(&path_of(&self.directory, layer))?;
        let root = listing.root();
        self.checked.entry(root).or_insert_with(|| self.roots.is_intact(root)).then_some(listing)
    }

    /// Whether the archive of this layer is probably not needed.
    #[cfg(feature = "registry")]
    pub(crate) fn knows(&mut self, layer: &Digest) -> bool {
        self.listing(layer).is_some()
    }

    fn recall(&mut self, digest: &Digest) -> Option<Layer> {
        let listing = self.listing(digest)?;
        // Each layer opens the image anew, so that the new image shares no blocks that it would not share otherwise.
        let image = Arc::new(self.roots.open(listing.root()).ok()?);
        let entry = |(path, listed): (_, Listed)| (OsString::from_vec(path).into(), listed.into_entry(&image));
        let entries = listing.entries.into_iter().map(entry).collect();
        Some(Layer { digest: digest.clone(), cost: listing.cost, entries, image: Some(image) })
    }

    fn unpack(&self, digest: &Digest, data: &Data, budget: &mut Budget) -> anyhow::Result<Layer> {
        tracing::debug!(%digest, "unpacks a layer");
        let before = *budget;
        let entries = archive::list(data, true, self.scratch(), budget)?;
        Ok(Layer { digest: digest.clone(), cost: budget.spent_since(before), entries, image: None })
    }

    /// The files of these layers, one on the other. `archive` gets the layer with an index, checked against its digest.
    pub(crate) fn stack(
        &mut self,
        digests: &[Digest],
        mut archive: impl FnMut(usize) -> anyhow::Result<Data>,
    ) -> anyhow::Result<Tree> {
        archive::check_layers(digests.len(), 0)?;
        let naming = |index: usize| format!("layer {} of {}", index + 1, digests.len());
        let mut budget = Budget::FULL;
        self.layers.clear();
        for (index, digest) in digests.iter().enumerate() {
            let layer = match self.recall(digest) {
                Some(layer) => budget.spend(layer.cost).map(|()| layer).map_err(anyhow::Error::from),
                None => self.unpack(digest, &archive(index)?, &mut budget),
            };
            self.layers.push(layer.with_context(|| naming(index))?);
        }
        loop {
            let (mut tree, mut budget) = (Tree::default(), budget);
            for (index, layer) in self.layers.iter().enumerate() {
                archive::apply(&mut tree, layer.entries.clone(), true, &mut budget).with_context(|| naming(index))?;
            }
            let incomplete = self.incomplete(&tree);
            if incomplete.is_empty() {
                return Ok(tree);
            }
            for index in incomplete {
                let layer = self.unpack(&digests[index], &archive(index)?, &mut { Budget::FULL });
                self.layers[index] = layer.with_context(|| naming(index))?;
            }
        }
    }

    /// The layers with a file that this tree shows, and that was hidden in their earlier image.
    fn incomplete(&self, tree: &Tree) -> BTreeSet<usize> {
        let layer_of = |(_, id)| match &tree.node(id).kind {
            Kind::File(Data::Part { file, offset: HIDDEN, length: 1.. }) => {
                self.layers.iter().position(|layer| layer.image.as_ref().is_some_and(|it| Arc::ptr_eq(it, file)))
            }
            _ => None,
        };
        tree.walk().filter_map(layer_of).collect()
    }

    /// Adds the root image of these files to the store by `add`, with the listings of the layers that were stacked.
    pub(crate) fn finish(self, files: &Tree, add: fn(&Roots, Sealed) -> io::Result<RootId>) -> anyhow::Result<RootId> {
        let mut draft = Draft::new(self.roots.begin()?)?;
        let (places, file) = erofs::write_draft(files, &mut draft)
            .and_then(|places| Ok((places, draft.seal_here()?)))
            .with_context(|| format!("cannot write its root image in {}", self.roots.directory().display()))?;
        let root = add(&self.roots, file)?;
        // Known layers are listed anew, so that the next pull checks only one image, and older ones may be pruned.
        for Layer { digest, cost, entries, .. } in self.layers {
            let listed = |(path, entry): (PathBuf, _)| (path.as_os_str().as_bytes().into(), Listed::of(entry, &places));
            let entries = entries.into_iter().map(listed).collect();
            let listing = Listing { root: (root.bytes, root.digest), cost, entries };
            if let Err(error) = listing.write(&self.directory, &digest) {
                tracing::info!("cannot store the listing of the layer {digest}: {error:#}");
            }
        }
        Ok(root)
    }
}
