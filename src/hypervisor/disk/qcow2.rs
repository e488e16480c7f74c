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

/// The bytes that a discard reads at a time.
const PUNCH_BYTES: u64 = 256 << 10;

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
    // cluster, and a check of the rest of the cluster that does not exclude writers. So zeros are written instead,
    // but only over other data: a sector of zeros may have no cluster, and must not get one.
    fn punch(&self, at: u64, length: u64) -> io::Result<()> {
        let (end, mut buffer) = (at + length, vec![0; length.min(PUNCH_BYTES) as usize]);
        let is_zeros = |sector: &[u8; SECTOR as usize]| *sector == [0; SECTOR as usize];
        for mut at in (at..end).step_by(PUNCH_BYTES as usize) {
            let piece = &mut buffer[..PUNCH_BYTES.min(end - at) as usize];
            self.read_at(piece, at)?;
            for run in piece.as_chunks_mut().0.chunk_by_mut(|one, next| is_zeros(one) == is_zeros(next)) {
                if !is_zeros(&run[0]) {
                    run.as_flattened_mut().fill(0);
                    self.write_at(run.as_flattened(), at)?;
                }
                at += run.len() as u64 * SECTOR;
            }
        }
        Ok(())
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
