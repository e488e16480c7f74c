//! Writes files for a loop that must go on while their disk hangs.

use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

/// How long the loop waits for work that it has just begun. A sound disk is usually done by then.
const TIMEOUT: Duration = Duration::from_millis(100);

/// At most one piece of work, on a thread of its own. (A runtime would not end before its blocking tasks.)
#[derive(Debug)]
pub struct Background<T>(Option<Receiver<io::Result<T>>>);

impl<T> Default for Background<T> {
    fn default() -> Self {
        Background(None)
    }
}

impl<T: Send + 'static> Background<T> {
    /// Begins `work`, unless earlier work is under way. Returns the result of either; `None`: call again later.
    pub fn run(&mut self, work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Option<io::Result<T>> {
        let (result, timeout) = match self.0.take() {
            Some(result) => (result, Duration::ZERO),
            None => {
                let (done, result) = mpsc::channel();
                if let Err(error) = std::thread::Builder::new().name("file".into()).spawn(move || done.send(work())) {
                    return Some(Err(error));
                }
                (result, TIMEOUT)
            }
        };
        match result.recv_timeout(timeout) {
            Ok(result) => Some(result),
            Err(RecvTimeoutError::Disconnected) => Some(Err(io::Error::other("the thread that writes has panicked"))),
            Err(RecvTimeoutError::Timeout) => {
                self.0 = Some(result);
                None
            }
        }
    }

    /// Whether work is under way, or its result has not been returned.
    pub fn is_busy(&self) -> bool {
        self.0.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_hangs_stops_nobody_and_is_not_overtaken() {
        let (mut background, (thaw, thawed)) = (Background::default(), mpsc::channel());
        assert!(background.run(move || Ok(thawed.recv().unwrap())).is_none());
        assert!(background.run(|| Ok(2)).is_none() && background.is_busy());
        thaw.send(1).unwrap();
        let mut result = |value| std::iter::repeat_with(|| background.run(move || Ok(value))).flatten().next();
        assert_eq!([2, 3].map(|value| result(value).unwrap().unwrap()), [1, 3]);
    }
}
