//! Starts a host's daemon, by systemd or in the foreground, and waits until the host takes part in the cluster.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::local_system::shutdown::has_systemd;
use lockstep_cluster::local_system::supervisor::installed_program;
use lockstep_cluster::state::reader::read_current_over;
use lockstep_hypervisor::output::{print, wait};
use lockstep_hypervisor::process::runtime;
use lockstep_operations::volumes::state_of;
use lockstep_os::task;
use lockstep_transport::roster::{self, Kind};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::daemon::{self, End};
use super::local::{self, DATA, Membership};
use super::record::Arbiters;
use super::unit::NAME as UNIT;
use super::{clones, copies, data, join_command, port, seats, unit};

/// How long a command waits for a daemon that is another process.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two polls at the host's processes.
const PAUSE: Duration = Duration::from_millis(100);
/// How long the token of `init` is valid.
const TOKEN_TIME: Duration = Duration::from_secs(3600);

/// What to print when the host takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Then {
    /// Only that.
    Report,
    /// Also the command that adds other hosts.
    Invite,
}

/// Starts this host's daemon: by systemd if that runs, unless it is to stay in the `foreground`.
pub fn start(foreground: bool) -> anyhow::Result<()> {
    local::act_as_host()?;
    if foreground { run_daemon(Then::Report) } else { start_and(Then::Report) }
}

/// Lets this host start without its data, which it then gets from the others.
pub fn accept_new_disk() -> anyhow::Result<()> {
    local::act_as_host()?;
    Membership::required()?;
    ensure!(!data::are_there(), "--new-disk: this host's data are in {DATA}. Leave the option out");
    let arbiters = Arbiters::open()?;
    runtime()?.block_on(arbiters.read_with_retries()).context(
        "--new-disk needs a majority of the arbiters on other hosts. Start those. If there are none, or their data are \
         lost too, see docs/guide/hosts.md",
    )?;
    data::adopt().with_context(|| format!("cannot make {DATA}"))
}

/// Waits for this member's data. Nothing may be created or locked before, because their mount would hide it.
fn await_data(me: &Membership) {
    if !data::are_there() {
        note!("{} waits for {}", me.name, data::awaited());
    }
    while !data::are_there() {
        std::thread::sleep(PAUSE);
    }
    if !local::data_id_path().exists()
        && let Err(error) = data::adopt()
    {
        note!("cannot give the data in {DATA} an ID: {error}");
    }
}

/// Starts the daemon, unless it runs.
pub(crate) fn start_and(then: Then) -> anyhow::Result<()> {
    let me = Membership::required()?;
    if local::lock_daemon(Duration::ZERO)?.is_none() {
        return wait_for_daemon(&me, then);
    }
    if has_systemd() {
        unit::enable()?;
        return wait_for_daemon(&me, then);
    }
    note!("there is no systemd, so this command keeps running. After a reboot, run: lockstep cluster start");
    if then == Then::Invite {
        return run_daemon(then);
    }
    // A token must not stay in the list of processes.
    exec_daemon()
}

/// Replaces this process by a new daemon.
fn exec_daemon() -> anyhow::Result<()> {
    let error = Command::new(installed_program()).args(["cluster", "start", "--foreground"]).exec();
    Err(error).context("cannot start the daemon")
}

fn run_daemon(then: Then) -> anyhow::Result<()> {
    unit::complete().unwrap_or_else(|error| note!("warning: cannot update the unit's files: {error:#}"));
    await_data(&Membership::required()?);
    let _shown = local::show_daemon();
    while local::is_being_recovered() {
        std::thread::sleep(PAUSE);
    }
    let me = Membership::required()?;
    // Another command may hold the lock for a moment, to see whether a daemon runs.
    let Some(_lock) = local::lock_daemon(5 * PAUSE)? else { return wait_for_daemon(&me, then) };
    let announce = async |arbiters| {
        let (wait, waits_for) = watch::channel(None);
        task::spawn(wait::print_waits(waits_for));
        if let Err(error) = report(&arbiters, &me, then, &wait).await {
            note!("{error:#}");
        }
    };
    match runtime()?.block_on(daemon::run(&me, announce))? {
        End::Stopped => {
            note!("the agent and the arbiter of {} have ended. Its VMs and its storage node go on", me.name)
        }
        End::Duplicate => {}
        End::ShutDown => note!("{} is ready to shut down", me.name),
        End::SteppedAside => {
            note!("the agent and the arbiter of {} pause for `lockstep cluster recover`", me.name);
            return exec_daemon();
        }
        End::Removed => {
            let name = &me.name;
            note!("{name} was removed from the cluster, or that was recovered without it. Its data stay in {DATA}");
            unit::disable();
        }
    }
    Ok(())
}

/// Waits until a daemon that is another process takes part.
pub(crate) fn wait_for_daemon(me: &Membership, then: Then) -> anyhow::Result<()> {
    let (arbiters, (wait, waits_for)) = (Arbiters::open()?, watch::channel(None));
    runtime()?.block_on(async {
        task::spawn(wait::print_waits(waits_for));
        timeout(TIMEOUT, report(&arbiters, me, then, &wait)).await.with_context(|| {
            let what = wait.borrow().clone().unwrap_or_default();
            format!("{} is a member, but still waits for {what}. See its messages: journalctl -u {UNIT}", me.name)
        })?
    })
}

/// Waits until the host takes part, and says so.
async fn report(
    arbiters: &Arbiters,
    me: &Membership,
    then: Then,
    wait: &watch::Sender<Option<String>>,
) -> anyhow::Result<()> {
    while let Some(what) = missing(arbiters, me).await.unwrap_or_else(|error| Some(format!("the arbiters: {error:#}")))
    {
        ensure!(local::keys_path().exists(), "{} was removed from the cluster: join it again", me.name);
        ensure!(!clones::is_marked(), "{} waits for {}", me.name, clones::AWAITED);
        wait.send_replace(Some(what));
        sleep(PAUSE).await;
    }
    wait.send_replace(None);
    let roster = roster::known().unwrap_or_default();
    let Some(address) = roster.members.get(&me.name).and_then(|member| member.address) else {
        bail!("{} was removed from the cluster", me.name)
    };
    let counted = |count: usize, what: &str| format!("{count} {what}{}", if count == 1 { "" } else { "s" });
    let (machines, seats) =
        (counted(roster.machines().count(), "machine"), counted(roster.arbiters().len(), "arbiter"));
    print(&format!("{} is in the cluster, at {address}: {machines}, {seats}\n", me.name))?;
    if then == Then::Invite {
        let command = join_command(address, &arbiters.issue(TOKEN_TIME).await?);
        print(&format!("To add a host, run this there as root within an hour:\n{command}"))?;
    }
    Ok(())
}

/// What this member lacks, as far as it can tell by itself.
fn awaited(me: &Membership) -> Option<String> {
    me.roster.members[&me.name].address?;
    let address = || local::awaited_address(&roster::known().unwrap_or_default(), &me.id);
    (!data::are_there())
        .then(data::awaited)
        .or_else(|| clones::is_marked().then(|| clones::AWAITED.into()))
        .or_else(address)
}

/// If this computer is a member that lacks its data or its address, or is a clone: its name, and what to do.
pub fn obstacle() -> Option<(String, String)> {
    // An operator may use a copy of a host's keys.
    let me = Membership::find().ok()?.filter(|_| local::keys_path() == std::path::Path::new(roster::HOST_KEYS))?;
    awaited(&me).map(|what| (me.name, format!("it waits for {what}")))
}

/// What the host still waits for.
async fn missing(arbiters: &Arbiters, me: &Membership) -> anyhow::Result<Option<String>> {
    if let Some(what) = awaited(me) {
        return Ok(Some(what));
    }
    let roster = arbiters.read().await?.roster;
    let (_, member) = roster.with_id(&me.id).context("this host was removed")?;
    if let Some(address) = member.address.filter(|_| member.kind == Kind::Host) {
        let view = read_current_over(&arbiters.sessions).await?;
        if view.hosts.get(&me.name).is_none_or(|host| host.record.is_none()) {
            return Ok(Some("its agent".into()));
        }
        let catalogue = &arbiters.catalogue().await?.newest().catalogue;
        let Some(node) = copies::node_at(catalogue, address) else { return Ok(Some("its storage node".into())) };
        if state_of(&catalogue.nodes[&node]).await.is_none() {
            return Ok(Some(format!("its storage node, whose messages are in {DATA}/agent/storage.node.log")));
        }
    }
    if let Some(address) = member.seat.and(member.address)
        && seats::who(address).await.is_none_or(|who| who.group.is_none())
    {
        return Ok(Some("its arbiter".into()));
    }
    if member.kind == Kind::Host && seats::is_settled(&roster) {
        return Ok(None);
    }
    let alive: std::collections::BTreeSet<String> = port::ask_all(&roster, &me.id).await.into_keys().collect();
    let is_settled = alive.contains(&me.name) && seats::is_settled_among(&roster, &alive);
    Ok((!is_settled).then(|| "the arbiters to change their group (lockstep cluster status)".into()))
}
