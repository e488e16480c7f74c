//! Returns the memory of a finished copy to the host.

/// The pages of a copy's pause are buffered between long-lived blocks of the vCPU thread's heap. glibc would keep that
/// memory for ever, as much as the largest pause has needed.
pub fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: this only discards pages that no allocation uses.
    unsafe {
        nix::libc::malloc_trim(0);
    }
}
