//! Tests of the storage engine, on files and on a simulated disk that loses and tears what was not flushed.

mod copies;
mod crashes;
mod damage;
mod disk;
mod full_disk;
mod killed;
mod model;
mod opening;
mod scale;
mod shared_use;
mod shrinking;

use std::sync::Arc;

use bytes::Bytes;
use lockstep_store::blocks::access::StoredVolume;
use lockstep_store::blocks::store::{Options, Store};
use lockstep_store::chain::storage::{Change, Command, Record, Storage, Version};

/// Settings with a small journal, so that checkpoints are frequent, and without threads.
fn options() -> Options {
    Options {
        node: 7,
        identity: 0x1234_5678,
        max_bytes: 1 << 30,
        growth_bytes: 256 << 10,
        headroom_bytes: 256 << 10,
        reserve_bytes: 4 << 20,
        journal_bytes: 256 << 10,
        cache_bytes: 4 << 20,
        unflushed_bytes: 1 << 20,
        threads: false,
    }
}

fn version(number: u64) -> Version {
    Version { epoch: 1, number }
}

fn write(number: u64, at: u64, data: Vec<u8>) -> Command {
    let change = Change::Write { at, data: Bytes::from(data) };
    Command::Append(Record { version: version(number), client: 1, request: number, generation: 0, change })
}

/// Appends a record, and commits it.
fn commit(volume: &StoredVolume, number: u64, change: Change) {
    let record = Record { version: version(number), client: 1, request: number, generation: 0, change };
    give(volume, [Command::Append(record), Command::Commit(version(number))]);
}

/// Opens a volume, and ignores its events.
fn open_volume(store: &Arc<Store>, name: &str) -> StoredVolume {
    store.volume(name, |_| ()).unwrap()
}

/// Gives commands that must succeed.
fn give(volume: &StoredVolume, commands: impl IntoIterator<Item = Command>) {
    commands.into_iter().for_each(|command| volume.give(command).unwrap());
}
