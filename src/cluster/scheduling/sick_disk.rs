//! The label by which an agent says that its host's disk is sick.

use crate::records::Host;

/// The label that an agent gives its host while its disk is sick. Its value is the [`Sickness`].
pub(crate) const LABEL: &str = "sick-disk";

/// What is wrong with a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Sickness {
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
