//! How many threads compete for this host's processors.

use std::sync::LazyLock;

/// The processors that this process may use.
pub fn processors() -> u32 {
    static PROCESSORS: LazyLock<u32> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, |count| count.get() as u32));
    *PROCESSORS
}

/// The threads that are runnable now, for each processor; 0 if that is unknown. The load averages would show an overload
/// only after a minute, and long after its end.
pub fn current() -> u64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    runnable(&text).unwrap_or(0) / u64::from(processors())
}

fn runnable(loadavg: &str) -> Option<u64> {
    loadavg.split(' ').nth(3)?.split_once('/')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_runnable_threads_are_the_fourth_field() {
        assert_eq!(["0.20 0.18 0.12 17/80 11206\n", ""].map(super::runnable), [Some(17), None]);
    }
}
