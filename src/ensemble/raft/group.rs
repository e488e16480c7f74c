//! Forms a group of members, and changes its members.
//!
//! A member without a group contacts the addresses that it was given. If one of them belongs to a group, the member
//! asks the group's leader to add it: as the replacement of the member with its number, whose disk is lost, or as an
//! additional one. If *all* of them can be reached and none belongs to a group, they form a new one; the member with
//! the smallest number creates it. A majority would not be enough for that: if two of three members have lost their
//! disks, they must not start anew without the third, which has not.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use openraft::ChangeMembers;
use tokio::io::AsyncWriteExt;
use tokio::sync::MutexGuard;
use tokio::task::JoinSet;

use super::Raft;
use crate::core::Core;
use crate::log::entry;
use crate::member::{Address, MemberId};
use crate::net::Net;
use crate::peer::frame::{self, FrameError, Kind};
use crate::peer::link::{GreetError, greet};
use crate::peer::message::{ChangeError, Group, Hello, Join, VERSION, Who};

/// Time limit for a request to another member. A change of the members takes longer, because the new one must first get
/// the log.
const ASK_TIME: Duration = Duration::from_millis(1000);
const CHANGE_TIME: Duration = Duration::from_secs(60);
/// Time limit for a new member to get the log.
const CATCH_UP_TIME: Duration = Duration::from_secs(40);
/// Pause between two attempts to form or join a group.
const PAUSE: Duration = Duration::from_millis(200);
/// A member that answered within this time is alive, and cannot be replaced.
const ALIVE: Duration = Duration::from_secs(2);

/// Why a request has no answer.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// The member cannot be reached.
    #[error("no answer")]
    Greet(#[from] GreetError),
    /// The connection was lost.
    #[error("the connection was lost")]
    Frame(#[from] FrameError),
    /// The answer is invalid.
    #[error("the answer cannot be read")]
    Codec(#[from] entry::CodecError),
    /// There was no answer in time.
    #[error("no answer in time")]
    Slow,
    /// The member refuses, with this reason.
    #[error("refused: {0}")]
    Refused(String),
}

/// Sends a request to the member at `address`, over a new connection.
pub async fn ask<T: serde::de::DeserializeOwned>(
    net: &impl Net,
    from: Option<MemberId>,
    address: &str,
    kind: Kind,
    question: Vec<u8>,
) -> Result<T, AskError> {
    let asking = async {
        let hello = Hello { version: VERSION, from, to: None };
        let (mut stream, mut buffer) = greet(net, &hello, address).await?;
        let mut out = BytesMut::new();
        frame::write(&mut out, kind, 1, &question);
        stream.write_all(&out).await.map_err(FrameError::Io)?;
        let answer = frame::read(&mut stream, &mut buffer, frame::MAX_BYTES).await?;
        match answer.kind {
            Kind::Reply => Ok(entry::from_bincode(&answer.payload)?),
            _ => Err(AskError::Refused(String::from_utf8_lossy(&answer.payload).into_owned())),
        }
    };
    let time = if matches!(kind, Kind::Join | Kind::Remove) { CHANGE_TIME } else { ASK_TIME };
    tokio::time::timeout(time, asking).await.map_err(|_| AskError::Slow)?
}

/// The group that this member belongs to, as it knows it.
pub fn group<N>(core: &Core<N>) -> Option<Group> {
    let metrics = core.raft.server_metrics();
    let metrics = metrics.borrow();
    let membership = metrics.membership_config.membership();
    let members: Vec<(MemberId, Address)> = membership.nodes().map(|(id, at)| (*id, id.address(at).clone())).collect();
    if members.is_empty() {
        return None;
    }
    Some(Group {
        members,
        voters: membership.voter_ids().collect(),
        leader: metrics.current_leader.filter(|_| core.sickness().is_none()),
        term: metrics.vote.leader_id.term,
        applied: core.applied().map_or(0, |log_id| log_id.index),
    })
}

/// How a member joins a group.
#[derive(Clone, Debug)]
pub struct Beginning {
    /// The numbers and peer addresses of all members, including its own.
    pub peers: BTreeMap<u32, String>,
    /// Whether it is to become an additional member of an existing group.
    pub join: bool,
}

/// Forms or joins a group, unless this member belongs to one. Ends when this member is a voter.
pub async fn begin<N: Net>(core: Arc<Core<N>>, beginning: Beginning) {
    let mut told = None;
    loop {
        // A new member gets the log before it can vote. If the leader dies meanwhile, the next one must be asked again.
        if group(&core).is_some_and(|group| group.voters.contains(&core.me.member)) {
            return;
        }
        let found = find_members(&core, &beginning).await;
        let grouped = found.values().find_map(|who| who.group.as_ref());
        let missing: Vec<u32> = beginning.peers.keys().filter(|id| !found.contains_key(id)).copied().collect();
        if let Some(group) = grouped {
            let outcome = join(&core, group, beginning.join).await;
            if let Err(error) = outcome
                && told.as_ref() != Some(&error.to_string())
            {
                tracing::warn!(member = core.me.member.id, %error, "not taken in yet");
                told = Some(error.to_string());
            }
        } else if missing.is_empty() && !beginning.join {
            let smallest = beginning.peers.keys().next() == Some(&core.me.member.id);
            let members = found.into_values().map(|who| (who.me, who.address)).collect();
            if smallest {
                initialize(&core.raft, members).await;
            }
        } else if told.as_ref() != Some(&format!("{missing:?}")) {
            tracing::info!(member = core.me.member.id, ?missing, "waiting for the other members");
            told = Some(format!("{missing:?}"));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Asks the given addresses for their members. The result includes this member.
async fn find_members<N: Net>(core: &Arc<Core<N>>, beginning: &Beginning) -> BTreeMap<u32, Who> {
    let mut asked = JoinSet::new();
    for (id, address) in beginning.peers.iter().filter(|(id, _)| **id != core.me.member.id) {
        let (core, id, address) = (core.clone(), *id, address.clone());
        asked.spawn(async move {
            let who: Who = ask(core.links.net(), Some(core.me.member), &address, Kind::Who, vec![]).await.ok()?;
            // Ignore a member whose number does not fit the address.
            (who.me.id == id).then_some(who)
        });
    }
    let me = Who { me: core.me.member, address: core.address.clone(), group: None };
    let mut found = BTreeMap::from([(me.me.id, me)]);
    while let Some(answer) = asked.join_next().await {
        found.extend(answer.ok().flatten().map(|who| (who.me.id, who)));
    }
    found
}

/// Whether the group of the members at these addresses has a leader, and a majority that follows it, without the member
/// with the number `id`. Then that member's files hold nothing that the group needs.
pub async fn has_majority_without(net: &impl Net, id: u32, addresses: impl Iterator<Item = &String>) -> bool {
    let who = async |address: &str| ask::<Who>(net, None, address, Kind::Who, vec![]).await.ok();
    for address in addresses {
        let known = who(address).await.and_then(|who| who.group);
        let Some(group) = known.filter(|group| group.leader.is_some_and(|leader| leader.id != id)) else { continue };
        let mut agreeing = Vec::new();
        for (member, at) in group.members.iter().filter(|(member, _)| member.id != id) {
            let theirs = who(&at.peer).await.filter(|who| who.me == *member).and_then(|who| who.group);
            let agrees = theirs.is_some_and(|theirs| (theirs.term, theirs.leader) == (group.term, group.leader));
            agreeing.extend((agrees && group.voters.contains(member)).then_some(*member));
        }
        // A member that was replacing this one's earlier disk has the same number, and is no second vote.
        let voters: BTreeSet<u32> = group.voters.iter().map(|voter| voter.id).collect();
        if 2 * agreeing.len() > voters.len() && group.leader.is_some_and(|leader| agreeing.contains(&leader)) {
            return true;
        }
    }
    false
}

async fn initialize(raft: &Raft, members: BTreeMap<MemberId, Address>) {
    match raft.initialize(members).await {
        Ok(()) => tracing::info!("a new group"),
        Err(error) => tracing::warn!(%error, "the group could not be formed"),
    }
}

/// Asks the leader of `group` to add this member.
async fn join<N: Net>(core: &Core<N>, group: &Group, as_new: bool) -> Result<(), ChangeError> {
    let join = entry::to_bincode(&Join { me: core.me.member, address: core.address.clone(), as_new });
    let leader = group.leader.and_then(|leader| group.members.iter().find(|(id, _)| *id == leader));
    let Some((_, address)) = leader else { return Err(ChangeError::NotLeader(None)) };
    let answer = ask::<Result<(), ChangeError>>(core.links.net(), None, &address.peer, Kind::Join, join).await;
    answer.map_err(|error| ChangeError::Failed(error.to_string()))?
}

/// The error that names the leader; `None` if this member leads.
fn other_leader<N>(core: &Core<N>) -> Option<ChangeError> {
    if core.leads().is_some() {
        return None;
    }
    let group = group(core);
    let leader = group.and_then(|group| {
        let leader = group.leader?;
        group.members.into_iter().find(|(id, _)| *id == leader)
    });
    Some(ChangeError::NotLeader(leader))
}

fn failed(error: impl std::fmt::Display) -> ChangeError {
    ChangeError::Failed(error.to_string())
}

/// Adds a member to the group, if this member leads.
pub(crate) async fn add_member<N: Net>(core: &Core<N>, join: Join) -> Result<(), ChangeError> {
    if let Some(other) = other_leader(core) {
        return Err(other);
    }
    let _changing = core.changing.try_lock().map_err(|_| ChangeError::Busy)?;
    let membership = core.raft.server_metrics().borrow().membership_config.membership().clone();
    let voters: BTreeSet<MemberId> = membership.voter_ids().collect();
    if voters.contains(&join.me) {
        return Ok(());
    }
    let before = voters.iter().find(|member| member.id == join.me.id).copied();
    match before {
        None if !join.as_new => return Err(ChangeError::NoSuchMember(join.me.id)),
        Some(before) if core.links.answered(before).is_some_and(|ago| ago < ALIVE) => {
            return Err(ChangeError::Alive(before));
        }
        _ => {}
    }
    let instead_of = before.map(|member| member.to_string());
    tracing::info!(member = %join.me, address = %join.address, instead_of, "taking a member in");
    let mut wanted = voters;
    wanted.retain(|member| member.id != join.me.id);
    wanted.insert(join.me);
    let taking = async {
        core.raft.add_learner(join.me, join.address, true).await.map_err(failed)?;
        core.raft.change_membership(ChangeMembers::ReplaceAllVoters(wanted), false).await.map_err(failed)?;
        Ok(())
    };
    // The new member may die before it has the log. It can ask again later.
    tokio::time::timeout(CATCH_UP_TIME, taking)
        .await
        .unwrap_or_else(|_| Err(failed("the new member does not catch up")))
}

/// Removes a member from the group, if this member leads.
pub async fn remove<N: Net>(core: &Core<N>, id: u32) -> Result<(), ChangeError> {
    remove_and_hold(core, id).await.map(drop)
}

/// The same. A member that has removed itself does not end before the result is dropped.
pub(crate) async fn remove_and_hold<N: Net>(core: &Core<N>, id: u32) -> Result<MutexGuard<'_, ()>, ChangeError> {
    if let Some(other) = other_leader(core) {
        return Err(other);
    }
    let changing = core.changing.try_lock().map_err(|_| ChangeError::Busy)?;
    let membership = core.raft.server_metrics().borrow().membership_config.membership().clone();
    let (gone, rest): (BTreeSet<MemberId>, BTreeSet<MemberId>) =
        membership.voter_ids().partition(|member| member.id == id);
    if gone.is_empty() {
        return Err(ChangeError::NoSuchMember(id));
    }
    if rest.is_empty() {
        return Err(ChangeError::LastMember(id));
    }
    core.raft.change_membership(ChangeMembers::ReplaceAllVoters(rest), false).await.map_err(failed)?;
    Ok(changing)
}

/// Detects that this member was removed from its group.
pub(crate) async fn watch_removal<N>(core: &Core<N>) {
    let mut metrics = core.raft.server_metrics();
    let mut was_member = false;
    loop {
        let is_member = metrics.borrow_and_update().membership_config.membership().get_node(&core.me.member).is_some();
        // A member that is being added first reads older memberships, which do not contain it.
        was_member |= is_member;
        if was_member && !is_member {
            // A leader that removes itself must still commit that, and answer.
            let _ = tokio::time::timeout(CHANGE_TIME, core.changing.lock()).await;
            core.removed.send_replace(true);
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Completes a change of the members that an earlier leader has begun.
pub(crate) async fn finish_change<N: Net>(core: &Core<N>) {
    let Ok(_changing) = core.changing.try_lock() else { return };
    let wanted = {
        let metrics = core.raft.server_metrics();
        let metrics = metrics.borrow();
        let configs = metrics.membership_config.membership().get_joint_config();
        if configs.len() < 2 { None } else { configs.last().cloned() }
    };
    if let Some(wanted) = wanted {
        tracing::info!(?wanted, "bringing a change of the members to its end");
        let change = core.raft.change_membership(ChangeMembers::ReplaceAllVoters(wanted), false);
        // If it fails, the next call tries again.
        let _ = tokio::time::timeout(CATCH_UP_TIME, change).await;
    }
}
