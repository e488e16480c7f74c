//! The deterministic machine: vCPU, memory, devices, boot, execution points, digests.
//!
//! It uses no clock, no socket and no tokio. Everything non-deterministic comes in through the [`interface`].

pub mod backend;
pub mod blank;
pub mod blocks;
pub mod boot;
pub mod cpu;
pub mod cpuid;
pub mod devices;
pub mod digest;
pub mod divergence;
pub mod execution_point;
pub mod incident;
pub mod interface;
pub mod memory;
pub mod memory_digest;
pub mod packets;
pub mod pages;
pub mod preemption;
pub mod process;
pub mod processors;
pub(crate) mod ram;
pub mod requirements;
pub mod revision;
pub mod root_image;
pub mod root_index;
pub mod run;
pub mod safe_mode;
pub mod safepoint;
pub mod snapshot;
pub mod system_calls;
pub mod threads;
pub mod vcpu;
pub mod vcpu_state;
mod vector_state;
pub mod vitals;
mod watchdog;

pub use backend::Backend;
pub use blank::Blank;
pub use revision::Revision;
pub use run::debug::DebuggedState;
pub use run::{Machine, MachineError, Tracking};
