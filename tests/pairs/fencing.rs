//! Tests that messages of an older generation have no effect.
//!
//! The test sends a message of an earlier pair on the connection of a running one. The receiver closes the connection
//! and reports the message, and the arbiter decides which host continues.

use lockstep_machine::log::frame::{Frame, FrameKind};
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_replication::message::{Envelope, Message};
use support::load::{Job, Load};
use support::pair::Pair;
use support::relay::To;
use support::{Random, eventually, seed};

/// Messages that acknowledge everything, let the guest run forever, and report all output as released.
fn of_the_old_pair(to: To) -> Vec<(FrameKind, Message)> {
    let (all, at) = (u64::MAX, ExecutionPoint::new(u64::MAX, 0));
    match to {
        To::Primary => vec![
            (
                FrameKind::Ack,
                Message::Ack { received: all, executed: all, executed_sent_at: all, received_sent_at: all },
            ),
            (FrameKind::Heartbeat, Message::Heartbeat { sent_at: all, guest_clock_ns: all, released: 0 }),
            (FrameKind::Forwarded, Message::Forwarded(Default::default())),
        ],
        To::Backup => vec![
            (FrameKind::Horizon, Message::Horizon { entries: 0, at, sent_at: all, released: 0 }),
            (FrameKind::Heartbeat, Message::Heartbeat { sent_at: all, guest_clock_ns: all, released: 0 }),
            (FrameKind::Handover, Message::Handover { entries: 0, released: 0 }),
        ],
    }
}

#[test]
fn what_is_said_for_an_older_generation_is_named_and_has_no_effect() {
    let mut random = Random::new(seed());
    for (side, to) in [(0, To::Primary), (1, To::Backup)] {
        for (kind, message) in of_the_old_pair(to) {
            let pair = Pair::start(&Job::Typing.setup());
            let mut load = Load::begin(Job::Typing, pair.console(), &mut random);
            load.work_for(std::time::Duration::from_millis(30), &mut random);
            let mut payload = Vec::new();
            let envelope = Envelope { generation: 0, message };
            let (head, _) = envelope.encode(&mut payload);
            pair.relay().inject(to, &Frame { kind, number: head.number, count: head.count, payload: &payload });
            let named = format!("{kind:?} of the old generation 0: this is 1");
            eventually("it is refused by name", || {
                let said = pair.side(side).said();
                said.iter().any(|line| line.contains(&named)).then_some(())
            });
            // The arbiter decides, and the guest continues normally.
            let survivor = eventually("one lives and the other has stopped", || {
                let gone = [pair.side(0).has_ended(), pair.side(1).has_ended()];
                assert!(gone != [true, true], "nobody lives");
                (0..2).find(|&lives| {
                    gone[1 - lives] && pair.status(lives).is_some_and(|status| status.state.as_str() == "unprotected")
                })
            });
            if survivor == side {
                let fenced = pair.status(side).expect("it lives").messages_fenced;
                assert_eq!(fenced, 1, "{kind:?}");
            }
            load.finish(&mut random);
            println!("{kind:?} to host {side}: host {survivor} lives");
        }
    }
}
