//! Measures what the README tells users to type: a [cluster](crate::testbed::cluster) of three hosts, a VM with a volume,
//! and `lockstep forward`.

pub mod applications;
pub mod docker;
pub mod home;
pub mod idle;
pub mod network;
pub mod page;
pub mod requests;
pub mod restore;
mod servers;
pub mod services;
pub mod speed;
mod threads;
mod usage;
mod vm;
