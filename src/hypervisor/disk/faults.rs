//! Injects faults into an image, for tests and to see how a guest handles them. The help texts do not mention it.
//! Example: `--disk FILE,faults=seed:7+errors:0.01+short:0.2+delay:0.1@2000+full:0.01+volatile`.
//!
//! | setting | what it does |
//! | --- | --- |
//! | `seed:N` | the same number gives the same faults for the same calls in the same order |
//! | `errors:P` | a call fails with EIO, with this probability, and does nothing |
//! | `full:P` | a write fails with ENOSPC |
//! | `short:P` | a read or write processes fewer bytes than asked |
//! | `delay:P@US` | a call takes up to this many microseconds longer |
//! | `stall:US` | the first flush takes this many microseconds longer, as with a full cache |
//! | `volatile` | written data stays in this process until a flush |
//!
//! With `volatile`, a flush writes the data block by block in random order. If the process is killed first, the data is
//! lost, so SIGKILL simulates a power failure. Do not use it in a pair with a shared image when only one host
//! fails: the survivor expects that written data is on the storage. Use it with a single machine, with separate images,
//! or when both hosts fail.
#![allow(clippy::disallowed_methods, reason = "a slow disk takes time")]

use std::collections::BTreeMap;
use std::io;
use std::str::FromStr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use lockstep_kernels::random::Random;
use lockstep_machine::machine::blocks::SECTOR;
use lockstep_store::nbd::remote::Remote;
use nix::libc;

use super::medium::Medium;
use crate::status::VolumeStatus;

/// The faults and their probabilities (0 to 1).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FaultSpec {
    /// Seed of the random numbers.
    pub seed: u64,
    /// A call fails with EIO.
    pub errors: f64,
    /// A write fails with ENOSPC.
    pub full: f64,
    /// A read or write processes fewer bytes than asked.
    pub short: f64,
    /// A call takes longer.
    pub delay: f64,
    /// The longest delay, microseconds.
    pub delay_us: u64,
    /// The delay of the first flush, microseconds.
    pub stall_us: u64,
    /// Whether writes are lost if the process is killed before a flush.
    pub volatile: bool,
}

/// A part of `faults=` that is not valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a fault (seed:N, errors:P, full:P, short:P, delay:P@US, stall:US, volatile; joined by `+`; P from 0 \
         to 1)"
)]
pub struct FaultSpecError(String);

impl FromStr for FaultSpec {
    type Err = FaultSpecError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut spec = FaultSpec::default();
        for word in text.split('+') {
            let wrong = || FaultSpecError(word.into());
            let probability = |text: &str| text.parse().ok().filter(|p| (0.0..=1.0).contains(p)).ok_or_else(wrong);
            match word.split_once(':') {
                None if word == "volatile" => spec.volatile = true,
                Some(("seed", value)) => spec.seed = value.parse().map_err(|_| wrong())?,
                Some(("stall", value)) => spec.stall_us = value.parse().map_err(|_| wrong())?,
                Some(("errors", value)) => spec.errors = probability(value)?,
                Some(("full", value)) => spec.full = probability(value)?,
                Some(("short", value)) => spec.short = probability(value)?,
                Some(("delay", value)) => {
                    let (p, us) = value.split_once('@').ok_or_else(wrong)?;
                    (spec.delay, spec.delay_us) = (probability(p)?, us.parse().map_err(|_| wrong())?);
                }
                _ => return Err(wrong()),
            }
        }
        Ok(spec)
    }
}

fn happens(random: &mut Random, probability: f64) -> bool {
    probability > 0.0 && (random.next_u64() >> 11) as f64 / ((1u64 << 53) as f64) < probability
}

type Sector = [u8; SECTOR as usize];

struct State {
    random: Random,
    /// Delay of the next flush.
    stall_us: u64,
    /// Written but not flushed sectors, by number.
    cache: BTreeMap<u64, Sector>,
}

/// Repeats `call` until `size` bytes are processed.
fn whole(size: usize, mut call: impl FnMut(usize) -> io::Result<usize>) -> io::Result<()> {
    let mut done = 0;
    while done < size {
        match call(done)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            more => done += more,
        }
    }
    Ok(())
}

/// A medium with faults.
pub(crate) struct Faulty<M> {
    inner: M,
    spec: FaultSpec,
    /// Short calls process a multiple of this many bytes, as with a kernel.
    align: u64,
    state: Mutex<State>,
}

impl<M: Medium> Faulty<M> {
    /// Adds the faults of `spec` to `inner`, which uses blocks of `align` bytes.
    pub fn new(inner: M, spec: FaultSpec, align: u64) -> Self {
        let state =
            Mutex::new(State { random: Random::new(spec.seed), stall_us: spec.stall_us, cache: BTreeMap::new() });
        Faulty { inner, spec, align: align.max(SECTOR), state }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Delays a call or makes it fail, by chance.
    fn inject(&self, full: f64) -> io::Result<()> {
        let (error, is_full, delay_us) = {
            let random = &mut self.state().random;
            let delay_us = if happens(random, self.spec.delay) { random.below(self.spec.delay_us + 1) } else { 0 };
            (happens(random, self.spec.errors), happens(random, full), delay_us)
        };
        if delay_us > 0 {
            thread::sleep(Duration::from_micros(delay_us));
        }
        match (error, is_full) {
            (true, _) => Err(io::Error::from_raw_os_error(libc::EIO)),
            (false, true) => Err(io::Error::from_raw_os_error(libc::ENOSPC)),
            (false, false) => Ok(()),
        }
    }

    /// How many of `length` bytes a call processes.
    fn cut(&self, length: usize) -> usize {
        let random = &mut self.state().random;
        let blocks = length as u64 / self.align;
        if blocks > 1 && happens(random, self.spec.short) {
            return ((1 + random.below(blocks - 1)) * self.align) as usize;
        }
        length
    }

    /// Removes a range from the cache and clears it on the medium, with no flush in between.
    fn forget(&self, at: u64, length: u64, clear: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut state = self.state();
        let (from, to) = (at / SECTOR, (at + length) / SECTOR);
        state.cache.retain(|sector, _| !(from..to).contains(sector));
        clear()
    }
}

impl<M: Medium> Medium for Faulty<M> {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.inject(0.0)?;
        let length = self.cut(buffer.len());
        // Hold the lock during the read, because a flush removes sectors from the cache.
        let state = self.state();
        let read = self.inner.read_at(&mut buffer[..length], at)?;
        for (index, part) in buffer[..read].chunks_exact_mut(SECTOR as usize).enumerate() {
            if let Some(sector) = state.cache.get(&(at / SECTOR + index as u64)) {
                part.copy_from_slice(sector);
            }
        }
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        self.inject(self.spec.full)?;
        let length = self.cut(bytes.len());
        if !self.spec.volatile {
            return self.inner.write_at(&bytes[..length], at);
        }
        let mut state = self.state();
        for (index, sector) in bytes[..length].as_chunks().0.iter().enumerate() {
            state.cache.insert(at / SECTOR + index as u64, *sector);
        }
        Ok(length)
    }

    fn sync(&self) -> io::Result<()> {
        self.inject(0.0)?;
        let stall_us = std::mem::take(&mut self.state().stall_us);
        thread::sleep(Duration::from_micros(stall_us));
        let mut state = self.state();
        let block = self.align / SECTOR;
        let mut blocks: Vec<u64> = state.cache.keys().map(|sector| sector / block).collect();
        blocks.dedup();
        for last in (1..blocks.len()).rev() {
            let other = state.random.below(last as u64 + 1) as usize;
            blocks.swap(last, other);
        }
        // Write whole blocks from aligned memory, because the medium may use O_DIRECT.
        let size = self.align as usize;
        let mut memory = vec![0; 2 * size];
        let start = memory.as_ptr().align_offset(size);
        let bytes = &mut memory[start..][..size];
        for number in blocks {
            let at = number * self.align;
            let sectors = number * block..(number + 1) * block;
            if state.cache.range(sectors.clone()).count() < block as usize {
                whole(size, |done| self.inner.read_at(&mut bytes[done..], at + done as u64))?;
            }
            for (sector, part) in sectors.clone().zip(bytes.chunks_exact_mut(SECTOR as usize)) {
                if let Some(written) = state.cache.get(&sector) {
                    part.copy_from_slice(written);
                }
            }
            whole(size, |done| self.inner.write_at(&bytes[done..], at + done as u64))?;
            for sector in sectors {
                state.cache.remove(&sector);
            }
        }
        self.inner.sync()
    }

    fn punch(&self, at: u64, length: u64) -> io::Result<()> {
        self.inject(0.0)?;
        self.forget(at, length, || self.inner.punch(at, length))
    }

    fn zero(&self, at: u64, length: u64) -> io::Result<()> {
        self.inject(self.spec.full)?;
        self.forget(at, length, || self.inner.zero(at, length))
    }

    fn data_from(&self, from: u64) -> io::Result<Option<(u64, u64)>> {
        let inner = self.inner.data_from(from)?;
        let state = self.state();
        let Some((sector, _)) = state.cache.range(from / SECTOR..).next() else { return Ok(inner) };
        let begin = (sector * SECTOR).max(from);
        Ok(match inner {
            Some((first, end)) if first <= begin => Some((first, end)),
            Some(_) | None => Some((begin, (sector + 1) * SECTOR)),
        })
    }

    fn writes_through(&self) -> bool {
        !self.spec.volatile && self.inner.writes_through()
    }

    fn set_timeout(&self, timeout: Option<Duration>) {
        self.inner.set_timeout(timeout);
    }

    fn trouble(&self) -> Option<String> {
        self.inner.trouble()
    }

    fn volume(&self) -> Option<VolumeStatus> {
        self.inner.volume()
    }

    fn remote(&self) -> Option<&Remote> {
        self.inner.remote()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::image::{Buffer, Image, ImageError};
    use crate::disk::medium::RawFile;
    use lockstep_machine::machine::blocks::{Operation, Outcome};

    fn image(file: &std::path::Path, spec: &str) -> Image {
        let raw = RawFile::open(file, false, false).unwrap();
        let size = raw.size();
        Image::new(Box::new(Faulty::new(raw, spec.parse().unwrap(), 1)), size, 1, false)
    }

    fn file(bytes: u64) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(bytes).unwrap();
        file
    }

    fn write(image: &Image, sector: u64, byte: u8, sectors: usize) -> Result<Outcome, ImageError> {
        image.perform(&Operation::Write { sector, data: vec![byte; sectors * 512] }, &mut Buffer::default(), &|| Ok(()))
    }

    #[test]
    fn an_unflushed_write_is_read_here_and_lost_with_the_process_and_a_flushed_one_is_kept() {
        let file = file(64 << 10);
        let disk = image(file.path(), "seed:1+volatile");
        write(&disk, 3, 7, 4).unwrap();
        assert_eq!(disk.read(3 * 512, 2048, &mut Buffer::default()).unwrap(), [7; 2048]);
        assert_eq!(disk.data_from(0).unwrap(), Some((1536, 2048)), "a copy must not miss it");
        assert!(std::fs::read(file.path()).unwrap().iter().all(|byte| *byte == 0), "not there yet");
        disk.perform(&Operation::Flush, &mut Buffer::default(), &|| Ok(())).unwrap();
        write(&disk, 3, 9, 1).unwrap();
        drop(disk);
        assert_eq!(std::fs::read(file.path()).unwrap()[1536..][..2048], [7; 2048]);
    }

    #[test]
    fn short_reads_and_writes_are_gone_on_with() {
        let file = file(256 << 10);
        let disk = image(file.path(), "seed:5+short:0.9");
        for round in 1..20 {
            write(&disk, round, round as u8, 200).unwrap();
            let read = disk.read(round * 512, 200 * 512, &mut Buffer::default()).unwrap();
            assert!(read.iter().all(|byte| *byte == round as u8), "round {round}");
        }
    }

    #[test]
    fn errors_come_about_as_often_as_was_asked_for_and_the_same_ones_for_the_same_seed() {
        let file = file(64 << 10);
        let failed = |seed: u64| {
            let disk = image(file.path(), &format!("seed:{seed}+errors:0.1+full:0.1"));
            (0..1000).map(|_| write(&disk, 0, 1, 1).is_err()).collect::<Vec<_>>()
        };
        let first = failed(3);
        let count = first.iter().filter(|failed| **failed).count();
        assert!((100..300).contains(&count), "{count} of 1000");
        assert_eq!(first, failed(3));
        assert_ne!(first, failed(4));
    }

    #[test]
    fn what_is_no_fault_is_named() {
        for text in ["", "x", "errors", "errors:2", "errors:-1", "errors:NaN", "delay:0.1", "seed:a", "volatile:1"] {
            assert!(text.parse::<FaultSpec>().is_err(), "{text}");
        }
    }
}
