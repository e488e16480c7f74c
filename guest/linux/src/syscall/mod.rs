//! The functions of the system calls, by subject. Each takes its arguments from the registers.

pub mod attributes;
pub mod copy;
pub mod descriptor;
pub mod directory;
pub mod file;
pub mod identity;
pub mod memory;
pub mod message;
pub mod process;
pub mod schedule;
pub mod signals;
pub mod socket;
pub mod system;
pub mod time;
pub mod wait;
pub mod xattr;
