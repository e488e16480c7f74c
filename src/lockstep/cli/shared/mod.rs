//! Options and code that several commands share.

pub mod cluster;
pub(super) mod config;
pub(super) mod files;
#[cfg(feature = "http")]
pub mod http;
#[cfg(not(feature = "http"))]
#[path = "http/absent.rs"]
pub mod http;
pub(super) mod in_guest;
pub(super) mod keep_args;
pub(super) mod limits;
pub mod linux_args;
pub(super) mod listen;
pub mod machine_args;
pub(super) mod managed;
pub(super) mod name_in_use;
pub mod operate;
pub mod pair;
pub mod protection;
pub mod remote;
pub mod secrets;
pub mod solo;
pub mod table;
pub mod units;
pub mod volume_args;
