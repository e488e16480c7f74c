//! A backup that gets checkpoints instead of the log.

use super::*;
use crate::Method;

const SETTINGS: Settings = Settings { start_alone: true, method: Method::Checkpoint { every_ms: 50 }, ..DEFAULT };
const DEFAULT: Settings = Settings {
    heartbeat_ns: 20 * MS,
    timeout_ns: 200 * MS,
    retry_ns: 100 * MS,
    window_bytes: 100,
    backlog_bytes: 200,
    lag_limit_ns: 100 * MS,
    start_alone: false,
    only_after: None,
    starts_after: 0,
    method: Method::Replay,
    machine_log: None,
};

fn appended(entries: u32) -> Input {
    Input::Appended { entries, log: bulk(100), is_awaited: true }
}

fn state(entries: u64) -> Message {
    Message::State { entries, rest: bulk(4) }
}

/// A primary with checkpoints has sent a new backup the state before entry 5, at 0 ms.
fn joining() -> Primary {
    joined_by(message_hello(Role::Backup, 0))
}

fn joined_by(hello: Envelope) -> Primary {
    let mut primary = Primary::new(identity(1, "alpha"), SETTINGS);
    for input in [
        Input::Start,
        Input::Arbiter(Answer::Holds(None)),
        Input::Arbiter(Answer::Won),
        appended(5),
        Input::Connected,
        Input::Received(hello),
        Input::Captured { transfer: 1, entries: 5, rest: bulk(4) },
    ] {
        on(&mut primary, 0, input);
    }
    primary
}

/// The same, and the backup protects the guest.
fn protected() -> Primary {
    protect(joining())
}

fn protect(mut primary: Primary) -> Primary {
    for input in [Input::Left { below: 5 }, Input::Received(of(1, Message::Welcome))] {
        on(&mut primary, 0, input);
    }
    assert_eq!(primary.state(), &primary::State::Protected);
    primary
}

#[test]
fn an_acknowledged_checkpoint_releases_what_came_before_it() {
    use primary::Action::*;
    let mut primary = protected();
    assert_eq!(on(&mut primary, 1, appended(3)), [], "no log is sent, and its window does not count");
    assert_eq!(on(&mut primary, 1, appended(1)), []);
    let captured = Input::Captured { transfer: 1, entries: 8, rest: bulk(4) };
    assert_eq!(on(&mut primary, 2, captured), [Send(of(1, state(8)))]);
    assert_eq!(on(&mut primary, 3, ack(8, 8, 0)), [Release { below: 8 }]);
    let ends = on(&mut primary, 4, Input::GuestEnded);
    let rest = Message::Entries { first: 8, count: 1, log: bulk(100), sent_at: 4 * MS, released: 5, is_awaited: true };
    assert_eq!(ends[0], Send(of(1, rest)), "no checkpoint will have the last entry");
    assert_eq!(on(&mut primary, 5, Input::Captured { transfer: 1, entries: 8, rest: bulk(4) }), [], "too late");
}

#[test]
fn the_log_since_a_checkpoint_has_a_limit() {
    use primary::Action::*;
    let mut primary = protected();
    (0..3).for_each(|_| assert_eq!(on(&mut primary, 1, appended(1)), []));
    let mut ends_now = primary.clone();
    let given_up = on(&mut ends_now, 2, Input::GuestEnded);
    assert_eq!(given_up[..3], [Hold, Disconnect, Suspect(Suspicion::LogDropped)], "the standby lacks what was dropped");
    on(&mut ends_now, 3, Input::Arbiter(Answer::Won));
    assert_eq!(ends_now.state(), &primary::State::Stopped(StopReason::Ended));
    // The next checkpoint includes it.
    on(&mut primary, 2, Input::Captured { transfer: 1, entries: 8, rest: bulk(4) });
    assert_eq!(on(&mut primary, 2, appended(1)), []);
    let ends = on(&mut primary, 3, Input::GuestEnded);
    assert!(matches!(&ends[0], Send(Envelope { message: Message::Entries { first: 8, .. }, .. })), "{ends:?}");
}

#[test]
fn a_joining_backup_hears_of_the_end_also_if_the_log_was_dropped() {
    let mut primary = joining();
    (0..3).for_each(|_| drop(on(&mut primary, 1, appended(1))));
    let ends = on(&mut primary, 2, Input::GuestEnded);
    assert_eq!(ends[0], primary::Action::Send(of(1, Message::Goodbye(Goodbye::Ended { entries: 8 }))));
}

#[test]
fn a_switch_hands_over_when_the_backup_has_the_entries_after_the_last_checkpoint() {
    use primary::Action::*;
    let mut primary = protected();
    on(&mut primary, 1, Input::SwitchRequested);
    assert_eq!(on(&mut primary, 1, Input::Arbiter(Answer::Holds(Some(1)))), [SwitchGuest]);
    on(&mut primary, 1, appended(3));
    on(&mut primary, 1, Input::Captured { transfer: 1, entries: 8, rest: bulk(4) });
    on(&mut primary, 1, appended(1));
    let parked = on(&mut primary, 2, Input::Parked);
    assert!(matches!(&parked[0], Send(Envelope { message: Message::Entries { first: 8, count: 1, .. }, .. })));
    assert_eq!(on(&mut primary, 2, Input::Captured { transfer: 1, entries: 8, rest: bulk(4) }), [], "too late");
    assert_eq!(on(&mut primary, 3, ack(8, 8, 0)), [Release { below: 8 }]);
    let handover = Send(of(1, Message::Handover { entries: 9, released: 5 }));
    assert_eq!(on(&mut primary, 3, ack(9, 8, 0)).last(), Some(&handover));
}

#[test]
fn a_checkpoint_is_acknowledged_when_it_is_complete() {
    use backup::Action::*;
    let mut backup = Backup::new(identity(2, "beta"), Settings::default());
    let hello = Hello::new(Role::Primary, &identity(1, "alpha"), &SETTINGS);
    for input in [
        Input::Start,
        Input::Connected,
        Input::Received(of(1, Message::Hello(Box::new(hello)))),
        Input::Received(of(1, Message::Transfer(bulk(5)))),
        Input::Received(of(1, state(5))),
        Input::Loaded,
        Input::Received(of(1, Message::Welcome)),
    ] {
        on(&mut backup, 0, input);
    }
    assert_eq!(backup.state(), &backup::State::Following);
    assert_eq!(on(&mut backup, 1, Input::Received(of(1, Message::Chunk(bulk(9))))), [Apply(bulk(9))]);
    let complete = on(&mut backup, 2, Input::Received(of(1, state(8))));
    let ack = Message::Ack { received: 8, executed: 8, executed_sent_at: 0, received_sent_at: 0 };
    assert_eq!(complete, [Restore { entries: 8, rest: bulk(4) }, Send(of(1, ack))]);
    let lost = on(&mut backup, 3, Input::Received(of(1, state(7))));
    assert_eq!(lost[0], Disconnect, "an older one");
}
