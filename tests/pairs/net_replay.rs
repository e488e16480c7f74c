//! Tests that a guest with a network replays exactly. Debian's redis-server is recorded while it serves
//! `redis-benchmark`. The replay has no network but gives the same packets and digests. `LOCKSTEP_LOADS=n` sets the
//! number of loads (default 3), and `LOCKSTEP_REQUESTS=n` adds one with that many requests (`scripts/campaign net`).

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use lockstep_machine::log::entry::Body;
use lockstep_machine::machine::packets::{HEADER, Packets};
use lockstep_testbed::load::redis::Reply;
use lockstep_testbed::process::{Process, confine};
use lockstep_testbed::site::{GUEST, SERVER, Site, net_option};
use support::disk_pair::volume;
use support::linux::redis_image;
use support::net::{open, start};
use support::pair::Setup;
use support::recording::machine::{read_log, write_log};
use support::{Random, count_from, eventually, lockstep_path, recording, seed};

/// A running recording.
struct Recorder {
    side: Process,
    site: Site,
}

impl Recorder {
    #[track_caller]
    fn start(log: &Path) -> Recorder {
        Self::of(log, &[], &Setup::redis())
    }

    /// Starts a recording of another server, with more options.
    #[track_caller]
    fn of(log: &Path, options: &[String], server: &Setup) -> Recorder {
        let site = Site::new(2, 0).unwrap();
        let words = ["record", "--detached", "--digest-interval", "100", "--memory", "512", "--log"].map(str::to_owned);
        // Overwrite the log each time, because the logs of long runs would fill the disk.
        let rest = [log.display().to_string(), "--overwrite".into(), "--net".into(), net_option()];
        let guest = server.boots();
        let side =
            Process::lockstep("recorder", Some(&site.host(0)), [&words[..], &rest[..], options, &guest].concat())
                .unwrap();
        eventually("the guest's server answers", || {
            let mut connection = open(SERVER, &site.client()).ok()?;
            (connection.ask(&["PING"]).ok()? == Reply::Simple("PONG".into())).then_some(())
        });
        Recorder { side, site }
    }

    #[track_caller]
    fn benchmark(&self, words: &[&str]) -> String {
        let mut command = Command::new("redis-benchmark");
        command.args(["-h", GUEST, "-q"]).args(words);
        confine(&mut command, Some(&self.site.client())).unwrap();
        // There is no time limit, because a campaign makes many requests.
        let output = command.output().expect("redis-benchmark is installed");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    #[track_caller]
    fn stop(mut self) {
        let console = self.side.address("console").unwrap();
        start(&self.site.host(0), &[lockstep_path(), "stop", &console]).succeeds().unwrap();
        self.side.ends().unwrap();
        let said = self.side.said();
        assert!(said.iter().any(|line| line.contains("recorded ")), "{said:?}");
    }
}

/// Replays the log, checks that the replay is equivalent, and prints its numbers of packets and digests.
#[track_caller]
fn replays(log: &Path, what: &str) {
    let (_, entries) = read_log(log);
    let (mut events, mut received, mut sent, mut digests) = (0, 0, 0, 0);
    for entry in &entries {
        match &entry.body {
            Body::Packets(batch) => {
                events += 1;
                received += batch.len();
            }
            Body::Sent { packets, .. } => sent += *packets as usize,
            Body::Digest(_) => digests += 1,
            _ => {}
        }
    }
    let length = std::fs::metadata(log).expect("the log").len();
    let begun = Instant::now();
    let output = std::process::Command::new(lockstep_path())
        .args(["replay", "--json", "--root", &redis_image()])
        .arg(log)
        .output()
        .expect("it starts");
    let told = String::from_utf8_lossy(&output.stdout).into_owned();
    let replayed: serde_json::Value = serde_json::from_str(&told).unwrap_or_default();
    let kept = format!("lockstep replay {}", log.display());
    if !(output.status.success() && replayed["equivalent"] == true && replayed["complete"] == true) {
        // Keep the log of a failed replay.
        let keep = std::env::temp_dir().join(format!("net-replay-{}.log", std::process::id()));
        std::fs::copy(log, &keep).expect("a copy");
        panic!("{what}: {kept} (kept as {}): {told}{}", keep.display(), String::from_utf8_lossy(&output.stderr));
    }
    assert_eq!(replayed["digests"], digests, "{told}");
    assert!(received > 100 && sent > 100 && digests > 3, "{received} in, {sent} out, {digests} digests");
    println!(
        "{what}: {received} packets in {events} events, {sent} sent, {digests} digests, log {:.1} MB, replayed in \
         {:.1} s",
        length as f64 / 1e6,
        begun.elapsed().as_secs_f64()
    );
}

/// A load of up to 20,000 requests, with different requests each time.
fn load(random: &mut Random, number: u64) -> Vec<String> {
    let tests =
        ["set,get", "incr,lpush,rpush,lpop,rpop", "sadd,hset,spop,zadd,zpopmin", "ping,mset", "lpush,lrange_100"];
    let tests = tests[number as usize % tests.len()];
    let clients = *random.pick(&[1, 8, 20, 50]);
    let pipeline = *random.pick(&[1, 4, 16]);
    // Requests that come one at a time take much longer.
    let count = (2000 * clients * pipeline).min(20_000);
    let count = count / (tests.split(',').count() as u64 + u64::from(tests.contains("lrange")) * 6);
    let bytes = *random.pick(&[3, 64, 700, 4000]);
    let keys = *random.pick(&[1, 100, 10_000]);
    format!("-t {tests} -n {count} -c {clients} -P {pipeline} -d {bytes} -r {keys}")
        .split(' ')
        .map(Into::into)
        .collect()
}

#[test]
fn a_recorded_server_replays_with_all_digests_equal() {
    let seed = seed();
    let mut random = Random::new(seed);
    let directory = tempfile::tempdir().expect("a directory");
    let loads = count_from("LOCKSTEP_LOADS", 2);
    for number in 0..loads {
        let log = directory.path().join("redis.log");
        let options = load(&mut random, number);
        let what = format!("seed {seed} load {number}: {}", options.join(" "));
        println!("{what}");
        let recorder = Recorder::start(&log);
        recorder.benchmark(&options.iter().map(String::as_str).collect::<Vec<_>>());
        recorder.stop();
        replays(&log, &what);
    }
    let requests = count_from("LOCKSTEP_REQUESTS", 0);
    if requests > 0 {
        let log = directory.path().join("redis.log");
        let recorder = Recorder::start(&log);
        let each = (requests / 2).to_string();
        let said =
            recorder.benchmark(&["-t", "set,get", "-n", &each, "-c", "50", "-P", "16", "-d", "16", "-r", "10000"]);
        // Print the last report of each test.
        said.split(['\r', '\n'])
            .filter(|line| line.contains("requests per second"))
            .for_each(|line| println!("{line}"));
        recorder.stop();
        replays(&log, &format!("{requests} requests"));
    }
    println!("{loads} loads replayed with all digests equal");
}

/// The replay of a server with its data on a disk needs neither the image nor the network.
#[test]
fn a_recorded_server_with_a_disk_replays_without_it() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let (log, disk) = (directory.path().join("redis.log"), directory.path().join("disk.img"));
    volume(&disk);
    let recorder = Recorder::of(&log, &["--disk".into(), disk.display().to_string()], &Setup::durable_redis());
    recorder.benchmark(&["-t", "set,incr,lpush", "-n", "2000", "-c", "10", "-d", "300", "-r", "1000"]);
    recorder.stop();
    std::fs::remove_file(&disk).expect("the image is removed");
    let (_, entries) = read_log(&log);
    let written = entries.iter().filter(|entry| matches!(entry.body, Body::Disk(_))).count();
    assert!(written > 50, "{written} batches of completions");
    replays(&log, &format!("{written} batches of completions"));
}

/// Replays in a sequence of machines. The captured state must be complete, also with packets in the rings and while the
/// server waits for more.
#[test]
fn a_recorded_server_goes_on_in_another_machine() {
    let directory = tempfile::tempdir().expect("a directory");
    let log = directory.path().join("redis.log");
    let recorder = Recorder::start(&log);
    recorder.benchmark(&["-t", "set,get,lpush", "-n", "3000", "-c", "8", "-d", "300", "-r", "1000"]);
    recorder.stop();
    let (_, entries) = read_log(&log);
    let seed = seed();
    let (end, moves, tally, _) = recording::moving::replay_moving(&log, seed, 100);
    println!("seed {seed}: {moves:?}, {} digests", tally.digests);
    // The server ended after the request to stop.
    assert!(matches!(end, Ok(lockstep_machine::machine::interface::EndReason::Exit(0))), "seed {seed}: {end:?}");
    assert_eq!(tally.digests, recording::machine::digests(&entries));
    // The number of possible moves depends on how requests coincided. Usually there are dozens.
    assert!(moves.moves >= 5 && moves.waiting > 0, "{moves:?}");
}

/// A changed packet must change the execution. Otherwise the equal replays above would prove nothing. The first byte of
/// a request is changed, so that the answer changes too. Another value in a request would only be stored, and might be
/// overwritten before the next digest.
#[test]
fn another_packet_is_another_execution() {
    let directory = tempfile::tempdir().expect("a directory");
    let log = directory.path().join("redis.log");
    let recorder = Recorder::start(&log);
    recorder.benchmark(&["-t", "set", "-n", "2000", "-c", "4", "-d", "100"]);
    recorder.stop();
    let (boot, mut entries) = read_log(&log);
    let batches = entries.iter_mut().filter_map(|entry| match &mut entry.body {
        Body::Packets(batch) if batch.iter().any(|packet| packet.len() > 150) => Some(batch),
        _ => None,
    });
    let batch = batches.take(100).last().expect("packets with requests in them");
    let mut changed = Packets::new();
    for packet in batch.iter() {
        let mut packet = packet.to_vec();
        if packet.len() > 150 {
            // After the virtio-net, Ethernet, IPv4 and TCP headers. The thirteenth byte of the TCP header has its
            // length.
            const TCP: usize = HEADER + 14 + 20;
            let request = TCP + usize::from(packet[TCP + 12] >> 4) * 4;
            assert_eq!(packet[request], b'*', "a request in the Redis protocol");
            packet[request] = b'+';
        }
        changed.push(&packet);
    }
    *batch = changed;
    write_log(&log, &boot, &entries);
    let output = std::process::Command::new(lockstep_path()).arg("replay").arg(&log).output().expect("it starts");
    assert_eq!(output.status.code(), Some(3), "{}", String::from_utf8_lossy(&output.stdout));
}
