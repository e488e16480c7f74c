//! The chunks of complete checkpoints that a backup has yet to load. A checkpoint can be as large as the guest's memory,
//! and the thread that loads it must answer heartbeats meanwhile.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;

/// Oldest first, because a chunk may hold changes to the pages of an earlier one.
#[derive(Default)]
pub(super) struct Backlog(VecDeque<Bytes>);

impl Backlog {
    pub fn extend(&mut self, chunks: Vec<Bytes>) {
        self.0.extend(chunks);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Loads the oldest chunk, and more until `time` has passed.
    pub fn load_for<E>(&mut self, time: Duration, mut load: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        let began = Instant::now();
        while let Some(chunk) = self.0.pop_front() {
            load(&chunk)?;
            if began.elapsed() >= time {
                break;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_that_is_loaded_in_parts_stays_before_the_next_one() {
        let (mut backlog, mut loaded) = (Backlog::default(), Vec::new());
        for (checkpoint, time, then) in [(["a", "b"], Duration::ZERO, "a"), (["c", "d"], Duration::MAX, "abcd")] {
            backlog.extend(checkpoint.map(Bytes::from).into());
            backlog.load_for(time, |chunk| std::io::Write::write_all(&mut loaded, chunk)).unwrap();
            assert_eq!((&loaded[..], backlog.is_empty()), (then.as_bytes(), then == "abcd"));
        }
    }
}
