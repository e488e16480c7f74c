//! `lockstep demo`: shows a failover on one machine. A pair runs a guest that counts, and its primary is killed. With
//! `--net`, the guest is a server with clients on a network (see [`super::demo_net`]).

pub mod net;

use std::collections::VecDeque;
use std::io::Write;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use lockstep_hypervisor::console::client::What;
use lockstep_hypervisor::{output, process, units};
use lockstep_testbed::pair::{Pair, Vm};
use nix::sys::signal::Signal;

use self::net::NetArgs;

/// Watch a guest survive the loss of its host.
///
/// Starts a primary and a standby as two processes on this machine, attaches to the guest's console, and starts to count
/// in the guest's shell. Halfway, it kills the primary with SIGKILL, and the count continues on the standby without a
/// gap. This needs no root and no set-up.
///
/// With --net, two hosts and a client are simulated by network namespaces, which are removed at the end (needs root and
/// the `ip` command). The guest is a server with the Redis protocol. Clients increment counters in it, each over one
/// connection (and redis-benchmark, if it is installed). Its host is killed with SIGKILL while they work. A table shows
/// the requests before, during and after the failover, and how long the clients waited. The exit status is 1 if a
/// connection broke or an acknowledged write was lost. With --keep, you can try the server yourself instead.
#[derive(Clone, Debug, clap::Args)]
pub struct DemoArgs {
    /// The number up to which the guest counts
    #[arg(
        long,
        value_name = "N",
        default_value_t = 60,
        conflicts_with = "net",
        value_parser = clap::value_parser!(u32).range(10..=10_000)
    )]
    count: u32,
    /// Time between two numbers, in milliseconds
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 50,
        conflicts_with = "net",
        value_parser = units::within(units::milliseconds, 1..=10_000, "ms")
    )]
    pace: u64,
    #[command(flatten)]
    network: NetArgs,
}

/// Prints a message of the demo, between the guest's output.
pub(super) fn tell(text: &str) -> std::io::Result<()> {
    let (bold, plain) = if output::has_colours(&std::io::stdout()) { ("\x1b[1m", "\x1b[0m") } else { ("", "") };
    output::print(&format!("{bold}── {text}{plain}\n"))
}

/// Runs `lockstep demo`.
pub fn run(args: DemoArgs) -> anyhow::Result<ExitCode> {
    lockstep_hypervisor::process::runtime()?.block_on(async {
        let show = async { if args.network.net { net::show(&args.network).await } else { show(&args).await } };
        tokio::select! {
            result = show => result,
            signal = process::signalled() => Ok(process::status(signal)),
        }
    })
}

/// The console's output, split into lines.
#[derive(Default)]
struct Screen {
    line: Vec<u8>,
    lines: VecDeque<String>,
}

impl Screen {
    fn take(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        let mut out = output::stdout();
        out.write_all(bytes)?;
        out.flush()?;
        for &byte in bytes {
            match byte {
                b'\n' => self.lines.push_back(String::from_utf8_lossy(&std::mem::take(&mut self.line)).into_owned()),
                b'\r' => {}
                byte => self.line.push(byte),
            }
        }
        Ok(())
    }
}

async fn show(args: &DemoArgs) -> anyhow::Result<ExitCode> {
    let pair = Vm::loopback("--guest shell")?.pair()?;
    pair.unless_one_fails(count(args, &pair)).await
}

/// Lets the guest count, and kills its primary halfway.
async fn count(args: &DemoArgs, pair: &Pair) -> anyhow::Result<ExitCode> {
    for (role, replica) in [("primary", &pair.primary), ("standby", &pair.backup)] {
        tell(&format!("{role} started: process {}, console {}", replica.pid(), replica.control()?))?;
    }
    let mut client = pair.console().await?;
    client.send(format!("count {} {}\n", args.count, args.pace).as_bytes()).await?;
    let mut screen = Screen::default();
    let mut expected = 1;
    let mut killed: Option<Instant> = None;
    let mut pause: Option<Duration> = None;
    let mut moved: Option<(String, u64)> = None;
    while expected <= args.count {
        let event = client.next().await.context("the console ended")?;
        match event.what {
            What::Output { bytes, .. } => {
                if let Some(at) = killed.filter(|_| moved.is_some() && pause.is_none()) {
                    pause = Some(event.at.saturating_duration_since(at));
                }
                screen.take(&bytes)?;
            }
            What::Attached { host, generation, away: Some(_), .. } => {
                let after = killed.map_or(0.0, |at| event.at.saturating_duration_since(at).as_secs_f64() * 1000.0);
                tell(&format!(
                    "{host} has taken over, generation {generation}: console attached {after:.1} ms after the kill"
                ))?;
                moved = Some((host, generation));
            }
            What::Gap { from, to } => bail!("output from byte {from} to {to} is lost"),
            What::Ended(ended) => bail!("the guest ended: {}", ended.reason),
            What::Failed(error) => return Err(error.into()),
            What::Attached { .. } | What::Lost { .. } | What::Waiting { .. } | What::Unusable { .. } => {}
        }
        while let Some(line) = screen.lines.pop_front() {
            if let Ok(number) = line.trim().parse::<u32>() {
                if number != expected {
                    bail!("the count went on at {number}, not at {expected}");
                }
                expected += 1;
            }
        }
        if killed.is_none() && expected > args.count / 2 {
            tell(&format!("kill -9 {} (the primary)", pair.primary.pid()))?;
            killed = Some(Instant::now());
            pair.primary.signal(Signal::SIGKILL);
        }
    }
    let (host, generation) = moved.context("the guest did not move")?;
    client.send(b"uptime\n").await?;
    let deadline = tokio::time::Instant::now() + Duration::from_secs(5);
    while !screen.lines.iter().any(|line| line.starts_with("up ")) {
        match tokio::time::timeout_at(deadline, client.next()).await.context("the guest does not answer")? {
            Some(event) => {
                if let What::Output { bytes, .. } = event.what {
                    screen.take(&bytes)?;
                }
            }
            None => bail!("the console ended"),
        }
    }
    output::print("\n")?;
    tell(&format!(
        "1 to {}: every number once, in order; the same guest, now on {host}, generation {generation}",
        args.count
    ))?;
    if let Some(pause) = pause {
        tell(&format!(
            "from the kill to the next output of the guest: {:.1} ms (the guest prints every {} ms)",
            pause.as_secs_f64() * 1000.0,
            args.pace
        ))?;
    }
    Ok(ExitCode::SUCCESS)
}
