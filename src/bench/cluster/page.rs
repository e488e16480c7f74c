//! Measures a web page that asks its database 50 times: with both programs in one protected VM, in two, and natively.

use std::path::Path;

use anyhow::Context;
use lockstep_image::cache;
use lockstep_image::tree::{ROOT, Tree};
use lockstep_testbed::cluster::{Cluster, HOSTS, OPERATOR};
use lockstep_testbed::eventually;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::guests_address;
use lockstep_testbed::statistics::median;
use nix::sys::signal::{Signal, killpg};

use super::servers::{Service, image_of};
use super::usage::Usage;
use crate::Bench;
use crate::python::PYTHON;
use crate::report::{Row, Target};

pub const NAME: &str = "cluster-page";
pub const SLOW_DISK: &str = "cluster-page-slow-disk";

const SCRIPT: &str = include_str!("page.py");
const DATABASE_PORT: u16 = 5432;

/// A web server with its database.
struct Site {
    /// Where the operator's computer reaches it.
    host: String,
    port: u16,
    processes: Vec<Process>,
}

/// The command of the web server.
fn web(port: u16, database: &str) -> Vec<String> {
    [PYTHON, "-c", SCRIPT, "serve", &port.to_string(), database, &DATABASE_PORT.to_string()].map(String::from).into()
}

/// The command of the database.
fn database(directory: &str) -> anyhow::Result<Vec<String>> {
    Ok(vec!["/bin/sh".into(), "-ec".into(), Service::Postgres.script(directory, DATABASE_PORT)?])
}

fn protect(cluster: &Cluster, options: &str, more: &[String]) -> anyhow::Result<()> {
    let words = ["protect"].into_iter().chain(options.split_whitespace()).chain(more.iter().map(String::as_str));
    cluster.lockstep(0, words)?.succeeds().map(drop)
}

impl Site {
    fn native(cluster: &Cluster, port: u16) -> anyhow::Result<Self> {
        let commands = [database("/var/lib/native")?, web(port, "127.0.0.1")];
        let processes = commands.iter().map(|words| cluster.start_on(0, words.iter().map(String::as_str)));
        Ok(Site { host: guests_address(0), port, processes: processes.collect::<anyhow::Result<_>>()? })
    }

    /// In one unprotected guest of the first host.
    fn alone(cluster: &Cluster, port: u16) -> anyhow::Result<Self> {
        let image = image_of(cluster, "both", &[Service::Postgres.programs()?, vec![PYTHON.into()]].concat())?;
        let script = format!("({}) & exec \"$0\" \"$@\"", Service::Postgres.script("/data/own", DATABASE_PORT)?);
        let (options, web) = (format!("run -p {port}:{port} -v alone:/data --root {image} --"), web(port, "127.0.0.1"));
        let words = options.split(' ').chain(["/bin/sh", "-ec", &script]).chain(web.iter().map(String::as_str));
        Ok(Site { host: guests_address(0), port, processes: vec![cluster.lockstep(0, words)?] })
    }

    /// In two VMs with these `options`. `images`: those of the web server and the database.
    fn apart(cluster: &Cluster, port: u16, [web_image, db_image]: &[String; 2], options: &str) -> anyhow::Result<Self> {
        let (db, vm, options) = (format!("db-{port}"), format!("web-{port}"), format!("--network site {options}"));
        protect(cluster, &format!("{db} {options} -v {db}:/data --root {db_image} --"), &database("/data/own")?)?;
        protect(cluster, &format!("{vm} {options} -p {port}:{port} --root {web_image} --"), &web(port, &db))?;
        Self::behind_forward(cluster, &vm, port)
    }

    /// In one VM, with the image and the settings that Compose would give it.
    fn grouped(cluster: &Cluster, port: u16, images: &[String; 2]) -> anyhow::Result<Self> {
        let (mut tree, mut settings) = (Tree::default(), vec!["--pod=db:share=grouped:/data:rw".to_owned()]);
        for ((name, words), image) in [("web", web(port, "db")), ("db", database("/data/own")?)].iter().zip(images) {
            tree.graft(&Path::new("/").join(name), &lockstep_machine::image::open(Path::new(image))?.1, ROOT);
            settings.extend(words.iter().map(|word| format!("--pod={name}:argument={word}")));
            settings.push(format!("--pod-started={name}"));
        }
        let image = cluster.directory().join("grouped.img");
        cache::write(&tree, &image, false)?;
        let options = format!("both --network site -p {port}:{port} -v grouped:/volume --root {}", image.display());
        protect(cluster, &options, &settings)?;
        Self::behind_forward(cluster, "both", port)
    }

    fn behind_forward(cluster: &Cluster, vm: &str, port: u16) -> anyhow::Result<Self> {
        let forward = cluster.lockstep(OPERATOR, ["forward", vm, &port.to_string()])?;
        Ok(Site { host: "127.0.0.1".into(), port, processes: vec![forward] })
    }

    /// How many pages so many clients get, and how many in a second.
    fn load(&self, cluster: &Cluster, clients: usize, seconds: u64) -> anyhow::Result<(f64, f64)> {
        let [port, clients, seconds] = [self.port.into(), clients as u64, seconds].map(|number| number.to_string());
        let client =
            cluster.start_on(OPERATOR, [PYTHON, "-c", SCRIPT, "load", &self.host, &port, &clients, &seconds])?;
        let printed = client.succeeds()?;
        serde_json::from_str(&printed).with_context(|| format!("the client printed {printed:?}"))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // The children of a server keep its output open, and the end of its `Process` would wait for that.
        self.processes.iter().for_each(|process| _ = killpg(process.pid(), Signal::SIGKILL));
    }
}

/// Creates the network of the VMs. Returns the images of the web server and the database.
fn prepare(bench: &Bench, cluster: &Cluster) -> anyhow::Result<[String; 2]> {
    bench.say(format!("{NAME}: the sites start"));
    cluster.lockstep(OPERATOR, ["network", "create", "site"])?.succeeds()?;
    Ok([image_of(cluster, "web", &[PYTHON.into()])?, Service::Postgres.image(cluster)?])
}

/// The medians of one site.
struct Figures {
    /// Pages a second.
    rate: f64,
    /// The flushes of a host's disk for each page.
    flushes: f64,
}

/// Puts the sites under the load of so many clients in turn, several times.
fn measure<const N: usize>(
    bench: &Bench,
    cluster: &Cluster,
    sites: &[Site; N],
    clients: usize,
) -> anyhow::Result<[Figures; N]> {
    for site in sites {
        eventually("the page", || site.load(cluster, 1, 0).ok())?;
    }
    let ((times, seconds), mut samples) = (bench.size((1, 2), (5, 4)), [(); N].map(|()| [Vec::new(), Vec::new()]));
    for time in 1..=times {
        for (site, [rates, flushes]) in sites.iter().zip(&mut samples) {
            bench.say(format!("{NAME}: {clients} at a time, {time} of {times}"));
            let (usage, (pages, rate)) = Usage::of(cluster, || site.load(cluster, clients, seconds))?;
            rates.push(rate);
            flushes.push(usage.flushes / pages / HOSTS.len() as f64);
        }
    }
    Ok(samples.map(|[rates, flushes]| Figures { rate: median(&rates), flushes: median(&flushes) }))
}

const LOADS: [(usize, &str); 2] = [(1, "1 client"), (8, "8 clients")];

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let cluster = &Cluster::start()?;
    let (images, mut rows) = (prepare(bench, cluster)?, bench.rows());
    let sites = [
        Site::native(cluster, 8080)?,
        Site::grouped(cluster, 8081, &images)?,
        Site::apart(cluster, 8082, &images, "")?,
    ];
    for (clients, load) in LOADS {
        let [native, grouped, apart] = measure(bench, cluster, &sites, clients)?.map(|figures| figures.rate);
        rows.extend([
            Row::new(NAME, format!("a page with 50 queries, {load}: one protected VM / native"), grouped / native, "")
                .target(Target::AtLeast(0.4))
                .note(format!("a second: native {native:.0}, one VM {grouped:.0}, two VMs {apart:.1}")),
            Row::new(NAME, "  two protected VMs / native", apart / native, ""),
        ]);
    }
    Ok(rows.into())
}

pub fn with_slow_disk(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let cluster = &Cluster::with_slow_disk()?;
    let (images, mut rows) = (prepare(bench, cluster)?, bench.rows());
    let sites = [
        Site::native(cluster, 8080)?,
        Site::alone(cluster, 8081)?,
        Site::grouped(cluster, 8082, &images)?,
        Site::apart(cluster, 8083, &images, "")?,
        Site::apart(cluster, 8084, &images, "--log-quorum none")?,
    ];
    for (clients, load) in LOADS {
        let all = measure(bench, cluster, &sites, clients)?;
        let [.., Figures { flushes, .. }, _] = all;
        let [native, alone, grouped, apart, unlogged] = all.map(|figures| figures.rate);
        let row = |what: &str, value| Row::new(SLOW_DISK, what, value, "");
        let logged = row("  two VMs / two VMs without a log", apart / unlogged);
        let logged = logged.note(format!("a second: {apart:.1} and {unlogged:.1}"));
        let flushes = row("  flushes on a host for each page, with two VMs", flushes);
        rows.push(
            row(&format!("a page with 50 queries, {load}: one protected VM / native"), grouped / native)
                .note(format!("a second: native {native:.0}, alone {alone:.0}, one VM {grouped:.0}")),
        );
        rows.extend(match clients {
            1 => [logged.target(Target::AtLeast(0.6)), flushes.target(Target::AtMost(15.0))],
            _ => [logged, flushes],
        });
    }
    Ok(rows.into())
}
