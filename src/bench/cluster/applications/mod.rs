//! Measures large applications: natively on one core, in a guest, and in the cluster.

mod clients;
mod instance;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Context;
use lockstep_testbed::cluster::Cluster;
use lockstep_testbed::statistics::{largest, median};
use nix::sys::signal::{Signal, kill};

use self::clients::Sample;
use self::instance::{Application, Cost, Instance, Mode, VM, applications};
use super::vm;
use crate::report::{Row, Target};
use crate::{Bench, pause};

pub const NAME: &str = "applications";
pub const LONGEST_WAIT: &str = "longest-wait";

/// The variable that chooses some of them, with names separated by spaces.
const CHOICE: &str = "LOCKSTEP_APPLICATIONS";
const CLIENTS: usize = 8;

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let all = applications();
    let known = Vec::from_iter(all.keys().map(String::as_str)).join(" ");
    let names = std::env::var(CHOICE).ok().filter(|names| !names.trim().is_empty()).unwrap_or_else(|| known.clone());
    let find = |name| {
        let application = all.get(name).with_context(|| format!("{CHOICE}: `{name}` is none of {known}"))?;
        application.root(name).map(|_| (name, application))
    };
    let mut rows = bench.rows();
    for one in names.split_whitespace().map(find).collect::<anyhow::Result<Vec<_>>>()? {
        rows.extend(measure(bench, one)?);
    }
    Ok(rows.into())
}

fn measure(bench: &Bench, application @ (name, settings): (&str, &Application)) -> anyhow::Result<[Row; 7]> {
    let cluster = &Cluster::start()?;
    let start = |mode| Instance::start(bench, cluster, application, mode);
    let all = [start(Mode::Native)?, start(Mode::Guest)?, start(Mode::Protected)?];
    let mut warm_ups = [0.0; 3];
    for (instance, seconds) in all.iter().zip(&mut warm_ups) {
        bench.say(format!("{name} warms up"));
        *seconds = instance.clients.warm_up(bench, CLIENTS, settings.warm_up).with_context(|| name.to_owned())?;
    }
    let ((times, seconds), mut samples) = (bench.size((3, 4), (5, 10)), [(); 3].map(|()| Vec::new()));
    for time in 1..=times {
        for (instance, samples) in all.iter().zip(&mut samples) {
            bench.say(format!("{name} under load, {time} of {times}"));
            samples.push(instance.measure(CLIENTS, seconds).with_context(|| name.to_owned())?);
        }
    }
    let of = |figure: fn(&(Sample, Cost)) -> f64, summary: fn(&[f64]) -> f64| {
        samples.each_ref().map(|samples| summary(&Vec::from_iter(samples.iter().map(figure))))
    };
    let note = |[native, guest, cluster]: [f64; 3], unit| {
        format!("native {native:.1}, guest {guest:.1}, cluster {cluster:.1} {unit}")
    };
    let (starts, rates) = (all.each_ref().map(|instance| instance.start_seconds), of(|(it, _)| it.rate, median));
    let (p99, longest) = (of(|(it, _)| it.p99_ms, median), of(|(it, _)| it.longest_ms, largest));
    let (cpu_us, log_bytes) = (of(|(_, it)| it.cpu_ms * 1e3, median), of(|(_, it)| it.log_bytes, median));
    Ok([
        Row::new(NAME, format!("{name}, start to first answer: guest / native"), starts[1] / starts[0], "")
            .target(Target::AtMost(2.0))
            .note(note(starts, "s")),
        Row::new(NAME, "  rate: guest / native", rates[1] / rates[0], "")
            .target(Target::AtLeast(0.6))
            .note(note(rates, "a second")),
        Row::new(NAME, "  99th percentile in the cluster", p99[2], "ms").note(note(p99, "ms")),
        Row::new(NAME, "  longest wait in the cluster", longest[2], "ms").note(note(longest, "ms")),
        Row::new(NAME, format!("  warm-up of {} requests in the cluster", settings.warm_up), warm_ups[2], "s")
            .note(note(warm_ups, "s")),
        Row::new(NAME, "  processor time for a request: primary's host / native", cpu_us[2] / cpu_us[0], "")
            .note(note(cpu_us, "µs")),
        Row::new(NAME, "  log for a request", log_bytes[2] / 1e3, "kB"),
    ])
}

/// One client asks a native Home Assistant, and one a protected one, whose backup is killed halfway.
pub(crate) fn longest_wait(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let (all, name, seconds) = (applications(), "home-assistant", bench.size(90, 600));
    all[name].root(name)?;
    let cluster = &Cluster::start()?;
    // Each load begins at the first answer, while the application still loads its parts.
    let start = |mode| {
        let instance = Instance::start(bench, cluster, (name, &all[name]), mode)?;
        anyhow::Ok((instance.clients.start(1, seconds, Some(20))?, instance))
    };
    let ((native, _server), (protected, _vm)) = (start(Mode::Native)?, start(Mode::Protected)?);
    let (began, mut snapshots) = (Instant::now(), BTreeSet::new());
    let mut watch_until = |seconds| {
        while began.elapsed().as_secs() < seconds {
            bench.say(format!("{LONGEST_WAIT}: {} s", began.elapsed().as_secs()));
            snapshots.insert(vm::newest_snapshot(cluster, VM)?.map(|snapshot| snapshot.entry));
            bench.block_on(pause(Duration::from_secs(5)));
        }
        anyhow::Ok(())
    };
    watch_until(seconds / 2)?;
    kill(vm::replica(cluster, VM, &vm::protected(cluster, VM)?["backups"][0])?, Signal::SIGKILL)?;
    watch_until(seconds)?;
    vm::protected(cluster, VM)?;
    let (native, protected) = (Sample::of(native)?.longest_ms / 1e3, Sample::of(protected)?.longest_ms / 1e3);
    let row =
        Row::new(LONGEST_WAIT, "longest wait of Home Assistant's client: cluster − native", protected - native, "s");
    Ok(vec![row.target(Target::AtMost(2.0)).note(format!(
        "{protected:.2} and {native:.2} s, in {seconds} s with {} snapshots and a new standby",
        snapshots.len() - 1
    ))])
}
