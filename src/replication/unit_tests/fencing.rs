//! A message of an older generation, or of one that has not begun, only ends the connection. Tested for both replicas,
//! for every state with a connection and for every kind of message.

use super::*;
use crate::message::Operation;

/// One message of each kind, chosen so that it would have an effect.
fn every_message() -> Vec<Message> {
    let text = "difference".into();
    vec![
        Message::Hello(Box::new(hello(Role::Primary))),
        Message::Welcome,
        Message::Boot(bulk(9)),
        Message::Transfer(bulk(9)),
        Message::Chunk(bulk(9)),
        Message::State { entries: 3, rest: bulk(9) },
        Message::Entries { first: 3, count: 1, log: bulk(9), sent_at: 90, released: 3, is_awaited: true },
        Message::Horizon { entries: 3, at: ExecutionPoint::new(1, 1), sent_at: 90, released: 3 },
        Message::Ack { received: 3, executed: 3, executed_sent_at: 0, received_sent_at: 2 * MS },
        Message::Heartbeat { sent_at: 90, guest_clock_ns: 70, released: 3 },
        Message::Diverged { entry: 3, text },
        Message::Goodbye(Goodbye::Ended { entries: 3 }),
        Message::Handover { entries: 3, released: 3 },
        Message::Took { sent_at: 3 * MS },
        Message::Forwarded(bulk(9)),
        Message::Operate(Operation::Stop),
    ]
}

fn violation(message: &Message, expected: u64, found: u64) -> Suspicion {
    Suspicion::Violation(Violation::Generation { kind: message.kind(), expected, found })
}

/// A pair of generation 7, with three entries that are not acknowledged, at 2 ms.
fn pair() -> (Primary, Backup) {
    let mut primary = Primary::new(identity(1, "alpha"), Settings::default());
    let mut backup = Backup::new(identity(2, "beta"), Settings::default());
    let (mut p, mut b) = (Vec::new(), Vec::new());
    for input in [
        Input::Start,
        Input::Connected,
        Input::Received(message_hello(Role::Backup, 0)),
        Input::Arbiter(Answer::Holds(Some(6))),
        Input::Arbiter(Answer::Won),
        Input::Received(of(7, Message::Welcome)),
    ] {
        primary.on(0, input, &mut p);
    }
    primary.on(2 * MS, Input::Appended { entries: 3, log: bulk(30), is_awaited: true }, &mut p);
    for input in [
        Input::Start,
        Input::Connected,
        Input::Received(message_hello(Role::Primary, 7)),
        Input::Received(of(7, Message::Boot(bulk(9)))),
        Input::Loaded,
        Input::Received(of(7, Message::Welcome)),
        Input::Received(of(
            7,
            Message::Entries { first: 0, count: 3, log: bulk(30), sent_at: 80, released: 0, is_awaited: true },
        )),
    ] {
        backup.on(0, input, &mut b);
    }
    assert_eq!((primary.state().phase().as_str(), backup.state().phase().as_str()), ("protected", "following"));
    (primary, backup)
}

#[test]
fn a_primary_hears_nothing_of_another_generation() {
    for message in every_message() {
        for found in [0, 6, 8] {
            if found == 0 && message.kind().needs_no_generation() {
                continue;
            }
            let (mut primary, _) = pair();
            let mut out = Vec::new();
            primary.on(3 * MS, Input::Received(of(found, message.clone())), &mut out);
            let claim = Question::Claim { expected: Some(7), generation: 8, shared_with: None };
            use primary::Action::*;
            assert_eq!(out, [Hold, Disconnect, Suspect(violation(&message, 7, found)), Ask(claim)], "{message:?}");
            assert_eq!((primary.acked(), primary.common().left, primary.common().link.fenced.0), (0, 0, 1));
        }
    }
}

#[test]
fn a_backup_hears_nothing_of_another_generation() {
    for message in every_message() {
        for found in [0, 6, 8] {
            if found == 0 && message.kind().needs_no_generation() {
                continue;
            }
            let (_, mut backup) = pair();
            assert!(!backup.common().admits(message.kind(), found));
            let mut out = Vec::new();
            backup.on(3 * MS, Input::Received(of(found, message.clone())), &mut out);
            let claim = Question::Claim { expected: Some(7), generation: 8, shared_with: None };
            use backup::Action::*;
            assert_eq!(out, [Disconnect, Suspect(violation(&message, 7, found)), Ask(claim)], "{message:?}");
            assert_eq!(
                (backup.common().entries, backup.common().guest_clock_ns, backup.common().link.fenced.0),
                (3, 0, 1)
            );
        }
    }
}

#[test]
fn who_has_spoken_for_a_generation_never_speaks_without_one_again() {
    for message in every_message().into_iter().filter(|message| message.kind().needs_no_generation()) {
        let (mut primary, mut backup) = pair();
        let (mut p, mut b) = (Vec::new(), Vec::new());
        primary.on(3 * MS, Input::Received(of(0, message.clone())), &mut p);
        backup.on(3 * MS, Input::Received(of(0, message.clone())), &mut b);
        let suspicion = violation(&message, 7, 0);
        assert!(p.contains(&primary::Action::Suspect(suspicion.clone())), "{p:?}");
        assert!(b.contains(&backup::Action::Suspect(suspicion)), "{b:?}");
    }
}

#[test]
fn the_survivor_and_its_new_backup_hear_nothing_of_the_old_pair() {
    let (_, mut backup) = pair();
    let mut out = Vec::new();
    backup.on(3 * MS, Input::Disconnected, &mut out);
    backup.on(3 * MS, Input::Arbiter(Answer::Won), &mut out);
    let live = went_live(&backup);
    backup.on(3 * MS, live, &mut out);
    let mut survivor = backup.into_primary();
    let mut out = Vec::new();
    survivor.on(3 * MS, Input::Start, &mut out);
    survivor.on(4 * MS, Input::Connected, &mut out);
    // Not even before the new backup knows the generation.
    for hello_first in [false, true] {
        for message in every_message() {
            let mut survivor = survivor.clone();
            let mut out = Vec::new();
            if hello_first {
                survivor.on(4 * MS, Input::Received(message_hello(Role::Backup, 0)), &mut out);
            }
            out.clear();
            survivor.on(4 * MS, Input::Received(of(7, message.clone())), &mut out);
            assert!(out.contains(&primary::Action::Disconnect), "{message:?}: {out:?}");
            assert_eq!(
                (survivor.state().phase().as_str(), survivor.common().link.fenced.0),
                ("unprotected", 1),
                "{message:?}"
            );
        }
    }
    // A backup that accepts an old primary's hello as its first one gives up the connection at the next message of the
    // newer generation.
    let mut fresh = Backup::new(identity(3, "gamma"), Settings::default());
    let mut out = Vec::new();
    fresh.on(4 * MS, Input::Start, &mut out);
    fresh.on(4 * MS, Input::Connected, &mut out);
    fresh.on(4 * MS, Input::Received(message_hello(Role::Primary, 7)), &mut out);
    out.clear();
    let transfer = Message::Transfer(bulk(9));
    let gone = backup::Action::Suspect(violation(&transfer, 7, 8));
    fresh.on(4 * MS, Input::Received(of(8, transfer)), &mut out);
    assert_eq!(out, [backup::Action::Disconnect, gone]);
    assert_eq!(fresh.common().generation, 0);
}

#[test]
fn a_hello_of_a_primary_that_has_won_nothing_is_refused() {
    let mut backup = Backup::new(identity(2, "beta"), Settings::default());
    let mut out = Vec::new();
    backup.on(0, Input::Start, &mut out);
    backup.on(0, Input::Connected, &mut out);
    out.clear();
    backup.on(0, Input::Received(message_hello(Role::Primary, 0)), &mut out);
    let violation = Violation::Generation { kind: Kind::Hello, expected: 1, found: 0 };
    assert_eq!(out, [backup::Action::Disconnect, backup::Action::Suspect(Suspicion::Violation(violation))]);
}
