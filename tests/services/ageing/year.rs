//! With small maxima, a cluster soon is as full as it ever gets. After that, no further failover, connection or request may
//! leave anything behind. So the number of each in a year does not matter.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use lockstep_os::maxima;
use lockstep_testbed::cluster::{Cluster, HOSTS, OPERATOR};
use lockstep_testbed::site::{NAMES, guests_address};
use support::{TIMEOUT, count_from};

use super::growth::{Figure, Growth};
use super::hosted::{ask, fail_over, protected, watch};
use super::{heap, usage};

/// Each kind of event comes in so many equal steps. The first quarter fills what it can fill, and is compared with the
/// whole: a list that doubles its buffer has done so in between.
const STEPS: u64 = 16;
const CLIENTS: u64 = 8;
/// Buffers that are partly full, and work that is under way. It is the same for any number of events.
const HEAP_NOISE_BYTES: u64 = 64 << 10;
/// A snapshot is due after 1 MiB, and a VM with a disk keeps two. The rest is for segments that are partly needed, and
/// for the time until old ones are deleted.
const MAX_ENTRIES_KIB: u64 = 16 << 10;

fn connect(client: u64) -> TcpStream {
    let connection = TcpStream::connect((guests_address(client as usize % HOSTS.len()), 7000)).unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    connection
}

fn request(mut connection: &TcpStream) {
    let mut answer = [0; 64];
    connection.write_all(&[7; 64]).and_then(|()| connection.read_exact(&mut answer)).unwrap();
    assert_eq!(answer, [7; 64]);
}

/// Lets all clients work at once, each with its number.
fn in_parallel(cluster: &Cluster, work: impl Fn(u64) + Sync) {
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            let (network, work) = (cluster.network(OPERATOR), &work);
            scope.spawn(move || network.within(|| work(client)).unwrap());
        }
    });
}

fn entries_kib(logs: &Path) -> u64 {
    let files =
        logs.read_dir().unwrap().flatten().flat_map(|log| log.path().read_dir().into_iter().flatten().flatten());
    let segments = files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|end| end == "log"));
    segments.map(|segment| usage::files_below(&segment)[1]).sum()
}

fn sample(cluster: &Cluster) -> Vec<Figure> {
    let mut figures = usage::of_guest("vm", &ask(cluster, "exec vm /program /proc/meminfo").unwrap(), 64);
    for host in HOSTS {
        for pid in cluster.network(host).processes() {
            let Some(owner) = usage::owner(NAMES[host], pid) else { continue };
            let counts = ["fd", "task"].map(|directory| usage::count(pid, directory));
            let ([Some(descriptors), Some(threads)], Some(bytes)) = (counts, heap::used_bytes(pid)) else { continue };
            figures.extend([
                Figure::new(&owner, "bytes of heap", bytes, Some(HEAP_NOISE_BYTES)),
                Figure::new(&owner, "descriptors", descriptors, Some(4)),
                // A pool keeps the threads of a burst for some seconds.
                Figure::new(&owner, "threads", threads, Some(8)),
            ]);
        }
        let data = cluster.directory().join(format!("{host}/lib/lockstep/cluster"));
        for directory in ["agent", &format!("arbiter-{}", host + 1), "store"] {
            let (owner, [files, kib]) =
                (format!("{} {directory}/", NAMES[host]), usage::files_below(&data.join(directory)));
            let [log_files, log_kib] = usage::files_below(&data.join(directory).join("logs"));
            figures.push(Figure::new(&owner, "files", files - log_files, Some(4)));
            figures.push(Figure::new(&owner, "KiB", kib - log_kib, Some(512)));
        }
        // The log rises and falls with the snapshots.
        let logs = data.join("store/logs");
        let (owner, entries, [files, kib]) =
            (format!("{} logs/", NAMES[host]), entries_kib(&logs), usage::files_below(&logs));
        assert!((1..=MAX_ENTRIES_KIB).contains(&entries), "{owner} has {entries} KiB of entries");
        figures.push(Figure::new(&owner, "KiB of entries", entries, None));
        figures.push(Figure::new(&owner, "KiB of snapshots", kib.saturating_sub(entries), None));
        figures.push(Figure::new(&owner, "files", files, None));
    }
    figures
}

/// What grows while `step` is repeated, which causes so many `events`.
fn leaks(cluster: &Cluster, what: &str, events: u64, step: impl Fn()) -> Vec<String> {
    let mut growth = Growth::default();
    for done in 1..=STEPS + 2 {
        step();
        // Three samples around the end of the first quarter, and three at the end.
        match done {
            done if (STEPS / 4..STEPS / 4 + 3).contains(&done) => growth.note(2, 4, sample(cluster)),
            STEPS.. => growth.note(3, 4, sample(cluster)),
            _ => {}
        }
    }
    let further = 3 * STEPS / 4 * events;
    println!("{further} further {what}:");
    Vec::from_iter(growth.leaks().into_iter().map(|leak| format!("after {further} further {what}: {leak}")))
}

#[test]
#[ignore = "takes minutes: scripts/campaign ageing year"]
fn no_further_failover_connection_or_request_leaves_anything() {
    let cluster = &Cluster::with_environment(&[(maxima::VARIABLE, "1"), heap::TUNABLES]).unwrap();
    let image = support::linux::compiled_image(cluster.directory(), include_str!("year.c"));
    ask(cluster, &format!("protect vm --memory 272 -p 7000:7000 -v data:/data --root {image} -- /program")).unwrap();
    watch(cluster, "exec vm /program /proc/net/tcp", |sockets| sockets.contains(":1B58 ").then_some(())).unwrap();
    protected(cluster, |_| true).unwrap();

    let scale = count_from("LOCKSTEP_ROUNDS", 1);
    let (requests, connections) = (1024 * scale, 256 * scale);
    let mut found = leaks(cluster, "requests", CLIENTS * requests, || {
        in_parallel(cluster, |client| {
            let connection = connect(client);
            (0..requests).for_each(|_| request(&connection));
        });
    });
    found.extend(leaks(cluster, "connections", CLIENTS * connections, || {
        in_parallel(cluster, |client| (0..connections).for_each(|_| request(&connect(client))));
    }));
    let lasting = cluster.network(OPERATOR).within(|| connect(0)).unwrap();
    found.extend(leaks(cluster, "failovers", 2 * scale, || {
        for _ in 0..2 * scale {
            request(&lasting);
            fail_over(cluster, "vm").unwrap();
        }
    }));
    assert!(found.is_empty(), "{found:#?}");
}
