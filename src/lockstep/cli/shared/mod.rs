//! Options and code that several commands share.

pub(super) mod background;
pub mod cluster;
pub mod cluster_images;
pub(super) mod config;
pub(super) mod console_output;
pub mod container_args;
#[cfg(test)]
pub(super) mod damage;
pub(super) mod docker_habits;
pub(super) mod files;
pub mod health_args;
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
mod local_vms;
pub mod machine_args;
pub(super) mod managed;
pub(super) mod name_in_use;
pub mod operate;
pub(super) mod own_cluster;
pub mod pair;
pub mod protection;
pub mod publish_args;
pub mod pull;
pub(super) mod recordings;
pub mod remote;
pub mod secrets;
pub mod solo;
pub mod table;
pub mod units;
pub(super) mod usage;
pub mod volume_args;
pub(super) mod volumes;
