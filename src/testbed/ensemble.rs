//! Runs an ensemble of arbiters on loopback: `lockstep arbiter`, or Debian's ZooKeeper.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use anyhow::{Context, bail, ensure};
use lockstep_health::versions;
use lockstep_os::task::Runtime;
use nix::sys::socket::sockopt::ReuseAddr;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, getsockname, setsockopt, socket};
use tempfile::TempDir;

use super::eventually;
use super::process::{Process, program};

/// A TCP port on loopback, reserved while this value exists. The port is bound but not listened on, so a server with
/// `SO_REUSEADDR` can use it. All servers here set that option.
pub struct Port {
    /// The port number.
    pub number: u16,
    _bound: OwnedFd,
}

impl Port {
    /// Reserves a free port.
    pub fn reserve() -> anyhow::Result<Port> {
        let bound = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?;
        setsockopt(&bound, ReuseAddr, &true)?;
        bind(bound.as_raw_fd(), &SockaddrIn::from(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0)))?;
        let number = getsockname::<SockaddrIn>(bound.as_raw_fd())?.port();
        Ok(Port { number, _bound: bound })
    }

    /// The port's address for clients.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.number)
    }
}

/// The kind of servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Debian's `zookeeper` package (Java).
    Debian,
    /// `lockstep arbiter`.
    Lockstep,
}

/// The tick of Debian's servers, milliseconds. The shortest session lasts two ticks. A follower gives up a silent
/// leader after four.
pub(crate) const TICK_MS: u64 = 500;

/// How long Debian's servers wait for a newly elected leader. Sometimes they elect a leader that no longer answers and
/// wait for it in vain, perhaps twice.
const INIT_MS: u64 = 5000;

/// Settings of the servers.
#[derive(Clone, Debug)]
pub struct Settings {
    /// ZooKeeper's tick, ms: the interval at which it looks for expired sessions.
    pub tick_ms: u64,
    /// The shortest and the longest session timeout, ms.
    pub session_ms: [u64; 2],
    /// The interval at which empty container nodes are removed, ms.
    pub container_ms: u64,
    /// Whether nodes with a time to live are allowed. ZooKeeper's default is no.
    pub ttl: bool,
    /// Whether writes are flushed to disk before they are acknowledged. Tests without power failures do not need that.
    pub sync: bool,
    /// The number of ticks after which a silent follower is dropped.
    pub sync_limit: u64,
    /// Longer timeouts between members, for tests that run an ensemble and many clients on few processors and do not
    /// test timeouts.
    pub patient: bool,
    /// Whether Debian's servers run as fast as they can. Otherwise they use little memory and start fast.
    pub fast: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            tick_ms: TICK_MS,
            session_ms: [2 * TICK_MS, 20 * TICK_MS],
            container_ms: 60_000,
            ttl: true,
            sync: true,
            sync_limit: 4,
            patient: false,
            fast: false,
        }
    }
}

/// A running ensemble. It ends when this is dropped.
pub struct Arbiters {
    /// The kind of its servers.
    pub kind: Kind,
    members: Vec<Process>,
    clients: Vec<Port>,
    /// The ports for connections between the servers.
    between: Vec<[Port; 2]>,
    directory: TempDir,
}

/// Debian's jar files. The log binding has to be first.
const JARS: [&str; 3] = ["slf4j-log4j12.jar", "log4j-1.2.jar", "zookeeper.jar"];

const LOG: &str = "log4j.rootLogger=WARN, OUT
log4j.appender.OUT=org.apache.log4j.ConsoleAppender
log4j.appender.OUT.target=System.err
log4j.appender.OUT.layout=org.apache.log4j.PatternLayout
log4j.appender.OUT.layout.ConversionPattern=%d{ISO8601} %-5p %c{1}: %m%n
";

impl Arbiters {
    /// Starts an ensemble of `count` servers and waits until all accept requests.
    pub fn start(kind: Kind, count: usize) -> anyhow::Result<Self> {
        Self::start_with(kind, count, Settings::default(), |_| None)
    }

    /// Like `start`, with other settings. `detour` may return a port for the port of a server: then the first server
    /// connects to that one instead. It works with Debian's servers only.
    pub fn start_with(
        kind: Kind,
        count: usize,
        settings: Settings,
        detour: impl FnMut(u16) -> Option<u16>,
    ) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let clients = (0..count).map(|_| Port::reserve()).collect::<anyhow::Result<Vec<_>>>()?;
        let between = (0..count).map(|_| Ok([Port::reserve()?, Port::reserve()?]));
        let between = between.collect::<anyhow::Result<Vec<_>>>()?;
        let commands = match kind {
            Kind::Debian => debian(directory.path(), &clients, &between, detour, &settings)?,
            Kind::Lockstep => lockstep(directory.path(), &clients, &between, &settings),
        };
        let start = |(command, id)| Process::start(&format!("arbiter {id}"), command, None);
        let members = commands.into_iter().zip(1..).map(start).collect::<anyhow::Result<_>>()?;
        let mut ensemble = Arbiters { kind, members, clients, between, directory };
        ensemble.serves()?;
        Ok(ensemble)
    }

    /// Waits until all servers that were not killed accept requests.
    pub fn serves(&mut self) -> anyhow::Result<()> {
        for index in 0..self.members.len() {
            if !self.members[index].is_over() {
                let served = eventually("an arbiter serves", || match self.members[index].ended() {
                    Some(status) => Some(Err(status)),
                    None => self.mode(index).map(Ok),
                });
                if let Err(status) = served? {
                    // Its last line may still be in the pipe.
                    self.members[index].ends()?;
                    bail!("an arbiter has ended: {status}: {}", self.members[index].said().join(" / "));
                }
            }
        }
        Ok(())
    }

    /// The `HOST:PORT,HOST:PORT,…` of its servers.
    pub fn addresses(&self) -> String {
        self.clients.iter().map(Port::address).collect::<Vec<_>>().join(",")
    }

    /// The `HOST:PORT` of a server for clients.
    pub fn address(&self, index: usize) -> String {
        self.clients[index].address()
    }

    /// The `HOST:PORT` of a server for other servers.
    pub fn peer(&self, index: usize) -> String {
        self.between[index][0].address()
    }

    /// The `--arbiter` URI for registers below `path`.
    pub fn uri(&self, path: &str) -> String {
        format!("zk://{}{path}", self.addresses())
    }

    /// The `--arbiter` URI, with server `first` first, so that clients ask it first.
    pub fn uri_beginning_with(&self, first: usize, path: &str) -> String {
        let mut addresses: Vec<String> = self.clients.iter().map(Port::address).collect();
        addresses.rotate_left(first);
        format!("zk://{}{path}", addresses.join(","))
    }

    /// The number of servers.
    pub fn count(&self) -> usize {
        self.members.len()
    }

    /// The process of a server.
    pub fn member(&mut self, index: usize) -> &mut Process {
        &mut self.members[index]
    }

    /// The server's current mode: `leader`, `follower` or `standalone`. `None`: it does not accept requests.
    pub fn mode(&self, index: usize) -> Option<String> {
        let said = four_letters(&self.address(index), "srvr")?;
        said.lines().find_map(|line| line.strip_prefix("Mode: ")).map(str::to_owned)
    }

    /// The index of the leader, when all other running servers follow. A server that was stopped may briefly report
    /// that it still leads.
    pub fn leader(&self) -> anyhow::Result<usize> {
        eventually("one leads and the others follow", || {
            let running = (0..self.count()).filter(|&index| !self.members[index].is_over());
            let modes: Vec<(usize, String)> =
                running.map(|index| Some((index, self.mode(index)?))).collect::<Option<_>>()?;
            let (leaders, others): (Vec<_>, Vec<_>) =
                modes.into_iter().partition(|(_, mode)| mode == "leader" || mode == "standalone");
            let follow = others.iter().all(|(_, mode)| mode == "follower");
            match leaders[..] {
                [(leader, _)] if follow => Some(leader),
                _ => None,
            }
        })
    }

    /// The index of a follower.
    pub fn follower(&self) -> anyhow::Result<usize> {
        let leader = self.leader()?;
        let follows = |&index: &usize| index != leader && !self.members[index].is_over();
        (0..self.count()).find(follows).context("nobody follows")
    }

    /// The directory with the servers' data.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }
}

/// A server's answer to a four-letter command.
pub fn four_letters(address: &str, word: &str) -> Option<String> {
    let asking = || Runtime::single_threaded().ok()?.block_on(versions::four_letters(address, word));
    // The caller's own thread may run tasks already.
    thread::scope(|scope| scope.spawn(asking).join().ok()?)
}

/// The commands of Debian's servers. `detour`: see [`Arbiters::start_with`].
fn debian(
    directory: &Path,
    clients: &[Port],
    between: &[[Port; 2]],
    mut detour: impl FnMut(u16) -> Option<u16>,
    settings: &Settings,
) -> anyhow::Result<Vec<Command>> {
    let jars = JARS.map(|jar| PathBuf::from(format!("/usr/share/java/{jar}")));
    for jar in &jars {
        ensure!(jar.exists(), "{} is missing: install Debian's `zookeeper`", jar.display());
    }
    let log = directory.join("log4j.properties");
    std::fs::write(&log, LOG)?;
    let mut servers = |seen_by: usize| -> String {
        let server = |(index, [quorum, election]): (usize, &[Port; 2])| {
            let detour = if seen_by == 0 && index != 0 { detour(quorum.number) } else { None };
            let quorum = detour.unwrap_or(quorum.number);
            format!("server.{index}=127.0.0.1:{quorum}:{}\n", election.number)
        };
        between.iter().enumerate().map(server).collect()
    };
    let mut commands = Vec::new();
    for (index, client) in clients.iter().enumerate() {
        let data = directory.join(format!("data{index}"));
        std::fs::create_dir(&data)?;
        std::fs::write(data.join("myid"), index.to_string())?;
        let mut configuration = format!(
            "tickTime={}\ninitLimit={}\nsyncLimit={}\ndataDir={}\nclientPort={}\nclientPortAddress=127.0.0.1\n\
             minSessionTimeout={}\nmaxSessionTimeout={}\nadmin.enableServer=false\n4lw.commands.whitelist=*\n\
             maxClientCnxns=0\nextendedTypesEnabled={}\nforceSync={}\n",
            settings.tick_ms,
            (INIT_MS / settings.tick_ms).max(if settings.patient { 80 } else { 5 }),
            if settings.patient { 80 } else { settings.sync_limit },
            data.display(),
            client.number,
            settings.session_ms[0],
            settings.session_ms[1],
            settings.ttl,
            if settings.sync { "yes" } else { "no" },
        );
        if between.len() > 1 {
            configuration += &servers(index);
        }
        let file = directory.join(format!("server{index}.cfg"));
        std::fs::write(&file, configuration)?;
        let mut command = Command::new("java");
        match settings.fast {
            true => command.arg("-Xmx1g"),
            false => command.args(["-Xmx64m", "-Xss512k", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]),
        };
        command.arg(format!("-Dlog4j.configuration=file:{}", log.display()));
        command.arg(format!("-Dznode.container.checkIntervalMs={}", settings.container_ms));
        command.arg("-cp").arg(std::env::join_paths(&jars)?);
        command.arg("org.apache.zookeeper.server.quorum.QuorumPeerMain").arg(&file);
        commands.push(command);
    }
    Ok(commands)
}

/// The commands of lockstep's arbiters. They learn the members' addresses from the group, so a proxy between them
/// cannot be configured at the start.
fn lockstep(directory: &Path, clients: &[Port], between: &[[Port; 2]], settings: &Settings) -> Vec<Command> {
    let peers: Vec<String> =
        between.iter().zip(1..).map(|([peer, _], id)| format!("{id}={}", peer.address())).collect();
    let member = |(index, client): (usize, &Port)| {
        let mut command = Command::new(program());
        command.envs(lockstep_transport::environment());
        command.args(["arbiter", "--id", &(index + 1).to_string(), "--peers", &peers.join(",")]);
        command.args(["--client", &client.address()]).arg("--data").arg(directory.join(format!("data{index}")));
        let [least, most] = settings.session_ms;
        command.args(["--min-session-timeout", &least.to_string(), "--max-session-timeout", &most.to_string()]);
        command.args(["--container-check", &settings.container_ms.to_string()]);
        if settings.patient {
            command.args(["--heartbeat", "100", "--election-timeout", "1000"]);
        }
        command
    };
    clients.iter().enumerate().map(member).collect()
}
