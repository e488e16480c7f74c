//! Compares an address on the LAN with a bridge: a round trip to a protected redis-server, and the clients' pause when
//! its primary falls silent.

use anyhow::Context;
use lockstep_testbed::pair::{Host, Vm, hear, words};
use lockstep_testbed::process;
use lockstep_testbed::site::{Cable, GUEST, SERVER, Site, Visit, guests_address};
use lockstep_testbed::statistics::{largest, median};
use nix::sys::signal::Signal;

use super::redis::{READY, REDIS};
use super::{kills, loads};
use crate::Bench;
use crate::report::{Row, Target};

pub const NAME: &str = "net-lan";

/// The default of a cluster.
const TIMEOUT_MS: f64 = 1000.0;

/// Takes the bridges out of a site's hosts, and gives the VM an address.
fn on_lan(site: &Site) -> anyhow::Result<Vm> {
    for host in 0..2 {
        process::run(&format!("ip -n {} link delete bridge", site.host(host)))?;
        process::run(&format!("ip -n {} address add {}/24 dev guests", site.host(host), guests_address(host)))?;
    }
    let mut vm = Vm::new([0, 1].map(|host| Host::of(site, host)), words(REDIS))?;
    vm.options = words(&format!("--address {GUEST} --publish {SERVER}:{}", SERVER.port()));
    Ok(vm)
}

/// The median round trip in microseconds, and the clients' pauses in milliseconds.
fn sample(bench: &Bench, is_on_lan: bool, loses_link: bool) -> anyhow::Result<(f64, Vec<f64>)> {
    let site = Site::new(2, 0)?;
    let _visit = Visit::to(&site.client())?;
    let mut vm = if is_on_lan { on_lan(&site)? } else { Vm::on(&site, REDIS)? };
    vm.boots.splice(0..0, words(&format!("--timeout {TIMEOUT_MS}ms")));
    let pair = vm.pair()?;
    let fail = || {
        pair.primary.signal(Signal::SIGSTOP);
        if loses_link { site.cut(Cable::Guests(0)) } else { Ok(()) }
    };
    let measure = async {
        hear(&mut pair.console().await?, READY).await?;
        pair.primary.protected().await?;
        let round_trip = median(&loads::round_trips(bench.size(500, 2000))?);
        anyhow::Ok((round_trip, kills::pauses(&pair, SERVER, fail).await?))
    };
    bench.block_on(measure).with_context(|| pair.said())
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let (samples, mut round_trips, mut pauses) =
        (bench.size(3, 9), [const { Vec::new() }; 3], [const { Vec::new() }; 3]);
    for number in 1..=samples {
        bench.say(format!("{NAME}: {number} of {samples}"));
        for (index, (is_on_lan, loses_link)) in [(true, false), (false, false), (true, true)].into_iter().enumerate() {
            let (round_trip, seen) = sample(bench, is_on_lan, loses_link)?;
            round_trips[index].push(round_trip);
            pauses[index].extend(seen.iter().map(|pause| pause - TIMEOUT_MS));
        }
    }
    let [lan, bridge, _] = round_trips.map(|all| median(&all));
    Ok(vec![
        Row::new(NAME, "round trip: address on the LAN / bridge", lan / bridge, "")
            .target(Target::AtMost(1.2))
            .note(format!("{lan:.0} and {bridge:.0} µs; {samples} samples")),
        Row::new(NAME, "pause seen by clients, beyond the time-out: median", median(&pauses[0]), "ms")
            .target(Target::AtMost(300.0))
            .note(format!("longest {:.0} ms; median with a bridge {:.0} ms", largest(&pauses[0]), median(&pauses[1]))),
        Row::new(NAME, "  if the host's link goes down too", median(&pauses[2]), "ms")
            .target(Target::AtMost(300.0))
            .note(format!("longest {:.0} ms", largest(&pauses[2]))),
    ])
}
