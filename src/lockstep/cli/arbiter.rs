//! `lockstep arbiter`: a member of the group of servers that decides which host may run a VM.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, chown, lchown};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use lockstep_ensemble::core::Core;
use lockstep_ensemble::disk;
use lockstep_ensemble::net::{Net, Tcp};
use lockstep_ensemble::peer::frame::Kind;
use lockstep_ensemble::peer::message::{ChangeError, Who};
use lockstep_ensemble::raft::group::{self, Beginning};
use lockstep_ensemble::server::{End, Member, Plan, StartError, Storage};
use lockstep_ensemble::settings::{Environment, Settings};
use lockstep_ensemble::stored::{self, StoredError};
use lockstep_health::web::{Metrics, Report, Source};
use lockstep_hypervisor::files::create_private_directory;
use lockstep_hypervisor::output::{messages, wait};
use lockstep_hypervisor::process::raise_descriptor_limit;
use lockstep_hypervisor::units;
use lockstep_os::maxima::maximum;
use lockstep_os::priority::limit_realtime_share;
use lockstep_os::task::{self, AnyFuture, Runtime};
use nix::unistd::User;
use tokio::sync::watch;

use super::args::hosts::address;
use super::args::http::HttpArgs;

/// The default port for clients.
const CLIENT_PORT: u16 = 2181;
/// How long an arbiter with damaged files waits for the others, which may be starting or electing a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Run an arbiter: one of three or five servers that decide by majority which host may run a VM.
///
/// Three arbiters tolerate the loss of one, five the loss of two. They speak the ZooKeeper protocol.
/// Start each with its own number and the same list of all:
///
///   a$ lockstep arbiter --id 1 --peers 1=10.0.0.1:7710,2=10.0.0.2:7710,3=10.0.0.3:7710
///   b$ lockstep arbiter --id 2 --peers 1=10.0.0.1:7710,2=10.0.0.2:7710,3=10.0.0.3:7710
///   c$ lockstep arbiter --id 3 --peers 1=10.0.0.1:7710,2=10.0.0.2:7710,3=10.0.0.3:7710
///
/// Give hosts and agents their addresses: --arbiter zk://10.0.0.1,10.0.0.2,10.0.0.3
///
/// The group forms as soon as all of them run. If an arbiter has lost its disk, start it again with
/// the same options and an empty directory: the others accept it again.
#[derive(Clone, Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true, verbatim_doc_comment)]
pub struct ArbiterArgs {
    #[command(subcommand)]
    command: Option<ArbiterCommand>,
    /// Number of this arbiter
    #[arg(long, value_name = "N", required = true, value_parser = clap::value_parser!(u32).range(1..))]
    id: Option<u32>,
    /// Addresses of all arbiters, including this one, for the traffic between them: N=HOST:PORT,…
    #[arg(long, value_name = "PEERS", required = true, value_delimiter = ',', value_parser = peer)]
    peers: Vec<(u32, String)>,
    /// Address of this arbiter for clients: HOST:PORT; by default its host in --peers, with port 2181
    #[arg(long, value_name = "ADDR", value_parser = address)]
    client: Option<String>,
    /// Address to listen on for the other arbiters, if it is not the one in --peers
    #[arg(long, value_name = "ADDR", value_parser = address)]
    listen_peers: Option<String>,
    /// Address to listen on for clients, if it is not the one in --client
    #[arg(long, value_name = "ADDR", value_parser = address)]
    listen_clients: Option<String>,
    /// Directory for this arbiter's log and snapshots, on a disk with fast flushes; by default
    /// /var/lib/lockstep/arbiter-N
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Only create that directory, give it and its files to this user, and end. For root, before the arbiter starts as
    /// that user
    #[arg(long, value_name = "USER")]
    prepare_for: Option<String>,
    /// Join an existing group as a new arbiter. --peers then names this arbiter and some of the group
    #[arg(long)]
    join: bool,
    /// Time between two heartbeats of the leader, in milliseconds
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = 40)]
    heartbeat: u64,
    /// Silence of the leader after which an election begins, in milliseconds. The actual time is random, up to twice
    /// this value
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = 150)]
    election_timeout: u64,
    /// The shortest session timeout that a client can get, in milliseconds
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = 400)]
    min_session_timeout: u64,
    /// The longest session timeout that a client can get, in milliseconds
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = 60_000)]
    max_session_timeout: u64,
    /// Time between two searches for empty container nodes, which are removed, in milliseconds
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = 60_000)]
    container_check: u64,
    /// Threads that serve clients; by default one for each processor, but at most 4
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    threads: Option<u16>,
    #[command(flatten)]
    http: HttpArgs,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum ArbiterCommand {
    /// List the arbiters, as one of them knows them
    Members {
        /// Address of that arbiter, as in --peers: HOST:PORT
        #[arg(value_name = "PEER", value_parser = address)]
        peer: String,
        /// Print one JSON object, for programs
        #[arg(long)]
        json: bool,
    },
    /// Remove an arbiter from the group
    Remove {
        /// Address of any arbiter, as in --peers: HOST:PORT
        #[arg(value_name = "PEER", value_parser = address)]
        peer: String,
        /// Number of the arbiter to remove
        #[arg(value_name = "N")]
        id: u32,
    },
    /// Give up the changes that only this arbiter has, so that it follows the others again
    ///
    /// An arbiter stops if the others have lost changes, because a disk was restored from an earlier image. Its files
    /// move to a new directory in its own.
    Discard {
        /// The arbiter's directory
        #[arg(value_name = "DIR")]
        data: PathBuf,
    },
}

/// Parses `N=HOST:PORT`.
fn peer(text: &str) -> Result<(u32, String), String> {
    let wrong = || "write it as N=HOST:PORT, for example 1=10.0.0.1:7710".to_owned();
    let (id, at) = text.split_once('=').ok_or_else(wrong)?;
    let id = id.parse().ok().filter(|id| *id > 0).ok_or_else(wrong)?;
    Ok((id, address(at).map_err(|_| wrong())?))
}

/// Runs `lockstep arbiter`.
pub fn run(args: ArbiterArgs) -> anyhow::Result<ExitCode> {
    match &args.command {
        Some(ArbiterCommand::Members { peer, json }) => members(peer, *json),
        Some(ArbiterCommand::Remove { peer, id }) => remove(peer, *id),
        Some(ArbiterCommand::Discard { data }) => discard(data),
        None => serve_with_retries(args),
    }
}

fn discard(data: &Path) -> anyhow::Result<ExitCode> {
    ensure!(stored::has_diverged(data), "no arbiter in {} has stopped because the others lost changes", data.display());
    note!("its files are in {} now. At its next start, it copies the others", stored::put_aside(data)?.display());
    Ok(ExitCode::SUCCESS)
}

/// Why an arbiter does not run that has changes which the others have lost.
fn diverged(data: &Path) -> anyhow::Error {
    let recover = lockstep_transport::roster::current().map_or(
        "",
        |_| ". To go on from its own instead, shut the other machines down, and run `lockstep cluster recover` here",
    );
    anyhow::anyhow!(
        "the other arbiters have lost changes that this one has. Was a disk restored from an image? To follow them, run \
         `lockstep arbiter discard {}` on this host{recover}",
        data.display()
    )
}

fn runtime(threads: Option<u16>) -> anyhow::Result<Runtime> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = threads.map_or(processors.min(4), usize::from);
    let mut builder = match threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = builder.worker_threads(threads).thread_name("arbiter").enable_all().build();
    runtime.map(Runtime).context("cannot start the I/O runtime")
}

fn plan(args: &ArbiterArgs) -> anyhow::Result<Plan> {
    let id = args.id.context("--id is needed")?;
    let peers: BTreeMap<u32, String> = args.peers.iter().cloned().collect();
    if peers.len() < args.peers.len() {
        bail!("--peers names a number twice");
    }
    let Some(peer) = peers.get(&id) else { bail!("--peers does not name this arbiter (number {id}) itself") };
    let (host, _) = peer.rsplit_once(':').context("a peer is HOST:PORT")?;
    let client = args.client.clone().unwrap_or_else(|| format!("{host}:{CLIENT_PORT}"));
    let listen_peers = args.listen_peers.clone().unwrap_or_else(|| peer.clone());
    let listen_clients = args.listen_clients.clone().unwrap_or_else(|| client.clone());
    super::args::listen::check(&listen_peers, "--listen-peers")?;
    super::args::listen::check(&listen_clients, "--listen-clients")?;
    super::args::listen::wait_for_predecessor([&listen_peers, &listen_clients], || false);
    #[cfg(feature = "cluster")]
    lockstep_agent::membership::readdress::prefer_addresses(&peers);
    let ms = Duration::from_millis;
    let settings = Settings {
        heartbeat: ms(args.heartbeat),
        election: (ms(args.election_timeout), ms(args.election_timeout.saturating_mul(2))),
        // An election can take several timeouts. Clients stay connected in that time.
        patience: ms(args.election_timeout.saturating_mul(6)).max(Settings::default().patience),
        min_session: ms(args.min_session_timeout),
        max_session: ms(args.max_session_timeout),
        container_check: ms(args.container_check),
        max_connections: Settings::default()
            .max_connections
            .min(raise_descriptor_limit().saturating_sub(OTHER_DESCRIPTORS)),
        snapshot_entries: maximum(Settings::default().snapshot_entries, 50),
        ..Settings::default()
    };
    Ok(Plan {
        id,
        peer: (listen_peers, peer.clone()),
        client: (listen_clients, client),
        beginning: Beginning { peers, join: args.join },
        settings,
        environment: environment(),
    })
}

/// File descriptors that are not available for clients with a session: those for files, the other arbiters, and new
/// connections.
const OTHER_DESCRIPTORS: usize = 256;

fn environment() -> Environment {
    let wall_ms = || SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64);
    let random = |bytes: &mut [u8]| getrandom::fill(bytes).expect("the kernel has random numbers");
    Environment { wall_ms: Arc::new(wall_ms), random: Arc::new(random) }
}

/// Creates an arbiter's directory, and makes a user the owner of it and of its files.
fn give(directory: &Path, user: &str) -> anyhow::Result<()> {
    let user = User::from_name(user)?.context("there is no such user")?;
    let (uid, gid) = (Some(user.uid.as_raw()), Some(user.gid.as_raw()));
    create_private_directory(directory)?;
    for entry in directory.read_dir()? {
        let entry = entry?;
        // The user may have left links to what is not theirs. The arbiter has only plain files.
        let found = entry.metadata()?;
        if found.is_file() && found.nlink() == 1 {
            lchown(entry.path(), uid, gid)?;
        }
    }
    Ok(chown(directory, uid, gid)?)
}

/// Runs the arbiter, as soon as its disk lets it start.
fn serve_with_retries(args: ArbiterArgs) -> anyhow::Result<ExitCode> {
    let is_of_disk = |error: &anyhow::Error| {
        error.downcast_ref().is_some_and(StartError::is_of_sick_disk) || error.downcast_ref().is_some_and(disk::is_sick)
    };
    let mut has_waited = false;
    loop {
        match serve(args.clone()) {
            Err(error) if is_of_disk(&error) => {
                if !std::mem::replace(&mut has_waited, true) {
                    note!("waiting for the disk: {error:#}");
                }
                std::thread::sleep(Duration::from_secs(1));
            }
            end => return end,
        }
    }
}

fn serve(args: ArbiterArgs) -> anyhow::Result<ExitCode> {
    let plan = plan(&args)?;
    let id = plan.id;
    let others = plan.beginning.peers.iter().filter(|(other, _)| **other != id);
    let others: Vec<(u32, String)> = others.map(|(id, address)| (*id, address.clone())).collect();
    let data = args.data.unwrap_or_else(|| format!("/var/lib/lockstep/arbiter-{id}").into());
    if let Some(user) = &args.prepare_for {
        give(&data, user).with_context(|| format!("cannot give {} to the user `{user}`", data.display()))?;
        return Ok(ExitCode::SUCCESS);
    }
    create_private_directory(&data).context("choose another directory with --data")?;
    ensure!(!stored::has_diverged(&data), diverged(&data));
    // Other errors come again below.
    if let Err(damage @ StoredError::Damaged { .. }) = stored::read(&data) {
        runtime(Some(1))?.block_on(put_aside(&data, &damage, id, &others))?;
    }
    let storage = Storage::open(&data).context("choose another directory with --data")?;
    limit_realtime_share().context("cannot start a thread")?;
    runtime(args.threads)?.block_on(async {
        let member = Member::start_on_tcp(plan, storage).await?;
        note!(
            "arbiter {id}; other arbiters {}, clients {}; data in {}",
            member.peer_address()?,
            member.client_address()?,
            data.display()
        );
        messages::write_in_background();
        let core = member.core();
        let cluster = format!("zk://{}", member.client_address()?).parse()?;
        let report = move || -> AnyFuture<Report> { Box::pin(std::future::ready(report(&core))) };
        args.http.ordering_at(&cluster).serve(|| Source::cluster(cluster), Box::new(report)).await?;
        let printing = task::spawn(print_status(member.core()));
        let (wait, waits_for) = watch::channel(None);
        task::spawn(wait::print_waits(waits_for));
        task::spawn(look_for(others, member.core(), wait));
        task::spawn(follow_roster());
        let stopped = lockstep_hypervisor::process::signalled();
        let has_diverged = member.has_diverged();
        let end = member.run_on_tcp(Box::pin(async { _ = stopped.await })).await;
        printing.abort();
        if *has_diverged.borrow() {
            stored::note_divergence(&data)?;
            return Err(diverged(&data));
        }
        match end? {
            End::Stopped => Ok(ExitCode::SUCCESS),
            End::Removed => {
                note!("the group continues without this arbiter");
                Ok(ExitCode::SUCCESS)
            }
        }
    })
}

/// Puts damaged files aside, if the `others` can rebuild them.
async fn put_aside(data: &Path, damage: &StoredError, id: u32, others: &[(u32, String)]) -> anyhow::Result<()> {
    let restore = format!("restore {} from a backup", data.display());
    ensure!(!others.is_empty(), "{damage}, and there is no other arbiter to rebuild it from: {restore}");
    let has_majority = async {
        while !group::has_majority_without(&Tcp, id, others.iter().map(|(_, address)| address)).await {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    if tokio::time::timeout(ELECTION_TIMEOUT, has_majority).await.is_err() {
        let recover = lockstep_transport::roster::current()
            .map_or("", |_| "run `lockstep cluster recover` on a host whose arbiter is intact, or ");
        bail!(
            "{damage}. It is rebuilt only when the other arbiters have a majority. Start them. If their data are lost \
             too, {recover}{restore}"
        );
    }
    note!("{damage}: it is in {} now, and is rebuilt from the other arbiters", stored::put_aside(data)?.display());
    Ok(())
}

/// In a cluster with a roster, notices each new one, which ends the connections of removed members. Other processes
/// hear of it from the arbiters.
async fn follow_roster() {
    let mut pulse = Tcp.pulse().unwrap_or_default();
    while lockstep_transport::roster::current().is_some() {
        pulse.tick(Duration::from_millis(200)).await;
    }
}

/// Whether this arbiter can decide, and its metrics.
fn report(core: &Core<Tcp>) -> Report {
    let mut metrics = Metrics::default();
    let serves = *core.serving.borrow();
    let mut gauge = |name, help, value: f64| metrics.gauge(name, help, &[], value);
    gauge("lockstep_arbiter_serving", "Whether this arbiter serves clients", f64::from(u8::from(serves)));
    gauge("lockstep_arbiter_connections", "Connections of clients", core.replica.connection_count() as f64);
    if let Some(group) = group::group(core) {
        let leads = group.leader == Some(core.me.member);
        gauge("lockstep_arbiter_leader", "Whether this arbiter leads", f64::from(u8::from(leads)));
        gauge("lockstep_arbiter_term", "The term of the group", group.term as f64);
        gauge("lockstep_arbiter_voters", "Arbiters that vote", group.voters.len() as f64);
        metrics.counter("lockstep_arbiter_applied_entries", "Changes that were applied here", &[], group.applied);
    }
    let why = || core.sickness().map_or("no majority of the arbiters can be reached".into(), |it| it.to_string());
    let ready = if serves { Ok(()) } else { Err(why()) };
    Report { ready, metrics }
}

/// Reports each change of the group's state in one line.
async fn print_status(core: Arc<Core<Tcp>>) {
    let mut metrics = core.raft.server_metrics();
    let mut serving = core.serving.subscribe();
    let mut reported = String::new();
    loop {
        let group = group::group(&core);
        let line = match (core.sickness(), group) {
            (Some(sickness), _) => format!("takes no part: {sickness}"),
            (None, None) => "waiting for the other arbiters, to form a group".to_owned(),
            (None, Some(group)) => {
                let leader = match group.leader {
                    None => "no leader".to_owned(),
                    Some(leader) if leader == core.me.member => format!("leads in term {}", group.term),
                    Some(leader) => format!("follows arbiter {} in term {}", leader.id, group.term),
                };
                let serves =
                    if *serving.borrow_and_update() { "serves clients" } else { "serves no clients: no majority" };
                format!("one of {}, {leader}, {serves}", group.voters.len())
            }
        };
        if line != reported {
            note!("arbiter {}: {line}", core.me.member.id);
            reported = line;
        }
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() { return },
            changed = serving.changed() => if changed.is_err() { return },
        }
    }
}

/// While this arbiter cannot serve clients, reports which of the `others` do not answer, and why.
async fn look_for(others: Vec<(u32, String)>, core: Arc<Core<Tcp>>, wait: watch::Sender<Option<String>>) {
    let mut serving = core.serving.subscribe();
    loop {
        if *serving.borrow_and_update() || core.sickness().is_some() {
            wait.send_replace(None);
            if serving.changed().await.is_err() {
                return;
            }
            continue;
        }
        let mut missing = Vec::new();
        for (id, address) in &others {
            if let Err(error) = group::ask::<Who>(&Tcp, None, address, Kind::Who, vec![]).await {
                missing.push(format!("number {id} at {address}: {:#}", anyhow::Error::new(error)));
            }
        }
        wait.send_replace(Some(match missing.as_slice() {
            [] => "the arbiters to agree on a leader".into(),
            missing => format!(
                "other arbiters ({}): do they run, and listen where this host reaches them?",
                missing.join("; ")
            ),
        }));
        let _ = tokio::time::timeout(Duration::from_secs(1), serving.changed()).await;
    }
}

fn who(peer: &str) -> anyhow::Result<Who> {
    let asked = runtime(Some(1))?.block_on(group::ask(&Tcp, None, peer, Kind::Who, vec![]));
    asked.with_context(|| format!("cannot ask the arbiter at {peer}"))
}

fn members(peer: &str, json: bool) -> anyhow::Result<ExitCode> {
    let who = who(peer)?;
    if json {
        super::print(&format!("{}\n", serde_json::to_string(&who)?))?;
        return Ok(ExitCode::SUCCESS);
    }
    let Some(group) = who.group else { bail!("arbiter {} is not in a group yet", who.me.id) };
    let mut table = format!("{:<4} {:<9} {:<22} CLIENTS\n", "ID", "ROLE", "PEERS");
    for (member, at) in &group.members {
        let role = match member {
            _ if group.leader == Some(*member) => "leader",
            _ if group.voters.contains(member) => "follower",
            _ => "learner",
        };
        table += &format!("{:<4} {role:<9} {:<22} {}\n", member.id, at.peer, at.client);
    }
    table += &format!("term {}, {} entries applied at arbiter {}\n", group.term, group.applied, who.me.id);
    super::print(&table)?;
    Ok(ExitCode::SUCCESS)
}

fn remove(peer: &str, id: u32) -> anyhow::Result<ExitCode> {
    let mut at = peer.to_owned();
    // Any member can name the leader, which may change meanwhile.
    for _ in 0..5 {
        let question = lockstep_ensemble::log::entry::to_bincode(&id);
        let asked = runtime(Some(1))?.block_on(group::ask(&Tcp, None, &at, Kind::Remove, question));
        let outcome: Result<(), ChangeError> = asked.with_context(|| format!("cannot ask the arbiter at {at}"))?;
        match outcome {
            Ok(()) => {
                super::print(&format!("the arbiters continue without number {id}\n"))?;
                return Ok(ExitCode::SUCCESS);
            }
            Err(ChangeError::NotLeader(Some((_, leader)))) => at = leader.peer,
            Err(error) => return Err(error.into()),
        }
    }
    bail!("the leader of the arbiters keeps changing; try again")
}
