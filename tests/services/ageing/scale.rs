//! Compares the counts of some work at one size and at ten times that, and checks that finished work keeps no memory.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use lockstep_hypervisor::control::request;
use lockstep_testbed::cluster::{Cluster, HOSTS};
use lockstep_testbed::process::{Process, lockstep};
use lockstep_testbed::site::NAMES;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use support::{TIMEOUT, count_from};
use tempfile::TempDir;

use super::growth::Growth;
use super::hosted::{ask, protected};
use super::usage;
use crate::files::output;
use crate::trial::wait;

/// Linear work grows tenfold, and quadratic work a hundredfold. Caches spare the smaller size a larger share.
const MAX_FACTOR: u64 = 30;
/// With the least memory and blocks of 1 KiB, the guest caches 16,384 files, and the metadata of as many.
const FILES: u64 = 25_000;

type Counts = Vec<(&'static str, u64)>;

fn assert_linear(what: &str, size: u64, work: impl FnMut(u64) -> Counts) {
    let [small, large] = [size, 10 * size].map(work);
    let mut is_linear = true;
    for ((name, small), (_, large)) in small.into_iter().zip(large) {
        println!("{size} {what}, and ten times as many: {small} → {large} {name} ({:.1})", large as f64 / small as f64);
        is_linear &= small > 0 && large <= MAX_FACTOR * small;
    }
    assert!(is_linear, "a count is missing, or grows faster than the {what}");
}

/// A guest that runs `scale.c`, and has done the work in its arguments.
struct Guest {
    process: Process,
    directory: TempDir,
}

impl Guest {
    const CONTROL: &str = "127.0.0.1:7701";

    fn start(work: &[&str]) -> Self {
        support::offline::go_offline();
        let directory = tempfile::tempdir().unwrap();
        let image = support::linux::compiled_image(directory.path(), include_str!("scale.c"));
        let mut command =
            lockstep("run --memory 272 --ulimit nofile=20000 --net user -p 7000:7000 --pcap pcap".split(' '));
        command.current_dir(&directory);
        if let ["files" | "names", _] = work {
            let format = "-t ext4 -b 1024 -I 256 -N 300000 disk 2G".split(' ');
            output(Command::new("mke2fs").args(format).current_dir(&directory)).unwrap();
            command.args(["--disk", "disk"]);
        }
        command.args(["--control", Self::CONTROL, "--root", &image, "--", "/program"]).args(work);
        let process = Process::start("guest", command, None).unwrap();
        wait(
            "the work is done",
            || Ok(process.said().iter().any(|line| line.trim() == "ready") || process.has_ended()),
        )
        .unwrap();
        assert!(!process.has_ended(), "{:?}", process.said());
        Guest { process, directory }
    }

    /// A connection on which the guest has answered.
    fn connect(&self) -> TcpStream {
        let mut connection = TcpStream::connect("127.0.0.1:7000").unwrap();
        connection.set_read_timeout(Some(TIMEOUT)).unwrap();
        connection.write_all(b"?").and_then(|()| connection.read_exact(&mut [0])).unwrap();
        connection
    }

    fn host_kib(&self) -> u64 {
        usage::memory_kib(self.process.pid()).expect("the guest runs")
    }

    /// The packets so far, without keep-alive probes and their answers: each open connection has one in a minute.
    fn packets(&self) -> u64 {
        const IP: usize = 14;
        const TCP: usize = IP + 20;
        let capture = std::fs::read(self.directory.path().join("pcap")).unwrap();
        let (mut rest, mut packets, mut probes, mut acknowledged) = (&capture[24..], 0, 0, BTreeMap::new());
        while let Some((header, after)) = rest.split_first_chunk::<16>()
            && let Some((frame, after)) = after.split_at_checked(u16::from_le_bytes([header[8], header[9]]).into())
        {
            (rest, packets) = (after, packets + 1);
            if frame[IP - 2..IP] == [8, 0] && frame[IP + 9] == 6 {
                let word = |at: usize| u32::from_be_bytes(*frame[at..].first_chunk().unwrap());
                let [ports, sequence, next] = [TCP, TCP + 4, TCP + 8].map(word);
                acknowledged.insert(ports.rotate_left(16), next);
                // A probe has no data, and the number of a byte that has arrived.
                let is_empty = word(IP) & 0xffff == 20 + 4 * (word(TCP + 12) >> 28);
                probes += u64::from(is_empty && acknowledged.get(&ports) == Some(&sequence.wrapping_add(1)));
            }
        }
        println!("{packets} packets, of which {probes} are probes");
        packets - 2 * probes
    }

    fn counts(&self) -> Counts {
        std::thread::sleep(lockstep_testbed::pair::SETTLE);
        let status = support::console::status(Self::CONTROL, None).expect("a status");
        println!("{} ms of processor time", status.usage.unwrap().cpu_ns / 1_000_000);
        let mut counts = vec![("exits", status.instant_exits), ("safepoints", status.instant_polls)];
        if let Some(disk) = status.disk {
            counts.extend([("bytes read", disk.read_bytes), ("bytes written", disk.written_bytes)]);
        }
        counts
    }
}

#[test]
fn ended_connections_take_no_memory_of_the_host() {
    let guest = Guest::start(&[]);
    let [before, after] = [1500, count_from("LOCKSTEP_CONNECTIONS", 4000)].map(|count| {
        for _ in 0..count {
            // The end that closes first enters TIME-WAIT.
            let mut connection = guest.connect();
            connection.shutdown(Shutdown::Write).unwrap();
            assert_eq!(connection.read(&mut [0]).unwrap(), 0);
        }
        guest.host_kib()
    });
    println!("the hypervisor has gone from {before} to {after} KiB");
    assert!(after < before + 1024);
}

#[test]
fn finished_snapshots_take_no_memory_of_the_host() {
    let guest = Guest::start(&["dirty"]);
    let (before, mut connection) = (guest.host_kib(), None);
    let holds_pages = || guest.host_kib() > before + (24 << 10);
    let snapshot = request::snapshot(Guest::CONTROL, TIMEOUT, |_, _| {
        // The host's copies of new page tables then lie behind the pages, and keep the heap from shrinking.
        if connection.is_none() && holds_pages() {
            connection = Some(guest.connect());
        }
        Ok(())
    });
    assert!(tokio::runtime::Runtime::new().unwrap().block_on(snapshot).unwrap().accepted);
    let released = wait("the memory is released", || Ok(!holds_pages()));
    println!("the hypervisor has gone from {before} to {} KiB", guest.host_kib());
    released.unwrap();
}

#[test]
fn finished_switches_take_no_memory_of_the_hosts() {
    let cluster = Cluster::start().unwrap();
    let image = support::linux::busybox_image(cluster.directory(), "root", &[]);
    ask(&cluster, &format!("protect vm --memory 272 --root {image} -- /bin/busybox sleep 1d")).unwrap();
    let replicas = || {
        protected(&cluster, |_| true).unwrap();
        let all = HOSTS.into_iter().flat_map(|host| usage::of_processes(NAMES[host], &cluster.network(host), 1024));
        Vec::from_iter(all.filter(|it| it.owner.contains("replica")))
    };
    let (mut growth, rounds) = (Growth::default(), 96);
    for round in 0..rounds {
        growth.note(round, rounds, replicas());
        ask(&cluster, "switch vm").unwrap();
    }
    let leaks = growth.leaks();
    assert!(leaks.is_empty(), "{leaks:#?}");
}

#[test]
#[ignore = "takes minutes: scripts/campaign ageing"]
fn ten_times_the_files() {
    assert_linear("files", FILES, |count| Guest::start(&["files", &count.to_string()]).counts());
}

#[test]
#[ignore = "takes minutes: scripts/campaign ageing"]
fn ten_times_the_names_in_a_directory() {
    assert_linear("names", FILES, |count| Guest::start(&["names", &count.to_string()]).counts());
}

#[test]
fn ten_times_the_connections() {
    let (_, limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, limit, limit).unwrap();
    assert_linear("connections", 1500, |count| {
        let guest = Guest::start(&[]);
        let before = guest.host_kib();
        let _open = Vec::from_iter((0..count).map(|_| guest.connect()));
        [guest.counts(), vec![("packets", guest.packets()), ("KiB of the host", guest.host_kib() - before)]].concat()
    });
}

#[test]
fn ten_times_the_vms() {
    let cluster = Cluster::start().unwrap();
    let image = support::linux::busybox_image(cluster.directory(), "root", &[]);
    let sent_by = |host| {
        let devices = cluster.network(host).within(|| std::fs::read_to_string("/proc/thread-self/net/dev"));
        let sent = |line: &str| line.split_once(':')?.1.split_whitespace().nth(8)?.parse::<u64>().ok();
        devices.unwrap().unwrap().lines().filter_map(sent).sum::<u64>()
    };
    let count = || -> Counts {
        // The nodes look at a new log more often. Later, most of their work comes once a minute.
        std::thread::sleep(Duration::from_secs(80));
        let (begun, before) = (Instant::now(), HOSTS.map(sent_by));
        std::thread::sleep(Duration::from_secs(60));
        let sent: u64 = HOSTS.into_iter().map(|host| sent_by(host) - before[host]).sum();
        let mut counts = vec![("bytes sent in a second", 1000 * sent / begun.elapsed().as_millis() as u64)];
        let figures = HOSTS.map(|host| usage::of_processes(NAMES[host], &cluster.network(host), 0));
        for what in ["KiB", "descriptors", "threads"] {
            counts.push((what, figures.iter().flatten().filter(|it| it.what == what).map(|it| it.value).sum()));
        }
        counts
    };
    let (empty, mut running) = (count(), 0);
    assert_linear("VMs", 2, |wanted| {
        for vm in std::mem::replace(&mut running, wanted)..wanted {
            let protect = format!("protect vm-{vm} --memory 272 --root {image} -- /bin/busybox sleep 1d");
            cluster.lockstep(0, protect.split(' ')).and_then(Process::succeeds).unwrap();
        }
        protected(&cluster, |_| true).unwrap();
        count().into_iter().zip(&empty).map(|((what, all), (_, base))| (what, all.saturating_sub(*base))).collect()
    });
}
