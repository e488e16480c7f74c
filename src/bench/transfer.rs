//! Measures the transfer of a running guest's state to a new standby, and planned switch-overs. The guest has 272 MiB of
//! memory and runs redis-server. Much of its memory is filled with incompressible data. It is measured first idle, then
//! under load.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::TransferStatus;
use lockstep_kernels::random::Random;
use lockstep_replication::phase::Phase;
use lockstep_testbed::load::counting::{Account, Counting, check};
use lockstep_testbed::load::redis::{Connection, Reply};
use lockstep_testbed::pair::{Alone, Pair, Vm, hear};
use lockstep_testbed::process::{program, with_program};
use lockstep_testbed::site::{SERVER, Site, Visit, channel_address};
use lockstep_testbed::statistics::{largest, median};
use lockstep_testbed::{POLL_INTERVAL, TIMEOUT};

use super::net::redis::{READY, REDIS};
use super::report::{Row, Target};
use super::{Bench, pause, soon};
use crate::earlier_release::Released;

pub const NAME: &str = "transfer";

const MEMORY_MIB: u64 = 272;
const FILLED_MIB: u64 = 96;
const CLIENTS: usize = 8;
/// The speed of a data centre's link. The virtual cable itself is as fast as memory.
const LINK_GBIT: u32 = 10;

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let site = Site::new(2, 0)?;
    let _visit = Visit::to(&site.client())?;
    let samples = bench.size(2, 5);
    let mut rows = bench.rows();
    for link in [Some(LINK_GBIT), None] {
        match link {
            Some(gbit) => site.limit_channel(&format!("rate {gbit}gbit burst {gbit}mb latency 20ms"))?,
            None => site.free_channel()?,
        }
        rows.extend(on_a_link(bench, &site, link, samples)?);
    }
    if let Some(earlier) = Released::named()? {
        rows.push(against(bench, &site, &earlier)?);
    }
    rows.extend(switches(bench, &site)?);
    Ok(rows.into())
}

/// Compares the transfers of a guest at rest with those of an `earlier` program.
fn against(bench: &Bench, site: &Site, Released { program: earlier, version }: &Released) -> anyhow::Result<Row> {
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..5 {
        for (program, rates) in [&*program(), earlier].into_iter().zip(&mut rates) {
            bench.say(format!("{NAME}: {}", program.display()));
            rates.push(rate_mb_s(&with_program(program, || bench.block_on(at_rest(site)))?));
        }
    }
    let [own, earlier] = rates;
    Ok(Row::new(NAME, format!("transfer / that of {version}"), median(&own) / median(&earlier), "")
        .note(format!("MB/s, on a cable without limit: {own:.0?} against {earlier:.0?}")))
}

async fn at_rest(site: &Site) -> anyhow::Result<TransferStatus> {
    let pair = filled(site).await?.join()?;
    pair.primary.protected().await.with_context(|| pair.said())?;
    pair.primary.status().await?.transfer.context("no transfer was seen")
}

/// The figures of one sample.
struct Sample {
    plain_mb_s: f64,
    idle: TransferStatus,
    loaded: TransferStatus,
    /// Answers per second before and during the transfer.
    before: f64,
    during: f64,
    /// Each client's longest wait since the transfer began, in milliseconds.
    pauses_ms: Vec<f64>,
}

fn rate_mb_s(status: &TransferStatus) -> f64 {
    status.sent_bytes as f64 / 1e6 / (status.elapsed_ms.max(1) as f64 / 1e3)
}

fn on_a_link(bench: &Bench, site: &Site, link: Option<u32>, samples: usize) -> anyhow::Result<Vec<Row>> {
    let name = link.map_or("a cable without limit".into(), |gbit| format!("a link of {gbit} Gbit/s"));
    let mut seen = Vec::new();
    for sample in 1..=samples {
        bench.say(format!("{NAME}: {name}, {sample} of {samples}"));
        seen.push(one(bench, site)?);
    }
    let of = |figure: fn(&Sample) -> f64| median(&seen.iter().map(figure).collect::<Vec<_>>());
    let ratio = of(|s| rate_mb_s(&s.idle) / s.plain_mb_s);
    let stop = of(|s| s.loaded.stop_ns as f64 / 1e6);
    let pauses: Vec<f64> = seen.iter().flat_map(|sample| sample.pauses_ms.clone()).collect();
    let target = |target: Target| link.map(|_| target);
    let with = |row: Row, wanted: Option<Target>| match wanted {
        Some(wanted) => row.target(wanted),
        None => row,
    };
    let kept = of(|s| s.during / s.before);
    Ok(vec![
        with(Row::new(NAME, format!("transfer / plain TCP copy, {name}"), ratio, ""), target(Target::AtLeast(0.6)))
            .note(format!(
                "{:.0} MB/s against {:.0}; guest at rest, {FILLED_MIB} MiB of {MEMORY_MIB} filled with noise; \
                 {samples} samples",
                of(|s| rate_mb_s(&s.idle)),
                of(|s| s.plain_mb_s)
            )),
        with(Row::new(NAME, "  guest's throughput during a transfer / before", kept, ""), target(Target::AtLeast(0.8)))
            .note(format!(
                "{CLIENTS} clients that increment: {:.0} answers/s before, {:.0} during {:.0} ms and {:.0} MB",
                of(|s| s.before),
                of(|s| s.during),
                of(|s| s.loaded.elapsed_ms as f64),
                of(|s| s.loaded.sent_bytes as f64 / 1e6)
            )),
        with(Row::new(NAME, "  the guest stands still at its end", stop, "ms"), target(Target::AtMost(50.0))).note(
            format!(
                "under that load; {:.0} rounds; longest {:.2} ms; a client waited {:.1} ms at most (median), {:.1} at \
                 worst",
                of(|s| s.loaded.rounds as f64),
                seen.iter().map(|s| s.loaded.stop_ns as f64 / 1e6).fold(0.0, f64::max),
                median(&pauses),
                largest(&pauses)
            ),
        ),
    ])
}

fn one(bench: &Bench, site: &Site) -> anyhow::Result<Sample> {
    let plain_mb_s = plain_copy(site)?;
    let idle = bench.block_on(at_rest(site))?;
    let (loaded, before, during, pauses_ms) = bench.block_on(under_load(site))?;
    Ok(Sample { plain_mb_s, idle, loaded, before, during, pauses_ms })
}

/// Starts a guest and fills its database with random data.
async fn filled(site: &Site) -> anyhow::Result<Alone> {
    let guest = Vm::on(site, &format!("--memory {MEMORY_MIB} {REDIS}"))?.alone()?;
    hear(&mut guest.console().await?, READY).await?;
    let mut client = Connection::open(SERVER)?;
    let ok = Reply::Simple("OK".into());
    let mut random = Random::new(getrandom::u64()?);
    for key in 0..FILLED_MIB * 16 {
        let value: String = (0..(64 << 10) / 16).map(|_| format!("{:016x}", random.next_u64())).collect();
        client.expect(&["SET", &format!("filled:{key}"), &value], &ok)?;
    }
    Ok(guest)
}

async fn under_load(site: &Site) -> anyhow::Result<(TransferStatus, f64, f64, Vec<f64>)> {
    let guest = filled(site).await?;
    let counting = Counting::begin(SERVER, CLIENTS);
    pause(Duration::from_millis(500)).await;
    let began = Instant::now();
    pause(Duration::from_millis(1500)).await;
    let joined = Instant::now();
    let pair = guest.join()?;
    // The backup's process must start first, and that is not part of the transfer.
    let mut watch = pair.primary.watch().await?;
    let (mut begun, deadline) = (None, Instant::now() + TIMEOUT);
    let status = loop {
        let status = watch.status().await?;
        if let Some(transfer) = status.transfer {
            begun.get_or_insert_with(|| Instant::now() - Duration::from_millis(transfer.elapsed_ms));
        }
        if status.state == Phase::Protected {
            break status;
        }
        ensure!(Instant::now() < deadline, "the guest is not protected, but {}", status.state);
        pause(POLL_INTERVAL / 10).await;
    };
    let transfer = status.transfer.context("no transfer was seen")?;
    let begun = begun.context("no transfer was seen")?;
    let ended = begun + Duration::from_millis(transfer.elapsed_ms);
    pause(Duration::from_millis(500)).await;
    let accounts = counting.end();
    check(&accounts)?;
    let answers = |from: Instant, to: Instant| {
        let within = |account: &Account| account.answers.iter().filter(|at| (from..to).contains(*at)).count();
        accounts.iter().map(within).sum::<usize>() as f64 / (to - from).as_secs_f64()
    };
    let until = Instant::now();
    let pauses = accounts.iter().filter_map(|account| account.longest_pause(begun, until));
    let pauses = pauses.map(|pause| pause.as_secs_f64() * 1e3).collect();
    Ok((transfer, answers(began, joined), answers(begun, ended), pauses))
}

/// Measures planned switch-overs, back and forth, as clients see them.
fn switches(bench: &Bench, site: &Site) -> anyhow::Result<Vec<Row>> {
    let count = bench.size(4, 20);
    bench.say(format!("{NAME}: switches"));
    let pauses = bench.block_on(async {
        let pair = Vm::on(site, REDIS)?.pair()?;
        hear(&mut pair.console().await?, READY).await?;
        pair.primary.protected().await?;
        back_and_forth(&pair, count).await.with_context(|| pair.said())
    })?;
    Ok(vec![
        Row::new(NAME, "pause seen by clients, planned switch: median", median(&pauses), "ms")
            .target(Target::AtMost(100.0))
            .note(format!("{count} switches, {CLIENTS} clients each; longest {:.1} ms", largest(&pauses))),
    ])
}

async fn back_and_forth(pair: &Pair, count: usize) -> anyhow::Result<Vec<f64>> {
    let mut pauses = Vec::new();
    for round in 0..count {
        let replicas = [&pair.primary, &pair.backup];
        let (from, to) = (replicas[round % 2], replicas[1 - round % 2]);
        // The clients expect their counters to start at 0.
        let ok = Reply::Simple("OK".into());
        Connection::open(SERVER)?.expect(&["FLUSHALL"], &ok)?;
        let mut counting = Counting::begin(SERVER, CLIENTS);
        ensure!(soon("answers", counting.wait_for(200)).await?, "all clients gave up");
        let asked = Instant::now();
        let answer = request::command(&from.control()?, Command::Switch, TIMEOUT).await?;
        ensure!(answer.accepted, "no switch: {}", answer.text);
        ensure!(soon("answers", counting.wait_for(200)).await?, "all clients gave up");
        to.protected().await?;
        let accounts = counting.end();
        check(&accounts)?;
        let until = Instant::now();
        let seen = accounts.iter().filter_map(|account| account.longest_pause(asked, until));
        pauses.extend(seen.map(|pause| pause.as_secs_f64() * 1e3));
    }
    Ok(pauses)
}

/// The speed of a plain TCP copy from host A to host B, in MB/s.
fn plain_copy(site: &Site) -> anyhow::Result<f64> {
    const BYTES: usize = 512 << 20;
    std::thread::scope(|scope| {
        let listener = site.host(1).within(|| TcpListener::bind((channel_address(1), 0)))??;
        let address = listener.local_addr()?;
        let sink = scope.spawn(move || -> std::io::Result<usize> {
            let (mut stream, _) = listener.accept()?;
            let (mut buffer, mut got) = (vec![0; 256 << 10], 0);
            loop {
                match stream.read(&mut buffer)? {
                    0 => break,
                    bytes => got += bytes,
                }
            }
            stream.write_all(&[1])?;
            Ok(got)
        });
        let mut stream = site.host(0).within(|| TcpStream::connect(address))??;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let source = vec![0x5a; 256 << 10];
        let began = Instant::now();
        for _ in 0..BYTES / source.len() {
            stream.write_all(&source)?;
        }
        stream.shutdown(std::net::Shutdown::Write)?;
        stream.read_exact(&mut [0])?;
        let took = began.elapsed().as_secs_f64();
        let got = sink.join().map_err(|_| anyhow::anyhow!("the other end panicked"))??;
        ensure!(got == BYTES, "{got} bytes of {BYTES} arrived");
        Ok(BYTES as f64 / 1e6 / took)
    })
}
