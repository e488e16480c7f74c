//! What the machine's operator runs beside the first program: `lockstep exec`, `lockstep cp` and the health check.

mod copy;
mod health;
mod launch;
mod session;

use alloc::vec::Vec;

use lockstep_runtime::single::Single;

pub use launch::{Defaults, exit_status, search};
pub use session::poll;

/// The words of the health check, and its times.
static HEALTH: Single<(Vec<Vec<u8>>, Option<&str>)> = Single::new((Vec::new(), None));

/// Sets the health check.
pub fn configure(words: Vec<Vec<u8>>, times: Option<&'static str>) {
    *HEALTH.borrow_mut() = (words, times);
}

/// Begins to serve, when the first program has been loaded.
pub fn begin(defaults: Defaults) {
    launch::init(defaults);
    let (words, times) = core::mem::take(&mut *HEALTH.borrow_mut());
    health::init(words, times);
}
