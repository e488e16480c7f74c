//! Runs one service in a pair, kills the primary in the middle of the client's session, and replays the log.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use lockstep::testbed::pair::{Host, Vm, words};
use lockstep::testbed::process::{Process, run};
use lockstep::testbed::site::{GUEST, MAC, Site};
use support::console::{Console, status};

use crate::catalogue::Service;
use crate::files::Files;
use crate::patience;
use crate::sandbox::Sandbox;

/// What the server's script prints at its end.
const STARTED: &str = "the service was started";

/// The results of a trial.
pub struct Verdicts {
    /// Whether the session worked until the kill.
    pub job: anyhow::Result<()>,
    /// Whether it went on after the kill, without a new connection.
    pub failover: anyhow::Result<()>,
    /// Whether the backup and a replay of its log, from the boot to the end, were the same execution as the guest's.
    pub replay: anyhow::Result<()>,
    /// What all processes have printed.
    pub said: String,
}

impl Verdicts {
    pub fn all(&self) -> [&anyhow::Result<()>; 3] {
        [&self.job, &self.failover, &self.replay]
    }

    /// The first failure.
    pub fn failure(&self) -> Option<String> {
        self.all().into_iter().find_map(|verdict| Some(format!("{:#}", verdict.as_ref().err()?)))
    }
}

/// The guest's first process. It reaps the daemons' processes, as `init` does.
fn server_script(service: &Service) -> String {
    format!("{}\nset -e\n{}\necho {STARTED}\nsleep infinity &\nwait", service.environment(), service.server)
}

/// Waits until `look` returns true. It is slower than `eventually`, because each look may cost the guest work.
fn wait(what: &str, mut look: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let begun = Instant::now();
    while !look()? {
        ensure!(begun.elapsed() < patience(), "waited in vain until {what}");
        std::thread::sleep((begun.elapsed() / 10).clamp(Duration::from_millis(5), Duration::from_millis(200)));
    }
    Ok(())
}

/// A client's session.
struct Session<'a> {
    service: &'a Service,
    site: &'a Site,
    client: Option<Sandbox>,
}

impl Session<'_> {
    /// Starts the client as soon as the service listens, and follows the first part.
    fn begin(&mut self, files: &Files, check: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        let (service, namespace) = (self.service, self.site.client());
        if let Some(port) = service.port {
            let address = SocketAddr::new(GUEST.parse()?, port);
            wait("the service listens", || {
                check()?;
                namespace.within(|| TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok())
            })?;
        }
        let script = format!(
            "{}\nuntil {{ {}; }} </dev/null >&2; do sleep 0.5; done\nexec stdbuf -oL sh -c '{}'",
            service.environment(),
            service.ready.as_deref().unwrap_or("true"),
            service.client.replace('\'', r"'\''"),
        );
        let client = self.client.insert(Sandbox::start(&files.directory, &namespace, &script)?);
        client.follow(&service.before, check).context("the client")
    }

    /// From now on, only the connections that are open can reach the service: the client's host refuses its own SYNs.
    fn forbid_connections(&self) -> anyhow::Result<()> {
        let Some(port) = self.service.port else { return Ok(()) };
        let namespace = self.site.client();
        let rule = format!("-p tcp --syn --dport {port} -j REJECT --reject-with tcp-reset");
        run(&format!("ip netns exec {namespace} iptables -w -A OUTPUT {rule}"))?;
        // Otherwise the client might use another port.
        let open = support::net::start(&namespace, &["ss", "-Htn", "state", "established", &format!("dport = {port}")]);
        ensure!(!open.succeeds()?.trim().is_empty(), "the client has no connection to port {port}");
        Ok(())
    }

    fn finish(&mut self, check: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.client.as_mut().expect("a session that has begun").follow(&self.service.after, check).context("the client")
    }

    /// Ends the client, and returns what it has printed.
    fn end(self) -> String {
        self.client.map_or(String::new(), |mut client| section("client", &client.said()))
    }
}

/// The last lines that someone has printed.
fn section(who: &str, text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    format!("---- the {who}:\n{}\n", lines[lines.len().saturating_sub(40)..].join("\n"))
}

/// Tries a service in a pair. The backup writes its copy of the log to `log`.
pub fn protected(service: &Service, files: &Files, log: &Path) -> anyhow::Result<Verdicts> {
    let site = Site::new(2, 0)?;
    let [image, log] = [&files.image, log].map(|path| path.display().to_string());
    // The guest has no gateway. A killed primary is noticed at once, so the timeout only has to outlast a busy machine,
    // and frequent heartbeats would only cost time.
    let memory = service.memory.unwrap_or(1024);
    let boots = words(&format!("--net tap=tap0,mac={MAC},ip={GUEST}/24 --memory {memory}"));
    let mut vm = Vm::new([0, 1].map(|host| Host::of(&site, host)), boots)?;
    vm.boots.extend(words("--timeout 20000 --heartbeat 1000"));
    // The replay must compare a digest, and a quick session ends before the default interval does.
    vm.boots.extend(words("--digest-interval 100"));
    vm.boots.extend(["--root", &image, "--", "/bin/sh", "-c", &server_script(service)].map(str::to_owned));
    vm.follows = ["--net", "tap=tap0", "--root", &image, "--log", &log].map(str::to_owned).into();
    let controls = vm.hosts.each_ref().map(|host| host.control.clone());
    let mut pair = vm.pair()?;
    pair.backup.control()?;
    let console = Console::attach(&controls, Some(&site.host(0)));
    let state = |side: usize| status(&controls[side], Some(&site.host(side))).map(|status| status.state.as_str());
    let runs = || match &console.seen().ended {
        Some((reason, _)) => bail!("the guest has ended: {reason}"),
        None => Ok(()),
    };

    let mut session = Session { service, site: &site, client: None };
    let job = wait("the service is started", || {
        runs()?;
        pair.primary.failure().map_or(Ok(console.seen().text().contains(STARTED)), |why| Err(anyhow!(why)))
    });
    let job = job.and_then(|()| session.begin(files, runs));
    let mut fail_over = || {
        ensure!(job.is_ok(), "not tried");
        session.forbid_connections()?;
        ensure!(state(0) == Some("protected"), "the guest has lost its backup");
        pair.primary.kill();
        wait("the backup has taken over", || {
            pair.backup.failure().map_or_else(|| Ok(state(1) == Some("unprotected")), |why| Err(anyhow!(why)))
        })?;
        session.finish(runs)
    };
    let failover = fail_over();
    let mut said = session.end();

    let mut replay = || {
        // This fails if the guest has ended by itself. The backup ends in both cases.
        let _stop = Process::lockstep("stop", Some(&site.host(0)), ["stop", "--grace", "0", &controls.join(",")])?;
        wait("the backup ends", || Ok(pair.backup.has_ended()))?;
        let has_diverged = pair.backup.ends()?.code() == Some(3);
        ensure!(!has_diverged, "the backup has diverged");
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
    Ok(Verdicts { job, failover, replay, said })
}

/// Follows the same session with the service on this host's kernel, to tell a fault of the catalogue from one of ours.
pub fn native(service: &Service, files: &Files) -> anyhow::Result<Verdicts> {
    let site = Site::new(1, 0)?;
    run(&format!("ip -n {} address flush dev bridge", site.host(0)))?;
    run(&format!("ip -n {} address add {GUEST}/24 dev bridge", site.host(0)))?;
    let mut server = Sandbox::start(&files.directory, &site.host(0), &server_script(service))?;
    let mut session = Session { service, site: &site, client: None };
    let job = server.follow(&[STARTED.into()], || Ok(())).context("the server");
    let job = job.and_then(|()| session.begin(files, || Ok(())));
    let job = job.and_then(|()| session.forbid_connections()).and_then(|()| session.finish(|| Ok(())));
    Ok(Verdicts { job, failover: Ok(()), replay: Ok(()), said: session.end() + &section("server", &server.said()) })
}
