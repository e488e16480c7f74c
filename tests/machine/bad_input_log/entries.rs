//! Random entries of a log.

use lockstep_machine::log::entry::{Answer, Body, Entry, LogPosition, WriterId};
use lockstep_machine::machine::blocks::{Completion, Completions, MAX_REQUEST, Outcome, Reference};
use lockstep_machine::machine::digest::{Digest, PageCheck};
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::{ConsoleInput, Control, EndReason};
use lockstep_machine::machine::packets::{HEADER, Packets};
use lockstep_machine::machine::preemption::Part;
use lockstep_machine::machine::snapshot::RootImageId;
use proptest::collection::vec;
use proptest::prelude::*;

/// Numbers of every magnitude, including the limits of each.
pub fn number() -> impl Strategy<Value = u64> {
    (0..64u32, any::<u64>(), 0..8u8).prop_map(|(shift, value, form)| match form {
        0 => 0,
        1 => (1 << shift) - 1,
        2 => 1 << shift,
        3 => u64::MAX >> shift,
        _ => value >> shift,
    })
}

fn digest() -> impl Strategy<Value = Digest> {
    let pages = vec((number(), any::<u16>()), 0..6);
    (any::<u128>(), [number(), number(), number(), number()], vec((0..18usize, number()), 0..4), pages).prop_map(
        |(memory, [first, system, fpu, devices], registers, pages)| {
            let mut digest = Digest { memory, registers: [first; 18], system, fpu, devices, pages: Vec::new() };
            registers.into_iter().for_each(|(register, value)| digest.registers[register] = value);
            digest.pages = pages.into_iter().map(|(page, check)| PageCheck { page: page as u32, check }).collect();
            digest.pages.sort_by_key(|page| page.page);
            digest.pages.dedup_by_key(|page| page.page);
            digest
        },
    )
}

/// A few packets with random contents, or very many. Some have a header that is not zero.
fn packets() -> impl Strategy<Value = Packets> {
    let header = prop_oneof![3 => Just([0; HEADER]), 1 => any::<[u8; HEADER]>()];
    let frames = prop_oneof![
        8 => vec((header.clone(), vec(any::<u8>(), 14..40)), 1..5),
        1 => vec((header.clone(), Just(vec![7; 14])), 1..=Packets::MAX_COUNT),
        1 => vec((header, (14..1600usize).prop_map(|length| vec![7; length])), 1..20),
    ];
    frames.prop_map(|frames| {
        let mut packets = Packets::new();
        frames.iter().for_each(|(header, frame)| assert!(packets.push_frame(header, frame)));
        packets
    })
}

fn sent() -> impl Strategy<Value = Body> {
    let bytes = |packets: u32| {
        let most = (packets as usize * Packets::MAX_PACKET).min(Packets::MAX_BYTES) as u32;
        packets * Packets::MIN_PACKET as u32..=most
    };
    let counts = (1..=Packets::MAX_COUNT as u32).prop_flat_map(move |packets| (Just(packets), bytes(packets)));
    (counts, any::<u32>()).prop_map(|((packets, bytes), check)| Body::Sent { packets, bytes, check })
}

fn completions() -> impl Strategy<Value = Completions> {
    let outcome = prop_oneof![
        Just(Outcome::Done),
        Just(Outcome::Failed),
        vec(any::<u8>(), 1..600).prop_map(Outcome::Read),
        (1..=MAX_REQUEST as u32, any::<u64>()).prop_map(|(bytes, check)| Outcome::ReadElsewhere { bytes, check }),
        (1..=MAX_REQUEST as u32, any::<u64>(), any::<u64>(), (number(), number()), number()).prop_map(
            |(bytes, check, volume, snapshot, at)| Outcome::ReadByReference(Reference {
                volume,
                snapshot,
                at,
                bytes,
                check
            })
        ),
    ];
    vec((number(), outcome).prop_map(|(id, outcome)| Completion { id: id >> 3, outcome }), 1..5)
}

fn body() -> impl Strategy<Value = Body> {
    let input = (0..3u64, number(), vec(any::<u8>(), 1..=ConsoleInput::MAX.min(8)));
    prop_oneof![
        4 => number().prop_map(Body::Clock),
        1 => number().prop_map(|value| Body::Answer(Answer::Entropy(value))),
        4 => Just(Body::Tick),
        2 => input.prop_map(|(session, offset, bytes)| Body::Console(ConsoleInput { session, offset, bytes })),
        2 => (any::<u32>(), any::<u32>()).prop_map(|(length, check)| Body::Output { length, check }),
        2 => packets().prop_map(Body::Packets),
        1 => sent(),
        1 => number().prop_map(|value| Body::Answer(Answer::HostName(value))),
        1 => number().prop_map(Body::WallClock),
        1 => (number(), number(), number()).prop_map(|(log, generation, entry)| {
            Body::Dependency(LogPosition { writer: WriterId { log, generation }, entry })
        }),
        1 => (number(), any::<u128>())
            .prop_map(|(bytes, digest)| Body::Control(Control::Attach(RootImageId { bytes, digest }))),
        1 => (1..=256u32, any::<u32>(), any::<u32>())
            .prop_map(|(requests, bytes, check)| Body::DiskRequests { requests, bytes, check }),
        2 => completions().prop_map(Body::Disk),
        1 => prop_oneof![Just(Control::Pause), Just(Control::Resume), Just(Control::Reset), Just(Control::Switch)]
            .prop_map(Body::Control),
        1 => (any::<u32>(), any::<bool>(), 1..=Part::MAX_PAGES as u8, vec(any::<u8>(), 1..40))
            .prop_map(|(index, is_last, pages, bytes)| Body::Preemption(Box::new(Part { index, is_last, pages, bytes }))),
        1 => digest().prop_map(|digest| Body::Digest(Box::new(digest))),
    ]
}

fn end() -> impl Strategy<Value = EndReason> {
    prop_oneof![
        any::<u8>().prop_map(EndReason::Exit),
        Just(EndReason::Stopped),
        Just(EndReason::HaltedForever),
        Just(EndReason::TripleFault),
        number().prop_map(EndReason::CannotExecute),
    ]
}

/// The entries of a log. Positions, clock and offsets grow by random steps of every magnitude, without overflow.
pub fn log() -> impl Strategy<Value = Vec<Entry>> {
    (vec(((prop_oneof![Just(0), Just(0), number()], number()), body()), 0..8), proptest::option::of(end())).prop_map(
        |(steps, end)| {
            let (mut at, mut clock_ns, mut streams) = (ExecutionPoint::BOOT, 0u64, [0u64; 3]);
            let mut entries = Vec::new();
            for ((exits, polls), mut body) in steps {
                let last_exits = at.exits;
                at.exits = at.exits.saturating_add(exits);
                // The poll count may restart after an exit.
                let anew = at.exits > last_exits && polls % 5 == 0;
                at.polls = if anew { polls } else { at.polls.saturating_add(polls) };
                match &mut body {
                    Body::Clock(ns) => {
                        clock_ns = clock_ns.saturating_add(*ns);
                        *ns = clock_ns;
                    }
                    Body::Console(input) => {
                        // Mostly the next offset of the stream, sometimes any offset.
                        let stream = &mut streams[input.session as usize];
                        if input.offset % 3 > 0 {
                            input.offset = *stream;
                        }
                        *stream = input.offset.wrapping_add(input.bytes.len() as u64);
                    }
                    Body::Answer(_)
                    | Body::Tick
                    | Body::Output { .. }
                    | Body::Packets(_)
                    | Body::Sent { .. }
                    | Body::DiskRequests { .. }
                    | Body::Disk(_)
                    | Body::Control(_)
                    | Body::WallClock(_)
                    | Body::Preemption(_)
                    | Body::Dependency(_)
                    | Body::Digest(_)
                    | Body::End(_) => {}
                }
                entries.push(Entry { at, body });
            }
            entries.extend(end.map(|reason| Entry { at, body: Body::End(reason) }));
            entries
        },
    )
}
