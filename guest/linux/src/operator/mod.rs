//! What the machine's operator runs beside the first program: `lockstep exec`, `lockstep cp`, health checks, and other
//! containers.

mod copy;
mod edit;
mod health;
mod launch;
pub mod pod;
mod processes;
mod session;
mod unsaved;
mod usage;

use alloc::rc::Rc;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use lockstep_runtime::single::Single;

pub use launch::{exit_status, search};
pub use session::poll;

use crate::container::Container;

/// The container of the machine's first process.
static MACHINE: Single<Option<Rc<Container>>> = Single::new(None);
/// Whether processes can be started yet.
static IS_READY: AtomicBool = AtomicBool::new(false);

/// Called before the first process waits for anything.
pub fn init(machine: Rc<Container>) {
    *MACHINE.borrow_mut() = Some(machine);
}

fn machine() -> Rc<Container> {
    MACHINE.borrow_mut().clone().expect("nothing is polled before `init`")
}

/// Begins to serve the operator's commands.
pub fn serve() {
    IS_READY.store(true, Relaxed);
}

/// Also begins the health checks, when the first program has been loaded.
pub fn begin() {
    serve();
    health::init();
}

/// Asks all programs to end. Called when the power button is pressed.
pub fn ask_to_end() {
    if pod::exists() { pod::shut_down() } else { machine().ask_to_end() }
}
