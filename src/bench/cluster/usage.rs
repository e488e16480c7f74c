//! Counts what the computers of a cluster use: processor time, and the writes and flushes of the disk that they share.

use std::os::unix::fs::MetadataExt;

use anyhow::Context;
use lockstep_testbed::cluster::{Cluster, HOSTS, OPERATOR};
use nix::sys::stat::{major, minor};
use nix::unistd::Pid;

/// Linux counts processor time for programs in hundredths of a second.
const TICK_MS: f64 = 10.0;

/// What was used so far, or in some time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// The processor time of each host, and of what keeps running on the operator's computer, in ms.
    pub cpu_ms: [f64; 4],
    pub written_bytes: f64,
    pub flushes: f64,
}

impl Usage {
    /// What `work` uses. What it leaves in the page cache counts too.
    pub fn of<T>(cluster: &Cluster, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<(Self, T)> {
        let before = Self::so_far(cluster)?;
        let result = work()?;
        let after = Self::so_far(cluster)?;
        let cpu_ms = std::array::from_fn(|computer| after.cpu_ms[computer] - before.cpu_ms[computer]);
        let (written_bytes, flushes) = (after.written_bytes - before.written_bytes, after.flushes - before.flushes);
        Ok((Usage { cpu_ms, written_bytes, flushes }, result))
    }

    fn so_far(cluster: &Cluster) -> anyhow::Result<Self> {
        let directory = std::fs::File::open(cluster.directory())?;
        nix::unistd::syncfs(&directory)?;
        let device = directory.metadata()?.dev();
        let counters = std::fs::read_to_string(format!("/sys/dev/block/{}:{}/stat", major(device), minor(device)));
        let counters = counters.context("the temporary directory is on no block device: set TMPDIR to a real disk")?;
        let counter = |index: usize| counters.split_whitespace().nth(index)?.parse::<f64>().ok();
        let (sectors, flushes) = counter(6).zip(counter(15)).context("this kernel does not count a disk's flushes")?;
        Ok(Usage {
            cpu_ms: std::array::from_fn(|computer| cpu_ms(cluster, computer)),
            written_bytes: sectors * 512.0,
            flushes,
        })
    }

    /// The processor time of all hosts, in ms.
    pub(crate) fn hosts_ms(&self) -> f64 {
        HOSTS.into_iter().map(|host| self.cpu_ms[host]).sum()
    }

    /// The processor time of `lockstep forward`, in ms.
    pub(crate) fn forward_ms(&self) -> f64 {
        self.cpu_ms[OPERATOR]
    }

    /// The usage for each of so many transactions.
    pub(crate) fn per(self, count: f64) -> Self {
        let (written_bytes, flushes) = (self.written_bytes / count, self.flushes / count);
        Usage { cpu_ms: self.cpu_ms.map(|ms| ms / count), written_bytes, flushes }
    }
}

/// The processor time that a computer's processes have used so far.
pub(crate) fn cpu_ms(cluster: &Cluster, computer: usize) -> f64 {
    cluster.network(computer).processes().into_iter().filter_map(ticks).sum::<f64>() * TICK_MS
}

/// The processor time of a process and of its children that have ended. `None`: it has ended itself.
fn ticks(process: Pid) -> Option<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let fields = stat.rsplit_once(") ")?.1.split(' ');
    fields.skip(11).take(4).map(|ticks| ticks.parse::<f64>().ok()).sum()
}
