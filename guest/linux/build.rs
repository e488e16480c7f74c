//! Links the kernel above the addresses of programs with fixed addresses.

/// Programs that are not position independent start at 4 MiB.
const BASE: u64 = 256 << 20;
/// Bytes of the runtime's heap, which serves only until the kernel has its own.
const BOOT_HEAP: u64 = 256 << 10;

fn main() {
    lockstep_link::guest_with(&[("image_base", BASE), ("heap_bytes", BOOT_HEAP)]);
}
