//! Measures healing: the time from the loss of a host until the VM is protected by another one, without an operator.
//! There are three hosts with agents, three arbiters and one VM. The lost host is the one that runs the VM or the one
//! with the standby. It is either killed, which closes its connections, or stopped, which closes none, so that the
//! others must notice its silence.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::ensure;
use lockstep_cluster::records::Host;
use lockstep_cluster::state::{Condition, View};
use lockstep_hypervisor::console::client::{Client, Options, What};
use lockstep_hypervisor::console_port::wire::Start;
use lockstep_os::task;
use lockstep_testbed::TIMEOUT;
use lockstep_testbed::agents::Agents;
use lockstep_testbed::statistics::{largest, median};
use nix::sys::signal::Signal;
use tokio::task::JoinHandle;

use super::report::{Row, Target};
use super::{Bench, pause, soon};

/// The measurement's name.
pub const NAME: &str = "heal";

const VM: &str = "vm";

/// The hosts' names.
const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];

/// Memory of each host for guests, in MiB. One replica of the VM uses all of it.
const CAPACITY_MIB: u64 = 64;

/// The target for the longest time, in milliseconds.
const TARGET_MS: f64 = 3000.0;

/// Which host is lost.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lost {
    Runner,
    Protector,
}

/// The ways to lose a host.
const WAYS: [(Lost, Signal, &str); 4] = [
    (Lost::Runner, Signal::SIGKILL, "host that runs it killed"),
    (Lost::Runner, Signal::SIGSTOP, "host that runs it silent"),
    (Lost::Protector, Signal::SIGKILL, "host that protects it killed"),
    (Lost::Protector, Signal::SIGSTOP, "host that protects it silent"),
];

/// When each step was visible in the registry, in milliseconds since the loss, and the longest time without new output
/// for a client.
#[derive(Clone, Copy, Default)]
struct Healed {
    pause_ms: f64,
    alone_ms: f64,
    chosen_ms: f64,
    there_ms: f64,
    moving_ms: f64,
    protected_ms: f64,
}

/// Runs the measurement.
pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    bench.block_on(heal(bench))
}

async fn heal(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let rounds = bench.size(3, 20);
    bench.say("heal: starting three arbiters and three agents");
    let mut hosts = Agents::start(3, &NAMES, CAPACITY_MIB)?;
    hosts.does(&format!("protect {VM} --guest ticker --memory {CAPACITY_MIB} -- 1 hz=1000"))?;
    let mut found: Vec<Vec<Healed>> = WAYS.iter().map(|_| Vec::new()).collect();
    for round in 1..=rounds {
        for ((lost, signal, what), found) in WAYS.iter().zip(&mut found) {
            bench.say(format!("heal: {what}, {round} of {rounds}"));
            found.push(lose(&mut hosts, *lost, *signal).await?);
        }
    }
    let mut rows = Vec::new();
    for ((_, _, what), found) in WAYS.iter().zip(&found) {
        let all = |pick: fn(&Healed) -> f64| found.iter().map(pick).collect::<Vec<_>>();
        let of = |pick| median(&all(pick));
        let note = format!(
            "medians of what the registry says: runs alone {:.0} ms, a new standby is chosen {:.0}, is there {:.0}, the \
             state is on its way {:.0}",
            of(|healed| healed.alone_ms),
            of(|healed| healed.chosen_ms),
            of(|healed| healed.there_ms),
            of(|healed| healed.moving_ms),
        );
        let protected = all(|healed| healed.protected_ms);
        rows.push(Row::new(NAME, format!("{what}, to protection: median"), median(&protected), "ms").note(note));
        let pauses = all(|healed| healed.pause_ms);
        let note = format!(
            "{} times; the longest that a client saw nothing: median {:.0}, longest {:.0} ms",
            pauses.len(),
            median(&pauses),
            largest(&pauses)
        );
        let row = Row::new(NAME, "  the same: longest", largest(&protected), "ms");
        rows.push(row.target(Target::AtMost(TARGET_MS)).note(note));
    }
    Ok(rows)
}

/// Waits until `poll` returns a value for the records. Unlike [`Agents::sees`], it can be interrupted.
async fn recorded<T>(hosts: &Agents, what: &str, poll: impl Fn(&View) -> Option<T>) -> anyhow::Result<T> {
    let found = async {
        loop {
            if let Some(found) = hosts.view().as_deref().and_then(&poll) {
                return found;
            }
            pause(Duration::from_millis(1)).await;
        }
    };
    soon(what, found).await
}

/// Causes one loss. Waits until the VM is protected again and the lost host is available as the spare.
async fn lose(hosts: &mut Agents, lost: Lost, signal: Signal) -> anyhow::Result<Healed> {
    let ([runner, protector], consoles) = recorded(hosts, "a protected VM", |view| {
        let vm = view.vms.get(VM)?;
        Some((hosts.hosts_of(vm)?, vm.replicas.iter().map(|replica| replica.control.clone()).collect()))
    })
    .await?;
    let lost = if lost == Lost::Runner { runner } else { protector };
    let client = Watcher::attach(consoles).await?;
    // A random phase between two heartbeats.
    pause(Duration::from_micros(200_000 + getrandom::u64()? % 40_000)).await;
    let began = Instant::now();
    hosts.signal(lost, signal);
    let mut healed = soon("protection", milestones(hosts, lost, began)).await??;
    healed.pause_ms = client.longest_since(began)?;
    if signal == Signal::SIGKILL {
        hosts.agent(lost).restart()?;
    } else {
        hosts.signal(lost, Signal::SIGCONT);
    }
    // After its return, the lost host is the spare.
    let is_spare = |view: &View| {
        let host = view.hosts.get(lost).and_then(|host| host.record.as_ref());
        let placement = view.vms[VM].placement.as_ref();
        let left_out = |host: &Host| {
            placement.and_then(|is| is.is.out(lost)).is_some_and(|out| out.is_of(&host.process, host.beat))
        };
        let shows_itself = host.is_some_and(|host| hosts.is_listed(view, lost) && !left_out(host));
        let is_protected = hosts.hosts_of(&view.vms[VM]).is_some();
        (shows_itself && hosts.replicas(lost).is_empty() && is_protected).then_some(())
    };
    recorded(hosts, "the lost host as the spare", is_spare).await?;
    Ok(healed)
}

/// Waits until the VM is protected without `lost`, and records when each step was reached.
async fn milestones(hosts: &Agents, lost: &str, began: Instant) -> anyhow::Result<Healed> {
    let mut told = hosts.views();
    let mut seen = [None; 5];
    loop {
        let now = told.borrow_and_update().clone();
        let now_ms = began.elapsed().as_secs_f64() * 1e3;
        if let Ok(now) = now {
            let vm = &now.view.vms[VM];
            let runner = vm.runner().filter(|replica| replica.host != lost && replica.peer.as_deref() != Some(lost));
            let placed = vm.placement.as_ref().and_then(|placement| placement.is.standby.as_deref());
            let chosen = runner
                .and(placed)
                .filter(|backup| *backup != lost && runner.is_some_and(|replica| replica.host != **backup));
            let there = chosen.filter(|backup| vm.replicas.iter().any(|replica| replica.host == **backup));
            let so = [
                runner.is_some(),
                chosen.is_some(),
                there.is_some(),
                there.is_some() && vm.condition() == Condition::Joining,
                there.is_some() && vm.condition() == Condition::Protected,
            ];
            for (seen, _) in seen.iter_mut().zip(so).filter(|(_, so)| *so) {
                seen.get_or_insert(now_ms);
            }
            if let [alone, chosen, there, moving, Some(protected_ms)] = seen {
                // If a step was reached and passed between two updates, its time is that of the last step.
                let at = |moment: Option<f64>| moment.unwrap_or(protected_ms);
                return Ok(Healed {
                    pause_ms: 0.0,
                    alone_ms: at(alone),
                    chosen_ms: at(chosen),
                    there_ms: at(there),
                    moving_ms: at(moving),
                    protected_ms,
                });
            }
        }
        told.changed().await?;
    }
}

/// A console client that records when it receives new output.
struct Watcher {
    seen: Arc<Mutex<Vec<Instant>>>,
    task: JoinHandle<()>,
}

impl Watcher {
    async fn attach(addresses: Vec<String>) -> anyhow::Result<Self> {
        let mut options = Options::new(addresses);
        (options.start, options.first_attach, options.reattach) = (Start::Tail(0), Some(TIMEOUT), Some(TIMEOUT));
        let mut client = Client::connect(options).await?;
        let seen: Arc<Mutex<Vec<Instant>>> = Arc::default();
        let noted = seen.clone();
        let task = task::spawn(async move {
            while let Some(event) = client.next().await {
                if matches!(event.what, What::Output { .. }) {
                    noted.lock().unwrap_or_else(PoisonError::into_inner).push(event.at);
                }
            }
        });
        Ok(Watcher { seen, task })
    }

    /// The longest time without new output since `began`, in milliseconds.
    fn longest_since(&self, began: Instant) -> anyhow::Result<f64> {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let moments: Vec<Instant> = std::iter::once(began).chain(seen.into_iter().filter(|at| *at > began)).collect();
        ensure!(moments.len() > 1 && !self.task.is_finished(), "the client has seen nothing since the loss");
        let gaps: Vec<f64> = moments.windows(2).map(|pair| (pair[1] - pair[0]).as_secs_f64() * 1e3).collect();
        Ok(largest(&gaps))
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}
