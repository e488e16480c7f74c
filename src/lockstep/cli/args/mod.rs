//! The options that several commands take, and how a command line is read. Each group converts itself to the types of
//! the crates.

pub(super) mod backend;
pub mod cluster;
pub mod config;
pub mod docker_habits;
pub mod env_file;
pub mod handed;
pub mod health;
pub mod hosts;
#[cfg_attr(not(feature = "http"), path = "no_http.rs")]
pub mod http;
pub mod keep;
pub mod launch;
pub mod limits;
pub mod listen;
pub mod networks;
pub mod overwrite;
pub mod own_cluster;
pub mod pair;
pub mod program;
pub mod protection;
pub mod publish;
pub mod pull;
pub mod recording;
#[cfg(feature = "cluster")]
pub(super) mod schedule;
pub mod secrets;
pub mod settings;
pub mod solo;
