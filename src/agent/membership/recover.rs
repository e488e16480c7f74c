//! Makes this host a cluster of one, after the others are lost for good.
//!
//! The daemon steps aside meanwhile. The command writes the new cluster's records into the
//! directory of a new arbiter, and then replaces the roster's file. Only that last step changes which cluster the host
//! is in, so an interrupted command can be repeated.
//!
//! The host keeps its keys, and the new roster lists all other members as removed. So it refuses them, and can prove to
//! them who it is, which makes their daemons stop.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::names::roster_path;
use lockstep_arbiter::uri::DEFAULT_ROOT;
use lockstep_cluster::records::paths::Paths;
use lockstep_cluster::state::View;
use lockstep_cluster::state::recovery::{Disk, VolumeOutcome, recover_vms, recover_volumes};
use lockstep_ensemble::member::{Address, MemberId};
use lockstep_ensemble::stored;
use lockstep_ensemble::tree::Tree;
use lockstep_hypervisor::files::create_private_directory;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::process::{DEADLINE, GRACE, runtime};
use lockstep_store::blocks::store::{Options, Store};
use lockstep_store::catalogue::Catalogue;
use lockstep_store::chain::config::NodeId;
use lockstep_store::chain::storage::Storage;
use lockstep_transport::enrolment;
use lockstep_transport::roster::{self, ARBITER_PORT, Kind, Roster, Seat, SeatState};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::task::JoinSet;

use super::local::{self, DATA, Membership, PEER_PORT, arbiter_directory};
use super::port::{self, News};
use super::record::Record;
use super::service::{self, Then};
use super::{copies, reporter, seats};
use crate::process_table::processes_of;

/// The operator who recovers a cluster.
pub trait Operator {
    /// Learns that a recovery is possible. An error ends it before anything is stopped.
    fn warn(&self) -> anyhow::Result<()>;

    /// Learns what will become of each volume and VM on this `host`. Returns whether it has waited for an answer. An
    /// error ends the recovery before anything is changed.
    fn confirm(&self, host: &str, outcomes: &[String]) -> anyhow::Result<bool>;
}

/// Recovers the cluster on this host. `accept_incomplete`: volumes to serve although its copies are not complete.
pub fn run(accept_incomplete: &[String], operator: &impl Operator) -> anyhow::Result<()> {
    local::act_as_host()?;
    let me = Membership::required()?;
    if let Some((name, obstacle)) = service::obstacle() {
        bail!("a recovery would not help {name}: {obstacle}");
    }
    let is_alone = me.roster.machines().count() == 1 && !me.roster.removed.is_empty();
    if is_alone && accept_incomplete.is_empty() {
        note!("this host is a cluster of one already");
        return service::start_and(Then::Invite);
    }
    let check = || if is_alone { Ok(()) } else { runtime()?.block_on(check_others(&me.id)) };
    check()?;
    let member = &me.roster.members[&me.name];
    let (Kind::Host, Some(address), Some(seat)) = (member.kind, member.address, member.seat) else {
        bail!("only a host with an arbiter has both the volumes and the cluster's records: run this command on one");
    };
    operator.warn()?;

    let had_daemon = local::lock_daemon(Duration::ZERO)?.is_none();
    let recovery_lock = local::lock_recovery()?;
    // It ends its agent, and then its arbiter.
    let daemon_lock = local::lock_daemon(2 * DEADLINE)?.context(
        "this host's daemon does not step aside: restart it (systemctl restart lockstep-cluster), and try again",
    )?;
    ensure!(roster::current().is_some_and(|now| now.cluster == me.roster.cluster), "it was recovered meanwhile");
    let old = Old::read(&me, address, seat)?;
    let (_, predicted) = old.recovered(None, accept_incomplete)?;
    if operator.confirm(&me.name, &predicted)? {
        check()?;
    }
    end_processes()?;
    let disk = old.node().map_or(Ok(Disk::new()), read_disk).context("cannot read this host's volumes")?;
    let (tree, outcomes) = old.recovered(Some(&disk), accept_incomplete)?;
    for surprise in outcomes.iter().filter(|outcome| !predicted.contains(outcome)) {
        print(&format!("after a look at the disk: {surprise}"))?;
    }
    old.replace(tree)?;
    // The daemon may not have had its lock back from an earlier attempt. This command must not take its place.
    let has_daemon = had_daemon || local::has_daemon();
    drop((daemon_lock, recovery_lock));
    if has_daemon {
        service::wait_for_daemon(&Membership::required()?, Then::Invite)
    } else {
        service::start_and(Then::Invite)
    }
}

/// Refuses if the cluster can go on without a recovery.
async fn check_others(id: &str) -> anyhow::Result<()> {
    let known = roster::current().unwrap_or_default();
    let answers = port::ask_all(&known, id).await;
    let roster = match port::news(&known, &answers) {
        News::Removed => bail!("this host was removed, or another one has recovered the cluster: join that one"),
        News::Roster(newer) => newer,
        News::None | News::Dispute(_) => Roster::clone(&known),
    };
    let seated = roster.machines().filter(|(_, member, _)| member.seat.is_some());
    let asked = seated.map(|(name, _, address)| {
        let name = name.clone();
        async move {
            seats::who(address).await?.group?;
            Some((name, reporter::is_outdated(address).await))
        }
    });
    let is_outdated: BTreeMap<String, bool> =
        JoinSet::from_iter(asked).join_all().await.into_iter().flatten().collect();
    let voters = roster.members.iter().filter(|(_, it)| it.seat.is_some_and(|seat| seat.state != SeatState::Joining));
    // This host's own arbiter counts even if it does not run, since it can be started.
    let (mut there, mut lost): (Vec<_>, Vec<_>) =
        voters.partition(|(name, it)| it.id == id || is_outdated.contains_key(*name));
    // An arbiter whose disk is an earlier image counts only if all are there.
    if !lost.is_empty() {
        lost.extend(there.extract_if(.., |(name, _)| is_outdated.get(*name) == Some(&true)));
    }
    ensure!(
        there.len() <= lost.len(),
        "a majority of the arbiters is there ({}), so the cluster needs no recovery: `lockstep cluster start` starts a \
         host, and `lockstep cluster remove HOST` gives up a lost one",
        there.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
    );
    for name in answers.keys().filter(|name| known.members[*name].id != id) {
        note!("{name} still runs. It stops after the recovery, and can then join again");
    }
    Ok(())
}

/// The old cluster, as this host's arbiter has stored it.
struct Old<'a> {
    me: &'a Membership,
    address: IpAddr,
    tree: Tree,
    roster: Roster,
    catalogue: Catalogue,
}

fn catalogue_path() -> String {
    format!("{DEFAULT_ROOT}/store")
}

impl<'a> Old<'a> {
    fn read(me: &'a Membership, address: IpAddr, seat: Seat) -> anyhow::Result<Self> {
        let directory = arbiter_directory(seat.number);
        let tree = stored::read(Path::new(&directory)).context("cannot read this host's copy of the records")?;
        let tree = tree.unwrap_or_default();
        let data = |path: String| {
            let data = tree.node(&path).and_then(|node| node.data.as_deref());
            data.with_context(|| format!("the arbiter in {directory} has no copy of the cluster's records"))
        };
        let stored = Roster::from_bytes(data(roster_path(DEFAULT_ROOT))?)?;
        let roster = if stored.version > me.roster.version { stored } else { Roster::clone(&me.roster) };
        ensure!(roster.with_id(&me.id).is_some(), "this host was removed from the cluster");
        let catalogue = serde_json::from_slice(data(catalogue_path())?).context("cannot read the list of volumes")?;
        Ok(Old { me, address, tree, roster, catalogue })
    }

    /// This host's storage node.
    fn node(&self) -> Option<NodeId> {
        copies::node_at(&self.catalogue, self.address)
    }

    /// The tree with the new cluster's volumes and VMs, and a line about each of them.
    fn recovered(&self, disk: Option<&Disk>, accept_incomplete: &[String]) -> anyhow::Result<(Tree, Vec<String>)> {
        let (mut tree, mut catalogue) = (self.tree.clone(), self.catalogue.clone());
        let volumes = recover_volumes(&mut catalogue, self.node(), disk, accept_incomplete);
        for name in accept_incomplete {
            ensure!(volumes.get(name) == Some(&VolumeOutcome::Served), "this host has no copy of a volume `{name}`");
        }
        tree.put(&catalogue_path(), serde_json::to_vec_pretty(&catalogue)?.into());

        let (paths, mut records) = (Paths::below(DEFAULT_ROOT), lockstep_cluster::state::raw_nodes::Tree::default());
        for (path, data) in self.tree.contents() {
            records.put((path.into(), Some(lockstep_cluster::state::raw_nodes::Node::new(data.into(), 0))));
        }
        let write = |path: String, data: Vec<u8>| tree.put(&path, data.into());
        let vms = recover_vms(&View::of(&records, &paths), &paths, &self.me.name, &volumes, write);

        let volumes = volumes.iter().map(|(name, outcome)| match outcome {
            VolumeOutcome::Served => format!("volume {name} continues from this host's copy\n"),
            VolumeOutcome::Incomplete => format!(
                "volume {name} is NOT served: this host's copy is not complete. It is kept, and `lockstep cluster \
                 recover --accept-incomplete {name}` serves it as it is\n"
            ),
            _ => format!("volume {name} is NOT served: this host has no copy. Its data are only on the old hosts\n"),
        });
        Ok((tree, volumes.chain(vms.iter().map(|(name, outcome)| format!("VM {name} {outcome}\n"))).collect()))
    }

    /// Makes this host the only member of a new cluster with this tree. The old arbiter's directory stays.
    fn replace(&self, mut tree: Tree) -> anyhow::Result<()> {
        let mut roster =
            Roster { cluster: enrolment::new_id(), version: self.roster.version + 1, ..self.roster.clone() };
        self.roster.members.keys().filter(|name| **name != self.me.name).for_each(|name| roster.remove(name));
        // An interrupted recovery may have left a directory.
        roster.last_seat += 1;
        while Path::new(&arbiter_directory(roster.last_seat)).exists() {
            roster.last_seat += 1;
        }
        let seat = Seat { number: roster.last_seat, state: SeatState::Voting };
        roster.members.values_mut().for_each(|me| (me.seat, me.is_leaving) = (Some(seat), false));
        let record = Record { roster, tokens: Vec::new() };
        tree.put(&roster_path(DEFAULT_ROOT), serde_json::to_vec(&record)?.into());

        let directory = arbiter_directory(seat.number);
        create_private_directory(Path::new(&directory))?;
        let member = MemberId { id: seat.number, incarnation: getrandom::u64()? | 1 };
        let [peer, client] = [PEER_PORT, ARBITER_PORT].map(|port| SocketAddr::new(self.address, port).to_string());
        stored::create(Path::new(&directory), member, Address { peer, client }, &tree)?;
        std::fs::File::open(DATA)?.sync_all()?;
        roster::store(&record.roster).with_context(|| format!("cannot write {}", roster::path().display()))
    }
}

/// Ends the replicas and the storage node, which outlive the agent.
fn end_processes() -> anyhow::Result<()> {
    let (began, mut asked) = (Instant::now(), Vec::new());
    loop {
        let left = processes_of(&Path::new(DATA).join("agent"))?;
        if left.is_empty() && !Store::is_in_use(&Path::new(DATA).join("store")) {
            return Ok(());
        }
        ensure!(began.elapsed() < DEADLINE, "this host's VMs or its storage node do not end: does its disk hang?");
        // The storage node flushes first, unless it gets a second signal.
        let is_late = began.elapsed() > GRACE;
        for pid in left.iter().filter(|pid| is_late || !asked.contains(*pid)) {
            let _ = kill(Pid::from_raw(*pid as i32), if is_late { Signal::SIGKILL } else { Signal::SIGTERM });
        }
        asked = left;
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// What the storage node with this number has.
fn read_disk(node: NodeId) -> anyhow::Result<Disk> {
    let options = Options { node: node.try_into()?, identity: getrandom::u64()?, ..Options::default() };
    let (store, mut disk) = (Store::open(&Path::new(DATA).join("store"), options)?, Disk::new());
    for (name, size) in store.volumes()? {
        disk.insert(name.parse()?, (store.volume(&name, drop)?.contents()?, size));
    }
    Ok(disk)
}
