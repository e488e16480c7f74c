//! Shared test support: images from `mke2fs`, checks with `e2fsck`, a disk that can lose power, and random numbers.
#![allow(dead_code)]

pub mod model;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::rc::Rc;

use lockstep_ext4::{Device, DeviceError, FileSystem};
use lockstep_kernels::random::Random;
use tempfile::TempDir;

/// The time that the tests set.
pub const TIME: i64 = 1_800_000_000_123_456_789;

/// What discarded bytes read as. Zeros would look like a hole of a file.
pub const DISCARDED: u8 = 0xdd;

#[derive(Default)]
struct State {
    now: Vec<u8>,
    /// The contents that surely survive a power failure. Empty if not recorded.
    durable: Vec<u8>,
    /// Writes that were not flushed.
    pending: Vec<(usize, Vec<u8>)>,
    /// Number of further writes and flushes until the power fails.
    left: Option<u64>,
    requests: u64,
    /// Number of further writes until the storage is full, and whether the last request has found it so.
    room: Option<u64>,
    lacked_space: bool,
    /// The KiB that were written to the reserve, by their offsets. `None`: there is no reserve.
    reserve: Option<BTreeSet<u64>>,
    is_memory_short: bool,
}

/// A disk in memory. Clones share the same disk.
#[derive(Clone, Default)]
pub struct Disk(Rc<RefCell<State>>);

impl Disk {
    pub fn new(image: Vec<u8>) -> Self {
        Self(Rc::new(RefCell::new(State { now: image, ..State::default() })))
    }

    /// A disk whose power fails after this many writes and flushes.
    pub fn failing(image: Vec<u8>, after: u64) -> Self {
        let state = State { durable: image.clone(), now: image, left: Some(after), ..State::default() };
        Self(Rc::new(RefCell::new(state)))
    }

    pub fn image(&self) -> Vec<u8> {
        self.0.borrow().now.clone()
    }

    /// Adds zeros up to this size.
    pub fn enlarge(&self, bytes: usize) {
        let state = &mut *self.0.borrow_mut();
        state.now.resize(bytes, 0);
        if !state.durable.is_empty() {
            state.durable.resize(bytes, 0);
        }
    }

    /// Lets only so many further writes find space. `None`: all do.
    pub fn set_room(&self, writes: Option<u64>) {
        self.0.borrow_mut().room = writes;
    }

    /// From now on, full storage has a reserve.
    pub fn add_reserve(&self) {
        self.0.borrow_mut().reserve = Some(BTreeSet::new());
    }

    /// The bytes of the reserve that are in use. An overwrite takes none.
    pub fn reserve_bytes(&self) -> usize {
        self.0.borrow().reserve.as_ref().map_or(0, |used| used.len() << 10)
    }

    pub fn set_memory_short(&self, is_short: bool) {
        self.0.borrow_mut().is_memory_short = is_short;
    }

    pub fn has_power(&self) -> bool {
        self.0.borrow().left != Some(0)
    }

    /// Number of reads, writes and flushes so far.
    pub fn requests(&self) -> u64 {
        self.0.borrow().requests
    }

    /// The contents after the power failure. Of the writes that were not flushed, some are complete, some partial and
    /// some missing. `tear_superblock`: the superblock's two sectors may also be from different writes.
    pub fn after_power_failure(&self, random: &mut Random, tear_superblock: bool) -> Vec<u8> {
        let state = self.0.borrow();
        let mut image = state.durable.clone();
        let mode = random.below(4);
        for (offset, bytes) in &state.pending {
            let whole = match mode {
                0 => Some(false),
                1 => Some(true),
                _ => [Some(false), Some(true), None][random.below(3) as usize],
            };
            let mut arrives = false;
            for (at, bytes) in (*offset..).step_by(512).zip(bytes.chunks(512)) {
                if at != 1536 || tear_superblock {
                    arrives = whole.unwrap_or_else(|| random.below(2) == 0);
                }
                if arrives {
                    image[at..at + bytes.len()].copy_from_slice(bytes);
                }
            }
        }
        image
    }
}

impl State {
    fn change(&mut self) -> Result<(), DeviceError> {
        self.requests += 1;
        match &mut self.left {
            Some(0) => Err(DeviceError),
            Some(left) => {
                *left -= 1;
                if *left == 0 { Err(DeviceError) } else { Ok(()) }
            }
            None => Ok(()),
        }
    }
}

impl Device for Disk {
    fn is_memory_short(&self) -> bool {
        self.0.borrow().is_memory_short
    }

    fn read(&mut self, offset: u64, to: &mut [u8]) -> Result<(), DeviceError> {
        assert_eq!((offset % 1024, to.len() % 1024), (0, 0));
        let mut state = self.0.borrow_mut();
        state.requests += 1;
        to.copy_from_slice(state.now.get(offset as usize..offset as usize + to.len()).ok_or(DeviceError)?);
        Ok(())
    }

    fn write(&mut self, offset: u64, from: &[u8]) -> Result<(), DeviceError> {
        assert_eq!((offset % 1024, from.len() % 1024), (0, 0));
        let mut state = self.0.borrow_mut();
        state.lacked_space = state.room == Some(0);
        state.room = state.room.map(|room| room.saturating_sub(1));
        // A write that finds no space may take effect all the same.
        let powered = state.change().and(if state.lacked_space { Err(DeviceError) } else { Ok(()) });
        if state.lacked_space && state.requests.is_multiple_of(2) {
            return powered;
        }
        let (offset, recorded) = (offset as usize, !state.durable.is_empty());
        state.now.get_mut(offset..offset + from.len()).ok_or(DeviceError)?.copy_from_slice(from);
        // The last write may have been partial.
        if recorded && (powered.is_ok() || state.left == Some(0)) {
            state.pending.push((offset, from.to_vec()));
        }
        powered
    }

    fn write_to_reserve(&mut self, offset: u64, from: &[u8]) -> Result<(), DeviceError> {
        let places = (offset..offset + from.len() as u64).step_by(1024);
        self.0.borrow_mut().reserve.as_mut().ok_or(DeviceError)?.extend(places);
        let room = self.0.borrow_mut().room.take();
        let written = self.write(offset, from);
        self.set_room(room);
        written
    }

    fn discard(&mut self, offset: u64, bytes: u64) -> Result<(), DeviceError> {
        self.write(offset, &vec![DISCARDED; bytes as usize])
    }

    fn flush(&mut self) -> Result<(), DeviceError> {
        let mut state = self.0.borrow_mut();
        state.lacked_space = false;
        state.change()?;
        for (offset, bytes) in std::mem::take(&mut state.pending) {
            state.durable[offset..offset + bytes.len()].copy_from_slice(&bytes);
        }
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.0.borrow().now.len() as u64
    }

    fn lacked_space(&self) -> bool {
        self.0.borrow().lacked_space
    }
}

pub fn mount(disk: &Disk) -> FileSystem<Disk> {
    let mut fs = FileSystem::mount(disk.clone(), false).expect("mount");
    fs.set_time(TIME);
    fs
}

/// A temporary folder with an image, for tools that need a file.
pub struct File {
    folder: TempDir,
}

impl File {
    pub fn new(image: &[u8]) -> Self {
        // Use memory if possible, because the tools flush.
        let memory = Path::new("/dev/shm");
        let folder = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
        let file = Self { folder: folder.unwrap() };
        std::fs::write(file.path(), image).unwrap();
        file
    }

    pub fn path(&self) -> PathBuf {
        self.folder.path().join("image")
    }

    pub fn image(&self) -> Vec<u8> {
        std::fs::read(self.path()).unwrap()
    }

    /// Runs a tool of e2fsprogs on the image.
    pub fn run(&self, tool: &str, arguments: &[&str]) -> Output {
        Command::new(tool)
            .args(arguments)
            .arg(self.path())
            .env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin")
            .output()
            .unwrap_or_else(|error| panic!("{tool} (of the package e2fsprogs): {error}"))
    }
}

/// Creates an image of this many KiB with `mke2fs -t ext4`.
pub fn make(kibibytes: usize, options: &[&str]) -> Vec<u8> {
    let file = File::new(&[]);
    std::fs::OpenOptions::new().write(true).open(file.path()).unwrap().set_len(kibibytes as u64 * 1024).unwrap();
    let output = file.run("mke2fs", &[&["-q", "-F", "-t", "ext4"], options].concat());
    assert!(output.status.success(), "mke2fs {options:?}: {}", String::from_utf8_lossy(&output.stderr));
    file.image()
}

/// The errors that `e2fsck -f -n` finds.
pub fn faults(image: &[u8]) -> Option<String> {
    let output = File::new(image).run("e2fsck", &["-f", "-n"]);
    (!output.status.success()).then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

pub fn assert_clean(image: &[u8], when: &str) {
    if let Some(faults) = faults(image) {
        panic!("e2fsck {when}: {faults}");
    }
}
