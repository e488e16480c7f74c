//! The planned switch of roles: two real state machines with a simulated connection, and failures of either replica.

use super::*;
use backup::Action as B;
use primary::Action as P;

const READ: primary::Action = P::Ask(Question::Read);
const UNDECIDED: primary::Action = P::NoSwitch(primary::NoSwitch::Undecided);
const CLAIM_3: Question = Question::Claim { expected: Some(2), generation: 3, shared_with: None };
/// The claim for the pair.
const CLAIM_2_SHARED: Question = Question::Claim { expected: Some(1), generation: 2, shared_with: Some(1) };

fn to_p(primary: &mut Primary, now_ms: u64, message: Envelope) -> Vec<primary::Action> {
    on(primary, now_ms, Input::Received(message))
}

fn to_b(backup: &mut Backup, now_ms: u64, message: Envelope) -> Vec<backup::Action> {
    on(backup, now_ms, Input::Received(message))
}

/// A pair of generation 1 at 0 ms; no entries.
fn pair() -> (Primary, Backup) {
    let mut primary = Primary::new(identity(1, "alpha"), Settings::default());
    let mut backup = Backup::new(identity(2, "beta"), Settings::default());
    on(&mut primary, 0, Input::Start);
    on(&mut primary, 0, Input::Connected);
    to_p(&mut primary, 0, message_hello(Role::Backup, 0));
    on(&mut primary, 0, Input::Arbiter(Answer::Holds(None)));
    on(&mut primary, 0, Input::Arbiter(Answer::Won));
    on(&mut backup, 0, Input::Start);
    on(&mut backup, 0, Input::Connected);
    to_b(&mut backup, 0, message_hello(Role::Primary, 1));
    to_b(&mut backup, 0, of(1, Message::Boot(bulk(5))));
    on(&mut backup, 0, Input::Loaded);
    to_p(&mut primary, 0, of(1, Message::Welcome));
    to_b(&mut backup, 0, of(1, Message::Welcome));
    (primary, backup)
}

fn ack(received: u64, received_sent_at: u64) -> Envelope {
    of(1, Message::Ack { received, executed: 0, executed_sent_at: 0, received_sent_at })
}

/// Two entries are acknowledged, and the backup is asked to take over, at 3 ms.
fn handing_over() -> (Primary, Backup) {
    let (mut primary, mut backup) = pair();
    assert_eq!(on(&mut primary, 1, Input::SwitchRequested), [READ]);
    let again = on(&mut primary, 1, Input::SwitchRequested);
    assert_eq!(again, [P::NoSwitch(primary::NoSwitch::UnderWay)]);
    let answer = Input::Arbiter(Answer::Holds(Some(1)));
    assert_eq!(on(&mut primary, 1, answer), [P::SwitchGuest]);
    on(&mut primary, 2, Input::Appended { entries: 2, log: bulk(20), is_awaited: true });
    to_b(
        &mut backup,
        2,
        of(1, Message::Entries { first: 0, count: 2, log: bulk(20), sent_at: 2 * MS, released: 0, is_awaited: true }),
    );
    assert_eq!(on(&mut primary, 2, Input::Parked), [], "not all is acknowledged");
    let handover = of(1, Message::Handover { entries: 2, released: 0 });
    let handed = to_p(&mut primary, 3, ack(2, 2 * MS));
    let lease = P::Lease { until_ns: 182 * MS };
    assert_eq!(handed, [lease, P::Release { below: 2 }, P::Hold, P::Send(handover.clone())]);
    assert_eq!(to_b(&mut backup, 3, handover), [B::Ask(CLAIM_2_SHARED)]);
    assert_eq!(backup.state().phase().as_str(), "taking over");
    (primary, backup)
}

/// The backup has won and goes live at 4 ms; the old primary does not know that yet.
fn took() -> (Primary, Primary) {
    let (primary, mut backup) = handing_over();
    let go_live = B::GoLive { generation: 2, entries: 2, alone: false };
    assert_eq!(on(&mut backup, 4, Input::Arbiter(Answer::Won)), [go_live]);
    let took = B::Send(of(2, Message::Took { sent_at: 4 * MS }));
    let live = went_live(&backup);
    assert_eq!(on(&mut backup, 4, live), [took, B::BecomePrimary]);
    (primary, backup.into_primary())
}

#[test]
fn the_roles_change_and_the_new_primary_lets_nothing_out_before_the_old_one_has_spoken_as_its_backup() {
    let (mut old, mut new) = took();
    assert_eq!(on(&mut new, 4, Input::Start), []);
    assert_eq!((new.state(), new.common().entries, new.common().generation), (&primary::State::Protected, 2, 2));
    let heartbeat = of(1, Message::Heartbeat { sent_at: 1, guest_clock_ns: 0, released: 0 });
    assert_eq!(to_p(&mut new, 5, heartbeat), [], "of the old primary, sent before it knew");
    assert_eq!(to_p(&mut old, 5, ack(2, 2 * MS)), [], "of the old standby, sent before it was asked");
    assert_eq!(to_p(&mut old, 5, of(2, Message::Took { sent_at: 4 * MS })), [P::BecomeBackup]);
    let mut backup = old.into_backup();
    let first = of(2, Message::Ack { received: 2, executed: 2, executed_sent_at: 0, received_sent_at: 4 * MS });
    assert_eq!(on(&mut backup, 5, Input::Start), [B::Send(first.clone())]);
    let lease = P::Lease { until_ns: 184 * MS };
    assert_eq!(to_p(&mut new, 6, first), [lease, P::Release { below: 2 }]);
    let entries = on(&mut new, 6, Input::Appended { entries: 1, log: bulk(10), is_awaited: true });
    let [P::Send(entries)] = entries.as_slice() else { panic!("{entries:?}") };
    let replay = B::Replay { first: 2, count: 1, log: bulk(10), sent_at: 6 * MS };
    assert_eq!(to_b(&mut backup, 7, entries.clone())[0], replay);
    // Back again after a failure.
    let asked = on(&mut backup, 8, Input::Disconnected);
    assert_eq!(asked, [B::Suspect(Suspicion::Closed), B::Ask(CLAIM_3)]);
}

#[test]
fn a_switch_that_cannot_be_leaves_the_guest_alone() {
    use primary::NoSwitch;
    let mut primary = Primary::new(identity(1, "alpha"), Settings::default());
    let refused = on(&mut primary, 0, Input::SwitchRequested);
    assert_eq!(refused, [P::NoSwitch(NoSwitch::Unprotected)]);
    for (answer, why) in [
        (Answer::Unreachable, NoSwitch::Unreachable),
        (Answer::Holds(Some(2)), NoSwitch::Renamed),
        (Answer::Holds(None), NoSwitch::RegisterGone),
    ] {
        let (mut primary, _) = pair();
        assert_eq!(on(&mut primary, 1, Input::SwitchRequested), [READ]);
        assert_eq!(on(&mut primary, 1, Input::Arbiter(answer)), [P::NoSwitch(why)]);
        assert_eq!(on(&mut primary, 1, Input::SwitchRequested), [READ], "and may be asked for again");
    }
}

#[test]
fn a_backup_lost_before_it_was_asked_to_take_over_takes_nothing() {
    let lost = P::NoSwitch(primary::NoSwitch::BackupLost);
    let (mut primary, _) = pair();
    on(&mut primary, 1, Input::SwitchRequested);
    on(&mut primary, 1, Input::Arbiter(Answer::Holds(Some(1))));
    let gone = on(&mut primary, 2, Input::Disconnected);
    assert_eq!(gone, [P::Hold, P::Suspect(Suspicion::Closed), lost.clone(), P::Ask(CLAIM_2)]);
    assert_eq!(on(&mut primary, 3, Input::Parked), [P::TakeBack], "it runs on as after any failure");

    let (mut primary, _) = pair();
    on(&mut primary, 1, Input::SwitchRequested);
    on(&mut primary, 1, Input::Arbiter(Answer::Holds(Some(1))));
    on(&mut primary, 1, Input::Appended { entries: 1, log: bulk(1), is_awaited: true });
    on(&mut primary, 1, Input::Parked);
    let gone = on(&mut primary, 2, Input::Disconnected);
    assert_eq!(gone, [P::Hold, P::Suspect(Suspicion::Closed), lost, P::TakeBack, P::Ask(CLAIM_2)]);
}

#[test]
fn after_the_handover_only_the_arbiter_gives_the_guest_back() {
    let (mut primary, _) = handing_over();
    let lost = on(&mut primary, 4, Input::Disconnected);
    assert_eq!(lost, [P::Suspect(Suspicion::Closed), UNDECIDED, P::BecomeBackup]);
    let mut backup = primary.into_backup();
    assert_eq!(on(&mut backup, 4, Input::Start), [B::Ask(CLAIM_2)]);
    let won = on(&mut backup, 5, Input::Arbiter(Answer::Won));
    assert_eq!(won, [B::GoLive { generation: 2, entries: 2, alone: true }]);
}

#[test]
fn a_backup_that_does_not_take_over_in_time_is_given_up() {
    let (mut primary, _) = handing_over();
    for ms in (100..1000).step_by(100) {
        assert!(!on(&mut primary, ms, Input::DataReceived).contains(&P::Disconnect));
    }
    let given_up = on(&mut primary, 1003, Input::DataReceived);
    assert_eq!(given_up, [P::Disconnect, P::Suspect(Suspicion::NotTaken), UNDECIDED, P::BecomeBackup]);
}

#[test]
fn a_new_primary_lost_before_its_first_word_is_followed_by_the_old_one() {
    let lose = |old: &mut Backup, generation, shared_with| {
        let holder = Claim { shared_with, ..identity(2, "beta").claim(generation) };
        on(old, 5, Input::Arbiter(Answer::Lost(holder)))
    };
    let asking = || {
        let (mut old, _) = took();
        on(&mut old, 5, Input::Disconnected);
        let mut old = old.into_backup();
        on(&mut old, 5, Input::Start);
        old
    };
    let mut old = asking();
    assert_eq!(lose(&mut old, 2, Some(1)), [B::Ask(CLAIM_3)]);
    let won = on(&mut old, 6, Input::Arbiter(Answer::Won));
    assert_eq!(won, [B::GoLive { generation: 3, entries: 2, alone: true }]);
    // The machine log had entries of the new primary.
    assert_eq!(on(&mut old, 7, Input::WentLive { entries: 5 }), [B::BecomePrimary]);
    assert_eq!(old.common().entries, 5);
    let mut old = asking();
    lose(&mut old, 2, Some(1));
    let stopped = lose(&mut old, 3, None);
    assert!(matches!(stopped[..], [B::Stop(StopReason::Lost { generation: 3, .. })]), "the other one lives");
    for (generation, shared_with) in [(2, None), (2, Some(3)), (3, Some(1))] {
        let stopped = lose(&mut asking(), generation, shared_with);
        assert!(matches!(stopped[..], [B::Stop(StopReason::Lost { .. })]), "{generation} was won without this side");
    }
}

#[test]
fn a_new_primary_that_loses_the_old_one_asks_again_before_anything_leaves() {
    // Before it has won.
    let (_, mut backup) = handing_over();
    assert_eq!(on(&mut backup, 4, Input::Disconnected), [B::Suspect(Suspicion::Closed)]);
    assert_eq!(on(&mut backup, 5, Input::Arbiter(Answer::Won)), [B::Ask(CLAIM_3)]);
    let alone = on(&mut backup, 6, Input::Arbiter(Answer::Won));
    assert_eq!(alone, [B::GoLive { generation: 3, entries: 2, alone: true }]);
    // While it is going live.
    let (_, mut backup) = handing_over();
    on(&mut backup, 4, Input::Arbiter(Answer::Won));
    assert_eq!(on(&mut backup, 5, Input::Disconnected), [B::Suspect(Suspicion::Closed)]);
    let live = went_live(&backup);
    assert_eq!(on(&mut backup, 6, live), [B::BecomePrimary]);
    let mut new = backup.into_primary();
    let asked = on(&mut new, 6, Input::Start);
    assert_eq!(asked, [P::Hold, P::Suspect(Suspicion::Closed), P::Ask(CLAIM_3)]);
    // After the process was stopped.
    let (_, mut new) = took();
    let silence = Suspicion::Silence { silence_ns: 297 * MS };
    let asked = on(&mut new, 300, Input::Start);
    assert_eq!(asked, [P::Hold, P::Disconnect, P::Suspect(silence), P::Ask(CLAIM_3)], "the sleep came along");
}

#[test]
fn an_operator_who_wants_a_stop_meanwhile_is_not_forgotten() {
    let (mut old, mut backup) = handing_over();
    assert_eq!(on(&mut old, 4, Input::StopRequested), [], "it stands still");
    to_p(&mut old, 5, of(2, Message::Took { sent_at: 4 * MS }));
    let stopped = on(&mut old.into_backup(), 5, Input::Start);
    assert_eq!(stopped.last(), Some(&B::Stop(StopReason::Operator)));
    on(&mut backup, 4, Input::Arbiter(Answer::Won));
    on(&mut backup, 4, Input::StopRequested);
    let stops = |mut backup: Backup| {
        let live = went_live(&backup);
        on(&mut backup, 4, live);
        assert!(on(&mut backup.into_primary(), 4, Input::Start).contains(&P::StopGuest));
    };
    stops(backup);
    let (mut old, _) = handing_over();
    on(&mut old, 4, Input::StopRequested);
    on(&mut old, 4, Input::Disconnected);
    let mut old = old.into_backup();
    on(&mut old, 4, Input::Start);
    on(&mut old, 4, Input::Arbiter(Answer::Won));
    stops(old);
}

#[test]
fn what_the_old_primary_sends_too_much_is_no_handover() {
    for (entries, released, violation) in
        [(3, 0, Violation::Gap { expected: 2, found: 3 }), (2, 3, Violation::Released { released: 3, acknowledged: 2 })]
    {
        let (_, mut backup) = pair();
        to_b(
            &mut backup,
            2,
            of(
                1,
                Message::Entries { first: 0, count: 2, log: bulk(20), sent_at: 2 * MS, released: 0, is_awaited: true },
            ),
        );
        let given_up = to_b(&mut backup, 3, of(1, Message::Handover { entries, released }));
        assert_eq!(given_up, [B::Disconnect, B::Suspect(Suspicion::Violation(violation)), B::Ask(CLAIM_2)]);
    }
}
