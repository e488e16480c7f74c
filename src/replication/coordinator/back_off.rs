//! Keeps backups that cannot follow from joining one after the other.

const SECOND_NS: u64 = 1_000_000_000;
/// The pause after the second failed join in a row. It doubles with each further one.
const FIRST_PAUSE_NS: u64 = SECOND_NS;
const MAX_DOUBLINGS: u32 = 5;
/// A backup that has lasted this long ends a row of failed joins.
const STABLE_NS: u64 = 10 * SECOND_NS;

#[derive(Clone, Debug, Default)]
pub(super) struct BackOff {
    pub failures: u32,
    joined_at: Option<u64>,
    until: Option<u64>,
}

impl BackOff {
    /// A transfer begins.
    pub fn joins(&mut self, now: u64) {
        self.joined_at = Some(now);
    }

    pub fn fails(&mut self, now: u64) {
        let is_in_a_row = self.joined_at.is_some_and(|at| now - at < STABLE_NS);
        self.failures = if is_in_a_row { self.failures.saturating_add(1) } else { 1 };
        self.until = self.failures.checked_sub(2).map(|more| now + (FIRST_PAUSE_NS << more.min(MAX_DOUBLINGS)));
    }

    pub fn lasts(&self, now: u64) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_while_joins_fail_in_a_row() {
        let (mut back_off, mut now) = (BackOff::default(), 0);
        let mut pause_after = |lasted: u64| {
            back_off.joins(now);
            now += lasted * SECOND_NS;
            back_off.fails(now);
            let pause = (0..).find(|&seconds| !back_off.lasts(now + seconds * SECOND_NS)).unwrap();
            now += pause * SECOND_NS;
            pause
        };
        assert_eq!([0; 8].map(&mut pause_after), [0, 1, 2, 4, 8, 16, 32, 32]);
        assert_eq!([60, 1].map(&mut pause_after), [0, 1]);
    }
}
