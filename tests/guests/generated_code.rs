//! Tests what long loops of generated code cost a log and its replay.

use std::fs::File;
use std::os::fd::FromRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lockstep_hypervisor::execution::Backends;
use lockstep_hypervisor::execution::file_log::FileSource;
use lockstep_hypervisor::execution::replayer::Replayer;
use lockstep_machine::log::entry::Body;
use lockstep_machine::log::file::LogReader;
use lockstep_machine::machine::interface::EndReason;
use lockstep_machine::machine::{Machine, Tracking, root_image};
use support::linux::{brought_or_compiled_image, is_software};
use support::recording::machine::{Terminal, read_log};
use support::recording::process::{lockstep, path, text};

/// The size of the program's heap.
const HEAP_PAGES: usize = 8192;

fn image(directory: &Path) -> String {
    brought_or_compiled_image(directory, "long_loops", include_str!("programs/long_loops.c"))
}

fn record(directory: &Path, image: &str, pattern: &str) -> PathBuf {
    let log = directory.join(format!("{pattern}.log"));
    let options = ["record", "--memory", "272", "--log", path(&log), "--root", image];
    let recorded = lockstep(&[&options[..], &["--", "/program", pattern]].concat());
    assert_eq!(recorded.stdout, b"done\n", "{}", text(&recorded));
    log
}

/// The preemptions in a log, and their pages.
fn preemptions(log: &Path) -> (usize, usize) {
    read_log(log).1.iter().fold((0, 0), |(states, pages), entry| match &entry.body {
        Body::Preemption(part) => (states + usize::from(part.is_last), pages + usize::from(part.pages)),
        _ => (states, pages),
    })
}

/// Records and replays a pattern of the program. Returns its [`preemptions`].
fn preemptions_of(pattern: &str) -> (usize, usize) {
    let directory = tempfile::tempdir().unwrap();
    let log = record(directory.path(), &image(directory.path()), pattern);
    let replayed = text(&lockstep(&["replay", path(&log)]));
    assert!(replayed.contains("stdout: equivalent"), "{replayed}");
    let (states, pages) = preemptions(&log);
    println!("{pattern}: {states} preemptions with {pages} pages");
    (states, pages)
}

#[test]
fn a_loop_that_touches_no_memory_does_not_log_the_heap() {
    let (states, pages) = preemptions_of("spin");
    assert!(states > 0 && pages < HEAP_PAGES / 2);
}

#[test]
fn a_loop_that_only_reads_does_not_log_the_heap() {
    assert!(preemptions_of("sum").1 < HEAP_PAGES / 2);
}

#[test]
fn system_calls_and_their_trace_read_hidden_pages() {
    let directory = tempfile::tempdir().unwrap();
    let log = record(directory.path(), &image(directory.path()), "calls");
    let replayed = text(&lockstep(&["replay", "--strace=writev", path(&log)]));
    assert!(replayed.contains("stdout: equivalent"), "{replayed}");
    let with_contents = replayed.lines().filter(|line| line.contains(" writev(4, [\""));
    assert_eq!(with_contents.count(), HEAP_PAGES.div_ceil(7));
}

/// Without them, each of the program's 100 signals needs a preemption.
#[test]
fn an_executable_heap_has_tripwires() {
    assert!(preemptions_of("executable").0 < 33);
}

/// A chain trips 256 times in each of the program's 2,000 rounds, and each trip passes safepoints.
#[test]
fn short_loops_of_random_writes_lose_their_chain_after_a_preemption() {
    let directory = tempfile::tempdir().unwrap();
    let log = record(directory.path(), &image(directory.path()), "scatter");
    assert!(preemptions(&log).0 > 0);
    let safepoints = read_log(&log).1.last().unwrap().at.polls;
    assert!(safepoints < 512_000, "{safepoints} safepoints");
}

/// KVM's count of the page faults that it has resolved for the one vCPU of this process.
fn faults_of_kvm() -> u64 {
    const KVM_GET_STATS_FD: u64 = 0xaece;
    let is_vcpu = |link: &PathBuf| link.read_link().is_ok_and(|to| to == Path::new("anon_inode:kvm-vcpu:0"));
    let vcpu = Path::new("/proc/self/fd").read_dir().unwrap().map(|entry| entry.unwrap().path()).find(is_vcpu).unwrap();
    let vcpu = vcpu.file_name().unwrap().to_str().unwrap().parse().unwrap();
    // SAFETY: the request has no argument, and returns a new descriptor.
    let stats =
        unsafe { File::from_raw_fd(nix::errno::Errno::result(nix::libc::ioctl(vcpu, KVM_GET_STATS_FD, 0)).unwrap()) };
    let bytes = |at: u64| {
        let mut bytes = [0; 8];
        stats.read_exact_at(&mut bytes, at).unwrap();
        bytes
    };
    let word = |at| u64::from_le_bytes(bytes(at)) & 0xffff_ffff;
    // Fields of `kvm_stats_header`. A `kvm_stats_desc` has its value's offset at 8, and its name at 16.
    let [name_bytes, count, descriptors, values] = [4, 8, 16, 20].map(word);
    let mut all = (0..count).map(|index| descriptors + index * (16 + name_bytes));
    u64::from_le_bytes(bytes(values + word(all.find(|at| bytes(at + 16) == *b"pf_fixed").unwrap() + 8)))
}

/// The program reads its heap after each of ten loops. Shadow page tables cannot be kept, so without hardware
/// virtualisation only the replay itself is checked; scripts/test-emulated runs this with nested paging.
#[test]
fn a_replay_keeps_its_nested_page_tables_through_preemptions() {
    let directory = tempfile::tempdir().unwrap();
    let image = image(directory.path());
    root_image::open(Path::new(&image)).unwrap();
    let [once, often] = [1, 10].map(|loops| {
        let log = record(directory.path(), &image, &loops.to_string());
        assert!(preemptions(&log).0 >= loops);
        let reader = LogReader::open(&log).unwrap();
        let mut machine = Machine::new(reader.boot(), Tracking::On).unwrap();
        let backends = Backends::console(Arc::new(Terminal::default()));
        let end = machine.run(&mut Replayer::new(FileSource::new(reader, Arc::default()), backends));
        assert!(matches!(end, Ok(EndReason::Exit(0))), "{end:?}");
        (!is_software()).then(faults_of_kvm)
    });
    if let Some((once, often)) = once.zip(often) {
        println!("{once} faults with one loop, {often} with ten");
        assert!(often < once + 2 * HEAP_PAGES as u64);
    }
}
