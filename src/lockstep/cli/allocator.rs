//! Sets how much free memory the allocator keeps. By default, glibc derives that from the largest block freed so far.

/// To get the buffers of each read from the kernel again, filled with zeros, would take a quarter of the read's time.
#[cfg(feature = "store")]
pub fn tune_for_store() {
    keep_blocks_below(4 << 20);
}

/// The limit lies between the sizes of a state's chunk and of the guest's kernel. Otherwise, each thread that has sent or
/// stored a state would keep two free copies of that kernel, which `malloc_trim` does not reach.
pub fn tune_for_hypervisor() {
    keep_blocks_below(2 << 20);
}

/// No heap grows for a larger block. The end of each thread's heap keeps up to twice as many free bytes.
#[cfg_attr(not(target_env = "gnu"), expect(unused_variables))]
fn keep_blocks_below(bytes: i32) {
    #[cfg(target_env = "gnu")]
    // SAFETY: these calls only change parameters of the allocator.
    unsafe {
        nix::libc::mallopt(nix::libc::M_MMAP_THRESHOLD, bytes);
        nix::libc::mallopt(nix::libc::M_TRIM_THRESHOLD, 2 * bytes);
    }
}
