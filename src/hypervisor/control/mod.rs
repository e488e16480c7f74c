//! The operator's requests to a host: its status, a command for its machine, or a snapshot. A client sends a
//! [`request`] to the console port, and the host's [`handler`] answers it.

pub mod commands;
pub mod handler;
pub mod hold;
pub mod local_vms;
pub mod request;
