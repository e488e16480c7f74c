//! Starts an application natively, in a guest, or in the cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, ensure};
use lockstep_testbed::cluster::{Cluster, OPERATOR};
use lockstep_testbed::process::Process;
use lockstep_testbed::site::guests_address;
use nix::sys::signal::{Signal, killpg};

use super::clients::{Clients, Sample};
use crate::cluster::{usage, vm};
use crate::{Bench, pause};

/// The name of the protected one.
pub const VM: &str = "application";
const START_TIMEOUT: Duration = Duration::from_secs(600);

const PROLOGUE: &str = "echo began $(date +%s.%N)
export PATH=/usr/sbin:/usr/bin:/sbin:/bin:/opt/conda/bin HOME=/data LANG=C.UTF-8; cd";

/// Runs the script $2 on one core, among the files of $1, which stay unchanged.
const CONTAINER: &str = r#"cd /var/lib
mkdir -p upper/data work root
mount -t overlay -o "lowerdir=$1,upperdir=upper,workdir=work" overlay root
cd root
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t tmpfs tmpfs dev
cp -a /dev/null /dev/zero /dev/random /dev/urandom /dev/fd /dev/stdout /dev/stderr dev
mkdir -m 1777 dev/shm
: >.dockerenv
echo "127.0.0.1 $(uname -n)" >>etc/hosts
echo nameserver 127.0.0.1 >etc/resolv.conf
exec taskset --cpu-list 0 chroot . sh -ec "$2""#;

/// See `applications.toml`.
#[derive(serde::Deserialize)]
pub struct Application {
    group: String,
    port: u16,
    pub warm_up: u32,
    page: Option<String>,
    script: String,
}

/// All of them, by name.
pub(crate) fn applications() -> BTreeMap<String, Application> {
    toml::from_str(include_str!("applications.toml")).expect("the file is valid")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Native,
    Guest,
    Protected,
}

impl Application {
    /// The directory of its files. Their image is beside it.
    pub fn root(&self, name: &str) -> anyhow::Result<String> {
        let cache = lockstep_image::cache::directory().context("neither XDG_CACHE_HOME nor HOME is set")?;
        let root = cache.with_file_name("services").join(&self.group).join("root");
        ensure!(root.with_extension("img").exists(), "`{name}` is not installed: scripts/campaign services {name}");
        Ok(root.display().to_string())
    }
}

/// A running application.
pub(crate) struct Instance<'a> {
    pub clients: Clients<'a>,
    /// From the first line of its script to its first answer.
    pub start_seconds: f64,
    mode: Mode,
    process: Process,
}

/// What a request has cost the host that runs the application.
#[derive(Clone, Copy)]
pub struct Cost {
    pub cpu_ms: f64,
    pub log_bytes: f64,
}

impl<'a> Instance<'a> {
    pub fn start(
        bench: &Bench,
        cluster: &'a Cluster,
        (name, application): (&str, &'a Application),
        mode: Mode,
    ) -> anyhow::Result<Self> {
        bench.say(format!("{name} starts: {mode:?}"));
        let (root, script) = (application.root(name)?, format!("{PROLOGUE}\n{}", application.script));
        let (port, image) = (application.port + 10_000 * mode as u16, format!("{root}.img"));
        let ports = format!("{port}:{}", application.port);
        let guest = ["-m", "2048", "-p", &ports, "-v", "data:/data", "--root", &image, "--", "/bin/sh", "-ec", &script];
        let (process, ip) = match mode {
            Mode::Native => {
                let words =
                    ["unshare", "--mount", "--pid", "--kill-child", "sh", "-ec", CONTAINER, "sh", &root, &script];
                (cluster.start_on(0, words)?, guests_address(0))
            }
            Mode::Guest => (cluster.lockstep(0, ["run"].into_iter().chain(guest))?, guests_address(0)),
            Mode::Protected => {
                cluster.lockstep(0, ["protect", VM].into_iter().chain(guest))?.succeeds()?;
                (
                    cluster.lockstep(OPERATOR, ["forward", VM, &format!("{port}:{}", application.port)])?,
                    "127.0.0.1".into(),
                )
            }
        };
        let clients =
            Clients { cluster, server: SocketAddr::new(ip.parse()?, port), page: application.page.as_deref() };
        let (mut instance, began) = (Instance { clients, start_seconds: 0.0, mode, process }, Instant::now());
        let output = || match mode {
            Mode::Native | Mode::Guest => Ok(instance.process.printed() + &instance.process.said().join("\n")),
            Mode::Protected => cluster.lockstep(OPERATOR, ["logs", VM])?.succeeds(),
        };
        while !instance.clients.get_answer() {
            let may_yet = !instance.process.has_ended() && began.elapsed() < START_TIMEOUT;
            ensure!(may_yet, "{name} ({mode:?}) does not answer: {}", output()?);
            bench.block_on(pause(Duration::from_millis(50)));
        }
        let answered = UNIX_EPOCH.elapsed()?.as_secs_f64();
        let began = output()?.lines().find_map(|line| line.strip_prefix("began ")?.trim().parse::<f64>().ok());
        instance.start_seconds = answered - began.context("the script has not said when it began")?;
        instance.clients.prepare().map(|()| instance)
    }

    /// Puts it under the load of so many clients.
    pub fn measure(&self, clients: usize, seconds: u64) -> anyhow::Result<(Sample, Cost)> {
        let cluster = self.clients.cluster;
        let runner = || if self.mode == Mode::Protected { vm::primary(cluster, VM) } else { Ok((0, 0)) };
        let (host, logged_before) = runner()?;
        let before_ms = usage::cpu_ms(cluster, host);
        let sample = Sample::of(self.clients.start(clients, seconds, None)?)?;
        let cpu_ms = (usage::cpu_ms(cluster, host) - before_ms) / sample.answers;
        let (host_after, logged) = runner()?;
        ensure!(host_after == host && logged >= logged_before, "the VM has failed over under load");
        Ok((sample, Cost { cpu_ms, log_bytes: (logged - logged_before) as f64 / sample.answers }))
    }
}

impl Drop for Instance<'_> {
    fn drop(&mut self) {
        // Its children keep its output open, and the end of its `Process` would wait for that.
        _ = killpg(self.process.pid(), Signal::SIGKILL);
    }
}
