//! System calls. `table.rs` lists them, and [`dispatch`] calls them. The other files have their functions, by subject;
//! each takes its arguments from the registers. To add a call, write its function and give it a line in the table.

pub mod attributes;
pub mod clone;
pub mod copy;
pub mod descriptor;
pub mod directory;
pub mod dispatch;
pub mod file;
pub mod futex;
pub mod identity;
pub mod inspect;
pub mod ipc;
pub mod mapping;
pub mod memory;
pub mod message;
pub mod prctl;
pub mod process;
pub mod schedule;
mod set_time;
pub mod signals;
pub mod socket;
pub mod system;
pub mod time;
pub mod timers;
pub mod wait;
pub mod xattr;
