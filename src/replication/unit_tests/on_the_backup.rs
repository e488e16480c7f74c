//! The backup's main paths, as complete lists of actions.

use super::*;
use backup::Action::*;
use backup::State;

fn entries(first: u64, count: u32, sent_at: u64) -> Input {
    Input::Received(of(1, Message::Entries { first, count, log: bulk(9), sent_at, released: 0, is_awaited: true }))
}

/// A heartbeat of the primary with this `sent_at` and `released`.
fn beat(sent_at: u64, released: u64) -> Input {
    Input::Received(of(1, Message::Heartbeat { sent_at, guest_clock_ns: 0, released }))
}

fn heartbeat(generation: u64, now_ms: u64) -> backup::Action {
    Send(of(generation, Message::Heartbeat { sent_at: now_ms * MS, guest_clock_ns: 0, released: 0 }))
}

fn acked(received: u64, executed: u64, executed_sent_at: u64, received_sent_at: u64) -> backup::Action {
    Send(of(1, Message::Ack { received, executed, executed_sent_at, received_sent_at }))
}

/// A backup whose machine is ready at the boot, at 0 ms.
fn ready() -> Backup {
    let mut backup = Backup::new(identity(2, "beta"), Settings::default());
    assert_eq!(on(&mut backup, 0, Input::Start), [Connect]);
    assert_eq!(on(&mut backup, 0, Input::Connected), [Send(message_hello(Role::Backup, 0)), heartbeat(0, 0)]);
    assert_eq!(on(&mut backup, 0, Input::Received(message_hello(Role::Primary, 1))), []);
    assert_eq!(on(&mut backup, 0, Input::Received(of(1, Message::Boot(bulk(5))))), [Load(bulk(5))]);
    assert_eq!(on(&mut backup, 0, Input::Loaded), [Send(of(1, Message::Welcome))]);
    backup
}

fn following() -> Backup {
    let mut backup = ready();
    assert_eq!(on(&mut backup, 0, Input::Received(of(1, Message::Welcome))), [acked(0, 0, 0, 0)]);
    assert_eq!(backup.state(), &State::Following);
    backup
}

#[test]
fn what_is_received_is_given_to_the_vcpu_and_acknowledged_at_once() {
    let mut backup = following();
    let replay = Replay { first: 0, count: 3, log: bulk(9), sent_at: 70 };
    assert_eq!(on(&mut backup, 1, entries(0, 3, 70)), [replay, acked(3, 0, 0, 70)]);
    let at = ExecutionPoint::new(1, 2);
    let horizon = Input::Received(of(1, Message::Horizon { entries: 3, at, sent_at: 80, released: 0 }));
    assert_eq!(on(&mut backup, 1, horizon), [RunTo { entries: 3, at, sent_at: 80 }]);
    assert_eq!(on(&mut backup, 2, Input::Executed { entries: 3, sent_at: 80 }), []);
    assert_eq!(
        on(&mut backup, 20, Input::Tick { guest_clock_ns: 0 }),
        [heartbeat(1, 20), acked(3, 3, 80, 80)],
        "told with the heartbeat"
    );
    assert_eq!(on(&mut backup, 40, Input::Tick { guest_clock_ns: 0 }), [heartbeat(1, 40)], "and once");
}

#[test]
fn entries_that_nothing_waits_for_are_acknowledged_with_the_next_heartbeat() {
    let mut backup = following();
    let quiet = Message::Entries { first: 0, count: 3, log: bulk(9), sent_at: 70, released: 0, is_awaited: false };
    let replay = Replay { first: 0, count: 3, log: bulk(9), sent_at: 70 };
    assert_eq!(on(&mut backup, 1, Input::Received(of(1, quiet))), [replay]);
    assert_eq!(
        on(&mut backup, 17, beat(90, 0)),
        [acked(3, 0, 0, 90), heartbeat(1, 17)],
        "with its own, a little early"
    );
}

#[test]
fn a_heartbeat_is_answered_at_once_with_what_was_received() {
    let mut backup = following();
    on(&mut backup, 1, entries(0, 3, 70));
    assert_eq!(on(&mut backup, 2, beat(90, 0)), [acked(3, 0, 0, 90)]);
    let mut backup = ready();
    assert_eq!(on(&mut backup, 2, beat(90, 0)), [], "nothing is acknowledged before the guest runs");
}

#[test]
fn what_has_left_the_primary_is_passed_on_when_it_grows_and_never_above_what_was_acknowledged() {
    let mut backup = following();
    on(&mut backup, 1, entries(0, 3, 70));
    assert_eq!(on(&mut backup, 2, beat(80, 2)), [Left { below: 2 }, acked(3, 0, 0, 80)]);
    assert_eq!(on(&mut backup, 3, beat(90, 2)), [acked(3, 0, 0, 90)]);
    let more = Message::Entries { first: 3, count: 2, log: bulk(8), sent_at: 95, released: 3, is_awaited: true };
    let replayed = on(&mut backup, 3, Input::Received(of(1, more)));
    assert_eq!(
        replayed,
        [Left { below: 3 }, Replay { first: 3, count: 2, log: bulk(8), sent_at: 95 }, acked(5, 0, 0, 95)]
    );
    let released = Violation::Released { released: 6, acknowledged: 5 };
    let given_up = [Disconnect, Suspect(Suspicion::Violation(released)), Ask(CLAIM_2)];
    assert_eq!(on(&mut backup, 4, beat(99, 6)), given_up);
}

#[test]
fn it_goes_live_when_it_has_won_and_replayed() {
    let mut backup = following();
    on(&mut backup, 1, entries(0, 3, 70));
    assert_eq!(on(&mut backup, 2, Input::Disconnected), [Suspect(Suspicion::Closed), Ask(CLAIM_2)]);
    assert_eq!(on(&mut backup, 2, entries(3, 1, 90)), [], "too late: acknowledged is what counts");
    assert_eq!(on(&mut backup, 3, Input::Arbiter(Answer::Won)), [GoLive { generation: 2, entries: 3, alone: true }]);
    assert_eq!(on(&mut backup, 4, Input::Executed { entries: 3, sent_at: 70 }), []);
    let live = went_live(&backup);
    assert_eq!(on(&mut backup, 4, live), [BecomePrimary]);
    assert_eq!((backup.state(), backup.common().generation, backup.common().entries), (&State::Live, 2, 3));
    let (mut survivor, mut out) = (backup.into_primary(), Vec::new());
    survivor.on(4 * MS, Input::Start, &mut out);
    let all = [primary::Action::Lease { until_ns: u64::MAX }, primary::Action::Release { below: u64::MAX }];
    assert_eq!(out, all);
    assert_eq!((survivor.state(), survivor.common().generation), (&primary::State::Unprotected, 2));
    assert_eq!((survivor.common().entries, survivor.next_deadline()), (3, None));
}

#[test]
fn the_gate_is_shut_before_the_arbiter_is_asked() {
    let mut backup = following();
    let silence = Suspicion::Silence { silence_ns: 200 * MS };
    let given_up = on(&mut backup, 200, entries(0, 3, 70));
    assert_eq!(given_up, [Disconnect, Suspect(silence), Ask(CLAIM_2)], "what waited for it is not acknowledged");
    assert_eq!(backup.common().entries, 0);
}

#[test]
fn either_side_may_need_longer_than_a_time_out_to_make_the_machine() {
    let mut backup = Backup::new(identity(2, "beta"), Settings::default());
    on(&mut backup, 0, Input::Start);
    on(&mut backup, 0, Input::Connected);
    on(&mut backup, 300, Input::Received(message_hello(Role::Primary, 1)));
    assert_eq!(on(&mut backup, 600, Input::Received(of(1, Message::Boot(bulk(5)))))[0], Load(bulk(5)));
    assert!(on(&mut backup, 900, Input::Loaded).contains(&Send(of(1, Message::Welcome))));
    assert_eq!(on(&mut backup, 1200, Input::Received(of(1, Message::Welcome)))[0], acked(0, 0, 0, 0));
    let silence = Suspicion::Silence { silence_ns: 200 * MS };
    let lost = on(&mut backup, 1400, Input::Tick { guest_clock_ns: 0 });
    assert_eq!(lost[..2], [Disconnect, Suspect(silence)], "the guest may have run");
}

#[test]
fn the_loser_stops_and_an_unreachable_arbiter_is_asked_again() {
    let mut backup = following();
    on(&mut backup, 2, Input::Disconnected);
    assert_eq!(on(&mut backup, 3, Input::Arbiter(Answer::Unreachable)), []);
    assert_eq!(backup.next_deadline(), Some(103 * MS));
    assert_eq!(on(&mut backup, 103, Input::Tick { guest_clock_ns: 0 }), [Ask(CLAIM_2)]);
    let holder = identity(1, "alpha").claim(2);
    let lost = on(&mut backup, 104, Input::Arbiter(Answer::Lost(holder.clone())));
    assert_eq!(lost, [Stop(StopReason::Lost { generation: 2, holder })]);
}

#[test]
fn before_it_knows_that_the_guest_runs_it_connects_again_and_never_asks() {
    let mut backup = ready();
    assert_eq!(on(&mut backup, 5, Input::Disconnected), [Suspect(Suspicion::Closed)]);
    assert_eq!(backup.next_deadline(), Some(105 * MS));
    assert_eq!(on(&mut backup, 105, Input::Tick { guest_clock_ns: 0 }), [Connect]);
    assert_eq!(on(&mut backup, 106, Input::Disconnected), [Suspect(Suspicion::Closed)], "nobody there");
    assert_eq!(on(&mut backup, 206, Input::Tick { guest_clock_ns: 0 }), [Connect]);
}

#[test]
fn a_divergence_is_reported_and_stops_it_without_the_arbiter() {
    let mut backup = following();
    let text: Box<str> = "é".repeat(4000).into();
    let cut: Box<str> = "é".repeat(2048).into();
    let diverged = on(&mut backup, 1, Input::Diverged { entry: 1, text });
    let report = Send(of(1, Message::Diverged { entry: 1, text: cut.clone() }));
    assert_eq!(diverged, [report, Disconnect, Stop(StopReason::Diverged { entry: 1, text: cut })]);
}

#[test]
fn a_goodbye_ends_it_after_the_replay_and_without_the_arbiter() {
    let mut backup = following();
    on(&mut backup, 1, entries(0, 3, 70));
    let goodbye = Input::Received(of(1, Message::Goodbye(Goodbye::Ended { entries: 3 })));
    assert_eq!(on(&mut backup, 2, goodbye), [Disconnect]);
    assert_eq!(backup.state(), &State::Finishing);
    assert_eq!(on(&mut backup, 3, Input::GuestEnded), [Stop(StopReason::Ended)]);
}

#[test]
fn a_goodbye_that_counts_other_entries_is_no_orderly_end() {
    for entries_there in [2, 4] {
        let mut backup = following();
        on(&mut backup, 1, entries(0, 3, 70));
        let goodbye = Goodbye::Ended { entries: entries_there };
        let given_up = on(&mut backup, 2, Input::Received(of(1, Message::Goodbye(goodbye))));
        assert_eq!(given_up, [Disconnect, Suspect(Suspicion::Left(goodbye)), Ask(CLAIM_2)]);
    }
}

#[test]
fn a_guest_that_ended_in_replay_waits_for_the_goodbye_or_takes_over() {
    let mut backup = following();
    on(&mut backup, 1, entries(0, 3, 70));
    assert_eq!(on(&mut backup, 2, Input::GuestEnded), []);
    on(&mut backup, 3, Input::Disconnected);
    on(&mut backup, 3, Input::Arbiter(Answer::Won));
    let live = went_live(&backup);
    assert_eq!(on(&mut backup, 4, live), [BecomePrimary]);
    let (mut survivor, mut out) = (backup.into_primary(), Vec::new());
    survivor.on(4 * MS, Input::Start, &mut out);
    assert_eq!(out.last(), Some(&primary::Action::Stop(StopReason::Ended)));
}

#[test]
fn entries_with_a_gap_are_neither_replayed_nor_acknowledged() {
    let mut backup = following();
    on(&mut backup, 1, entries(0, 3, 70));
    let gap = Suspicion::Violation(Violation::Gap { expected: 3, found: 4 });
    assert_eq!(on(&mut backup, 2, entries(4, 1, 80)), [Disconnect, Suspect(gap), Ask(CLAIM_2)]);
}

#[test]
fn a_primary_before_release_0_8_is_refused_by_name() {
    let mut backup = Backup::new(identity(2, "beta"), Settings::default());
    on(&mut backup, 0, Input::Start);
    on(&mut backup, 0, Input::Connected);
    backup.set_peer_outdated(true);
    let refusal = Refusal::Outdated(hello(Role::Primary).host_name);
    assert!(refusal.to_string().ends_with("runs a release before 0.8: install 0.8 there first"));
    let refused = on(&mut backup, 1, Input::Received(message_hello(Role::Primary, 1)));
    assert_eq!(refused, [Send(Envelope::refuse(refusal.clone())), Disconnect, Stop(StopReason::Mismatch(refusal))]);
}

#[test]
fn refusals_stop_it_except_that_it_comes_back_to_a_busy_primary() {
    let connected = || {
        let mut backup = Backup::new(identity(2, "beta"), Settings::default());
        on(&mut backup, 0, Input::Start);
        on(&mut backup, 0, Input::Connected);
        backup
    };
    let refuse = |refusal: Refusal| Input::Received(Envelope::refuse(refusal));
    let other = Refusal::Other { code: 8 };
    let stopped = on(&mut connected(), 1, refuse(other.clone()));
    assert_eq!(stopped, [Disconnect, Stop(StopReason::Refused(other))]);
    let mut backup = connected();
    assert_eq!(on(&mut backup, 1, refuse(Refusal::Busy)), [Disconnect, Suspect(Suspicion::Refused(Refusal::Busy))]);
    assert_eq!(on(&mut backup, 101, Input::Tick { guest_clock_ns: 0 }), [Connect]);
    let two = Refusal::Role(Role::Backup);
    let refused = on(&mut connected(), 1, Input::Received(message_hello(Role::Backup, 0)));
    assert_eq!(refused, [Send(Envelope::refuse(two.clone())), Disconnect, Stop(StopReason::Mismatch(two))]);
}

#[test]
fn the_operator_may_stop_it() {
    let mut backup = following();
    let goodbye = Send(of(1, Message::Goodbye(Goodbye::Operator)));
    assert_eq!(on(&mut backup, 1, Input::StopRequested), [goodbye, Disconnect, Stop(StopReason::Operator)]);
}
