//! Log entries: all non-deterministic input of a guest, and checks of what it did, in order.

use crate::machine::blocks::{Completions, Operation, Request};
use crate::machine::digest::Digest;
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::interface::{ConsoleInput, Control, EndReason, Question};
use crate::machine::packets::Packets;
use crate::machine::preemption::Part;

/// One entry of the log. Entries are numbered from 0, and their execution points never decrease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The execution point at which it happened.
    pub at: ExecutionPoint,
    /// What happened.
    pub body: Body,
}

/// What happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// The guest's clock, nanoseconds since boot; never decreases. Either an answer, because the guest has read it, or
    /// an event that updates the guest's time record after other events. The execution shows which: an answer belongs
    /// to the exit that asks, and events come after all answers of an exit.
    Clock(u64),
    /// Event: from here on, the wall clock is this far ahead of the guest's clock, nanoseconds since 1970 UTC.
    WallClock(u64),
    /// Answer: the guest asked its host something other than the clock.
    Answer(Answer),
    /// Event: the timer ticked.
    Tick,
    /// Event: input reached the console.
    Console(ConsoleInput),
    /// Output: the guest wrote to its console.
    Output {
        /// How many bytes.
        length: u32,
        /// Low 32 bits of the XXH3 of the bytes.
        check: u32,
    },
    /// Event: packets reached the network card; never none.
    Packets(Packets),
    /// Packets after this entry may have left their sender early. Its log must keep this position, or all from here on is
    /// an orphan (`docs/internals/early-packets.md`). The guest does not notice this entry.
    Dependency(LogPosition),
    /// Output: the guest sent packets.
    Sent {
        /// How many; never 0.
        packets: u32,
        /// How many bytes, headers included.
        bytes: u32,
        /// Low 32 bits of the XXH3 of the bytes.
        check: u32,
    },
    /// Output: the guest made disk requests.
    DiskRequests {
        /// How many requests; never 0.
        requests: u32,
        /// Bytes that they write, in all.
        bytes: u32,
        /// Low 32 bits of the XXH3 of all of them.
        check: u32,
    },
    /// Event: disk requests completed; never none.
    Disk(Completions),
    /// Event: an operator's command.
    Control(Control),
    /// The guest ran on from here without reaching an execution point, and was preempted: a part of its state then.
    Preemption(Box<Part>),
    /// Check: a digest of the machine's state here.
    Digest(Box<Digest>),
    /// The guest ended here. Always the last entry.
    End(EndReason),
}

/// The host's answer to a question of the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Random bytes.
    Entropy(u64),
    /// A part of the host's name: eight bytes, little endian.
    HostName(u64),
}

/// The host that writes a machine log, from its boot or takeover on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, bincode::Encode, bincode::Decode)]
pub struct WriterId {
    /// The log's number.
    pub log: u64,
    /// The generation in which the host has begun or recovered it.
    pub generation: u64,
}

/// An entry of a machine log, as its writer knows it. After a restore, another entry may have the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, bincode::Encode, bincode::Decode)]
pub struct LogPosition {
    /// The writer.
    pub writer: WriterId,
    /// The entry's number.
    pub entry: u64,
}

impl Entry {
    /// Changes the entry for tests of divergence: sets a clock one second ahead, flips a bit of the value, or, if there
    /// is none, moves the entry to the next safepoint.
    pub fn tamper(&mut self) {
        match &mut self.body {
            Body::Clock(ns) | Body::WallClock(ns) => *ns = ns.saturating_add(1_000_000_000),
            Body::Answer(Answer::Entropy(value) | Answer::HostName(value)) => *value ^= 1,
            Body::Output { check, .. } | Body::Sent { check, .. } | Body::DiskRequests { check, .. } => *check ^= 1,
            Body::Digest(digest) => digest.memory ^= 1,
            Body::End(EndReason::Exit(code)) => *code ^= 1,
            Body::Console(input) if !input.bytes.is_empty() => input.bytes[0] ^= 1,
            // A replay would run for ever in search of a later safepoint, so this drops the state instead.
            Body::Preemption(part) => part.bytes.clear(),
            Body::Tick
            | Body::Console(_)
            | Body::Packets(_)
            | Body::Dependency(_)
            | Body::Disk(_)
            | Body::Control(_)
            | Body::End(_) => self.at.polls += 1,
        }
    }
}

impl Body {
    /// The entry for the answer to `question`.
    pub fn answer(question: Question, value: u64) -> Body {
        match question {
            Question::Clock => Body::Clock(value),
            Question::Entropy => Body::Answer(Answer::Entropy(value)),
            Question::HostName { .. } => Body::Answer(Answer::HostName(value)),
        }
    }

    /// The answer to `question`, if this entry is one.
    pub fn answer_to(&self, question: Question) -> Option<u64> {
        match (question, self) {
            (Question::Clock, Body::Clock(value))
            | (Question::Entropy, Body::Answer(Answer::Entropy(value)))
            | (Question::HostName { .. }, Body::Answer(Answer::HostName(value))) => Some(*value),
            _ => None,
        }
    }

    /// The packets that reached the network card, if this entry has any.
    pub fn received(&self) -> Option<&Packets> {
        if let Body::Packets(packets) = self { Some(packets) } else { None }
    }

    /// The output entry for these packets.
    pub fn sent(packets: &Packets) -> Body {
        let bytes = packets.bytes();
        Body::Sent { packets: packets.len() as u32, bytes: bytes.len() as u32, check: output_check(bytes) }
    }
}

impl Body {
    /// The output entry for these requests.
    pub fn disk_requests(requests: &[Request]) -> Body {
        let mut hash = xxhash_rust::xxh3::Xxh3Default::new();
        let mut bytes = 0;
        for request in requests {
            let (kind, flag) = match &request.operation {
                Operation::Read { .. } => (0u8, false),
                Operation::Write { .. } => (1, false),
                Operation::Flush => (2, false),
                Operation::Discard { .. } => (3, false),
                Operation::WriteZeroes { may_unmap, .. } => (4, *may_unmap),
            };
            let (start, length) = request.operation.extent().unwrap_or_default();
            hash.update(&[kind, flag.into()]);
            for word in [request.id, start, length] {
                hash.update(&word.to_le_bytes());
            }
            if let Operation::Write { data, .. } = &request.operation {
                hash.update(data);
                bytes += data.len() as u32;
            }
        }
        Body::DiskRequests { requests: requests.len() as u32, bytes, check: hash.digest() as u32 }
    }
}

/// The check of an [`Output`](Body::Output) or [`Sent`](Body::Sent) entry: low 32 bits of the XXH3 of the bytes.
pub fn output_check(bytes: &[u8]) -> u32 {
    xxhash_rust::xxh3::xxh3_64(bytes) as u32
}
