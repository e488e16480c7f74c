//! Services of the catalogue in the README's cluster. Their clients reach them through `lockstep forward`.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lockstep_testbed::cluster::{Cluster, HOSTS, OPERATOR};
use lockstep_testbed::process::{Process, run};
use lockstep_testbed::site::{GUEST, NAMES};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

use super::usage;
use crate::catalogue::{Service, Start};
use crate::files::Files;
use crate::timeout;
use crate::trial::{Session, server_script};

/// The output of an operator's command, which is split at spaces.
pub fn ask(cluster: &Cluster, command: &str) -> anyhow::Result<String> {
    cluster.lockstep(OPERATOR, command.split(' '))?.succeeds()
}

/// Repeats an operator's command until `find` accepts its output. A command is expensive, so this looks rarely.
pub fn watch<T>(cluster: &Cluster, command: &str, find: impl Fn(&str) -> Option<T>) -> anyhow::Result<T> {
    let begun = Instant::now();
    loop {
        let output = ask(cluster, command);
        if let Some(found) = output.as_deref().ok().and_then(&find) {
            return Ok(found);
        }
        ensure!(begun.elapsed() < timeout(), "`{command}` still gives {output:?}");
        std::thread::sleep(Duration::from_secs(1).max(begun.elapsed() / 10));
    }
}

/// Waits until all VMs have their backups and copies, and are as `wanted`. Returns their lines of `vms --json`.
pub fn protected(cluster: &Cluster, wanted: impl Fn(&Value) -> bool) -> anyhow::Result<Vec<Value>> {
    watch(cluster, "vms --json", |output| {
        let vms = Vec::from_iter(output.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON")));
        vms.iter().all(|vm| vm["condition"] == "protected" && vm["degraded"] != true && wanted(vm)).then_some(vms)
    })
}

/// Kills the primary of a VM, and waits for a new backup. The host's daemons go on ageing.
pub fn fail_over(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let before = protected(cluster, |_| true)?.into_iter().find(|vm| vm["name"] == name).context("no such VM")?;
    let host = NAMES.iter().position(|host| before["runs_on"] == *host).context("it runs nowhere")?;
    for pid in cluster.network(host).processes() {
        if usage::job(pid) == Some(format!("replica of {name}")) {
            // Its stubs end with it.
            let _ = kill(pid, Signal::SIGKILL);
        }
    }
    protected(cluster, |vm| vm["name"] != name || vm["generation"].as_u64() > before["generation"].as_u64())?;
    println!("{name} has failed over from {}, and is protected again", NAMES[host]);
    Ok(())
}

/// A protected service, and a client that is ready for its `work`.
pub struct Hosted<'a> {
    pub session: Session<'a>,
    _forward: Process,
}

impl<'a> Hosted<'a> {
    pub fn start(cluster: &Cluster, service: &'a Service, files: &Files) -> anyhow::Result<Self> {
        let (name, memory, clients) = (&service.name, service.memory.unwrap_or(1024), cluster.network(OPERATOR));
        let (port, data) = service.port.zip(service.data.as_ref()).context("it needs a port and data")?;
        let (image, script) = (format!("/var/lib/{name}.img"), server_script(service, Start::First));
        // An image that the operator has would be copied to each host.
        for host in HOSTS {
            cluster.start_on(host, ["ln", "-s", &files.image.display().to_string(), &image])?.succeeds()?;
        }
        let protect = format!("protect {name} --no-wait --memory {memory} -p {port}:{port} -v {name}:{data} --root");
        cluster.lockstep(OPERATOR, protect.split(' ').chain([&image, "--", "/bin/sh", "-c", &script]))?.succeeds()?;
        protected(cluster, |_| true)?;
        // `forward` accepts clients before the service does.
        let listens = |line: &str| line.contains(&format!(":{port:04X} ")) && line.contains(" 0A ");
        let sockets = format!("exec {name} cat /proc/net/tcp /proc/net/tcp6");
        watch(cluster, &sockets, |sockets| sockets.lines().any(listens).then_some(()))?;
        run(&format!("ip -n {clients} address replace {GUEST}/32 dev lo"))?;
        let forward = cluster.lockstep(OPERATOR, ["forward", name, &format!("{GUEST}:{port}:{port}")])?;
        let mut session = Session::new(service, Start::First, clients);
        match session.begin(files, || Ok(())).and_then(|()| session.finish(|| Ok(()))) {
            Ok(()) => Ok(Hosted { session, _forward: forward }),
            Err(error) => Err(error.context(session.end() + &ask(cluster, &format!("logs {name}"))?)),
        }
    }
}
