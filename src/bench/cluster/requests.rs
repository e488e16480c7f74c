//! Counts what a request costs the primary's host of the README's cluster, whose published port its clients use.

use std::process::Command;

use anyhow::Context;
use lockstep_testbed::cluster::Cluster;
use lockstep_testbed::process::Process;
use lockstep_testbed::statistics::median;

use super::servers::{Load, Server, Service};
use super::threads;
use crate::Bench;
use crate::earlier_release::Both;
use crate::report::{Row, Target};

pub const NAME: &str = "cluster-requests";

const LONE_READS: Load = Load { clients: 1, ..Load::READS };
const LOADS: [(Service, Load); 3] =
    [(Service::Redis, LONE_READS), (Service::Postgres, LONE_READS), (Service::Postgres, Load::READS)];

/// Counts for the processes $0 until a line comes from the pipe $1, and says when it has begun.
const PERF: &str = "mount -t tracefs tracefs /sys/kernel/tracing 2>/dev/null || true
exec perf stat --log-fd 1 -x , -e raw_syscalls:sys_enter,context-switches -p \"$0\" -- sh -c 'echo counting >&2; read _ <\"$0\"' \"$1\"";

/// What each request takes, as the medians of several samples.
struct Cost {
    calls: f64,
    switches: f64,
    /// Requests a second, while nothing is counted.
    rate: f64,
    /// The processor time of the guest's own thread, unprotected and protected.
    guest_us: [f64; 2],
}

/// The system calls and the context switches of a host's processes, for each of the requests that `work` reports.
fn count(cluster: &Cluster, host: usize, work: impl FnOnce() -> anyhow::Result<f64>) -> anyhow::Result<[f64; 2]> {
    let processes = Vec::from_iter(cluster.network(host).processes().iter().map(ToString::to_string));
    let directory = tempfile::tempdir()?;
    let end = directory.path().join("end");
    nix::unistd::mkfifo(&end, nix::sys::stat::Mode::S_IRWXU)?;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", PERF, &processes.join(",")]).arg(&end);
    let perf = Process::start("perf", command, None)?;
    perf.hears("that it counts", |line| (line == "counting").then_some(()))?;
    let requests = work()?;
    std::fs::write(end, "\n")?;
    let output = perf.succeeds()?;
    let counts = output.lines().filter_map(|line| Some(line.split_once(',')?.0.parse::<f64>().ok()? / requests));
    counts.collect::<Vec<_>>().try_into().ok().with_context(|| format!("perf has not counted: {output}"))
}

/// A server's rate, and the processor time of its guest's thread for each request, µs.
fn sample(cluster: &Cluster, (server, host): (&Server, usize), load: Load, seconds: u64) -> anyhow::Result<[f64; 2]> {
    let (threads, (requests, rate)) = threads::during(cluster, &[host], || server.serve(cluster, load, seconds))?;
    let guest_ns: u64 = threads.iter().filter(|thread| thread.is_of_guest()).map(|thread| thread.cpu_ns).sum();
    Ok([rate, guest_ns as f64 / 1e3 / requests])
}

fn measure(bench: &Bench) -> anyhow::Result<Vec<Cost>> {
    let (cluster, mut costs, (times, seconds)) = (&Cluster::start()?, Vec::new(), bench.size((3, 2), (5, 3)));
    for (port, loads) in (7000..).step_by(2).zip(LOADS.chunk_by(|one, other| one.0 == other.0)) {
        let service = loads[0].0;
        bench.say(format!("{NAME}: {service:?} starts twice"));
        let image = service.image(cluster)?;
        let alone = Server::alone(cluster, service, &image, port)?.fill(cluster)?;
        let (protected, host) = Server::at_primary(cluster, service, &image, port + 1)?;
        let protected = protected.fill(cluster)?;
        for &(_, load) in loads {
            bench.say(format!("{NAME}: {service:?}, {load}"));
            [&alone, &protected].into_iter().try_for_each(|server| server.warm_up(cluster, load))?;
            let once = |_| {
                bench.unwind_if_stopped();
                let [_, alone_us] = sample(cluster, (&alone, 0), load, seconds)?;
                let [rate, protected_us] = sample(cluster, (&protected, host), load, seconds)?;
                let [calls, switches] = count(cluster, host, || Ok(protected.serve(cluster, load, seconds)?.0))?;
                Ok([calls, switches, rate, alone_us, protected_us])
            };
            let samples = (0..times).map(once).collect::<anyhow::Result<Vec<_>>>()?;
            let [calls, switches, rate, guest_us @ ..]: [f64; 5] =
                std::array::from_fn(|figure| median(&Vec::from_iter(samples.iter().map(|sample| sample[figure]))));
            costs.push(Cost { calls, switches, rate, guest_us });
        }
        drop((alone, protected));
        cluster.lockstep(0, ["rm", "--force", &format!("vm-{}", port + 1)])?.succeeds()?;
    }
    Ok(costs)
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let (both, mut rows) = (Both::measure(|| measure(bench))?, Vec::new());
    for (index, (service, load)) in LOADS.into_iter().enumerate() {
        // Several clients share their hand-overs.
        let two_thirds = (load.clients == 1).then_some(Target::AtMost(2.0 / 3.0));
        let calls = format!("{service:?}, {load}: system calls for each");
        rows.extend(both.rows(two_thirds, |costs| Row::new(NAME, &calls, costs[index].calls, "")));
        rows.extend(both.rows(two_thirds, |costs| Row::new(NAME, "  context switches", costs[index].switches, "")));
        rows.extend(both.rows(None, |costs| Row::new(NAME, "  requests", costs[index].rate, "/s")));
        let [alone_us, protected_us] = both.own[index].guest_us;
        rows.push(
            Row::new(NAME, "  the guest's own thread: unprotected / protected", alone_us / protected_us, "")
                .note(format!("{alone_us:.0} and {protected_us:.0} µs")),
        );
    }
    Ok(rows)
}
