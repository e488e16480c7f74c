//! Measures a web page that asks its database 50 times: with both programs in one protected VM, in two, and natively.

use std::path::Path;

use anyhow::Context;
use lockstep_image::cache;
use lockstep_image::tree::{ROOT, Tree};
use lockstep_testbed::cluster::{Cluster, OPERATOR};
use lockstep_testbed::eventually;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::guests_address;
use lockstep_testbed::statistics::median;
use nix::sys::signal::{Signal, killpg};

use super::servers::{Service, image_of};
use crate::Bench;
use crate::report::{Row, Target};

pub const NAME: &str = "cluster-page";

const PYTHON: &str = "/usr/bin/python3";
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
    let words = ["protect"].into_iter().chain(options.split(' ')).chain(more.iter().map(String::as_str));
    cluster.lockstep(0, words)?.succeeds().map(drop)
}

impl Site {
    fn native(cluster: &Cluster, port: u16) -> anyhow::Result<Self> {
        let commands = [database("/var/lib/native")?, web(port, "127.0.0.1")];
        let processes = commands.iter().map(|words| cluster.start_on(0, words.iter().map(String::as_str)));
        Ok(Site { host: guests_address(0), port, processes: processes.collect::<anyhow::Result<_>>()? })
    }

    /// In two VMs. `images`: those of the web server and the database.
    fn apart(cluster: &Cluster, port: u16, [web_image, db_image]: &[String; 2]) -> anyhow::Result<Self> {
        protect(cluster, &format!("db --network site -v apart:/data --root {db_image} --"), &database("/data/own")?)?;
        protect(cluster, &format!("web --network site -p {port}:{port} --root {web_image} --"), &web(port, "db"))?;
        Self::behind_forward(cluster, "web", port)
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

    /// The pages a second that so many clients get.
    fn rate(&self, cluster: &Cluster, clients: usize, seconds: u64) -> anyhow::Result<f64> {
        let [port, clients, seconds] = [self.port.into(), clients as u64, seconds].map(|number| number.to_string());
        let client =
            cluster.start_on(OPERATOR, [PYTHON, "-c", SCRIPT, "load", &self.host, &port, &clients, &seconds])?;
        let printed = client.succeeds()?;
        printed.trim().parse().with_context(|| format!("the client printed {printed:?}"))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // The children of a server keep its output open, and the end of its `Process` would wait for that.
        self.processes.iter().for_each(|process| _ = killpg(process.pid(), Signal::SIGKILL));
    }
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let cluster = &Cluster::start()?;
    bench.say(format!("{NAME}: the site starts three times"));
    cluster.lockstep(OPERATOR, ["network", "create", "site"])?.succeeds()?;
    let images = [image_of(cluster, "web", &[PYTHON.into()])?, Service::Postgres.image(cluster)?];
    let sites =
        [Site::native(cluster, 8080)?, Site::grouped(cluster, 8081, &images)?, Site::apart(cluster, 8082, &images)?];
    for site in &sites {
        eventually("the page", || site.rate(cluster, 1, 0).ok())?;
    }
    let ((times, seconds), mut rows) = (bench.size((1, 2), (5, 4)), bench.rows());
    for (clients, load) in [(1, "1 client"), (8, "8 clients")] {
        let mut samples = <[Vec<f64>; 3]>::default();
        for time in 1..=times {
            bench.say(format!("{NAME}: {load}, {time} of {times}"));
            for (site, samples) in sites.iter().zip(&mut samples) {
                bench.unwind_if_stopped();
                samples.push(site.rate(cluster, clients, seconds)?);
            }
        }
        let [native, grouped, apart] = samples.map(|samples| median(&samples));
        rows.extend([
            Row::new(NAME, format!("a page with 50 queries, {load}: one protected VM / native"), grouped / native, "")
                .target(Target::AtLeast(0.4))
                .note(format!("a second: native {native:.0}, one VM {grouped:.0}, two VMs {apart:.1}")),
            Row::new(NAME, "  two protected VMs / native", apart / native, ""),
        ]);
    }
    Ok(rows.into())
}
