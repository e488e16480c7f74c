//! Starts the servers that are compared, and puts them under load from the operator's computer.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context;
use lockstep_testbed::cluster::{Cluster, OPERATOR};
use lockstep_testbed::eventually;
use lockstep_testbed::load::redis::Connection;
use lockstep_testbed::load::{redis_benchmark, sqlite};
use lockstep_testbed::process::{Process, lockstep};
use lockstep_testbed::site::{Visit, guests_address};

use crate::postgres::{figures, programs};

/// Each of pgbench's branches has 100,000 accounts.
const BRANCHES: &str = "8";

/// Requests a second at which a server counts as idle.
const IDLE_RATE: u32 = 30;

/// Runs what follows as PostgreSQL's user.
pub const AS_POSTGRES: &str = "setpriv --reuid postgres --regid postgres --clear-groups";

/// A program that is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    Postgres,
    /// With `appendfsync always`.
    Redis,
    /// With its default settings.
    Sqlite,
}

impl Service {
    /// The script that serves at `port`, with its data in `directory`.
    pub fn script(self, directory: &str, port: u16) -> anyhow::Result<String> {
        Ok(match self {
            Service::Postgres => {
                let programs = programs()?.display().to_string();
                format!(
                    "mkdir {directory}; chown postgres {directory}; cd /
                     {AS_POSTGRES} {programs}/initdb -D {directory} -A trust >/dev/null
                     echo host all all all trust >>{directory}/pg_hba.conf
                     echo host replication all all trust >>{directory}/pg_hba.conf
                     exec {AS_POSTGRES} {programs}/postgres -D {directory} -k '' -h 0.0.0.0 -p {port}"
                )
            }
            Service::Redis => format!(
                "mkdir {directory}
                 exec redis-server --port {port} --dir {directory} --protected-mode no --save '' --appendonly yes \
                 --appendfsync always"
            ),
            Service::Sqlite => format!("exec {} {directory}.db {port}", sqlite::PROGRAM),
        })
    }

    /// The programs of this host that its script needs.
    pub fn programs(self) -> anyhow::Result<Vec<PathBuf>> {
        Ok(match self {
            Service::Postgres => vec![programs()?.join("initdb"), "/usr/bin/setpriv".into()],
            Service::Redis => vec!["/usr/bin/redis-server".into()],
            Service::Sqlite => Vec::new(),
        })
    }

    /// Makes its root image from this host's files, and returns the path.
    pub fn image(self, cluster: &Cluster) -> anyhow::Result<String> {
        if self != Service::Sqlite {
            return image_of(cluster, &format!("{self:?}"), &self.programs()?);
        }
        let (program, image) = sqlite::build(cluster.directory())?;
        // For the native server.
        cluster.start_on(0, ["cp", &program.display().to_string(), sqlite::PROGRAM])?.succeeds()?;
        Ok(image.display().to_string())
    }
}

/// Makes the root image `name` of a shell and these programs of this host, and returns its path.
pub(crate) fn image_of(cluster: &Cluster, name: &str, programs: &[PathBuf]) -> anyhow::Result<String> {
    let cache = cluster.directory().join(name);
    let mut command = lockstep(["run"]);
    for program in programs {
        command.arg("--add").arg(program);
    }
    command.args(["--", "/bin/sh", "-c", ":"]).env("XDG_CACHE_HOME", &cache);
    Process::start("guest that makes the image", command, None)?.succeeds()?;
    let files = cache.join("lockstep/images").read_dir()?.flatten().map(|entry| entry.path());
    let image = files.into_iter().find(|path| path.extension().is_some_and(|end| end == "img"));
    Ok(image.context("`lockstep run` has kept no image")?.display().to_string())
}

/// Protects a script as the VM `vm-PORT`, with that port, a volume at `/data`, and more `options`.
pub fn protect(cluster: &Cluster, image: &str, port: u16, options: &str, script: &str) -> anyhow::Result<()> {
    let protect = format!("protect vm-{port} -p {port}:{port} -v data-{port}:/data --root {image} {options} --");
    cluster.lockstep(0, protect.split_whitespace().chain(["/bin/sh", "-ec", script]))?.succeeds().map(drop)
}

/// A running server. Its processes end with its cluster.
pub struct Server {
    service: Service,
    /// Where the operator's computer reaches it.
    address: SocketAddr,
    processes: Vec<Process>,
}

impl Server {
    /// The server as processes of the first host. PostgreSQL has a synchronous standby on the second one.
    pub fn native(cluster: &Cluster, service: Service, port: u16) -> anyhow::Result<Self> {
        let directory = format!("/var/lib/native-{port}");
        let process = cluster.start_on(0, ["sh", "-ec", &service.script(&directory, port)?])?;
        let mut server = Self::at(cluster, service, (&guests_address(0), port), process)?;
        if service == Service::Postgres {
            let (programs, primary) = (programs()?.display().to_string(), guests_address(0));
            let follow = format!(
                "mkdir -m 700 {directory}; chown postgres {directory}; cd /
                 {AS_POSTGRES} {programs}/pg_basebackup -c fast -h {primary} -p {port} -R -D {directory}
                 exec {AS_POSTGRES} {programs}/postgres -D {directory} -k '' -p {port}"
            );
            server.processes.push(cluster.start_on(1, ["sh", "-ec", &follow])?);
            server.ask(cluster, "alter system set synchronous_standby_names = '*'")?;
            server.ask(cluster, "select pg_reload_conf()")?;
            let state = || server.ask(cluster, "select sync_state from pg_stat_replication").ok();
            eventually("the standby follows", || state().filter(|state| state.trim() == "sync"))?;
        }
        Ok(server)
    }

    /// The server in a guest of the first host, with a volume of that host.
    pub fn alone(cluster: &Cluster, service: Service, image: &str, port: u16) -> anyhow::Result<Self> {
        let options = format!("run -p {port}:{port} -v alone-{port}:/data --root {image} -- /bin/sh -ec");
        let process = cluster.lockstep(0, options.split(' ').chain([&*service.script("/data/own", port)?]))?;
        Self::at(cluster, service, (&guests_address(0), port), process)
    }

    /// The server as the README protects it, with more `options`. It is reached through `lockstep forward`.
    pub fn protected(
        cluster: &Cluster,
        service: Service,
        image: &str,
        port: u16,
        options: &str,
    ) -> anyhow::Result<Self> {
        protect(cluster, image, port, options, &service.script("/data/own", port)?)?;
        let forward = cluster.lockstep(OPERATOR, format!("forward vm-{port} {port}").split(' '))?;
        Self::at(cluster, service, ("127.0.0.1", port), forward)
    }

    /// The protected server, reached at the published port of its primary's host, which is returned too.
    pub(crate) fn at_primary(
        cluster: &Cluster,
        service: Service,
        image: &str,
        port: u16,
    ) -> anyhow::Result<(Self, usize)> {
        protect(cluster, image, port, "", &service.script("/data/own", port)?)?;
        let (host, _) = super::vm::primary(cluster, &format!("vm-{port}"))?;
        let server =
            Server { service, address: SocketAddr::new(guests_address(host).parse()?, port), processes: vec![] };
        eventually(&format!("{service:?} answers"), || server.answers(cluster).then_some(()))?;
        Ok((server, host))
    }

    fn at(cluster: &Cluster, service: Service, (ip, port): (&str, u16), process: Process) -> anyhow::Result<Self> {
        let server = Server { service, address: SocketAddr::new(ip.parse()?, port), processes: vec![process] };
        eventually(&format!("{service:?} answers"), || server.answers(cluster).then_some(()))
            .with_context(|| server.processes[0].printed())?;
        Ok(server)
    }

    /// Whether the server answers a request.
    pub fn answers(&self, cluster: &Cluster) -> bool {
        match self.service {
            Service::Postgres => self.ask(cluster, "select 1").is_ok(),
            Service::Redis => {
                let ask = || Connection::open(self.address)?.number("none");
                cluster.network(OPERATOR).within(ask).is_ok_and(|answer| answer.is_ok())
            }
            Service::Sqlite => {
                let ask = || sqlite::Session::open(self.address, 0);
                cluster.network(OPERATOR).within(ask).is_ok_and(|answer| answer.is_ok())
            }
        }
    }

    /// Runs a client of PostgreSQL, and returns its output.
    fn client(&self, cluster: &Cluster, program: &str, options: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(programs()?.join(program));
        command.args(["-h", &self.address.ip().to_string(), "-p", &self.address.port().to_string(), "-U", "postgres"]);
        command.args(options).arg("postgres");
        Process::start(program, command, Some(&cluster.network(OPERATOR)))?.succeeds()
    }

    /// Has PostgreSQL execute a statement, and returns the result.
    pub fn ask(&self, cluster: &Cluster, statement: &str) -> anyhow::Result<String> {
        self.client(cluster, "psql", &["--no-psqlrc", "--tuples-only", "--command", statement])
    }

    /// Fills PostgreSQL with pgbench's tables.
    pub fn fill(self, cluster: &Cluster) -> anyhow::Result<Self> {
        if self.service == Service::Postgres {
            self.client(cluster, "pgbench", &["-i", "-q", "-s", BRANCHES])?;
        }
        Ok(self)
    }

    fn pgbench(&self, cluster: &Cluster, load: Load, seconds: u64) -> anyhow::Result<String> {
        let kind = if load.writes { "--builtin=tpcb-like" } else { "--select-only" };
        let (clients, seconds) = (load.clients.to_string(), seconds.to_string());
        self.client(cluster, "pgbench", &["-n", kind, "-c", &clients, "-T", &seconds])
    }

    /// Runs a load for a second. pgbench's clients may need all of it to connect, and then it reports no rate.
    pub(crate) fn warm_up(&self, cluster: &Cluster, load: Load) -> anyhow::Result<()> {
        match self.service {
            Service::Postgres => self.pgbench(cluster, load, 1).map(drop),
            Service::Redis | Service::Sqlite => self.serve(cluster, load, 1).map(drop),
        }
    }

    /// The times of so many reads, ms, between which the server falls idle.
    pub(crate) fn idle_reads_ms(&self, cluster: &Cluster, count: usize) -> anyhow::Result<Vec<f64>> {
        if self.service == Service::Postgres {
            return self.idle_selects_ms(cluster, count);
        }
        let _visit = Visit::to(&cluster.network(OPERATOR))?;
        let mut connection = Connection::open(self.address)?;
        let read = |_| {
            std::thread::sleep(Duration::from_secs(1) / IDLE_RATE);
            let start = Instant::now();
            connection.number("none")?;
            Ok(start.elapsed().as_secs_f64() * 1e3)
        };
        (0..count).map(read).collect()
    }

    fn idle_selects_ms(&self, cluster: &Cluster, count: usize) -> anyhow::Result<Vec<f64>> {
        let logs = tempfile::tempdir()?;
        let prefix = format!("--log-prefix={}/log", logs.path().display());
        let options = ["-n", "--select-only", "-R", &IDLE_RATE.to_string(), "-t", &count.to_string(), "--log", &prefix];
        self.client(cluster, "pgbench", &options)?;
        let log = logs.path().read_dir()?.next().context("pgbench has written no log")??;
        // A transaction's time includes by how much the client has started it late.
        let time = |line: &str| match Vec::from_iter(line.split(' ').map(str::parse::<f64>))[..] {
            [_, _, Ok(total_us), _, _, _, Ok(late_us)] => Ok((total_us - late_us) / 1e3),
            _ => anyhow::bail!("pgbench has logged an unknown line: {line}"),
        };
        std::fs::read_to_string(log.path())?.lines().map(time).collect()
    }

    /// Runs a load for about so many seconds. Returns the number of its transactions, and their rate per second.
    pub fn serve(&self, cluster: &Cluster, load: Load, seconds: u64) -> anyhow::Result<(f64, f64)> {
        match self.service {
            Service::Postgres => figures(&self.pgbench(cluster, load, seconds)?),
            Service::Redis => {
                let _visit = Visit::to(&cluster.network(OPERATOR))?;
                let (test, requests) = (if load.writes { "set" } else { "get" }, 2000 * seconds as usize);
                let rates = redis_benchmark::measure(self.address, test, load.clients, 1, requests)?;
                Ok((requests as f64, rates[0].1))
            }
            Service::Sqlite => {
                let _visit = Visit::to(&cluster.network(OPERATOR))?;
                Ok(sqlite::measure(self.address, load.clients, load.commits, Duration::from_secs(seconds))?)
            }
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The children of a server keep its output open, and the end of its `Process` would wait for that.
        for process in &self.processes {
            let _ = nix::sys::signal::killpg(process.pid(), nix::sys::signal::Signal::SIGKILL);
        }
    }
}

/// What the clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Load {
    pub writes: bool,
    pub clients: usize,
    /// The commits of each request. Only SQLite takes more than one.
    pub commits: u16,
}

impl Load {
    /// The load for which the targets are set.
    pub(crate) const WRITES: Load = Load { writes: true, clients: 8, commits: 1 };
    pub const READS: Load = Load { writes: false, clients: 8, commits: 1 };
}

impl std::fmt::Display for Load {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (kind, plural) = (if self.writes { "writes" } else { "reads" }, if self.clients == 1 { "" } else { "s" });
        match self.commits {
            1 => write!(f, "{kind}, {} client{plural}", self.clients),
            commits => write!(f, "batches of {commits} commits"),
        }
    }
}
