//! Measures large files and many small ones, on ordinary disks and links: natively, in a guest alone, and protected.

use anyhow::Context;
use lockstep_testbed::cluster::{Cluster, OPERATOR};
use lockstep_testbed::eventually;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::guests_address;
use lockstep_testbed::statistics::median;

use super::servers::image_of;
use super::usage::Usage;
use super::vm;
use crate::Bench;
use crate::python::PYTHON;
use crate::report::{Row, Target};

pub const NAME: &str = "cluster-files";

const SCRIPT: &str = include_str!("files.py");
/// As in the script.
const LARGE_BYTES: f64 = (1_u64 << 30) as f64;
/// Each link has 1 Gbit/s.
const BUCKET: &str = "rate 1gbit burst 1mb latency 20ms";
const VM: &str = "files";

/// What is timed, each after the request that prepares for it.
const STEPS: [[&str; 2]; 4] = [["clear", "write"], ["forget", "download"], ["clear", "small"], ["clear", "upload"]];

/// A server at a port of a host. It ends with its cluster.
struct Server {
    host: usize,
    port: u16,
    _process: Option<Process>,
}

fn serving(port: u16, directory: &str) -> Vec<String> {
    [PYTHON, "-c", SCRIPT, "serve", &port.to_string(), directory].map(String::from).into()
}

impl Server {
    fn native(cluster: &Cluster, port: u16) -> anyhow::Result<Self> {
        let process = cluster.start_on(0, serving(port, "/var/lib/native").iter().map(String::as_str))?;
        Ok(Server { host: 0, port, _process: Some(process) })
    }

    /// Starts a `command` of lockstep for a guest that has half of the large file's size in memory.
    fn guest(cluster: &Cluster, command: &str, image: &str, port: u16) -> anyhow::Result<Process> {
        let options = format!("{command} -m 512 -p {port}:{port} -v data-{port}:/data --root {image} --");
        cluster.lockstep(0, options.split(' ').chain(serving(port, "/data/own").iter().map(String::as_str)))
    }

    fn alone(cluster: &Cluster, image: &str, port: u16) -> anyhow::Result<Self> {
        Ok(Server { host: 0, port, _process: Some(Self::guest(cluster, "run", image, port)?) })
    }

    /// Its clients use the published port of its primary's host.
    fn protected(cluster: &Cluster, image: &str, port: u16) -> anyhow::Result<Self> {
        Self::guest(cluster, &format!("protect {VM}"), image, port)?.succeeds()?;
        Ok(Server { host: vm::primary(cluster, VM)?.0, port, _process: None })
    }

    /// The seconds that a request takes.
    fn ask(&self, cluster: &Cluster, request: &str) -> anyhow::Result<f64> {
        let (host, port) = (guests_address(self.host), self.port.to_string());
        let printed = cluster.start_on(OPERATOR, [PYTHON, "-c", SCRIPT, &host, &port, request])?.succeeds()?;
        printed.trim().parse().with_context(|| format!("the client printed {printed:?}"))
    }
}

/// The seconds of one step, and the bytes that it has written to the disks, for each sample.
#[derive(Default)]
struct Samples {
    seconds: Vec<f64>,
    written_bytes: Vec<f64>,
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let cluster = &Cluster::with_slow_disk()?;
    bench.say(format!("{NAME}: the server starts three times"));
    let image = image_of(cluster, "files", &[PYTHON.into()])?;
    let servers = [
        Server::native(cluster, 8080)?,
        Server::alone(cluster, &image, 8081)?,
        Server::protected(cluster, &image, 8082)?,
    ];
    for server in &servers {
        eventually("the server answers", || server.ask(cluster, "clear").ok())?;
    }
    cluster.limit_links(BUCKET)?;
    let (times, mut all) = (bench.size(1, 3), <[[Samples; 3]; 4]>::default());
    for time in 1..=times {
        for ([preparation, request], samples) in STEPS.into_iter().zip(&mut all) {
            for (server, samples) in servers.iter().zip(samples) {
                bench.say(format!("{NAME}: {request}, {time} of {times}"));
                server.ask(cluster, preparation)?;
                let (usage, seconds) = Usage::of(cluster, || server.ask(cluster, request))?;
                samples.seconds.push(seconds);
                samples.written_bytes.push(usage.written_bytes);
            }
        }
    }
    let speed = |what: &str, samples: &[Samples; 3]| {
        let [native, alone, protected] = samples.each_ref().map(|samples| median(&samples.seconds));
        Row::new(NAME, format!("{what}: protected / native rate"), native / protected, "")
            .note(format!("native {native:.2}, alone {alone:.2}, protected {protected:.2} s"))
    };
    let written = |what: &str, [.., protected]: &[Samples; 3]| {
        let what = format!("  bytes to all disks for each byte {what}");
        Row::new(NAME, what, median(&protected.written_bytes) / LARGE_BYTES, "")
    };
    let [write, download, small, upload] = &all;
    Ok(vec![
        speed("a download of 1 GiB", download).target(Target::AtLeast(0.5)),
        written("read", download).target(Target::AtMost(1.5)),
        speed("an upload of 1 GiB", upload),
        written("received", upload),
        speed("writing 1 GiB", write),
        written("written", write),
        speed("writing 20,000 small files", small),
    ])
}
