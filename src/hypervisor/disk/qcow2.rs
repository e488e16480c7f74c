//! Reads and writes qcow2 images with the `imago` crate.
//!
//! The crate caches parts of the image's tables in this process, so only one host can use such an image. Images with a
//! backing file are not supported.

use std::io;

use imago::file::File;
use imago::qcow2::Qcow2;
use imago::{DenyImplicitOpenGate, FormatAccess, FormatDriverBuilder, Storage, StorageOpenOptions};
use lockstep_machine::machine::blocks::SECTOR;

use super::DiskError;
use super::image::Image;
use super::medium::Medium;
use super::spec::DiskSpec;

struct Qcow2Medium(FormatAccess<File>);

impl Medium for Qcow2Medium {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let length = buffer.len();
        self.0.read(buffer, at)?;
        Ok(length)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        self.0.write(bytes, at)?;
        Ok(bytes.len())
    }

    fn sync(&self) -> io::Result<()> {
        self.0.flush()?;
        self.0.sync()
    }

    // imago 0.2.6 has errors when it clears a part of a cluster: an integer underflow in an image smaller than a
    // cluster, and a check of the rest of the cluster that does not exclude writers. So zeros are written instead.
    fn punch(&self, _: u64, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn zero(&self, _: u64, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn data_from(&self, from: u64) -> io::Result<Option<(u64, u64)>> {
        let size = self.0.size();
        Ok((from < size).then_some((from, size)))
    }
}

/// Opens a qcow2 image.
pub(super) fn open(spec: &DiskSpec) -> Result<Image, DiskError> {
    let path = &spec.file;
    let opened = || -> io::Result<FormatAccess<File>> {
        let options = StorageOpenOptions::new().filename(path).write(!spec.read_only);
        let builder = Qcow2::<File>::builder(File::open(options)?).write(!spec.read_only);
        Ok(FormatAccess::new(builder.open(DenyImplicitOpenGate::default())?))
    };
    let access = opened().map_err(|source| DiskError::Qcow2 { path: path.clone(), source })?;
    let size = access.size();
    if size == 0 || !size.is_multiple_of(SECTOR) {
        return Err(DiskError::Size { path: path.clone(), size, unit: SECTOR });
    }
    Ok(super::open::with_faults(spec, Qcow2Medium(access), size, 1))
}
