//! Runs real pairs on this machine: each replica is a process of `lockstep`, on loopback or on the hosts of a
//! [`Site`].

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use lockstep_hypervisor::console::client::{Client, Options, What};
use lockstep_hypervisor::control::request::Watch;
use lockstep_hypervisor::status::{Role, Status};
use lockstep_replication::phase::Phase;
use tempfile::TempDir;

use super::process::Process;
use super::proxy::Proxy;
use super::site::{Namespace, Site, channel_address, guests_address, net_option};
use super::{POLL_INTERVAL, TIMEOUT};

/// After this time, a status includes all earlier events.
pub const SETTLE: Duration = Duration::from_millis(200);

/// The longest time for an answer to one question. A stopped host does not answer.
const ANSWER: Duration = Duration::from_secs(5);

/// A host for replicas.
#[derive(Clone, Debug)]
pub struct Host {
    /// The host's name.
    pub name: String,
    /// The host's network namespace, if it is not that of this process.
    pub namespace: Option<Namespace>,
    /// `HOST:PORT` for consoles. Port 0 stands for any free one.
    pub control: String,
    /// `HOST:PORT` for the logging channel.
    pub channel: String,
}

impl Host {
    /// A host in this process's own network.
    pub fn loopback(name: &str) -> Self {
        Host { name: name.into(), namespace: None, control: "127.0.0.1:0".into(), channel: "127.0.0.1:0".into() }
    }

    /// A host of a site. Its replicas always use the same ports.
    pub fn of(site: &Site, host: usize) -> Self {
        Host {
            name: super::site::NAMES[host].into(),
            namespace: Some(site.host(host)),
            control: format!("{}:7701", guests_address(host)),
            channel: format!("{}:7700", channel_address(host)),
        }
    }

    /// A long cable from this host's logging channel to `target`: data needs `delay` in each direction.
    pub fn cable(&self, target: SocketAddr, delay: Duration) -> anyhow::Result<Proxy> {
        let address = self.channel.parse::<SocketAddr>()?.ip();
        let make = || Proxy::new(address, target, delay);
        Ok(match &self.namespace {
            Some(namespace) => namespace.within(make)?,
            None => make(),
        }?)
    }
}

/// Splits options at spaces.
pub fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// A VM called `vm`, and what its replicas need.
pub struct Vm {
    /// The hosts of its first primary and its first standby.
    pub hosts: [Host; 2],
    /// Options of every replica.
    pub options: Vec<String>,
    /// More options of a replica that boots the guest. The guest's own arguments come last.
    pub boots: Vec<String>,
    /// More options of a standby.
    pub follows: Vec<String>,
    /// The arbiter's URI. By default it is the directory `arbiter` in `directory`.
    pub arbiter: String,
    /// How long data needs from one host to the other, if their [cable](Host::cable) is long.
    pub delay: Option<Duration>,
    /// A temporary directory for the VM's files.
    pub directory: TempDir,
}

impl Vm {
    /// A VM on two hosts. `guest` has the options of `lockstep primary` for the guest.
    pub fn new(hosts: [Host; 2], guest: Vec<String>) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
        let arbiter = directory.path().join("arbiter");
        std::fs::create_dir(&arbiter)?;
        let arbiter = arbiter.display().to_string();
        let (options, follows, delay) = Default::default();
        Ok(Vm { hosts, options, boots: guest, follows, arbiter, delay, directory })
    }

    /// A VM on loopback. `guest` is split at spaces, such as `--guest kv` or `--memory 256 -- redis-server --port 70`.
    pub fn loopback(guest: &str) -> anyhow::Result<Self> {
        Self::new(["alpha", "beta"].map(Host::loopback), words(guest))
    }

    /// A VM with a network card on the first two hosts of a site.
    pub fn on(site: &Site, guest: &str) -> anyhow::Result<Self> {
        let mut vm = Self::new([0, 1].map(|host| Host::of(site, host)), words(guest))?;
        vm.boots.splice(0..0, ["--net".into(), net_option()]);
        vm.follows = words("--net tap=tap0");
        Ok(vm)
    }

    fn start(&self, role: &str, host: &Host, more: &[&str], last: &[String]) -> anyhow::Result<Process> {
        let place = ["--host", &host.name, "--control", &host.control, "--channel", &host.channel];
        let first = [&[role, "--name", "vm", "--arbiter", &self.arbiter][..], &place, more].concat();
        let rest = self.options.iter().chain(last).map(String::as_str);
        Process::lockstep(role, host.namespace.as_ref(), first.into_iter().chain(rest))
    }

    /// Starts a replica that boots the guest, with more options.
    pub fn primary(&self, host: &Host, more: &[&str]) -> anyhow::Result<Process> {
        self.start("primary", host, more, &self.boots)
    }

    /// Starts a standby of the replica whose logging channel is at `primary`, with more options.
    pub fn backup(&self, host: &Host, primary: &str, more: &[&str]) -> anyhow::Result<Process> {
        self.start("backup", host, &[&["--primary", primary][..], more].concat(), &self.follows)
    }

    /// Starts a pair. The guest boots as soon as both replicas are connected.
    pub fn pair(self) -> anyhow::Result<Pair> {
        Alone { primary: self.primary(&self.hosts[0], &[])?, vm: self }.join()
    }

    /// Starts a primary that does not wait for a standby.
    pub fn alone(self) -> anyhow::Result<Alone> {
        Ok(Alone { primary: self.primary(&self.hosts[0], &["--start-alone"])?, vm: self })
    }
}

/// A primary without a standby.
pub struct Alone {
    /// The process that runs the guest.
    pub primary: Process,
    vm: Vm,
}

impl Alone {
    /// Starts a standby for it. If the guest runs already, its state is transferred after that.
    pub fn join(self) -> anyhow::Result<Pair> {
        let Alone { primary, vm } = self;
        let channel = primary.channel()?;
        let cable = vm.delay.map(|delay| vm.hosts[1].cable(channel.parse()?, delay)).transpose()?;
        let channel = cable.as_ref().map_or(channel, |cable| cable.address().to_string());
        let backup = vm.backup(&vm.hosts[1], &channel, &[])?;
        Ok(Pair { primary, backup, _cable: cable, _vm: vm })
    }

    /// Opens a console.
    pub async fn console(&self) -> anyhow::Result<Client> {
        console([&self.primary]).await
    }
}

/// Both replicas.
pub struct Pair {
    /// The process that runs the guest.
    pub primary: Process,
    /// The process that replays it.
    pub backup: Process,
    _cable: Option<Proxy>,
    _vm: Vm,
}

impl Pair {
    /// Opens a console that knows both replicas.
    pub async fn console(&self) -> anyhow::Result<Client> {
        console([&self.primary, &self.backup]).await
    }

    /// Does `work`. If a replica [fails](Process::failure) meanwhile, its error is the result: `work` would only find
    /// that nobody answers.
    pub async fn unless_one_fails<T>(&self, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        let mut failure = std::pin::pin!(async {
            loop {
                if let Some(why) = self.primary.failure().or_else(|| self.backup.failure()) {
                    return anyhow!(why);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        let error = tokio::select! {
            failure = &mut failure => return Err(failure),
            done = work => match done {
                Ok(done) => return Ok(done),
                Err(error) => error,
            },
        };
        // A replica closes its connections before it ends.
        Err(tokio::time::timeout(SETTLE, failure).await.unwrap_or(error))
    }

    /// What both processes have written to standard error, for error messages.
    pub fn said(&self) -> String {
        let said = [("primary", &self.primary), ("backup", &self.backup)];
        said.map(|(role, replica)| format!("the {role} said: {}", replica.said().join(" / "))).join("; ")
    }
}

/// What replicas report about themselves.
impl Process {
    /// The replica's console port.
    pub fn control(&self) -> anyhow::Result<String> {
        self.address("console")
    }

    /// The address of its logging channel.
    pub fn channel(&self) -> anyhow::Result<String> {
        self.address("logging channel")
    }

    /// A connection for repeated status requests.
    pub async fn watch(&self) -> anyhow::Result<Watch> {
        Ok(Watch::connect(&self.control()?, ANSWER).await?)
    }

    /// The replica's status.
    pub async fn status(&self) -> anyhow::Result<Status> {
        Ok(self.watch().await?.status().await?)
    }

    /// Waits until `wanted` returns a value for its status. Fails if the process ends.
    pub async fn reports<T>(&self, what: &str, mut wanted: impl FnMut(&Status) -> Option<T>) -> anyhow::Result<T> {
        let (begun, mut watch, mut last) = (Instant::now(), None, None);
        while begun.elapsed() < TIMEOUT {
            ensure!(!self.has_ended(), "a replica has ended before it reported {what}: {}", self.said().join(" / "));
            if watch.is_none() {
                watch = self.watch().await.ok();
            }
            let status = match &mut watch {
                Some(open) => open.status().await.ok(),
                None => None,
            };
            match status {
                Some(status) => match wanted(&status) {
                    Some(found) => return Ok(found),
                    None => last = Some(status),
                },
                // The connection is not used again.
                None => watch = None,
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        bail!("a replica never reports {what}; its last status: {last:?}")
    }

    /// Waits until a standby protects the guest of this replica.
    pub async fn protected(&self) -> anyhow::Result<()> {
        self.reports("protection", |status| (status.state == Phase::Protected).then_some(())).await
    }

    /// Waits until this standby has taken over and is live.
    pub async fn taken_over(&self) -> anyhow::Result<()> {
        self.reports("that it has taken over", |status| (status.role == Role::Unprotected).then_some(())).await
    }
}

/// Fails if the machine with this status is not protected (any more), because its figures would not be those of a pair.
pub fn ensure_protected(status: &Status) -> anyhow::Result<()> {
    ensure!(status.role == Role::Primary, "the primary is not protected: {} ({})", status.role, status.state);
    Ok(())
}

/// Opens a console that knows these replicas.
pub async fn console(replicas: impl IntoIterator<Item = &Process>) -> anyhow::Result<Client> {
    let addresses = replicas.into_iter().map(Process::control).collect::<anyhow::Result<Vec<_>>>()?;
    let mut options = Options::new(addresses);
    options.first_attach = Some(TIMEOUT);
    options.reattach = Some(TIMEOUT);
    Ok(Client::connect(options).await?)
}

/// Waits until the guest has written `words` on its console. Returns the line that contains them.
pub async fn hear(console: &mut Client, words: &str) -> anyhow::Result<String> {
    let mut said = String::new();
    let hear = async {
        loop {
            let Some(event) = console.next().await else { bail!("the console has ended: {said}") };
            match event.what {
                What::Output { bytes, .. } => said += &String::from_utf8_lossy(&bytes),
                What::Ended(ended) => bail!("the guest ended: {}: {said}", ended.reason),
                What::Failed(error) => return Err(error.into()),
                What::Attached { .. }
                | What::Lost { .. }
                | What::Waiting { .. }
                | What::Unusable { .. }
                | What::Gap { .. } => {}
            }
            if let Some(at) = said.find(words) {
                let line = said[..at].rfind('\n').map_or(0, |end| end + 1);
                if let Some(end) = said[at..].find('\n') {
                    return Ok(said[line..at + end].trim().to_owned());
                }
            }
        }
    };
    match tokio::time::timeout(TIMEOUT, hear).await {
        Ok(heard) => heard,
        Err(_) => bail!("the guest does not say `{words}`"),
    }
}
