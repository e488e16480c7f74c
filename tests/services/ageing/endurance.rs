//! Three applications run in the README's cluster, under a steady load and through failovers. No request may fail.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use lockstep_testbed::cluster::{Cluster, HOSTS, OPERATOR};
use lockstep_testbed::process::{Process, program};
use lockstep_testbed::site::NAMES;
use support::count_from;

use super::growth::{Figure, Growth};
use super::hosted::{Hosted, ask, fail_over};
use super::usage;
use crate::catalogue::service;

const SERVICES: [&str; 3] = ["postgresql", "node-red", "home-assistant"];
/// The time from one request of a client to its next.
const PERIOD: Duration = Duration::from_secs(1);
const SAMPLES: u64 = 24;
const KERNEL_TOLERANCE_KIB: u64 = 256;
const HOST_TOLERANCE_KIB: u64 = 8 << 10;

fn sample(cluster: &Cluster) -> Vec<Figure> {
    let mut figures = Vec::new();
    for name in SERVICES {
        let meminfo = ask(cluster, &format!("exec {name} cat /proc/meminfo")).unwrap();
        figures.extend(usage::of_guest(name, &meminfo, KERNEL_TOLERANCE_KIB));
    }
    figures.extend(usage::of_processes("operator", &cluster.network(OPERATOR), HOST_TOLERANCE_KIB));
    for host in HOSTS {
        figures.extend(usage::of_processes(NAMES[host], &cluster.network(host), HOST_TOLERANCE_KIB));
        let (data, arbiter) =
            (cluster.directory().join(format!("{host}/lib/lockstep/cluster")), format!("arbiter-{}", host + 1));
        for (directory, is_judged) in [("agent", true), (&arbiter, true), ("store", false), ("store/logs", false)] {
            let owner = format!("{} {directory}/", NAMES[host]);
            let [files, kib] = usage::files_below(&data.join(directory));
            assert!(files > 0, "{owner} is empty");
            figures.push(Figure::new(&owner, "files", files, Some(if is_judged { 8 } else { 64 })));
            figures.push(Figure::new(&owner, "KiB", kib, is_judged.then_some(HOST_TOLERANCE_KIB)));
        }
    }
    figures
}

/// Each replica keeps the newest 16 MiB of its log. This load would take hours to fill them.
fn fill_recent_log(cluster: &Cluster, name: &str) {
    let (script, program) = (r#"head -c 20M /dev/urandom | "$0" exec -i "$1" wc -c"#, program().display().to_string());
    let count = cluster.start_on(OPERATOR, ["sh", "-c", script, &program, name]).and_then(Process::succeeds).unwrap();
    assert_eq!(count.trim().parse(), Ok(20 << 20));
}

/// Repeats a service's work until the sender of `stop` is gone.
fn load(name: &str, mut hosted: Hosted, stop: Receiver<()>) {
    let (mut requests, mut last) = (0, Instant::now());
    while stop.recv_timeout(PERIOD.saturating_sub(last.elapsed())) == Err(RecvTimeoutError::Timeout) {
        last = Instant::now();
        if let Err(error) = hosted.session.work(|| Ok(())) {
            panic!("{name}: {error:#}\n{}", hosted.session.end());
        }
        requests += 1;
    }
    println!("{name} has answered all {requests} requests");
}

#[test]
#[ignore = "downloads the services, and takes an hour: scripts/campaign ageing hour"]
fn nothing_grows_in_a_cluster_under_load() {
    let minutes = count_from("LOCKSTEP_MINUTES", 60);
    let (files, services, cluster) = (super::files(), SERVICES.map(service), Cluster::start().unwrap());
    let hosted = services.each_ref().map(|service| {
        println!("{} starts", service.name);
        (&service.name, Hosted::start(&cluster, service, &files).unwrap())
    });
    // Only what lives long can grow, so all failovers are in the first half.
    let mut victims = SERVICES.iter().cycle().take(SERVICES.len() * minutes.div_ceil(20).min(3) as usize);
    let (mut growth, interval) = (Growth::default(), Duration::from_secs(60 * minutes) / SAMPLES as u32);
    std::thread::scope(|scope| {
        let clients = hosted.map(|(name, hosted)| {
            let (running, stop) = channel();
            (running, scope.spawn(move || load(name, hosted, stop)))
        });
        for round in 0..SAMPLES {
            let begun = Instant::now();
            if let Some(name) = victims.next() {
                fail_over(&cluster, name).unwrap();
            }
            if round + 2 == SAMPLES / 2 {
                SERVICES.iter().for_each(|name| fill_recent_log(&cluster, name));
            }
            std::thread::sleep(interval.saturating_sub(begun.elapsed()));
            assert!(clients.iter().all(|(_, client)| !client.is_finished()), "{:?}", ask(&cluster, "vms"));
            growth.note(round, SAMPLES, sample(&cluster));
        }
    });
    let leaks = growth.leaks();
    println!("{}{}", ask(&cluster, "vms").unwrap(), ask(&cluster, "df").unwrap());
    assert!(leaks.is_empty(), "{leaks:#?}");
}
