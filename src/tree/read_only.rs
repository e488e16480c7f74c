//! A snapshot or a file as a read-only device, for threads that may block.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};

use lockstep_ext4::{self as ext4, DeviceError};

type ReadAt = dyn Fn(u64, &mut [u8]) -> io::Result<()> + Send + Sync;

/// A device whose writes fail. Its clones share their source.
#[derive(Clone)]
pub struct Device {
    read_at: Arc<ReadAt>,
    /// The size, in bytes.
    pub size: u64,
    /// Why a read has failed, which the file system does not tell.
    error: Arc<OnceLock<String>>,
}

impl Device {
    /// A device of `size` bytes, whose reads call `read_at` with their offset.
    pub fn new(size: u64, read_at: impl Fn(u64, &mut [u8]) -> io::Result<()> + Send + Sync + 'static) -> Self {
        Device { read_at: Arc::new(read_at), size, error: Arc::default() }
    }

    /// A device with the contents of a file.
    pub fn of_file(file: File) -> io::Result<Self> {
        Ok(Device::new(file.metadata()?.len(), move |at, to| file.read_exact_at(to, at)))
    }

    /// Fails if a read has.
    pub fn check(&self) -> anyhow::Result<()> {
        self.error.get().map_or(Ok(()), |error| Err(anyhow::anyhow!("cannot read the snapshot: {error}")))
    }
}

impl ext4::Device for Device {
    fn read(&mut self, offset: u64, to: &mut [u8]) -> Result<(), DeviceError> {
        if to.is_empty() {
            return Ok(());
        }
        (self.read_at)(offset, to).map_err(|error| {
            self.error.get_or_init(|| error.to_string());
            DeviceError
        })
    }

    fn write(&mut self, _: u64, _: &[u8]) -> Result<(), DeviceError> {
        Err(DeviceError)
    }

    fn flush(&mut self) -> Result<(), DeviceError> {
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.size
    }
}
