//! Measures what the README tells users to type: a [cluster](lockstep_testbed::cluster) of three hosts, a VM with a volume,
//! and `lockstep forward`.

pub(crate) mod applications;
pub(crate) mod docker;
pub(crate) mod files;
pub(crate) mod home;
pub mod idle;
pub mod network;
pub(crate) mod page;
pub(crate) mod patroni;
pub(crate) mod requests;
pub mod restore;
mod servers;
pub mod services;
pub(crate) mod speed;
mod threads;
pub(crate) mod update;
mod usage;
mod vm;
