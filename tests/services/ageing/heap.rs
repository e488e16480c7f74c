//! Counts the bytes that a process has allocated and not freed. Unlike its resident memory, they do not rise in steps.

use std::fs;
use std::os::unix::fs::FileExt;

use nix::unistd::Pid;

/// Makes glibc keep all blocks in one heap, and mark each as free at once.
pub const TUNABLES: (&str, &str) = (
    "GLIBC_TUNABLES",
    "glibc.malloc.arena_max=1:glibc.malloc.mmap_max=0:glibc.malloc.tcache_count=0:glibc.malloc.mxfast=0",
);
/// The process runs while its heap is read, which can tear the copy.
const MAX_READS: usize = 100;

/// The bytes in use of a process that has the [`TUNABLES`]. `None`: it has ended.
pub fn used_bytes(pid: Pid) -> Option<u64> {
    for _ in 0..MAX_READS {
        let maps = fs::read_to_string(format!("/proc/{pid}/maps")).ok()?;
        let heap = maps.lines().filter(|line| line.ends_with("[heap]"));
        let bounds = heap.flat_map(|line| line.split([' ', '-']).take(2));
        let bounds = Vec::from_iter(bounds.map(|bound| u64::from_str_radix(bound, 16).unwrap()));
        let mut copy = vec![0; (bounds.last()? - bounds[0]) as usize];
        let memory = fs::File::open(format!("/proc/{pid}/mem")).ok()?;
        if let Some(used) = memory.read_exact_at(&mut copy, bounds[0]).ok().and_then(|()| walk(&copy)) {
            return Some(used);
        }
    }
    panic!("the heap of process {pid} never holds still");
}

/// A block's second word is its size, whose lowest bit says that the block before is in use. The last block is free.
fn walk(heap: &[u8]) -> Option<u64> {
    let (mut at, mut before, mut used) = (0, 0, 0);
    while at != heap.len() {
        let word = u64::from_ne_bytes(*heap.get(at + 8..)?.first_chunk()?);
        used += before * (word & 1);
        before = Some(word & !15).filter(|size| (16..=heap.len() as u64).contains(size))?;
        at += before as usize;
    }
    Some(used)
}
