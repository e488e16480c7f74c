//! A model of a file system in memory, and random operations on both the model and a real file system.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use lockstep_ext4::{Changes, Device, Error, FileSystem, FileType, New, Node, ROOT, RenameMode};
use lockstep_kernels::random::Random;

use super::Disk;

#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    /// Shared, because tests keep many copies of the model.
    File(Rc<Vec<u8>>),
    Directory {
        parent: u32,
        names: BTreeMap<Vec<u8>, u32>,
    },
    Symlink(Vec<u8>),
    Other(FileType),
}

#[derive(Clone, Debug)]
pub struct Inode {
    pub kind: Kind,
    pub links: u16,
    /// The file's contents are only this byte and zeros.
    pub tag: u8,
}

#[derive(Clone, Debug, Default)]
pub struct Model {
    pub inodes: BTreeMap<u32, Inode>,
    tag: u8,
}

type Outcome = Result<(), Error>;

impl Model {
    /// Reads a whole file system, and checks its consistency.
    pub fn load<D: Device>(fs: &mut FileSystem<D>) -> Self {
        let mut model = Self::default();
        let mut directories = vec![(ROOT, ROOT)];
        while let Some((number, parent)) = directories.pop() {
            let mut names = BTreeMap::new();
            let mut cookie = 0;
            loop {
                let entries = fs.read_directory(number, cookie).expect("read_directory");
                let Some(last) = entries.last() else { break };
                cookie = last.cookie;
                for entry in entries {
                    assert_eq!(fs.lookup(number, &entry.name), Ok(entry.inode), "{:?}", entry.name);
                    let attributes = fs.attributes(entry.inode).expect("attributes");
                    assert_eq!(attributes.file_type, entry.file_type);
                    match &entry.name[..] {
                        b"." => assert_eq!(entry.inode, number),
                        b".." => assert_eq!(entry.inode, parent),
                        name => {
                            assert_eq!(names.insert(name.to_vec(), entry.inode), None, "a name twice");
                            if entry.file_type == FileType::Directory {
                                directories.push((entry.inode, number));
                            } else {
                                model.inodes.entry(entry.inode).or_insert_with(|| Self::load_file(fs, entry.inode));
                            }
                        }
                    }
                }
            }
            let links = fs.attributes(number).unwrap().links;
            let kind = Kind::Directory { parent, names };
            model.inodes.insert(number, Inode { kind, links, tag: 0 });
        }
        model
    }

    fn load_file<D: Device>(fs: &mut FileSystem<D>, number: u32) -> Inode {
        let attributes = fs.attributes(number).unwrap();
        let kind = match attributes.file_type {
            FileType::Regular => {
                let mut bytes = vec![0xff; attributes.size as usize + 7];
                let length = fs.read(number, 0, &mut bytes).expect("read");
                assert_eq!(length as u64, attributes.size);
                bytes.truncate(length);
                Kind::File(Rc::new(bytes))
            }
            FileType::Symlink => Kind::Symlink(fs.read_link(number).expect("read_link")),
            other => Kind::Other(other),
        };
        Inode { kind, links: attributes.links, tag: 0 }
    }

    /// Panics unless both are equal, including inode numbers.
    pub fn assert_same(&self, other: &Self, when: &str) {
        let named = |model: &Self| model.inodes.iter().filter(|(_, inode)| inode.links > 0).count();
        assert_eq!(named(self), named(other), "{when}: number of inodes");
        for (number, inode) in self.inodes.iter().filter(|(_, inode)| inode.links > 0) {
            let found = other.inodes.get(number).unwrap_or_else(|| panic!("{when}: no inode {number}"));
            assert_eq!(inode.links, found.links, "{when}: links of inode {number}");
            if inode.kind != found.kind {
                let short = |kind: &Kind| match kind {
                    Kind::File(bytes) => format!("{} bytes", bytes.len()),
                    other => format!("{other:?}"),
                };
                panic!("{when}: inode {number} is {}, not {}", short(&found.kind), short(&inode.kind));
            }
        }
    }

    /// Everything except the contents of files.
    pub fn names(&self) -> BTreeMap<u32, (u16, Option<Kind>)> {
        let without = |inode: &Inode| match &inode.kind {
            Kind::File(_) => None,
            other => Some(other.clone()),
        };
        let named = self.inodes.iter().filter(|(_, inode)| inode.links > 0);
        named.map(|(&number, inode)| (number, (inode.links, without(inode)))).collect()
    }

    fn directory(&self, number: u32) -> &BTreeMap<Vec<u8>, u32> {
        match &self.inodes[&number].kind {
            Kind::Directory { names, .. } => names,
            other => panic!("{other:?}"),
        }
    }

    fn directory_mut(&mut self, number: u32) -> &mut BTreeMap<Vec<u8>, u32> {
        match &mut self.inodes.get_mut(&number).unwrap().kind {
            Kind::Directory { names, .. } => names,
            other => panic!("{other:?}"),
        }
    }

    pub fn is_directory(&self, number: u32) -> bool {
        matches!(self.inodes[&number].kind, Kind::Directory { .. })
    }

    fn lies_below(&self, mut number: u32, ancestor: u32) -> bool {
        loop {
            match &self.inodes[&number].kind {
                _ if number == ancestor => return true,
                Kind::Directory { parent, .. } if number != ROOT => number = *parent,
                _ => return false,
            }
        }
    }

    fn count(&mut self, directory: u32, by: i16) {
        let inode = self.inodes.get_mut(&directory).unwrap();
        inode.links = inode.links.wrapping_add_signed(by);
    }

    fn drop_link(&mut self, number: u32) -> bool {
        let directory = self.is_directory(number);
        let inode = self.inodes.get_mut(&number).unwrap();
        inode.links = if directory { 0 } else { inode.links - 1 };
        inode.links == 0
    }

    fn removal(&self, number: u32, directory: bool) -> Outcome {
        match (self.is_directory(number), directory) {
            (true, false) => Err(Error::IsDirectory),
            (false, true) => Err(Error::NotDirectory),
            (true, true) if !self.directory(number).is_empty() => Err(Error::NotEmpty),
            _ => Ok(()),
        }
    }

    fn set_parent(&mut self, child: u32, new: u32) {
        let mut old = None;
        if let Kind::Directory { parent, .. } = &mut self.inodes.get_mut(&child).unwrap().kind {
            old = Some(std::mem::replace(parent, new));
        }
        if let Some(old) = old {
            self.count(old, -1);
            self.count(new, 1);
        }
    }

    /// Renames. Returns the inode that has lost its last name.
    fn rename(&mut self, from: (u32, &[u8]), to: (u32, &[u8]), mode: RenameMode) -> Result<Option<u32>, Error> {
        let source = *self.directory(from.0).get(from.1).ok_or(Error::NotFound)?;
        let target = self.directory(to.0).get(to.1).copied();
        match (target, mode) {
            (Some(_), RenameMode::NoReplace) => return Err(Error::Exists),
            (None, RenameMode::Exchange) => return Err(Error::NotFound),
            (Some(target), _) if target == source => return Ok(None),
            _ => (),
        }
        if self.is_directory(source) && self.lies_below(to.0, source) {
            return Err(Error::Invalid);
        }
        let mut gone = None;
        if let (Some(target), RenameMode::Exchange) = (target, mode) {
            if self.is_directory(target) && self.lies_below(from.0, target) {
                return Err(Error::Invalid);
            }
            self.directory_mut(from.0).insert(from.1.to_vec(), target);
            self.set_parent(target, from.0);
        } else {
            if let Some(target) = target {
                self.removal(target, self.is_directory(source))?;
                if self.is_directory(target) {
                    self.count(to.0, -1);
                }
                gone = self.drop_link(target).then_some(target);
            }
            self.directory_mut(from.0).remove(from.1);
        }
        self.directory_mut(to.0).insert(to.1.to_vec(), source);
        self.set_parent(source, to.0);
        Ok(gone)
    }
}

/// Executes random operations on a file system and on its model, and compares the results.
pub struct Driver<D> {
    pub fs: FileSystem<D>,
    pub model: Model,
    pub random: Random,
    /// Tags of the files whose contents have changed since the last commit.
    pub touched: BTreeSet<u8>,
    /// Files that were removed and are still open.
    pub open: BTreeSet<u32>,
    pub last: String,
    pub largest: u64,
    /// Whether times have no nanoseconds, as in inodes of 128 bytes.
    pub seconds: bool,
}

impl<D: Device> Driver<D> {
    pub fn new(mut fs: FileSystem<D>, random: Random) -> Self {
        let model = Model::load(&mut fs);
        Self {
            fs,
            model,
            random,
            touched: BTreeSet::new(),
            open: BTreeSet::new(),
            last: String::new(),
            largest: 60_000,
            seconds: false,
        }
    }

    fn name(&mut self) -> Vec<u8> {
        let number = self.random.below(14);
        // Long names fill directories quickly.
        let width = if number < 7 { 0 } else { 150 };
        format!("{number:0>width$}").into_bytes()
    }

    fn any_directory(&mut self) -> u32 {
        let model = &self.model;
        let all: Vec<u32> =
            model.inodes.iter().filter(|(n, i)| i.links > 0 && model.is_directory(**n)).map(|(&n, _)| n).collect();
        *self.random.pick(&all)
    }

    fn any_file(&mut self) -> Option<u32> {
        let files = self.model.inodes.iter().filter(|(_, inode)| matches!(inode.kind, Kind::File(_)));
        let files: Vec<u32> = files.map(|(&number, _)| number).collect();
        (!files.is_empty()).then(|| *self.random.pick(&files))
    }

    fn gone(&mut self, number: u32) -> Outcome {
        if self.random.below(3) == 0 {
            self.open.insert(number);
            return Ok(());
        }
        self.model.inodes.remove(&number);
        self.fs.release(number)
    }

    /// Executes one operation. Returns only errors that the model does not have: of the device, or for a full disk.
    pub fn step(&mut self) -> Outcome {
        let (directory, name) = (self.any_directory(), self.name());
        let choice = self.random.below(20);
        self.last = format!("step {choice} in {directory}, {:?}", String::from_utf8_lossy(&name));
        match choice {
            0..=5 => self.create(directory, &name),
            6 | 7 => {
                let found = self.model.directory(directory).get(&name).copied();
                let is_directory =
                    found.is_some_and(|found| self.model.is_directory(found)) ^ (self.random.below(9) == 0);
                let expected = found.ok_or(Error::NotFound).and_then(|found| self.model.removal(found, is_directory));
                let result = if is_directory {
                    self.fs.remove_directory(directory, &name)
                } else {
                    self.fs.unlink(directory, &name)
                };
                agree(&result.map(|_| ()), &expected)?;
                let (Ok(removed), Some(found)) = (result, found) else { return Ok(()) };
                self.model.directory_mut(directory).remove(&name);
                if is_directory {
                    self.model.count(directory, -1);
                }
                assert_eq!((removed.inode, removed.last), (found, self.model.drop_link(found)));
                if removed.last { self.gone(found) } else { Ok(()) }
            }
            8 | 9 => {
                let (to, new_name) = (self.any_directory(), self.name());
                let mode = *self.random.pick(&[
                    RenameMode::Replace,
                    RenameMode::Replace,
                    RenameMode::NoReplace,
                    RenameMode::Exchange,
                ]);
                self.last += &format!(" to {to}, {:?}, {mode:?}", String::from_utf8_lossy(&new_name));
                let result = self.fs.rename((directory, &name), (to, &new_name), mode);
                let before = if result.is_err() { Some(self.model.clone()) } else { None };
                let expected = self.model.rename((directory, &name), (to, &new_name), mode);
                if let Some(before) = before {
                    self.model = before;
                }
                agree(&result.map(|_| ()), &expected.map(|_| ()))?;
                let removed = result.ok().flatten().filter(|removed| removed.last).map(|removed| removed.inode);
                assert_eq!(removed, expected.ok().flatten());
                removed.map_or(Ok(()), |removed| self.gone(removed))
            }
            10 => {
                let Some(file) = self.any_file() else { return Ok(()) };
                let exists = self.model.directory(directory).contains_key(&name);
                let expected = if exists { Err(Error::Exists) } else { Ok(()) };
                let result = self.fs.link(file, directory, &name);
                agree(&result, &expected)?;
                if result.is_ok() {
                    self.model.directory_mut(directory).insert(name, file);
                    self.model.count(file, 1);
                    self.open.remove(&file);
                }
                Ok(())
            }
            11 => self.open.pop_first().map_or(Ok(()), |number| {
                self.model.inodes.remove(&number);
                self.fs.release(number)
            }),
            12 => {
                let Some(file) = self.any_file() else { return Ok(()) };
                let permissions = self.random.below(0o7777) as u16;
                let changes = Changes { permissions: Some(permissions), modified: Some(-7), ..Changes::default() };
                self.fs.set_attributes(file, &changes)?;
                let attributes = self.fs.attributes(file)?;
                let unit = if self.seconds { 1_000_000_000 } else { 1 };
                let rounded = |time: i64| time.div_euclid(unit) * unit;
                assert_eq!((attributes.permissions, attributes.modified), (permissions, rounded(-7)));
                assert_eq!(attributes.changed, rounded(super::TIME));
                Ok(())
            }
            _ => self.change_file(),
        }
    }

    fn create(&mut self, directory: u32, name: &[u8]) -> Outcome {
        let target = vec![b'x'; 1 + self.random.below(200) as usize];
        let (node, kind) = match self.random.below(10) {
            0 | 1 => (Node::Directory, Kind::Directory { parent: directory, names: BTreeMap::new() }),
            2 => (Node::Symlink(&target), Kind::Symlink(target.clone())),
            3 => (Node::CharacterDevice(300, 70_000), Kind::Other(FileType::CharacterDevice)),
            4 => (Node::Socket, Kind::Other(FileType::Socket)),
            _ => (Node::Regular, Kind::File(Rc::default())),
        };
        let result = self.fs.create(directory, name, &New { node, permissions: 0o755, uid: 70_000, gid: 5 });
        let exists = self.model.directory(directory).contains_key(name);
        agree(&result.map(|_| ()), &if exists { Err(Error::Exists) } else { Ok(()) })?;
        if let Ok(number) = result {
            let attributes = self.fs.attributes(number)?;
            assert_eq!((attributes.uid, attributes.gid), (70_000, 5));
            assert_eq!(attributes.created, if self.seconds { 0 } else { super::TIME });
            if node == Node::CharacterDevice(300, 70_000) {
                assert_eq!(attributes.device, (300, 70_000));
            }
            self.model.tag = self.model.tag % 255 + 1;
            let links = if node == Node::Directory { 2 } else { 1 };
            self.model.inodes.insert(number, Inode { kind, links, tag: self.model.tag });
            self.model.directory_mut(directory).insert(name.to_vec(), number);
            if node == Node::Directory {
                self.model.count(directory, 1);
            }
        }
        Ok(())
    }

    fn change_file(&mut self) -> Outcome {
        let Some(file) = self.any_file() else { return Ok(()) };
        let (offset, length) = (self.random.below(self.largest), 1 + self.random.below(self.largest / 2) as usize);
        let choice = self.random.below(8);
        self.last = format!("change {choice} of {file}: {length} bytes at {offset}");
        let inode = self.model.inodes.get_mut(&file).unwrap();
        let Kind::File(bytes) = &mut inode.kind else { unreachable!() };
        let bytes = Rc::make_mut(bytes);
        self.touched.insert(inode.tag);
        let at = offset as usize;
        match choice {
            0 => {
                self.fs.truncate(file, offset)?;
                bytes.resize(at, 0);
            }
            1 | 2 => self.fs.allocate(file, offset, length as u64)?,
            3 => {
                self.fs.punch_hole(file, offset, length as u64)?;
                let end = bytes.len().min(at + length);
                bytes.get_mut(at..end).into_iter().for_each(|part| part.fill(0));
            }
            _ => {
                self.fs.write(file, offset, &vec![inode.tag; length])?;
                if bytes.len() < at + length {
                    bytes.resize(at + length, 0);
                }
                bytes[at..at + length].fill(inode.tag);
            }
        }
        let mut found = vec![0xff; bytes.len() + 1];
        assert_eq!(self.fs.read(file, 0, &mut found), Ok(bytes.len()));
        assert!(found[..bytes.len()] == bytes[..], "{}: contents", self.last);
        Ok(())
    }

    /// Commits, and updates the model.
    pub fn commit(&mut self) -> Outcome {
        self.fs.commit()?;
        self.touched.clear();
        Ok(())
    }
}

impl Driver<Disk> {
    /// Mounts again after an unmount. Files that were open without a name no longer exist.
    pub fn remount(&mut self, disk: &Disk) -> Outcome {
        self.fs = FileSystem::mount(disk.clone(), false)?;
        self.fs.set_time(super::TIME);
        self.open.clear();
        self.model.inodes.retain(|_, inode| inode.links > 0);
        Ok(())
    }
}

/// Checks that both results are equal. Returns errors that only the real file system can have (no space, no power).
fn agree(result: &Outcome, expected: &Outcome) -> Outcome {
    match result {
        Err(Error::NoSpace | Error::Device(_) | Error::Stopped) => *result,
        _ => {
            assert_eq!(result, expected);
            Ok(())
        }
    }
}
