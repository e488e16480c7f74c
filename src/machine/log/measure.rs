//! Measures the speed of the codec. The caller passes the clock, because `log` has none.

use lockstep_kernels::random::Random;

use super::codec::{CodecError, Decoder, Encoder};
use super::entry::{Answer, Body, Entry};
use crate::machine::digest::{Digest, PageCheck};
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::interface::ConsoleInput;
use crate::machine::packets::{HEADER, Packets};

/// The kind of log to measure with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mix {
    /// A computing guest. Of 3 entries: 2 ticks and a clock read.
    TicksAndClocks,
    /// A busy interactive guest. Of 64 entries: 32 outputs, 16 clock reads, 8 ticks, 6 console inputs, an entropy read,
    /// and a digest with 40 changed pages.
    Interactive,
    /// A guest with a busy network. Of 8 entries: 3 batches of received packets (1, 2 and 4 packets of 60 to 1,514
    /// bytes), 3 of sent packets, a clock read and a tick.
    Network,
}

/// How fast the codec was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CodecRates {
    /// Entries that were encoded and decoded.
    pub entries: u64,
    /// Their encoded bytes.
    pub bytes: u64,
    /// Network packets among them.
    pub packets: u64,
    /// Time for encoding, in nanoseconds of the caller's clock.
    pub encode_ns: u64,
    /// Time for decoding, in nanoseconds of the caller's clock.
    pub decode_ns: u64,
}

/// Why a measurement failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MeasureError {
    /// The codec refused an entry, or bytes that it had encoded itself.
    #[error("the codec refuses what it is measured with")]
    Codec(#[from] CodecError),
    /// An entry was different after decoding.
    #[error("entry {0} came back changed")]
    Changed(u64),
}

/// Entries per turn: about as many as a vCPU or a backup handles at a time, and few enough to stay in the processor's
/// cache.
const TURN: usize = 4096;
/// Entries per turn with packets.
const NETWORK_TURN: usize = 256;

/// Encodes and decodes at least `entries` entries of a mix. `now_ns` reads a clock, in nanoseconds. The times do not
/// include generating the entries and comparing the results.
pub fn measure_codec(mix: Mix, entries: u64, mut now_ns: impl FnMut() -> u64) -> Result<CodecRates, MeasureError> {
    let mut source =
        Source { mix, number: 0, at: ExecutionPoint::BOOT, clock_ns: 0, offset: 0, random: Random::new(1) };
    let (mut encoder, mut decoder) = (Encoder::new(), Decoder::new());
    let entries_per_turn = if mix == Mix::Network { NETWORK_TURN } else { TURN };
    let mut rates = CodecRates { entries: 0, bytes: 0, packets: 0, encode_ns: 0, decode_ns: 0 };
    let (mut bytes, mut decoded) = (Vec::with_capacity(TURN * 64), Vec::with_capacity(TURN));
    while rates.entries < entries {
        let turn: Vec<Entry> = (0..entries_per_turn).map(|_| source.entry()).collect();
        bytes.clear();
        let start = now_ns();
        for entry in &turn {
            encoder.encode(entry, &mut bytes)?;
        }
        rates.encode_ns += now_ns().saturating_sub(start);
        decoded.clear();
        let mut rest = &bytes[..];
        let start = now_ns();
        while !rest.is_empty() {
            decoded.push(decoder.decode(&mut rest)?);
        }
        rates.decode_ns += now_ns().saturating_sub(start);
        if decoded != turn {
            let same = decoded.iter().zip(&turn).take_while(|(a, b)| a == b).count();
            return Err(MeasureError::Changed(rates.entries + same as u64));
        }
        rates.entries += turn.len() as u64;
        rates.packets += turn.iter().map(|entry| entry.body.received().map_or(0, Packets::len) as u64).sum::<u64>();
        rates.bytes += bytes.len() as u64;
    }
    Ok(rates)
}

/// Generates a log of the mix, the same every time.
struct Source {
    mix: Mix,
    number: u64,
    at: ExecutionPoint,
    clock_ns: u64,
    offset: u64,
    random: Random,
}

impl Source {
    fn entry(&mut self) -> Entry {
        let number = self.number;
        self.number += 1;
        let (kind, computing) = match self.mix {
            Mix::TicksAndClocks => (if number % 3 == 2 { 1 } else { 0 }, true),
            Mix::Interactive => (number % 64, false),
            Mix::Network => (number % 8, false),
        };
        // Between two entries: ten milliseconds of computing, or the few safepoints of an interactive guest.
        let far = 1 << (if computing { 14 + self.random.next_u64() % 9 } else { self.random.next_u64() % 14 });
        self.at.polls += self.random.next_u64() % far;
        let body = match (self.mix, kind) {
            (Mix::TicksAndClocks, 0) => Body::Tick,
            (Mix::TicksAndClocks, _) => self.clock(10_000_000),
            (Mix::Interactive, 0) => self.digest(),
            (Mix::Interactive, 1) => Body::Answer(Answer::Entropy(self.random.next_u64())),
            (Mix::Interactive, 2..8) => self.console(),
            (Mix::Interactive, 8..16) => Body::Tick,
            (Mix::Interactive, 16..32) => self.clock(300_000),
            (Mix::Network, kind @ 0..3) => self.packets(1 << kind),
            (Mix::Network, 3..6) => {
                let packets = 1 + (self.random.next_u64() % 4) as u32;
                Body::Sent { packets, bytes: packets * 78, check: self.random.next_u64() as u32 }
            }
            (Mix::Network, 6) => self.clock(1_000_000),
            (Mix::Network, _) => Body::Tick,
            (Mix::Interactive, _) => {
                Body::Output { length: 1 + (self.random.next_u64() % 80) as u32, check: self.random.next_u64() as u32 }
            }
        };
        // Every answer and every output has its own exit.
        if !matches!(body, Body::Tick | Body::Console(_) | Body::Packets(_) | Body::Digest(_)) {
            self.at.exits += 1 + if computing { 0 } else { self.random.next_u64() % 4 };
        }
        Entry { at: self.at, body }
    }

    fn clock(&mut self, up_to_ns: u64) -> Body {
        self.clock_ns += self.random.next_u64() % up_to_ns;
        Body::Clock(self.clock_ns)
    }

    fn console(&mut self) -> Body {
        let bytes = vec![b'x'; 1 + (self.random.next_u64() % 16) as usize];
        let input = ConsoleInput { session: 0x5e55_1011, offset: self.offset, bytes };
        self.offset += input.bytes.len() as u64;
        Body::Console(input)
    }

    fn packets(&mut self, count: usize) -> Body {
        let frame = [self.random.next_u64() as u8; 1514];
        let mut packets = Packets::new();
        for _ in 0..count {
            packets.push_frame(&[0; HEADER], &frame[..60 + self.random.next_u64() as usize % 1455]);
        }
        Body::Packets(packets)
    }

    fn digest(&mut self) -> Body {
        let mut registers = [0; 18];
        registers.fill_with(|| self.random.next_u64());
        let pages = (0..40).map(|i| PageCheck { page: i * 7, check: self.random.next_u64() as u16 }).collect();
        Body::Digest(Box::new(Digest {
            memory: u128::from(self.random.next_u64()) << 64 | u128::from(self.random.next_u64()),
            registers,
            system: 1,
            fpu: self.random.next_u64(),
            devices: self.random.next_u64(),
            pages,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mix_is_measured_by_the_clock_given() {
        for mix in [Mix::TicksAndClocks, Mix::Interactive, Mix::Network] {
            let mut now = 0;
            let rates = measure_codec(mix, 10_000, || {
                now += 5;
                now
            });
            let rates = rates.unwrap();
            let turns = if mix == Mix::Network { 40 } else { 3 };
            let entries = turns * if mix == Mix::Network { 256 } else { 4096 };
            assert_eq!((rates.entries, rates.encode_ns, rates.decode_ns), (entries, 5 * turns, 5 * turns));
        }
    }
}
