//! Uses an export of an NBD server as an image.

use std::io;

use lockstep_machine::machine::blocks::SECTOR;
use lockstep_store::nbd::remote::{Address, Remote};

use super::DiskError;
use super::image::{Image, MAX_ALIGN};
use super::medium::Medium;
use super::open::{check_format, with_faults};
use super::spec::DiskSpec;

struct Export(Remote);

impl Export {
    fn clear(&self, at: u64, length: u64, may_free: bool) -> io::Result<()> {
        // A guest's request is shorter. Only the copy for a backup clears more, and a shared image needs none.
        let length = u32::try_from(length).map_err(|_| io::ErrorKind::Unsupported)?;
        self.0.clear(at, length, may_free)
    }
}

impl Medium for Export {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.0.read(buffer, at)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        self.0.write(bytes, at)
    }

    fn sync(&self) -> io::Result<()> {
        // Each change was durable when it was done.
        Ok(())
    }

    fn punch(&self, at: u64, length: u64) -> io::Result<()> {
        self.clear(at, length, true)
    }

    fn zero(&self, at: u64, length: u64) -> io::Result<()> {
        self.clear(at, length, false)
    }

    fn data_from(&self, from: u64) -> io::Result<Option<(u64, u64)>> {
        let size = self.0.export().size;
        Ok((from < size).then_some((from, size)))
    }

    fn writes_through(&self) -> bool {
        true
    }

    fn remote(&self) -> Option<&Remote> {
        Some(&self.0)
    }
}

/// Connects to the export at `address`.
pub(super) fn open(spec: &DiskSpec, address: &Address) -> Result<Image, DiskError> {
    let failed = |what, source| DiskError::Image { what, path: spec.file.clone(), source };
    let remote = Remote::connect(address.clone(), spec.read_only)
        .map_err(|source| DiskError::Export { path: spec.file.clone(), source })?;
    let (size, align) = (remote.export().size, u64::from(remote.export().block));
    if align > MAX_ALIGN {
        let why = format!("it only takes blocks of {align} bytes; at most {MAX_ALIGN} are supported");
        return Err(failed("use", io::Error::new(io::ErrorKind::Unsupported, why)));
    }
    let unit = align.max(SECTOR);
    if size == 0 || !size.is_multiple_of(unit) {
        return Err(DiskError::Size { path: spec.file.clone(), size, unit });
    }
    let mut first = vec![0; unit as usize];
    remote.read(&mut first, 0).map_err(|source| failed("read", source))?;
    check_format(spec, &spec.file, &first)?;
    // A backup may not need the export for a long time.
    remote.disconnect();
    Ok(with_faults(spec, Export(remote), size, align))
}
