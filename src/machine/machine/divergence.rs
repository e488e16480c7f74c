//! A divergence: the first place where an execution differs from the log.

use super::digest::{Digest, REGISTER_NAMES};
use super::execution_point::ExecutionPoint;
use super::snapshot::Boot;
use super::{cpuid, vcpu};
use std::fmt;

/// The first place where an execution differs from the log.
#[derive(Clone, Debug)]
pub struct Divergence {
    /// Number of the log entry that does not match.
    pub entry: u64,
    /// The machine's execution point.
    pub at: ExecutionPoint,
    /// What differs.
    pub difference: Difference,
}

/// What differs between the log and the execution.
#[derive(Clone, Debug)]
pub enum Difference {
    /// The machine did something else than the log entry says.
    Kind {
        /// The entry, as `lockstep log` prints it.
        logged: String,
        /// What the machine did or was about to do.
        found: String,
    },
    /// The digests differ.
    Digest {
        /// The digest in the log.
        logged: Box<Digest>,
        /// The digest of this machine.
        found: Box<Digest>,
    },
}

/// How this host differs from the one that booted the guest, if that may explain a divergence.
pub fn possible_cause(boot: &Boot) -> Option<String> {
    cpuid::difference(&boot.cpuid, vcpu::last_host_cpuid()?)
}

impl Divergence {
    /// How the text of each divergence begins, in every release.
    pub const PREFIX: &str = "diverged at entry ";
}

impl std::error::Error for Divergence {}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}, execution point {}: ", Self::PREFIX, self.entry, self.at)?;
        match &self.difference {
            Difference::Kind { logged, found } => write!(f, "the log has {logged}; this machine: {found}"),
            Difference::Digest { logged, found } => write!(f, "{}", describe(logged, found).join("; ")),
        }
    }
}

/// One line for each part of the state that differs: all registers, but only the first page.
fn describe(logged: &Digest, found: &Digest) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, (l, f)) in REGISTER_NAMES.iter().zip(logged.registers.iter().zip(&found.registers)) {
        if l != f {
            lines.push(format!("{name} is {f:#x}, logged {l:#x}"));
        }
    }
    for (name, l, f) in [
        ("system registers", logged.system, found.system),
        ("x87/SSE/AVX registers", logged.fpu, found.fpu),
        ("device state", logged.devices, found.devices),
    ] {
        if l != f {
            lines.push(format!("{name} differ (hash {f:016x}, logged {l:016x})"));
        }
    }
    if logged.memory != found.memory {
        lines.push(match first_differing_page(logged, found) {
            Some(page) if u64::from(page) << 12 >= super::memory::MAX_LOW => {
                format!("memory: first differing page {page:#x} (above the root image)")
            }
            Some(page) => format!("memory: first differing page {page:#x} (address {:#x})", u64::from(page) << 12),
            None => "memory differs in a page that the digest does not list".to_string(),
        });
    }
    lines
}

/// The lowest page whose hash differs, or that only one of the digests lists.
fn first_differing_page(logged: &Digest, found: &Digest) -> Option<u32> {
    let (mut l, mut f) = (logged.pages.iter().peekable(), found.pages.iter().peekable());
    loop {
        match (l.peek(), f.peek()) {
            (Some(a), Some(b)) if a == b => {
                l.next();
                f.next();
            }
            (Some(a), Some(b)) => return Some(a.page.min(b.page)),
            (Some(a), None) => return (found.pages.len() < Digest::MAX_PAGES).then_some(a.page),
            (None, Some(b)) => return (logged.pages.len() < Digest::MAX_PAGES).then_some(b.page),
            (None, None) => return None,
        }
    }
}
