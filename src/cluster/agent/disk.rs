//! Watches the disk of an agent's directory.

use std::io;
use std::path::Path;
use std::time::Duration;

use lockstep_machine::os::task;
use lockstep_transport::timer::Pulse;
use tokio::sync::watch;

use crate::host_report::{DiskFault, DiskProbe};
use crate::records::Host;

/// The label that an agent gives its host while its disk is sick. Its value is the [`Sickness`].
pub(super) const LABEL: &str = "sick-disk";

/// Time between two probes.
const PAUSE: Duration = Duration::from_secs(2);

/// What is wrong with a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Sickness {
    #[error("full")]
    Full,
    #[error("hung")]
    Hung,
    #[error("failing")]
    Failing,
}

/// Whether a host's disk hangs or fails, which can block a VM that runs there. A full one cannot.
pub(super) fn is_broken(host: &Host) -> bool {
    host.labels.get(LABEL).is_some_and(|label| *label != Sickness::Full.to_string())
}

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
