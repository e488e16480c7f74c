//! Measures how the cost of protection depends on what the guest does and on the distance between its hosts. Each row
//! compares the same guest with a standby and without one. The rows of a group form a curve.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use lockstep_replication::Method;
use lockstep_testbed::pair::Vm;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::{GUEST, Site, Visit};
use lockstep_testbed::statistics::median;

use super::net::{LISTENS, Machine, loads};
use super::report::Row;
use super::window::{Comparison, Sample, Window};
use super::{Bench, disk, protected};

pub const NAME: &str = "curves";

/// The port on which `echo` returns datagrams.
const ECHO: u16 = 7;

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let samples = bench.size(2, 5);
    let mut rows = bench.rows();
    let mut add = |what: String, compared: &Comparison, unit: &str| {
        let what = format!("{what}: protected / unprotected, by CPU time");
        rows.push(Row::new(NAME, what, compared.by_cpu_time(), "").note(compared.cost(unit)));
    };
    for (memory_mib, hz) in [(64, 100), (64, 300), (64, 1000), (512, 100), (2048, 100)] {
        let what = format!("compute with {hz} ticks/s and {memory_mib} MiB");
        bench.say(format!("{NAME}: {what}"));
        let guest = format!("--memory {memory_mib} --guest compute -- 1000000 hz={hz}");
        add(what, &protected::compare(bench, &guest, samples, bench.size(40, 120))?, "round");
    }
    let scratch = tempfile::tempdir()?;
    let image = disk::image(scratch.path())?;
    for depth in [1, 4, 16] {
        let load = disk::Load { operation: "read", depth, bound: false, backup_reads: false };
        let compared = disk::compare(bench, &image, &load)?;
        add(format!("{:.0} disk reads/s", compared.of(|w| w.rate).0), &compared, "read");
    }
    let site = Site::new(2, 0)?;
    let _visit = Visit::to(&site.client())?;
    for rate in [100, 1000, 10_000] {
        bench.say(format!("{NAME}: {rate} packets"));
        let compared = Comparison::measure(samples, |protect| {
            let machine =
                Machine::start(bench, Vm::on(&site, "--guest echo")?, protect.then_some(Method::Replay), LISTENS)?;
            let window = datagrams(bench, machine.primary(), rate)?;
            machine.check(bench)?;
            Ok(window)
        })?;
        add(format!("{rate} packets/s, and as many answers"), &compared, "packet");
    }
    for delay_us in [0, 500, 2500, 10_000] {
        rows.push(distance(bench, &site, Duration::from_micros(delay_us), samples)?);
    }
    Ok(rows.into())
}

/// Sends datagrams to the guest at this rate, which returns them.
fn datagrams(bench: &Bench, primary: &Process, rate: u32) -> anyhow::Result<Window> {
    let socket = UdpSocket::bind(("0.0.0.0", 0))?;
    socket.connect((GUEST, ECHO))?;
    loads::settle(bench);
    let before = bench.block_on(Sample::at(primary))?;
    let (began, count) = (Instant::now(), bench.size(rate, 3 * rate));
    for packet in 0..count {
        std::thread::sleep((began + Duration::from_secs(1) * packet / rate).saturating_duration_since(Instant::now()));
        socket.send(&[0; 64])?;
    }
    Ok(bench.block_on(Sample::at(primary))?.since(&before, count.into()))
}

/// Measures how much later a client gets its answers if the guest has a standby at this distance.
fn distance(bench: &Bench, site: &Site, delay: Duration, samples: usize) -> anyhow::Result<Row> {
    bench.say(format!("{NAME}: a distance of {delay:?}"));
    let count = bench.size(100, 300);
    let link_us = median(&loads::link_round_trips(site, Some(delay), count)?);
    let mut answers_us = [const { Vec::new() }; 2];
    for _ in 0..samples {
        for (protect, answers_us) in [false, true].into_iter().zip(&mut answers_us) {
            let vm = Vm { delay: Some(delay), ..Vm::on(site, "--guest kv")? };
            let machine = Machine::start(bench, vm, protect.then_some(Method::Replay), LISTENS)?;
            answers_us.push(median(&loads::round_trips(count)?));
            machine.check(bench)?;
        }
    }
    let [unprotected, protected] = answers_us.map(|samples| median(&samples));
    let what = format!("hosts {:.2} ms apart: added delay of an answer / round trip between them", link_us / 1e3);
    Ok(Row::new(NAME, what, (protected - unprotected) / link_us, "")
        .note(format!("one client's PING: {unprotected:.0} µs unprotected, {protected:.0} µs protected")))
}
