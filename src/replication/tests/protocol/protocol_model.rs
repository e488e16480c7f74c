//! Checks the replication protocol with every order of events within bounds. There are never two live hosts, one of two
//! living hosts goes on, and no output that has left a host is lost or contradicted.
//!
//! The model starts at the boot, when a backup joins a running guest, when the roles change, or when a survivor takes a
//! new backup while messages of the previous generation still arrive.
//!
//! It is a stateright model that uses the real state machines. The guest makes an output with every entry. Time
//! advances in steps of half the timeout, so any process may be slow or stopped at any point. Any message may arrive
//! late.
//!
//! The arbiter is a service with several members:
//!
//! - A request may take any time. Its answer may be lost. It may be carried out long after the client has given it up,
//!   or never.
//! - A member without the newest claim may answer a read.
//! - The winner of a generation may learn that it was overtaken.
//!
//! The bounds are: a few entries, one and a half timeouts, one crash, one broken connection, one request given up, one
//! transfer, one switch.
//!
//! In a verified pair, the backup executes each entry at any later time, or diverges there.

use crate::model::actions::{Action, Ending, InjectedBug, Start};
use crate::model::machine::Machine;
use crate::model::state::State;
use crate::model::{A, B, ENTRIES, ONCE, Pair, STEP};
use lockstep_replication::claim::{Answer, Question};
use lockstep_replication::common::Replica;
use lockstep_replication::{StopReason, backup, primary};
use stateright::{Checker, HasDiscoveries, Model, Property};

fn stopped_as_loser(machine: &Machine) -> bool {
    matches!(
        machine,
        Machine::Primary(p) if matches!(p.state(), primary::State::Stopped(StopReason::Lost { .. }))
    ) || matches!(machine, Machine::Backup(b) if matches!(b.state(), backup::State::Stopped(StopReason::Lost { .. })))
}

impl Model for Pair {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self.bug, self.start, self.is_verified)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.now < self.steps * STEP {
            actions.push(Action::Step);
        }
        for side in [A, B] {
            let host = &state.hosts[side as usize];
            // A request can take effect even if its sender is dead by then.
            if let Some(question) = host.question {
                actions.push(Action::Arbitrate(side));
                if question == Question::Read && state.register_before.0 < state.register.0 {
                    actions.push(Action::ReadStale(side));
                }
            }
            if host.dead {
                continue;
            }
            if host.deadline().is_some_and(|deadline| deadline <= state.now) {
                actions.push(Action::Tick(side));
            }
            if !host.incoming.is_empty() {
                actions.push(Action::Deliver(side));
            }
            if host.answer.is_some() {
                actions.push(Action::Answer(side));
            }
            if host.answer == Some(Answer::Won) && host.claimed > 0 && host.claimed < state.register.0 {
                actions.push(Action::AnswerOvertaken(side));
            }
            // Giving up a read only costs time, so it is left out to reduce the number of states. It only matters
            // before a switch.
            let claims = matches!(host.question, Some(Question::Claim { .. }))
                || matches!(host.answer, Some(Answer::Won | Answer::Lost(_)));
            let asks = claims || (self.start == Start::Switch && host.question == Some(Question::Read));
            if asks && state.give_ups < self.give_ups {
                actions.push(Action::GiveUp(side));
            }
            if state.crashes < ONCE {
                actions.extend([Ending::Close, Ending::Cut, Ending::Silence].map(|ending| Action::Crash(side, ending)));
            }
            if host.connecting && host.incoming.is_empty() {
                actions.push(Action::Connect(side));
            }
            let waits = host.held.left_below() < host.held.gate.below();
            if waits && host.lease_holds(self.bug, state.now) {
                actions.push(Action::Write(side));
            }
            // A few entries on the first primary, and one on the host that takes over.
            let most = if side == B { host.base + 1 } else { ENTRIES - u64::from(self.start == Start::Switch) };
            let appended = host.primary().map(|primary| primary.common().entries);
            if host.running && !host.parked && appended.is_some_and(|appended| appended < most) {
                actions.push(Action::Append(side));
            }
            if host.capture.is_some() && matches!(self.start, Start::Alone | Start::Survivor) {
                actions.push(Action::Capture(side));
            }
            if host.park {
                actions.push(Action::Park(side));
            }
            let has_machine = host.backup().is_some_and(|backup| !matches!(backup.state(), backup::State::Stopped(_)));
            if self.is_verified
                && has_machine
                && host.diverged_at.is_none()
                && host.common().executed < host.common().entries
            {
                actions.extend([Action::Execute(side), Action::Diverge(side)]);
            } else if host.backup().is_some_and(|backup| *backup.state() == backup::State::GoingLive) {
                actions.push(Action::WentLive(side));
            }
        }
        actions.extend((0..state.overdue.len()).map(Action::CarryOut));
        for (which, (side, envelope)) in state.late.iter().enumerate() {
            let host = &state.hosts[*side as usize];
            if host.connected && !host.dead && host.common().generation > envelope.generation {
                actions.push(Action::Late(which));
            }
        }
        let protected = |side| state.hosts[side as usize].primary().map(primary::Primary::state);
        if self.start == Start::Switch && !state.switched && protected(A) == Some(&primary::State::Protected) {
            actions.push(Action::Switch);
        }
        if state.breaks < ONCE && state.hosts.iter().all(|host| host.connected) {
            actions.extend([Ending::Close, Ending::Cut].map(Action::Break));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        state.act(self.bug, action).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always("never two live", |_, state: &State| !state.hosts.iter().all(|host| host.lives_alone())),
            // The host that holds the register goes on, or the one that shares it. So neither may stop as a loser.
            Property::always(ONE_GOES_ON, |_, state: &State| {
                let (_, winner, sharer) = state.register;
                !(0..2).zip([A, B]).any(|(host, side)| {
                    stopped_as_loser(&state.hosts[host].machine) && (winner == side || sharer == Some(side))
                })
            }),
            Property::always("no host lives before the guest has started", |_, state: &State| {
                state.guest_started || !state.hosts.iter().any(|host| host.lives_alone())
            }),
            Property::always("no output contradicted", |_, state: &State| !state.contradicted && !state.out_of_order),
            Property::always("nothing leaves that the standby does not hold", |_, state: &State| !state.unheld),
            Property::always("nothing leaves after a time-out", |_, state: &State| !state.released_late),
            Property::always("nothing leaves a silent primary after its survivor is live", |_, state: &State| {
                !state.left_after_the_survivor
            }),
            Property::always("no output missing", |_, state: &State| !state.missing),
            Property::always("silent after suspicion", |_, state: &State| {
                !state.hosts.iter().any(|host| host.gave_up() && host.connected)
            }),
            Property::sometimes("a side loses and stops", |_, state: &State| {
                state.hosts.iter().any(|host| stopped_as_loser(&host.machine))
            }),
            Property::sometimes("the first standby lives on after a crash", |_, state: &State| {
                state.hosts[0].dead && state.hosts[1].lives_alone() && state.seen.contains(&B)
            }),
            Property::sometimes("an acknowledged output leaves", |_, state: &State| state.acknowledged_left),
            Property::always("the register never goes back", |_, state: &State| {
                state.register_before.0 < state.register.0 || state.register.0 == 0
            }),
        ];
        if self.give_ups > 0 {
            properties.extend([
                Property::sometimes("a question is given up, asked again, and won", |_, state: &State| {
                    state.give_ups > 0
                        && state.register.0 > 1
                        && state.hosts.iter().any(|host| host.primary().is_some() && host.lives_alone())
                }),
                Property::sometimes("a claim that was given up is set all the same", |_, state: &State| state.won_late),
                Property::sometimes("a claim that was given up comes too late", |_, state: &State| state.came_too_late),
            ]);
        }
        if self.is_verified {
            properties.extend([
                Property::always(STAYS, |_, state: &State| !state.deserted),
                Property::sometimes("a standby goes on where it has diverged", |_, state: &State| {
                    state.hosts[1].diverged_at.is_some() && state.seen.contains(&B)
                }),
            ]);
        }
        match self.start {
            Start::Boot => properties.extend([
                Property::sometimes("released outputs wait for a lease that has lapsed", |_, state: &State| {
                    let host = &state.hosts[0];
                    state.now >= host.lease_until && host.held.left_below() < host.held.gate.below()
                }),
                Property::sometimes("a survivor need not repeat an output", |_, state: &State| {
                    state.hosts[1].left > 0 && state.hosts[1].lives_alone()
                }),
            ]),
            Start::Alone => properties.extend([
                Property::sometimes("a standby joins", |_, state: &State| {
                    state.hosts[0].base > 0
                        && state.hosts[0].primary().is_some_and(|p| *p.state() == primary::State::Protected)
                }),
                Property::sometimes("a standby that joined is lost, and the guest goes on", |_, state: &State| {
                    state.hosts[0].ended_transfer && state.hosts[0].lives_alone()
                }),
            ]),
            Start::Survivor => properties.extend([
                Property::sometimes("what was said in an older generation is refused", |_, state: &State| state.fenced),
                Property::sometimes("the survivor is protected", |_, state: &State| {
                    state.hosts[0].primary().is_some_and(|p| *p.state() == primary::State::Protected)
                }),
            ]),
            Start::Switch => properties.extend([
                Property::sometimes("the roles change", |_, state: &State| {
                    state.hosts[0].backup().is_some() && state.hosts[1].primary().is_some() && state.seen.contains(&B)
                }),
                Property::sometimes("a guest that was handed over is taken back", |_, state: &State| {
                    state.hosts[0].taken_back && state.hosts[0].lives_alone()
                }),
                Property::sometimes("a successor is lost before its first word", |_, state: &State| {
                    state.hosts[0].taken_back && state.register == (3, A, None)
                }),
                Property::sometimes("a successor asks again after it has lost the old primary", |_, state: &State| {
                    state.register == (3, B, None)
                }),
                Property::sometimes("who has won hears that it was overtaken", |_, state: &State| state.overtaken),
            ]),
        }
        properties
    }
}

fn check(start: Start, steps: u64) {
    check_model(Pair { bug: InjectedBug::Nothing, start, is_verified: false, steps, give_ups: ONCE });
}

fn check_model(model @ Pair { start, steps, give_ups, .. }: Pair) {
    // `LOCKSTEP_STEPS=3` and `LOCKSTEP_GIVE_UPS=2` give long runs.
    let from = |name: &str| std::env::var(name).ok().map(|number| number.parse::<u8>().expect("a number"));
    let (steps, give_ups) =
        (from("LOCKSTEP_STEPS").map_or(steps, u64::from), from("LOCKSTEP_GIVE_UPS").unwrap_or(give_ups));
    let checker = Pair { steps, give_ups, ..model }.checker().threads(2).spawn_dfs().join();
    println!(
        "{start:?}: {} states, {} of them different, depth {}",
        checker.state_count(),
        checker.unique_state_count(),
        checker.max_depth()
    );
    checker.assert_properties();
    assert!(checker.is_done());
}

#[test]
fn every_order_of_events_from_the_boot_on_keeps_the_promises() {
    check(Start::Boot, 2);
}

#[test]
fn every_order_of_events_while_a_backup_joins_keeps_the_promises() {
    check(Start::Alone, 2);
}

#[test]
fn every_order_of_events_around_a_switch_keeps_the_promises() {
    check(Start::Switch, 1);
}

#[test]
fn every_order_of_events_when_a_survivor_takes_a_new_backup_keeps_the_promises() {
    check(Start::Survivor, 1);
}

#[test]
fn every_order_of_events_in_a_verified_pair_keeps_the_promises() {
    for (start, steps) in [(Start::Boot, 2), (Start::Alone, 2), (Start::Switch, 1)] {
        check_model(Pair { bug: InjectedBug::Nothing, start, is_verified: true, steps, give_ups: 0 });
    }
}

/// Checks that the model violates this property with the injected bug, within smaller bounds than those of `check`.
fn finds(start: Start, bug: InjectedBug, property: &'static str) {
    let is_verified =
        matches!(bug, InjectedBug::AckOnReceipt | InjectedBug::AckDivergence | InjectedBug::DivergedGivesUp);
    let model = Pair { bug, start, is_verified, steps: if start == Start::Switch { 1 } else { 2 }, give_ups: 0 };
    let checker = model.checker().threads(2).finish_when(HasDiscoveries::AllOf([property].into()));
    // This violation is a few events from the start, so a breadth-first search finds it sooner.
    if bug == InjectedBug::AckAfterSuspicion {
        return is_found(bug, &checker.spawn_bfs().join(), property);
    }
    is_found(bug, &checker.spawn_dfs().join(), property);
}

fn is_found(bug: InjectedBug, checker: &impl Checker<Pair>, property: &'static str) {
    let path = checker.discovery(property).unwrap_or_else(|| panic!("{bug:?} keeps `{property}`"));
    let actions = path.into_actions();
    println!("{bug:?} breaks `{property}`: {actions:?}");
}

const ONE_GOES_ON: &str = "one of two living hosts goes on";
const STAYS: &str = "a standby that has diverged can still take over";
const SILENT: &str = "nothing leaves a silent primary after its survivor is live";
const UNHELD: &str = "nothing leaves that the standby does not hold";

#[test]
fn a_claim_that_is_not_conditional_is_found() {
    finds(Start::Boot, InjectedBug::ClaimUnasked, "never two live");
}

#[test]
fn a_stale_read_that_is_believed_is_found() {
    finds(Start::Boot, InjectedBug::StaleReadBelieved, "never two live");
}

#[test]
fn a_side_that_looks_at_no_token_is_found() {
    finds(Start::Survivor, InjectedBug::NoFence, UNHELD);
}

#[test]
fn releasing_what_is_only_sent_is_found() {
    finds(Start::Boot, InjectedBug::ReleaseOnSent, UNHELD);
}

#[test]
fn going_on_without_the_arbiter_is_found() {
    finds(Start::Boot, InjectedBug::SkipArbiter, "never two live");
}

#[test]
fn acknowledging_after_the_suspicion_is_found() {
    finds(Start::Boot, InjectedBug::AckAfterSuspicion, UNHELD);
}

#[test]
fn a_primary_that_ignores_time_is_found() {
    finds(Start::Boot, InjectedBug::IgnoreTime, "nothing leaves after a time-out");
}

#[test]
fn going_live_without_the_tail_is_found() {
    finds(Start::Boot, InjectedBug::ForgetTail, "no output contradicted");
}

#[test]
fn a_primary_without_a_lease_is_found() {
    finds(Start::Boot, InjectedBug::IgnoreLease, SILENT);
}

#[test]
fn a_lease_that_runs_from_the_arrival_of_the_acknowledgement_is_found() {
    finds(Start::Boot, InjectedBug::LeaseFromArrival, SILENT);
}

#[test]
fn a_survivor_that_repeats_nothing_is_found() {
    finds(Start::Boot, InjectedBug::RepeatNothing, "no output missing");
}

#[test]
fn a_primary_that_takes_acknowledged_for_left_is_found() {
    finds(Start::Boot, InjectedBug::LeftFromAcks, "no output missing");
}

#[test]
fn outputs_that_leave_while_a_backup_joins_are_found() {
    finds(Start::Alone, InjectedBug::JoiningLeaks, UNHELD);
}

#[test]
fn taking_the_guest_back_without_the_arbiter_is_found() {
    finds(Start::Switch, InjectedBug::TakeBackUnasked, "never two live");
}

#[test]
fn a_successor_that_thinks_it_has_won_alone_is_found() {
    finds(Start::Switch, InjectedBug::SuccessorAlone, "never two live");
}

#[test]
fn a_successor_that_lets_out_what_nobody_else_has_is_found() {
    finds(Start::Switch, InjectedBug::SuccessorLeaks, UNHELD);
}

#[test]
fn an_old_primary_that_takes_a_switch_for_a_loss_is_found() {
    finds(Start::Switch, InjectedBug::SharedWithNobody, ONE_GOES_ON);
}

#[test]
fn an_old_primary_that_takes_any_loss_for_a_switch_is_found() {
    finds(Start::Switch, InjectedBug::SharedWithAnybody, "never two live");
}

#[test]
fn acknowledging_what_was_not_reproduced_is_found() {
    finds(Start::Boot, InjectedBug::AckOnReceipt, "no output contradicted");
    finds(Start::Boot, InjectedBug::AckDivergence, "no output contradicted");
}

#[test]
fn a_switch_before_all_is_reproduced_is_found() {
    finds(Start::Switch, InjectedBug::AckOnReceipt, STAYS);
}

#[test]
fn a_diverged_backup_that_gives_up_is_found() {
    finds(Start::Boot, InjectedBug::DivergedGivesUp, STAYS);
}
