//! A process that is killed while its threads write, flush and make checkpoints loses nothing that was flushed.

use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command as Process, Stdio};
use std::sync::mpsc;
use std::thread;

use lockstep_kernels::random::Random;
use lockstep_store::blocks::access::StoredVolume;
use lockstep_store::blocks::store::{Options, Store};
use lockstep_store::chain::storage::{
    BLOCK_BYTES, Change, Command, Event, Record, Storage, Uncommitted, Version, View,
};

use crate::{give, options};

const DIRECTORY: &str = "LOCKSTEP_KILLED_DIRECTORY";
const BLOCKS: u64 = 200;

/// The blocks that a record changes. Some make or delete a snapshot instead.
fn blocks(number: u64) -> Range<u64> {
    if [40, 90].contains(&(number % 100)) {
        return 0..0;
    }
    let mut random = Random::new(number);
    let first = random.below(BLOCKS - 8);
    first..first + 1 + random.below(8)
}

/// The content that a record gives its blocks. Every fifth one clears them.
fn content(number: u64) -> Vec<u8> {
    let word = if number.is_multiple_of(5) { 0 } else { number };
    word.to_le_bytes().repeat(BLOCK_BYTES as usize / 8)
}

fn record(epoch: u64, number: u64) -> Record {
    let Range { start, end } = blocks(number);
    let (at, length) = (start * BLOCK_BYTES, (end - start) * BLOCK_BYTES);
    let change = match number % 100 {
        40 => Change::Snapshot { name: "s".into(), blocks: BLOCKS },
        90 => Change::DeleteSnapshot { name: "s".into() },
        _ if number.is_multiple_of(5) => Change::Clear { at, length, may_free: true },
        _ => Change::Write { at, data: content(number).repeat((end - start) as usize).into() },
    };
    Record { version: Version { epoch, number }, client: 1, request: number, generation: 0, change }
}

fn open(directory: &Path) -> std::sync::Arc<Store> {
    Store::open(directory, Options { threads: true, ..options() }).unwrap()
}

fn write_on(volume: &StoredVolume, name: &str, events: &mpsc::Receiver<Event>) {
    let contents = volume.contents().unwrap();
    let epoch = contents.since + 1;
    give(volume, [Command::Enter { since: epoch, uncommitted: Uncommitted::Commit }]);
    for number in contents.last.number + 1.. {
        let record = record(epoch, number);
        let upto = record.version;
        give(volume, [Command::Append(record)]);
        if number.is_multiple_of(3) {
            give(volume, [Command::Commit(upto), Command::Sync { upto }]);
            while events.recv().unwrap() != (Event::Synced { upto }) {}
            println!("flushed {name} {number}");
        }
    }
}

/// The process that gets killed.
fn writer(directory: std::ffi::OsString) {
    // An error in one thread must not go unnoticed while the other one goes on.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        std::process::exit(1);
    }));
    let store = open(Path::new(&directory));
    thread::scope(|scope| {
        for name in ["a", "b"] {
            let (sender, events) = mpsc::channel();
            let volume = store.volume(name, move |event| sender.send(event).unwrap_or_default()).unwrap();
            scope.spawn(move || write_on(&volume, name, &events));
        }
    });
}

#[test]
fn a_killed_process_loses_nothing_that_was_flushed() {
    if let Some(directory) = std::env::var_os(DIRECTORY) {
        return writer(directory);
    }
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    for name in ["a", "b"] {
        store.create_volume(name, BLOCKS * BLOCK_BYTES, 0).unwrap();
    }
    drop(store);
    let mut random = Random::new(1);
    let mut flushed = [0, 0];
    for round in 0..20 {
        let mut writer = Process::new(std::env::current_exe().unwrap())
            .args(["--exact", "killed::a_killed_process_loses_nothing_that_was_flushed", "--nocapture", "--quiet"])
            .env(DIRECTORY, directory.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(writer.stdout.take().unwrap()).lines().map_while(Result::ok);
        let mut note = |line: String| {
            let words: Vec<&str> = line.split(' ').collect();
            if let ["flushed", name, number] = words[..] {
                flushed[usize::from(name == "b")] = number.parse().unwrap();
            }
        };
        lines.by_ref().take(1 + random.below(200) as usize).for_each(&mut note);
        writer.kill().unwrap();
        assert_eq!(writer.wait().unwrap().signal(), Some(9), "the process ended by itself");
        // The last line may be cut.
        let rest: Vec<String> = lines.collect();
        rest.into_iter().rev().skip(1).rev().for_each(note);
        let store = open(directory.path());
        for (name, flushed) in ["a", "b"].iter().zip(flushed) {
            let volume = crate::open_volume(&store, name);
            let last = volume.contents().unwrap().last.number;
            assert!(last >= flushed, "round {round}: volume {name} has {last} records, and {flushed} were flushed");
            let data = volume.read(0, (BLOCKS * BLOCK_BYTES) as u32, View::Newest).unwrap();
            for (block, found) in (0..).zip(data.chunks(BLOCK_BYTES as usize)) {
                let newest = (1..=last).rev().find(|number| blocks(*number).contains(&block));
                let expected = newest.map_or(vec![0; BLOCK_BYTES as usize], content);
                assert!(found == expected, "round {round}: block {block} of {name} after {last} records");
            }
        }
    }
    println!("flushed records: {flushed:?}");
}
