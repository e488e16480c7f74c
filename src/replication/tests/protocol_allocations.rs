//! Tests that a running pair does not allocate memory for log entries, acknowledgements and heartbeats, on either host.

use bytes::Bytes;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_replication::backup::{self, Backup};
use lockstep_replication::claim::Answer;
use lockstep_replication::common::Replica;
use lockstep_replication::input::Input;
use lockstep_replication::message::{Envelope, Message};
use lockstep_replication::primary::{self, Primary};
use lockstep_replication::{Identity, Settings};
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

struct Counting;

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

// SAFETY: all arguments are passed unchanged to the system's allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller follows the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller follows the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Delivers all messages until neither host sends more.
fn settle(
    now: u64,
    (primary, to_primary): (&mut Primary, &mut Vec<primary::Action>),
    (backup, to_backup): (&mut Backup, &mut Vec<backup::Action>),
) {
    while !(to_primary.is_empty() && to_backup.is_empty()) {
        for action in to_primary.drain(..) {
            match action {
                primary::Action::Send(envelope) => backup.on(now, Input::Received(envelope), to_backup),
                primary::Action::SendBoot => {
                    let boot = primary.common().envelope(Message::Boot(Bytes::new()));
                    backup.on(now, Input::Received(boot), to_backup);
                }
                primary::Action::Ask(_)
                | primary::Action::StartGuest
                | primary::Action::Lease { .. }
                | primary::Action::Release { .. } => {}
                other => panic!("{other:?}"),
            }
        }
        for action in to_backup.drain(..) {
            match action {
                backup::Action::Send(envelope) => primary.on(now, Input::Received(envelope), to_primary),
                backup::Action::Connect
                | backup::Action::Load(_)
                | backup::Action::Left { .. }
                | backup::Action::Replay { .. }
                | backup::Action::RunTo { .. } => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

#[test]
fn the_hot_path_allocates_nothing() {
    let identity = |host| Identity::new("vm", host, "host", "cpu").unwrap();
    let mut primary = Primary::new(identity(1), Settings::default());
    let mut backup = Backup::new(identity(2), Settings::default());
    let (mut p, mut b) = (Vec::with_capacity(16), Vec::with_capacity(16));
    primary.on(0, Input::Start, &mut p);
    backup.on(0, Input::Start, &mut b);
    primary.on(0, Input::Connected, &mut p);
    backup.on(0, Input::Connected, &mut b);
    settle(0, (&mut primary, &mut p), (&mut backup, &mut b));
    for answer in [Answer::Holds(None), Answer::Won] {
        primary.on(0, Input::Arbiter(answer), &mut p);
        settle(0, (&mut primary, &mut p), (&mut backup, &mut b));
    }
    backup.on(0, Input::Loaded, &mut b);
    settle(0, (&mut primary, &mut p), (&mut backup, &mut b));
    assert_eq!((primary.state().phase().as_str(), backup.state().phase().as_str()), ("protected", "following"));

    let (log, mut payload) = (Bytes::from_static(&[7; 20]), Vec::with_capacity(64));
    let before = ALLOCATIONS.get();
    for now in (0..20_000_000_000).step_by(200_000) {
        primary.on(now, Input::Appended { entries: 3, log: log.clone(), is_awaited: true }, &mut p);
        let horizon = Input::Horizon { entries: primary.common().entries, at: ExecutionPoint::new(now, now) };
        primary.on(now, horizon, &mut p);
        primary.on(now, Input::Left { below: primary.acked() }, &mut p);
        primary.on(now, Input::Tick { guest_clock_ns: now }, &mut p);
        backup.on(now, Input::Tick { guest_clock_ns: 0 }, &mut b);
        settle(now, (&mut primary, &mut p), (&mut backup, &mut b));
        // The newest `sent_at` is that of the horizon message, unless both are in the same nanosecond.
        backup.on(now, Input::Executed { entries: primary.common().entries, sent_at: now }, &mut b);
    }
    for number in 0..1000 {
        let message = Message::Ack { received: number, executed: 2, executed_sent_at: 3, received_sent_at: 4 };
        let envelope = Envelope { generation: 7, message };
        payload.clear();
        let (head, _) = envelope.encode(&mut payload);
        assert_eq!(Envelope::decode(head, &payload).unwrap(), envelope);
    }
    let allocated = ALLOCATIONS.get() - before;
    assert_eq!(primary.common().entries, 300_000);
    assert_eq!(primary.acked(), 300_000);
    assert_eq!(allocated, 0);
}
