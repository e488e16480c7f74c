//! The bases of the segments FS and GS, which programs use for the data of their threads. The kernel uses neither.

use core::arch::asm;

/// Both bases.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bases {
    pub fs: u64,
    pub gs: u64,
}

impl Bases {
    /// Those in the processor.
    pub fn read() -> Self {
        let (fs, gs);
        // SAFETY: `entry::init` has enabled the instructions.
        unsafe { asm!("rdfsbase {}", "rdgsbase {}", out(reg) fs, out(reg) gs, options(nomem, nostack)) };
        Bases { fs, gs }
    }

    /// Loads them into the processor, which refuses addresses that are not canonical.
    pub fn load(self) {
        // SAFETY: as in `read`.
        unsafe { asm!("wrfsbase {}", "wrgsbase {}", in(reg) self.fs, in(reg) self.gs, options(nomem, nostack)) };
    }
}
