//! A file of this host as a device for ext4.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use anyhow::Context;
use lockstep_ext4::{self as ext4, DeviceError};

/// A temporary file, so nothing is flushed.
pub(crate) struct Image<'a> {
    file: &'a File,
    bytes: u64,
    /// Why a request has failed, which the file system does not tell.
    error: Option<io::Error>,
}

impl Image<'_> {
    /// Lets `write` use a file as a device.
    pub fn with(file: &File, write: impl FnOnce(&mut Image<'_>) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut device = Image { file, bytes: file.metadata()?.len(), error: None };
        let written = write(&mut device);
        device.error.map_or(written, |error| Err(error).context("cannot write the temporary copy"))
    }

    fn check(&mut self, result: io::Result<()>) -> Result<(), DeviceError> {
        result.map_err(|error| {
            self.error = Some(error);
            DeviceError
        })
    }
}

impl ext4::Device for &mut Image<'_> {
    fn read(&mut self, offset: u64, to: &mut [u8]) -> Result<(), DeviceError> {
        self.check(self.file.read_exact_at(to, offset))
    }

    fn write(&mut self, offset: u64, from: &[u8]) -> Result<(), DeviceError> {
        self.check(self.file.write_all_at(from, offset))
    }

    fn flush(&mut self) -> Result<(), DeviceError> {
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }
}
