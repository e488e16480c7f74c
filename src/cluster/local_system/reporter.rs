//! Makes the agent's [report on its host](crate::local_system::report).

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::process::Process;
use super::report::{DiskFault, DiskProbe, Failure, HostReport, Service};
use super::trials;

/// The agent's file with the process of its storage node. The node's output is in the same with `.log`.
pub const NODE: &str = "storage.node";

/// How much of the end of a log is searched for its last error.
const TAIL_BYTES: u64 = 4096;

/// How long reading it may take.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// See the module.
#[derive(Debug)]
pub struct Reporter {
    data: PathBuf,
    own_disk: DiskProbe,
    store_disk: Option<DiskProbe>,
}

impl Reporter {
    /// For the agent with the directory `data`. `store` is the directory of its storage node, if it runs one.
    pub fn start(data: &Path, store: Option<&Path>) -> io::Result<Self> {
        let store_disk = store.map(DiskProbe::start).transpose()?;
        Ok(Reporter { data: data.into(), own_disk: DiskProbe::start(data)?, store_disk })
    }

    /// Examines the host.
    pub async fn report(&self) -> HostReport {
        let (own, store) = tokio::join!(self.own_disk.check(), async { self.store_disk.as_ref()?.check().await });
        let is_hung = own.as_ref().is_some_and(|disk| matches!(disk.fault, Some(DiskFault::Hung { .. })));
        let (disks, failed_trial) = (own.into_iter().chain(store).collect(), trials::failure().cloned());
        let mut report = HostReport { disks, failed_trial, ..HostReport::default() };
        if self.store_disk.is_some() && !is_hung {
            let data = self.data.clone();
            if let Ok(Ok(failure)) = timeout(READ_TIMEOUT, spawn_blocking(move || node_failure(&data))).await {
                report.failures.extend(failure);
            }
        }
        report
    }
}

/// Why the storage node has ended, if it does not run. It outlives the agent, so only its files tell.
fn node_failure(data: &Path) -> Option<Failure> {
    let process: Process = serde_json::from_slice(&std::fs::read(data.join(NODE)).ok()?).ok()?;
    if !process.is_gone() {
        return None;
    }
    let mut log = File::open(data.join(format!("{NODE}.log"))).ok()?;
    log.seek(SeekFrom::Start(log.metadata().ok()?.len().saturating_sub(TAIL_BYTES))).ok()?;
    let mut tail = Vec::new();
    log.take(TAIL_BYTES).read_to_end(&mut tail).ok()?;
    Failure::from_output(Service::Store, &tail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_of_a_node_is_a_failure_only_when_the_node_has_ended() {
        let data = tempfile::tempdir().unwrap();
        let log = "lockstep: it works\n".repeat(1000) + "lockstep: index is damaged\n";
        std::fs::write(data.path().join(format!("{NODE}.log")), log).unwrap();
        let failure = |process: Process| {
            std::fs::write(data.path().join(NODE), serde_json::to_vec(&process).unwrap()).unwrap();
            node_failure(data.path()).map(|failure| failure.error)
        };
        assert_eq!(failure(Process::this(1)), None);
        assert_eq!(failure(Process { started: 0, ..Process::this(1) }).unwrap(), "index is damaged");
    }
}
