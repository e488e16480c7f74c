//! Measures a network between two protected VMs, beside `lockstep forward`.
//!
//! One VM runs Redis. The other one runs the same client that the operator's computer runs through `forward`: a script,
//! which takes the times itself.

use std::time::Duration;

use anyhow::Context;
use lockstep_testbed::cluster::{Cluster, OPERATOR};
use lockstep_testbed::eventually;
use lockstep_testbed::process::Process;
use lockstep_testbed::statistics::median;
use nix::sys::signal::{Signal, kill};

use super::servers::{Server, Service, image_of};
use super::vm;
use crate::Bench;
use crate::report::{Row, Target};

pub const NAME: &str = "cluster-network";

pub(super) const CLIENT: &str = include_str!("network_client.py");
pub(super) const PYTHON: &str = "/usr/bin/python3";
pub(super) const PORT: u16 = 6379;
/// The VM of [`Server::protected`].
pub(super) const SERVER: &str = "vm-6379";

/// Where the client runs.
#[derive(Clone, Copy)]
enum Place {
    /// On the operator's computer, behind `forward`.
    Outside,
    /// In the second VM.
    Neighbour,
}

impl Place {
    /// Starts the client with one of its tasks.
    fn start(self, cluster: &Cluster, task: &str, seconds: u64) -> anyhow::Result<Process> {
        let (port, seconds) = (PORT.to_string(), seconds.to_string());
        let client = |host| [PYTHON, "-c", CLIENT, host, &port, task, &seconds];
        match self {
            Place::Outside => cluster.start_on(OPERATOR, client("127.0.0.1")),
            Place::Neighbour => cluster.lockstep(OPERATOR, ["exec", "client"].into_iter().chain(client(SERVER))),
        }
    }
}

/// The figure on the client's last line.
pub(super) fn figure(client: Process) -> anyhow::Result<f64> {
    let printed = client.succeeds()?;
    printed.lines().last().and_then(|line| line.parse().ok()).with_context(|| format!("the client printed {printed:?}"))
}

/// The longest wait of a client while the process of the server's primary is killed, in ms.
fn pause(cluster: &Cluster, place: Place) -> anyhow::Result<f64> {
    let primary = vm::replica(cluster, SERVER, &vm::protected(cluster, SERVER)?["runs_on"])?;
    let client = place.start(cluster, "pause", 3)?;
    eventually("the client is connected", || client.printed().contains("connected").then_some(()))?;
    std::thread::sleep(Duration::from_millis(500));
    kill(primary, Signal::SIGKILL)?;
    figure(client)
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let cluster = &Cluster::start()?;
    cluster.lockstep(OPERATOR, ["network", "create", "both"])?.succeeds()?;
    let _server = Server::protected(cluster, Service::Redis, &Service::Redis.image(cluster)?, PORT, "--network both")?;
    let image = image_of(cluster, "client", &[PYTHON.into()])?;
    let protect = ["protect", "client", "--network", "both", "--root", &image, "--", "/bin/sleep", "infinity"];
    cluster.lockstep(0, protect)?.succeeds()?;
    let (times, seconds) = bench.size((3, 1), (7, 3));
    let compare = |what: &str, measure: &dyn Fn(Place) -> anyhow::Result<f64>| {
        let mut samples = [Vec::new(), Vec::new()];
        for time in 1..=times {
            bench.say(format!("{NAME}: {what}, {time} of {times}"));
            for (place, samples) in [Place::Neighbour, Place::Outside].into_iter().zip(&mut samples) {
                bench.unwind_if_stopped();
                samples.push(measure(place)?);
            }
        }
        anyhow::Ok(samples.map(|samples| median(&samples)))
    };
    let trip = compare("round trips", &|place| figure(place.start(cluster, "trip", seconds)?))?;
    let bulk = compare("bulk transfer", &|place| figure(place.start(cluster, "bulk", seconds)?))?;
    let pause = compare("kills", &|place| pause(cluster, place))?;
    Ok(vec![
        Row::new(NAME, "round trip: between two protected VMs / through `forward`", trip[0] / trip[1], "")
            .target(Target::AtMost(2.0))
            .note(format!("median {:.2} and {:.2} ms", trip[0], trip[1])),
        Row::new(NAME, "bulk transfer: between two protected VMs / through `forward`", bulk[0] / bulk[1], "")
            .note(format!("{:.1} and {:.1} MB/s", bulk[0], bulk[1])),
        Row::new(NAME, "a VM's longest wait after `kill -9` of its neighbour's primary", pause[0], "ms")
            .target(Target::AtMost(30.0))
            .note(format!("through `forward` {:.1} ms", pause[1])),
    ])
}
