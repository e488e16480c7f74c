//! Decides when a member starts an election.
//!
//! ```text
//!             leader silent, or its connection closed            majority would vote
//!   follower ─────────────────────────────────────────► pre-vote ─────────────────────────► election ──► leader
//!      ▲                                                   │                                   │
//!      └───────────────────────────────────────────────────┴───────────────────────────────────┘
//!                               waits for a new random time
//! ```
//!
//! openraft chooses one random election time-out when a process starts. Two members with almost equal time-outs would
//! split their votes again and again. So openraft's timer is off, and this module chooses a new random time-out for
//! each election. Before an election, a member asks whether a majority would vote for it ("pre-vote", section 9.6 of
//! Ongaro's thesis). So a member that was cut off, and has reached a high term meanwhile, does not depose a healthy
//! leader.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::raft::VoteRequest;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::core::Core;
use crate::log::entry;
use crate::member::MemberId;
use crate::net::Net;
use crate::peer::frame::Kind;
use crate::peer::message::{PreVote, PreVoteAnswer};
use crate::raft::progress::{self, Report};
use crate::raft::{LogId, Vote};

/// When a leader's process dies, all members notice it at once. Each waits for a random part of this time, so that
/// usually one is first.
const SPREAD: Duration = Duration::from_millis(30);
/// Time limit for the answers to a pre-vote request.
const CANVASS_TIME: Duration = Duration::from_millis(80);
/// See [`skip_terms`].
const SKIPPED_TERMS: u64 = 1000;

/// Starts elections when necessary. Ends when the consensus stops.
pub async fn campaign<N: Net>(core: Arc<Core<N>>) {
    let mut metrics = core.raft.server_metrics();
    let (mut not_before, mut has_skipped) = (Instant::now(), false);
    loop {
        let (state, voters, leader) = {
            let metrics = metrics.borrow_and_update();
            let config = metrics.membership_config.membership().get_joint_config().clone();
            (metrics.state, config, metrics.current_leader)
        };
        let is_voter = voters.iter().any(|config| config.contains(&core.me.member));
        if state == ServerState::Leader || !is_voter {
            if metrics.changed().await.is_err() {
                return;
            }
            continue;
        }
        let alone = voters.iter().all(|config| config.len() == 1);
        let (least, most) = core.settings.election;
        let heard = core.contact.heard();
        let silence = heard.at + core.environment.between(least, most);
        let suspicion = match heard.gone {
            _ if alone => Instant::now(),
            Some(gone) => silence
                .min((gone + core.environment.between(Duration::ZERO, SPREAD)).max(heard.at + core.settings.lease())),
            None => silence,
        };
        tokio::select! {
            biased;
            // If the leader's process dies during the wait, compute a new, shorter time.
            () = core.contact.lost(), if heard.gone.is_none() => continue,
            () = tokio::time::sleep_until(suspicion.max(not_before)) => {}
            changed = metrics.changed() => {
                if changed.is_err() {
                    return;
                }
                // Start a new wait only if there is a new leader, which may be this member. Other changes do not
                // prolong it.
                let now = metrics.borrow().current_leader;
                if now != leader && now.is_some() {
                    not_before = Instant::now();
                }
                continue;
            }
        }
        let now = core.contact.heard();
        if now.at != heard.at && now.gone.is_none() {
            continue;
        }
        not_before = Instant::now() + core.environment.between(least / 2, most / 2);
        // The election would begin only when the disk answers again, and depose whoever leads by then.
        if core.sickness().is_some() || !alone && !would_win(&core, &voters).await {
            continue;
        }
        if !alone && heard.led.is_none() && !std::mem::replace(&mut has_skipped, true) {
            skip_terms(&core).await;
        }
        let leader = heard.leader.map(|leader| leader.id);
        tracing::info!(member = %core.me.member, ?leader, "standing for election");
        if core.raft.trigger().elect().await.is_err() {
            return;
        }
        not_before = Instant::now() + core.environment.between(least, most);
    }
}

/// Moves on by a random number of terms, before the first election of a process that has heard no leader. Its disk may
/// be an earlier image, and may have forgotten terms. To lead one of those again would give two entries one identity.
async fn skip_terms<N>(core: &Core<N>) {
    let term = core.raft.server_metrics().borrow().vote.leader_id.term;
    // A new group has no terms to forget.
    if last_entry(core).is_some_and(|last| last.leader_id.term > 0) {
        let vote = Vote::new(term + SKIPPED_TERMS + core.environment.number() % SKIPPED_TERMS, core.me.member);
        // If the consensus has ended, the election fails too.
        let _ = core.raft.vote(VoteRequest::new(vote, last_entry(core))).await;
    }
}

/// The last entry of this member's log.
fn last_entry<N>(core: &Core<N>) -> Option<LogId> {
    core.raft.data_metrics().borrow().last_log
}

/// Whether a majority would vote for this member. During a change of the configuration, this is a majority of both.
///
/// Members that have [gone back](progress) count only if all members agree: then no log is missing that could be newer.
async fn would_win<N: Net>(core: &Arc<Core<N>>, voters: &[std::collections::BTreeSet<MemberId>]) -> bool {
    let nodes = core.raft.server_metrics().borrow().membership_config.clone();
    let pre_vote = PreVote { last: last_entry(core), members: *nodes.log_id() };
    let payload: bytes::Bytes = entry::to_bincode(&pre_vote).into();
    // After a start, the first answers may come from members that have gone back together with this one.
    let awaits_all = core.contact.heard().led.is_none();
    let mut answers = JoinSet::new();
    for (member, address) in nodes.nodes().filter(|(member, _)| **member != core.me.member) {
        let (link, payload, member) = (core.links.to(*member, address), payload.clone(), *member);
        answers.spawn(async move {
            if awaits_all {
                link.connections().wait_for(|count| count % 2 == 1).await.map(drop).ok()?;
            }
            // The report comes first, so it is there whenever the answer is.
            let (report, answer) = tokio::join!(biased; Report::ask(&link), link.call(Kind::PreVote, payload));
            Some((member, entry::from_bincode::<PreVoteAnswer>(&answer.ok()?).ok()?, report))
        });
    }
    let (mut for_it, mut strangers, mut reports) = (vec![core.me.member], Vec::new(), vec![Report::of(core)]);
    let won = |for_it: &[MemberId]| {
        voters.iter().all(|config| 2 * config.iter().filter(|member| for_it.contains(member)).count() > config.len())
    };
    let mut has_won = false;
    let asking = async {
        while let Some(answer) = answers.join_next().await {
            let Ok(Some((member, answer, report))) = answer else { continue };
            match answer {
                PreVoteAnswer::For => for_it.push(member),
                PreVoteAnswer::NotAMember => strangers.push(member),
                PreVoteAnswer::Against => {}
            }
            reports.extend(report.inspect(|report| progress::compare(core, report)));
            let witnesses = for_it.iter().copied().filter(|member| !progress::has_gone_back(*member, &reports));
            has_won = won(&Vec::from_iter(witnesses)) || voters.iter().flatten().all(|voter| for_it.contains(voter));
            if has_won && !awaits_all {
                return;
            }
        }
    };
    // The answers so far decide.
    let _ = tokio::time::timeout(CANVASS_TIME, asking).await;
    // A majority of the members that this one knew has removed it.
    if !has_won && won(&strangers) {
        core.removed.send_replace(true);
    }
    has_won
}

/// Whether this member would vote for `candidate`.
pub(crate) fn would_vote<N>(core: &Core<N>, candidate: Option<MemberId>, pre_vote: PreVote) -> PreVoteAnswer {
    let heard = core.contact.heard();
    let silent = heard.gone.is_some() || heard.at.elapsed() >= core.settings.lease();
    let state = core.raft.server_metrics().borrow().state;
    // Applied entries are committed, so this membership is final.
    let goes_without = {
        let decided = &core.replica.state().membership;
        let is_member = candidate.is_some_and(|candidate| decided.membership().get_node(&candidate).is_some());
        !is_member && *decided.log_id() > pre_vote.members
    };
    let leads = state == ServerState::Leader && core.has_majority();
    if goes_without {
        PreVoteAnswer::NotAMember
    } else if !leads && silent && core.sickness().is_none() && pre_vote.last >= last_entry(core) {
        PreVoteAnswer::For
    } else {
        PreVoteAnswer::Against
    }
}
