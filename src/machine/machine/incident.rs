//! Incidents that a guest's kernel tells its host of: see [`lockstep_abi::incident`].

use std::fmt;
use std::mem::offset_of;

pub use lockstep_abi::incident::Kind;
use lockstep_abi::incident::{NAME_BYTES, Record};
use nix::sys::signal::Signal;
use vm_memory::{Bytes, GuestAddress};

use super::memory::Memory;

/// A crash of a process, or a change of the guest's health.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incident {
    /// What has happened.
    pub kind: Kind,
    /// The signal of which the process dies.
    pub signal: u32,
    /// The number of the process.
    pub process: u32,
    /// The number of the thread.
    pub thread: u32,
    /// The virtual address of the [thread's registers](super::threads::Shown::read).
    pub registers: u64,
    /// The short name of the program, with `?` for all but printable ASCII.
    pub program: String,
}

impl Incident {
    /// Reads the record at a guest-physical address. `None`: it is not in RAM, or of an unknown kind.
    pub(super) fn read(address: u64, memory: &Memory) -> Option<Self> {
        let mut bytes = [0; size_of::<Record>()];
        memory.read_slice(&mut bytes, GuestAddress(address)).ok()?;
        let half = |at: usize| bytes[at..].first_chunk().copied().map(u32::from_le_bytes);
        let name = bytes[offset_of!(Record, program)..][..NAME_BYTES].iter().take_while(|&&byte| byte != 0);
        Some(Incident {
            kind: Kind::ALL.into_iter().find(|kind| Some(*kind as u32) == half(offset_of!(Record, kind)))?,
            signal: half(offset_of!(Record, signal))?,
            process: half(offset_of!(Record, process))?,
            thread: half(offset_of!(Record, thread))?,
            registers: u64::from_le_bytes(*bytes[offset_of!(Record, registers)..].first_chunk()?),
            program: name.map(|&byte| if matches!(byte, b' '..=b'~') { byte.into() } else { '?' }).collect(),
        })
    }

    /// Whether a process dies.
    pub(crate) fn is_crash(&self) -> bool {
        matches!(self.kind, Kind::Signal | Kind::OutOfMemory)
    }

    /// The name of the signal, such as `SIGSEGV`.
    pub fn signal_name(&self) -> String {
        Signal::try_from(self.signal as i32).map_or_else(|_| format!("signal {}", self.signal), |it| it.to_string())
    }
}

impl fmt::Display for Incident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Incident { program, process, .. } = self;
        match self.kind {
            Kind::Signal => write!(f, "{program}[{process}] died of {}", self.signal_name()),
            Kind::OutOfMemory => write!(f, "{program}[{process}] was killed for lack of memory"),
            Kind::Unhealthy => f.write_str("the health check fails"),
            Kind::Healthy => f.write_str("the health check passes"),
        }
    }
}
