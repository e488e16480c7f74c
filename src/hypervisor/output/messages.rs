//! Standard error for a process that must not wait for it: a file on a hung disk, or a pipe that nobody reads.

use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use nix::sys::signal::SigSet;

/// The most bytes that wait. Further messages are dropped, and counted.
const MAX_BYTES: usize = 256 << 10;
/// How long a thread waits for its message, if no earlier one still waits. So a process that is killed has usually
/// written all.
const PATIENCE: Duration = Duration::from_millis(10);
/// How long a process that ends waits for its last messages.
const LAST_PATIENCE: Duration = Duration::from_secs(2);

static STDERR: OnceLock<Arc<Queue>> = OnceLock::new();

#[derive(Default)]
struct Waiting {
    bytes: Vec<u8>,
    dropped: u64,
    /// Whether any message has not been written yet.
    is_behind: bool,
}

#[derive(Default)]
struct Queue {
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

impl Queue {
    fn start(mut to: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Queue::default());
        let own = queue.clone();
        std::thread::Builder::new().name("messages".into()).spawn(move || {
            // Signals are for the threads that have prepared for them.
            let _ = SigSet::all().thread_block();
            loop {
                // There is no other place to report an error.
                let _ = to.write_all(&own.take());
            }
        })?;
        Ok(queue)
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for messages. Those that were taken before have been written.
    fn take(&self) -> Vec<u8> {
        let mut waiting = self.waiting();
        waiting.is_behind = !waiting.bytes.is_empty();
        self.changed.notify_all();
        let waiting = self.changed.wait_while(waiting, |waiting| waiting.bytes.is_empty());
        let Waiting { bytes, dropped, .. } = &mut *waiting.unwrap_or_else(PoisonError::into_inner);
        if *dropped > 0 {
            let count = std::mem::take(dropped);
            bytes.extend(format!("lockstep: {count} messages were dropped: standard error was blocked\n").bytes());
        }
        std::mem::take(bytes)
    }

    fn put(&self, message: &[u8]) {
        let mut waiting = self.waiting();
        if waiting.bytes.len() >= MAX_BYTES {
            waiting.dropped += 1;
        } else if !message.is_empty() {
            waiting.bytes.extend(message);
            if !std::mem::replace(&mut waiting.is_behind, true) {
                drop(waiting);
                self.changed.notify_all();
                self.flush(PATIENCE);
            }
        }
    }

    fn flush(&self, patience: Duration) {
        drop(self.changed.wait_timeout_while(self.waiting(), patience, |waiting| waiting.is_behind));
    }
}

/// From now on a thread writes the messages, unless they go to a terminal. It has the limits of the caller, so a process
/// that confines itself does that first.
pub fn write_in_background() {
    if STDERR.get().is_none()
        && !io::stderr().is_terminal()
        && let Ok(queue) = Queue::start(io::stderr())
    {
        let _ = STDERR.set(queue);
    }
}

/// Gives the last messages some time, before the process ends.
pub fn flush() {
    STDERR.get().inspect(|queue| queue.flush(LAST_PATIENCE));
}

/// Standard error. Each write is a whole message, and never fails.
#[derive(Clone, Copy, Debug)]
pub struct Messages;

impl Write for Messages {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        match STDERR.get() {
            Some(queue) => queue.put(message),
            None => drop(io::stderr().write_all(message)),
        }
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn a_blocked_stream_stops_nobody_and_learns_what_it_has_missed() {
        const COUNT: usize = 100_000;
        let (reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(writer).unwrap();
        (0..COUNT).for_each(|number| queue.put(format!("{number:099}\n").as_bytes()));
        assert!(queue.waiting().bytes.len() < MAX_BYTES + 100);
        let (mut lines, mut next) = (BufReader::new(reader).lines().map(Result::unwrap), 0);
        while next < COUNT {
            let line = lines.next().unwrap();
            next += match line.strip_prefix("lockstep: ") {
                Some(notice) => notice.split(' ').next().unwrap().parse().unwrap(),
                None => {
                    assert_eq!(line.parse(), Ok(next));
                    1
                }
            };
        }
        assert_eq!(next, COUNT);
    }
}
