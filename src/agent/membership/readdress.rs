//! Gives members new addresses, with all their data.
//!
//! The arbiters cannot agree on anything before they reach each other. So the daemons get the new roster first, and start
//! their processes with it. The arbiters get it last, when the storage nodes are listed at their new addresses. Until
//! then, no member is added or removed for good, and the command can be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use lockstep_ensemble::member::{Address, override_addresses};
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::process::runtime;
use lockstep_operations::volumes::state_of;
use lockstep_transport::roster::{self, ARBITER_PORT, Kind, Roster};
use tokio::time::{Instant, sleep};

use super::local::{MEMBER_PORT, MEMBER_VARIABLE, Membership, PEER_PORT};
use super::port::{self, Answer, Claim, News};
use super::record::Arbiters;
use super::tasks::Task;
use super::{clones, copies};

/// The new roster's version is so far ahead that no change at the arbiters overtakes it.
const VERSION_STEP: u64 = 1000;
/// How long the hosts may take to start their processes.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// For an arbiter with these `peers`: if a member's daemon has started it, they are newer than its stored addresses.
pub fn prefer_addresses(peers: &BTreeMap<u32, String>) {
    let address = |(number, peer): (&u32, &String)| {
        let ip = peer.parse::<SocketAddr>().ok()?.ip();
        let [peer, client] = [PEER_PORT, ARBITER_PORT].map(|port| SocketAddr::new(ip, port).to_string());
        Some((*number, Address { peer, client }))
    };
    if std::env::var_os(MEMBER_VARIABLE).is_some() {
        override_addresses(peers.iter().filter_map(address).collect());
    }
}

fn with_addresses(roster: &Roster, changes: &[(String, IpAddr)]) -> anyhow::Result<Roster> {
    let (mut new, mut named) = (roster.clone(), BTreeSet::new());
    for (name, address) in changes {
        ensure!(named.insert(name), "{name} is named twice");
        ensure!(!address.is_loopback() && !address.is_unspecified(), "other hosts cannot reach {address}");
        let known = new.members.get_mut(name).and_then(|member| member.address.as_mut());
        *known.with_context(|| format!("the cluster has no host or witness {name} (lockstep cluster status)"))? =
            *address;
    }
    let mut taken = BTreeMap::new();
    for (name, _, address) in new.machines() {
        if let Some(other) = taken.insert(address, name) {
            bail!("{other} and {name} would both have {address}: name each host whose address has changed");
        }
    }
    Ok(new)
}

/// The machines that are at their addresses in the `new` roster. Fails unless they are enough.
async fn find_machines(new: &Roster, changes: &[(String, IpAddr)], id: &str) -> anyhow::Result<Vec<IpAddr>> {
    let (mut found, mut silent) = (Vec::new(), Vec::new());
    for (name, member, address) in new.machines() {
        let is_named = changes.iter().any(|(named, _)| named == name);
        match port::request(address, id, Task::Identify(member.id.clone(), address)).await {
            Ok(true) => found.push(address),
            Ok(false) => bail!("the machine at {address} is not {name}"),
            Err(error) if is_named => return Err(error.context(format!("cannot ask {name} at {address}"))),
            Err(error) => {
                note!("warning: cannot ask {name} at {address} ({error:#}). Repeat this command when it runs");
                silent.extend(member.seat.map(|_| name.as_str()));
            }
        }
    }
    ensure!(
        2 * silent.len() < new.arbiters().len(),
        "the arbiters would have no majority without {}: start them, or name their new addresses too",
        silent.join(", ")
    );
    Ok(found)
}

/// Fails if this computer or one of the `machines` still finds a member that is to move at its `old` address.
async fn refuse_clones(old: &Roster, new: &Roster, machines: &[IpAddr], id: &str) -> anyhow::Result<()> {
    let checks = new.machines().map(async |(name, member, to)| {
        let Some(from) = old.members[name].address.filter(|from| *from != to) else { return Ok(()) };
        let Answer::Greeting(greeting) = port::ask((to, MEMBER_PORT), id).await? else {
            bail!("these keys were removed")
        };
        let has_address = port::request(to, id, Task::Identify(member.id.clone(), from)).await?;
        let claim = Claim { id: member.id.clone(), address: from, has_address, instance: greeting.instance };
        ensure!(
            !clones::is_held(&claim, machines, id).await,
            "{name} still runs at {from}, so the machine at {to} is a clone of it, with older data. To add that one as \
             a new host, see docs/guide/hosts.md"
        );
        Ok(())
    });
    try_join_all(checks).await.map(drop)
}

/// Writes the addresses of the `new` roster to the arbiters, if the storage nodes that have moved are listed there.
async fn commit(arbiters: &Arbiters, new: &Roster) -> anyhow::Result<()> {
    let (old, known) = (arbiters.read().await?.roster, arbiters.catalogue().await?.newest());
    for (name, member, address) in new.machines().filter(|(_, member, _)| member.kind == Kind::Host) {
        if old.with_id(&member.id).is_some_and(|(_, old)| old.address != member.address) {
            let node = copies::node_at(&known.catalogue, address).map(|node| &known.catalogue.nodes[&node]);
            let answers = async { state_of(node?).await.filter(|it| Some(it.log_node) == node.map(|it| it.log_node)) };
            ensure!(answers.await.is_some(), "the storage node of {name} does not answer at {address}");
        }
    }
    let change = arbiters.change(|record| {
        if record.roster.version < new.version {
            record.roster.version = new.version;
            for member in record.roster.members.values_mut() {
                member.address = new.with_id(&member.id).map_or(member.address, |(_, moved)| moved.address);
            }
        }
        Ok(())
    });
    change.await
}

/// Gives the members with these names these addresses. They must have them already, and their daemons must run.
pub fn run(changes: &[(String, IpAddr)]) -> anyhow::Result<()> {
    let me = Membership::required()?;
    let new = runtime()?.block_on(async {
        let answers = port::ask_all(&with_addresses(&me.roster, changes)?, &me.id).await;
        let newest = match port::news(&me.roster, &answers) {
            News::Removed => bail!("this computer's keys were removed from the cluster"),
            News::Roster(newer) => newer,
            News::None | News::Dispute(_) => Roster::clone(&me.roster),
        };
        let mut new = with_addresses(&newest, changes)?;
        new.version += if new == newest { 0 } else { VERSION_STEP };
        roster::adopt(newest.clone());
        let machines = find_machines(&new, changes, &me.id).await.context("nothing was changed")?;
        refuse_clones(&newest, &new, &machines, &me.id).await.context("nothing was changed")?;
        for address in machines {
            let adopted = port::request(address, &me.id, Task::Adopt(new.clone())).await;
            let again = || format!("the machine at {address} has not taken the new addresses: run this command again");
            ensure!(adopted.with_context(again)?, again());
        }
        Ok(new)
    })?;
    roster::adopt(new.clone());
    note!("waiting for the arbiters and the storage nodes");
    let arbiters = Arbiters::open()?;
    runtime()?.block_on(async {
        let began = Instant::now();
        while let Err(error) = commit(&arbiters, &new).await {
            if began.elapsed() > START_TIMEOUT {
                return Err(error.context("the change is not complete: run this command again"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    })?;
    Ok(print(&String::from_iter(new.machines().map(|(name, _, address)| format!("{name} is at {address}\n"))))?)
}
