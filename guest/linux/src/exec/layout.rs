//! Where the parts of a new program lie. As on Linux, each has a random address, which a replay repeats.

use crate::memory::frames::PAGE;
use crate::memory::page_map::HIGHEST;
use crate::memory::{self, STACK_GUARD};
use crate::random;

/// The lowest address of a position-independent program.
const PROGRAM_BASE: u64 = 0x5555_5555_4000;
/// The least and the most room for the stack to grow. Between them, its limit counts.
const STACK_ROOM: (u64, u64) = (128 << 20, 64 << 30);

/// The addresses of a new program.
pub struct Layout {
    /// Where a position-independent program is loaded.
    pub program: u64,
    /// The distance from the program's end to its heap.
    pub heap_gap: u64,
    /// `mmap` allocates below this address.
    pub mappings: u64,
    /// The end of the stack.
    pub stack: u64,
    /// The distance from the arguments down to the first stack frame.
    pub frame_gap: u64,
}

impl Layout {
    /// Chooses the addresses.
    pub fn new(is_random: bool) -> Self {
        let below = |most: u64| if is_random { random::number() % most } else { 0 };
        let pages_below = |bytes: u64| below(bytes / PAGE) * PAGE;
        let stack = HIGHEST - pages_below(16 << 30);
        let room = memory::limits().stack.clamp(STACK_ROOM.0, STACK_ROOM.1).next_multiple_of(PAGE) + STACK_GUARD;
        Layout {
            program: PROGRAM_BASE + pages_below(1 << 40),
            heap_gap: pages_below(32 << 20),
            // Above the kernel's addresses.
            mappings: stack - room - pages_below(256 << 30),
            stack,
            frame_gap: below(2 * PAGE),
        }
    }
}
