//! Decides which machines run an arbiter, and changes the arbiters' group step by step.
//!
//! The number is odd: a second arbiter would only add a host whose loss stops the cluster. The roster is changed before
//! an arbiter joins the group, and after it has left, so each voter runs and all clients know it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::ensure;
use lockstep_ensemble::log::entry::to_bincode;
use lockstep_ensemble::net::Tcp;
use lockstep_ensemble::peer::frame::Kind as Question;
use lockstep_ensemble::peer::message::{ChangeError, Who};
use lockstep_ensemble::raft::group;
use lockstep_transport::roster::{Kind, Member, Roster, Seat, SeatState};

use super::local::PEER_PORT;
use super::port;
use super::record::Arbiters;

/// More arbiters would slow each change down.
const MOST: usize = 5;

/// The next step.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Write this roster.
    Write(Roster),
    /// Remove the arbiter with this number from the group.
    Dismiss(u32),
}

/// The largest odd number of arbiters for so many machines.
fn arbiters_for(machines: usize) -> usize {
    (machines.clamp(1, MOST) - 1) | 1
}

fn is_staying(member: &Member) -> bool {
    member.seat.is_some_and(|seat| seat.state != SeatState::Leaving)
}

/// Whether the roster has the arbiters that it should have, if all machines live.
pub fn is_settled(roster: &Roster) -> bool {
    let all = roster.machines().map(|(name, ..)| name.clone()).collect();
    is_settled_among(roster, &all)
}

/// Whether the roster has the arbiters that it should have, if the machines in `alive` live.
pub(crate) fn is_settled_among(roster: &Roster, alive: &BTreeSet<String>) -> bool {
    let seats = || roster.members.values().filter_map(|member| member.seat);
    seats().all(|seat| seat.state == SeatState::Voting)
        && next(roster, &seats().map(|seat| seat.number).collect(), alive).is_none()
}

/// The next step, if the group has these `voters`, and these machines are `alive`.
pub(crate) fn next(roster: &Roster, voters: &BTreeSet<u32>, alive: &BTreeSet<String>) -> Option<Step> {
    let mut new = roster.clone();
    let has_staying = roster.members.values().any(is_staying);
    for (name, member) in &mut new.members {
        let Some(Seat { number, state }) = member.seat else { continue };
        let state = match (state, voters.contains(&number)) {
            (SeatState::Leaving, false) => None,
            _ if member.is_leaving => Some(SeatState::Leaving),
            // Its removal was cancelled.
            (SeatState::Leaving, true) if !has_staying => Some(SeatState::Voting),
            (SeatState::Joining, true) => Some(SeatState::Voting),
            (SeatState::Joining, false) if !alive.contains(name) => Some(SeatState::Leaving),
            (state, _) => Some(state),
        };
        member.seat = state.map(|state| Seat { number, state });
    }
    fill_or_free(&mut new, alive);
    if new != *roster {
        return Some(Step::Write(new));
    }
    let seats = || roster.members.iter().filter_map(|(name, member)| Some((name, member.seat?)));
    if seats().any(|(_, seat)| seat.state == SeatState::Joining) {
        return None;
    }
    let lives = |number: &u32| seats().any(|(name, seat)| seat.number == *number && alive.contains(name));
    let stays = |number: &u32| seats().any(|(_, seat)| seat.number == *number && seat.state == SeatState::Voting);
    let is_dispensable =
        |number: &u32| 2 * voters.iter().filter(|other| *other != number && lives(other)).count() > voters.len() - 1;
    voters
        .iter()
        .copied()
        .filter(|number| !stays(number) && is_dispensable(number))
        .min_by_key(lives)
        .map(Step::Dismiss)
}

/// Gives seats to living machines, or takes them away, until their number is right.
fn fill_or_free(roster: &mut Roster, alive: &BTreeSet<String>) {
    let is_free = |name: &String, member: &Member| member.seat.is_none() && !member.is_leaving && alive.contains(name);
    let machines = roster.machines().filter(|(_, member, _)| !member.is_leaving);
    let mut usable: Vec<_> = machines.filter(|(name, member, _)| is_staying(member) || is_free(name, member)).collect();
    // Those that have a seat keep it. A sole arbiter is on a host: a witness would be one more machine to lose.
    usable.sort_by_key(|(name, member, _)| {
        (member.seat.is_none(), !alive.contains(*name), member.kind != Kind::Host, member.seat.map(|seat| seat.number))
    });
    let wanted = arbiters_for(usable.len());
    let usable: Vec<String> = usable.into_iter().map(|(name, ..)| name.clone()).collect();
    for (place, name) in usable.iter().enumerate() {
        let Some(member) = roster.members.get_mut(name) else { continue };
        match &mut member.seat {
            Some(seat) if place >= wanted => seat.state = SeatState::Leaving,
            None if place < wanted => {
                roster.last_seat += 1;
                member.seat = Some(Seat { number: roster.last_seat, state: SeatState::Joining });
            }
            Some(_) | None => {}
        }
    }
}

/// What the arbiter at this address knows. `None`: it does not answer.
pub(crate) async fn who(address: IpAddr) -> Option<Who> {
    group::ask(&Tcp, None, &SocketAddr::new(address, PEER_PORT).to_string(), Question::Who, vec![]).await.ok()
}

/// Takes the next step, if the arbiter of the member with this ID leads. Returns whether there was one.
pub(crate) async fn tend(arbiters: &Arbiters, roster: &Roster, id: &str) -> anyhow::Result<bool> {
    let Some(address) = roster.with_id(id).and_then(|(_, me)| me.seat.and(me.address)) else { return Ok(false) };
    let Some(Who { me, group: Some(group), .. }) = who(address).await else { return Ok(false) };
    let voters: BTreeSet<u32> = group.voters.iter().map(|voter| voter.id).collect();
    if group.leader != Some(me) || (is_settled(roster) && voters.len() == roster.arbiters().len()) {
        return Ok(false);
    }
    let alive = port::ask_all(roster, id).await.into_keys().collect();
    // The answers took time, in which an arbiter may have joined.
    if who(address).await.and_then(|who| who.group).is_none_or(|now| now.voters != group.voters) {
        return Ok(true);
    }
    let Some(step) = next(roster, &voters, &alive) else { return Ok(false) };
    let is_current = arbiters.change(|record| {
        let is_current = record.roster == *roster;
        if let (Step::Write(new), true) = (&step, is_current) {
            record.roster.clone_from(new);
        }
        Ok(is_current)
    });
    if let (true, Step::Dismiss(number)) = (is_current.await?, &step) {
        let at = SocketAddr::new(address, PEER_PORT).to_string();
        let answer: Result<(), ChangeError> = group::ask(&Tcp, None, &at, Question::Remove, to_bincode(number)).await?;
        ensure!(answer.is_ok(), "arbiter {number} is not removed yet: {answer:?}");
    }
    Ok(true)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A roster of hosts with one letter as a name. A digit is a seat, `-` says that it leaves, and `w` is a witness.
    pub fn roster(text: &str) -> Roster {
        let mut roster = Roster { version: 1, last_seat: 9, ..Roster::default() };
        for word in text.split(' ') {
            let number = word.chars().find_map(|letter| letter.to_digit(10));
            let member = Member {
                id: word[..1].into(),
                kind: if word.starts_with('w') { Kind::Witness } else { Kind::Host },
                address: Some([10, 0, 0, word.as_bytes()[0]].into()),
                authority: String::new(),
                seat: number.map(|number| Seat { number, state: SeatState::Voting }),
                is_leaving: word.ends_with('-'),
            };
            roster.members.insert(word[..1].into(), member);
        }
        roster
    }

    /// The machines with a seat after all steps. At each, the living voters must be a majority, and all have a seat.
    fn settled(text: &str, dead: &str) -> String {
        let mut roster = roster(text);
        let alive: BTreeSet<String> = roster.members.keys().filter(|name| !dead.contains(*name)).cloned().collect();
        let seats = |roster: &Roster| -> Vec<(String, Seat)> {
            roster.members.iter().filter_map(|(name, member)| Some((name.clone(), member.seat?))).collect()
        };
        let mut voters: BTreeSet<u32> = seats(&roster).iter().map(|(_, seat)| seat.number).collect();
        for _ in 0..50 {
            let seats = seats(&roster);
            let voting: Vec<_> = seats.iter().filter(|(_, seat)| voters.contains(&seat.number)).collect();
            let living = voting.iter().filter(|(name, _)| alive.contains(name)).count();
            assert!(voting.len() == voters.len() && 2 * living > voters.len(), "{text}: {seats:?} {voters:?}");
            let joining = seats.iter().find(|(_, seat)| seat.state == SeatState::Joining);
            match (next(&roster, &voters, &alive), joining) {
                (Some(Step::Write(new)), _) => roster = new,
                (Some(Step::Dismiss(number)), _) => assert!(voters.remove(&number)),
                (None, Some((_, seat))) => assert!(voters.insert(seat.number)),
                (None, None) => return seats.into_iter().map(|(name, _)| name).collect(),
            }
        }
        panic!("{text} does not settle");
    }

    #[test]
    fn the_arbiters_are_an_odd_number_and_keep_their_majority() {
        for (hosts, dead, seated) in [
            ("a1", "", "a"),
            ("a1 b", "", "a"),
            ("a1 b c", "", "abc"),
            ("a1 b w", "", "abw"),
            ("a1 b c", "c", "a"),
            ("a1 b2 c3 d", "", "abc"),
            ("a1 b2 c3 d", "c", "abc"),
            ("a1 b2 c3 d e f", "", "abcde"),
            ("a1- b", "", "b"),
            ("a1- b", "b", "a"),
            ("a1- b2 c3", "", "b"),
            ("a1- w2 c3", "a", "c"),
            ("a1- b2 c3", "b", "c"),
            ("a1- b2 c3 d", "a", "bcd"),
            ("a1 b2- c3 d", "cd", "a"),
            ("a1 b2- c3 d4 e5", "cd", "ace"),
        ] {
            assert_eq!(settled(hosts, dead), seated, "{hosts} without {dead}");
        }
    }
}
