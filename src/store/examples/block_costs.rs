//! Measures what a 4 KiB write with a flush and a 4 KiB read cost on a store, beside a plain file in the same run.
//!
//! `cargo run --release -p lockstep-store --example block_costs -- DIRECTORY [ROUNDS]`
//!
//! Each round does every kind of request once, so that a busy disk slows all of them alike.
#![allow(clippy::disallowed_methods, reason = "it measures time")]

use std::error::Error;
use std::fs::File;
use std::hint::black_box;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use bytes::Bytes;
use lockstep_store::blocks::access::StoredVolume;
use lockstep_store::blocks::store::{Options, Store};
use lockstep_store::chain::storage::{BLOCK_BYTES, Change, Command, Record, Storage, Version, View};
use redb::{Database, TableDefinition};

/// The size of the file and of the volume, in blocks.
const BLOCKS: u64 = 16 << 10;
const MAP: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("map");

fn write(volume: &StoredVolume, number: u64, at: u64, data: &Bytes) -> Result<(), Box<dyn Error>> {
    let version = Version { epoch: 1, number };
    let change = Change::Write { at, data: data.clone() };
    volume.give(Command::Append(Record { version, client: 1, request: number, generation: 0, change }))?;
    Ok(volume.give(Command::Commit(version))?)
}

/// Nanoseconds that a request takes.
fn time(samples: &mut Vec<u64>, request: impl FnOnce() -> Result<(), Box<dyn Error>>) -> Result<(), Box<dyn Error>> {
    let begin = Instant::now();
    request()?;
    samples.push(begin.elapsed().as_nanos() as u64);
    Ok(())
}

/// Prints the median and the 90th percentile, and returns the median.
fn report(name: &str, mut samples: Vec<u64>, reference: Option<f64>) -> f64 {
    samples.sort_unstable();
    let at = |share: usize| samples[(samples.len() - 1) * share / 100] as f64 / 1000.0;
    let ratio = reference.map_or_else(String::new, |reference| format!("   {:.2} × the file", at(50) / reference));
    println!("{name:<46} median {:>8.1} µs   90 % {:>8.1} µs{ratio}", at(50), at(90));
    at(50)
}

/// Writes to as many volumes at the same time, `writes` times in all. Returns the microseconds for each.
fn write_together(store: &Arc<Store>, writers: u64, writes: u64) -> Result<f64, Box<dyn Error>> {
    let mut volumes = Vec::new();
    for writer in 0..writers {
        let name = format!("{writer} of {writers}");
        store.create_volume(&name, BLOCKS * BLOCK_BYTES, 0)?;
        volumes.push(store.volume(&name, |_| ())?);
    }
    let data = Bytes::from(vec![1; BLOCK_BYTES as usize]);
    let begin = Instant::now();
    thread::scope(|scope| {
        for volume in &volumes {
            scope.spawn(|| {
                for number in 1..=writes / writers {
                    write(volume, number, number % BLOCKS * BLOCK_BYTES, &data).expect("a write");
                    store.flush().expect("a flush");
                }
            });
        }
    });
    Ok(begin.elapsed().as_micros() as f64 / (writes / writers * writers).max(1) as f64)
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let directory = PathBuf::from(arguments.next().ok_or("which directory?")?);
    let rounds = arguments.next().map_or(Ok(500), |rounds| rounds.parse::<u64>())?;
    std::fs::create_dir_all(&directory)?;

    let random = |number: u64| xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes()) % BLOCKS * BLOCK_BYTES;
    let large: Bytes = (0..1u64 << 17).flat_map(|word| random(word).to_le_bytes()).collect();
    let small = large.slice(..BLOCK_BYTES as usize);
    let path = directory.join("plain");
    let file = File::options().create(true).truncate(true).read(true).write(true).open(&path)?;
    let store = Store::open(&directory.join("store"), Options::default())?;
    store.create_volume("a", BLOCKS * BLOCK_BYTES, 0)?;
    let volume = store.volume("a", |_| ())?;
    let mut number = 0;
    // The first write to a part of a file costs more, so all slots get written once.
    for _ in 0..4 {
        for at in (0..BLOCKS * BLOCK_BYTES).step_by(large.len()) {
            number += 1;
            file.write_all_at(&large, at)?;
            write(&volume, number, at, &large)?;
        }
        store.checkpoint()?;
    }
    file.sync_all()?;
    let database = Database::create(directory.join("map.redb"))?;

    let [mut plain, mut ours, mut with_redb, mut plain_read, mut our_read] = [const { Vec::new() }; 5];
    for round in 0..rounds {
        let at = random(round);
        // Each kind follows each other one equally often, because a flush also pays for what was before it.
        let order = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]][round as usize % 6];
        for kind in order {
            match kind {
                0 => time(&mut plain, || {
                    file.write_all_at(&small, at)?;
                    Ok(file.sync_data()?)
                })?,
                1 => time(&mut ours, || {
                    number += 1;
                    write(&volume, number, at, &small)?;
                    Ok(store.flush()?)
                })?,
                // The other design: data in a file, and what is where in a database of its own.
                _ => time(&mut with_redb, || {
                    file.write_all_at(&small, at)?;
                    file.sync_data()?;
                    let transaction = database.begin_write()?;
                    transaction.open_table(MAP)?.insert(at, &small[..24])?;
                    Ok(transaction.commit()?)
                })?,
            }
        }
        for read in 0..20 {
            let at = random(round * 100 + read);
            let mut buffer = vec![0; BLOCK_BYTES as usize];
            time(&mut plain_read, || Ok(file.read_exact_at(black_box(&mut buffer), at)?))?;
            time(&mut our_read, || {
                black_box(volume.read(at, BLOCK_BYTES as u32, View::Committed)?);
                Ok(())
            })?;
        }
    }
    let reference = report("4 KiB write with flush, plain file", plain, None);
    report("4 KiB write with flush, store", ours, Some(reference));
    report("4 KiB write with flush, plain file and redb", with_redb, Some(reference));
    let reference = report("4 KiB read (cached), plain file", plain_read, None);
    report("4 KiB read (cached), store", our_read, Some(reference));

    for writers in [1, 16] {
        let each = write_together(&store, writers, rounds)?;
        println!("{writers:>2} writers at once: {each:.1} µs for each write with flush");
    }

    drop((volume, store));
    let begin = Instant::now();
    Store::open(&directory.join("store"), Options::default())?;
    println!("restart: {:.1} ms", begin.elapsed().as_micros() as f64 / 1000.0);
    std::fs::remove_dir_all(&directory)?;
    Ok(())
}
