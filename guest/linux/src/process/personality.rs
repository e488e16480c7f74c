//! The flags of `personality(2)`. Those that are not named here mean nothing to a 64-bit program on Linux either.

use crate::errno::{Answer, EINVAL};
use crate::process;

/// `uname` names a version below 3, for old programs.
pub const UNAME26: u32 = 0x2_0000;
/// New programs get no random addresses.
pub const ADDR_NO_RANDOMIZE: u32 = 0x4_0000;
/// Readable mappings are executable.
pub const READ_IMPLIES_EXEC: u32 = 0x40_0000;
/// `select` and `ppoll` do not write the remaining time.
pub const STICKY_TIMEOUTS: u32 = 0x400_0000;
/// A page at address 0, and mappings that grow upwards.
const REFUSED: u32 = 0x10_0000 | 0x20_0000;

/// Whether the running process has this flag.
pub fn has(flag: u32) -> bool {
    process::current().personality.get() & flag != 0
}

/// Whether `uname` names a 32-bit processor, for builds.
pub fn is_linux32() -> bool {
    process::current().personality.get() & 0xff == 8
}

/// Returns the personality of the running process, and changes it unless `new` has all bits set.
pub fn replace(new: u32) -> Answer<u32> {
    let personality = &process::current().personality;
    match new {
        u32::MAX => Ok(personality.get()),
        _ if new & REFUSED != 0 => Err(EINVAL),
        _ => Ok(personality.replace(new)),
    }
}
