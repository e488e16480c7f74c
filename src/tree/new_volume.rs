//! A volume that nothing else uses yet as a device for ext4, for a thread that may block.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use lockstep_ext4::{self as ext4, DeviceError};
use lockstep_store::client::ChainVolume;
use lockstep_store::volume::Volume as _;
use lockstep_store::wire::MAX_DATA;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// How many writes are under way at a time.
const WRITES: usize = 16;
/// How long one request may take. The project may be down meanwhile.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Writes return at once, and nothing is durable before [`settle`](Self::settle).
pub struct Device {
    volume: Arc<ChainVolume>,
    runtime: Handle,
    /// Adjacent writes that were not sent yet, after their offset.
    gathered: (u64, Vec<u8>),
    writes: VecDeque<(Range<u64>, JoinHandle<io::Result<()>>)>,
    /// Why a request has failed, which the file system does not tell.
    pub error: Option<io::Error>,
}

impl Device {
    /// The present runtime must keep running.
    pub fn of(volume: ChainVolume) -> Self {
        let (gathered, writes, error) = Default::default();
        Device { volume: Arc::new(volume), runtime: Handle::current(), gathered, writes, error }
    }

    fn wait<T>(&self, request: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        self.runtime.block_on(async { tokio::time::timeout(TIMEOUT, request).await })?
    }

    /// Waits until no write to this range is under way, and at most so many others.
    fn await_writes(&mut self, range: &Range<u64>, most: usize) -> io::Result<()> {
        let overlaps = |(other, _): &(Range<u64>, _)| other.start < range.end && range.start < other.end;
        while (self.writes.len() > most || self.writes.iter().any(overlaps))
            && let Some((_, write)) = self.writes.pop_front()
        {
            self.wait(async { write.await? })?;
        }
        Ok(())
    }

    fn gathered_range(&self) -> Range<u64> {
        self.gathered.0..self.gathered.0 + self.gathered.1.len() as u64
    }

    fn send(&mut self) -> io::Result<()> {
        let (range, volume) = (self.gathered_range(), self.volume.clone());
        if !range.is_empty() {
            self.await_writes(&range, WRITES - 1)?;
            let (at, data) = std::mem::take(&mut self.gathered);
            let write = self.runtime.spawn(async move { volume.write(at, data.into(), false).await });
            self.writes.push_back((range, write));
        }
        Ok(())
    }

    fn read_at(&mut self, at: u64, to: &mut [u8]) -> io::Result<()> {
        let (range, gathered) = (at..at + to.len() as u64, self.gathered_range());
        if gathered.start < range.end && range.start < gathered.end {
            self.send()?;
        }
        self.await_writes(&range, WRITES)?;
        io::Read::read_exact(&mut &self.wait(self.volume.read(at, to.len() as u32))?[..], to)
    }

    /// Writes outside of the file system's control.
    pub fn write_at(&mut self, at: u64, data: &[u8]) -> io::Result<()> {
        if at != self.gathered_range().end || self.gathered.1.len() + data.len() > MAX_DATA as usize {
            self.send()?;
            self.gathered.0 = at;
        }
        self.gathered.1.extend_from_slice(data);
        Ok(())
    }

    /// Makes all writes durable.
    pub fn settle(&mut self) -> anyhow::Result<()> {
        let sent = self.send().and_then(|()| self.await_writes(&(0..0), 0));
        sent.and_then(|()| self.wait(self.volume.flush())).context("cannot write the volume")
    }

    fn check(&mut self, result: io::Result<()>) -> Result<(), DeviceError> {
        result.map_err(|error| {
            self.error.get_or_insert(error);
            DeviceError
        })
    }
}

impl ext4::Device for Device {
    fn read(&mut self, offset: u64, to: &mut [u8]) -> Result<(), DeviceError> {
        let read = if to.is_empty() { Ok(()) } else { self.read_at(offset, to) };
        self.check(read)
    }

    fn write(&mut self, offset: u64, from: &[u8]) -> Result<(), DeviceError> {
        let written = self.write_at(offset, from);
        self.check(written)
    }

    fn flush(&mut self) -> Result<(), DeviceError> {
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.volume.size()
    }
}
