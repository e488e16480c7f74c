//! Measures volumes of three storage nodes, all on this machine: reads beside plain chain replication, where the tail
//! answers all of them; the NBD server beside `nbdkit file`; and writes with a flush beside a local file.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use lockstep_arbiter::catalogue;
use lockstep_kernels::random::Random;
use lockstep_os::task;
use lockstep_store::catalogue::{Known, VolumeRecord};
use lockstep_store::chain::client::FIRST_OTHER_ID;
use lockstep_store::chain::message::{Consistency, Request, Wish};
use lockstep_store::client::ChainVolume;
use lockstep_store::link::{NodeConnection, Outgoing};
use lockstep_store::volume::Volume as _;
use lockstep_store::wire::{Answer, Answered, Caller};
use lockstep_testbed::eventually;
use lockstep_testbed::process::{Process, run};
use lockstep_testbed::statistics::{median, quantile};
use lockstep_testbed::store::Store;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::cpu::Cpu;
use super::report::{Row, Target};
use super::{Bench, soon};

/// The names of the measurements.
pub const READS: &str = "volume-reads";
pub const NBD: &str = "volume-nbd";
pub const FLUSH: &str = "volume-flush";

const MIB: u64 = 1 << 20;
const SIZE: u64 = 256 * MIB;
const BLOCK: u64 = 4096;
/// Reads that wait for an answer at each node.
const WINDOW: u64 = 48;
/// While blocks are written, this many are read for each write.
const READS_PER_WRITE: u64 = 10;
/// The most writes that wait for an answer at a time.
const WRITES: usize = 16;

fn store() -> anyhow::Result<Store> {
    let store = Store::start(None, tempfile::tempdir()?, &format!("{}M", SIZE / MIB))?;
    store.has_copies(3)?;
    Ok(store)
}

/// Opens the volume `v`, and writes all of it. So later reads find data, and later writes have their space.
async fn open(store: &Store) -> anyhow::Result<(VolumeRecord, Arc<ChainVolume>)> {
    let known = Known::read(catalogue::open(&store.arbiter.parse()?)?).await?;
    let record = known.newest().catalogue.volume("v")?.clone();
    let volume = Arc::new(ChainVolume::open(known, record.number, None).await?);
    let data = Bytes::from(noise(MIB));
    for at in (0..SIZE).step_by(MIB as usize) {
        volume.write(at, data.clone(), false).await?;
    }
    volume.flush().await?;
    Ok((record, volume))
}

fn noise(bytes: u64) -> Vec<u8> {
    let mut random = Random::new(1);
    (0..bytes / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect()
}

/// What the nodes did in a window of time.
struct Window {
    /// Reads that were answered, a second.
    reads: f64,
    /// Writes for each read.
    writes: f64,
    /// The processor time of the busiest node for each read of the volume, µs.
    busiest_us: f64,
}

/// A load of random reads.
struct Load<'a> {
    store: &'a Store,
    record: &'a VolumeRecord,
    volume: &'a Arc<ChainVolume>,
    /// The reads go to the first blocks of the volume, as many as this.
    blocks: u64,
    /// Whether the same blocks are written too.
    writes: bool,
}

impl Load<'_> {
    /// Lets these nodes answer the reads, in turn.
    async fn window(&self, nodes: &[usize], time: Duration) -> anyhow::Result<Window> {
        let (answered, mut answers) = mpsc::unbounded_channel();
        let link = |node: &usize| {
            let (address, answered) = (format!("{}:7720", self.store.nodes[*node].address), answered.clone());
            let volume = self.record.number;
            let received = move |answer: Answer| drop(answered.send(answer));
            NodeConnection::new(move || Some(address.clone()), move |_| Caller::Client { volume }, received)
        };
        let links: Vec<NodeConnection<Request>> = nodes.iter().map(link).collect();
        let mut random = Random::new(1);
        let ask = |number: u64, at: u64| {
            let request = Request {
                client: 0,
                epoch: self.record.chain.epoch,
                generation: 0,
                id: FIRST_OTHER_ID + number,
                answered: 0,
                wish: Wish::Read { at, length: BLOCK as u32, consistency: Consistency::Strong },
            };
            links[number as usize % links.len()].send(Outgoing::Now(request));
        };
        let mut place = || random.next_u64() % self.blocks * BLOCK;
        let window = WINDOW * nodes.len() as u64;
        (0..window).for_each(|number| ask(number, place()));
        let data = Bytes::from(noise(BLOCK));
        let (mut reads, mut written, mut writes) = (0, 0, JoinSet::new());
        let before = self.cpu()?;
        let begun = Instant::now();
        while begun.elapsed() < time {
            match soon("a node answers", answers.recv()).await?.context("the connections are gone")?.result {
                Answered::Data(_) => reads += 1,
                Answered::Reply(reply) => bail!("a node refuses a read: {reply:?}"),
            }
            ask(window + reads, place());
            if self.writes && reads / READS_PER_WRITE > written + writes.len() as u64 && writes.len() < WRITES {
                let (volume, at, data) = (self.volume.clone(), place(), data.clone());
                writes.spawn(task::any(async move { volume.write(at, data, false).await }));
            }
            while let Some(done) = writes.try_join_next() {
                done??;
                written += 1;
            }
        }
        let seconds = begun.elapsed().as_secs_f64();
        let busiest = self.cpu()?.into_iter().zip(&before).map(|(after, before)| after.since(before).total_s());
        Ok(Window {
            reads: reads as f64 / seconds,
            writes: written as f64 / reads as f64,
            busiest_us: busiest.fold(0.0, f64::max) * 1e6 / reads as f64,
        })
    }

    fn cpu(&self) -> anyhow::Result<Vec<Cpu>> {
        self.store.nodes.iter().map(|node| Cpu::of(node.process.pid())).collect()
    }
}

/// All nodes share this machine's processors, so together they cannot answer more reads than one. Where each node has a
/// machine of its own, the busiest one limits the volume. So its processor time for each read is compared.
pub(crate) fn reads(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let store = store()?;
    let (record, volume) = bench.block_on(open(&store))?;
    let tail = record.chain.tail().context("the chain has no tail")? as usize - 1;
    let load = |blocks, writes| Load { store: &store, record: &record, volume: &volume, blocks, writes };
    let mut rows = bench.rows();
    for (what, load, target) in [
        ("reads of 4 KiB", load(SIZE / BLOCK, false), 2.5),
        ("reads of 64 blocks that are also written", load(64, true), 1.8),
    ] {
        let (samples, time) = (bench.size(2, 5), Duration::from_secs(bench.size(1, 2)));
        let (mut all, mut plain) = (Vec::new(), Vec::new());
        for sample in 1..=samples {
            bench.say(format!("{READS}: {what}, {sample} of {samples}"));
            all.push(bench.block_on(load.window(&[0, 1, 2], time))?);
            plain.push(bench.block_on(load.window(&[tail], time))?);
        }
        let of =
            |windows: &[Window], figure: fn(&Window) -> f64| median(&windows.iter().map(figure).collect::<Vec<_>>());
        let [cost, plain_cost] = [&all, &plain].map(|windows| of(windows, |window| window.busiest_us));
        let [rate, plain_rate] = [&all, &plain].map(|windows| of(windows, |window| window.reads));
        let [writes, plain_writes] = [&all, &plain].map(|windows| of(windows, |window| window.writes));
        rows.push(
            Row::new(READS, format!("{what}: 3 nodes / the tail alone"), plain_cost / cost, "")
                .target(Target::AtLeast(target))
                .note(format!(
                    "processor time of the busiest node: {cost:.1} and {plain_cost:.1} µs for each read; on these \
                     processors {rate:.0} and {plain_rate:.0} reads/s; {writes:.2} and {plain_writes:.2} writes for \
                     each read; {samples} samples"
                )),
        );
    }
    Ok(rows.into())
}

/// Removes a file from this machine's cache, if all of it is on the disk.
fn forget(path: &Path) -> anyhow::Result<()> {
    let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    file.sync_data()?;
    Ok(posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

/// A sequential copy by `nbdcopy`.
struct Copy<'a> {
    what: &'a str,
    target: Option<Target>,
    /// The arguments, with a space between them, for the nodes and for nbdkit.
    arguments: [String; 2],
    /// Files that must come from the disk.
    cold: Vec<&'a Path>,
}

/// All figures are for whole copies of the volume.
pub fn nbd(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let store = store()?;
    store.volume(&format!("create one --size {}M --chain 1", SIZE / MIB))?;
    let [source, image] = ["source", "image"].map(|name| store.files.path().join(name));
    std::fs::write(&source, noise(SIZE))?;
    std::fs::copy(&source, &image)?;
    let address = &store.nodes[0].address;
    let mut nbdkit = Command::new("nbdkit");
    nbdkit.args(["--foreground", "--ipaddr", address, "--port", "10810", "file"]).arg(&image);
    let _nbdkit = Process::start("nbdkit", nbdkit, None)?;
    let (three, one) = (store.nbd(0), format!("nbd://{address}/one"));
    let reference = format!("nbd://{address}:10810");
    eventually("nbdkit serves its image", || run(&format!("nbdinfo --size {reference}")).ok())?;
    let write = |to: &str| format!("--flush {} {to}", source.display());
    let read = |from: &str| format!("{from} null:");
    let blocks: Vec<_> = store.nodes.iter().map(|node| node.data.join("blocks")).collect();
    let cold = blocks.iter().chain([&image]).map(|path| path.as_path()).collect();
    let target = Some(Target::AtLeast(0.6));
    let copies = [
        Copy { what: "writes, one node", target, arguments: [write(&one), write(&reference)], cold: Vec::new() },
        Copy {
            what: "writes, three nodes on one disk",
            target: None,
            arguments: [write(&three), write(&reference)],
            cold: Vec::new(),
        },
        Copy { what: "reads from the disk", target, arguments: [read(&three), read(&reference)], cold },
        Copy {
            what: "reads from the cache",
            target: None,
            arguments: [read(&three), read(&reference)],
            cold: Vec::new(),
        },
    ];
    let samples = bench.size(2, 5);
    let mut rows = bench.rows();
    for Copy { what, target, arguments, cold } in copies {
        let mut rates = [const { Vec::new() }; 2];
        // The first time gives the blocks their place on the disk, or fills the cache.
        for sample in 0..=samples {
            bench.say(format!("{NBD}: {what}, {sample} of {samples}"));
            for (arguments, rates) in arguments.iter().zip(&mut rates) {
                bench.unwind_if_stopped();
                cold.iter().try_for_each(|path| forget(path))?;
                let begun = Instant::now();
                run(&format!("nbdcopy {arguments}"))?;
                if sample > 0 {
                    rates.push(SIZE as f64 / 1e6 / begun.elapsed().as_secs_f64());
                }
            }
        }
        let [ours, nbdkit] = rates.map(|rates| median(&rates));
        let row = Row::new(NBD, format!("sequential {what}: volume / nbdkit"), ours / nbdkit, "")
            .note(format!("{ours:.0} and {nbdkit:.0} MB/s; {samples} samples"));
        rows.push(match target {
            Some(target) => row.target(target),
            None => row,
        });
    }
    Ok(rows.into())
}

/// Measures one write at a time.
pub fn flush(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let store = store()?;
    let (_, volume) = bench.block_on(open(&store))?;
    let path = store.files.path().join("file");
    std::fs::write(&path, noise(SIZE))?;
    let file = File::options().write(true).open(&path)?;
    file.sync_all()?;
    let data = Bytes::from(noise(BLOCK));
    let mut random = Random::new(2);
    let mut waits = [const { Vec::new() }; 2];
    let writes = bench.size(200, 1000);
    bench.say(format!("{FLUSH}: {writes} writes"));
    for _ in 0..writes {
        let at = random.next_u64() % (SIZE / BLOCK) * BLOCK;
        let begun = Instant::now();
        bench.block_on(volume.write(at, data.clone(), true))?;
        waits[0].push(begun.elapsed().as_secs_f64() * 1e6);
        let begun = Instant::now();
        file.write_all_at(&data, at)?;
        file.sync_data()?;
        waits[1].push(begun.elapsed().as_secs_f64() * 1e6);
    }
    let [ours, local] = [&waits[0], &waits[1]].map(|waits| (median(waits), quantile(waits, 0.99)));
    let row = Row::new(FLUSH, "4 KiB write with a flush: 3 nodes on one disk / a local file", ours.0 / local.0, "");
    Ok(vec![row.target(Target::AtMost(2.0)).note(format!(
        "median {:.0} and {:.0} µs, p99 {:.0} and {:.0} µs; {writes} writes each",
        ours.0, local.0, ours.1, local.1
    ))])
}
