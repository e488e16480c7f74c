//! Measures a guest whose speed depends on its disk, protected and unprotected, and how much log its reads produce.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use lockstep_hypervisor::status::Status;
use lockstep_testbed::pair::{Vm, ensure_protected};
use lockstep_testbed::process::Process;

use super::floor::{self, Messages};
use super::report::{Row, Target};
use super::window::{Comparison, Sample, Window};
use super::{Bench, pause};

pub const NAME: &str = "disk";

/// A load of requests of 4 KiB, which the guest's own disk benchmark generates.
pub struct Load {
    /// `read` or `write`.
    pub operation: &'static str,
    /// Requests at a time.
    pub depth: u32,
    /// Whether the load bypasses the host's cache, so that the disk limits the guest.
    pub bound: bool,
    /// Whether the standby reads the disk, instead of getting the data with the log.
    pub backup_reads: bool,
}

const READS: Load = Load { operation: "read", depth: 1, bound: true, backup_reads: false };
const WRITES: Load = Load { operation: "write", ..READS };

const LOADS: [Load; 8] = [
    READS,
    Load { backup_reads: true, ..READS },
    Load { depth: 16, ..READS },
    Load { depth: 16, backup_reads: true, ..READS },
    WRITES,
    Load { depth: 16, ..WRITES },
    Load { depth: 16, bound: false, ..READS },
    Load { depth: 16, bound: false, backup_reads: true, ..READS },
];

impl Load {
    /// A VM with this load and this image.
    fn vm(&self, image: &Path) -> anyhow::Result<Vm> {
        let cache = if self.bound { "none" } else { "writeback" };
        let reads = if self.backup_reads { ",reads=backup" } else { "" };
        let disk = format!("{},mode=shared,cache={cache}{reads}", image.display());
        let guest = format!("--guest disk -- bench {} size=4096 depth={} seconds=60", self.operation, self.depth);
        Ok(Vm { options: vec!["--disk".into(), disk], ..Vm::loopback(&guest)? })
    }

    fn what(&self) -> String {
        let cache = if self.bound { "" } else { " from the host's cache" };
        let reads = if self.backup_reads { ", reads=backup" } else { "" };
        format!("{}s of 4 KiB{cache}, {} at a time{reads}", self.operation, self.depth)
    }
}

const IMAGE_BYTES: u64 = 256 << 20;

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let scratch = tempfile::tempdir()?;
    let image = image(scratch.path())?;
    let mut rows = bench.rows();
    for load in &LOADS {
        let compared = compare(bench, &image, load)?;
        let (unprotected, protected) = compared.of(|w| w.rate);
        let mbit = compared.of(|w| w.log_bytes / w.seconds).1 * 8.0 / 1e6;
        let by_cpu_time = format!("{}: protected / unprotected, by CPU time", load.what());
        let by_cpu_time = Row::new(NAME, by_cpu_time, compared.by_cpu_time(), "").note(compared.cost("operation"));
        rows.push(if load.bound { by_cpu_time.target(Target::AtLeast(0.95)) } else { by_cpu_time });
        rows.push(Row::new(NAME, "  the same by wall clock", compared.by_wall_clock(), "").note(format!(
            "{unprotected:.0} operations/s unprotected, {protected:.0} protected; log {mbit:.2} Mbit/s"
        )));
        let messages = if load.operation == "write" { Messages::Awaited(load.depth) } else { Messages::WithHorizons };
        rows.push(floor::row(NAME, &compared.unprotected, &compared.protected, messages)?);
    }
    Ok(rows.into())
}

/// Creates an image with all blocks allocated, so that the first write to a block is as fast as later ones.
pub fn image(directory: &Path) -> anyhow::Result<PathBuf> {
    let path = directory.join("disk.img");
    let mut file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    let block = vec![0x5a; 1 << 20];
    for _ in 0..IMAGE_BYTES / block.len() as u64 {
        file.write_all(&block)?;
    }
    file.sync_all()?;
    Ok(path)
}

/// Compares a load without a standby and with one.
pub(crate) fn compare(bench: &Bench, image: &Path, load: &Load) -> anyhow::Result<Comparison> {
    bench.say(format!("{NAME}: {}", load.what()));
    Comparison::measure(bench.size(2, 5), |protect| {
        bench.block_on(async {
            if !protect {
                return window(bench, &load.vm(image)?.alone()?.primary).await;
            }
            let pair = load.vm(image)?.pair()?;
            pair.primary.protected().await.with_context(|| pair.said())?;
            let window = window(bench, &pair.primary).await?;
            ensure_protected(&pair.primary.status().await?).with_context(|| pair.said())?;
            Ok(window)
        })
    })
}

/// Measures the disk's operations over a few seconds.
async fn window(bench: &Bench, primary: &Process) -> anyhow::Result<Window> {
    let done = |status: &Status| status.disk.as_ref().map_or(0, |disk| disk.reads + disk.writes) as f64;
    primary.reports("use of its disk", |status| (done(status) > 0.0).then_some(())).await?;
    pause(Duration::from_millis(300)).await;
    let before = Sample::at(primary).await?;
    pause(Duration::from_secs_f64(bench.size(1.0, 2.0))).await;
    let after = Sample::at(primary).await?;
    Ok(after.since(&before, done(&after.status) - done(&before.status)))
}
