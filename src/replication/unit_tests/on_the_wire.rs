//! Encoding of messages: decoding returns the encoded message, and any other bytes give a message or a specific error.

use crate::message::*;
use crate::{Identity, Method, ReleaseOn, Settings};
use bytes::Bytes;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use proptest::prelude::*;

fn names() -> impl Strategy<Value = Wanted> {
    ("[a-zß]{1,40}", "[a-z]{1,40}").prop_map(|(ours, theirs)| Wanted { ours, theirs })
}

fn hello() -> impl Strategy<Value = Hello> {
    (any::<bool>(), names(), names(), any::<[u64; 3]>()).prop_map(|(primary, vm, names, numbers)| Hello {
        role: if primary { Role::Primary } else { Role::Backup },
        vm: vm.ours,
        host: numbers[0],
        host_name: names.ours,
        control: primary.then_some("10.0.0.1:7701".into()),
        cpu: names.theirs,
        heartbeat_ns: numbers[1],
        timeout_ns: numbers[2],
        method: if primary { Method::Checkpoint { every_ms: 25 } } else { Method::Replay },
        machine_log: primary.then_some(ReleaseOn::Both),
    })
}

fn refusal() -> impl Strategy<Value = Refusal> {
    prop_oneof![
        any::<[u32; 2]>().prop_map(|[ours, theirs]| Refusal::Version { ours, theirs }),
        Just(Refusal::Role(Role::Primary)),
        Just(Refusal::Role(Role::Backup)),
        names().prop_map(Refusal::Vm),
        names().prop_map(Refusal::Cpu),
        any::<[u64; 2]>().prop_map(|[heartbeat_ns, timeout_ns]| Refusal::Times { heartbeat_ns, timeout_ns }),
        Just(Refusal::Busy),
        (100..u32::MAX).prop_map(|code| Refusal::Other { code }),
    ]
}

fn bulk() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

fn message() -> impl Strategy<Value = Message> {
    prop_oneof![
        hello().prop_map(|hello| Message::Hello(Box::new(hello))),
        (ACCEPTED.end() + 1..u32::MAX).prop_map(|version| Message::OtherVersion { version }),
        Just(Message::Welcome),
        refusal().prop_map(|refusal| Message::Refuse(Box::new(refusal))),
        bulk().prop_map(Message::Boot),
        bulk().prop_map(Message::Transfer),
        bulk().prop_map(Message::Chunk),
        (any::<u64>(), bulk()).prop_map(|(entries, rest)| Message::State { entries, rest }),
        any::<[u64; 2]>().prop_map(|[entries, released]| Message::Handover { entries, released }),
        any::<u64>().prop_map(|sent_at| Message::Took { sent_at }),
        bulk().prop_map(Message::Forwarded),
        (0..Operation::ALL.len()).prop_map(|index| Message::Operate(Operation::ALL[index])),
        (any::<[u32; 2]>(), bulk(), any::<[u64; 2]>(), any::<bool>()).prop_map(
            |([first, count], log, [sent_at, released], is_awaited)| {
                Message::Entries { first: first.into(), count: count.max(1), log, sent_at, released, is_awaited }
            }
        ),
        any::<[u64; 5]>().prop_map(|[entries, exits, polls, sent_at, released]| Message::Horizon {
            entries,
            at: ExecutionPoint { exits, polls },
            sent_at,
            released
        }),
        any::<[u64; 4]>().prop_map(|[received, executed, executed_sent_at, received_sent_at]| Message::Ack {
            received,
            executed,
            executed_sent_at,
            received_sent_at
        }),
        any::<[u64; 3]>().prop_map(|[sent_at, guest_clock_ns, released]| Message::Heartbeat {
            sent_at,
            guest_clock_ns,
            released
        }),
        (any::<u64>(), ".{0,200}").prop_map(|(entry, text)| Message::Diverged { entry, text: text.into() }),
        any::<u64>().prop_map(|entries| Message::Goodbye(Goodbye::Ended { entries })),
        Just(Message::Goodbye(Goodbye::Operator)),
    ]
}

fn has_bulk(kind: Kind) -> bool {
    matches!(kind, Kind::Boot | Kind::Transfer | Kind::Chunk | Kind::State | Kind::Entries | Kind::Forwarded)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn what_is_encoded_is_decoded_and_nothing_may_follow(message in message(), generation in any::<u64>()) {
        let mut payload = Vec::new();
        // A hello of another version has no token. Nor has a refusal, which all versions understand.
        let foreign = matches!(message, Message::OtherVersion { .. } | Message::Refuse(_));
        let envelope = Envelope { generation: if foreign { 0 } else { generation }, message };
        let message = &envelope.message;
        let (head, bulk) = envelope.encode(&mut payload);
        payload.extend_from_slice(bulk);
        prop_assert_eq!(&Envelope::decode(head, &payload).unwrap(), &envelope);
        // Only the version of a later hello can be read, so trailing bytes are allowed there.
        let unknown = matches!(message, Message::OtherVersion { .. })
            || matches!(message, Message::Refuse(refusal) if matches!(**refusal, Refusal::Other { .. }))
            || head.kind == Kind::Diverged;
        if !has_bulk(head.kind) && !unknown {
            payload.push(0);
            prop_assert!(Envelope::decode(head, &payload).is_err(), "a byte too many was accepted");
        }
    }

    #[test]
    fn a_frame_of_any_bytes_is_a_message_or_a_named_error(
        kind in prop::sample::select(&Kind::ALL[..]),
        number in prop_oneof![0..3u64, any::<u64>()],
        count in prop_oneof![0..10u32, any::<u32>()],
        payload in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        if let Ok(envelope) = Envelope::decode(Head { kind, number, count }, &payload) {
            let mut again = Vec::new();
            let (head, bulk) = envelope.encode(&mut again);
            prop_assert_eq!((head.kind, head.number), (kind, number));
            prop_assert!(bulk.len() <= payload.len());
        }
    }
}

#[test]
fn a_hello_with_a_name_that_is_none_is_refused() {
    let mut payload = Vec::new();
    let me = Identity::new("vm", 1, "a", "cpu").unwrap();
    let hello = Hello::new(Role::Backup, &me, &Settings::default());
    let name = Hello { host_name: "a\nb".into(), ..hello.clone() };
    for hello in [name, Hello { control: Some("a\nb".into()), ..hello }] {
        payload.clear();
        let envelope = Envelope { generation: 0, message: Message::Hello(Box::new(hello)) };
        let (head, _) = envelope.encode(&mut payload);
        assert!(matches!(Envelope::decode(head, &payload), Err(MessageError::Name(_))));
    }
    let claims_a_gigabyte = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0xfc, 0xff, 0xff, 0xff, 0x3f];
    let decoded = Envelope::decode(Head { kind: Kind::Hello, number: VERSION.into(), count: 0 }, &claims_a_gigabyte);
    let Err(MessageError::Payload { source, .. }) = decoded else { panic!("{decoded:?}") };
    assert!(matches!(source, bincode::error::DecodeError::LimitExceeded), "{source:?}");
}

#[test]
fn a_message_too_short_for_its_token_is_none_and_other_versions_need_none() {
    for kind in Kind::ALL {
        let number = if kind == Kind::Hello { VERSION.into() } else { 0 };
        let decoded = Envelope::decode(Head { kind, number, count: 0 }, &[0; TOKEN_BYTES - 1]);
        let short = matches!(decoded, Err(MessageError::Length { length: 7, .. }));
        assert!(short || kind == Kind::Refuse, "{kind:?}: {decoded:?}");
    }
    for version in (1..*ACCEPTED.start()).chain([ACCEPTED.end() + 1]) {
        let decoded = Envelope::decode(Head { kind: Kind::Hello, number: version.into(), count: 0 }, b"x").unwrap();
        let message = Message::OtherVersion { version };
        assert_eq!(decoded, Envelope { generation: 0, message });
    }
    let busy = Envelope::decode(Head { kind: Kind::Refuse, number: 0, count: 7 }, b"").unwrap();
    assert_eq!(busy, Envelope::refuse(Refusal::Busy));
}

#[test]
fn a_pair_needs_one_model_unless_that_is_waived() {
    let matches = |other, any_model| crate::cpus_match("GenuineIntel family 6 model 85 stepping 4", other, any_model);
    assert!(matches("GenuineIntel family 6 model 85 stepping 7", false));
    assert!(!matches("GenuineIntel family 6 model 8 stepping 4", false));
    assert!(matches("GenuineIntel family 6 model 8 stepping 4", true));
    assert!(!matches("AuthenticAMD family 6 model 85 stepping 4", true));
}
