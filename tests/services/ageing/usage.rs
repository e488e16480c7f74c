//! Counts what guests, the hosts' processes and their directories hold.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use lockstep_testbed::site::Namespace;
use nix::unistd::Pid;

use super::growth::Figure;

/// On KVM, a guest's RAM is anonymous memory too. No other mapping is so large.
const GUEST_RAM_KIB: u64 = 256 << 10;

/// The numbers after `key` at the start of lines.
fn numbers<'a>(text: &'a str, key: &'a str) -> impl Iterator<Item = u64> + 'a {
    text.lines().filter_map(move |line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok())
}

/// The figures in a guest's `/proc/meminfo`. The first one is the kernel's own memory.
pub fn of_guest(name: &str, meminfo: &str, tolerance_kib: u64) -> Vec<Figure> {
    let kib = |key| numbers(meminfo, key).next().unwrap_or_else(|| panic!("no {key} in {meminfo}"));
    let (owner, programs) = (format!("guest {name}"), kib("AnonPages:"));
    let kernel = kib("SUnreclaim:") + kib("PageTables:") + kib("KernelStack:");
    vec![
        // V8 scatters its heap in pieces of 256 KiB, each of which needs two page tables.
        Figure { allowance: programs / 32, ..Figure::new(&owner, "KiB of the kernel", kernel, Some(tolerance_kib)) },
        Figure::new(&owner, "KiB of page tables", kib("PageTables:"), None),
        Figure::new(&owner, "KiB of programs", programs, None),
        Figure::new(&owner, "KiB of files in memory", kib("Shmem:"), None),
    ]
}

/// The heap and stacks of a process. `None`: it has ended.
pub fn memory_kib(pid: Pid) -> Option<u64> {
    let maps = fs::read_to_string(format!("/proc/{pid}/smaps")).ok().filter(|maps| !maps.is_empty())?;
    let mappings = numbers(&maps, "Size:").zip(numbers(&maps, "Anonymous:"));
    Some(mappings.filter(|(size, _)| *size < GUEST_RAM_KIB).map(|(_, anonymous)| anonymous).sum())
}

/// The free memory at the ends of the heaps of a process's threads, as glibc's arenas show it. It rises in steps with the
/// largest temporary buffers so far, up to a limit.
pub fn heap_ends_kib(pid: Pid) -> Option<u64> {
    const HEAP_ALIGNMENT: u64 = 64 << 20;
    const TOP_OFFSET: u64 = 0x60;
    const MAX_KIB: u64 = 4 << 10;
    let (maps, memory) =
        (fs::read_to_string(format!("/proc/{pid}/maps")).ok()?, fs::File::open(format!("/proc/{pid}/mem")).ok()?);
    let word = |at: u64| {
        let mut bytes = [0; 8];
        memory.read_exact_at(&mut bytes, at).ok().map(|()| u64::from_ne_bytes(bytes))
    };
    let end_kib = |heap: u64| {
        // An arena follows the header of its first heap, which points to it.
        let arena = word(heap).filter(|arena| (heap + 8..heap + 64).contains(arena))?;
        Some(MAX_KIB.min(word(word(arena + TOP_OFFSET)? + 8)? >> 10))
    };
    let private = maps.lines().filter(|line| line.contains(" rw-p "));
    let starts = private.filter_map(|line| u64::from_str_radix(line.split_once('-')?.0, 16).ok());
    Some(starts.filter(|start| start % HEAP_ALIGNMENT == 0).filter_map(end_kib).sum())
}

/// The figures of each process of lockstep on a host. Stubs have other names, and only their guests' memory.
pub fn of_processes(host: &str, network: &Namespace, tolerance_kib: u64) -> Vec<Figure> {
    of_processes_allowing(host, network, tolerance_kib, |_| Some(0))
}

/// The same, with an [allowance](Figure::allowance) for the memory of each.
pub fn of_processes_allowing(
    host: &str,
    network: &Namespace,
    tolerance_kib: u64,
    allowance_kib: fn(Pid) -> Option<u64>,
) -> Vec<Figure> {
    let of_process = |pid: Pid| {
        let owner = owner(host, pid)?;
        Some([
            Figure {
                allowance: allowance_kib(pid)?,
                ..Figure::new(&owner, "KiB", memory_kib(pid)?, Some(tolerance_kib))
            },
            Figure::new(&owner, "descriptors", count(pid, "fd")?, Some(4)),
            Figure::new(&owner, "threads", count(pid, "task")?, Some(3)),
        ])
    };
    let figures = Vec::from_iter(network.processes().into_iter().filter_map(of_process).flatten());
    assert!(!figures.is_empty(), "{host} runs no process of lockstep");
    figures
}

/// Names a process of lockstep. `None`: it is another program, or has ended.
pub fn owner(host: &str, pid: Pid) -> Option<String> {
    fs::read_to_string(format!("/proc/{pid}/comm")).ok().filter(|name| name == "lockstep\n")?;
    Some(format!("{host} {} [{pid}]", job(pid)?))
}

/// The number of entries in one of a process's directories in `/proc`.
pub fn count(pid: Pid, directory: &str) -> Option<u64> {
    Some(fs::read_dir(format!("/proc/{pid}/{directory}")).ok()?.count() as u64)
}

/// The subcommand of a process, or `replica of VM`.
pub fn job(pid: Pid) -> Option<String> {
    let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
    let mut words = line.split(['\0', '=']);
    Some(match words.nth(1)? {
        "primary" | "backup" => format!("replica of {}", words.skip_while(|word| *word != "--name").nth(1)?),
        command => command.into(),
    })
}

/// The number of files below a path, and their KiB. They may vanish meanwhile.
pub fn files_below(path: &Path) -> [u64; 2] {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => {
            let entries = fs::read_dir(path).into_iter().flatten().flatten();
            entries.map(|entry| files_below(&entry.path())).fold([0, 0], |sum, one| [sum[0] + one[0], sum[1] + one[1]])
        }
        Ok(found) => [1, found.blocks() / 2],
        Err(_) => [0, 0],
    }
}
