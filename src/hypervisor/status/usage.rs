//! What a VM's process takes of its host.

use lockstep_machine::machine::process;
use lockstep_machine::os::clock::boot_clock_ns;
use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// The shortest time over which the load is measured.
const WINDOW_NS: u64 = 900_000_000;
const PAGE_BYTES: u64 = 4096;

/// Processor time and memory of the process: the guest's, and lockstep's own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// Processor time so far, in nanoseconds.
    pub cpu_ns: u64,
    /// The recent load: 1000 is one processor. It covers the time since an earlier request for the status, and at
    /// least about a second.
    pub cpu_per_mille: u64,
    /// Memory that is resident on the host.
    pub resident_bytes: u64,
}

/// Measures the [`Usage`] of this process.
#[derive(Debug)]
pub(crate) struct Meter {
    /// When the present window began, and the processor time then.
    since: (u64, u64),
    cpu_per_mille: u64,
}

fn cpu_ns() -> u64 {
    let own = clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).map(std::time::Duration::from).unwrap_or_default();
    own.as_nanos() as u64 + process::used_ns(None)
}

impl Meter {
    pub(crate) fn start() -> Self {
        Meter { since: (boot_clock_ns(), cpu_ns()), cpu_per_mille: 0 }
    }

    /// `None`: there is no `/proc`.
    pub(crate) fn read(&mut self) -> Option<Usage> {
        let (now_ns, cpu_ns) = (boot_clock_ns(), cpu_ns());
        let elapsed_ns = now_ns.saturating_sub(self.since.0);
        if elapsed_ns >= WINDOW_NS {
            self.cpu_per_mille = cpu_ns.saturating_sub(self.since.1) / (elapsed_ns / 1000);
            self.since = (now_ns, cpu_ns);
        }
        let sizes = std::fs::read_to_string("/proc/self/statm").ok()?;
        let bytes = |field| Some(sizes.split(' ').nth(field)?.parse::<u64>().ok()? * PAGE_BYTES);
        let (resident, shared) = (bytes(1)?, bytes(2)?);
        // This process has mapped only some pages of the RAM that it shares with its guest's processes.
        let resident_bytes = process::ram_bytes().map_or(resident, |ram| resident.saturating_sub(shared) + ram);
        Some(Usage { cpu_ns, cpu_per_mille: self.cpu_per_mille, resident_bytes })
    }
}
