//! Links the kernel above the addresses of programs with fixed addresses, and tells it the version of lockstep.

use lockstep_abi::thread::{KERNEL_IMAGE, KERNEL_WINDOW};

/// Bytes of the runtime's heap, which serves only until the kernel has its own.
const BOOT_HEAP: u64 = 256 << 10;
/// Twice the stack of a thread. It stays mapped, within reach of stray pointers.
const BOOT_STACK: u64 = 64 << 10;

/// The manifest of the host's workspace. The guests' crates keep their own version from release to release.
const MANIFEST: &str = include_str!("../../Cargo.toml");

fn main() {
    let version = MANIFEST.lines().find_map(|line| line.strip_prefix("version = ")).expect("the workspace's version");
    println!("cargo::rustc-env=LOCKSTEP_VERSION={}", version.trim_matches('"'));
    let (base, window) = (KERNEL_IMAGE.start, KERNEL_WINDOW.start);
    lockstep_link::guest_with(&[
        ("image_base", base),
        ("image_window", window),
        ("heap_bytes", BOOT_HEAP),
        ("stack_bytes", BOOT_STACK),
    ]);
}
