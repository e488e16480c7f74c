//! Compares databases in the cluster, with and without a machine log, with the same guest alone and with what users
//! would run instead: the database itself, PostgreSQL with a synchronous standby.

use lockstep_testbed::cluster::Cluster;
use lockstep_testbed::statistics::median;

use super::servers::{Load, Server, Service};
use super::usage::Usage;
use crate::Bench;
use crate::report::{Row, Target};

pub const NAME: &str = "cluster";
pub const SLOW_DISK: &str = "cluster-slow-disk";
pub const SQLITE: &str = "cluster-sqlite";
pub const VERIFIED: &str = "cluster-verified";

/// One sample: transactions a second, and what each of them uses.
type Sample = (f64, Usage);

/// The samples of one server under one load.
#[derive(Default)]
struct Samples(Vec<Sample>);

impl Samples {
    fn median(&self, figure: impl Fn(&Usage) -> f64) -> f64 {
        median(&self.0.iter().map(|(_, usage)| figure(usage)).collect::<Vec<_>>())
    }

    fn rate(&self) -> f64 {
        median(&self.0.iter().map(|(rate, _)| *rate).collect::<Vec<_>>())
    }

    /// The processor time of the hosts for a transaction, the busiest first, and that of `forward`.
    fn cpu(&self) -> String {
        let mut hosts = [0, 1, 2].map(|host| self.median(|usage| usage.cpu_ms[host]));
        hosts.sort_by(|one, other| other.total_cmp(one));
        let ([first, second, third], forward) = (hosts, self.median(Usage::forward_ms));
        format!("hosts {first:.2}, {second:.2} and {third:.2} ms, `forward` {forward:.2} ms")
    }
}

/// The servers that are compared. Four are: native, a guest alone, the cluster, and the cluster without a log.
struct Candidates<const N: usize = 4>([Server; N]);

impl Candidates {
    fn start(bench: &Bench, cluster: &Cluster, service: Service, port: u16) -> anyhow::Result<Self> {
        bench.say(format!("{NAME}: {service:?} starts four times"));
        let image = service.image(cluster)?;
        Ok(Candidates([
            Server::native(cluster, service, port)?.fill(cluster)?,
            Server::alone(cluster, service, &image, port + 1)?.fill(cluster)?,
            Server::protected(cluster, service, &image, port + 2, "")?.fill(cluster)?,
            Server::protected(cluster, service, &image, port + 3, "--log-quorum none")?.fill(cluster)?,
        ]))
    }
}

impl<const N: usize> Candidates<N> {
    /// Measures them in turn, several times. A server's first load only warms it up.
    fn measure(&self, bench: &Bench, cluster: &Cluster, load: Load) -> anyhow::Result<[Samples; N]> {
        let (times, seconds) = if load.clients == 1 { (bench.size(1, 3), 3) } else { bench.size((3, 3), (5, 5)) };
        let mut all = [(); N].map(|()| Samples::default());
        for time in 0..=times {
            bench.say(format!("{NAME}: {load}, {time} of {times}"));
            for (server, samples) in self.0.iter().zip(&mut all) {
                bench.unwind_if_stopped();
                if time == 0 {
                    server.warm_up(cluster, load)?;
                    continue;
                }
                let (usage, (count, rate)) = Usage::of(cluster, || server.serve(cluster, load, seconds))?;
                samples.0.push((rate, usage.per(count)));
            }
        }
        Ok(all)
    }

    /// The median time of a read while they are idle.
    fn idle_read_ms(&self, bench: &Bench, cluster: &Cluster) -> anyhow::Result<[f64; N]> {
        let mut all = [(); N].map(|()| Vec::new());
        for _ in 0..bench.size(1, 3) {
            for (server, times) in self.0.iter().zip(&mut all) {
                bench.unwind_if_stopped();
                times.extend(server.idle_reads_ms(cluster, 100)?);
            }
        }
        Ok(all.map(|times| median(&times)))
    }
}

/// The speed of two unprotected guests that are under load together, relative to one. A standby repeats its primary's
/// work on the same cores, so this shows how much of a cluster's cost is the machine's.
fn side_by_side(bench: &Bench, cluster: &Cluster, [one, other]: [&Server; 2], load: Load) -> anyhow::Result<f64> {
    let seconds = bench.size(3, 5);
    let rate = |server: &Server, seconds| server.serve(cluster, load, seconds).map(|(_, rate)| rate);
    other.warm_up(cluster, load)?;
    let mut ratios = Vec::new();
    for _ in 0..bench.size(1, 3) {
        bench.unwind_if_stopped();
        let both = std::thread::scope(|scope| {
            let second = scope.spawn(|| rate(other, seconds));
            anyhow::Ok(rate(one, seconds)? + second.join().expect("a client's thread does not panic")?)
        })?;
        ratios.push(both / 2.0 / rate(one, seconds)?);
    }
    Ok(median(&ratios))
}

/// The rates of all candidates, for a note.
fn rates(all: &[Samples; 4]) -> String {
    let [native, alone, logged, unlogged] = all.each_ref().map(Samples::rate);
    format!("a second: native {native:.0}, alone {alone:.0}, cluster {logged:.0}, without a log {unlogged:.0}")
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let cluster = &Cluster::start()?;
    let postgres = Candidates::start(bench, cluster, Service::Postgres, 5432)?;
    let twin = Server::alone(cluster, Service::Postgres, &Service::Postgres.image(cluster)?, 5436)?.fill(cluster)?;
    let mut rows = bench.rows();
    for load in [Load::WRITES, Load::READS] {
        let all = postgres.measure(bench, cluster, load)?;
        let [native, alone, logged, unlogged] = &all;
        let row = |what: &str, value| Row::new(NAME, format!("  {what}"), value, "");
        rows.extend([
            Row::new(NAME, format!("pgbench, {load}: cluster / guest alone"), logged.rate() / alone.rate(), "")
                .target(Target::AtLeast(0.4))
                .note(rates(&all)),
            row("the same without a log", unlogged.rate() / alone.rate()).target(Target::AtLeast(0.55)),
            row("each of two guests alone, side by side", side_by_side(bench, cluster, [&postgres.0[1], &twin], load)?),
            row("cluster / native with a synchronous standby", logged.rate() / native.rate()),
            Row::new(NAME, "  processor time of all hosts for each", logged.median(Usage::hosts_ms), "ms")
                .note(logged.cpu()),
            Row::new(NAME, "  the same without a log", unlogged.median(Usage::hosts_ms), "ms").note(format!(
                "{}; alone {:.2} ms",
                unlogged.cpu(),
                alone.median(Usage::hosts_ms)
            )),
        ]);
        if load.writes {
            let [flushes, kilobytes]: [fn(&Usage) -> f64; 2] =
                [|usage| usage.flushes, |usage| usage.written_bytes / 1e3];
            let others = |figure: fn(&Usage) -> f64| {
                let [native, alone, unlogged] = [native, alone, unlogged].map(|samples| samples.median(figure));
                format!("native {native:.1}, alone {alone:.1}, without a log {unlogged:.1}")
            };
            rows.extend([
                row("flushes for each", logged.median(flushes)).target(Target::AtMost(8.0)).note(others(flushes)),
                Row::new(NAME, "  to disks for each", logged.median(kilobytes), "kB")
                    .target(Target::AtMost(70.0))
                    .note(others(kilobytes)),
            ]);
        }
    }
    drop(twin);
    for load in [Load::WRITES, Load::READS].map(|load| Load { clients: 1, ..load }) {
        rows.push(comparison(NAME, &format!("pgbench, {load}"), &postgres.measure(bench, cluster, load)?));
    }
    let redis = Candidates::start(bench, cluster, Service::Redis, 6379)?.measure(bench, cluster, Load::WRITES)?;
    rows.push(
        comparison(NAME, &format!("Redis with `appendfsync always`, {}", Load::WRITES), &redis)
            .target(Target::AtLeast(0.35)),
    );
    Ok(rows.into())
}

fn comparison(name: &'static str, what: &str, all @ [_, alone, logged, _]: &[Samples; 4]) -> Row {
    Row::new(name, format!("{what}: cluster / guest alone"), logged.rate() / alone.rate(), "").note(rates(all))
}

pub(crate) fn with_slow_disk(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let cluster = &Cluster::with_slow_disk()?;
    let all = Candidates::start(bench, cluster, Service::Postgres, 5432)?.measure(bench, cluster, Load::WRITES)?;
    let [native, _, logged, unlogged] = all.each_ref().map(Samples::rate);
    Ok(vec![
        comparison(SLOW_DISK, &format!("pgbench, {}", Load::WRITES), &all),
        Row::new(SLOW_DISK, "  cluster / native with a synchronous standby", logged / native, "")
            .target(Target::AtLeast(0.2)),
        Row::new(SLOW_DISK, "  the same without a log", unlogged / native, "").target(Target::AtLeast(0.4)),
    ])
}

pub fn sqlite(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let cluster = &Cluster::with_slow_disk()?;
    let candidates = Candidates::start(bench, cluster, Service::Sqlite, 7000)?;
    let mut rows = bench.rows();
    for (clients, commits, least) in [(1, 1, 0.7), (8, 1, 1.5), (1, 300, 3.0)] {
        let load = Load { writes: true, clients, commits };
        let all = candidates.measure(bench, cluster, load)?;
        let [native, _, logged, unlogged] = all.each_ref().map(Samples::rate);
        rows.extend([
            Row::new(SQLITE, format!("SQLite, {load}: cluster / native without a copy"), logged / native, "")
                .target(Target::AtLeast(least))
                .note(rates(&all)),
            Row::new(SQLITE, "  the same without a log", unlogged / native, ""),
        ]);
    }
    Ok(rows.into())
}

/// Compares a pair that verifies its outputs with an ordinary one.
pub(crate) fn verified(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let (cluster, mut rows) = (&Cluster::start()?, bench.rows());
    for (service, port) in [(Service::Redis, 6379), (Service::Postgres, 5432)] {
        let image = service.image(cluster)?;
        let start = |port, options| Server::protected(cluster, service, &image, port, options)?.fill(cluster);
        let pairs = Candidates([start(port, "")?, start(port + 1, "--verify-outputs")?]);
        let rates = |load| pairs.measure(bench, cluster, load).map(|both| both.each_ref().map(Samples::rate));
        for load in [Load::WRITES, Load::READS] {
            let [ordinary, verified] = rates(load)?;
            let row = Row::new(VERIFIED, format!("{service:?}, {load}: verified / ordinary"), verified / ordinary, "");
            rows.push(row.target(Target::AtLeast(0.7)).note(format!("a second: {verified:.0} and {ordinary:.0}")));
        }
        let lone = rates(Load { clients: 1, ..Load::READS })?.map(|rate| 1e3 / rate);
        let idle = pairs.idle_read_ms(bench, cluster)?;
        for (read, [ordinary, verified]) in [("a lone read", lone), ("an idle server's read", idle)] {
            let row = Row::new(VERIFIED, format!("  added to {read}"), verified - ordinary, "ms");
            rows.push(row.target(Target::AtMost(2.0)).note(format!("{verified:.2} and {ordinary:.2} ms")));
        }
    }
    Ok(rows.into())
}
