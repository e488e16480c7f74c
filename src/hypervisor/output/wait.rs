//! Reports what the program is waiting for, when it waits for more than two seconds. Both hosts of a pair, arbiters,
//! agents and consoles use it.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// A wait is reported after this time.
pub const FIRST_NOTICE: Duration = Duration::from_secs(2);

/// Minimum time between two reports about the same wait, if its reason changes.
const NOTICE_PAUSE: Duration = Duration::from_secs(10);

/// The current wait, if there is one.
#[derive(Debug, Default)]
pub struct Wait {
    /// The reason, and when to report it.
    what: Option<(String, Instant)>,
    printed: Option<String>,
}

impl Wait {
    /// Sets what the program is waiting for. A new reason without a pause continues the same wait.
    pub fn set(&mut self, what: Option<String>) {
        self.set_at(what, Instant::now());
    }

    fn set_at(&mut self, what: Option<String>, now: Instant) {
        match (what, &mut self.what) {
            (None, _) => *self = Wait::default(),
            (Some(what), Some((before, _))) => *before = what,
            (Some(what), nothing) => *nothing = Some((what, now + FIRST_NOTICE)),
        }
    }

    /// When to print the next report.
    fn due(&self) -> Option<Instant> {
        self.what.as_ref().filter(|(what, _)| self.printed.as_ref() != Some(what)).map(|(_, due)| *due)
    }

    fn notice_at(&mut self, now: Instant) -> Option<String> {
        let (what, due) = self.what.as_mut()?;
        *due = now + NOTICE_PAUSE;
        self.printed = Some(what.clone());
        Some(format!("waiting for {what}"))
    }

    /// Waits until a report is due, and returns it. Cancellation safe.
    pub async fn notice(&mut self) -> String {
        if let Some(due) = self.due() {
            sleep_until(due).await;
            if let Some(notice) = self.notice_at(Instant::now()) {
                return notice;
            }
        }
        std::future::pending().await
    }
}

/// Prints reports on standard error, as long as the sender of `waits` exists.
pub async fn print_waits(mut waits: watch::Receiver<Option<String>>) {
    let mut wait = Wait::default();
    loop {
        wait.set(waits.borrow_and_update().clone());
        tokio::select! {
            notice = wait.notice() => note!("{notice}"),
            changed = waits.changed() => if changed.is_err() { return },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_is_worth_a_word_after_two_seconds_and_again_when_its_reason_changes() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let set = |wait: &mut Wait, what: &str, seconds| wait.set_at(Some(what.into()), at(seconds));
        let mut wait = Wait::default();
        assert_eq!(wait.due(), None);
        set(&mut wait, "a", 0);
        set(&mut wait, "b", 1);
        assert_eq!(wait.due(), Some(at(2)), "another reason does not begin anew");
        assert_eq!(wait.notice_at(at(2)).as_deref(), Some("waiting for b"));
        set(&mut wait, "b", 3);
        assert_eq!(wait.due(), None, "once is enough");
        set(&mut wait, "a", 4);
        assert_eq!(wait.due(), Some(at(12)), "not all the time");
        wait.set_at(None, at(5));
        assert_eq!(wait.due(), None);
        set(&mut wait, "a", 6);
        assert_eq!(wait.due(), Some(at(8)), "a wait of its own");
    }
}
