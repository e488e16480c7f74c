//! Lets a test reach in minutes the maxima of caches, histories and logs that take a service weeks.

use std::sync::LazyLock;

/// If this is set, the small maxima apply. Some are too small for real loads, so it is only for tests.
pub const VARIABLE: &str = "LOCKSTEP_SMALL_MAXIMA";

/// `usual`, or `small` if [`VARIABLE`] is set.
pub fn maximum<T>(usual: T, small: T) -> T {
    static ARE_SMALL: LazyLock<bool> = LazyLock::new(|| std::env::var_os(VARIABLE).is_some());
    if *ARE_SMALL { small } else { usual }
}
