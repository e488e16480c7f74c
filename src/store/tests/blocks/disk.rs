//! A simulated disk with two files and a volatile cache. After a crash, each unflushed sector is randomly kept or lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

use lockstep_kernels::random::Random;
use lockstep_store::blocks::error::StoreError;
use lockstep_store::blocks::medium::Medium;
use lockstep_store::blocks::store::{Options, Store};
use redb::StorageBackend;

const SECTOR: usize = 512;

#[derive(Debug, Default)]
struct Content {
    now: Vec<u8>,
    /// The last flushed content of the sectors that were written since.
    before: BTreeMap<usize, Vec<u8>>,
    flushed_length: usize,
    allocated: u64,
    /// Sectors whose space was given back.
    holes: BTreeSet<usize>,
    /// Sectors that cannot be read until they are written again.
    unreadable: BTreeSet<usize>,
}

impl Content {
    fn size(&self) -> u64 {
        self.allocated.max(self.now.len() as u64)
    }

    fn used(&self) -> u64 {
        self.size() - (self.holes.len() * SECTOR) as u64
    }
}

#[derive(Debug)]
struct Platter {
    files: [Content; 2],
    /// The process that uses the disk. Calls of earlier ones fail.
    owner: u64,
    /// The number of changes until the power fails.
    changes_left: u64,
    /// The most bytes of both files.
    space: u64,
}

/// A disk.
#[derive(Clone, Debug)]
pub struct Disk(Arc<Mutex<Platter>>);

#[derive(Debug)]
struct OpenFile {
    disk: Disk,
    number: usize,
    owner: u64,
}

impl Disk {
    pub fn new(space: u64) -> Self {
        let files = [Content::default(), Content::default()];
        Disk(Arc::new(Mutex::new(Platter { files, owner: 0, changes_left: u64::MAX, space })))
    }

    /// Starts a process that opens the store.
    pub fn open(&self, options: &Options) -> Result<Arc<Store>, StoreError> {
        let owner = {
            let mut platter = self.0.lock().unwrap();
            platter.owner += 1;
            platter.owner
        };
        let file = |number| Arc::new(OpenFile { disk: self.clone(), number, owner }) as Arc<dyn Medium>;
        Store::open_on(file(0), file(1), options.clone())
    }

    /// The power fails after this many changes of the disk.
    pub fn fail_after(&self, changes: u64) {
        self.0.lock().unwrap().changes_left = changes;
    }

    /// Whether the power has failed.
    pub fn has_failed(&self) -> bool {
        self.0.lock().unwrap().changes_left == 0
    }

    /// The power returns. What was not flushed is randomly kept or lost.
    pub fn restart(&self, random: &mut Random) {
        let mut platter = self.0.lock().unwrap();
        platter.owner += 1;
        platter.changes_left = u64::MAX;
        // Some crashes lose everything that was not flushed, some nothing.
        let kept_in_8 = [0, 1, 4, 7, 8][random.below(5) as usize];
        for file in &mut platter.files {
            for (sector, old) in std::mem::take(&mut file.before) {
                let (from, to) = (sector * SECTOR, (sector * SECTOR + old.len()).min(file.now.len()));
                if from < to && random.below(8) >= kept_in_8 {
                    file.now[from..to].copy_from_slice(&old[..to - from]);
                }
            }
            if file.now.len() > file.flushed_length && random.below(8) >= kept_in_8 {
                file.now.truncate(file.flushed_length);
                file.holes.retain(|sector| sector * SECTOR < file.flushed_length);
            }
            file.flushed_length = file.now.len();
        }
    }

    /// The bytes that the files use.
    pub fn used(&self) -> u64 {
        self.0.lock().unwrap().files.iter().map(Content::used).sum()
    }

    /// Others use the rest of the disk.
    pub fn fill(&self) {
        let used = self.used();
        self.0.lock().unwrap().space = used;
    }

    /// Damages the file of blocks in the first place that has this content: inverts a bit, or makes its sector
    /// unreadable.
    pub fn damage(&self, content: &[u8], bit: usize, is_readable: bool) {
        let file = &mut self.0.lock().unwrap().files[0];
        let found = file.now.chunks_exact(4096).position(|block| block.starts_with(content));
        let at = found.expect("the content is on the disk") * 4096 + bit / 8;
        if is_readable {
            file.now[at] ^= 1 << (bit % 8);
        } else {
            file.unreadable.insert(at / SECTOR);
        }
    }
}

impl OpenFile {
    fn on<T>(&self, work: impl FnOnce(&mut Platter) -> io::Result<T>) -> io::Result<T> {
        let mut platter = self.disk.0.lock().unwrap();
        if platter.owner != self.owner || platter.changes_left == 0 {
            return Err(io::Error::other("the power has failed"));
        }
        work(&mut platter)
    }

    /// Carries out a change. If the power fails at this one, it returns an error, although the change may be there.
    fn change<T>(&self, work: impl FnOnce(&mut Platter, &mut bool) -> io::Result<T>) -> io::Result<T> {
        self.on(|platter| {
            platter.changes_left -= 1;
            let mut fails = platter.changes_left == 0;
            let result = work(platter, &mut fails);
            if fails { Err(io::Error::other("the power fails")) } else { result }
        })
    }
}

impl StorageBackend for OpenFile {
    fn len(&self) -> io::Result<u64> {
        self.on(|platter| Ok(platter.files[self.number].now.len() as u64))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.on(|platter| {
            let (from, to) = (offset as usize, offset as usize + out.len());
            let file = &platter.files[self.number];
            if file.unreadable.range(from / SECTOR..to.div_ceil(SECTOR)).next().is_some() {
                return Err(io::Error::other("a sector cannot be read"));
            }
            out.copy_from_slice(file.now.get(from..to).ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.change(|platter, _| {
            let others = platter.files[1 - self.number].size();
            let file = &mut platter.files[self.number];
            if length > file.size() && length + others > platter.space {
                return Err(io::ErrorKind::StorageFull.into());
            }
            file.now.resize(length as usize, 0);
            Ok(())
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.change(|platter, fails| {
            let file = &mut platter.files[self.number];
            if !*fails {
                file.before.clear();
                file.flushed_length = file.now.len();
            }
            Ok(())
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.change(|platter, _| {
            let file = &mut platter.files[self.number];
            let (from, to) = (offset as usize, offset as usize + data.len());
            assert!(to <= file.now.len(), "a write behind the end");
            for sector in from / SECTOR..to.div_ceil(SECTOR) {
                let (at, end) = (sector * SECTOR, ((sector + 1) * SECTOR).min(file.now.len()));
                assert!(!file.holes.contains(&sector), "a write to a hole, which may find no space");
                let old = file.now[at..end].to_vec();
                file.before.entry(sector).or_insert(old);
                file.unreadable.remove(&sector);
            }
            file.now[from..to].copy_from_slice(data);
            Ok(())
        })
    }
}

impl Medium for OpenFile {
    fn allocate(&self, length: u64) -> io::Result<()> {
        self.on(|platter| {
            let others = platter.files[1 - self.number].size();
            let file = &mut platter.files[self.number];
            if length > file.size() && length + others > platter.space {
                return Err(io::ErrorKind::StorageFull.into());
            }
            file.allocated = file.allocated.max(length);
            file.holes.retain(|sector| (sector * SECTOR) as u64 >= length);
            Ok(())
        })
    }

    fn allocate_range(&self, at: u64, length: u64) -> io::Result<()> {
        self.on(|platter| {
            let sectors = at as usize / SECTOR..(at + length) as usize / SECTOR;
            let missing = platter.files[self.number].holes.range(sectors.clone()).count() * SECTOR;
            if missing > 0 && platter.files.iter().map(Content::used).sum::<u64>() + missing as u64 > platter.space {
                return Err(io::ErrorKind::StorageFull.into());
            }
            platter.files[self.number].holes.retain(|sector| !sectors.contains(sector));
            Ok(())
        })
    }

    /// It is stable at once, which is the worst case.
    fn punch(&self, at: u64, length: u64) -> io::Result<()> {
        self.change(|platter, _| {
            let (file, bytes) = (&mut platter.files[self.number], at as usize..(at + length) as usize);
            let sectors = bytes.start / SECTOR..bytes.end / SECTOR;
            file.now[bytes].fill(0);
            file.before.retain(|sector, _| !sectors.contains(sector));
            file.holes.extend(sectors);
            Ok(())
        })
    }

    fn forget(&self, _at: u64, _length: u64) -> io::Result<()> {
        Ok(())
    }
}
