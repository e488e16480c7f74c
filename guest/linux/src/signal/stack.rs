//! A thread's alternate stack for signal handlers (`sigaltstack`).

use linux_raw_sys::general::{MINSIGSTKSZ, SS_AUTODISARM, SS_DISABLE, SS_ONSTACK};

use crate::errno::{Answer, EINVAL, ENOMEM, EPERM};

/// An alternate stack. The default is none.
#[derive(Clone, Copy, Debug, Default)]
pub struct SignalStack {
    start: u64,
    bytes: u64,
    /// Whether it is turned off while a handler runs.
    pub disarms: bool,
}

impl SignalStack {
    /// Whether a stack pointer lies on it.
    pub fn holds(self, rsp: u64) -> bool {
        rsp > self.start && rsp - self.start <= self.bytes
    }

    /// Whether a thread with this stack pointer runs on it.
    pub fn is_in_use(self, rsp: u64) -> bool {
        !self.disarms && self.holds(rsp)
    }

    /// Where a handler's frame begins, if a thread with this stack pointer can switch to it.
    pub fn top(self, rsp: u64) -> Option<u64> {
        (self.bytes != 0 && !self.is_in_use(rsp)).then(|| self.start.wrapping_add(self.bytes))
    }

    /// Converts it to `stack_t`, for a thread with this stack pointer.
    pub fn describe(self, rsp: u64) -> [u64; 3] {
        let state = if self.bytes == 0 { SS_DISABLE } else { u32::from(self.is_in_use(rsp)) * SS_ONSTACK };
        [self.start, (state | if self.disarms { SS_AUTODISARM } else { 0 }).into(), self.bytes]
    }

    /// The stack that replaces it when a thread with this stack pointer gives this `stack_t`.
    pub fn replaced(self, [start, flags, bytes]: [u64; 3], rsp: u64) -> Answer<Self> {
        let disarms = flags as u32 & SS_AUTODISARM != 0;
        match flags as u32 & !SS_AUTODISARM {
            _ if self.is_in_use(rsp) => Err(EPERM),
            SS_DISABLE => Ok(SignalStack { disarms, ..SignalStack::default() }),
            0 | SS_ONSTACK if bytes < MINSIGSTKSZ.into() => Err(ENOMEM),
            0 | SS_ONSTACK => Ok(SignalStack { start, bytes, disarms }),
            _ => Err(EINVAL),
        }
    }
}
