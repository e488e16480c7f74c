//! Measures the guest's network: requests to redis-server, latency, and bulk transfers. Two hosts and a client are
//! simulated by network namespaces (see [`lockstep_testbed::site`]). Each load runs alternately on a primary with a
//! backup and on one without. The requests also run on redis-server as a process of the host.
//!
//! Here, two cores are shared by the client, both hypervisors and the logging channel; separate hosts would not share
//! them. So each ratio is reported twice: by the CPU time that the primary's process uses for a request or a byte, and
//! by wall-clock time.

pub mod clients;
pub(crate) mod encryption;
pub mod kills;
pub(super) mod lan;
pub(crate) mod loads;
pub(crate) mod loss;
pub mod redis;

use std::time::{Duration, Instant};

use lockstep_replication::Method;
use lockstep_testbed::pair::{Alone, Pair, Vm, ensure_protected, hear};
use lockstep_testbed::process::Process;
use lockstep_testbed::site::{Site, Visit};
use lockstep_testbed::statistics::median;
use redis::{Native, READY, REDIS, requests_for};

use super::Bench;
use super::floor::{self, Messages};
use super::report::{Row, Target};
use super::window::{Window, of};

pub const NAME: &str = "net";

/// A load, and the target for protected / unprotected.
struct Load {
    what: &'static str,
    /// The unit of its rates, and the divisor for it.
    unit: (&'static str, f64),
    least: f64,
}

const REQUESTS: Load = Load { what: "50 clients, no pipeline", unit: ("requests/s", 1.0), least: 0.75 };
const PIPELINED: Load = Load { what: "50 clients, pipeline 16", unit: ("requests/s", 1.0), least: 0.75 };
const TRANSMIT: Load = Load { what: "bulk transmit", unit: ("MB/s", 1e6), least: 0.95 };
const RECEIVE: Load = Load { what: "bulk receive", unit: ("MB/s", 1e6), least: 0.92 };
const LOADS: [Load; 4] = [REQUESTS, PIPELINED, TRANSMIT, RECEIVE];

/// What the built-in servers print when clients can connect.
pub(crate) const LISTENS: &str = "listening on port";

/// Requests that each client has in flight.
const PIPELINES: [usize; 2] = [1, 16];

/// The samples of one variant, unprotected or protected.
#[derive(Default)]
struct Samples {
    loads: [Vec<Window>; 4],
    round_trips_us: Vec<f64>,
    /// From the start of the hypervisor to redis-server's first answer.
    first_answer_s: Vec<f64>,
}

/// A primary with a standby, or without one.
pub enum Machine {
    /// Without.
    Alone(Box<Alone>),
    /// With.
    Protected(Box<Pair>),
}

impl Machine {
    /// Starts it, and waits until the guest says that it is `ready`. `method`: how it is protected; `None`: it is not.
    pub fn start(bench: &Bench, mut vm: Vm, method: Option<Method>, ready: &str) -> anyhow::Result<Self> {
        let machine = match method {
            Some(method) => {
                vm.boots.splice(0..0, ["--protect".into(), method.to_string()]);
                Machine::Protected(Box::new(vm.pair()?))
            }
            None => Machine::Alone(Box::new(vm.alone()?)),
        };
        bench.block_on(async {
            let mut console = match &machine {
                Machine::Alone(alone) => alone.console().await?,
                Machine::Protected(pair) => pair.console().await?,
            };
            hear(&mut console, ready).await?;
            if method.is_some() { machine.primary().protected().await } else { Ok(()) }
        })?;
        Ok(machine)
    }

    /// The process that runs the guest.
    pub fn primary(&self) -> &Process {
        match self {
            Machine::Alone(alone) => &alone.primary,
            Machine::Protected(pair) => &pair.primary,
        }
    }

    /// Checks that the VM was protected during the measurement, if it should be.
    pub fn check(&self, bench: &Bench) -> anyhow::Result<()> {
        match self {
            Machine::Alone(_) => Ok(()),
            Machine::Protected(pair) => ensure_protected(&bench.block_on(pair.primary.status())?),
        }
    }
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let site = Site::new(2, 0)?;
    let _visit = Visit::to(&site.client())?;
    bench.say(format!("{NAME}: the logging link"));
    let link_us = median(&loads::link_round_trips(&site, None, bench.size(1000, 5000))?);
    let samples = bench.size(2, 4);
    let mut all = [Samples::default(), Samples::default()];
    let mut native = [const { Vec::new() }; 2];
    let mut counts = None;
    for sample in 1..=samples {
        for (protect, found) in [false, true].into_iter().zip(&mut all) {
            let mode = if protect { "protected" } else { "unprotected" };
            bench.say(format!("{NAME}: {mode}, {sample} of {samples}"));
            measure(bench, &site, protect, &mut counts, found)?;
        }
        bench.say(format!("{NAME}: native, {sample} of {samples}"));
        let server = Native::start(&site)?;
        for ((rates, pipeline), count) in native.iter_mut().zip(PIPELINES).zip(counts.into_iter().flatten()) {
            rates.push(server.rate(pipeline, count)?);
        }
    }
    let [alone, protected] = &all;
    let mut rows = bench.rows();
    for ((load, native), alone) in [REQUESTS, PIPELINED].iter().zip(&native).zip(&alone.loads) {
        let (native, guest) = (median(native), of(alone, |w| w.rate));
        rows.push(
            Row::new(NAME, format!("{}: unprotected / native", load.what), guest / native, "")
                .target(Target::AtLeast(0.7))
                .note(format!("redis-server: {guest:.0} requests/s in a guest, {native:.0} on the host itself")),
        );
    }
    rows.push(
        Row::new(NAME, "start of the hypervisor to redis-server's first answer", median(&alone.first_answer_s), "s")
            .target(Target::AtMost(1.0)),
    );
    for (load, (alone, protected)) in LOADS.iter().zip(alone.loads.iter().zip(&protected.loads)) {
        rows.extend(ratios(load, alone, protected));
    }
    // This follows the rows of the bulk receive.
    rows.push(floor::row(NAME, &alone.loads[3], &protected.loads[3], Messages::WithHorizons)?);
    rows.extend(latency(&alone.round_trips_us, &protected.round_trips_us, link_us));
    rows.extend(log(&protected.loads[3]));
    rows.extend(kills::at(bench, &site)?);
    Ok(rows.into())
}

/// Runs all loads once, on new machines.
fn measure(
    bench: &Bench,
    site: &Site,
    protect: bool,
    counts: &mut Option<[usize; 2]>,
    found: &mut Samples,
) -> anyhow::Result<()> {
    let seconds = bench.size(1.0, 3.0);
    let [requests, pipelined, transmit, receive] = &mut found.loads;
    let began = Instant::now();
    let method = protect.then_some(Method::Replay);
    let redis = Machine::start(bench, Vm::on(site, REDIS)?, method, READY)?;
    loads::round_trips(1)?;
    found.first_answer_s.push(began.elapsed().as_secs_f64());
    loads::settle(bench);
    // The same number of requests in all variants.
    let [plain, deep] = match *counts {
        Some(counts) => counts,
        None => {
            *counts.insert([requests_for(PIPELINES[0], seconds / 2.0)?, requests_for(PIPELINES[1], seconds / 2.0)?])
        }
    };
    requests.push(redis::requests(bench, redis.primary(), PIPELINES[0], plain)?);
    pipelined.push(redis::requests(bench, redis.primary(), PIPELINES[1], deep)?);
    found.round_trips_us.push(median(&loads::round_trips(bench.size(500, 2000))?));
    redis.check(bench)?;
    drop(redis);
    let stream = Machine::start(bench, Vm::on(site, "--guest stream")?, method, LISTENS)?;
    loads::settle(bench);
    transmit.push(loads::transmit(bench, stream.primary(), Duration::from_secs_f64(seconds))?);
    receive.push(loads::receive(bench, stream.primary(), Duration::from_secs_f64(seconds))?);
    stream.check(bench)
}

fn ratios(load: &Load, alone: &[Window], protected: &[Window]) -> [Row; 4] {
    let both = |figure: fn(&Window) -> f64| (of(alone, figure), of(protected, figure));
    let what = load.what;
    let (unit, divisor) = load.unit;
    let (cpu, vcpu, rate) = (both(|w| w.cpu_ns), both(|w| w.vcpu_ns), both(|w| w.rate));
    let busy = both(|w| w.busy);
    // For requests, the figures are per request and in microseconds. For bytes, CPU time is per byte and in
    // nanoseconds, and exits and packets are per megabyte.
    let (per, scale, of_many) = if divisor == 1.0 { ("µs/request", 1e3, 1.0) } else { ("ns/byte", 1.0, 1e6) };
    let each = if divisor == 1.0 { "request" } else { "MB" };
    let cpu_note = format!(
        "primary's process {:.2} {per} unprotected ({:.2} of them on the vCPU thread), {:.2} ({:.2}) protected",
        cpu.0 / scale,
        vcpu.0 / scale,
        cpu.1 / scale,
        vcpu.1 / scale
    );
    let samples = alone.len();
    let wall_note =
        format!("{samples} samples; the process kept {:.2} cores busy unprotected, {:.2} protected", busy.0, busy.1);
    let details = |windows: &[Window]| {
        let many = |figure: fn(&Window) -> f64| of(windows, figure) * of_many;
        format!(
            "for one {each}, {:.2} exits, {:.2} packets in, {:.2} out; the vCPU thread was out of the guest for {:.0} \
             % of its CPU time; {:.0} packets dropped",
            many(|w| w.exits),
            many(|w| w.packets_in),
            many(|w| w.packets_out),
            of(windows, |w| w.outside_guest) * 100.0,
            of(windows, |w| w.dropped)
        )
    };
    let target = Target::AtLeast(load.least);
    [
        Row::new(NAME, format!("{what}: protected / unprotected, by CPU time"), cpu.0 / cpu.1, "")
            .target(target)
            .note(cpu_note),
        Row::new(NAME, "  the same by wall clock", rate.1 / rate.0, "").note(wall_note),
        Row::new(NAME, "  unprotected", rate.0 / divisor, unit).note(details(alone)),
        Row::new(NAME, "  protected", rate.1 / divisor, unit).note(details(protected)),
    ]
}

fn latency(alone_us: &[f64], protected_us: &[f64], link_us: f64) -> [Row; 2] {
    let (alone, protected) = (median(alone_us), median(protected_us));
    [
        Row::new(NAME, "added latency, one client: median", protected - alone, "µs")
            .target(Target::AtMost(link_us + 100.0))
            .note(format!("PING and its answer: {alone:.0} µs unprotected, {protected:.0} µs protected")),
        Row::new(NAME, "  round trip of the logging link", link_us, "µs").note("TCP of the two hosts, one byte, idle"),
    ]
}

fn log(receiving: &[Window]) -> [Row; 2] {
    let per_byte = of(receiving, |w| w.log_bytes / w.received_bytes.max(1.0));
    let channel = of(receiving, |w| w.channel_bytes / w.received_bytes.max(1.0));
    let entry = of(receiving, |w| w.received_bytes / w.entries.max(1.0));
    [
        Row::new(NAME, "log bytes per received byte", per_byte, "")
            .target(Target::AtMost(1.1))
            .note(format!("during bulk receive, bytes of Ethernet frames; {entry:.0} of them per entry")),
        Row::new(NAME, "  on the logging channel", channel, "")
            .note("frames of the channel, horizons and heartbeats included"),
    ]
}
