//! Measures an update that changes one byte of a large image, beside Docker. Both run the same Compose file, and pull from
//! the same registry.

mod client;
mod images;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use lockstep_testbed::cluster::{Cluster, HOSTS, OPERATOR};
use lockstep_testbed::eventually;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::guests_address;
use lockstep_testbed::statistics::median;
use serde_json::{Value, json};

use self::client::Seen;
use self::images::{IMAGE_BYTES, NEIGHBOUR, Registry};
use super::docker::{DOCKER, Engine};
use super::vm;
use crate::report::{Row, Target};
use crate::{Bench, pause};

pub const NAME: &str = "cluster-update";

/// The project, and the VM that its services share.
const PROJECT: &str = "bench";
const VM: &str = "site";
const APP_PORT: u16 = 8080;
const NEIGHBOUR_PORT: u16 = 8081;
/// Lets the work of one update end before the next begins.
const REST: Duration = Duration::from_secs(2);

/// A service that serves a directory by HTTP. At SIGTERM it closes its port, and finishes the requests that it has.
fn service(image: String, port: u16, prepare: &str, directory: &str) -> Value {
    let script = format!(
        "{prepare}; trap 'kill $$!; /bin/busybox sleep 0.1; exit' TERM; /bin/busybox httpd -f -p {port} -h {directory} & wait"
    );
    json!({
        "image": image,
        "command": ["/bin/busybox", "sh", "-c", script],
        "mem_limit": "300m",
        "restart": "unless-stopped",
        "ports": [format!("{port}:{port}")],
        "x-lockstep": { "vm": VM },
    })
}

/// The application answers with its version. Its neighbour has a volume, and answers with a number that each start draws.
fn project(version: u8) -> Value {
    let app = service(images::app(version), APP_PORT, ":", "/www");
    let draw = "/bin/busybox cat /proc/sys/kernel/random/uuid >/data/index.html";
    let mut neighbour = service(NEIGHBOUR.into(), NEIGHBOUR_PORT, draw, "/data");
    neighbour["volumes"] = json!(["data:/data"]);
    json!({ "name": PROJECT, "services": { "app": app, "neighbour": neighbour }, "volumes": { "data": null } })
}

/// Docker or lockstep.
struct Side<'a> {
    cluster: &'a Cluster,
    /// Its `compose` command.
    compose: Vec<String>,
    /// Where its published ports are.
    address: String,
}

struct Update {
    seen: Seen,
    restarts_neighbour: bool,
}

impl Side<'_> {
    fn file(&self) -> PathBuf {
        self.cluster.directory().join(PROJECT).join("compose.yaml")
    }

    fn compose(&self, words: &[&str]) -> anyhow::Result<()> {
        let file = self.file().display().to_string();
        let command = self.compose.iter().map(String::as_str).chain(["--file", &file]).chain(words.iter().copied());
        self.cluster.start_on(OPERATOR, command)?.succeeds().map(drop)
    }

    fn up(&self, version: u8) -> anyhow::Result<()> {
        fs::create_dir_all(self.cluster.directory().join(PROJECT))?;
        fs::write(self.file(), project(version).to_string())?;
        self.compose(&["up", "--detach"])
    }

    fn answer(&self, port: u16) -> anyhow::Result<String> {
        let ask = || eventually(&format!("port {port} answers"), || client::get((&self.address, port)).ok());
        self.cluster.network(OPERATOR).within(ask)?
    }

    fn update(&self, bench: &Bench, version: u8) -> anyhow::Result<Update> {
        let (neighbour, _) = (self.answer(NEIGHBOUR_PORT)?, self.answer(APP_PORT)?);
        bench.block_on(pause(REST));
        let network = self.cluster.network(OPERATOR);
        let seen = client::during(&network, (&self.address, APP_PORT), &version.to_string(), || self.up(version))?;
        Ok(Update { seen, restarts_neighbour: self.answer(NEIGHBOUR_PORT)? != neighbour })
    }
}

fn in_docker(bench: &Bench, cluster: &Cluster, engine: &Engine, updates: u8) -> anyhow::Result<Vec<Update>> {
    let has_plugin = engine.docker(&["compose", "version"]).and_then(Process::succeeds).is_ok();
    let compose =
        if has_plugin { [&DOCKER[..], &["compose"]].concat() } else { [&["docker-compose"], &DOCKER[1..]].concat() };
    let side = Side { cluster, compose: compose.into_iter().map(Into::into).collect(), address: "127.0.0.1".into() };
    side.up(0)?;
    let update = |version| {
        bench.say(format!("{NAME}: Docker, {version} of {updates}"));
        side.update(bench, version)
    };
    let measured = (1..=updates).map(update).collect();
    side.compose(&["down"]).and(measured)
}

/// The bytes that a host has received from other computers, for any purpose.
fn received(cluster: &Cluster, host: usize) -> anyhow::Result<u64> {
    let table = cluster.network(host).within(|| fs::read_to_string("/proc/thread-self/net/dev"))??;
    // The bridge would count the frames of its port a second time.
    let rows = table.lines().filter_map(|line| line.split_once(':'));
    let cards = rows.filter(|(name, _)| !matches!(name.trim(), "lo" | "bridge"));
    let bytes = cards.map(|(_, numbers)| numbers.split_whitespace().next()?.parse::<u64>().ok());
    bytes.sum::<Option<u64>>().context("/proc/net/dev has an unexpected format")
}

/// The versions of the large image that a host has.
fn large_images(cluster: &Cluster, host: usize) -> BTreeSet<PathBuf> {
    let directory = cluster.directory().join(host.to_string()).join("lib/lockstep/cluster/agent/images");
    let is_large = |path: &Path| path.metadata().is_ok_and(|file| file.len() >= IMAGE_BYTES);
    let files = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    files.filter(|path| path.extension().is_some_and(|end| end == "img") && is_large(path)).collect()
}

/// Runs `work`, and waits until all hosts have its new image. Also returns the most bytes that one has received.
fn with_traffic<T>(cluster: &Cluster, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<(T, u64)> {
    let before = HOSTS.into_iter().map(|host| Ok((host, large_images(cluster, host), received(cluster, host)?)));
    let (before, result, mut most) = (before.collect::<anyhow::Result<Vec<_>>>()?, work()?, 0);
    for (host, images, bytes) in before {
        eventually("all hosts have the image", || (!large_images(cluster, host).is_subset(&images)).then_some(()))?;
        most = most.max(received(cluster, host)? - bytes);
    }
    vm::protected(cluster, &format!("{PROJECT}-{VM}"))?;
    Ok((result, most))
}

fn in_lockstep(bench: &Bench, cluster: &Cluster, updates: u8) -> anyhow::Result<(Vec<Update>, Vec<u64>)> {
    let compose = vec![lockstep_testbed::process::program().display().to_string(), "compose".into()];
    let side = Side { cluster, compose, address: guests_address(0) };
    bench.say(format!("{NAME}: lockstep's first `up`"));
    with_traffic(cluster, || side.up(0))?;
    let update = |version| {
        bench.say(format!("{NAME}: lockstep, {version} of {updates}"));
        with_traffic(cluster, || side.update(bench, version))
    };
    (1..=updates).map(update).collect()
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let (cluster, updates) = (&Cluster::start()?, bench.size(1, 5));
    let (engine, registry) = (Engine::start(cluster, OPERATOR)?, Registry::start(cluster)?);
    bench.say(format!("{NAME}: the images"));
    registry.fill(cluster, &engine, updates)?;
    let docker = in_docker(bench, cluster, &engine, updates)?;
    drop(engine);
    let (own, traffic) = in_lockstep(bench, cluster, updates)?;

    let medians = |figure: fn(&Seen) -> f64| {
        [&own, &docker].map(|side| median(&Vec::from_iter(side.iter().map(|update| figure(&update.seen)))))
    };
    let sums = |count: fn(&Update) -> usize| [&own, &docker].map(|side| side.iter().map(count).sum::<usize>());
    let ratio = |what: &str, [own, docker]: [f64; 2], most| {
        let row = Row::new(NAME, format!("{what}: lockstep / Docker"), own / docker, "");
        row.target(Target::AtMost(most)).note(format!("median {own:.2} and {docker:.2} s"))
    };
    let count = |what: &str, [own, docker]: [usize; 2]| {
        let row = Row::new(NAME, what, own as f64, "");
        row.target(Target::AtMost(0.0)).note(format!("in Docker {docker}; updates: {updates}"))
    };
    let most_bytes = traffic.into_iter().max().unwrap_or(0) as f64;
    Ok(vec![
        ratio("one byte changes in 520 MB, until the new version answers", medians(|seen| seen.new_version_s), 4.0),
        Row::new(NAME, "  the most that a host receives", most_bytes * 100.0 / IMAGE_BYTES as f64, "% of the image")
            .target(Target::AtMost(5.0))
            .note(format!("{:.1} MB, with all other traffic", most_bytes / 1e6)),
        ratio("  the outage", medians(|seen| seen.outage_s), 1.0),
        count("  failed connections", sums(|update| update.seen.failed)),
        count("  restarts of the neighbour", sums(|update| update.restarts_neighbour.into())),
    ])
}
