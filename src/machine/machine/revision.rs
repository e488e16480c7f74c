//! Revisions of the machine: the ways in which earlier releases behaved differently, as far as a replay can see it.
//!
//! A log replays on the revision that recorded it. A guest keeps the revision that booted it for as long as it lives,
//! so that hosts of the previous release can still be its backup. Its CPUID says which. Only a guest of
//! [`Revision::V3`] continues on the next one.

use super::cpuid::Description;
use super::snapshot::Boot;

/// A revision of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Revision {
    /// Differs from [`V4`](Self::V4) in this:
    /// - The boot has no root image, and the command line lies at another address.
    /// - The paravirtual page has no time record, reports, new code or threads. Writes there are ordinary exits.
    /// - The safepoint count is whatever the current safepoint page holds, and 0 without one.
    /// - Digests have the devices' state of version 4, and the processor's state as KVM reports it.
    V3,
    /// Differs from [`V5`](Self::V5) in this:
    /// - The guest is never preempted, and its processor has only baseline x86-64.
    /// - The paravirtual page does not describe the processor, and the console has no streams.
    /// - The guest has at most 3 GiB of memory, and cannot give any back.
    /// - Digests have what KVM remembers of past exceptions and interrupts, and all of unusable segments.
    V4,
    /// Differs from [`V6`](Self::V6) in this:
    /// - The guest needs the vendor of the host that booted it, and all of that host's vector state, in its layout.
    /// - Digests have the status flags, and the guest cannot log them.
    /// - A preemption has no digest of the pages that it does not carry.
    V5,
    /// The current revision, which is the same on every processor.
    V6,
}

impl Revision {
    /// The revision of a guest that boots now.
    pub const CURRENT: Revision = Revision::V6;

    /// The revision on which this guest runs live.
    pub fn of(boot: &Boot) -> Revision {
        Description::of(&boot.cpuid).revision
    }

    /// Its number.
    pub const fn number(self) -> u32 {
        self as u32 + 3
    }

    /// The first revision that wrote logs of this format version. `None`: no release did.
    pub(crate) fn of_log_version(version: u16) -> Option<Revision> {
        match version {
            3 => Some(Revision::V3),
            4 => Some(Revision::V4),
            _ => None,
        }
    }
}
