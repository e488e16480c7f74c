//! Reads, follows and changes the catalogue at the arbiter.

use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::SharedValue;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{ATTEMPTS, Catalogue, CatalogueError, FORMAT};
use crate::clock::{boot_clock_ns, random};

/// The longest pause after a change that another one has beaten, in units of its own duration, and in ns.
const MAX_BACKOFF: u64 = 16;
const MAX_BACKOFF_NS: u64 = 1_000_000_000;

/// A catalogue and its number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Numbered {
    /// Counts the changes. 0: there is no catalogue yet.
    pub number: u64,
    /// The catalogue.
    pub catalogue: Catalogue,
}

/// Reads the catalogue. `known` is the number of the newest one that was seen before.
fn read(register: &dyn SharedValue, known: u64) -> Result<Numbered, CatalogueError> {
    let held = register.read().map_err(CatalogueError::Register)?;
    if held.as_ref().map_or(0, |(number, _)| *number) < known {
        return Err(CatalogueError::Gone);
    }
    let Some((number, value)) = held else { return Ok(Numbered::default()) };
    Ok(Numbered { number, catalogue: decode(&value)? })
}

fn decode(value: &[u8]) -> Result<Catalogue, CatalogueError> {
    #[derive(Deserialize)]
    struct Format {
        format: u32,
    }
    let decoded = serde_json::from_slice::<Catalogue>(value);
    let format = match &decoded {
        Ok(catalogue) => catalogue.format,
        // A newer format may have other fields.
        Err(_) => serde_json::from_slice::<Format>(value)?.format,
    };
    if format > FORMAT { Err(CatalogueError::Newer(format)) } else { Ok(decoded?) }
}

/// Waits after a change that has lost to another one, and has taken `took_ns`. Without a random pause that grows with the
/// `attempt`, all losers would collide again, and each of their attempts costs the arbiters a whole catalogue.
#[allow(clippy::disallowed_methods, reason = "this is no state machine, and its thread may block")]
fn back_off(attempt: usize, took_ns: u64) {
    let longest_ns = (took_ns * 2_u64.saturating_pow(attempt as u32).min(MAX_BACKOFF)).min(MAX_BACKOFF_NS);
    std::thread::sleep(Duration::from_nanos(random() % (longest_ns + 1)));
}

/// The catalogue as a process knows it. Clones share what they know.
#[derive(Clone)]
pub struct Known {
    register: Arc<dyn SharedValue>,
    newest: watch::Sender<Arc<Numbered>>,
}

impl Known {
    /// Reads the catalogue from the arbiter.
    pub async fn read(register: Arc<dyn SharedValue>) -> Result<Self, CatalogueError> {
        let known = Known::unread(register);
        known.renew().await?;
        Ok(known)
    }

    /// Knows an empty catalogue until it is renewed or changed.
    pub fn unread(register: Arc<dyn SharedValue>) -> Self {
        Known { register, newest: watch::Sender::default() }
    }

    pub(super) fn register(&self) -> &dyn SharedValue {
        &*self.register
    }

    /// The newest catalogue that is known.
    pub fn newest(&self) -> Arc<Numbered> {
        self.newest.borrow().clone()
    }

    /// The newest catalogue that is known, and later changes.
    pub fn changes(&self) -> watch::Receiver<Arc<Numbered>> {
        self.newest.subscribe()
    }

    fn learn(&self, found: Numbered) {
        // Another task may have learned of a newer one meanwhile.
        self.newest.send_if_modified(|newest| {
            let is_newer = found.number > newest.number;
            if is_newer {
                *newest = Arc::new(found);
            }
            is_newer
        });
    }

    /// Reads the catalogue again.
    pub async fn renew(&self) -> Result<(), CatalogueError> {
        let known = self.clone();
        spawn_blocking(move || known.renew_blocking()).await.expect("reading does not panic")
    }

    /// The same, for a thread that may block.
    pub(crate) fn renew_blocking(&self) -> Result<(), CatalogueError> {
        self.learn(read(&*self.register, self.newest().number)?);
        Ok(())
    }

    /// Learns a newer catalogue, if there is one. Every replica does this after each change, so it must not cost the
    /// arbiters a commit.
    fn renew_if_changed(&self) -> Result<(), CatalogueError> {
        let known = self.newest().number;
        if self.register.peek().map_err(CatalogueError::Register)? == known {
            return Ok(());
        }
        match self.register.read_recent().map_err(CatalogueError::Register)? {
            Some((number, value)) if number >= known => self.learn(Numbered { number, catalogue: decode(&value)? }),
            // Either this server lags, or the catalogue is gone.
            Some(_) | None => self.renew_blocking()?,
        }
        Ok(())
    }

    /// Looks for a newer catalogue again and again, with this pause, or a longer one while there is none.
    pub async fn follow(self, pause: Duration) {
        let mut has_failed = false;
        loop {
            sleep(pause).await;
            self.register.wait_while_at(self.newest().number).await;
            let known = self.clone();
            let renewed = spawn_blocking(move || known.renew_if_changed()).await.expect("reading does not panic");
            if let Err(error) = &renewed
                && !has_failed
            {
                tracing::warn!(error = error as &dyn std::error::Error, "the store's catalogue cannot be read now");
            }
            has_failed = renewed.is_err();
        }
    }

    /// Changes the catalogue. `change` gets it with the number that it will have, and is called again if somebody else
    /// was faster.
    pub async fn change<T: Send + 'static>(
        &self,
        change: impl FnMut(&mut Numbered) -> Result<T, CatalogueError> + Send + 'static,
    ) -> Result<T, CatalogueError> {
        let known = self.clone();
        spawn_blocking(move || known.change_blocking(change)).await.expect("a change does not panic")
    }

    /// The same, for a thread that may block.
    pub fn change_blocking<T>(
        &self,
        mut change: impl FnMut(&mut Numbered) -> Result<T, CatalogueError>,
    ) -> Result<T, CatalogueError> {
        let known = self.newest().number;
        for attempt in 1..=ATTEMPTS {
            let began_ns = boot_clock_ns();
            let old = read(&*self.register, known)?;
            let mut new = Numbered { number: old.number + 1, catalogue: old.catalogue.clone() };
            let result = change(&mut new)?;
            if new.catalogue == old.catalogue {
                self.learn(old);
                return Ok(result);
            }
            new.catalogue.format = FORMAT;
            let value = serde_json::to_vec(&new.catalogue)?;
            if self.register.set(new.number, &value).map_err(CatalogueError::Register)? {
                self.learn(new);
                return Ok(result);
            }
            back_off(attempt, boot_clock_ns() - began_ns);
        }
        Err(CatalogueError::Busy)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Mutex, PoisonError};

    use lockstep_arbiter::SharedValueError;

    use super::*;

    #[derive(Default)]
    struct Held(Mutex<Option<(u64, Vec<u8>)>>);

    impl SharedValue for Held {
        fn read(&self) -> Result<Option<(u64, Vec<u8>)>, SharedValueError> {
            Ok(self.0.lock().unwrap_or_else(PoisonError::into_inner).clone())
        }

        fn set(&self, number: u64, value: &[u8]) -> Result<bool, SharedValueError> {
            let mut held = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let is_next = held.as_ref().map_or(0, |(number, _)| *number) + 1 == number;
            if is_next {
                *held = Some((number, value.into()));
            }
            Ok(is_next)
        }
    }

    #[tokio::test]
    async fn a_catalogue_that_is_gone_is_an_error_and_not_an_empty_one() {
        let held = Arc::new(Held::default());
        let known = Known::read(held.clone()).await.unwrap();
        let change = |new: &mut Numbered| {
            new.catalogue.note_deleted(new.number);
            Ok(())
        };
        known.change(change).await.unwrap();
        let before = known.newest();
        *held.0.lock().unwrap() = None;
        assert!(matches!(known.renew().await, Err(CatalogueError::Gone)));
        assert!(matches!(known.change(change).await, Err(CatalogueError::Gone)));
        assert_eq!((known.newest(), held.read().unwrap()), (before, None));
    }
}
