//! `lockstep demo --net`: shows that clients on a network keep their connections, their requests and every acknowledged
//! write when the host of their server is killed.

use std::fmt;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use lockstep_hypervisor::units;
use lockstep_testbed::load::counting::{Account, Counting};
use lockstep_testbed::load::redis_benchmark::RedisBenchmark;
use lockstep_testbed::pair::{Pair, Vm, hear};
use lockstep_testbed::process::{Process, program};
use lockstep_testbed::site::{GUEST, SERVER, Site, Visit};
use lockstep_testbed::statistics::{largest, median};
use lockstep_testbed::{POLL_INTERVAL, TIMEOUT};
use nix::sys::signal::Signal;

use super::tell;

/// Options of the network demo.
#[derive(Clone, Debug, clap::Args)]
pub struct NetArgs {
    /// Run a server in the guest, with clients on a network
    #[arg(long)]
    pub net: bool,
    /// Number of clients that count in the guest
    #[arg(
        long,
        value_name = "N",
        requires = "net",
        default_value_t = 8,
        value_parser = clap::value_parser!(u16).range(1..=50)
    )]
    clients: u16,
    /// Seconds of load before the kill, and after it
    #[arg(
        long,
        value_name = "S",
        requires = "net",
        default_value_t = 3,
        value_parser = units::within(units::seconds, 1..=3600, "s")
    )]
    seconds: u64,
    /// No load and no kill: keep the pair running until Ctrl-C, and show how to use it and how to kill its host
    #[arg(long, requires = "net")]
    keep: bool,
    /// The guest for --keep: kv (a small Redis server), echo or stream
    #[arg(long, value_name = "NAME", requires = "keep", default_value = "kv")]
    guest: String,
}

/// Runs the demo.
pub async fn show(args: &NetArgs) -> anyhow::Result<ExitCode> {
    let site = Site::new(2, 0)?;
    tell("two hosts and a client's, in network namespaces; the logging channel on a network of its own")?;
    let _visit = Visit::to(&site.client())?;
    let pair = Vm::on(&site, &format!("--guest {}", args.guest))?.pair()?;
    pair.unless_one_fails(boot(&pair)).await?;
    if args.keep { keep(&site, &pair).await } else { pair.unless_one_fails(fail_over(args, &pair)).await }
}

/// Waits until the server listens, and is protected.
async fn boot(pair: &Pair) -> anyhow::Result<()> {
    for (role, replica) in [("primary on A", &pair.primary), ("standby on B", &pair.backup)] {
        tell(&format!("{role}: process {}, console {}", replica.pid(), replica.control()?))?;
    }
    let mut console = pair.console().await?;
    let said = hear(&mut console, "listening on port").await?;
    tell(&format!("the guest at {GUEST}: {said}"))?;
    drop(console);
    pair.primary.protected().await
}

/// Kills the primary under load, and shows what the clients saw.
async fn fail_over(args: &NetArgs, pair: &Pair) -> anyhow::Result<ExitCode> {
    tell(&state("A", &pair.primary).await?)?;
    tell(&state("B", &pair.backup).await?)?;
    let findings = load(args, pair).await.with_context(|| pair.said())?;
    crate::cli::print(&format!("\n{findings}\n\n"))?;
    match findings.broken() {
        None => {
            tell(&state("B", &pair.backup).await?)?;
            tell(
                "every connection stayed open, every request was answered, no acknowledged write was lost or applied \
                 twice",
            )?;
            Ok(ExitCode::SUCCESS)
        }
        Some(promise) => bail!("FAILED: {promise} ({})", pair.said()),
    }
}

async fn state(host: &str, replica: &Process) -> anyhow::Result<String> {
    let status = replica.status().await.with_context(|| format!("host {host} does not report its status"))?;
    Ok(format!("{host}: {}, {}, generation {}", status.role, status.state, status.generation))
}

/// Keeps the pair running for the user.
async fn keep(site: &Site, pair: &Pair) -> anyhow::Result<ExitCode> {
    let client = format!("ip netns exec {}", site.client());
    let (a, b) = (pair.primary.control()?, pair.backup.control()?);
    tell("the client's host is yours:")?;
    let program = program();
    let program = program.display();
    crate::cli::print(&format!(
        "  {client} ping {GUEST}
  {client} redis-cli -h {GUEST}
  {client} redis-benchmark -h {GUEST} -t set,get -q
  {client} {program} status {a},{b}
  {client} {program} console {a},{b}
  kill -9 {}                    (host A, where the guest lives now)\n",
        pair.primary.pid(),
    ))?;
    tell("Ctrl-C ends it")?;
    let mut deaths = [false; 2];
    while deaths != [true; 2] {
        tokio::time::sleep(POLL_INTERVAL * 5).await;
        for (dead, (name, replica)) in deaths.iter_mut().zip([("A", &pair.primary), ("B", &pair.backup)]) {
            if !*dead && replica.has_ended() {
                *dead = true;
                tell(&format!("{name} is dead"))?;
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn load(args: &NetArgs, pair: &Pair) -> anyhow::Result<Findings> {
    let benchmark = RedisBenchmark::endless(SERVER)?;
    let also = if benchmark.is_some() { ", and redis-benchmark" } else { "" };
    tell(&format!("{} clients count{also}", args.clients))?;
    let mut counting = Counting::begin(SERVER, usize::from(args.clients));
    // A slow machine takes a while to connect them all.
    let _ = tokio::time::timeout(TIMEOUT, counting.wait_for(u64::from(args.clients))).await;
    let began = Instant::now();
    tokio::time::sleep(Duration::from_secs(args.seconds)).await;
    tell(&format!("kill -9 {} (the primary, host A)", pair.primary.pid()))?;
    let killed = Instant::now();
    pair.primary.signal(Signal::SIGKILL);
    pair.backup.taken_over().await?;
    let live = Instant::now();
    tell(&format!("B has taken over, {:.1} ms after the kill", (live - killed).as_secs_f64() * 1e3))?;
    // If all clients have given up, their accounts show it.
    let _ = tokio::time::timeout(TIMEOUT, counting.wait_for(u64::from(args.clients))).await;
    tokio::time::sleep(Duration::from_secs(args.seconds)).await;
    let ended = Instant::now();
    let accounts = counting.end();
    let benchmark = benchmark.map(RedisBenchmark::end);
    Ok(Findings { began, killed, live, ended, accounts, benchmark })
}

/// The results of the demo.
struct Findings {
    began: Instant,
    killed: Instant,
    /// When the standby was first seen to have taken over.
    live: Instant,
    ended: Instant,
    accounts: Vec<Account>,
    /// The result of `redis-benchmark`: its number of requests, or its error. `None`: it is not installed.
    benchmark: Option<anyhow::Result<u64>>,
}

impl Findings {
    /// When every client had received an answer from the survivor.
    fn resumed(&self) -> Instant {
        let first = self.accounts.iter().map(|account| account.first_after(self.live).unwrap_or(self.ended));
        first.max().unwrap_or(self.ended)
    }

    fn total(&self, of: impl Fn(&Account) -> u64) -> u64 {
        self.accounts.iter().map(of).sum()
    }

    /// The first guarantee that was violated.
    fn broken(&self) -> Option<String> {
        if let Some(trouble) = self.accounts.iter().find_map(|account| account.trouble.as_ref()) {
            return Some(format!("a client lost its server: {trouble}"));
        }
        if let Some(Err(error)) = &self.benchmark {
            return Some(format!("{error:#}"));
        }
        if self.accounts.iter().any(|account| account.first_after(self.live).is_none()) {
            return Some("a client was not answered any more".into());
        }
        match (self.total(|account| account.lost), self.total(|account| account.doubled)) {
            (0, 0) => None,
            (lost, doubled) => Some(format!("{lost} increments lost, {doubled} applied twice")),
        }
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let resumed = self.resumed();
        let windows = [(self.began, self.killed), (self.killed, resumed), (resumed, self.ended)];
        let mut row = |what: &str, cells: [String; 3]| {
            let [before, during, after] = cells;
            writeln!(f, "{what:<44}{before:>11}{during:>11}{after:>11}")
        };
        row("", ["before", "during", "after"].map(String::from))?;
        let seconds = windows.map(|(from, to)| to.saturating_duration_since(from).as_secs_f64());
        row("time, s", seconds.map(|seconds| format!("{seconds:.3}")))?;
        let answered = windows.map(|(from, to)| self.total(|account| account.answers_between(from, to) as u64));
        row("requests answered", answered.map(|count| count.to_string()))?;
        let per_second = [0, 1, 2].map(|window| answered[window] as f64 / seconds[window].max(1e-9));
        row("requests/s", per_second.map(|rate| format!("{rate:.0}")))?;
        let pauses = windows.map(|(from, to)| {
            let longest = self.accounts.iter().filter_map(|account| account.longest_pause(from, to));
            longest.map(|pause| pause.as_secs_f64() * 1e3).collect::<Vec<_>>()
        });
        row("longest pause of a client: median, ms", [0, 1, 2].map(|at| format!("{:.1}", median(&pauses[at]))))?;
        row("longest pause of a client: worst, ms", [0, 1, 2].map(|at| format!("{:.1}", largest(&pauses[at]))))?;
        writeln!(f, "(during: from the kill until every client has had an answer from B)\n")?;
        let mut line = |what: &str, value: String| writeln!(f, "{what:<44}{value:>11}");
        let troubles = self.accounts.iter().filter(|account| account.trouble.is_some()).count();
        line("connections reset, closed or in error", troubles.to_string())?;
        line("acknowledged increments lost", self.total(|account| account.lost).to_string())?;
        line("increments applied twice", self.total(|account| account.doubled).to_string())?;
        match &self.benchmark {
            Some(Ok(requests)) => write!(f, "{:<44}{requests:>11}", "requests of redis-benchmark, without an error"),
            Some(Err(error)) => write!(f, "redis-benchmark: {error:#}"),
            None => write!(f, "redis-benchmark: not installed"),
        }
    }
}
