//! Revisions of the machine: the ways in which earlier releases behaved differently, as far as a replay can see it.
//!
//! A log replays on the revision that recorded it. A live machine always has the current one, also if it continues from
//! an old snapshot, so only the current revision is ever written or sent.

/// A revision of the machine, named after the version of the log format that it writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Revision {
    /// Differs from [`V4`](Self::V4) in this:
    /// - The boot has no root image, and the command line lies at another address.
    /// - The paravirtual page has no time record, reports, new code or threads. Writes there are ordinary exits.
    /// - The safepoint count is whatever the current safepoint page holds, and 0 without one.
    /// - Digests have the devices' state of version 4, and the processor's state as KVM reports it.
    V3,
    /// The current revision.
    V4,
}

impl Revision {
    /// The revision of every live machine.
    pub const CURRENT: Revision = Revision::V4;

    /// The revision that wrote logs of this format version. `None`: no release did.
    pub fn of_log_version(version: u16) -> Option<Revision> {
        match version {
            3 => Some(Revision::V3),
            4 => Some(Revision::V4),
            _ => None,
        }
    }
}
