//! Describes log entries in one line each, for `lockstep log` and for reports of a divergence.

use super::entry::{Answer, Body, LogPosition};
use crate::machine::blocks::Outcome;
use crate::machine::digest::REGISTER_NAMES;
use crate::machine::interface::{ConsoleInput, Control};
use std::fmt;

/// The kind of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// [`Body::Clock`].
    Clock,
    /// [`Answer::Entropy`].
    Entropy,
    /// [`Body::Tick`].
    Tick,
    /// [`Body::Console`].
    Console,
    /// [`Body::Output`].
    Output,
    /// [`Body::Digest`].
    Digest,
    /// [`Body::End`].
    End,
    /// [`Body::Packets`].
    Packets,
    /// [`Body::Sent`].
    Sent,
    /// [`Answer::HostName`].
    HostName,
    /// [`Body::DiskRequests`].
    DiskRequests,
    /// [`Body::Disk`].
    Disk,
    /// [`Body::Control`].
    Control,
    /// [`Body::WallClock`].
    WallClock,
    /// [`Body::Preemption`].
    Preemption,
    /// [`Body::Dependency`].
    Dependency,
}

impl Kind {
    /// All kinds, in the order of their numbers in the byte format.
    pub const ALL: [Kind; 16] = [
        Kind::Clock,
        Kind::Entropy,
        Kind::Tick,
        Kind::Console,
        Kind::Output,
        Kind::Digest,
        Kind::End,
        Kind::Packets,
        Kind::Sent,
        Kind::HostName,
        Kind::DiskRequests,
        Kind::Disk,
        Kind::Control,
        Kind::WallClock,
        Kind::Preemption,
        Kind::Dependency,
    ];

    /// The name in the output of `lockstep log`.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Clock => "clock",
            Kind::Entropy => "entropy",
            Kind::Tick => "tick",
            Kind::Console => "console",
            Kind::Output => "output",
            Kind::Packets => "packets",
            Kind::Sent => "sent",
            Kind::HostName => "host",
            Kind::DiskRequests => "asked",
            Kind::Disk => "disk",
            Kind::Control => "control",
            Kind::WallClock => "wall",
            Kind::Preemption => "preempt",
            Kind::Dependency => "depends",
            Kind::Digest => "digest",
            Kind::End => "end",
        }
    }
}

impl Body {
    /// The kind of this body.
    #[inline]
    pub fn kind(&self) -> Kind {
        match self {
            Body::Clock(_) => Kind::Clock,
            Body::Answer(Answer::Entropy(_)) => Kind::Entropy,
            Body::Tick => Kind::Tick,
            Body::Console(_) => Kind::Console,
            Body::Output { .. } => Kind::Output,
            Body::Packets(_) => Kind::Packets,
            Body::Sent { .. } => Kind::Sent,
            Body::Answer(Answer::HostName(_)) => Kind::HostName,
            Body::DiskRequests { .. } => Kind::DiskRequests,
            Body::Disk(_) => Kind::Disk,
            Body::Control(_) => Kind::Control,
            Body::WallClock(_) => Kind::WallClock,
            Body::Preemption(_) => Kind::Preemption,
            Body::Dependency(_) => Kind::Dependency,
            Body::Digest(_) => Kind::Digest,
            Body::End(_) => Kind::End,
        }
    }
}

/// The contents of an entry, without its kind; empty for a tick. Control characters are escaped.
pub fn details(body: &Body) -> String {
    match body {
        Body::Clock(ns) => format!("{}.{:09} s", ns / 1_000_000_000, ns % 1_000_000_000),
        Body::WallClock(ns) => {
            format!("{}.{:09} s since 1970 when the clock was 0", ns / 1_000_000_000, ns % 1_000_000_000)
        }
        Body::Answer(Answer::Entropy(value)) => format!("{value:#018x}"),
        Body::Tick => String::new(),
        Body::Console(input) => {
            let (shown, rest) = input.bytes.split_at(input.bytes.len().min(ConsoleInput::MAX));
            let text = match (shown, rest.len()) {
                ([], _) => "end of input".into(),
                (_, 0) => format!("\"{}\"", shown.escape_ascii()),
                (_, more) => format!("\"{}\" and {more} more bytes", shown.escape_ascii()),
            };
            format!("session {:016x} offset {} {text}", input.session, input.offset)
        }
        Body::Output { length, check } => format!("{length} byte{} check {check:08x}", plural(*length)),
        Body::Packets(packets) => {
            let count = packets.len() as u32;
            format!("{count} packet{} {} bytes", plural(count), packets.bytes().len())
        }
        Body::Dependency(LogPosition { writer, entry }) => {
            format!("log {:016x} generation {} entry {entry}", writer.log, writer.generation)
        }
        Body::Sent { packets, bytes, check } => {
            format!("{packets} packet{} {bytes} bytes check {check:08x}", plural(*packets))
        }
        Body::DiskRequests { requests, bytes, check } => {
            format!("{requests} request{} {bytes} bytes to write check {check:08x}", plural(*requests))
        }
        Body::Disk(completions) if completions.iter().any(|c| c.early_id().is_some()) => {
            let count = completions.len() as u32;
            format!("{count} write{} done early", plural(count))
        }
        Body::Disk(completions) => {
            let failed = completions.iter().filter(|c| c.outcome == Outcome::Failed).count();
            let read: usize = completions.iter().map(|c| read_bytes(&c.outcome)).sum();
            let count = completions.len() as u32;
            format!("{count} request{} done {failed} failed {read} bytes read", plural(count))
        }
        Body::Preemption(part) => {
            let (pages, rest) = (u32::from(part.pages), if part.is_last { " and the processor" } else { "" });
            format!("part {}: {pages} page{}{rest} in {} bytes", part.index, plural(pages), part.bytes.len())
        }
        Body::Control(Control::Attach(image)) => format!("attach {:032x} {} bytes", image.digest, image.bytes),
        Body::Control(control) => format!("{control:?}").to_lowercase(),
        Body::Answer(Answer::HostName(word)) => format!("\"{}\"", host_name_part(*word).escape_ascii()),
        Body::Digest(digest) => {
            let rip = REGISTER_NAMES.iter().zip(digest.registers).find(|(name, _)| **name == "rip");
            let (pages, rip) = (digest.pages.len(), rip.map_or(0, |(_, value)| value));
            format!("memory {:032x} rip {rip:#x} {pages} changed page{}", digest.memory, plural(pages as u32))
        }
        Body::End(reason) => reason.to_string(),
    }
}

fn read_bytes(outcome: &Outcome) -> usize {
    match outcome {
        Outcome::Read(bytes) => bytes.len(),
        Outcome::ReadElsewhere { bytes, .. } => *bytes as usize,
        Outcome::ReadByReference(reference) => reference.bytes as usize,
        Outcome::Done | Outcome::Failed => 0,
    }
}

/// The whole entry without its execution point: kind and [`details`].
pub fn describe(body: &Body) -> String {
    body.to_string()
}

impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Body::Tick => f.write_str(Kind::Tick.name()),
            body => write!(f, "{} {}", body.kind().name(), details(body)),
        }
    }
}

/// The bytes of a part of the host's name, without the padding.
pub fn host_name_part(word: u64) -> Vec<u8> {
    let mut part = word.to_le_bytes().to_vec();
    part.truncate(8 - word.leading_zeros() as usize / 8);
    part
}

fn plural(count: u32) -> &'static str {
    if count == 1 { "" } else { "s" }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::interface::EndReason;

    #[test]
    fn every_kind_reads_as_one_line_without_control_characters() {
        let typed = ConsoleInput { session: 0xbeef, offset: 7, bytes: b"ls \"\x1b[A\xff\r".to_vec() };
        let lines = [
            (Body::Clock(1_000_000_042), "clock 1.000000042 s"),
            (Body::WallClock(1_700_000_000_000_000_042), "wall 1700000000.000000042 s since 1970 when the clock was 0"),
            (Body::Answer(Answer::Entropy(0xabc)), "entropy 0x0000000000000abc"),
            (Body::Tick, "tick"),
            (Body::Console(typed), r#"console session 000000000000beef offset 7 "ls \"\x1b[A\xff\r""#),
            (Body::Output { length: 1, check: 0x2a }, "output 1 byte check 0000002a"),
            (Body::Answer(Answer::HostName(u64::from_le_bytes(*b"al\"pha\n\0"))), r#"host "al\"pha\n""#),
            (Body::End(EndReason::Exit(3)), "end the guest ended with code 3"),
        ];
        for (body, line) in lines {
            assert_eq!(describe(&body), line);
        }
    }
}
