//! Watches the disk of an agent's directory.

use std::io;
use std::path::Path;
use std::time::Duration;

use lockstep_cluster::local_system::report::{DiskFault, DiskProbe};
use lockstep_cluster::scheduling::sick_disk::Sickness;
use lockstep_os::task;
use lockstep_transport::timer::Pulse;
use tokio::sync::watch;

/// Time between two probes. It is that of an idle storage node, so both share a commit of the file system's journal.
const PAUSE: Duration = Duration::from_secs(4);

/// A task that probes the disk now and then, until this is dropped.
pub(super) struct Disk(watch::Receiver<Option<Sickness>>);

impl Disk {
    pub(super) fn watch(directory: &Path) -> io::Result<Self> {
        let (probe, (sender, sickness)) = (DiskProbe::start_light(directory)?, watch::channel(None));
        let name = |fault| match fault {
            DiskFault::Full => Sickness::Full,
            DiskFault::Hung { .. } => Sickness::Hung,
            DiskFault::Failing { .. } => Sickness::Failing,
        };
        task::spawn(async move {
            let mut pulse = Pulse::default();
            while sender.send(probe.check().await.map_or(Some(Sickness::Failing), |it| it.fault.map(name))).is_ok() {
                pulse.tick(PAUSE).await;
            }
        });
        Ok(Disk(sickness))
    }

    pub(super) fn sickness(&self) -> Option<Sickness> {
        *self.0.borrow()
    }
}
