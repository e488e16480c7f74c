//! Live migration: copies the state of a running machine to a new backup or into a file, and creates a machine from it.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`precopy`] | copies the state while the machine runs |
//! | [`source`] | sends the state to a new backup, at a speed that suits the link and the guest |
//! | `checkpoints` | then sends it what the guest changes, if it does not replay |
//! | [`snapshot`] | writes the state to a file or a log, and reads it back |
//! | [`target`] | builds a machine from the state while it arrives |
//! | [`chunk`], [`state`] | encoding: memory and disk; all other state |
#![allow(clippy::disallowed_methods, reason = "a copy measures the link and the guest, and leaves the guest its time")]

use std::sync::Arc;

use lockstep_machine::machine::pages::Pages;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::os::host_events::HostEvents;

use crate::console::buffer::ConsoleBuffer;

mod backlog;
pub(crate) mod checkpoints;
pub mod chunk;
pub(crate) mod heap;
pub mod precopy;
mod progress;
pub mod snapshot;
pub mod source;
pub mod state;
pub mod target;

/// A machine that runs live on this host, for threads other than its vCPU thread.
#[derive(Clone)]
pub struct VmHandle {
    /// Its boot data.
    pub boot: Arc<Boot>,
    /// Its host events.
    pub events: Arc<HostEvents>,
    /// Its memory.
    pub pages: Pages,
    /// Its console.
    pub console: Arc<ConsoleBuffer>,
}
