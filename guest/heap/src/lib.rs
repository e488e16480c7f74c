//! Hints for the allocator of the Linux guest, like Linux's `GFP_` flags. `GlobalAlloc` has no argument for them, so they
//! are global, which suits a kernel with one processor and no preemption. Other allocators ignore them.
#![no_std]
#![doc(hidden)]

extern crate alloc;

use alloc::collections::{TryReserveError, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

static IS_FALLIBLE: AtomicBool = AtomicBool::new(false);
static IS_CACHE: AtomicBool = AtomicBool::new(false);

#[inline]
fn with<T>(hint: &AtomicBool, allocate: impl FnOnce() -> T) -> T {
    let before = hint.load(Relaxed);
    hint.store(true, Relaxed);
    // The compiler assumes that an allocator reads no variable of its caller, and would drop the store.
    core::hint::black_box(hint);
    let result = core::hint::black_box(allocate());
    hint.store(before, Relaxed);
    result
}

/// Whether the caller of the current allocation handles a failure. Nested allocations do not inherit that.
#[inline]
pub fn take_fallible() -> bool {
    let is_fallible = IS_FALLIBLE.load(Relaxed);
    IS_FALLIBLE.store(false, Relaxed);
    is_fallible
}

/// Whether the current allocation is [for a cache](for_cache).
#[inline]
pub fn is_for_cache() -> bool {
    IS_CACHE.load(Relaxed)
}

/// Counts the objects that `allocate` makes as reclaimable, if they have at most a page. It must not wait.
#[inline]
pub fn for_cache<T>(allocate: impl FnOnce() -> T) -> T {
    with(&IS_CACHE, allocate)
}

/// Growth that fails before it uses up the reserve for the allocations that must succeed.
pub trait TryGrow {
    /// Like `try_reserve`.
    fn try_grow(&mut self, more: usize) -> Result<(), TryReserveError>;
    /// Like `try_reserve_exact`.
    fn try_grow_exact(&mut self, more: usize) -> Result<(), TryReserveError>;
}

macro_rules! try_grow {
    ($collection:ident $(<$item:ident>)?) => {
        impl$(<$item>)? TryGrow for $collection$(<$item>)? {
            #[inline]
            fn try_grow(&mut self, more: usize) -> Result<(), TryReserveError> {
                with(&IS_FALLIBLE, || self.try_reserve(more))
            }

            #[inline]
            fn try_grow_exact(&mut self, more: usize) -> Result<(), TryReserveError> {
                with(&IS_FALLIBLE, || self.try_reserve_exact(more))
            }
        }
    };
}

try_grow!(Vec<T>);
try_grow!(VecDeque<T>);
try_grow!(String);
