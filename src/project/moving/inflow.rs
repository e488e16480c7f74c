//! Copies a [source](Source) into a new volume in two passes: drafts while the containers run, and the rest after
//! their stop. So the outage is about the time that it takes to read the files.

use std::io::Write;
use std::process::{ChildStdin, ChildStdout};

use anyhow::{Context, anyhow};
use indicatif::ProgressBar;
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_store::growth::INITIAL_BYTES;
use lockstep_tree::fill::Filler;
use lockstep_tree::new_volume::Device;
use lockstep_tree::walk::{Layout, Usage};

use super::courier::{Courier, Couriers, Task};
use super::sources::Source;

/// A file system has one inode for so many bytes.
const BYTES_PER_INODE: u64 = 16 << 10;

/// The size of a volume that these files fill at most by half. `asked`: its `size` in the files.
pub fn volume_bytes(usage: &Usage, asked: Option<u64>) -> u64 {
    let needed = 2 * (usage.stored_bytes + usage.files * BYTES_PER_INODE) + lockstep_ext4::LEAST_BYTES;
    needed.max(asked.unwrap_or(INITIAL_BYTES)).next_multiple_of(1 << 20)
}

/// A copy between its passes. All calls block.
pub struct Inflow {
    courier: Courier,
    input: ChildStdin,
    filler: Filler<Device, ChildStdout>,
    /// Stands in for a directory that does not exist.
    _empty: Option<tempfile::TempDir>,
}

impl Inflow {
    /// Makes the first pass.
    pub fn begin(couriers: &Couriers, source: &Source, device: Device, bar: &ProgressBar) -> anyhow::Result<Self> {
        let permissions = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        let empty = source.usage.is_none().then(|| tempfile::Builder::new().permissions(permissions).tempdir());
        let empty = empty.transpose()?;
        let (courier, input, output) = match &empty {
            Some(empty) => couriers.start_here(Task::PackWithDrafts, &Layout::whole(empty.path().into()))?,
            None => couriers.start(Task::PackWithDrafts, &source.layout)?,
        };
        // A directory's copy counts as older than its record only if it is of an earlier second.
        let filler = Filler::format(device, output, wall_clock_ns() as i64 - 1_000_000_000);
        let mut inflow = Inflow { courier, input, filler: filler.context("cannot write the volume")?, _empty: empty };
        match inflow.filler.drafts(&|bytes| bar.inc(bytes)).and_then(|()| inflow.filler.device().settle()) {
            Ok(()) => Ok(inflow),
            Err(error) => inflow.end(Err(error)),
        }
    }

    /// Makes the second pass. The volume then begins with the bytes of `head`.
    pub fn finish(mut self, head: &[u8], bar: &ProgressBar) -> anyhow::Result<()> {
        let mut pass = || {
            self.input.write_all(b"\n")?;
            self.filler.tree(&|bytes| bar.inc(bytes))?;
            let mut block = head.to_vec();
            block.resize(1024, 0);
            self.filler.device().write_at(0, &block)?;
            self.filler.device().settle()
        };
        let result = pass();
        self.end(result)
    }

    fn end<T>(self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        let Inflow { courier, input, mut filler, _empty } = self;
        let result =
            filler.device().error.take().map_or(result, |error| Err(anyhow!("cannot write the volume: {error}")));
        drop((input, filler));
        courier.end(result)
    }
}
