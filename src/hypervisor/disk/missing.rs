//! Stands in for the hidden volume of a VM in a copy of that VM, which must neither change it nor read a later state.

use std::io;

use super::medium::Medium;

/// A medium on which every request fails.
pub(super) struct Missing;

fn failure<T>() -> io::Result<T> {
    Err(io::Error::other("a copy of a VM has only those files of its containers that were in memory"))
}

impl Medium for Missing {
    fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize> {
        failure()
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<usize> {
        failure()
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn punch(&self, _: u64, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn zero(&self, _: u64, _: u64) -> io::Result<()> {
        failure()
    }

    fn data_from(&self, _: u64) -> io::Result<Option<(u64, u64)>> {
        failure()
    }
}
