//! Measures a linked network: a container's requests to a protected Redis, beside those to its published port, and the
//! memory of twenty links.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use lockstep_testbed::cluster::Cluster;
use lockstep_testbed::eventually;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::guests_address;
use lockstep_testbed::statistics::median;
use nix::sys::signal::{Signal, kill};

use super::network::{CLIENT, PORT, PYTHON, SERVER, figure};
use super::servers::{Server, Service, image_of};
use crate::Bench;
use crate::report::{Row, Target};

pub const NAME: &str = "cluster-docker";

/// The host with the engine.
const HOST: usize = 0;
pub(super) const DOCKER: [&str; 3] = ["docker", "--host", "unix:///run/docker.sock"];
/// The lines of `/proc/meminfo` with what the kernel keeps for processes, namespaces and control groups.
const KERNEL_MEMORY: [&str; 4] = ["SUnreclaim:", "KernelStack:", "PageTables:", "Percpu:"];

/// A Docker Engine on a computer of the cluster, which ends its containers when it is dropped.
pub(super) struct Engine<'a> {
    cluster: &'a Cluster,
    computer: usize,
    daemon: Option<Process>,
    /// The control group of its containers.
    group: String,
}

impl<'a> Engine<'a> {
    pub(super) fn start(cluster: &'a Cluster, computer: usize) -> anyhow::Result<Self> {
        let group = format!("lockstep-bench-{}", std::process::id());
        let script = format!(
            "mount -t tmpfs tmpfs /opt; rm -rf /etc/docker
             exec dockerd --host {} --cgroup-parent /{group} --exec-opt native.cgroupdriver=cgroupfs",
            DOCKER[2]
        );
        let engine =
            Engine { cluster, computer, daemon: Some(cluster.start_on(computer, ["sh", "-ec", &script])?), group };
        let said = || engine.daemon.iter().flat_map(Process::said).last().unwrap_or_default();
        eventually("the Docker Engine answers", || engine.docker(&["version"]).ok()?.succeeds().ok())
            .with_context(said)?;
        let import = format!("tar -c -T /dev/null | {} import - empty", DOCKER.join(" "));
        cluster.start_on(computer, ["sh", "-ec", &import])?.succeeds()?;
        Ok(engine)
    }

    pub(super) fn docker(&self, words: &[&str]) -> anyhow::Result<Process> {
        self.cluster.start_on(self.computer, DOCKER.into_iter().chain(words.iter().copied()))
    }

    /// Links a network that lockstep has, and waits for the stand-ins of its VMs.
    fn link(&self, network: &str) -> anyhow::Result<()> {
        self.docker(&["network", "create", network])?.succeeds()?;
        self.cluster.lockstep(HOST, ["network", "link", network])?.succeeds().map(drop)
    }

    /// Runs the client in a container, with this host's programs.
    fn client(&self, server: &str, task: &str, seconds: u64) -> anyhow::Result<f64> {
        let mounts = ["/usr", "/lib", "/lib64"].map(|directory| format!("--volume={directory}:{directory}:ro"));
        let (port, seconds) = (PORT.to_string(), seconds.to_string());
        let options = ["run", "--rm", "--network=both"].into_iter().chain(mounts.iter().map(String::as_str));
        figure(
            self.docker(&Vec::from_iter(
                options.chain(["empty", PYTHON, "-c", CLIENT, server, &port, task, &seconds]),
            ))?,
        )
    }

    /// What the host's processes and the kernel use, in MiB.
    fn memory(&self) -> anyhow::Result<[f64; 2]> {
        let ids = self.docker(&["ps", "--quiet"])?.succeeds()?;
        let mut pids = BTreeSet::from_iter(self.cluster.network(HOST).processes().iter().map(ToString::to_string));
        for id in ids.lines() {
            pids.insert(self.docker(&["inspect", "--format={{.State.Pid}}", id])?.succeeds()?.trim().into());
        }
        let processes = pids.iter().map(|pid| mib(&format!("/proc/{pid}/smaps_rollup"), &["Pss:"]));
        Ok([processes.sum(), mib("/proc/meminfo", &KERNEL_MEMORY)])
    }
}

impl Drop for Engine<'_> {
    fn drop(&mut self) {
        if let Some(daemon) = self.daemon.take() {
            let _ = kill(daemon.pid(), Signal::SIGTERM);
            let _ = daemon.succeeds();
        }
        let controllers = fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten().map(|entry| entry.path());
        controllers.chain([Path::new("/sys/fs/cgroup").into()]).for_each(|it| _ = fs::remove_dir(it.join(&self.group)));
    }
}

/// The sum of these lines of a file in `/proc`. A process that has ended has none.
fn mib(file: &str, names: &[&str]) -> f64 {
    let kib = |line: &str| {
        names.iter().find_map(|name| line.strip_prefix(name))?.split_whitespace().next()?.parse::<f64>().ok()
    };
    fs::read_to_string(file).unwrap_or_default().lines().filter_map(kib).sum::<f64>() / 1024.0
}

fn memory_row(bench: &Bench, engine: &Engine) -> anyhow::Result<Row> {
    let (cluster, (services, rest)) = (engine.cluster, bench.size((2, 1), (20, 15)));
    bench.say(format!("{NAME}: the memory of {services} linked services"));
    let image = image_of(cluster, "idle", &[])?;
    cluster.lockstep(HOST, ["network", "create", "many"])?.succeeds()?;
    for number in 0..services {
        let words = format!("protect idle-{number} --network many --memory 272 --root {image} -- /bin/sleep infinity");
        cluster.lockstep(HOST, words.split(' '))?.succeeds()?;
    }
    let at_rest = || {
        std::thread::sleep(Duration::from_secs(rest));
        engine.memory()
    };
    let before = at_rest()?;
    engine.link("many")?;
    let after = at_rest()?;
    for number in 0..services {
        cluster.lockstep(HOST, ["rm", "--force", &format!("idle-{number}")])?.succeeds()?;
    }
    let [processes, kernel] = [0, 1].map(|part| after[part] - before[part]);
    let row = Row::new(
        NAME,
        format!("memory that {services} linked services add to Docker's host"),
        processes + kernel,
        "MiB",
    );
    Ok(row.target(Target::AtMost(100.0)).note(format!("{processes:.0} in processes, {kernel:.0} in the kernel")))
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let cluster = &Cluster::start()?;
    let engine = Engine::start(cluster, HOST)?;
    let memory = memory_row(bench, &engine)?;
    cluster.lockstep(HOST, ["network", "create", "both"])?.succeeds()?;
    let _server = Server::protected(cluster, Service::Redis, &Service::Redis.image(cluster)?, PORT, "--network both")?;
    engine.link("both")?;
    let (times, seconds) = bench.size((3, 1), (7, 3));
    let compare = |what: &str, task: &str| {
        let mut samples = [Vec::new(), Vec::new()];
        for time in 1..=times {
            bench.say(format!("{NAME}: {what}, {time} of {times}"));
            for (server, samples) in [SERVER, &guests_address(HOST)].into_iter().zip(&mut samples) {
                bench.unwind_if_stopped();
                samples.push(engine.client(server, task, seconds)?);
            }
        }
        anyhow::Ok(samples.map(|samples| median(&samples)))
    };
    let (trip, bulk) = (compare("round trips", "trip")?, compare("bulk transfer", "bulk")?);
    Ok(vec![
        Row::new(NAME, "a container's request: through the link / to the published port", trip[0] / trip[1], "")
            .target(Target::AtMost(1.25))
            .note(format!("median {:.2} and {:.2} ms", trip[0], trip[1])),
        Row::new(NAME, "its bulk transfer: through the link / to the published port", bulk[0] / bulk[1], "")
            .note(format!("{:.1} and {:.1} MB/s", bulk[0], bulk[1])),
        memory,
    ])
}
