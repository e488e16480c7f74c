//! Delays the return of a node that drops out of the chain again and again: the writes wait each time.

/// The pause after a node has dropped out once is the manager's patience divided by this. It doubles each time.
const FIRST_PAUSE: u64 = 3;
/// The longest pause, in units of the patience. A node that stays for so long starts afresh.
const LONGEST_PAUSE: u64 = 10;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Backoff {
    /// Since when the node is a member, ns.
    joined_at: Option<u64>,
    /// The last pause, and its end, ns.
    pause_ns: u64,
    until: u64,
}

impl Backoff {
    pub fn on_member(&mut self, now: u64) {
        self.joined_at.get_or_insert(now);
    }

    pub fn on_outside(&mut self, now: u64, patience_ns: u64) {
        let Some(joined_at) = self.joined_at.take() else { return };
        let longest = LONGEST_PAUSE * patience_ns;
        self.pause_ns = match now >= joined_at + longest {
            true => 0,
            false => (2 * self.pause_ns).clamp(patience_ns / FIRST_PAUSE, longest),
        };
        self.until = now + self.pause_ns;
    }

    pub fn is_over(&self, now: u64) -> bool {
        now >= self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_until_the_node_has_stayed_for_long() {
        let (mut backoff, mut now) = (Backoff::default(), 0);
        let pauses = [1, 1, 1, 1, 1, 1, 1, 30, 1].map(|stay| {
            backoff.on_member(now);
            now += stay;
            backoff.on_outside(now, 3);
            let pause = (0..).find(|pause| backoff.is_over(now + pause)).unwrap();
            now += pause;
            pause
        });
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30, 0, 1]);
    }
}
