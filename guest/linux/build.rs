//! Links the kernel above the addresses of programs with fixed addresses.

use lockstep_abi::thread::{KERNEL_IMAGE, KERNEL_WINDOW};

/// Bytes of the runtime's heap, which serves only until the kernel has its own.
const BOOT_HEAP: u64 = 256 << 10;

fn main() {
    let (base, window) = (KERNEL_IMAGE.start, KERNEL_WINDOW.start);
    lockstep_link::guest_with(&[("image_base", base), ("image_window", window), ("heap_bytes", BOOT_HEAP)]);
}
