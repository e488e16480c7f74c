//! The daemon of a host or witness. It keeps the roster's file up to date, runs the arbiter and the agent that the
//! roster asks for, and serves the [port](super::port).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::pin::pin;
use std::process::Stdio;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use futures_util::future::{OptionFuture, join};
use lockstep_arbiter::uri::OWN_CLUSTER;
use lockstep_cluster::local_system::background_io::Background;
use lockstep_cluster::local_system::report::Service;
use lockstep_cluster::local_system::supervisor::{Launch, Lifetime, Supervised, installed_program};
use lockstep_cluster::local_system::{process, shutdown};
use lockstep_cluster::state::watcher::Following;
use lockstep_hypervisor::output::messages;
use lockstep_hypervisor::output::wait::{self, Wait};
use lockstep_os::priority::limit_realtime_share;
use lockstep_os::task;
use lockstep_transport::roster::{self, Kind, Member, Roster, SeatState};
use lockstep_transport::timer::Pulse;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::clone_probe::CloneProbe;
use super::local::{self, AGENT_OPTIONS, DATA, INSTANCE, MEMBER_PORT, Membership, PEER_PORT, VM_PORTS};
use super::mirror::Mirror;
use super::notifier::{self, Notifier};
use super::port::{self, Claim, News};
use super::record::Arbiters;
use super::reporter::Reporter;
use super::{adoption, clones, copies, seats};
use crate::process_table::processes_of;
use crate::shutdown::{Shutdown, end_all, end_node};

/// How long the agent's processes are awaited after their signal.
const END_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two polls at the processes, and at a group of arbiters that is changing.
const PAUSE: Duration = Duration::from_millis(200);
/// Time between two polls at a cluster in which nothing changes.
const IDLE_PAUSE: Duration = Duration::from_secs(2);
/// The longest pause of the upkeep, which has work only after a change of the roster. That ends the pause.
const SETTLED_PAUSE: Duration = Duration::from_secs(10);
/// The shortest time between two starts of a process.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// A roster's arbiters share their processors and disks with VMs, and may be far apart. With the default times, a busy
/// moment would cost them their leader.
const ARBITER_TIMES: &str = "--heartbeat 200 --election-timeout 750";
/// This file in [`DATA`] says that the host's storage node has got its first volumes.
const HAS_COPIES: &str = "has-copies";

/// Why the daemon has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// By a signal.
    Stopped,
    /// By a signal, because the host shuts down.
    ShutDown,
    /// The host was removed from the cluster.
    Removed,
    /// `lockstep cluster recover` needs the host's files.
    SteppedAside,
    /// Another machine is this member. The daemon has done nothing since it has found that, until a signal came.
    Duplicate,
}

/// Runs the daemon. `announce` runs beside it, once the host knows that it is still a member.
pub async fn run(me: &Membership, announce: impl AsyncFnOnce(Arbiters)) -> anyhow::Result<End> {
    let mut stopped = pin!(lockstep_hypervisor::process::signalled());
    messages::write_in_background();
    let address = me.roster.members[&me.name].address.context("an operator's computer has no processes to start")?;
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let listener = TcpListener::bind((any, MEMBER_PORT)).await;
    let listener = listener.with_context(|| format!("cannot listen on TCP port {MEMBER_PORT}"))?;
    let for_newcomers = Arc::new(OnceLock::new());
    limit_realtime_share().context("cannot start a thread")?;
    let reporter = Reporter::start(&me.id, Path::new(DATA)).context("cannot start a thread")?;
    clones::set_mark(false);
    let probe =
        CloneProbe::open().inspect_err(|error| note!("warning: cannot look for clones on the link: {error:#}")).ok();
    let mirror = Mirror::load();
    let server = task::spawn(port::serve(listener, for_newcomers.clone(), reporter.clone(), mirror.clone()));
    let arbiter = Process::new(Service::Arbiter, &reporter);
    let mut processes = Processes { arbiter, agent: Process::new(Service::Agent, &reporter) };
    let (mut notifier, notifications) = (Notifier::new(), watch::Sender::new(notifier::cached_settings()));
    let work = async {
        if let Err(end) = catch_up(&me.id, probe.as_ref()).await {
            return anyhow::Ok(end);
        }
        adoption::adopt_newer(&me.id).await?;
        let arbiters = Arbiters::open()?;
        let _ = for_newcomers.set(arbiters.clone());
        let announced = async {
            announce(arbiters.clone()).await;
            std::future::pending().await
        };
        tokio::select! {
            () = processes.keep(&me.id, me.roster.clone()) => {}
            () = tend(&arbiters, &me.id) => {}
            () = hear_of_removal(&me.id) => {}
            () = notifier::follow(&arbiters.sessions, &notifications) => {}
            never = mirror.keep(&arbiters.sessions, &me.id) => match never {},
            () = announced => {}
        }
        Ok(End::Removed)
    };
    let end = tokio::select! {
        end = work => end,
        Some(()) = OptionFuture::from(probe.as_ref().map(CloneProbe::listen)) => Ok(End::Duplicate),
        _ = &mut stopped => Ok(End::Stopped),
        () = recovery() => Ok(End::SteppedAside),
        never = notifier.keep(notifications.subscribe()) => match never {},
    };
    notifier.stop().await;
    let end = if matches!(end, Ok(End::Stopped)) && shutdown::has_begun().await { Ok(End::ShutDown) } else { end };
    // Hosts that shut down at the same time need a witness's arbiter. An agent waits for them itself.
    if let (Ok(End::ShutDown), false, Some(arbiters)) = (&end, processes.agent.supervised.runs(), for_newcomers.get()) {
        let following = Following::start(arbiters.sessions.clone());
        Shutdown::begin(me.name.clone(), following.views()).await.await_others().await;
    }
    // The agent needs the arbiters to take its record away.
    processes.agent.supervised.stop().await;
    processes.arbiter.supervised.stop().await;
    if matches!(end, Ok(End::ShutDown)) {
        end_node(&Path::new(DATA).join("agent")).await;
    }
    if matches!(end, Ok(End::Duplicate)) {
        // It must not pass for the member, nor slip in while the other machine restarts.
        server.abort();
        clones::set_mark(true);
        note!("{} waits for {}", me.name, clones::AWAITED);
        stopped.await;
        clones::set_mark(false);
    }
    if matches!(end, Ok(End::Removed)) {
        end_agents_processes().await;
        let _ = local::keep_former_keys().inspect_err(|error| note!("cannot keep a copy of the old keys: {error}"));
        local::forget_cluster()?;
    }
    end
}

/// Ends the storage node, the published ports and the replicas, which can reach nobody any more.
/// Their successors need their ports.
async fn end_agents_processes() {
    let all = processes_of(&Path::new(DATA).join("agent")).unwrap_or_default();
    end_all(all.into_iter().map(process::Process::of).collect(), END_TIMEOUT).await;
}

/// Waits until `lockstep cluster recover` needs the host's files.
async fn recovery() {
    let mut pulse = Pulse::default();
    while !local::is_being_recovered() {
        pulse.tick(PAUSE).await;
    }
}

/// Learns the changes that this host has missed, before any of its processes trusts the roster. A majority of the
/// arbiters' machines must have answered, since one of them took part in each change. Fails if the host must not
/// take part.
async fn catch_up(id: &str, probe: Option<&CloneProbe>) -> Result<(), End> {
    let (wait, waits_for) = watch::channel(None);
    task::spawn(wait::print_waits(waits_for));
    loop {
        let roster = roster::current().unwrap_or_default();
        let (answers, _) = join(port::ask_all(&roster, id), OptionFuture::from(probe.map(CloneProbe::ask))).await;
        let is_voter = |member: &Member| member.seat.is_some_and(|seat| seat.state == SeatState::Voting);
        let voters = roster.machines().filter(|(_, member, _)| is_voter(member));
        let (heard, silent): (Vec<_>, Vec<_>) =
            voters.map(|(name, ..)| name).partition(|name| answers.contains_key(*name));
        wait.send_replace(Some(match port::news(&roster, &answers) {
            _ if roster.with_id(id).is_none() => return Err(End::Removed),
            News::Removed => return Err(End::Removed),
            News::Roster(newer) => {
                roster::adopt(newer);
                continue;
            }
            News::None if let Some(what) = local::awaited_address(&roster, id) => what,
            News::None if heard.len() > silent.len() || silent.is_empty() => {
                return check_own_place(&roster, answers.keys(), id).await;
            }
            News::None => format!(
                "a majority of the arbiters' hosts: no answer from {} at TCP port {MEMBER_PORT}. If their addresses \
                 have changed: lockstep cluster readdress. If they are lost for good: lockstep cluster recover",
                silent.into_iter().cloned().collect::<Vec<_>>().join(", ")
            ),
            News::Dispute(names) => format!("{} to agree on who was removed: shut that host down", names.join(", ")),
        }));
        sleep(PAUSE).await;
    }
}

/// Fails if one of these machines reaches another daemon at this one's address.
async fn check_own_place(roster: &Roster, names: impl Iterator<Item = &String>, id: &str) -> Result<(), End> {
    let address = roster.with_id(id).and_then(|(_, me)| me.address).ok_or(End::Removed)?;
    let claim = Claim { id: id.into(), address, has_address: true, instance: Some(*INSTANCE) };
    let others = Vec::from_iter(names.filter_map(|name| roster.members[name].address).filter(|it| *it != address));
    if clones::is_held(&claim, &others, id).await { Err(End::Duplicate) } else { Ok(()) }
}

/// Ends when an arbiter's host says that this one was removed. One that was recovered says so while the old arbiters
/// may still have a majority, and never hear of it.
async fn hear_of_removal(id: &str) {
    let mut pulse = Pulse::default();
    loop {
        pulse.tick(IDLE_PAUSE).await;
        let roster = roster::known().unwrap_or_default();
        let mut asked = Roster::clone(&roster);
        asked.members.retain(|_, member| member.seat.is_some() && member.id != id);
        if port::hints_at_removal(&asked, id).await
            && port::news(&roster, &port::ask_all(&asked, id).await) == News::Removed
        {
            return;
        }
    }
}

/// Does this host's share of the cluster's upkeep. Ends when the other hosts say that it was removed.
async fn tend(arbiters: &Arbiters, id: &str) {
    let (mut changes, mut removals) = (roster::changes(), 0);
    let (mut has_copies, mut mark) = (Path::new(DATA).join(HAS_COPIES).exists(), Background::default());
    let (mut is_marked, mut record, mut quiet) = (has_copies, None, quiet_pauses());
    loop {
        let roster = changes.borrow_and_update().clone().unwrap_or_default();
        let step = async {
            arbiters.read_if_changed(&mut record).await?;
            let newcomer = storage_address(&roster, id).filter(|_| !has_copies);
            if let Some(address) = newcomer {
                has_copies = take_copies(arbiters, address).await?;
            }
            if has_copies && !is_marked {
                is_marked = matches!(mark.run(|| std::fs::write(Path::new(DATA).join(HAS_COPIES), "")), Some(Ok(())));
            }
            if removals != roster.removed.len() {
                copies::unlist_removed(arbiters).await?;
                removals = roster.removed.len();
            }
            let is_changing = |member: &Member| member.seat.is_some_and(|seat| seat.state != SeatState::Voting);
            let has_stepped = seats::tend(arbiters, &roster, id).await?;
            anyhow::Ok(has_stepped || newcomer.is_some() || roster.members.values().any(is_changing))
        };
        let pause = match step.await {
            Ok(true) => PAUSE,
            Ok(false) => quiet.next().unwrap_or(SETTLED_PAUSE),
            Err(error) => {
                tracing::info!("the cluster cannot be tended now: {error:#}");
                match port::news(&roster, &port::ask_all(&roster, id).await) {
                    News::Removed => return,
                    News::Roster(newer) => roster::adopt(newer),
                    News::None | News::Dispute(_) => {}
                }
                IDLE_PAUSE
            }
        };
        if timeout(pause, changes.changed()).await.is_ok() {
            quiet = quiet_pauses();
        }
    }
}

/// The first pauses of the upkeep after a change of the roster. A new machine gets a seat only when its daemon answers,
/// and that starts a moment after the roster has the machine.
fn quiet_pauses() -> impl Iterator<Item = Duration> {
    std::iter::successors(Some(PAUSE), |pause| Some(*pause * 3 / 2)).take_while(|pause| *pause < SETTLED_PAUSE)
}

/// The address of this host, if its storage node is to have volumes.
fn storage_address(roster: &Roster, id: &str) -> Option<IpAddr> {
    roster.with_id(id).map(|(_, me)| me).filter(|me| me.kind == Kind::Host && !me.is_leaving)?.address
}

/// Gives the storage node of a new host, at `address`, its first volumes. Returns whether that is done.
async fn take_copies(arbiters: &Arbiters, address: IpAddr) -> anyhow::Result<bool> {
    let known = arbiters.catalogue().await?;
    let Some(node) = copies::node_at(&known.newest().catalogue, address) else { return Ok(false) };
    let add = known.change(move |new| {
        copies::add_node(&mut new.catalogue, node);
        Ok(())
    });
    add.await?;
    Ok(true)
}

/// The daemon's children.
struct Processes {
    arbiter: Process,
    agent: Process,
}

impl Processes {
    /// Keeps them, and the roster's file, in line with the roster. Ends when the host is not in it. `before`: the
    /// roster with which the host's processes were started.
    async fn keep(&mut self, id: &str, mut before: Arc<Roster>) {
        let (mut changes, mut stored, mut wait) = (roster::changes(), 0, Wait::default());
        let (mut storing, mut pulse) = (Background::default(), Pulse::default());
        loop {
            let roster = roster::current().unwrap_or_default();
            let newest = roster.clone();
            if stored != roster.version
                && let Some(result) = storing.run(move || roster::store(&newest).map(|()| newest.version))
            {
                stored = *result.as_ref().unwrap_or(&stored);
                wait.set(result.err().map(|error| format!("{} to be written: {error}", roster::path().display())));
            }
            let Some((name, me)) = roster.with_id(id) else { return };
            let Some(address) = me.address else { return };
            let has_moved = |now: &Member| before.with_id(&now.id).is_some_and(|(_, then)| then.address != now.address);
            if has_moved(me) {
                self.agent.supervised.stop().await;
                end_agents_processes().await;
            }
            if roster.members.values().any(has_moved) {
                self.arbiter.supervised.stop().await;
            }
            before = roster.clone();
            // The others count on an arbiter until it has left their group, whatever the roster says.
            let seat = me.seat.map(|seat| seat.number.to_string());
            if self.arbiter.supervised.runs() && self.arbiter.purpose != seat && !votes(&roster, address).await {
                self.arbiter.supervised.stop().await;
            }
            self.arbiter.keep(seat, || arbiter_arguments(&roster, me, address));
            let purpose = (me.kind == Kind::Host).then(|| me.is_leaving.to_string());
            if self.agent.purpose.is_some() && self.agent.purpose != purpose {
                self.agent.supervised.stop().await;
            }
            self.agent.keep(purpose, || agent_arguments(name, me, address));
            tokio::select! {
                () = pulse.tick(PAUSE) => {}
                _ = changes.changed() => {}
                notice = wait.notice() => note!("{notice}"),
            }
        }
    }
}

/// Whether this host's arbiter may be a voter of a group that works.
async fn votes(roster: &Roster, address: IpAddr) -> bool {
    let Some(who) = seats::who(address).await else { return true };
    let Some(own) = who.group.filter(|group| group.voters.contains(&who.me)) else { return false };
    // An arbiter need not hear of its own removal, so the leader has the last word.
    for (.., other) in roster.machines().filter(|(_, member, _)| member.seat.is_some()) {
        let leaders = seats::who(other).await.and_then(|other| other.group.filter(|it| it.leader == Some(other.me)));
        if leaders.is_some_and(|group| group.term >= own.term && !group.voters.contains(&who.me)) {
            return false;
        }
    }
    true
}

fn words(text: &str) -> Vec<String> {
    text.split(' ').map(str::to_owned).collect()
}

fn arbiter_arguments(roster: &Roster, me: &Member, address: IpAddr) -> Vec<String> {
    let peers = roster.machines().filter_map(|(_, member, address)| {
        Some(format!("{}={}", member.seat?.number, SocketAddr::new(address, PEER_PORT)))
    });
    let (number, peers) = (me.seat.map_or(0, |seat| seat.number), peers.collect::<Vec<_>>().join(","));
    let client = SocketAddr::new(address, roster::ARBITER_PORT);
    let data = local::arbiter_directory(number);
    let mut arguments = words(&format!("arbiter --id {number} --peers {peers} --client {client} --data {data}"));
    arguments.extend(words(ARBITER_TIMES));
    // It has a real-time priority, and must not take all processors.
    arguments.push("--threads=1".into());
    arguments.extend(me.seat.filter(|seat| seat.state == SeatState::Joining).map(|_| "--join".into()));
    arguments
}

fn agent_arguments(name: &str, me: &Member, address: IpAddr) -> Vec<String> {
    let mut arguments =
        words(&format!("agent --arbiter {OWN_CLUSTER} --address {address} --data {DATA}/agent --store {DATA}/store"));
    arguments.push(format!("--host={name}"));
    arguments.extend(Path::new(AGENT_OPTIONS).exists().then(|| format!("--config={AGENT_OPTIONS}")));
    arguments.extend((!local::has_own_vm_ports()).then(|| format!("--ports={}-{}", VM_PORTS.0, VM_PORTS.1)));
    arguments.extend(me.is_leaving.then(|| "--capacity=0".into()));
    arguments
}

/// The arbiter or the agent.
struct Process {
    service: Service,
    reporter: Arc<Reporter>,
    supervised: Supervised,
    /// What it was started for.
    purpose: Option<String>,
}

impl Process {
    fn new(service: Service, reporter: &Arc<Reporter>) -> Self {
        Process { service, reporter: reporter.clone(), supervised: Supervised::new(RESTART_PAUSE, None), purpose: None }
    }

    /// Starts it, if there is a purpose for it and it does not run.
    fn keep(&mut self, purpose: Option<String>, arguments: impl FnOnce() -> Vec<String>) {
        if purpose.is_none() || self.supervised.runs() {
            return;
        }
        self.purpose = purpose;
        let prepare = |command: &mut Command| {
            command.env_remove("LOCKSTEP_ARBITER").env(local::MEMBER_VARIABLE, "1").stdin(Stdio::null());
            if let Ok(relay) = self.reporter.relay(self.service) {
                command.stderr(relay);
            }
            Ok(())
        };
        let (lifetime, is_realtime) = (Lifetime::EndsWithParent, self.service == Service::Arbiter);
        let start = || Launch { arguments: &arguments(), lifetime, is_realtime, prepare: &prepare }.start(|| {});
        if let Err(error) = self.supervised.keep(start) {
            note!("cannot start {}: {error}", installed_program().display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_upkeep_soon_finds_a_daemon_that_starts_late_and_then_rests() {
        let polls = Vec::from_iter(quiet_pauses().scan(Duration::ZERO, |time, pause| {
            *time += pause;
            Some(*time)
        }));
        for start in (100..10_000).step_by(100).map(Duration::from_millis) {
            let found = polls.iter().find(|time| **time >= start).expect("a later look");
            assert!(*found <= 2 * start + PAUSE, "a daemon that starts after {start:?} is found after {found:?}");
        }
        assert!(polls.len() <= 10, "{polls:?}");
    }
}
