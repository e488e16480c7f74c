//! Runs one service in a pair, kills the primary in the middle of the client's session, and replays the log. A service
//! that stores data then starts on them in a new guest.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use lockstep_testbed::pair::{Host, Vm, words};
use lockstep_testbed::process::{Process, run};
use lockstep_testbed::site::{GUEST, MAC, Namespace, Site};
use support::console::{Console, status};

use crate::catalogue::{Service, Start};
use crate::files::Files;
use crate::sandbox::Sandbox;
use crate::{data, timeout};

/// What `init.sh` prints.
const STARTED: &str = "the service was started";
const STOPPED: &str = "the service has stopped";

/// More frequent digests slow large guests down.
const DIGEST_INTERVAL: Duration = Duration::from_secs(1);

/// The results of a trial.
pub struct Verdicts {
    /// Whether the session worked until the kill.
    pub job: anyhow::Result<()>,
    /// Whether it went on after the kill, without a new connection.
    pub failover: anyhow::Result<()>,
    /// Whether the backup and a replay of its log, from the boot to the end, were the same execution as the guest's.
    pub replay: anyhow::Result<()>,
    /// Whether it stopped on request, and a new client found its data after a second start. `Ok` if it stores none.
    pub restart: anyhow::Result<()>,
    /// What all processes have printed.
    pub said: String,
}

impl Verdicts {
    pub fn all(&self) -> [&anyhow::Result<()>; 4] {
        [&self.job, &self.failover, &self.replay, &self.restart]
    }

    /// The first failure.
    pub fn failure(&self) -> Option<String> {
        self.all().into_iter().find_map(|verdict| Some(format!("{:#}", verdict.as_ref().err()?)))
    }
}

/// The guest's first process.
pub fn server_script(service: &Service, start: Start) -> String {
    let (environment, stop) = (service.environment(start), service.stop.as_deref().unwrap_or("true"));
    format!("{environment}\nset -e\n{}\nstop_service() {{ {stop}; }}\n{}", service.server, include_str!("init.sh"))
}

/// Waits until `look` returns true. It is slower than `eventually`, because each look may cost the guest work.
pub fn wait(what: &str, mut look: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let begun = Instant::now();
    while !look()? {
        ensure!(begun.elapsed() < timeout(), "waited in vain until {what}");
        std::thread::sleep((begun.elapsed() / 10).clamp(Duration::from_millis(5), Duration::from_millis(200)));
    }
    Ok(())
}

/// A client's session.
pub struct Session<'a> {
    service: &'a Service,
    start: Start,
    network: Namespace,
    client: Option<Sandbox>,
}

impl<'a> Session<'a> {
    /// For a client in this network.
    pub fn new(service: &'a Service, start: Start, network: Namespace) -> Self {
        Session { service, start, network, client: None }
    }

    /// Starts the client as soon as the service listens, and follows the first part.
    pub fn begin(&mut self, files: &Files, check: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        let (service, namespace) = (self.service, &self.network);
        if let Some(port) = service.port {
            let address = SocketAddr::new(GUEST.parse()?, port);
            wait("the service listens", || {
                check()?;
                namespace.within(|| TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok())
            })?;
        }
        let script = format!(
            "{}\nuntil {{ {}; }} </dev/null >&2; do sleep 0.5; done\nexec stdbuf -oL sh -c '{}'",
            service.environment(self.start),
            service.ready.as_deref().unwrap_or("true"),
            service.client.replace('\'', r"'\''"),
        );
        let client = self.client.insert(Sandbox::start(&files.directory, None, namespace, &script)?);
        let lines = match self.start {
            Start::First => &service.before,
            Start::Second => &service.again,
        };
        client.follow(lines, check).context("the client")
    }

    /// From now on, only the connections that are open can reach the service: the client's host refuses its own SYNs.
    pub fn forbid_connections(&self) -> anyhow::Result<()> {
        let Some(port) = self.service.port else { return Ok(()) };
        let namespace = &self.network;
        let rule = format!("-p tcp --syn --dport {port} -j REJECT --reject-with tcp-reset");
        run(&format!("ip netns exec {namespace} iptables -w -A OUTPUT {rule}"))?;
        // Otherwise the client might use another port.
        let open = support::net::start(namespace, &["ss", "-Htn", "state", "established", &format!("dport = {port}")]);
        ensure!(!open.succeeds()?.trim().is_empty(), "the client has no connection to port {port}");
        Ok(())
    }

    pub fn finish(&mut self, check: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.client.as_mut().expect("a session that has begun").follow(&self.service.after, check).context("the client")
    }

    /// Has the service do its `work` once.
    pub fn work(&mut self, check: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        ensure!(!self.service.work.is_empty(), "the catalogue has no `work` for it");
        self.client.as_mut().expect("a session that has begun").follow(&self.service.work, check).context("the client")
    }

    /// Ends the client, and returns what it has printed.
    pub fn end(self) -> String {
        self.client.map_or(String::new(), |mut client| section("client", &client.said()))
    }
}

/// The last lines that someone has printed.
pub fn section(who: &str, text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    format!("---- the {who}:\n{}\n", lines[lines.len().saturating_sub(40)..].join("\n"))
}

/// The VM of a service. `disk` has its data.
pub fn vm(service: &Service, start: Start, files: &Files, site: &Site, disk: Option<&str>) -> anyhow::Result<Vm> {
    // The guest has no gateway. A killed primary is noticed at once, so the timeout only has to outlast a busy machine,
    // and frequent heartbeats would only cost time.
    let memory = service.memory.unwrap_or(1024);
    let boots = words(&format!("--net tap=tap0,mac={MAC},ip={GUEST}/24 --memory {memory}"));
    let mut vm = Vm::new([0, 1].map(|host| Host::of(site, host)), boots)?;
    vm.boots.extend(words("--timeout 20000 --heartbeat 1000"));
    vm.boots.extend(words(&format!("--digest-interval {}", DIGEST_INTERVAL.as_millis())));
    vm.options.extend(["--root".into(), files.image.display().to_string()]);
    if let Some((disk, data)) = disk.zip(service.data.as_deref()) {
        vm.options.extend(["--disk", disk].map(str::to_owned));
        vm.boots.extend(["--volume", data].map(str::to_owned));
    }
    vm.boots.extend(["--", "/bin/sh", "-c", &server_script(service, start)].map(str::to_owned));
    Ok(vm)
}

pub fn ensure_running(console: &Console) -> anyhow::Result<()> {
    match &console.seen().ended {
        Some((reason, _)) => bail!("the guest has ended: {reason}"),
        None => Ok(()),
    }
}

pub fn wait_for_start(primary: &Process, console: &Console) -> anyhow::Result<()> {
    wait("the service is started", || {
        ensure_running(console)?;
        primary.failure().map_or(Ok(console.seen().text().contains(STARTED)), |why| Err(anyhow!(why)))
    })
}

/// Boots a new guest, without a backup, on the disk of one that has ended. Adds to `said` what all processes print.
fn restart(service: &Service, files: &Files, disk: &str, arbiter: String, said: &mut String) -> anyhow::Result<()> {
    let site = Site::new(2, 0)?;
    let vm = Vm { arbiter, ..vm(service, Start::Second, files, &site, Some(disk))? };
    let primary = vm.primary(&vm.hosts[0], &["--start-alone", "--replace"])?;
    let console = Console::attach(&[primary.control()?], Some(&site.host(0)));
    let mut session = Session::new(service, Start::Second, site.client());
    let found = wait_for_start(&primary, &console).and_then(|()| session.begin(files, || ensure_running(&console)));
    *said += &session.end();
    *said += &section("second guest", &console.seen().text());
    *said += &section("second primary", &primary.said().join("\n"));
    found.context("the second start")
}

/// Tries a service in a pair. The backup writes its copy of the log to `log`.
pub fn protected(service: &Service, files: &Files, log: &Path) -> anyhow::Result<Verdicts> {
    let (site, scratch) = (Site::new(2, 0)?, tempfile::tempdir()?);
    let [image, log] = [&files.image, log].map(|path| path.display().to_string());
    let disk = service.data.as_ref().map(|data| data::disk(files, data, scratch.path())).transpose()?;
    let mut vm = vm(service, Start::First, files, &site, disk.as_deref())?;
    vm.follows = ["--net", "tap=tap0", "--log", &log].map(str::to_owned).into();
    let arbiter = vm.arbiter.clone();
    let controls = vm.hosts.each_ref().map(|host| host.control.clone());
    let mut pair = vm.pair()?;
    pair.backup.control()?;
    let console = Console::attach(&controls, Some(&site.host(0)));
    let state = |side: usize| status(&controls[side], Some(&site.host(side))).map(|status| status.state.as_str());
    let runs = || ensure_running(&console);

    let mut session = Session::new(service, Start::First, site.client());
    let job = wait_for_start(&pair.primary, &console).and_then(|()| {
        // The replay must compare a digest, and a quick session would end before the first one is due.
        std::thread::sleep(DIGEST_INTERVAL);
        session.begin(files, runs)
    });
    let mut fail_over = || {
        ensure!(job.is_ok(), "not tried");
        session.forbid_connections()?;
        ensure!(state(0) == Some("protected"), "the guest has lost its standby");
        pair.primary.kill();
        wait("the standby has taken over", || {
            pair.backup.failure().map_or_else(|| Ok(state(1) == Some("unprotected")), |why| Err(anyhow!(why)))
        })?;
        session.finish(runs)
    };
    let failover = fail_over();
    let mut said = session.end();

    let mut replay = || {
        let grace = if disk.is_some() && failover.is_ok() { timeout().as_secs() / 2 } else { 0 }.to_string();
        // This fails if the guest has ended by itself. The backup ends in both cases.
        let _stop = Process::lockstep("stop", Some(&site.host(0)), ["stop", "--grace", &grace, &controls.join(",")])?;
        wait("the standby ends", || Ok(pair.backup.has_ended()))?;
        let has_diverged = pair.backup.ends()?.code() == Some(3);
        ensure!(!has_diverged, "the standby has diverged");
        let replay = Process::lockstep("replay", None, ["replay", "--json", "--root", &image, &log])?;
        wait("the replay ends", || Ok(replay.has_ended()))?;
        let output = replay.output()?;
        let [told, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        let result: serde_json::Value = serde_json::from_str(&told).unwrap_or_default();
        let is_whole = result["complete"] == true && result["from_entry"] == 0 && result["digests"].as_u64() > Some(0);
        ensure!(result["equivalent"] == true && is_whole, "the replay: {told}{errors}");
        Ok(())
    };
    let replay = replay();
    said += &section("guest", &console.seen().text());
    said += &section("primary", &pair.primary.said().join("\n"));
    said += &section("backup", &pair.backup.said().join("\n"));
    let restart = disk.map_or(Ok(()), |disk| {
        ensure!(failover.is_ok(), "not tried");
        wait("the console ends", || Ok(runs().is_err()))?;
        ensure!(console.seen().text().contains(STOPPED), "the service does not stop");
        restart(service, files, &disk, arbiter, &mut said)
    });
    Ok(Verdicts { job, failover, replay, restart, said })
}

/// Follows the same sessions with the service on this host's kernel, to tell a fault of the catalogue from one of ours.
pub fn native(service: &Service, files: &Files) -> anyhow::Result<Verdicts> {
    let (scratch, mut said) = (tempfile::tempdir()?, String::new());
    let directory = service.data.as_ref().map(|data| data::directory(files, data, scratch.path())).transpose()?;
    let volume = directory.as_deref().zip(service.data.as_deref().map(Path::new)).map(<[&Path; 2]>::from);
    let job = run_natively(service, Start::First, files, volume, &mut said);
    let restart = volume.map_or(Ok(()), |_| {
        ensure!(job.is_ok(), "not tried");
        run_natively(service, Start::Second, files, volume, &mut said).context("the second start")
    });
    Ok(Verdicts { job, failover: Ok(()), replay: Ok(()), restart, said })
}

fn run_natively(
    service: &Service,
    start: Start,
    files: &Files,
    volume: Option<[&Path; 2]>,
    said: &mut String,
) -> anyhow::Result<()> {
    let site = Site::new(1, 0)?;
    run(&format!("ip -n {} address flush dev bridge", site.host(0)))?;
    run(&format!("ip -n {} address add {GUEST}/24 dev bridge", site.host(0)))?;
    // A line of input takes the place of `lockstep stop`.
    let script = format!("exec 9<&0 </dev/null; (read -r _ <&9; kill $$) &\n{}", server_script(service, start));
    let mut server = Sandbox::start(&files.directory, volume, &site.host(0), &script)?;
    let mut session = Session::new(service, start, site.client());
    let job = server.follow(&[STARTED.into()], || Ok(())).context("the server");
    let job = job.and_then(|()| session.begin(files, || Ok(())));
    let mut job = job.and_then(|()| match start {
        Start::First => session.forbid_connections().and_then(|()| session.finish(|| Ok(()))),
        Start::Second => Ok(()),
    });
    *said += &session.end();
    if job.is_ok() && volume.is_some() {
        job = server.follow(&["> stop".into(), STOPPED.into()], || Ok(())).context("the server");
    }
    *said += &section("server", &server.said());
    job
}
