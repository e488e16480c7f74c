//! Measures how the cluster scales: a Compose project with 3 small services, and one with 30.

use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use lockstep_image::cache::BELOW_CACHE_HOME;
use lockstep_image::store::Store;
use lockstep_testbed::cluster::{Cluster, OPERATOR};
use lockstep_testbed::site::{NAMES, guests_address};
use lockstep_testbed::{TIMEOUT, eventually};
use nix::sys::signal::Signal;
use serde_json::{Map, Value, json};
use tar::{Builder, EntryType, Header};

use super::usage::Usage;
use super::vm;
use crate::report::{Row, Target};
use crate::{Bench, pause};

pub const NAME: &str = "cluster-services";

/// The services of the small project, and of the large one unless the variable names another number.
const FEW: u16 = 3;
const MANY: u16 = 30;
const MANY_VARIABLE: &str = "LOCKSTEP_SERVICES";

/// The host that is lost, and the one whose published ports the clients use.
const LOST: usize = 0;
const ENTRY: usize = 2;
const FIRST_PORT: u16 = 7000;

const BUSYBOX: &str = "/bin/busybox";
const IMAGE: &str = "bench:1";
/// Appends each line to a file on the volume, flushes that, and answers.
const SCRIPT: &str = "while read -r line; do echo line >>/data/lines && sync /data/lines && echo done || exit; done";

/// The time between two writes to a service.
const WRITE_INTERVAL: Duration = Duration::from_secs(3);
/// After this time without an answer, a client of a cluster that is coming back connects again.
const RECONNECT_AFTER: Duration = Duration::from_secs(2);

struct Figures {
    services: u16,
    up_s: f64,
    /// The processor time of all hosts in a second: without a VM, and with all services.
    empty_ms: f64,
    serving_ms: f64,
    return_s: f64,
    protection_s: f64,
}

impl Figures {
    fn ms_for_each_service(&self) -> f64 {
        (self.serving_ms - self.empty_ms) / f64::from(self.services)
    }
}

/// Puts an image with this host's BusyBox into the operator's store, from a directory like that of `docker save`.
fn provide_image(cluster: &Cluster) -> anyhow::Result<()> {
    let directory = tempfile::tempdir_in(cluster.directory())?;
    let mut layer = Builder::new(std::fs::File::create(directory.path().join("layer.tar"))?);
    layer.append_path_with_name(BUSYBOX, "bin/busybox").context("this needs the package busybox-static")?;
    for applet in ["nc", "sh", "sync"] {
        let mut header = Header::new_gnu();
        header.set_metadata(&Path::new(BUSYBOX).metadata()?);
        header.set_entry_type(EntryType::Symlink);
        header.set_size(0);
        layer.append_link(&mut header, format!("bin/{applet}"), "busybox")?;
    }
    layer.finish()?;
    let write = |name: &str, value: Value| std::fs::write(directory.path().join(name), value.to_string());
    write("config.json", json!({ "architecture": "amd64", "os": "linux", "config": {} }))?;
    write("manifest.json", json!([{ "Config": "config.json", "Layers": ["layer.tar"] }]))?;
    // No registry has this image, so nothing compares its digest.
    let digest = serde_json::from_value(format!("sha256:{:064}", 0).into())?;
    let store = Store::in_cache(&cluster.home(OPERATOR).join(".cache").join(BELOW_CACHE_HOME))?;
    store.import(&IMAGE.parse()?, digest, directory.path()).map(drop)
}

/// A Compose file whose services are independent. Each has a volume and a port.
fn project(services: u16) -> Value {
    let service = |index: u16| {
        let service = json!({
            "image": IMAGE,
            "command": ["/bin/nc", "-ll", "-p", FIRST_PORT.to_string(), "-e", "/bin/sh", "-c", SCRIPT],
            "mem_limit": "300m",
            "restart": "unless-stopped",
            "ports": [format!("{}:{FIRST_PORT}", FIRST_PORT + index)],
            "volumes": [format!("data{index}:/data")],
        });
        (format!("service{index}"), service)
    };
    let volumes = Map::from_iter((0..services).map(|index| (format!("data{index}"), Value::Null)));
    json!({ "name": "bench", "services": Map::from_iter((0..services).map(service)), "volumes": volumes })
}

/// A connection to a service.
struct Client(BufReader<TcpStream>);

impl Client {
    /// Connects, and has a first write acknowledged.
    fn open(cluster: &Cluster, index: u16) -> anyhow::Result<Self> {
        let address = (guests_address(ENTRY), FIRST_PORT + index);
        let stream = cluster.network(OPERATOR).within(|| TcpStream::connect(address))??;
        stream.set_read_timeout(Some(RECONNECT_AFTER))?;
        let mut client = Client(BufReader::new(stream));
        client.write()?;
        client.0.get_ref().set_read_timeout(Some(TIMEOUT))?;
        Ok(client)
    }

    /// Waits until all services answer.
    fn open_all(cluster: &Cluster, services: u16) -> anyhow::Result<Vec<Self>> {
        let open = |index| eventually(&format!("service{index} answers"), || Client::open(cluster, index).ok());
        (0..services).map(open).collect()
    }

    fn write(&mut self) -> io::Result<()> {
        self.0.get_mut().write_all(b"line\n")?;
        match self.0.read_line(&mut String::new())? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

/// The processor time of all hosts in a second, while the clients write in turn for so many intervals.
fn cpu_ms(bench: &Bench, cluster: &Cluster, clients: &mut [Client], intervals: u32) -> anyhow::Result<f64> {
    let (usage, took) = Usage::of(cluster, || {
        let (began, count) = (Instant::now(), clients.len() as u32);
        let pause_until = |due: Duration| bench.block_on(pause(due.saturating_sub(began.elapsed())));
        for turn in 0..intervals * count {
            pause_until(WRITE_INTERVAL * turn / count);
            clients[(turn % count) as usize].write().context("a service does not answer")?;
        }
        pause_until(WRITE_INTERVAL * intervals);
        Ok(began.elapsed())
    })?;
    Ok(usage.hosts_ms() / took.as_secs_f64())
}

/// Waits until the cluster would survive the loss of any host.
fn await_whole(cluster: &Cluster) -> anyhow::Result<()> {
    let check = || cluster.lockstep(OPERATOR, ["cluster", "status", "--check"]).ok()?.succeeds().ok();
    eventually("the cluster is whole", check).map(drop)
}

fn seconds_of(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let began = Instant::now();
    work().map(|()| began.elapsed().as_secs_f64())
}

fn measure(bench: &Bench, services: u16) -> anyhow::Result<Figures> {
    let say = |what| bench.say(format!("{NAME}: {services} services, {what}"));
    let (mut cluster, (rest, intervals)) = (Cluster::start()?, bench.size((10, 10), (30, 30)));
    provide_image(&cluster)?;
    let file = cluster.directory().join("compose.yaml");
    std::fs::write(&file, project(services).to_string())?;
    await_whole(&cluster)?;
    say("the empty cluster");
    bench.block_on(pause(Duration::from_secs(rest)));
    let empty_ms = cpu_ms(bench, &cluster, &mut [], intervals)?;

    say("`up`");
    let up = ["compose", "--file", &file.to_string_lossy(), "up", "--detach"].map(String::from);
    let up_s = seconds_of(|| cluster.lockstep(OPERATOR, up.iter().map(String::as_str))?.succeeds().map(drop))?;

    say("processor time");
    let mut clients = Client::open_all(&cluster, services)?;
    await_whole(&cluster)?;
    bench.block_on(pause(Duration::from_secs(rest)));
    let serving_ms = cpu_ms(bench, &cluster, &mut clients, intervals)?;
    drop(clients);

    say("a power cut");
    let return_s = seconds_of(|| {
        cluster.restart_hosts()?;
        Client::open_all(&cluster, services).map(drop)
    })?;
    await_whole(&cluster)?;

    say("a host's loss");
    let protection_s = seconds_of(|| {
        // A host without power closes no connection either.
        cluster.network(LOST).signal(Signal::SIGSTOP);
        vm::protected_without(&cluster, NAMES[LOST])
    })?;
    Client::open_all(&cluster, services)?;
    Ok(Figures { services, up_s, empty_ms, serving_ms, return_s, protection_s })
}

fn rows_of(figures: &Figures) -> [Row; 4] {
    let Figures { services, up_s, empty_ms, serving_ms, return_s, protection_s } = *figures;
    [
        Row::new(NAME, format!("{services} services: `compose up`"), up_s, "s").target(Target::AtMost(30.0)),
        Row::new(NAME, "  from the loss of all hosts until all answer", return_s, "s"),
        Row::new(NAME, "  from a host's loss until all are protected again", protection_s, "s"),
        Row::new(NAME, "  processor time that each adds", figures.ms_for_each_service() / 10.0, "% of a core")
            .note(format!("all hosts {:.1} %, without a VM {:.1} %", serving_ms / 10.0, empty_ms / 10.0)),
    ]
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let many = match std::env::var(MANY_VARIABLE) {
        Ok(text) => text.parse().ok().filter(|count| (FEW..=1000).contains(count)),
        Err(_) => Some(MANY),
    };
    let many = many.with_context(|| format!("{MANY_VARIABLE} must be a number from {FEW} to 1000"))?;
    let mut rows = bench.rows();
    let small = measure(bench, FEW)?;
    rows.extend(rows_of(&small));
    let large = measure(bench, many)?;
    rows.extend(rows_of(&large));
    let (what, ratio) = (
        format!("processor time for each service: with {many} / with {FEW}"),
        large.ms_for_each_service() / small.ms_for_each_service(),
    );
    rows.push(Row::new(NAME, what, ratio, "").target(Target::AtMost(1.5)));
    Ok(rows.into())
}
