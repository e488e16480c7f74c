//! Lets [`Vcpu::run`] return an exit without running the guest: the last one again, or one from a log.

use bincode::{Decode, Encode};

use super::{Exit, KvmError, Vcpu};

/// An [`Exit`] to which the guest expects no answer.
#[derive(Clone, Debug, Encode, Decode)]
pub(in crate::machine) enum RepeatedExit {
    PortWrite { port: u16, size: u8, data: Vec<u8> },
    MmioWrite { address: u64, data: Vec<u8> },
    Halt,
    Shutdown,
    CannotExecute,
}

impl RepeatedExit {
    /// A copy of `exit`, if it is of this kind.
    pub fn of(exit: &Exit<'_>) -> Option<Self> {
        Some(match *exit {
            Exit::PortWrite { port, size, data } => Self::PortWrite { port, size: size as u8, data: data.into() },
            Exit::MmioWrite { address, data } => Self::MmioWrite { address, data: data.into() },
            Exit::Halt => Self::Halt,
            Exit::Shutdown => Self::Shutdown,
            Exit::CannotExecute => Self::CannotExecute,
            Exit::PortRead { .. } | Exit::MmioRead { .. } | Exit::InterruptWindow | Exit::Interrupted => return None,
        })
    }

    pub(super) fn as_exit(&self) -> Exit<'_> {
        match self {
            Self::PortWrite { port, size, data } => Exit::PortWrite { port: *port, size: (*size).into(), data },
            Self::MmioWrite { address, data } => Exit::MmioWrite { address: *address, data },
            Self::Halt => Exit::Halt,
            Self::Shutdown => Exit::Shutdown,
            Self::CannotExecute => Exit::CannotExecute,
        }
    }
}

impl Vcpu {
    /// The next run returns this exit.
    pub(in crate::machine) fn repeat(&mut self, exit: RepeatedExit) {
        (self.repeated, self.repeats) = (exit, true);
    }

    /// The next run returns the last exit again, which must be a read.
    pub(in crate::machine) fn repeat_read(&mut self) {
        self.exit_unreported = true;
    }

    /// Completes the instruction of the last exit. No device sees any further accesses that it makes.
    pub(in crate::machine) fn finish_instruction(&mut self) -> Result<(), KvmError> {
        while !self.complete_access()? {
            self.exit_unreported = false;
        }
        Ok(())
    }
}
