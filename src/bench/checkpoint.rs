//! Measures databases that are protected by replay, and by checkpoints at several intervals and on demand:
//! redis-server and PostgreSQL.
//!
//! Throughput is that of clients that send the next request after each answer. Latency and traffic are compared at a
//! fixed rate of requests, which all variants reach. Otherwise a slower variant would also send less.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lockstep_replication::Method;
use lockstep_testbed::load::redis::{Connection, Reply};
use lockstep_testbed::pair::Vm;
use lockstep_testbed::site::{GUEST, SERVER, Site, Visit};
use lockstep_testbed::statistics::median;

use super::net::Machine;
use super::net::redis::{READY, REDIS, requests, requests_for};
use super::report::{Row, Target};
use super::window::Sample;
use super::{Bench, postgres};

pub const NAME: &str = "checkpoint";

/// The times between two checkpoints, ms.
const INTERVALS_MS: [u64; 3] = [25, 50, 100];
/// Replay against checkpoints: the largest share of the added latency, and of the bytes.
const TARGET: Target = Target::AtMost(1.0 / 20.0);
/// The paced clients of redis-server, and the average time between two requests of each.
const CLIENTS: u32 = 40;
const PACE: Duration = Duration::from_millis(400);
/// Transactions per second of the paced clients of PostgreSQL.
const TRANSACTIONS: &str = "8";

/// A database and its clients.
struct Database {
    name: &'static str,
    unit: &'static str,
    /// The options of `lockstep primary`, and what the guest says when it is ready.
    guest: String,
    ready: &'static str,
    /// The targets for the median latency and the share of the unprotected throughput, with checkpoints on demand.
    targets: Option<[Target; 2]>,
    /// Prepares the data.
    prepare: fn() -> anyhow::Result<()>,
    /// Measures requests per second without pauses.
    throughput: fn(&Bench, &Machine, u64) -> anyhow::Result<f64>,
    /// Requests at a fixed rate for some seconds. Returns the times until their answers, in milliseconds.
    paced: fn(u64, &Path) -> anyhow::Result<Vec<f64>>,
}

/// The figures of one variant.
#[derive(Default)]
struct Samples {
    per_s: Vec<f64>,
    latency_ms: Vec<f64>,
    bytes_per_s: Vec<f64>,
}

/// Sets keys at a fixed rate. The clients are independent of each other and of the checkpoints.
fn set_keys(seconds: u64, _: &Path) -> anyhow::Result<Vec<f64>> {
    let client = |client: u32| -> anyhow::Result<Vec<f64>> {
        let (mut connection, mut waits) = (Connection::open(SERVER)?, Vec::new());
        let (begun, value) = (Instant::now(), "x".repeat(100));
        for number in 0.. {
            // The golden ratio spreads these numbers evenly over 0 to 1.
            let spread = (f64::from(client * 1000 + number) * 0.618_034).fract();
            std::thread::sleep(PACE.mul_f64(0.5 + spread));
            if begun.elapsed().as_secs() >= seconds {
                break;
            }
            let (asked, key) = (Instant::now(), format!("key:{}", (spread * 10_000.0) as u32));
            connection.expect(&["SET", &key, &value], &Reply::Simple("OK".into()))?;
            waits.push(asked.elapsed().as_secs_f64() * 1e3);
        }
        Ok(waits)
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|number| scope.spawn(move || client(number))).collect();
        let ended = clients.into_iter().map(|client| client.join().expect("a client does not panic"));
        Ok(ended.collect::<anyhow::Result<Vec<_>>>()?.concat())
    })
}

/// Changes accounts at a fixed rate.
fn transactions(seconds: u64, scratch: &Path) -> anyhow::Result<Vec<f64>> {
    let log = scratch.join(format!("transactions-{seconds}"));
    let seconds = seconds.to_string();
    let prefix = format!("--log-prefix={}", log.display());
    postgres::pgbench(GUEST, &["-N", "-c", "16", "-R", TRANSACTIONS, "-T", &seconds, "-l", &prefix])?;
    let mut waits = Vec::new();
    for file in scratch.read_dir()?.collect::<Result<Vec<_>, _>>()? {
        let name = file.file_name();
        if !name.to_string_lossy().starts_with("transactions-") {
            continue;
        }
        for line in std::fs::read_to_string(file.path())?.lines() {
            // Client, number, microseconds.
            let us: f64 =
                line.split(' ').nth(2).and_then(|us| us.parse().ok()).context("pgbench's log is unreadable")?;
            waits.push(us / 1e3);
        }
        std::fs::remove_file(file.path())?;
    }
    Ok(waits)
}

fn databases(scratch: &Path) -> anyhow::Result<[Database; 2]> {
    let redis = Database {
        name: "redis-server",
        unit: "requests/s",
        guest: REDIS.into(),
        ready: READY,
        targets: Some([Target::AtMost(4.0), Target::AtLeast(0.2)]),
        prepare: || Ok(()),
        throughput: |bench, machine, seconds| {
            let count = requests_for(1, seconds as f64 / 2.0)?;
            Ok(requests(bench, machine.primary(), 1, count)?.rate)
        },
        paced: set_keys,
    };
    let postgres = Database {
        name: "PostgreSQL",
        unit: "transactions/s",
        guest: postgres::guest(scratch)?,
        ready: postgres::READY,
        targets: None,
        prepare: || postgres::prepare(GUEST),
        throughput: |_, _, seconds| Ok(postgres::transactions(GUEST, "-N", seconds)?.1),
        paced: transactions,
    };
    Ok([redis, postgres])
}

fn measure(
    bench: &Bench,
    site: &Site,
    database: &Database,
    method: Option<Method>,
    scratch: &Path,
) -> anyhow::Result<(f64, Vec<f64>, f64)> {
    let machine = Machine::start(bench, Vm::on(site, &database.guest)?, method, database.ready)?;
    (database.prepare)()?;
    let seconds = bench.size(3, 10);
    let per_s = (database.throughput)(bench, &machine, seconds)?;
    let before = bench.block_on(Sample::at(machine.primary()))?;
    // A transaction of PostgreSQL waits for several checkpoints.
    let waits = (database.paced)(seconds.max(10), scratch)?;
    ensure!(!waits.is_empty(), "{} has answered no request", database.name);
    // One unit of work, so that its rate is one divided by the time.
    let window = bench.block_on(Sample::at(machine.primary()))?.since(&before, 1.0);
    machine.check(bench)?;
    Ok((per_s, waits, window.channel_bytes * window.rate))
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let site = Site::new(2, 0)?;
    let _visit = Visit::to(&site.client())?;
    let scratch = tempfile::tempdir()?;
    let checkpoints = INTERVALS_MS.map(|every_ms| Some(Method::Checkpoint { every_ms }));
    let variants = [&[None, Some(Method::Replay), Some(Method::ON_DEMAND)][..], &checkpoints].concat();
    let samples = bench.size(1, 3);
    let mut rows = bench.rows();
    for database in databases(scratch.path())? {
        let mut all: Vec<Samples> = variants.iter().map(|_| Samples::default()).collect();
        for sample in 1..=samples {
            for (method, found) in variants.iter().zip(&mut all) {
                let variant = method.map_or_else(|| "unprotected".into(), |method| method.to_string());
                bench.say(format!("{NAME}: {}, {variant}, {sample} of {samples}", database.name));
                let (per_s, waits, bytes_per_s) = measure(bench, &site, &database, *method, scratch.path())?;
                found.per_s.push(per_s);
                found.latency_ms.extend(waits);
                found.bytes_per_s.push(bytes_per_s);
            }
        }
        let [alone, replay, on_demand, checkpoints @ ..] = &all[..] else { unreachable!("the variants above") };
        for (every_ms, checkpoint) in INTERVALS_MS.iter().zip(checkpoints) {
            rows.extend(at_interval(&database, *every_ms, Medians::of([alone, replay, checkpoint])));
        }
        rows.extend(when_demanded(&database, Medians::of([alone, replay, on_demand])));
    }
    Ok(rows.into())
}

/// Each figure unprotected, with replay, and with checkpoints.
struct Medians {
    latency: [f64; 3],
    bytes: [f64; 3],
    per_s: [f64; 3],
}

impl Medians {
    fn of(all: [&Samples; 3]) -> Self {
        let of = |figure: fn(&Samples) -> &Vec<f64>| all.map(|samples| median(figure(samples)));
        Medians { latency: of(|one| &one.latency_ms), bytes: of(|one| &one.bytes_per_s), per_s: of(|one| &one.per_s) }
    }

    fn bytes_note(&self) -> String {
        format!("{:.1} kB/s replay, {:.1} checkpoints", self.bytes[1] / 1e3, self.bytes[2] / 1e3)
    }

    fn throughput_note(&self, unit: &str) -> String {
        let [alone, replay, checkpoints] = self.per_s;
        format!("{alone:.0} {unit} unprotected, {replay:.0} replay, {checkpoints:.0} checkpoints")
    }
}

fn at_interval(database: &Database, every_ms: u64, medians: Medians) -> [Row; 3] {
    let Medians { latency: [alone, replay, checkpoints], bytes, per_s } = medians;
    let title = format!("{}, replay / a checkpoint every {every_ms} ms: added latency", database.name);
    [
        Row::new(NAME, title, (replay - alone) / (checkpoints - alone), "")
            .target(TARGET)
            .note(format!("median {alone:.2} ms unprotected, {replay:.2} replay, {checkpoints:.2} checkpoints")),
        Row::new(NAME, "  bytes on the logging channel, at the same rate of requests", bytes[1] / bytes[2], "")
            .target(TARGET)
            .note(medians.bytes_note()),
        Row::new(NAME, "  throughput", per_s[1] / per_s[2], "").note(medians.throughput_note(database.unit)),
    ]
}

fn when_demanded(database: &Database, medians: Medians) -> [Row; 3] {
    let Medians { latency, bytes, per_s } = medians;
    let aimed = |row: Row, index: usize| database.targets.iter().fold(row, |row, targets| row.target(targets[index]));
    let title = format!("{}, with checkpoints on demand: median latency", database.name);
    [
        aimed(Row::new(NAME, title, latency[2], "ms"), 0)
            .note(format!("{:.2} ms unprotected, {:.2} replay", latency[0], latency[1])),
        aimed(Row::new(NAME, "  throughput: checkpoints / unprotected", per_s[2] / per_s[0], ""), 1)
            .note(medians.throughput_note(database.unit)),
        Row::new(NAME, "  bytes on the logging channel: checkpoints / replay", bytes[2] / bytes[1], "")
            .note(medians.bytes_note()),
    ]
}
