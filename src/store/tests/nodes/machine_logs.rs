//! Tests the logs of virtual machines on three nodes, and their snapshots.

use std::error::Error;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use lockstep_arbiter::SharedValueError;
use lockstep_store::catalogue::{Catalogue, Known};
use lockstep_store::chain::storage::Version;
use lockstep_store::link;
use lockstep_store::machine_log::Batch;
use lockstep_store::machine_log::archive::{Archive, ArchiveError};
use lockstep_store::machine_log::catalogue::{CreateError, NewLog};
use lockstep_store::machine_log::client::{ConfigurationRegister, LogAccess, LogState, MachineLog};
use lockstep_store::machine_log::configuration::Configuration;
use lockstep_store::machine_log::recovery::Floor;
use lockstep_store::machine_log::repair::{RepairError, lost_nodes};
use lockstep_store::machine_log::snapshots::{
    Refusal, Series, SnapshotError, SnapshotFile, SnapshotRecord, SnapshotRequest,
};
use lockstep_store::machine_log::writer::Settings;
use lockstep_store::wire::{self, Caller};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use super::failing_disk::FailingDisk;
use super::store::{Node, Store, node_mark, until};

/// The directory of logs on a node.
const LOGS: &str = "logs";
/// More than one piece, and not a multiple of one.
const BYTES: usize = 600_001;

/// Three nodes, and a machine with a log on all of them.
struct Machine {
    store: Store,
    known: Known,
    access: LogAccess,
    files: TempDir,
    runtime: Runtime,
}

impl Machine {
    fn start() -> Self {
        let (store, runtime) = (Store::start(), Runtime::new().unwrap());
        let (known, access) = runtime.block_on(async {
            let known = store.known().await;
            until(&known, "three nodes", |catalogue| catalogue.nodes.len() == 3).await;
            let new = NewLog { write_quorum: 2, nodes: 3, replaces: None };
            let access = LogAccess::create(&known, "vm", 0, new, &[], Settings::default()).await.unwrap();
            (known, access)
        });
        Machine { store, known, access, files: TempDir::new().unwrap(), runtime }
    }

    /// The same, with the first node on this disk.
    fn start_on(disk: &FailingDisk) -> Self {
        let mut machine = Machine::start();
        // The log has no files yet.
        machine.store.nodes[0].kill();
        let data = TempDir::new_in(disk.path()).unwrap();
        let identity = |data: &TempDir| data.path().join(LOGS).join("identity");
        fs::create_dir(data.path().join(LOGS)).unwrap();
        fs::copy(identity(&machine.store.nodes[0].data), identity(&data)).unwrap();
        machine.store.nodes[0].data = data;
        machine.restart(0);
        machine
    }

    fn content(entry: u64) -> Vec<u8> {
        (0..BYTES as u64).map(|at| (at * 31 + at / 999 + entry) as u8).collect()
    }

    fn store(&self, entry: u64) -> Result<(), SnapshotError> {
        let path = self.files.path().join("snapshot");
        fs::write(&path, Self::content(entry)).unwrap();
        let record = SnapshotRecord { entry, batch: entry, skip_bytes: 7, wall_ns: entry * 1000, bytes: 0 };
        self.runtime.block_on(self.access.store_snapshot(record, &path))
    }

    /// Stores the next snapshot of a series. Each one keeps the first half of what the one before has added.
    fn continue_series(&self, series: Series, entry: u64) -> Result<Series, SnapshotError> {
        let path = self.files.path().join("increment");
        fs::write(&path, Self::content(entry)).unwrap();
        let record = SnapshotRecord { entry, batch: entry, skip_bytes: 7, wall_ns: entry * 1000, bytes: 0 };
        self.runtime.block_on(series.store(&self.access, record, &path, BYTES as u64 / 2))
    }

    /// Whether the last snapshot of such a series is right.
    fn fetch_series(&self, entries: &[u64]) -> Result<bool, SnapshotError> {
        let (path, (last, earlier)) = (self.files.path().join("fetched"), entries.split_last().unwrap());
        self.runtime.block_on(self.access.fetch_snapshot(*last, &path))?;
        let shared = earlier.iter().flat_map(|entry| Self::content(*entry).into_iter().take(BYTES / 2));
        Ok(fs::read(path).unwrap().into_iter().eq(shared.chain(Self::content(*last))))
    }

    /// Whether a fetched snapshot is right.
    fn fetch(&self, entry: u64) -> Result<bool, SnapshotError> {
        let path = self.files.path().join("fetched");
        self.runtime.block_on(self.access.fetch_snapshot(entry, &path))?;
        Ok(fs::read(path).unwrap() == Self::content(entry))
    }

    fn list(&self) -> Vec<u64> {
        let list = self.runtime.block_on(self.access.snapshots()).unwrap();
        let bytes = BYTES as u64;
        let expected = |entry| SnapshotRecord { entry, batch: entry, skip_bytes: 7, wall_ns: entry * 1000, bytes };
        assert!(list.iter().all(|record| *record == expected(record.entry)), "{list:?}");
        list.into_iter().map(|record| record.entry).collect()
    }

    /// The files of the snapshots on a node, by name.
    fn files(&self, node: &Node) -> Vec<PathBuf> {
        let directory = node.data.path().join(LOGS).join(format!("{:016x}/snapshots", self.access.log));
        let mut files: Vec<_> =
            fs::read_dir(directory).into_iter().flatten().map(|file| file.unwrap().path()).collect();
        files.sort();
        files
    }

    /// The segments of a node's first copy of the log, in order.
    fn first_segments(&self, node: usize) -> Vec<PathBuf> {
        let directory = self.store.nodes[node].data.path().join(LOGS).join(format!("{:016x}", self.access.log));
        let mut files: Vec<_> = fs::read_dir(directory).unwrap().map(|file| file.unwrap().path()).collect();
        files.retain(|path| path.extension().is_some_and(|end| end == "log"));
        files.sort();
        files
    }

    /// Whether the log has a node's copy with this number, and no other copy of that node.
    fn has_copy(&self, node: usize, copy: u16) -> bool {
        let catalogue = &self.known.newest().catalogue;
        catalogue.logs["vm"].configuration.has_renewed(catalogue.nodes[&(node as u64 + 1)].log_node.of_copy(copy))
    }

    fn restart(&mut self, node: usize) {
        let address = |catalogue: &Catalogue| catalogue.nodes[&(node as u32 + 1).into()].address.clone();
        let before = address(&self.known.newest().catalogue);
        self.store.nodes[node].start(self.store.arbiter.clone());
        self.runtime.block_on(until(&self.known, "the node is back", |catalogue| address(catalogue) != before));
    }

    /// Starts a node again with an empty disk.
    fn wipe(&mut self, node: usize) {
        self.store.nodes[node].kill();
        self.store.nodes[node].data = TempDir::new().unwrap();
        self.restart(node);
    }

    /// Appends two entries, and waits until they are durable.
    fn append(&self, log: &mut MachineLog) {
        let (end, mut progress) = (log.append(2, b"ab".as_slice().into()), log.progress());
        self.until("they are durable", || progress.borrow_and_update().durable == Some(end));
    }

    fn lacks_no_node(&self) -> bool {
        let catalogue = &self.known.newest().catalogue;
        lost_nodes(catalogue, &catalogue.logs["vm"].configuration).is_empty()
    }

    /// The number of entries that the host of a generation recovers and reads.
    fn recovers(&self, generation: u64) -> u64 {
        self.runtime.block_on(async {
            let log = self.access.recover(generation).await.unwrap();
            let mut entries = self.access.read(log.configuration().token(), log.configuration(), 0, log.next());
            let mut count = 0;
            while let Some(batch) = timeout(Duration::from_secs(60), entries.next()).await.unwrap().unwrap() {
                assert_eq!(batch.bytes, b"ab".as_slice());
                count = batch.end();
            }
            count
        })
    }

    /// Repeats something until it is done.
    fn until(&self, what: &str, mut is_done: impl FnMut() -> bool) {
        let repeat = (0..600).any(|_| {
            let is_done = is_done();
            if !is_done {
                self.runtime.block_on(async { sleep(Duration::from_millis(100)).await });
            }
            is_done
        });
        assert!(repeat, "{what}");
    }
}

/// An error with its causes.
fn text(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), |source| format!("{error}: {}", text(source)))
}

#[test]
fn a_host_finds_the_log_of_its_machine_and_may_begin_a_new_one() {
    let machine = Machine::start();
    let (known, settings) = (&machine.known, Settings::default());
    machine.store(0).unwrap();
    let other = machine.runtime.block_on(async {
        let create = async |nodes, replaces| {
            LogAccess::create(known, "vm", 0, NewLog { write_quorum: 2, nodes, replaces }, &[], settings).await
        };
        let error = create(4, None).await.err().unwrap();
        assert!(error.to_string().starts_with("3 of 3 storage nodes can keep a log now, and 4 are wanted"), "{error}");
        assert!(matches!(create(3, None).await, Err(CreateError::Another { found: Some(_), .. })));
        assert!(matches!(create(2, None).await, Err(CreateError::Another { found: Some(_), .. })));

        let mut log = machine.access.recover(1).await.unwrap();
        assert_eq!(log.append(2, b"ab".as_slice().into()), 2);
        log.progress().wait_for(|progress| progress.durable == Some(2)).await.unwrap();
        assert!(LogAccess::open(known, "another", settings).is_none());
        let found = LogAccess::open(known, "vm", settings).unwrap();
        let next = found.recover(2).await.unwrap();
        let mut entries = found.read(next.configuration().token(), next.configuration(), 0, next.recovered().end);
        assert_eq!(entries.next().await.unwrap().unwrap().bytes, b"ab".as_slice());
        assert_eq!(entries.next().await.unwrap(), None);
        create(3, Some(found.log)).await.unwrap()
    });
    let has_one = |node: &Node| {
        let logs = fs::read_dir(node.data.path().join(LOGS)).unwrap().map(|file| file.unwrap().file_name());
        logs.filter(|name| u64::from_str_radix(&name.to_string_lossy(), 16).is_ok()).count() <= 1
    };
    machine.until("the old log is deleted", || machine.store.nodes.iter().all(has_one));
    let error = machine.runtime.block_on(machine.access.snapshots()).unwrap_err();
    assert!(text(&error).contains("it was deleted"), "{}", text(&error));
    assert_eq!(machine.runtime.block_on(other.recover(3)).unwrap().recovered().end, 0);
}

#[test]
fn a_new_log_takes_the_nodes_of_a_neighbour_if_they_suit_it() {
    let machine = Machine::start();
    machine.runtime.block_on(async {
        let nodes_of = async |vm, neighbours: &[&str]| {
            let new = NewLog { write_quorum: 2, nodes: 2, replaces: None };
            let neighbours = Vec::from_iter(neighbours.iter().map(ToString::to_string));
            let log = LogAccess::create(&machine.known, vm, 0, new, &neighbours, Settings::default()).await.unwrap();
            log.configuration().await.unwrap().replicas.fingerprint()
        };
        let db = nodes_of("db", &[]).await;
        assert_eq!(nodes_of("web", &["none", "vm", "db"]).await, db);
        assert_ne!(nodes_of("other", &["vm"]).await, db);
    });
}

#[test]
fn a_probe_finds_what_is_durable_in_the_newest_generation_and_stops_no_writer() {
    let machine = Machine::start();
    machine.runtime.block_on(async {
        let mut log = machine.access.recover(1).await.unwrap();
        for end in [2, 4] {
            log.append(2, b"ab".as_slice().into());
            log.progress().wait_for(|progress| progress.durable == Some(end)).await.unwrap();
            let probe = machine.access.probe(log.configuration(), end).await;
            assert_eq!((probe.has_quorum, probe.durable), (true, end));
        }
        // Its recovery may find less than these nodes have.
        let probe = machine.access.probe(&log.configuration().claimed_by(2), 4).await;
        assert_eq!((probe.has_quorum, probe.durable), (true, 0));
    });
}

#[test]
fn snapshots_survive_the_loss_of_a_node_and_reach_it_when_it_is_back() {
    let mut machine = Machine::start();
    machine.store(10).unwrap();
    machine.store.nodes[0].kill();
    machine.store(20).unwrap();
    assert_eq!((machine.list(), machine.fetch(20).unwrap()), (vec![10, 20], true));
    machine.store.nodes[1].kill();
    let error = machine.store(30).unwrap_err();
    assert!(text(&error).contains("only 1 of 3 storage nodes have done it; 127.0.0.1:"), "{}", text(&error));
    machine.restart(0);
    machine.restart(1);
    assert!(machine.fetch(20).unwrap());
    let has_all = |node: &Node| machine.files(node).len() == 4;
    machine.until("all nodes have all snapshots", || {
        machine.store(40).unwrap();
        machine.store.nodes.iter().all(has_all)
    });
    machine.runtime.block_on(machine.access.delete_snapshot(20)).unwrap();
    assert_eq!(machine.list(), [10, 30, 40]);
    assert!(matches!(machine.fetch(20), Err(SnapshotError::Missing { entry: 20, .. })));
    assert!(machine.store.nodes.iter().all(|node| machine.files(node).len() == 3));
}

#[test]
fn an_increment_keeps_its_bases_until_it_is_deleted_too() {
    let machine = Machine::start();
    [10, 20, 30]
        .into_iter()
        .try_fold(Series::default(), |series, entry| machine.continue_series(series, entry))
        .unwrap();
    assert!(machine.fetch_series(&[10]).unwrap() && machine.fetch_series(&[10, 20]).unwrap());
    let delete = |entry| machine.runtime.block_on(machine.access.delete_snapshot(entry)).unwrap();
    [10, 20].into_iter().for_each(delete);
    assert!(matches!(machine.fetch_series(&[10, 20]), Err(SnapshotError::Missing { entry: 20, .. })));
    assert!(machine.fetch_series(&[10, 20, 30]).unwrap());
    delete(30);
    machine.until("no file is left", || machine.store.nodes.iter().all(|node| machine.files(node).is_empty()));
}

#[test]
fn an_increment_counts_only_on_nodes_that_have_its_base() {
    let mut machine = Machine::start();
    machine.store.nodes[0].kill();
    let series = machine.continue_series(Series::default(), 10).unwrap();
    machine.store.nodes[1].kill();
    machine.restart(0);
    let error = machine.continue_series(series, 20).err().unwrap();
    assert!(matches!(error, SnapshotError::TooFew { done: 1, .. }), "{}", text(&error));
}

#[test]
fn a_node_that_has_missed_a_base_or_damaged_it_catches_up_with_the_series() {
    let mut machine = Machine::start();
    machine.store.nodes[0].kill();
    let (mut series, mut entries) = (machine.continue_series(Series::default(), 1).ok(), vec![1]);
    machine.restart(0);
    let mut continue_until_all_take_increments = |machine: &Machine| {
        machine.until("all nodes take the increments", || {
            let entry = entries.len() as u64 + 1;
            series = Some(machine.continue_series(series.take().unwrap(), entry).unwrap());
            entries.push(entry);
            assert!(machine.fetch_series(&entries).unwrap());
            let is_newest = |path: &PathBuf| {
                let name = path.file_name().unwrap().to_str().unwrap();
                name.ends_with(".increment") && name.split('-').next().unwrap().parse() == Ok(entry)
            };
            let is_intact = |path: &PathBuf| fs::read(path).is_ok_and(|content| !content.starts_with(b"damage"));
            let is_in_step = |files: Vec<PathBuf>| {
                let mut bases = files.iter().filter(|path| path.extension().unwrap() == "snapshot");
                files.iter().any(is_newest) && bases.all(is_intact)
            };
            machine.store.nodes.iter().all(|node| is_in_step(machine.files(node)))
        });
    };
    continue_until_all_take_increments(&machine);
    let files = machine.files(&machine.store.nodes[1]);
    let base = files.iter().find(|path| path.extension().unwrap() == "snapshot").unwrap();
    fs::File::options().write(true).open(base).unwrap().write_all_at(b"damage", 0).unwrap();
    continue_until_all_take_increments(&machine);
}

#[test]
fn nobody_gets_a_damaged_copy_and_its_node_gets_a_new_one() {
    let machine = Machine::start();
    let nodes = &machine.store.nodes;
    machine.until("all nodes have it", || {
        machine.store(10).unwrap();
        nodes.iter().all(|node| machine.files(node).len() == 1)
    });
    let damage = |node: &Node| {
        let path = &machine.files(node)[0];
        let mut content = fs::read(path).unwrap();
        content[BYTES / 2] ^= 1;
        fs::write(path, content).unwrap();
    };
    nodes[1..].iter().for_each(damage);
    for _ in 0..3 {
        assert!(machine.fetch(10).unwrap());
    }
    damage(&nodes[0]);
    machine.until("all nodes have found the damage", || {
        assert!(matches!(machine.fetch(10), Err(SnapshotError::Missing { .. })));
        machine.list().is_empty()
    });
    machine.store(10).unwrap();
    let all_are_whole = || {
        machine.store(20).unwrap();
        // A damaged file gets another name at any moment.
        let is_whole = |path: &PathBuf| {
            fs::read(path).is_ok_and(|content| [10, 20].iter().any(|entry| content == Machine::content(*entry)))
        };
        nodes.iter().all(|node| machine.files(node).len() == 2 && machine.files(node).iter().all(is_whole))
    };
    machine.until("all nodes have it again, and only once", all_are_whole);
    assert!(machine.fetch(10).unwrap());
    // Nobody reads this one.
    damage(&nodes[1]);
    machine.until("the node has found the damage by itself", all_are_whole);
}

/// Counts how often a log's configuration is read from the catalogue.
struct CountedRegister(Arc<dyn ConfigurationRegister>, AtomicUsize);

impl ConfigurationRegister for CountedRegister {
    fn read(&self) -> Result<Configuration, SharedValueError> {
        self.1.fetch_add(1, SeqCst);
        self.0.read()
    }

    fn set(&self, next: Configuration) -> Result<Configuration, SharedValueError> {
        self.0.set(next)
    }
}

#[test]
fn a_writer_announces_its_snapshots_without_reading_the_catalogue() {
    let mut machine = Machine::start();
    let register = Arc::new(CountedRegister(machine.access.register.clone(), AtomicUsize::new(0)));
    machine.access.register = register.clone();
    let log = machine.runtime.block_on(machine.access.recover(1)).unwrap();
    let before = register.1.load(SeqCst);
    machine.runtime.block_on(log.upkeep().announce_snapshots()).unwrap();
    assert_eq!(register.1.load(SeqCst), before);
}

/// One node after the other is lost for good. The log goes on meanwhile.
#[test]
fn a_lost_node_is_replaced_by_one_that_gets_the_log_and_a_snapshot() {
    let mut machine = Machine::start();
    machine.store(0).unwrap();
    let mut log = machine.runtime.block_on(machine.access.recover(1)).unwrap();
    machine.runtime.spawn(log.upkeep().run(machine.known.clone()));
    for lost in 0..3 {
        machine.store.nodes[lost].kill();
        machine.store.add();
        let (number, new) = (lost as u64 + 1, machine.store.nodes.len() as u64);
        machine.runtime.block_on(async {
            log.append(2, b"ab".as_slice().into());
            log.progress().wait_for(|progress| progress.durable == Some(log.next())).await.unwrap();
            until(&machine.known, "the new node runs", |catalogue| catalogue.nodes.contains_key(&new)).await;
            machine.known.change(move |known| known.catalogue.remove_node(number)).await.unwrap();
            let is_replaced = |catalogue: &Catalogue| {
                let (node, configuration) = (catalogue.nodes[&new].log_node, &catalogue.logs["vm"].configuration);
                configuration.next.is_none() && configuration.members().any(|member| member.node == node)
            };
            until(&machine.known, "it keeps the log", is_replaced).await;
            let has_all = |state: &LogState| state.nodes.iter().all(|node| node.stored == Some(log.next()));
            log.state().wait_for(has_all).await.unwrap();
        });
        machine.until("it has a snapshot", || machine.files(machine.store.nodes.last().unwrap()).len() == 1);
    }
    let found = machine.runtime.block_on(machine.access.recover(2)).unwrap();
    assert_eq!((found.recovered().end, machine.fetch(0).unwrap()), (6, true));
}

#[test]
fn a_log_that_nobody_writes_outlives_all_its_disks() {
    let mut machine = Machine::start();
    [0, 2].into_iter().for_each(|entry| machine.store(entry).unwrap());
    let mut log = machine.runtime.block_on(machine.access.recover(1)).unwrap();
    machine.append(&mut log);
    // After the first loss, only one node has the last entries.
    machine.store.nodes[2].kill();
    machine.append(&mut log);
    drop(log);
    machine.wipe(0);
    let refused = machine.runtime.block_on(machine.access.repair(&machine.known));
    assert!(matches!(refused, Err(RepairError::TooFew)), "{refused:?}");
    machine.restart(2);
    machine.until("the nodes repair the log by themselves", || machine.lacks_no_node());
    for node in [1, 2] {
        machine.wipe(node);
        machine.until("the log is repaired", || {
            machine.runtime.block_on(machine.access.repair(&machine.known)).is_ok() && machine.lacks_no_node()
        });
    }
    assert_eq!((machine.recovers(2), machine.list()), (4, vec![0, 2]));
    assert!(machine.fetch(0).unwrap() && machine.fetch(2).unwrap());
}

#[test]
fn entries_that_only_the_cache_has_right_are_repaired() {
    let Some(disk) = FailingDisk::of_this_test() else { return };
    let machine = Machine::start_on(&disk);
    let mut log = machine.runtime.block_on(machine.access.recover(1)).unwrap();
    // The last batch is beyond the first step of a scrub.
    [vec![1; 250_000], vec![2; 50_000], b"rotten".into()].into_iter().for_each(|batch| _ = log.append(1, batch.into()));
    machine.until("all nodes have them", || log.state().borrow().nodes.iter().all(|it| it.stored == Some(log.next())));
    let is_repaired = disk.rot(machine.first_segments(0).last().unwrap(), b"rotten");
    machine.until("the disk has them again", || {
        machine.append(&mut log);
        is_repaired()
    });
}

#[test]
fn a_snapshot_that_only_the_cache_has_right_is_set_aside() {
    let Some(disk) = FailingDisk::of_this_test() else { return };
    let mut machine = Machine::start_on(&disk);
    let stored = |machine: &Machine| {
        machine.files(&machine.store.nodes[0]).into_iter().find(|path| path.extension().unwrap() == "snapshot")
    };
    machine.until("the node has it", || machine.store(10).is_ok() && stored(&machine).is_some());
    // A node reads its snapshots after its start, and then once an hour.
    machine.store.nodes[0].kill();
    let _ = disk.rot(&stored(&machine).unwrap(), &Machine::content(10)[BYTES - 2000..]);
    machine.restart(0);
    machine.until("the node has found the damage", || stored(&machine).is_none());
    assert!(machine.fetch(10).unwrap());
}

#[test]
fn a_node_whose_flush_has_failed_gets_a_new_copy() {
    let Some(disk) = FailingDisk::of_this_test() else { return };
    let mut machine = Machine::start_on(&disk);
    machine.store(0).unwrap();
    let mut log = machine.runtime.block_on(machine.access.recover(1)).unwrap();
    machine.runtime.spawn(log.upkeep().run(machine.known.clone()));
    let all_have_all = |log: &MachineLog| log.state().borrow().nodes.iter().all(|node| node.stored == Some(log.next()));
    machine.append(&mut log);
    machine.until("all nodes have the entries", || all_have_all(&log));

    let old = machine.first_segments(0);
    disk.fail(old.last().unwrap());
    // Without this node, the others are no write quorum.
    machine.store.nodes[1].kill();
    for _ in 0..200 {
        log.append(2, b"ab".as_slice().into());
    }
    machine.until("the flush fails", || old[0].with_file_name("left").exists());
    disk.heal();
    let is_joint = |catalogue: &Catalogue| catalogue.logs["vm"].configuration.next.is_some();
    machine.runtime.block_on(until(&machine.known, "the writer finds the new copy", is_joint));
    let has_caught_up = |state: &LogState| state.nodes.len() == 4 && state.nodes[3].stored == Some(log.next());
    machine.until("the new copy has caught up", || has_caught_up(&log.state().borrow()));
    assert!(log.progress().borrow().durable < Some(log.next()), "the new copy does not count for the old one");
    assert_eq!(machine.first_segments(0), old);

    machine.restart(1);
    machine.until("it has replaced the old one", || machine.has_copy(0, 1) && machine.first_segments(0).is_empty());
    machine.store.nodes[2].kill();
    machine.append(&mut log);
    machine.store.nodes[0].kill();
    machine.restart(0);
    assert_eq!((machine.recovers(2), machine.fetch(0).unwrap()), (log.next(), true));
}

#[test]
fn a_damaged_copy_of_a_log_that_nobody_writes_is_replaced() {
    let mut machine = Machine::start();
    machine.store(0).unwrap();
    machine.store.nodes[2].kill();
    let mut log = machine.runtime.block_on(machine.access.recover(1)).unwrap();
    machine.append(&mut log);
    drop(log);
    machine.store.nodes[0].kill();
    fs::write(machine.first_segments(0).pop().unwrap(), "damage").unwrap();
    [0, 2].into_iter().for_each(|node| machine.restart(node));
    // A node opens a log when somebody asks for it.
    let configuration = machine.known.newest().catalogue.logs["vm"].configuration.clone();
    let read = async { machine.access.read(Default::default(), &configuration, 2, u64::MAX).next_now().await };
    assert_eq!(machine.runtime.block_on(read), Ok(None));
    machine.until("the node has a new copy", || machine.has_copy(0, 1) && machine.first_segments(0).is_empty());
    machine.store.nodes[1].kill();
    assert_eq!(machine.recovers(2), 2);
}

/// A host that seemed lost was only cut off.
#[test]
fn a_writer_goes_on_after_a_repair() {
    let mut machine = Machine::start();
    machine.store(0).unwrap();
    let mut log = machine.runtime.block_on(machine.access.recover(1)).unwrap();
    machine.runtime.spawn(log.upkeep().run(machine.known.clone()));
    for node in 0..3 {
        machine.append(&mut log);
        machine.wipe(node);
        // Either of the two may be faster.
        let (access, known) = (machine.access.clone(), machine.known.clone());
        machine.runtime.spawn(async move { access.repair(&known).await });
        machine.until("the node is replaced", || {
            machine.append(&mut log);
            machine.lacks_no_node()
        });
    }
    assert_eq!(machine.recovers(2), log.next());
}

#[test]
fn an_archive_has_a_snapshot_and_the_entries_up_to_the_next_one() {
    let machine = Machine::start();
    machine.store(0).unwrap();
    let mut log = machine.runtime.block_on(machine.access.recover(1)).unwrap();
    let batch = |first, bytes: &'static [u8]| Batch { first, count: 2, bytes: bytes.into() };
    let batches = [batch(0, b"ab"), batch(2, b"cd"), batch(4, b"ef")];
    let directory = machine.files.path().join("archive");
    let url = format!("file://{}", directory.display());
    assert!(Archive::open(&url).is_err(), "it may not be mounted");
    fs::create_dir(&directory).unwrap();
    let archive = Archive::open(&url).unwrap();
    let scratch = machine.files.path().join("scratch");
    machine.runtime.block_on(async {
        for batch in &batches {
            log.append(batch.count, batch.bytes.clone());
        }
        log.progress().wait_for(|progress| progress.durable == Some(6)).await.unwrap();
        let record = machine.access.snapshots().await.unwrap()[0];
        let store = async |last| archive.store("a vm/ä", &machine.access, record, last, &scratch).await;
        assert!(matches!(store(6).await, Err(ArchiveError::Missing(_))));
        assert_eq!(archive.list("a vm/ä").await.unwrap(), []);
        // The nodes learn what is durable a little later than the writer.
        let stored = async {
            while let Err(error) = store(3).await {
                assert!(matches!(error, ArchiveError::Missing(_)), "{error}");
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(60), stored).await.expect("the nodes know what is durable");
        let found = archive.list("a vm/ä").await.unwrap();
        assert_eq!((found.len(), found[0].log, found[0].file.record), (1, machine.access.log, record));
        assert_eq!(archive.list("a vm").await.unwrap(), []);
        let mut entries = archive.fetch("a vm/ä", &found[0], &scratch).await.unwrap();
        assert_eq!(fs::read(&scratch).unwrap(), Machine::content(0));
        let mut read = Vec::new();
        while let Some(batch) = entries.next().await.unwrap() {
            read.push(batch);
        }
        assert_eq!(read, batches[..2]);
        let files = |directory| fs::read_dir(directory).unwrap().map(|file| file.unwrap().path());
        let vm = files(directory).next().unwrap();
        let file = files(vm).find(|path| path.extension().is_some_and(|end| end == "snapshot")).unwrap();
        let mut content = fs::read(&file).unwrap();
        content[BYTES / 2] ^= 1;
        fs::write(file, content).unwrap();
        assert!(matches!(archive.fetch("a vm/ä", &found[0], &scratch).await, Err(ArchiveError::Damaged(0))));
    });
}

#[test]
fn half_a_snapshot_is_none() {
    let mut machine = Machine::start();
    let record = SnapshotRecord { entry: 5, batch: 5, skip_bytes: 0, wall_ns: 0, bytes: 1000 };
    let request = SnapshotRequest::Store(SnapshotFile { record, checksum: 1 });
    let newest = machine.known.newest();
    let node = newest.catalogue.nodes[&1].clone();
    let caller = Caller::Snapshots { node: node.log_node, log: machine.access.log, request };
    let mut half = Vec::new();
    wire::put(&mut half, &Bytes::from(vec![1; 500]));
    let stored = async || {
        let mut stream = link::call(Some(node.address.clone()), caller).await.unwrap();
        assert_eq!(wire::read::<Result<bool, Refusal>>(&mut stream).await.unwrap().0, Ok(true));
        stream.write_all(&half).await.unwrap();
        stream
    };
    machine.runtime.block_on(async {
        let mut stream = stored().await;
        stream.write_all(&half).await.unwrap();
        let answer = timeout(Duration::from_secs(60), wire::read::<Result<(), Refusal>>(&mut stream)).await.unwrap();
        assert_eq!(answer.unwrap().0, Err(Refusal::Damaged), "the checksum is another one");
    });
    let stream = machine.runtime.block_on(stored());
    assert_eq!(machine.list(), [0; 0]);
    drop(stream);
    machine.until("the half is removed", || machine.files(&machine.store.nodes[0]).is_empty());
    // A process that is killed cannot do that. The next one does.
    machine.store(10).unwrap();
    machine.store.nodes[0].kill();
    let left = machine.files(&machine.store.nodes[0])[0].with_file_name("5-0.new");
    fs::write(&left, "half").unwrap();
    machine.restart(0);
    assert!(!left.exists());
    assert_eq!(machine.list(), [10]);
}

#[test]
fn the_nodes_write_the_mark_of_a_log_and_no_recovery_ends_before_it() {
    let machine = Machine::start();
    let (runtime, access) = (&machine.runtime, &machine.access);
    let mut log = runtime.block_on(access.recover(1)).unwrap();
    let mark = || runtime.block_on(machine.known.mark(access.log)).unwrap();
    machine.until("there is a mark", || {
        let (end, mut progress) = (log.append(1, b"a".as_slice().into()), log.progress());
        runtime.block_on(progress.wait_for(|progress| progress.durable == Some(end))).unwrap();
        mark() > Version::ZERO
    });
    let (end, floor) = (log.next(), |mark, entries| Floor { mark, entries });
    let beyond = Version { number: end + 1, ..mark() };
    assert!(runtime.block_on(access.recover_up_to(2, floor(beyond, 0))).unwrap().is_none());
    assert!(runtime.block_on(access.recover_up_to(3, floor(mark(), end + 1))).unwrap().is_none());
    assert_eq!(runtime.block_on(access.recover_up_to(4, floor(mark(), end))).unwrap().unwrap().next(), end);
}

#[test]
fn a_node_whose_disk_has_gone_back_counts_for_no_read_quorum_until_it_has_caught_up() {
    let mut machine = Machine::start();
    let mut log = machine.runtime.block_on(machine.access.recover(1)).unwrap();
    machine.append(&mut log);
    let restart = |machine: &mut Machine| {
        let mark = |machine: &Machine| machine.runtime.block_on(node_mark(&machine.known, 2));
        let before = mark(machine);
        machine.restart(1);
        machine.until("its mark has risen", || mark(machine) > before);
    };
    machine.until("it has a mark", || machine.runtime.block_on(node_mark(&machine.known, 2)) > Version::ZERO);
    machine.store.nodes[1].kill();
    let image = machine.store.nodes[1].image();
    restart(&mut machine);
    machine.store.nodes[2].kill();
    machine.append(&mut log);
    drop(log);
    machine.store.nodes[..2].iter_mut().for_each(Node::kill);
    machine.store.nodes[1].data = image;
    // The second start finds a counter that fits its mark.
    restart(&mut machine);
    machine.store.nodes[1].kill();
    restart(&mut machine);
    machine.restart(2);

    let recover = |machine: &Machine, generation| {
        let access = machine.access.clone();
        machine.runtime.spawn(async move { access.recover_up_to(generation, Floor::default()).await.unwrap().unwrap() })
    };
    let mut recovery = recover(&machine, 2);
    assert!(machine.runtime.block_on(async { timeout(Duration::from_secs(2), &mut recovery).await }).is_err());
    machine.restart(0);
    let mut log = machine.runtime.block_on(recovery).unwrap();
    assert_eq!(log.next(), 4);

    let progress = machine.store.nodes[1].data.path().join(LOGS).join("progress.json");
    machine.until("it has caught up", || {
        machine.append(&mut log);
        !fs::read_to_string(&progress).unwrap().contains("forgotten")
    });
    let end = log.next();
    drop(log);
    machine.store.nodes[..2].iter_mut().for_each(Node::kill);
    machine.restart(1);
    assert_eq!(machine.runtime.block_on(recover(&machine, 3)).unwrap().next(), end, "two of three are enough again");
}
