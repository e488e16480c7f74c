//! Finds the largest files in memory, for the host's status and for the report of an out-of-memory kill.

use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_abi::vitals::{FILES_BYTES, MAX_FILES, REMEDY, printable};
use lockstep_runtime::safepoint;

use crate::fs::memory::{MemoryNode, visit_loaded};
use crate::fs::{Dentry, FileId, Node};
use crate::memory::frames::{self, PAGE};
use crate::memory::pages;
use crate::process::{self, Process};
use crate::sched::Reminder;
use crate::{clock, vitals};

const UPDATE_INTERVAL_NS: u64 = 2_000_000_000;
/// The rest after a scan, for each file or descriptor in it. So scans take a small share of the time, at any size.
const REST_PER_VISIT_NS: u64 = 200_000;
/// A smaller file is not worth naming.
const MIN_BYTES: u64 = 1 << 20;
/// The scan recurses on a kernel stack.
const MAX_DEPTH: usize = 24;
/// A line also has a size and a mark for the cut.
const MAX_PATH_BYTES: usize = FILES_BYTES / MAX_FILES - 32;

static NEXT_UPDATE_NS: AtomicU64 = AtomicU64::new(0);
static NEXT_SCAN_NS: AtomicU64 = AtomicU64::new(0);
/// The free frames at the last scan.
static SCANNED_FREE: AtomicU64 = AtomicU64::new(0);
static REMINDER: Reminder = Reminder::new();

/// Called between threads. Keeps the host's figures current.
pub fn poll() {
    let now = clock::coarse_ns();
    if now >= NEXT_UPDATE_NS.load(Relaxed) {
        NEXT_UPDATE_NS.store(now + UPDATE_INTERVAL_NS, Relaxed);
        update(now);
    }
    // This may be the last poll for hours.
    if frames::usage().0.abs_diff(SCANNED_FREE.load(Relaxed)) >= MIN_BYTES / PAGE / 2 {
        REMINDER.set(NEXT_UPDATE_NS.load(Relaxed).max(NEXT_SCAN_NS.load(Relaxed)));
    }
}

#[cold]
fn update(now: u64) {
    if now >= NEXT_SCAN_NS.load(Relaxed) {
        let Scan { bytes, largest, visits, .. } = Scan::all();
        NEXT_SCAN_NS.store(now + visits * REST_PER_VISIT_NS, Relaxed);
        SCANNED_FREE.store(frames::usage().0, Relaxed);
        vitals::show_files(bytes, &String::from_iter(largest.iter().map(|it| format!("{} {}\n", it.bytes, it.path))));
    }
    let (free, total) = frames::usage();
    vitals::show_memory(total * PAGE, (free + pages::cached().0) * PAGE);
}

/// What files have to do with a lack of memory, and the remedy. `None`: nothing.
pub fn explain() -> Option<String> {
    let Scan { bytes, largest, .. } = Scan::all();
    let named = Vec::from_iter(largest.iter().map(|file| format!("{} ({} MiB)", file.path, file.bytes >> 20)));
    let (colon, named) = (if named.is_empty() { "" } else { ": " }, named.join(", "));
    (bytes >= MIN_BYTES).then(|| format!("files outside of volumes take {} MiB{colon}{named}. {REMEDY}", bytes >> 20))
}

struct File {
    id: FileId,
    bytes: u64,
    path: String,
}

/// A pass over the files in memory. It never waits, and copies no directory, because memory may be exhausted.
#[derive(Default)]
struct Scan {
    bytes: u64,
    /// The largest first.
    largest: Vec<File>,
    visits: u64,
    /// Roots of file systems and deleted files that were counted: many processes lead to the same ones.
    counted: Vec<FileId>,
}

impl Scan {
    fn all() -> Scan {
        let mut scan = Scan::default();
        for process in process::all() {
            if process.is_first() {
                scan.container(&process);
            }
            scan.deleted_files(&process);
        }
        scan
    }

    fn container(&mut self, first: &Process) {
        let own_root = first.context.borrow().root.borrow().clone();
        let root = own_root.ancestors().last().unwrap_or(own_root);
        for mount in root.mounts().iter().chain([&root]).filter(|mount| is_in_memory(mount)) {
            if self.is_new(mount) {
                let path = if Rc::ptr_eq(mount, &root) { Vec::new() } else { mount.path() };
                self.tree(&*mount.node, &mut in_container(first, &path), 0);
            }
        }
    }

    /// A log that was deleted keeps its memory until its writer closes it.
    fn deleted_files(&mut self, process: &Process) {
        let files = process.files.borrow().clone();
        for open in files.starting_at(0).filter_map(|descriptor| files.open(descriptor).ok()) {
            self.visit();
            if let Some(file) = open.dentry.as_ref().filter(|file| file.is_removed() && is_in_memory(file))
                && file.node.attributes().links == 0
                && file.node.pages().is_some_and(|pages| pages.bytes() >= MIN_BYTES)
                && self.is_new(file)
            {
                self.count(&*file.node, &in_container(process, &[&file.path()[..], b" (deleted)"].concat()));
            }
        }
    }

    fn is_new(&mut self, file: &Dentry) -> bool {
        let id = file.node.attributes().id();
        self.counted.binary_search(&id).map_err(|index| self.counted.insert(index, id)).is_err()
    }

    fn visit(&mut self) {
        safepoint();
        self.visits += 1;
    }

    fn tree(&mut self, node: &dyn Node, path: &mut Vec<u8>, depth: usize) {
        self.visit();
        self.count(node, path);
        if depth < MAX_DEPTH {
            let length = path.len();
            visit_loaded(node, |name, child| {
                path.push(b'/');
                path.extend_from_slice(name);
                self.tree(child, path, depth + 1);
                path.truncate(length);
            });
        }
    }

    /// Not inlined, to keep the frames of the recursion small.
    #[inline(never)]
    fn count(&mut self, node: &dyn Node, path: &[u8]) {
        let Some(bytes @ 1..) = node.pages().map(|pages| pages.bytes()) else { return };
        let attributes = node.attributes();
        // Each hard link adds its share.
        self.bytes += bytes.div_ceil(attributes.links.max(1).into());
        let (id, rank) = (attributes.id(), self.largest.partition_point(|file| file.bytes >= bytes));
        if bytes >= MIN_BYTES && rank < MAX_FILES && self.largest.iter().all(|file| file.id != id) {
            self.largest.insert(rank, File { id, bytes, path: shown(path) });
            self.largest.truncate(MAX_FILES);
        }
    }
}

fn is_in_memory(file: &Dentry) -> bool {
    file.node.as_any().is::<MemoryNode>()
}

/// The path behind the name of the process's container, if that has one.
fn in_container(process: &Process, path: &[u8]) -> Vec<u8> {
    let name = process.namespace.name.as_bytes();
    if name.is_empty() { path.to_vec() } else { [name, b":", path].concat() }
}

/// A printable path. A long one loses its middle.
fn shown(path: &[u8]) -> String {
    const HALF: usize = MAX_PATH_BYTES / 2;
    let text = |bytes| String::from_iter(String::from_utf8_lossy(bytes).chars().map(printable));
    match path.len() {
        ..=MAX_PATH_BYTES => text(path),
        length => format!("{}...{}", text(&path[..HALF]), text(&path[length - HALF..])),
    }
}
