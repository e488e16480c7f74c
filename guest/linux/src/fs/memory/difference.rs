//! How a file system in memory differs from its image, as records that name files only by their paths. So they also
//! apply to another image, in which the host's files may differ. Where they do, that image wins.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::rc::Rc;
use alloc::vec::Vec;

use lockstep_runtime::safepoint;

use super::{Content, MemoryNode, Origin, System, own};
use crate::errno::{Answer, EIO, ENOMEM};
use crate::fs::hidden::checksum;
use crate::fs::{Attributes, Extended, New, Node, TYPE, mode};
use crate::memory::frames;
use crate::memory::pages::Pages;

/// A file of the image up to this size is known by its contents, and a larger one by its time.
const MAX_HASHED: u64 = 64 << 10;

/// Tells a file of an image from one that was edited. All directories are alike.
pub type Fingerprint = u64;
const NO_FILE: Fingerprint = 0;
const ANY_DIRECTORY: Fingerprint = 1;

/// A step through the tree. The first one is about the root.
#[expect(clippy::large_enum_variant, reason = "records are handled one at a time")]
pub enum Record {
    /// A name in the current directory, and what the image has there. If it gets a directory, that becomes current.
    Name(Vec<u8>, Fingerprint, Target),
    /// The directory above becomes current again.
    Leave,
}

/// What a name leads to.
pub enum Target {
    Nothing,
    /// The file of an earlier record, by its [`File::link`].
    Link(u64),
    File(File),
}

/// A file of any type.
pub struct File {
    pub base: Base,
    pub is_directory: bool,
    /// Not 0, if it has more names.
    pub link: u64,
    /// `None`: it is as in the image.
    pub state: Option<State>,
}

/// What a file was made of.
pub enum Base {
    Nothing,
    /// What the image has under the same name in the same directory.
    Covered,
    /// The image's file at this path.
    Moved(Vec<u8>, Fingerprint),
}

/// The attributes and contents of a file.
pub struct State {
    pub attributes: Attributes,
    pub extended: Extended,
    /// That of a symbolic link.
    pub target: Vec<u8>,
    /// `None`: it is no regular file, or has the image's bytes.
    pub contents: Option<Contents>,
}

/// The pages that a regular file has in place of those of its base.
pub struct Contents {
    pub pages: Rc<Pages>,
    /// How much of its base was not truncated.
    pub base_bytes: u64,
}

impl System {
    fn fingerprint(&self, number: Option<u64>) -> Fingerprint {
        let Some((image, number)) = self.image.as_ref().zip(number) else { return NO_FILE };
        let inode = image.inode(number);
        let contents = match inode.mode & TYPE {
            mode::DIRECTORY => return ANY_DIRECTORY,
            mode::REGULAR | mode::LINK if inode.size <= MAX_HASHED => checksum(image.data(&inode)),
            mode::REGULAR | mode::LINK => inode.modified_ns,
            _ => image.device(&inode),
        };
        let fields = [inode.mode.into(), inode.user.into(), inode.group.into(), inode.size, contents];
        checksum(fields.map(u64::to_le_bytes).as_flattened()) | 2
    }

    /// The entries of a directory of the image.
    fn names_in(&self, directory: u64) -> impl Iterator<Item = (&'static [u8], u64)> {
        self.image.iter().flat_map(move |image| image.entries(&image.inode(directory)))
    }

    fn path_of(&self, origin: Origin) -> Vec<u8> {
        let directories = self.directories.borrow();
        let way = core::iter::successors(Some(origin), |origin| directories.get(&origin.directory).copied());
        let mut names = Vec::from_iter(way.map(|origin| origin.name));
        names.reverse();
        names.join(&b'/')
    }

    /// A node for the image's file at this path, wherever that is now.
    fn load_path(self: &Rc<Self>, path: &[u8]) -> Option<Rc<MemoryNode>> {
        let (image, mut found) = (self.image.as_ref()?, None::<Rc<MemoryNode>>);
        for wanted in path.split(|byte| *byte == b'/') {
            let directory = match found {
                Some(above) => above.origin.filter(|_| above.is_directory())?.number,
                None => image.root(),
            };
            let (name, number) = self.names_in(directory).find(|(name, _)| *name == wanted)?;
            found = Some(self.load(image, Origin { number, directory, name }));
        }
        found
    }
}

impl MemoryNode {
    fn image_number(&self) -> Option<u64> {
        self.origin.map(|origin| origin.number)
    }

    fn changed_pages(&self) -> Option<Rc<Pages>> {
        self.pages().filter(|pages| !pages.is_as_in_image(self.attributes.get().size))
    }

    fn differs(&self) -> bool {
        self.has_changed.get() || self.origin.is_none() || self.changed_pages().is_some()
    }

    fn is_loaded(&self) -> bool {
        matches!(&self.content, Content::Directory(entries, _) if entries.borrow().is_some())
    }

    /// `covered`: the image's file at its name.
    fn describe(&self, covered: Option<u64>) -> File {
        let (attributes, system) = (self.attributes.get(), &self.system);
        let base = match self.origin {
            None => Base::Nothing,
            Some(origin) if Some(origin.number) == covered => Base::Covered,
            Some(origin) => Base::Moved(system.path_of(origin), system.fingerprint(Some(origin.number))),
        };
        let state = (self.differs() && !self.read_only.get()).then(|| State {
            attributes,
            extended: self.extended.borrow().clone(),
            target: self.target().unwrap_or_default(),
            contents: self.changed_pages().map(|pages| Contents { base_bytes: pages.source_bytes(), pages }),
        });
        let is_linked =
            attributes.links > 1 || self.image_number().is_some_and(|it| system.linked.borrow().contains_key(&it));
        let link = if is_linked && !self.is_directory() { attributes.number } else { 0 };
        File { base, is_directory: self.is_directory(), link, state }
    }

    fn adopt(&self, attributes: Attributes, extended: Extended) {
        let Attributes { system, number, links, size, blocks, .. } = self.attributes.get();
        // Another image may have other names in a directory.
        let (links, size) = if self.is_directory() { (links, size) } else { (attributes.links, attributes.size) };
        self.attributes.set(Attributes { system, number, links, size, blocks, ..attributes });
        self.extended.replace(extended);
        self.has_changed.set(true);
    }
}

/// A directory that is being compared with the image's.
struct Comparison {
    directory: Rc<MemoryNode>,
    /// The image's entries whose names were not met yet.
    unmet: BTreeMap<&'static [u8], u64>,
    last: Option<Rc<[u8]>>,
}

impl Comparison {
    fn new(directory: Rc<MemoryNode>) -> Self {
        let number = directory.image_number().filter(|_| directory.is_loaded());
        let unmet = number.into_iter().flat_map(|number| directory.system.names_in(number)).collect();
        Comparison { directory, unmet, last: None }
    }

    fn next_entry(&mut self) -> Option<(Rc<[u8]>, Rc<MemoryNode>)> {
        let Content::Directory(entries, _) = &self.directory.content else { return None };
        let (name, node) =
            entries.borrow().as_ref()?.after(self.last.as_deref()).map(|it| (it.0.clone(), it.1.clone()))?;
        self.last = Some(name.clone());
        Some((name, node))
    }
}

/// Passes the records of a file system to `emit`. Nothing may change it meanwhile.
pub fn describe(root: &Rc<dyn Node>, mut emit: impl FnMut(Record) -> Answer<()>) -> Answer<()> {
    let root = own(root)?.this.upgrade().ok_or(EIO)?;
    let (system, mut described) = (root.system.clone(), BTreeSet::new());
    emit(Record::Name(Vec::new(), ANY_DIRECTORY, Target::File(root.describe(root.image_number()))))?;
    let mut way = alloc::vec![Comparison::new(root)];
    while let Some(current) = way.last_mut() {
        safepoint();
        let Some((name, node)) = current.next_entry() else {
            let is_writable = !current.directory.read_only.get();
            for (name, number) in core::mem::take(&mut current.unmet).into_iter().filter(|_| is_writable) {
                emit(Record::Name(name.into(), system.fingerprint(Some(number)), Target::Nothing))?;
            }
            way.pop();
            if !way.is_empty() {
                emit(Record::Leave)?;
            }
            continue;
        };
        let covered = current.unmet.remove(&*name);
        let is_in_place = node.image_number() == covered;
        // A read-only mount has the next image's files, whatever edits were carried in. Other mounts may be below it.
        let is_hosts = node.read_only.get() && !(is_in_place && node.is_directory());
        if is_hosts || is_in_place && !node.differs() && !node.is_loaded() {
            continue;
        }
        let target = match node.describe(covered) {
            File { link: link @ 1.., .. } if !described.insert(link) => Target::Link(link),
            file => Target::File(file),
        };
        emit(Record::Name(name.to_vec(), system.fingerprint(covered), target))?;
        if node.is_directory() {
            way.push(Comparison::new(node));
        }
    }
    // The other names of a changed file may all be in directories that were never read.
    for node in system.linked.borrow().values().filter(|node| node.differs()) {
        if !described.contains(&node.attributes.get().number) {
            emit(Record::Name(Vec::new(), NO_FILE, Target::File(node.describe(None))))?;
        }
    }
    emit(Record::Leave)
}

/// Applies records to a file system that is as its image.
pub struct Builder {
    root: Rc<MemoryNode>,
    /// The current directory and those above, each with the state that it gets when it is left. `None`: it is skipped.
    way: Vec<Option<(Rc<MemoryNode>, Option<State>)>>,
    links: BTreeMap<u64, Rc<MemoryNode>>,
}

impl Builder {
    pub fn new(root: &Rc<dyn Node>) -> Answer<Self> {
        Ok(Builder { root: own(root)?.this.upgrade().ok_or(EIO)?, way: Vec::new(), links: BTreeMap::new() })
    }

    /// Whether the root was left, or not entered yet.
    pub fn is_outside(&self) -> bool {
        self.way.is_empty()
    }

    /// Returns the pages of a file with the contents that they are to [take over](Pages::take_over).
    pub fn apply(&mut self, record: Record) -> Answer<Option<(Rc<Pages>, Contents)>> {
        safepoint();
        if !frames::has_room(0) {
            return Err(ENOMEM);
        }
        let Record::Name(name, covered, target) = record else {
            if let Some((directory, Some(state))) = self.way.pop().ok_or(EIO)? {
                directory.adopt(state.attributes, state.extended);
            }
            return Ok(None);
        };
        let directory = match (self.way.last(), &target) {
            (Some(current), _) => current.as_ref().map(|(directory, _)| directory.clone()),
            (None, Target::File(_)) => None,
            (None, _) => return Err(EIO),
        };
        let present = directory.as_ref().map(|directory| directory.get(&name)).transpose()?.flatten();
        let in_image = self.root.system.fingerprint(present.as_ref().and_then(|node| node.image_number()));
        let directory = directory.filter(|_| in_image == covered);
        let File { base, is_directory, link, state } = match target {
            Target::File(file) => file,
            Target::Nothing => return directory.map_or(Ok(()), |it| it.put(&name, None)).map(|()| None),
            Target::Link(link) => {
                let both = directory.zip(self.links.get(&link).cloned());
                return both.map_or(Ok(()), |(directory, node)| directory.put(&name, Some(node))).map(|()| None);
            }
        };
        let node = match (&directory, base, &state) {
            _ if self.way.is_empty() => Some(self.root.clone()),
            // The host has made a directory of the same name since. The files of both belong there.
            (None, Base::Nothing, _) if is_directory => present.clone(),
            (None, ..) => None,
            (Some(_), Base::Covered, _) => present.clone(),
            (Some(_), Base::Moved(path, fingerprint), _) => {
                let system = &self.root.system;
                system.load_path(&path).filter(|node| system.fingerprint(node.image_number()) == fingerprint)
            }
            (Some(_), Base::Nothing, Some(State { attributes, target, .. })) => {
                let Attributes { mode, user, group, device, .. } = *attributes;
                Some(self.root.system.make(New { mode, user, group, device, target: target.clone() }))
            }
            (Some(_), Base::Nothing, None) => return Err(EIO),
        };
        let node = node.filter(|node| node.is_directory() == is_directory);
        if let (Some(directory), Some(node), false) = (directory, &node, name.is_empty()) {
            directory.put(&name, Some(node.clone()))?;
        }
        if is_directory {
            self.way.push(node.map(|node| (node, state)));
            return Ok(None);
        }
        let Some(node) = node else { return Ok(None) };
        if link != 0 {
            self.links.insert(link, node.clone());
        }
        let Some(State { attributes, extended, contents, .. }) = state else { return Ok(None) };
        node.adopt(attributes, extended);
        Ok(node.pages().zip(contents))
    }
}

/// Gives a name in a directory what the image has there, unless that file is read-only.
pub fn revert(directory: &Rc<dyn Node>, name: &[u8]) -> Answer<()> {
    let directory = own(directory)?;
    let system = &directory.system;
    let is_pristine = |node: &MemoryNode| node.read_only.get() || node.is_directory() || !node.differs();
    if directory.get(name)?.is_none_or(|node| !is_pristine(&node)) {
        let in_image = directory.image_number().and_then(|number| {
            let (name, found) = system.names_in(number).find(|(known, _)| *known == name)?;
            Some(system.load(system.image.as_ref()?, Origin { number: found, directory: number, name }))
        });
        directory.put(name, in_image)?;
    }
    Ok(())
}
