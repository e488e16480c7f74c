//! Tests registers on several servers, for every protocol.

use lockstep_arbiter::Verdict;
use lockstep_testbed::process::Process;
use nix::sys::signal::Signal;
use support::eventually;

use crate::kinds::{self, Place, Uri, VM, claim, generation, goes_on};

/// Servers that decide by majority.
pub trait Quorum: Place {
    /// Uses another path for the registers from now on.
    fn move_to(&mut self, root: String);
    /// The index of the leader.
    fn leader(&self) -> usize;
    /// The index of a follower.
    fn follower(&self) -> usize;
    /// The client address of a server.
    fn address(&self, index: usize) -> String;
    /// The process of a server.
    fn member(&mut self, index: usize) -> &mut Process;
    /// The arbiter's URI with this server first.
    fn uri_beginning_with(&self, first: usize) -> String;
    /// Waits until all servers accept requests.
    fn serves(&mut self);
}

/// The name of a test, and its function.
type Promise = (&'static str, fn(&dyn Place));

/// Runs the tests for all arbiters while no server fails. They share the servers, which start slowly, but each has its
/// own registers.
pub fn registers_are_what_an_arbiter_promises(mut quorum: impl Quorum) {
    let promises: [Promise; 9] = [
        ("marks_rise_beside_the_catalogue", kinds::marks_rise_beside_the_catalogue),
        ("events_of_all_hosts_are_kept", kinds::events_of_all_hosts_are_kept),
        ("one_thread_wins_each_generation", kinds::one_thread_wins_each_generation),
        ("one_process_wins_each_generation", kinds::one_process_wins_each_generation),
        ("a_claimant_killed_at_any_moment_leaves_a_register_that_works", |place| {
            kinds::a_claimant_killed_at_any_moment_leaves_a_register_that_works(place, 6)
        }),
        ("the_same_claim_again_has_won_and_another_has_lost", kinds::the_same_claim_again_has_won_and_another_has_lost),
        (
            "a_generation_won_for_two_is_told_from_one_won_alone",
            kinds::a_generation_won_for_two_is_told_from_one_won_alone,
        ),
        ("a_damaged_register_is_a_named_error_and_stays_as_it_is", |place| {
            kinds::a_damaged_register_is_a_named_error_and_stays_as_it_is(place, 29)
        }),
        (
            "names_are_kept_apart_and_those_that_are_none_are_errors",
            kinds::names_are_kept_apart_and_those_that_are_none_are_errors,
        ),
    ];
    for (name, holds) in promises {
        println!("{name}");
        quorum.move_to(format!("/some/{name}"));
        holds(&quorum);
    }
}

/// Lets hosts contend while the server that they ask first is silent or dead for a while and then returns.
fn contend_while_lost(quorum: &mut impl Quorum, server: usize, silent: bool, first: u64) {
    let arbiter = quorum.open();
    let place = Uri(quorum.uri_beginning_with(server));
    let (contended, ()) = kinds::contend_while(&place, first, || {
        let at = generation(arbiter.as_ref());
        goes_on(arbiter.as_ref(), at + 5);
        if silent {
            quorum.member(server).signal(Signal::SIGSTOP)
        } else {
            quorum.member(server).kill()
        }
        goes_on(arbiter.as_ref(), at + 25);
        if silent {
            quorum.member(server).signal(Signal::SIGCONT)
        } else {
            quorum.member(server).restart().unwrap()
        }
        goes_on(arbiter.as_ref(), at + 40);
    });
    println!(
        "{} generations, longest answer {:?}, {} claims without one",
        contended.won.len(),
        contended.longest,
        contended.in_vain,
    );
    quorum.serves();
}

/// Claims get answers while the follower is lost. How soon depends on the machine, so that is only printed.
pub fn one_dead_or_silent_follower_keeps_no_answer_away(mut quorum: impl Quorum) {
    let mut first = 1;
    for silent in [true, false] {
        let follower = quorum.follower();
        contend_while_lost(&mut quorum, follower, silent, first);
        first = generation(quorum.open().as_ref()) + 1;
    }
}

/// A new leader is elected, and then every claim gets an answer.
pub fn a_dead_or_silent_leader_costs_an_election(mut quorum: impl Quorum) {
    let mut first = 1;
    for silent in [true, false] {
        let leader = quorum.leader();
        contend_while_lost(&mut quorum, leader, silent, first);
        first = generation(quorum.open().as_ref()) + 1;
    }
}

pub fn without_a_majority_there_is_no_answer_and_nothing_is_won(mut quorum: impl Quorum) {
    let arbiter = quorum.open();
    assert_eq!(arbiter.compare_and_set(VM, None, &claim(1, 1)).unwrap(), Verdict::Won);
    for silent in [false, true] {
        let held = generation(arbiter.as_ref());
        let down = [quorum.leader(), quorum.follower()];
        for member in down {
            if silent {
                quorum.member(member).signal(Signal::SIGSTOP);
                support::is_stopped(quorum.member(member));
            } else {
                quorum.member(member).kill();
            }
        }
        // Two hosts claim the same generation, and each repeats its claim until its timeout. Neither gets a verdict.
        for host in [7, 8] {
            let error =
                arbiter.compare_and_set(VM, Some(held), &claim(held + 1, host)).expect_err("a verdict of a minority");
            assert!(kinds::is_no_answer(&error), "{error}");
            let text = error.to_string();
            assert!((0..3).all(|server| text.contains(&quorum.address(server))), "{text}");
        }
        let error = arbiter.read(VM).expect_err("the word of a minority");
        assert!(kinds::is_no_answer(&error), "{error}");
        for member in down {
            if silent {
                quorum.member(member).signal(Signal::SIGCONT)
            } else {
                quorum.member(member).restart().unwrap()
            }
        }
        quorum.serves();
        // Exactly one of the two wins, with a new request or with an earlier one.
        let mut in_vain = 0;
        let verdicts =
            [7, 8].map(|host| kinds::claimed(arbiter.as_ref(), Some(held), &claim(held + 1, host), &mut in_vain));
        assert_eq!(verdicts.iter().filter(|verdict| **verdict == Verdict::Won).count(), 1, "{verdicts:?}");
        assert_eq!(quorum.open().read(VM).unwrap().unwrap().generation, held + 1);
    }
}

pub fn servers_that_are_not_there_are_named_and_found_when_they_come(mut quorum: impl Quorum) {
    quorum.member(0).kill();
    let arbiter = quorum.open();
    let error = arbiter.read(VM).expect_err("nobody is there");
    let (address, text) = (quorum.address(0), error.to_string());
    assert!(text.contains(&format!("{address}: Connection refused")), "{text}");
    assert_eq!(arbiter.location(), quorum.uri());
    quorum.member(0).restart().unwrap();
    let found = eventually("the arbiter is found", || arbiter.read(VM).ok());
    assert_eq!(found, None);
}
