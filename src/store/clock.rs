//! What the I/O code reads from its host: the clock of leases and time limits, and random numbers.

/// Nanoseconds since the host booted, including suspended time: a lease ends while its host is suspended.
pub fn boot_clock_ns() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).expect("Linux has this clock");
    now.tv_sec() as u64 * 1_000_000_000 + now.tv_nsec() as u64
}

/// Nanoseconds since 1970.
pub fn wall_clock_ns() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_REALTIME).expect("Linux has this clock");
    now.tv_sec() as u64 * 1_000_000_000 + now.tv_nsec() as u64
}

/// Tells processes and clients apart.
#[allow(clippy::disallowed_methods, reason = "this module reads from the host")]
pub fn random() -> u64 {
    getrandom::u64().expect("Linux has random numbers")
}
